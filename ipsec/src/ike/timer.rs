//! The timers of an IKE SA. All deadlines are on the caller's monotonic clock.
//!
//! | timer | starts at | action | source |
//! |---|---|---|---|
//! | retransmit | commit of our request | retransmit, and finally declare the peer dead | RFC 7296, 2.1 |
//! | routability | the peer's address update | return routability check: at once, and again after TEMPORARY_FAILURE | RFC 4555, 3.7 |
//! | liveness | the last protected message or packet | empty INFORMATIONAL | 2.4 |
//! | rekey (IKE, Child) | establishment; up to 10 % early | CREATE_CHILD_SA | 2.8 |
//! | expiry (IKE, Child) | establishment; 10 % late | Delete; see `expiry` | 2.8 |
//! | rekey, expiry (Child SA of a client behind a NAT) | up to 5 % late, so that the client initiates; 20 % late | as above | 2.8 |
//! | rekey, expiry (SA older than the configuration) | if overdue: spread over up to 10 %; after twice that | as above | |
//! | session | RADIUS authorization with a session timeout | Delete | RFC 2865, 5.27 |
//! | user | the expiry of the peer's managed user | Delete | |
//! | idle | the last ESP packet; see `idle` | Delete | RFC 2865, 5.28 |
//! | authentication | IKE_AUTH, if it has a lifetime; see `reauth` | Delete | RFC 4478 |
//! | follow-up | the peer's SA needs another key exchange | discard the state | RFC 9370, 2.2.4 |
//! | leftover (IKE, Child) | replacement by a rekey | our Delete, if the peer sends none | 2.8 |
//! | removal | the start of closing, or replacement | remove the IKE SA without the peer's response | |
//!
//! An outstanding request delays only the timers that need a request of their own. See `hard_deadline` for the others.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::limits;
use crate::policy::{Connection, ManagedUser};
use crate::record::{ChildPhase, ChildRecord, CloseReason, IkeRecord, Phase};
use crate::types::{ChildSpi, MessageId, Millis, Spi};

use super::dpd::CheckDelay;
use super::idle::IdleTimer;
use super::obsolete::short_check::ShortCheck;
use super::rekey_child::outstanding_child_rekey;
use super::{Context, LogLoad, SaCommand, mobike, reauth};

pub(super) struct Timers {
    /// The last time at which the peer was known to be alive.
    pub last_activity: Millis,
    pub liveness: CheckDelay,
    pub retransmit: Option<Retransmit>,
    pub ike: Lifetime,
    /// The end of the RADIUS session, of the authentication lifetime or of the managed user, whichever comes first.
    pub end: Option<(Millis, CloseReason)>,
    /// The time at which to ask for a new authentication.
    pub reauth: Option<Millis>,
    pub idle: IdleTimer,
    /// The last expired Child SA for which we have requested a new one.
    pub expired_child: Option<ChildSpi>,
    /// The deadline for the peer's next IKE_FOLLOWUP_KE request.
    pub follow_up: Option<Millis>,
    /// Boxed, because a tree node has room for eleven values and most IKE SAs have one Child SA.
    pub children: BTreeMap<ChildSpi, Box<Lifetime>>,
    /// Pending commands, in order.
    pub commands: Vec<SaCommand>,
    pub close: Option<CloseReason>,
    /// The earliest time for the Delete of a closing IKE SA.
    pub delete_at: Millis,
    /// The time at which a replaced or closing IKE SA is removed.
    pub removal: Option<Millis>,
    /// The IKE SA has lost a rekey collision, and its record does not show that yet.
    pub has_lost: bool,
    pub short_check: Option<ShortCheck>,
    /// The time of the next return routability check, if the peer's address needs one.
    pub routability: Option<Millis>,
}

pub(super) struct Retransmit {
    pub message_id: MessageId,
    to: SocketAddr,
    pub at: Millis,
    pub wait_ms: u64,
    pub tries: u32,
}

