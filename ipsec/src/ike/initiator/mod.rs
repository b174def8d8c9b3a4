//! Connections that we initiate: scheduling, retries, and resolution of simultaneous initiation.
//!
//! ```text
//!   wanted ─> IKE_SA_INIT ─> `Connecting`, committed ─> IKE_AUTH ─> up ─> more Child SAs
//!     ^        `init`                                   `auth`             `child`
//!     │        `intermediate`                              │                  │
//!     ├─ with backoff ── failed ─────────┴─────────────────┘                  │
//!     └─ at once ──────────────────────────────────────────── closed ─────────┘
//! ```
//!
//! A connection belongs to the segment of its name, and only that segment's owner initiates it. Before IKE_AUTH the
//! attempt is local, and a new owner starts again. From IKE_AUTH on, a new owner continues from the committed state.
//!
//! That owner also repairs the connection, whichever side has opened its IKE SA. `reconcile` schedules the requests for
//! missing Child SAs (`gap`), and `unresponsive` has a silent IKE SA replaced. Both reach the SA's segment by `notice`.
//!
//! Both sides may initiate at the same time; see `obsolete`. `packet` handles traffic without a Child SA.

pub(super) mod auth;
pub(super) mod child;
pub(super) mod gap;
pub(super) mod init;
pub(super) mod intermediate;
pub(super) mod notice;
pub(super) mod packet;
mod reconcile;
mod redirect;
pub(super) mod remainder;
mod target;
mod unresponsive;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crypto::cipher::{OpenKey, SealKey};

use crate::limits;
use crate::policy::{Child, Connection, Identity, PeerName, Start as When};
use crate::record::{CloseReason, IkeRecord, Phase, Side, Step};
use crate::types::{Millis, Segment, Spi};
use crate::wire::{ExchangeType, NotifyType};

use super::create_child::remote_ts_to_request;
use super::diagnosis::{Cause, Failure, Reason};
use super::initiator::init::Init;
use super::initiator::intermediate::Intermediate;
use super::obsolete::simultaneous::Duplicates;
use super::{Action, Context, Endpoint, Event, ExchangeResult, reauth};

use gap::Gap;
use notice::{Notice, NoticeKind};
use packet::TriggerPacket;
use reconcile::Retry;
use redirect::Redirect;
use unresponsive::Unresponsive;

/// The reason for initiating a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartTrigger {
    /// An outbound packet without an SA. It does not bypass the backoff after a failure, and starts no child with
    /// `start = "none"`.
    Packet,
    Administrator,
}

#[derive(Default)]
pub(super) struct Starts {
    /// The connections of this segment that we may initiate, by name.
    connections: BTreeMap<String, Start>,
    /// Emptied by the next calls of `timeout`.
    notices: Vec<Notice>,
    /// The keys of the `Connecting` IKE SAs that are being committed. They have sealed an IKE_AUTH request, so their IV
    /// counters must outlive the attempt and its connection (I1).
    proposed_keys: BTreeMap<Spi, Box<(SealKey, OpenKey)>>,
}

struct Start {
    /// The children that were requested, by name. `start = "always"` needs no request.
    wanted: BTreeSet<String>,
    /// The latest outbound packet without a Child SA, until a check of the established connection has used it.
    packet: Option<TriggerPacket>,
    retries: BTreeMap<Gap, Retry>,
    unresponsive: Unresponsive,
    duplicates: Duplicates,
    /// Consecutive failed attempts.
    failures: u32,
    /// The time of the next check.
    at: Millis,
    /// The last check found no IKE SA and no reason to initiate, so `at` is not a backoff.
    idle: bool,
    /// The time at which the connection came up.
    up: Option<Millis>,
    attempt: Option<Attempt>,
    /// The address of the last attempt.
    target: Option<IpAddr>,
    /// Selects the node from whose own address the attempts are made. It stays after a success.
    source_turn: usize,
    /// Selects the child that IKE_AUTH requests. Some peers close the IKE SA if they refuse it, so a refusal moves on to the next.
    child_turn: usize,
    /// The last attempt has failed in a way that another source address may avoid, unlike an early Delete or a rejected commit.
    is_source_suspect: bool,
    redirect: Option<Box<Redirect>>,
    /// The times of the redirects that count towards the loop limit.
    redirected_at: Vec<Millis>,
    /// The time since which the next attempt waits for DNS.
    resolving: Option<Millis>,
    /// Its last IKE SA was stale, so the peer may have SAs that we do not know.
    lost_state: bool,
    /// Retransmissions of the outstanding request, and its current timeout.
    tries: u32,
    wait_ms: u64,
}

