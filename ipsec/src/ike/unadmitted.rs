//! Deletes the IKE SAs and Child SAs that the configuration no longer admits, one every `DELETE_INTERVAL_MS`.
//!
//! The datapath has already stopped their traffic (`admission`), so the queue only decides when peers are notified.
//! An SA is checked again when its turn comes: a rollback in the meantime keeps it.

use std::collections::BTreeSet;

use crate::admission::{self, Deletion, Denial};
use crate::limits::DELETE_INTERVAL_MS;
use crate::policy::Connection;
use crate::record::{ChildPhase, CloseReason, IkeRecord, Phase, Step};
use crate::types::{Millis, Spi};

use super::create_child::is_at_learned_address;
use super::{Action, Context, Endpoint};

/// The interval at which an IKE SA is checked again while `depends_on_name` holds.
const NAME_POLL_MS: u64 = 1_000;

/// IKE SAs of one segment that wait for a Delete.
#[derive(Default)]
pub(super) struct Unadmitted {
    queue: BTreeSet<Spi>,
    /// The earliest time of the next Delete.
    next: Millis,
    /// IKE SAs that the next DNS lookup may put into the queue, and the time of their next check.
    by_name: BTreeSet<Spi>,
    poll_at: Millis,
}

impl Unadmitted {
    /// Queues `record` if the configuration requires a Delete for it or for one of its Child SAs.
    pub fn review(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        if depends_on_name(record, ctx) || deletion(record, ctx).is_some() {
            self.queue.insert(record.spi);
        }
    }

    pub fn next(&self) -> Option<Millis> {
        let delete = (!self.queue.is_empty()).then_some(self.next);
        let poll = (!self.by_name.is_empty()).then_some(self.poll_at);
        delete.into_iter().chain(poll).min()
    }

    fn poll_names(&mut self, now: Millis) {
        if !self.by_name.is_empty() && self.poll_at <= now {
            self.queue.append(&mut self.by_name);
            self.poll_at = now.after(NAME_POLL_MS);
        }
    }
}

impl Endpoint {
    /// Reviews the IKE SAs after a change of the learned routes.
    pub fn routes_changed(&mut self, ctx: &Context<'_>) {
        let records = ctx.view.records();
        let affected = records.iter().filter(|it| depends_on_name(it, ctx) || has_learned_address(it, ctx));
        self.unadmitted.queue.extend(affected.map(|it| it.spi));
    }

    /// Starts the next Delete if one is due.
    pub(super) fn delete_unadmitted(&mut self, ctx: &Context<'_>) -> Option<Action> {
        self.unadmitted.poll_names(ctx.now);
        while self.unadmitted.next <= ctx.now {
            let spi = self.unadmitted.queue.pop_first()?;
            let sa = self.sas.get_mut(&spi).filter(|sa| sa.timers.close.is_none());
            let Some((sa, record)) = sa.zip(ctx.view.record(spi)) else { continue };
            if depends_on_name(&record, ctx) {
                self.unadmitted.by_name.insert(spi);
            }
            let Some(deletion) = deletion(&record, ctx) else { continue };
            self.unadmitted.next = ctx.now.after(DELETE_INTERVAL_MS);
            match deletion {
                Deletion::Ike(denial) => {
                    sa.timers.close(denial.why());
                    sa.wake();
                }
                Deletion::Children(children) => {
                    // It stays queued until the record shows the change: the commit may fail.
                    self.unadmitted.queue.insert(spi);
                    if !std::mem::replace(&mut sa.busy, true) {
                        let phase = ChildPhase::Closing { why: CloseReason::Unconfigured };
                        let steps = children.into_iter().map(|spi_in| Step::SetChildPhase { spi_in, phase });
                        return Some(self.commit(&record, steps.collect(), Vec::new(), Vec::new(), ctx));
                    }
                }
            }
        }
        None
    }
}

/// A node on an older revision deletes nothing: the SA may have been admitted by a newer one.
fn deletion(record: &IkeRecord, ctx: &Context<'_>) -> Option<Deletion> {
    let newest = ctx.view.is_newest(ctx.gateway.revision);
    let by_routes = || has_learned_address(record, ctx).then_some(Deletion::Ike(Denial::Children));
    newest
        .then(|| admission::deletion(ctx.gateway, record, ctx.certificate_time()).or_else(by_routes))
        .flatten()
}

/// Returns true if a child has the peer's outer address, and another connection has since learned a route to it.
fn has_learned_address(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    // After a start, the address of a peer with a DNS name is not known at once.
    selecting_connection(record, ctx)
        .is_some_and(|it| !it.remote_address.awaits_first_lookup() && is_at_learned_address(it, record, ctx))
}

/// Returns true if the result of a DNS lookup decides `has_learned_address`.
fn depends_on_name(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    let address = record.path.peer.ip().to_canonical();
    selecting_connection(record, ctx).is_some_and(|it| {
        it.remote_address.names().next().is_some() && ctx.view.is_learned_elsewhere(address, &it.name)
    })
}

/// Returns the connection of an established IKE SA, if a child has the peer's outer address.
fn selecting_connection<'a>(record: &IkeRecord, ctx: &'a Context<'_>) -> Option<&'a Connection> {
    let selects = record.phase == Phase::Established && record.selects_outer_address();
    selects.then(|| ctx.gateway.connection(&record.connection)).flatten()
}