/// The deadlines of an IKE SA or a Child SA. `None` means never.
#[derive(Clone, Copy, Default)]
pub(super) struct Lifetime {
    /// The rekey interval from which the deadlines were computed; zero for none.
    after_ms: u64,
    /// Whether a longer interval has postponed the expiry.
    is_lengthened: bool,
    pub rekey: Option<Millis>,
    /// A Child SA has one for as long as it receives packets.
    pub expiry: Option<Millis>,
    pub leftover: Option<Millis>,
    /// A Child SA that is closing, and accepts no packets.
    is_stopped: bool,
    /// An expired Child SA for whose replacement this owner has committed a request.
    pub is_successor_requested: bool,
}

impl Lifetime {
    /// Computes the deadlines for a lifetime of `after_ms`, of which `age_ms` has elapsed. Jitter keeps SAs that were
    /// created or taken over together from rekeying together (CL-29). `defer_to_peer` delays them so that the peer
    /// rekeys first.
    //= IK-72
    fn new(after_ms: u64, age_ms: u64, defer_to_peer: bool, ctx: &mut Context<'_>) -> Lifetime {
        if after_ms == 0 {
            return Lifetime::default();
        }
        let tenth = after_ms / 10;
        let jitter = if tenth == 0 { 0 } else { ctx.rng.u64() % tenth };
        let (rekey_ms, expiry_ms) = match defer_to_peer {
            true => (after_ms + jitter / 2, after_ms + 2 * tenth),
            false => (after_ms - jitter, after_ms + tenth),
        };
        Lifetime {
            after_ms,
            rekey: Some(ctx.now.after(rekey_ms.saturating_sub(age_ms))),
            expiry: Some(ctx.now.after(expiry_ms.saturating_sub(age_ms))),
            ..Lifetime::default()
        }
    }

    /// Spreads an overdue rekey and leaves time for it, because the SA may have aged under a longer interval. The grace
    /// period began `elapsed_ms` ago.
    fn with_grace(mut self, age_ms: u64, elapsed_ms: u64, ctx: &mut Context<'_>) -> Lifetime {
        let spread_ms = (self.after_ms / 10).min(limits::OVERDUE_SPREAD_MS_MAX);
        let mut left_ms = spread_ms.saturating_sub(elapsed_ms);
        if age_ms < self.after_ms {
            // Only the jitter can have made the rekey due, and the peer may end the SA with the interval.
            left_ms = left_ms.min(self.after_ms - age_ms);
        }
        if left_ms > 0 && self.rekey.is_some_and(|at| at <= ctx.now) {
            self.rekey = Some(ctx.now.after(ctx.rng.u64() % left_ms));
        }
        let end = ctx.now.after((2 * spread_ms).saturating_sub(elapsed_ms));
        self.expiry = self.expiry.map(|at| at.max(end));
        self
    }

    /// Applies the interval of a new configuration.
    fn set_interval(&mut self, after_ms: u64, age_ms: u64, defer_to_peer: bool, ctx: &mut Context<'_>) {
        let is_shorter = after_ms > 0 && (self.after_ms == 0 || after_ms < self.after_ms);
        let has_expired = self.expiry.is_some_and(|at| at <= ctx.now);
        if is_shorter {
            self.shorten(after_ms, age_ms, defer_to_peer, ctx);
        } else if after_ms != self.after_ms && !has_expired {
            self.lengthen(Lifetime::new(after_ms, age_ms, defer_to_peer, ctx), age_ms, ctx.now);
        }
    }

    /// Postpones the deadlines to those of `new`, so that a rollback undoes `shorten`.
    fn lengthen(&mut self, new: Lifetime, age_ms: u64, now: Millis) {
        let later = |old: Option<Millis>, new: Option<Millis>| old.zip(new).map(|(old, new)| old.max(new));
        // An earlier rekey is the retry of one with another cause, such as a command.
        let earliest_ms = self.after_ms - self.after_ms / 10;
        if self.rekey.is_some_and(|at| age_ms.saturating_add(at.since(now)) >= earliest_ms) {
            self.rekey = later(self.rekey, new.rekey);
        }
        self.expiry = later(self.expiry, new.expiry);
        self.after_ms = new.after_ms;
        self.is_lengthened = true;
    }