pub(super) enum Attempt {
    Init(Box<Init>),
    Intermediate(Box<Intermediate>),
    /// The `Connecting` IKE SA is being committed.
    Commit(Spi),
}

const NEVER: Millis = Millis(u64::MAX);

impl Endpoint {
    /// Requests that the connection and its Child SAs be established. Returns false if this segment cannot initiate
    /// it.
    pub fn start(&mut self, connection: &str, trigger: StartTrigger, ctx: &Context<'_>) -> bool {
        let Some(start) = self.starts.connections.get_mut(connection) else { return false };
        let Some(connection) = ctx.gateway.connection(connection) else { return false };
        let by_administrator = trigger == StartTrigger::Administrator;
        if by_administrator {
            start.retries.clear();
        }
        let waits = start.is_failing() && !start.idle && start.at > ctx.now;
        if by_administrator || !waits && start.attempt.is_none() {
            let children = connection.children.iter();
            let children =
                children.filter(|child| by_administrator || connection.start_of(child) != When::None);
            start.wanted.extend(children.map(|child| child.name.clone()));
            if start.attempt.is_none() {
                start.at = ctx.now;
            }
        }
        true
    }

    /// Runs the checks that are due for the connections that we initiate.
    pub(super) fn poll_starts(&mut self, ctx: &mut Context<'_>) -> Option<Action> {
        while let Some(name) = self.starts.due(ctx.now) {
            if let Some(action) = self.poll_start(&name, ctx) {
                return Some(action);
            }
        }
        self.poll_notices(ctx)
    }

    fn poll_start(&mut self, name: &str, ctx: &mut Context<'_>) -> Option<Action> {
        let start = self.starts.connections.get_mut(name)?;
        (start.idle, start.at) = (false, ctx.now.after(limits::START_POLL_INTERVAL_MS));
        let gateway = ctx.gateway;
        let connection = gateway.connection(name)?;
        let (address, peer_id) = connection.initiation_target().ok()?;
        let mut sas = match &peer_id {
            Some(peer_id) => ctx.sas_of_peer(name, peer_id),
            None => ctx.view.of_connection(name),
        };
        sas.retain(|sa| matches!(sa.phase, Phase::Connecting | Phase::Established));
        if matches!(start.attempt, Some(Attempt::Commit(..))) {
            return None;
        }
        start.unresponsive.update(&sas);
        if !sas.iter().all(|sa| start.needs_replacement(sa, ctx)) {
            // The peer may have initiated first.
            (start.attempt, start.resolving) = (None, None);
            // `recovery` replaces or ends a stale one.
            sas.retain(|sa| !ctx.view.is_stale_ike(sa.spi));
            start.lost_state |= sas.is_empty();
            return self.maintain(connection, &sas, ctx);
        }
        // Initiate beside the old IKE SAs. Their end neither counts as a failure nor cuts a backoff short.
        for old in &sas {
            start.wanted.extend(reauth::live_children(old).cloned());
            start.up = None;
        }
        // The attempt may be calling the last address of a name that resolves to another one by now.
        let has_moved =
            start.redirect.is_none() && start.target.is_some_and(|ip| !address.targets().contains(&ip));
        if start.attempt.take_if(|_| has_moved && start.tries > 0).is_some() {
            return self.initiate_to(connection, address, ctx);
        }
        if start.attempt.is_some() {
            address.names().filter(|name| name.is_outdated()).for_each(PeerName::request_lookup);
            return self.repeat_request(name, ctx);
        }
        start.should_initiate(connection, ctx).then(|| self.initiate_to(connection, address, ctx)).flatten()
    }

