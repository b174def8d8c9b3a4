//! Moves established peers: to this node's own address (RFC 4555, 3.6), or by a redirect (RFC 5685, 5).
//!
//! ```text
//!   SA at another node's address ─> address update from ours ─> response here: the SA has moved
//!                                        └─ silence ─> same bytes from the old address ─> response there: filtered
//!   filtered or without MOBIKE, and the old node drains ─> REDIRECT
//!   without MOBIKE, and no node has the old address ─> Delete from ours
//! ```
//!
//! A peer adopts the source of the first copy of an update, but responds to every copy. A response therefore shows where
//! the peer sends only if all copies had one source. Otherwise `Mobility::announced` stays zero, and another update
//! follows. That includes every update inherited from an earlier owner.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crate::datagram::Datagram;
use crate::limits::RETRANSMIT_TRIES_MOBIKE;
use crate::limits::relocation::{
    BACKGROUND_SPACING_MS, DIRECT_TRIES, GONE_GRACE_MS, MOVE_BURST, MOVE_SPACING_MS,
};
use crate::policy::GatewayId;
use crate::record::{CloseReason, IkeRecord, Mobility, Path, Phase, Purpose, Step};
use crate::types::{MessageId, Millis, Spi};
use crate::wire::{ExchangeType, Notify, Payload};

use super::exchange::{Conclusion, OutgoingRequest};
use super::nodes::{NodeState, Nodes, digest};
use super::{Action, Context, Endpoint, Event, mobike};

#[derive(Default)]
pub(super) struct Relocation {
    nodes: Nodes,
    /// IKE SAs that may have a `Task`, which is determined again in their turn.
    queue: BTreeSet<(Priority, Spi)>,
    /// Only for IKE SAs with an unfinished move.
    progress: BTreeMap<Spi, Progress>,
    /// The rate limit: each task advances this time.
    booked_until: Millis,
    /// The earliest time for the tasks of `Priority::Gone`.
    grace_until: Millis,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// Ordered by the last inbound packet, and then by activity under the previous owner.
    Move(Reverse<(Option<Millis>, bool)>),
    Background,
    /// The local address is gone. This may be a mistake in one node's configuration, which the nodes notice within the grace period.
    Gone,
}

#[derive(Default)]
struct Progress {
    /// The SA's local address, for which the other fields hold.
    local: Option<IpAddr>,
    /// The last request that a task has sent or repeated.
    sent: Option<MessageId>,
    update: Option<Update>,
    /// The peer has responded only to the old address.
    filtered: bool,
    redirected: Option<GatewayId>,
}

/// An outstanding address update of this engine.
struct Update {
    source: IpAddr,
    digest: u32,
    /// A copy was sent from another address than `source`.
    ambiguous: bool,
    responded_at: Option<IpAddr>,
}

enum Task {
    /// Retransmit the outstanding request, which blocks a move.
    Repeat,
    /// Send the address list from this address of ours.
    Move(IpAddr),
    /// Send the address list on the current path.
    Announce,
    Redirect(GatewayId),
    /// Delete an IKE SA that can neither send nor move.
    Close,
}

impl Relocation {
    pub fn new(ctx: &Context<'_>) -> Relocation {
        Relocation {
            nodes: Nodes::of(ctx),
            grace_until: ctx.now.after(GONE_GRACE_MS),
            ..Relocation::default()
        }
    }

    /// Queues a new or changed IKE SA, if it needs a message.
    pub fn track(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        let local = Some(record.ike_path().local.ip());
        if self.progress.get(&record.spi).is_some_and(|progress| progress.local != local) {
            self.forget(record.spi);
        }
        let children = || record.children.iter().map(|child| child.spi_in);
        let priority = match self.task(record, ctx) {
            Some(Task::Close) => Priority::Gone,
            Some(_) if self.has_lost_service_address(record) => Priority::Gone,
            Some(Task::Repeat | Task::Move(_)) => Priority::Move(Reverse((
                children().filter_map(|child| ctx.view.last_inbound(child)).max(),
                children().any(|child| ctx.view.was_active(child)),
            ))),
            Some(Task::Announce | Task::Redirect(_)) => Priority::Background,
            None => return,
        };
        self.queue.insert((priority, record.spi));
    }