    /// Advances the rekey to that of a shorter interval. An existing expiry stays, unless `lengthen` has set it.
    fn shorten(&mut self, after_ms: u64, age_ms: u64, defer_to_peer: bool, ctx: &mut Context<'_>) {
        let was_unlimited = self.after_ms == 0;
        let new = Lifetime::new(after_ms, age_ms, defer_to_peer, ctx).with_grace(age_ms, 0, ctx);
        // Otherwise the rekey is in progress, or is left to the peer.
        if was_unlimited || self.rekey.is_some() {
            self.rekey = self.rekey.into_iter().chain(new.rekey).min();
        }
        if self.expiry.is_none() || self.is_lengthened {
            self.expiry = self.expiry.into_iter().chain(new.expiry).min();
        }
        self.after_ms = after_ms;
    }

    fn next(&self) -> Option<Millis> {
        [self.rekey, self.expiry, self.leftover].into_iter().flatten().min()
    }
}

impl Timers {
    pub fn new(record: &IkeRecord, ctx: &mut Context<'_>) -> Timers {
        let mut timers = Timers {
            expired_child: None,
            last_activity: ctx.now,
            liveness: CheckDelay::default(),
            retransmit: None,
            ike: ike_lifetime(record, ctx),
            end: None,
            reauth: None,
            idle: IdleTimer::default(),
            follow_up: None,
            children: BTreeMap::new(),
            commands: Vec::new(),
            close: None,
            delete_at: Millis(0),
            removal: None,
            has_lost: false,
            short_check: None,
            routability: None,
        };
        timers.refresh(record, ctx);
        timers
    }

    /// Updates the timers from the record: starts them for new SAs and requests, and drops them for removed ones.
    pub fn refresh(&mut self, record: &IkeRecord, ctx: &mut Context<'_>) {
        self.routability =
            mobike::needs_routability_check(record).then(|| self.routability.unwrap_or(Millis(0)));
        self.refresh_retransmit(record, ctx);
        let session =
            record.session.as_ref().and_then(|session| Some((session.until?, CloseReason::Expired)));
        let authentication = record.auth_lifetime.map(|lifetime| (lifetime.until, CloseReason::AuthExpired));
        let users = ctx.view.users_of(record).into_iter().filter_map(ManagedUser::end);
        let end = session.into_iter().chain(authentication).chain(users).min();
        self.end = end
            .filter(|_| record.phase == Phase::Established)
            .map(|(until, why)| (ctx.now.after(until.since(ctx.utc)), why));
        self.reauth = reauth::request_at(record, ctx).map(|at| ctx.now.after(at.since(ctx.utc)));
        self.follow_up = record
            .follow_up
            .as_ref()
            .map(|awaited| ctx.now.after(limits::FOLLOW_UP_MS.saturating_sub(ctx.utc.since(awaited.since))));
        if matches!(record.phase, Phase::Replaced { .. } | Phase::Closing { .. }) {
            let delete_ms =
                if matches!(record.phase, Phase::Closing { .. }) { 0 } else { limits::LEFTOVER_MS };
            let leftover = self.ike.leftover.or(Some(ctx.now.after(delete_ms)));
            self.ike = Lifetime { leftover, ..Lifetime::default() };
            let removal = ctx.now.after(delete_ms + limits::CLOSING_MS);
            self.removal = Some(self.removal.map_or(removal, |earlier| earlier.min(removal)));
        }
        // The record has lost its Child SAs in the same step.
        if record.phase == (Phase::Closing { why: CloseReason::Superseded }) && self.children.len() > 1 {
            self.delete_at = ctx.now.after(limits::SUPERSEDED_DELETE_MS);
        }
        self.idle.configure(record, ctx);
        self.idle.sample(record, ctx);
        self.children.retain(|&spi, _| record.child(spi).is_some());
        for child in &record.children {
            let lifetime = self
                .children
                .entry(child.spi_in)
                .or_insert_with(|| Box::new(child_lifetime(record, child, ctx)));
            if child.phase != ChildPhase::Live {
                lifetime.rekey = None;
                lifetime.is_successor_requested |= self.expired_child == Some(child.spi_in)
                    && outstanding_child_rekey(record, child.spi_in).is_some();
                lifetime.is_stopped = !child.phase.receives();
                lifetime.expiry = lifetime.expiry.filter(|_| !lifetime.is_stopped);
                lifetime.leftover.get_or_insert(ctx.now.after(match child.phase {
                    ChildPhase::Closing { .. } => 0,
                    _ => limits::LEFTOVER_MS,
                }));
            }
        }
    }