    /// Retransmits the outstanding request, or fails the attempt after `START_TRIES` retransmissions.
    //= IK-14
    fn repeat_request(&mut self, name: &str, ctx: &mut Context<'_>) -> Option<Action> {
        let start = self.starts.connections.get_mut(name)?;
        let (spi, exchange, datagrams) = match start.attempt.as_ref()? {
            Attempt::Init(init) => (init.spi, ExchangeType::IKE_SA_INIT, vec![init.request.clone()]),
            Attempt::Intermediate(ours) => {
                (ours.negotiated.spi, ExchangeType::IKE_INTERMEDIATE, ours.request.clone())
            }
            Attempt::Commit(..) => return None,
        };
        start.tries += 1;
        if start.tries > limits::START_TRIES {
            let connection = ctx.gateway.connection(name)?;
            let failure = (Cause::PeerSilent.because("the peer does not answer"), None);
            let result = (exchange, ExchangeResult::TimedOut);
            return Some(self.attempt_failed(connection, failure, result, ctx));
        }
        start.wait_ms = start.wait_ms * limits::RETRANSMIT_PERCENT / 100;
        start.at = ctx.now.after(start.wait_ms);
        let events = vec![Event::Retransmit { spi, tries: start.tries }];
        Some(Action::Send { datagrams, events })
    }

    /// Maintains a connection that has an IKE SA: removes a replaced one or a duplicate, and requests missing Child SAs.
    fn maintain(
        &mut self,
        connection: &Connection,
        sas: &[Arc<IkeRecord>],
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let start = self.starts.connections.get_mut(&connection.name)?;
        if let Some((new, old)) = start.unresponsive.replacement(connection, sas, ctx.now)
            && [new, old].iter().any(|sa| sa.segment() == self.guard.segment)
        {
            return self.delete_duplicate(new, old, CloseReason::PeerSilent, ctx);
        }
        // An IKE SA with an outstanding request may turn out to be unresponsive.
        let duplicates = start.duplicates.find(connection, sas, ctx);
        if let Some((winner, loser)) = duplicates.or_else(|| reauth::needless_pair(sas, ctx))
            && winner.outstanding.is_none()
            && [winner, loser].iter().any(|sa| self.sas.contains_key(&sa.spi))
        {
            if duplicates.is_none() || start.duplicates.has_answered(winner) {
                return self.delete_duplicate(winner, loser, CloseReason::Superseded, ctx);
            }
            // The repair goes on meanwhile, because an owner of an earlier release ignores this notice.
            self.starts.notices.push(Notice::about(winner, NoticeKind::Check));
        }
        let up = sas.iter().find(|sa| sa.phase == Phase::Established && !start.needs_replacement(sa, ctx))?;
        start.lost_state = false;
        start.is_source_suspect = false;
        if start.up.is_none() {
            start.retries.clear();
        }
        let age_ms = ctx.utc.since(up.established_at);
        let since = *start.up.get_or_insert(Millis(ctx.now.0.saturating_sub(age_ms)));
        if ctx.now.since(since) >= limits::START_STABLE_MS {
            start.failures = 0;
        }
        // A peer that reauthenticates brings its own children.
        for old in sas.iter().filter(|old| up.initiator == Side::Us && reauth::is_due(old, ctx)) {
            start.wanted.extend(reauth::live_children(old).cloned());
        }
        let packet = start.packet.take();
        let names = start.due_children(connection, up, packet, ctx);
        if !names.is_empty() {
            let mut due = connection.children.iter().filter(|policy| names.contains(&policy.name));
            let is_left_out =
                due.any(|policy| remote_ts_to_request(ctx.gateway, connection, policy, up.path).is_empty());
            self.starts.notify(up, NoticeKind::RequestChildren { names, by_administrator: false, packet });
            return is_left_out.then(|| {
                let failure = (child::ADDRESS_LEFT_OUT.into(), None);
                let event = failure_event(&connection.name, failure, Some(up.path.peer.ip()), None, ctx);
                Action::Send { datagrams: Vec::new(), events: vec![event] }
            });
        }
        // The old IKE SA stays while the new one acquires its remaining pairs of networks.
        if up.requested_child().is_some() || self.sas.get(&up.spi).is_some_and(|sa| sa.timers.has_commands())
        {
            return None;
        }
        let old = reauth::replaced_by(up, sas, ctx)?;
        self.delete_duplicate(up, old, CloseReason::Reauthenticated, ctx)
    }