    /// Continues after a change of this IKE SA was applied or rejected.
    pub fn resume(&mut self, spi: Spi, ctx: &Context<'_>) {
        let Some(record) = ctx.view.record(spi) else { return };
        let was_rejected = |progress: &Progress| progress.sent == Some(record.next_request);
        if self.progress.get(&spi).is_some_and(was_rejected) {
            self.forget(spi);
        }
        self.track(&record, ctx);
    }

    pub fn forget(&mut self, spi: Spi) {
        self.progress.remove(&spi);
    }

    pub fn next(&self) -> Option<Millis> {
        let burst_ms = (MOVE_BURST - 1) * MOVE_SPACING_MS;
        Some(match self.queue.first()?.0 {
            Priority::Move(_) => Millis(self.booked_until.0.saturating_sub(burst_ms)),
            Priority::Background => self.booked_until,
            Priority::Gone => self.booked_until.max(self.grace_until),
        })
    }

    /// Returns true if the nodes share their addresses, and this one lacks that of `record`.
    fn has_lost_service_address(&self, record: &IkeRecord) -> bool {
        self.nodes.share_addresses() && self.nodes.is_gone(record.ike_path().local.ip())
    }

    fn task(&self, record: &IkeRecord, ctx: &Context<'_>) -> Option<Task> {
        let redirect = record.peer_supports.redirect.then(|| ctx.view.redirect_of(Some(record))).flatten();
        let local = record.ike_path().local.ip();
        let is_gone = self.nodes.is_gone(local);
        let is_unaffected = self.nodes.share_addresses() && !is_gone && redirect.is_none();
        if is_unaffected || ctx.view.is_stale_ike(record.spi) {
            return None;
        }
        let none = Progress::default();
        let progress = self.progress.get(&record.spi).unwrap_or(&none);
        if record.phase != Phase::Established {
            // An update that a NAT filters must not delay the Delete.
            return (progress.update.is_some() && record.outstanding.is_some()).then_some(Task::Repeat);
        }
        let (state, destination) = (self.nodes.state(local), self.nodes.destination(record, ctx));
        let can_move =
            record.mobility.is_some() && destination.is_some() && ctx.view.supports_address_updates();
        if is_gone && !can_move {
            return Some(Task::Close);
        }
        let may_follow = record.mobility.is_some() && (!progress.filtered || state == NodeState::Down);
        if let Some(outstanding) = &record.outstanding {
            let is_moving = may_follow && destination.is_some() || record.path.local.ip() != local;
            let blocks = is_moving || outstanding.purpose == Purpose::AddressUpdate;
            return (blocks && progress.sent != Some(outstanding.message_id)).then_some(Task::Repeat);
        }
        if mobike::needs_routability_check(record) {
            return None;
        }
        if let Some(destination) = destination.filter(|_| may_follow) {
            return Some(Task::Move(destination));
        }
        let evacuation = destination.filter(|_| state != NodeState::Serving && record.peer_supports.redirect);
        match redirect.or(evacuation.map(GatewayId::Address)) {
            _ if state == NodeState::Down => None,
            Some(to) if progress.redirected.as_ref() != Some(&to) => Some(Task::Redirect(to)),
            _ => (!self.nodes.is_current(record.mobility?.announced)).then_some(Task::Announce),
        }
    }