    /// Applies the rekey intervals of a new configuration, so that the next owner finds no expired SA.
    pub fn set_intervals(&mut self, record: &IkeRecord, ctx: &mut Context<'_>) {
        if !matches!(record.phase, Phase::Connecting | Phase::Established) {
            return;
        }
        let age_ms = ctx.utc.since(record.established_at);
        self.ike.set_interval(ike_interval_ms(record, ctx), age_ms, false, ctx);
        for child in &record.children {
            if child.phase == ChildPhase::Live
                && !ctx.view.is_stale_child(child.spi_in)
                && let Some(lifetime) = self.children.get_mut(&child.spi_in)
            {
                let age_ms = ctx.utc.since(child.established_at);
                let after_ms = child_interval_ms(record, child, ctx);
                lifetime.set_interval(after_ms, age_ms, defers_to_peer(record), ctx);
            }
        }
    }

    fn refresh_retransmit(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        let Some(outstanding) = &record.outstanding else {
            self.retransmit = None;
            return;
        };
        let (message_id, to) = (outstanding.message_id, record.ike_path().peer);
        let running = self.retransmit.as_ref().filter(|running| running.message_id == message_id);
        if running.is_some_and(|running| running.to == to) {
            return;
        }
        // A peer that has moved missed the request, so retransmit at once. A closing SA keeps its count, so moving
        // gains no time.
        let wait_ms = if running.is_some() { 0 } else { limits::RETRANSMIT_FIRST_MS };
        let at = ctx.now.after(wait_ms);
        let tries = running.filter(|_| record.phase != Phase::Established).map_or(0, |running| running.tries);
        self.retransmit =
            Some(Retransmit { message_id, to, at, wait_ms: limits::RETRANSMIT_FIRST_MS, tries });
    }

    pub fn enqueue(&mut self, command: SaCommand) {
        if let SaCommand::Terminate(_) = command {
            self.close(CloseReason::Terminated);
        } else if !self.commands.contains(&command) {
            self.commands.push(command);
        }
    }

    /// Repeats the request for the successor of `old`, a Child SA of `ike`: as a rekey, or by `expiry` if it is too late for one.
    pub fn request_successor_again(&mut self, ike: Spi, old: &ChildRecord) {
        if old.phase == ChildPhase::Live {
            self.enqueue(SaCommand::RekeyChild(ike, old.spi_in));
        } else if let Some(lifetime) = self.children.get_mut(&old.spi_in) {
            lifetime.is_successor_requested = false;
            self.expired_child = None;
        }
    }

    pub fn has_commands(&self) -> bool {
        self.close.is_some() || !self.commands.is_empty()
    }

    /// Returns true if no exchange is in progress in either direction and no command is pending.
    pub fn is_idle(&self) -> bool {
        self.retransmit.is_none() && self.follow_up.is_none() && !self.has_commands()
    }

    /// Returns true while our request is outstanding and has not been retransmitted.
    pub fn awaits_first_response(&self) -> bool {
        self.retransmit.as_ref().is_some_and(|retransmit| retransmit.tries == 0)
    }