    /// Deletes the loser of two simultaneously initiated IKE SAs, or a replaced one. It may belong to another node.
    //= CL-46
    fn delete_duplicate(
        &mut self,
        winner: &Arc<IkeRecord>,
        loser: &Arc<IkeRecord>,
        why: CloseReason,
        ctx: &Context<'_>,
    ) -> Option<Action> {
        if let Some(sa) = self.sas.get_mut(&loser.spi) {
            sa.timers.close(why);
            sa.wake();
            return None;
        }
        let sa = self.sas.get_mut(&winner.spi).filter(|sa| !sa.busy)?;
        sa.busy = true;
        let steps = vec![Step::Supersede { spi: loser.spi, silently: false }];
        Some(self.commit(winner, steps, Vec::new(), Vec::new(), ctx))
    }

    /// Reports an attempt that failed in this exchange, before anything was committed.
    pub(super) fn attempt_failed(
        &mut self,
        connection: &Connection,
        failure: (Reason, Option<NotifyType>),
        (exchange, result): (ExchangeType, ExchangeResult),
        ctx: &mut Context<'_>,
    ) -> Action {
        let exchange = Event::Exchange { exchange, result };
        let events = vec![exchange, self.start_failed(&connection.name, failure, ctx)];
        Action::Send { datagrams: Vec::new(), events }
    }

    /// Records the failure of an attempt or of its first Child SA, and backs off. `notify` is the peer's error.
    pub(super) fn start_failed(
        &mut self,
        connection: &str,
        (failure, notify): (impl Into<Failure>, Option<NotifyType>),
        ctx: &mut Context<'_>,
    ) -> Event {
        let again = ctx.gateway.connection(connection).is_some_and(Connection::starts_always);
        let start = self.starts.connections.get_mut(connection);
        let failure: Failure = failure.into();
        let target = start.as_ref().and_then(|start| start.target);
        let max_ms = match failure.diagnosis.cause {
            Cause::PeerSilent => limits::START_WAIT_SILENT_MS_MAX,
            _ => limits::START_WAIT_MS_MAX,
        };
        let wait_ms = start.map(|start| {
            start.wanted.clear();
            start.packet = None;
            start.redirect = None;
            start.is_source_suspect = true;
            start.back_off(max_ms, ctx)
        });
        failure_event(connection, (failure, notify), target, wait_ms.filter(|_| again), ctx)
    }
}

/// Builds the event for a failed request to `target`.
fn failure_event(
    connection: &str,
    (mut failure, notify): (Failure, Option<NotifyType>),
    target: Option<IpAddr>,
    again_ms: Option<u64>,
    ctx: &Context<'_>,
) -> Event {
    if let Some(known) = ctx.gateway.connection(connection) {
        failure.diagnosis.address = target.or_else(|| known.remote_address.hosts().next());
        failure.diagnosis.peer = failure.diagnosis.peer.take().or_else(|| known.peer_identity());
        failure = target::explain_source((failure.on(known), notify), known, ctx);
    }
    let Failure { reason, diagnosis } = failure;
    Event::StartFailed { connection: connection.to_owned(), notify, reason, again_ms, diagnosis }
}

/// Returns the exponential backoff after `earlier` consecutive tries, with jitter.
fn backoff_ms(earlier: u32, max_ms: u64, ctx: &mut Context<'_>) -> u64 {
    let longest_ms = (limits::START_WAIT_MS << earlier.min(16)).min(max_ms);
    longest_ms - ctx.rng.u64() % (longest_ms / 4)
}