    /// Returns the datagrams for retransmission number `tries` of the outstanding request.
    pub fn retransmissions(&mut self, record: &IkeRecord, tries: u32, ctx: &Context<'_>) -> Vec<Datagram> {
        let Some(outstanding) = &record.outstanding else { return Vec::new() };
        let usual = mobike::retransmissions(record, outstanding);
        let state = self.nodes.state(record.ike_path().local.ip());
        let is_down = state == NodeState::Down;
        // Without MOBIKE, a response to another address would keep an SA alive that cannot carry traffic.
        let may_differ = record.mobility.is_some() || is_down && record.phase != Phase::Established;
        if matches!(state, NodeState::Down | NodeState::CutOff) && would_delay_reconnection(record, tries) {
            // A node that is cut off on the inside only still passes the copies from its own address, and their responses.
            return if is_down { Vec::new() } else { usual };
        }
        let update = self.progress.get_mut(&record.spi).and_then(|progress| progress.update.as_mut());
        let mut datagrams = Vec::new();
        if let Some(source) = self.nodes.destination(record, ctx).filter(|_| may_differ) {
            datagrams.extend(usual.iter().filter(|it| it.local.is_ipv4() == source.is_ipv4()).cloned());
            datagrams.iter_mut().for_each(|datagram| datagram.local.set_ip(source));
            let is_direct = tries <= DIRECT_TRIES && update.as_ref().is_some_and(|it| it.source == source);
            if !is_down && !is_direct {
                datagrams.extend(usual);
            }
        } else {
            datagrams = usual;
        }
        if let Some(update) = update {
            update.ambiguous |= datagrams.iter().any(|datagram| datagram.local.ip() != update.source);
        }
        datagrams
    }

    /// Records the address at which an authenticated response has arrived.
    pub fn note_response(&mut self, spi: Spi, local: IpAddr) {
        if let Some(update) = self.progress.get_mut(&spi).and_then(|progress| progress.update.as_mut()) {
            update.responded_at = Some(local);
        }
    }

    /// Handles the response to an address update. Returns `None` if it does not show which address the peer uses.
    pub fn conclude_update(&mut self, record: &IkeRecord) -> Option<Conclusion> {
        let progress = self.progress.get_mut(&record.spi)?;
        let Update { source, digest, ambiguous, responded_at } = progress.update.take()?;
        let mobility =
            record.mobility.filter(|it| it.unverified.is_none() && record.phase == Phase::Established)?;
        let from = mobility.path.local.ip();
        let has_stayed = source != from && responded_at != Some(source);
        progress.filtered |= has_stayed;
        if ambiguous || has_stayed {
            return None;
        }
        if !progress.filtered && progress.redirected.is_none() {
            self.forget(record.spi);
        }
        let mobility = Mobility { path: with_source(mobility.path, source), announced: digest, ..mobility };
        let mut conclusion = Conclusion { steps: vec![Step::SetMobility(mobility)], ..Conclusion::default() };
        if source != from {
            conclusion.steps.push(Step::Moved(with_source(record.path, source)));
            conclusion.events.push(Event::Relocated { ike: record.into(), from, to: source });
        }
        Some(conclusion)
    }
}

impl Endpoint {
    /// Reviews the IKE SAs and connections if `View::node_addresses` or `Gateway::addresses` has changed.
    pub fn addresses_changed(&mut self, ctx: &mut Context<'_>) {
        let nodes = Nodes::of(ctx);
        if self.relocation.nodes != nodes {
            self.relocation.nodes = nodes;
            self.starts.check_all(ctx.now);
            ctx.view.records().iter().for_each(|record| self.relocation.track(record, ctx));
        }
    }

    /// Reviews the IKE SAs after a change of `View::redirect_of`. A redirect is repeated only after its rule has
    /// ended, because strongSwan opens an IKE SA for each.
    pub fn redirects_changed(&mut self, ctx: &Context<'_>) {
        for record in ctx.view.records() {
            if let Some(progress) = self.relocation.progress.get_mut(&record.spi)
                && ctx.view.redirect_of(Some(&*record)).is_none()
            {
                progress.redirected = None;
            }
            self.relocation.track(&record, ctx);
        }
    }