    /// Removes and returns the pending close reason and commands.
    pub fn take_commands(&mut self) -> (Option<CloseReason>, Vec<SaCommand>) {
        (self.close.take(), std::mem::take(&mut self.commands))
    }

    /// Postpones a rekey or the creation of a Child SA.
    pub fn postpone(&mut self, command: SaCommand, now: Millis) {
        let again = Some(now.after(limits::TEMPORARY_FAILURE_WAIT_MS));
        match command {
            SaCommand::RekeyIke(_) => self.ike.rekey = again,
            SaCommand::RekeyChild(_, child) => {
                self.children.get_mut(&child).into_iter().for_each(|lifetime| lifetime.rekey = again);
            }
            // The initiator checks for missing Child SAs periodically.
            SaCommand::CreateMissingChildren(_) => {}
            SaCommand::Terminate(_)
            | SaCommand::TerminateChild(..)
            | SaCommand::DeleteDuplicateChild(..)
            | SaCommand::SetSessionEnd(..)
            | SaCommand::CheckLiveness(_) => {}
        }
    }

    /// Retries a command whose change was not committed. Rekeys are postponed, since they are not urgent.
    pub fn retry(&mut self, command: SaCommand, now: Millis) {
        match command {
            SaCommand::RekeyIke(_) | SaCommand::RekeyChild(..) | SaCommand::CreateMissingChildren(_) => {
                self.postpone(command, now)
            }
            SaCommand::Terminate(_)
            | SaCommand::TerminateChild(..)
            | SaCommand::DeleteDuplicateChild(..)
            | SaCommand::SetSessionEnd(..)
            | SaCommand::CheckLiveness(_) => self.enqueue(command),
        }
    }

    /// Schedules the IKE SA for closing. The first reason wins.
    pub fn close(&mut self, why: CloseReason) {
        self.close.get_or_insert(why);
    }

    /// Returns why the IKE SA must close now, even if a request is outstanding.
    pub fn close_reason(&self, now: Millis) -> Option<CloseReason> {
        self.close.or(self.end.filter(|(at, _)| *at <= now).map(|(_, why)| why))
    }

    /// Like `close_reason`, and also for the lifetime and the idle timeout. The caller must have sampled the traffic.
    //= IK-72
    pub fn end_reason(&self, now: Millis) -> Option<CloseReason> {
        let has_passed = |deadline: Option<Millis>| deadline.is_some_and(|at| at <= now);
        self.close_reason(now)
            .or(has_passed(self.ike.expiry).then_some(CloseReason::Expired))
            .or(has_passed(self.idle.deadline()).then_some(CloseReason::Idle))
    }

    /// Returns true if a pending command terminates this Child SA, and it still accepts packets.
    pub fn terminates(&self, child: ChildSpi) -> bool {
        self.commands.iter().any(|it| matches!(it, SaCommand::TerminateChild(_, named) if *named == child))
            && self.children.get(&child).is_some_and(|lifetime| !lifetime.is_stopped)
    }

    /// Returns the position of the first `SetSessionEnd` in `commands`.
    pub fn pending_session_end(&self) -> Option<usize> {
        self.commands.iter().position(|command| matches!(command, SaCommand::SetSessionEnd(..)))
    }

    /// Returns the earliest deadline that nothing may delay: neither an outstanding request nor the peer's messages.
    pub fn hard_deadline(&self, phase: Phase) -> Option<Millis> {
        if phase != Phase::Established {
            return self.removal;
        }
        let is_terminated = self.children.keys().any(|&child| self.terminates(child));
        if self.close.is_some() || self.has_lost || is_terminated || self.pending_session_end().is_some() {
            return Some(Millis(0));
        }
        let of_ike = [self.end.map(|(at, _)| at), self.ike.expiry, self.idle.deadline()];
        of_ike.into_iter().chain(self.children.values().map(|lifetime| lifetime.expiry)).flatten().min()
    }