impl Starts {
    /// Loads the connections that this segment initiates. Resets their backoff, since the new configuration may fix a
    /// failure.
    pub fn reconfigure(&mut self, segment: Segment, ctx: &Context<'_>) {
        let before = std::mem::take(&mut self.connections);
        let ours = ctx.gateway.connections.iter().filter(|connection| {
            Segment::of_connection(&connection.name) == segment && connection.initiation_target().is_ok()
        });
        self.connections = ours
            .map(|connection| (connection.name.clone(), Start { at: ctx.now, ..Start::default() }))
            .collect();
        for (name, start) in before {
            if let Some(now) = self.connections.get_mut(&name) {
                *now = Start { at: ctx.now, failures: 0, retries: BTreeMap::new(), ..start };
            }
        }
    }

    /// Returns true if IKE_AUTH should carry INITIAL_CONTACT (RFC 7296, 2.4): after a stale IKE SA was abandoned,
    /// unless the peer would then delete an IKE SA that any connection is using.
    //= IK-54
    pub fn is_initial_contact(&self, connection: &str, peer_id: &Identity, ctx: &Context<'_>) -> bool {
        let mut sas = ctx.gateway.connections.iter().flat_map(|other| ctx.sas_of_peer(&other.name, peer_id));
        self.connections.get(connection).is_some_and(|start| start.lost_state)
            && !sas.any(|sa| matches!(sa.phase, Phase::Connecting | Phase::Established))
    }

    /// Returns the children of `connection` that should be up now, in configuration order.
    pub fn wanted<'a>(&self, connection: &'a Connection) -> impl Iterator<Item = &'a Child> {
        let start = self.connections.get(&connection.name);
        connection.children.iter().filter(move |child| {
            connection.start_of(child) == When::Always
                || start.is_some_and(|start| start.wanted.contains(&child.name))
        })
    }

    /// Returns a connection whose check is due.
    fn due(&self, now: Millis) -> Option<String> {
        self.connections.iter().find(|(_, start)| start.at <= now).map(|(name, _)| name.clone())
    }

    pub fn next(&self) -> Option<Millis> {
        let notices_at = (!self.notices.is_empty()).then_some(Millis(0));
        self.connections.values().map(|start| start.at).chain(notices_at).min()
    }

    /// Records a request that has just been sent.
    pub fn await_response(&mut self, connection: &str, request: Attempt, now: Millis) {
        if let Some(start) = self.connections.get_mut(connection) {
            (start.tries, start.wait_ms) = (0, limits::RETRANSMIT_FIRST_MS);
            (start.attempt, start.at) = (Some(request), now.after(start.wait_ms));
        }
    }

    /// Finds our outstanding IKE_SA_INIT with this SPI, and the name of its connection.
    pub fn find_init(&self, spi: Spi) -> Option<(&str, &Init)> {
        self.connections.iter().find_map(|(name, start)| match &start.attempt {
            Some(Attempt::Init(init)) if init.spi == spi => Some((name.as_str(), &**init)),
            _ => None,
        })
    }

    /// Removes and returns the connection's outstanding IKE_SA_INIT.
    pub fn take_init(&mut self, connection: &str) -> Option<Init> {
        match self.connections.get_mut(connection)?.attempt.take()? {
            Attempt::Init(init) => Some(*init),
            Attempt::Intermediate(_) | Attempt::Commit(..) => None,
        }
    }

    /// Like `find_init`, for IKE_INTERMEDIATE.
    pub fn find_intermediate(&self, spi: Spi) -> Option<(&str, &Intermediate)> {
        self.connections.iter().find_map(|(name, start)| match &start.attempt {
            Some(Attempt::Intermediate(ours)) if ours.negotiated.spi == spi => Some((name.as_str(), &**ours)),
            _ => None,
        })
    }

    pub fn take_intermediate(&mut self, connection: &str) -> Option<Intermediate> {
        match self.connections.get_mut(connection)?.attempt.take()? {
            Attempt::Intermediate(ours) => Some(*ours),
            Attempt::Init(_) | Attempt::Commit(..) => None,
        }
    }

    /// Records that the `Connecting` IKE SA has been proposed.
    pub fn await_commit(&mut self, connection: &str, spi: Spi, keys: (SealKey, OpenKey)) {
        self.proposed_keys.insert(spi, Box::new(keys));
        if let Some(start) = self.connections.get_mut(connection) {
            start.attempt = Some(Attempt::Commit(spi));
            start.redirect = None;
        }
    }

    /// Returns the keys of the committed IKE SA, so that their IV counter continues.
    pub fn committed(&mut self, spi: Spi) -> Option<(SealKey, OpenKey)> {
        let keys = self.proposed_keys.remove(&spi)?;
        if let Some(start) = self.proposed(spi) {
            start.attempt = None;
        }
        Some(*keys)
    }

    /// Handles a rejected commit. The IKE_AUTH request was never sent, so the next attempt starts with new keys.
    pub fn refused(&mut self, spi: Spi, ctx: &mut Context<'_>) {
        self.proposed_keys.remove(&spi);
        if let Some(start) = self.proposed(spi) {
            start.back_off(limits::START_WAIT_MS_MAX, ctx);
        }
    }

    fn proposed(&mut self, spi: Spi) -> Option<&mut Start> {
        self.connections
            .values_mut()
            .find(|start| matches!(&start.attempt, Some(Attempt::Commit(proposed)) if *proposed == spi))
    }

    /// Schedules an immediate check after a change to an IKE SA of this connection, unless it is backing off.
    pub fn changed(&mut self, connection: &str, now: Millis) {
        if let Some(start) = self.connections.get_mut(connection).filter(|start| !start.is_failing()) {
            start.at = start.at.min(now);
        }
    }

    /// Schedules an immediate check of all connections without an attempt in progress.
    pub fn check_all(&mut self, now: Millis) {
        for start in self.connections.values_mut().filter(|start| start.attempt.is_none()) {
            start.at = start.at.min(now);
        }
    }

    /// Schedules an immediate check of all established connections after an IKE SA of this segment was removed.
    pub fn ended(&mut self, now: Millis) {
        for start in self.connections.values_mut().filter(|start| start.up.is_some()) {
            start.at = start.at.min(now);
        }
    }
}