    /// Runs the next task that the rate limit allows.
    pub(super) fn relocate(&mut self, ctx: &Context<'_>) -> Option<Action> {
        while self.relocation.next()? <= ctx.now {
            if self.relocation.queue.first()?.0 == Priority::Gone && ctx.view.is_unfit() {
                // The tunnels resume when a node with their address returns.
                self.relocation.grace_until = ctx.now.after(GONE_GRACE_MS);
                return None;
            }
            let (priority, spi) = self.relocation.queue.pop_first()?;
            // `resume` queues a busy SA again.
            let Some(sa) = self.sas.get(&spi).filter(|sa| !sa.busy) else { continue };
            let stays = sa.timers.close_reason(ctx.now).is_none();
            let record = ctx.view.record(spi).filter(|record| stays || record.outstanding.is_some());
            if let Some(action) = record.and_then(|record| self.run_task(&record, ctx)) {
                let cost_ms =
                    if priority == Priority::Background { BACKGROUND_SPACING_MS } else { MOVE_SPACING_MS };
                self.relocation.booked_until = self.relocation.booked_until.max(ctx.now).after(cost_ms);
                return Some(action);
            }
        }
        None
    }

    //= CL-60
    //= EX-20
    fn run_task(&mut self, record: &IkeRecord, ctx: &Context<'_>) -> Option<Action> {
        let task = self.relocation.task(record, ctx)?;
        let local = record.ike_path().local.ip();
        let source = if let Task::Move(source) = task { source } else { local };
        let progress = self.relocation.progress.entry(record.spi).or_default();
        progress.local = Some(local);
        progress.sent = Some(record.outstanding.as_ref().map_or(record.next_request, |it| it.message_id));
        let (mut steps, mut events) = (Vec::new(), Vec::new());
        let (purpose, notifies) = match task {
            Task::Repeat => {
                progress.update = None;
                return Some(Action::Send {
                    datagrams: self.relocation.retransmissions(record, 0, ctx),
                    events,
                });
            }
            Task::Close => {
                self.relocation.forget(record.spi);
                let sa = self.sas.get_mut(&record.spi)?;
                sa.timers.close(CloseReason::Unconfigured);
                sa.wake();
                return Some(Action::Wait);
            }
            Task::Redirect(to) => {
                events.push(Event::Redirected { ike: record.into(), to: to.clone() });
                (Purpose::Redirect, vec![Notify::redirect(progress.redirected.insert(to), &[])])
            }
            Task::Move(_) | Task::Announce => {
                let connection = ctx.gateway.connection(&record.connection)?;
                let mut list = self.relocation.nodes.offered(connection, ctx.gateway);
                // An initiator need not leave an address that is still listed.
                list.retain(|ip| source == local || *ip != local);
                progress.update =
                    Some(Update { source, digest: digest(&list), ambiguous: false, responded_at: None });
                steps.push(Step::SetMobility(Mobility { announced: 0, ..record.mobility? }));
                (Purpose::AddressUpdate, mobike::address_list(source, &list, connection))
            }
        };
        let payloads = notifies.into_iter().map(Payload::from).collect();
        let request = OutgoingRequest { exchange: ExchangeType::INFORMATIONAL, payloads, purpose };
        let (step, mut datagrams) = self.seal_request(record, request)?;
        datagrams.iter_mut().for_each(|datagram| datagram.local.set_ip(source));
        steps.push(step);
        self.sas.get_mut(&record.spi)?.busy = true;
        Some(self.commit(record, steps, datagrams, events, ctx))
    }
}

/// Returns true if a retransmission from a new address would keep the peer from noticing that its node is unreachable.
///
/// Android responds to the old address, and each copy restarts its liveness timer of 120 s. The last copy comes after
/// that timer has fired. Android does not support redirects, so a peer that does gets all copies.
fn would_delay_reconnection(record: &IkeRecord, tries: u32) -> bool {
    let is_between = DIRECT_TRIES < tries && tries < RETRANSMIT_TRIES_MOBIKE;
    is_between && record.mobility.is_some() && !record.peer_supports.redirect
}

fn with_source(path: Path, source: IpAddr) -> Path {
    Path { local: SocketAddr::new(source, path.local.port()), ..path }
}