    /// Returns the earliest deadline.
    pub fn next(&self, phase: Phase, connection: Option<&Connection>, load: LogLoad) -> Millis {
        let request = self.next_request(phase, connection, load);
        self.hard_deadline(phase).map_or(request, |deadline| deadline.min(request))
    }

    /// Returns when a request is to be sent. An outstanding one blocks all others, because the window is one (IK-16).
    fn next_request(&self, phase: Phase, connection: Option<&Connection>, load: LogLoad) -> Millis {
        if let Some(retransmit) = &self.retransmit {
            return retransmit.at;
        }
        if matches!(phase, Phase::Closing { .. }) {
            return self.delete_at;
        }
        // No other timer starts a request on a replaced IKE SA, so a deadline that has passed would stay due.
        if let Some(leftover) = self.ike.leftover.filter(|_| matches!(phase, Phase::Replaced { .. })) {
            return leftover;
        }
        if self.close.is_some() || !self.commands.is_empty() {
            return Millis(0);
        }
        let dpd_ms = connection.map_or(0, |connection| connection.dpd_ms);
        let liveness = (dpd_ms > 0).then(|| self.last_activity.after(dpd_ms).max(self.liveness.not_before));
        let children = self.children.values().filter_map(|lifetime| lifetime.next());
        let liveness = liveness.map(|at| load.align(at));
        let others = [self.routability, self.ike.next(), self.reauth, self.follow_up, liveness];
        children.chain(others.into_iter().flatten()).min().unwrap_or(Millis(u64::MAX))
    }
}

fn ike_lifetime(record: &IkeRecord, ctx: &mut Context<'_>) -> Lifetime {
    let age_ms = ctx.utc.since(record.established_at);
    let lifetime = Lifetime::new(ike_interval_ms(record, ctx), age_ms, false, ctx);
    let predates_configuration = ctx.view.configured_at().is_some_and(|at| record.established_at < at);
    // The grace begins now, because an owner of an earlier release has not advanced the rekey.
    if predates_configuration { lifetime.with_grace(age_ms, 0, ctx) } else { lifetime }
}

fn child_lifetime(record: &IkeRecord, child: &ChildRecord, ctx: &mut Context<'_>) -> Lifetime {
    if ctx.view.is_stale_child(child.spi_in) {
        // `recovery` replaces a live one, whatever its age. Any other is deleted at once.
        return Lifetime {
            leftover: (child.phase != ChildPhase::Live).then_some(ctx.now),
            ..Lifetime::default()
        };
    }
    let age_ms = ctx.utc.since(child.established_at);
    let lifetime = Lifetime::new(child_interval_ms(record, child, ctx), age_ms, defers_to_peer(record), ctx);
    match ctx.view.configured_at().filter(|at| child.established_at < *at) {
        // The grace begins with the configuration, or the peer could renew it by IKE SA rekeys (I14). For the same
        // reason, a configuration that is dated far ahead gives none.
        Some(at) => lifetime.with_grace(age_ms, ctx.utc.0.abs_diff(at.0), ctx),
        None => lifetime,
    }
}

fn ike_interval_ms(record: &IkeRecord, ctx: &Context<'_>) -> u64 {
    ctx.gateway.connection(&record.connection).map_or(0, |connection| connection.rekey_ms)
}

fn child_interval_ms(record: &IkeRecord, child: &ChildRecord, ctx: &Context<'_>) -> u64 {
    ctx.gateway
        .connection(&record.connection)
        .and_then(|connection| connection.children.iter().find(|policy| policy.name == child.name))
        .map_or(0, |policy| policy.rekey_after_ms)
}

/// Windows behind a NAT refuses a Child SA rekey that it did not initiate, but initiates one in time itself.
//= IK-81
fn defers_to_peer(record: &IkeRecord) -> bool {
    record.path.peer_behind_nat && !record.inner_addresses.is_empty()
}