impl Default for Start {
    fn default() -> Start {
        Start {
            wanted: BTreeSet::new(),
            packet: None,
            retries: BTreeMap::new(),
            unresponsive: Unresponsive::default(),
            duplicates: Duplicates::default(),
            failures: 0,
            at: NEVER,
            idle: false,
            up: None,
            attempt: None,
            target: None,
            source_turn: 0,
            child_turn: 0,
            is_source_suspect: false,
            redirect: None,
            redirected_at: Vec::new(),
            resolving: None,
            lost_state: false,
            tries: 0,
            wait_ms: 0,
        }
    }
}

impl Start {
    /// Returns true if the last attempt has failed and no check has found an IKE SA since.
    fn is_failing(&self) -> bool {
        self.failures > 0 && self.up.is_none()
    }

    fn needs_replacement(&self, sa: &IkeRecord, ctx: &Context<'_>) -> bool {
        reauth::is_due(sa, ctx) || self.unresponsive.contains(sa.spi, ctx.now)
    }

    /// Returns true if the connection, which has no IKE SA, should be initiated now.
    fn should_initiate(&mut self, connection: &Connection, ctx: &mut Context<'_>) -> bool {
        if let Some(redirect) = &mut self.redirect {
            self.wanted.extend(redirect.children.drain(..));
            self.up = None;
            return true;
        }
        if let Some(since) = self.up.take() {
            if ctx.now.since(since) < limits::START_STABLE_MS {
                self.back_off(limits::START_WAIT_MS_MAX, ctx);
                return false;
            }
            self.failures = 0;
        }
        let due = !self.wanted.is_empty() || connection.starts_always();
        if !due {
            (self.idle, self.at) = (true, reauth::next_check(connection, ctx.now).unwrap_or(NEVER));
        }
        due
    }

    /// Schedules the next attempt with exponential backoff and jitter. Returns the delay in milliseconds.
    fn back_off(&mut self, max_ms: u64, ctx: &mut Context<'_>) -> u64 {
        let wait_ms = backoff_ms(self.failures, max_ms, ctx);
        self.failures = self.failures.saturating_add(1);
        (self.attempt, self.at) = (None, ctx.now.after(wait_ms));
        wait_ms
    }
}
