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

/// IKE SAs of one segment that wait for a Delete.
#[derive(Default)]
pub(super) struct Unadmitted {
    queue: BTreeSet<Spi>,
    /// The earliest time of the next Delete.
    next: Millis,
}

impl Unadmitted {
    /// Queues `record` if the configuration requires a Delete for it or for one of its Child SAs.
    pub fn review(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        if deletion(record, ctx).is_some() {
            self.queue.insert(record.spi);
        }
    }

    pub fn next(&self) -> Option<Millis> {
        (!self.queue.is_empty()).then_some(self.next)
    }
}

impl Endpoint {
    /// Reviews the IKE SAs after a change of the learned routes.
    pub fn routes_changed(&mut self, ctx: &Context<'_>) {
        let records = ctx.view.records();
        self.unadmitted
            .queue
            .extend(records.iter().filter(|it| has_learned_address(it, ctx)).map(|it| it.spi));
    }

    /// Starts the next Delete if one is due.
    pub(super) fn delete_unadmitted(&mut self, ctx: &Context<'_>) -> Option<Action> {
        while self.unadmitted.next <= ctx.now {
            let spi = self.unadmitted.queue.pop_first()?;
            let sa = self.sas.get_mut(&spi).filter(|sa| sa.timers.close.is_none());
            let Some((sa, record)) = sa.zip(ctx.view.record(spi)) else { continue };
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
    newest.then(|| admission::deletion(ctx.gateway, record, ctx.utc).or_else(by_routes)).flatten()
}

/// Returns true if a child has the peer's outer address, and another connection has since learned a route to it.
fn has_learned_address(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    // After a start, the address of a peer with a DNS name is not known at once.
    let is_resolved = |it: &&Connection| it.remote_address.names().all(|name| !name.addresses().is_empty());
    record.phase == Phase::Established
        && record.selects_outer_address()
        && ctx
            .gateway
            .connection(&record.connection)
            .filter(is_resolved)
            .is_some_and(|it| is_at_learned_address(it, record, ctx))
}
