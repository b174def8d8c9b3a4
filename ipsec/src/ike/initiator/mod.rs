//! Connections that we begin: when, how often, and which one stays of two that have crossed.
//!
//! ```text
//!   wanted ─> IKE_SA_INIT ─> half-made IKE SA, committed ─> IKE_AUTH ─> up ─> further children
//!     ^        `start_init`                                `start_auth`       `start_child`
//!     │        `start_intermediate`
//!     ├─ later each time ── failed ───────┴───────────────────┘                │
//!     └─ at once ───────────────────────────────────────────── ended ──────────┘
//! ```
//!
//! A connection belongs to the segment of its name, and only the owner of that begins it. Up to the last answer before IKE_AUTH
//! nobody else knows of it, and a new owner begins anew; from then on it goes on with what is committed.
//!
//! Who is called may call at the same time. Then both IKE SAs come up, and each side ends the one whose initiator has the
//! lower SPI: both know both, so two clusters of ours choose alike, and another peer need not know the rule.

pub(super) mod auth;
pub(super) mod child;
pub(super) mod init;
pub(super) mod intermediate;

use std::collections::BTreeMap;
use std::sync::Arc;

use crypto::cipher::{OpenKey, SealKey};

use crate::limits;
use crate::policy::{Connection, Identity, Start as When, Unique};
use crate::record::{IkeRecord, Phase, Side, Step, Why};
use crate::types::{Millis, Segment, Spi};
use crate::wire::{ExchangeType, NotifyType};

use super::exchange::down;
use super::initiator::child::missing;
use super::initiator::init::Init;
use super::initiator::intermediate::Intermediate;
use super::{Context, Endpoint, Event, ExchangeResult, Order, Verdict};

/// Who wants a connection to be up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A packet that has no SA. After a failure it waits with all others.
    Packet,
    Administrator,
}

/// The connections of this segment that we may begin, by name.
#[derive(Default)]
pub(super) struct Starts(BTreeMap<String, Start>);

struct Start {
    /// Somebody has asked for it. What is to be up always needs nobody.
    wanted: bool,
    /// Attempts in a row that came to nothing.
    failures: u32,
    /// When it is looked after next.
    at: Millis,
    /// Since when it is up.
    up: Option<Millis>,
    under_way: Option<UnderWay>,
    /// Its last IKE SA was stale, so the peer may have SAs that we do not know.
    lost_state: bool,
    /// Repetitions of the request that is under way, and how long the last one has been given.
    tries: u32,
    wait_ms: u64,
}

pub(super) enum UnderWay {
    Init(Box<Init>),
    Intermediate(Box<Intermediate>),
    /// The half-made IKE SA is on its way through the log. These keys have sealed for it already.
    Commit(Spi, Box<(SealKey, OpenKey)>),
}

const NEVER: Millis = Millis(u64::MAX);

impl Endpoint {
    /// Somebody wants this connection to be up, with all its children. False: it is not ours to begin.
    pub fn start(&mut self, connection: &str, caller: Caller, ctx: &Context<'_>) -> bool {
        let Some(start) = self.starts.0.get_mut(connection) else { return false };
        let waits = start.failures > 0 && start.at != NEVER && start.at > ctx.now;
        if start.under_way.is_none() && (caller == Caller::Administrator || !waits) {
            (start.wanted, start.at) = (true, ctx.now);
        }
        true
    }

    /// What is due for the connections that we begin.
    pub(super) fn look_after_starts(&mut self, ctx: &mut Context<'_>) -> Option<Verdict> {
        while let Some(name) = self.starts.due(ctx.now) {
            if let Some(verdict) = self.look_after(&name, ctx) {
                return Some(verdict);
            }
        }
        None
    }

    fn look_after(&mut self, name: &str, ctx: &mut Context<'_>) -> Option<Verdict> {
        let start = self.starts.0.get_mut(name)?;
        start.at = ctx.now.after(limits::START_LOOK_MS);
        let gateway = ctx.gateway;
        let connection = gateway.connection(name)?;
        let (address, peer) = connection.callee().ok()?;
        let mut sas = match &peer {
            Some(peer) => ctx.view.of_peer(name, peer),
            None => ctx.view.of_connection(name),
        };
        sas.retain(|sa| matches!(sa.phase, Phase::Connecting | Phase::Established));
        if matches!(start.under_way, Some(UnderWay::Commit(..))) {
            return None;
        }
        if !sas.is_empty() {
            // The peer may have been faster.
            start.under_way = None;
            // `recovery` replaces or ends a stale one.
            sas.retain(|sa| !ctx.view.is_stale_ike(sa.spi));
            start.lost_state |= sas.is_empty();
            return self.keep_up(connection, &sas, ctx);
        }
        if start.under_way.is_some() {
            return self.repeat_request(name, ctx);
        }
        start.is_due_again(connection, ctx).then(|| self.begin_init(connection, address, ctx)).flatten()
    }

    /// No answer yet.
    //= IK-14
    fn repeat_request(&mut self, name: &str, ctx: &mut Context<'_>) -> Option<Verdict> {
        let start = self.starts.0.get_mut(name)?;
        let (spi, exchange, datagrams) = match start.under_way.as_ref()? {
            UnderWay::Init(init) => (init.spi, ExchangeType::IKE_SA_INIT, vec![init.request.clone()]),
            UnderWay::Intermediate(ours) => {
                (ours.agreed.spi, ExchangeType::IKE_INTERMEDIATE, ours.request.clone())
            }
            UnderWay::Commit(..) => return None,
        };
        start.tries += 1;
        if start.tries > limits::START_TRIES {
            let connection = ctx.gateway.connection(name)?;
            let failure = ("the peer does not answer", None);
            let result = (exchange, ExchangeResult::TimedOut);
            return Some(self.attempt_failed(connection, failure, result, ctx));
        }
        start.wait_ms = start.wait_ms * limits::RETRANSMIT_PERCENT / 100;
        start.at = ctx.now.after(start.wait_ms);
        let events = vec![Event::Retransmit { spi, tries: start.tries }];
        Some(Verdict::Send { datagrams, events })
    }

    /// It is up or about to be: there is to be one IKE SA, and ours is to have all children.
    fn keep_up(
        &mut self,
        connection: &Connection,
        sas: &[Arc<IkeRecord>],
        ctx: &Context<'_>,
    ) -> Option<Verdict> {
        if let Some((stays, goes)) = crossed(connection, sas) {
            return self.part(stays, goes, ctx);
        }
        let up = sas.iter().find(|sa| sa.phase == Phase::Established)?;
        let start = self.starts.0.get_mut(&connection.name)?;
        start.lost_state = false;
        let age_ms = ctx.utc.since(up.established_at);
        let since = *start.up.get_or_insert(Millis(ctx.now.0.saturating_sub(age_ms)));
        // One in another segment was begun by the peer, and so its children are the peer's to ask for.
        let ours = up.segment() == self.guard.segment;
        if ours && (start.wanted || connection.start == When::Always) && missing(up, connection).is_some() {
            let sa = self.sas.get_mut(&up.spi)?;
            sa.timers.wish(Order::Complete(up.spi));
            sa.wake();
            return None;
        }
        start.wanted = false;
        if ctx.now.since(since) >= limits::START_SETTLED_MS {
            start.failures = 0;
        }
        None
    }

    /// Ends one of two IKE SAs that have crossed. It may be another node's.
    //= CL-46
    fn part(&mut self, stays: &Arc<IkeRecord>, goes: &Arc<IkeRecord>, ctx: &Context<'_>) -> Option<Verdict> {
        let why = Why::Superseded;
        if let Some(sa) = self.sas.get_mut(&goes.spi) {
            sa.timers.close(why);
            sa.wake();
            return None;
        }
        let sa = self.sas.get_mut(&stays.spi).filter(|sa| !sa.busy)?;
        sa.busy = true;
        let steps = vec![Step::Supersede { spi: goes.spi, silently: false }];
        Some(self.commit(stays, steps, Vec::new(), vec![down(goes, why)], ctx))
    }

    /// An attempt has ended in this exchange, before there was anything to commit.
    pub(super) fn attempt_failed(
        &mut self,
        connection: &Connection,
        failure: (&'static str, Option<NotifyType>),
        (exchange, result): (ExchangeType, ExchangeResult),
        ctx: &mut Context<'_>,
    ) -> Verdict {
        let exchange = Event::Exchange { exchange, result };
        let events = vec![exchange, self.start_failed(&connection.name, failure, ctx)];
        Verdict::Send { datagrams: Vec::new(), events }
    }

    /// An attempt, or a child of it, came to nothing: the next one waits. `notify` is what the peer has said.
    pub(super) fn start_failed(
        &mut self,
        connection: &str,
        (reason, notify): (&'static str, Option<NotifyType>),
        ctx: &mut Context<'_>,
    ) -> Event {
        let again = ctx.gateway.connection(connection).is_some_and(|it| it.start == When::Always);
        let start = self.starts.0.get_mut(connection);
        let wait_ms = start.map(|start| {
            start.wanted = false;
            start.wait(ctx)
        });
        Event::StartFailed {
            connection: connection.to_owned(),
            notify,
            reason,
            again_ms: wait_ms.filter(|_| again),
        }
    }
}

/// The two IKE SAs of a connection that has room for one, of which one was begun by us and one by the same peer: who stays,
/// who goes.
//= CL-46
fn crossed<'a>(
    connection: &Connection,
    sas: &'a [Arc<IkeRecord>],
) -> Option<(&'a Arc<IkeRecord>, &'a Arc<IkeRecord>)> {
    let begun_by = |side| sas.iter().filter(move |sa| sa.phase == Phase::Established && sa.initiator == side);
    let (ours, theirs) = begun_by(Side::Us).find_map(|ours| {
        let theirs = begun_by(Side::Peer).find(|theirs| theirs.peer_id == ours.peer_id)?;
        Some((ours, theirs))
    })?;
    let pair = if ours.spis() > theirs.spis() { (ours, theirs) } else { (theirs, ours) };
    (connection.unique == Unique::Replace).then_some(pair)
}

/// True for an IKE SA of ours that the peer need not have known of when it called: it is not what a new one replaces.
//= CL-46
pub(super) fn may_cross(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    record.initiator == Side::Us && ctx.utc.since(record.established_at) < limits::CROSSING_MS
}

impl Starts {
    /// Takes up what the configuration lets us begin in this segment. What has failed may be mended by it.
    pub fn follow(&mut self, segment: Segment, ctx: &Context<'_>) {
        let before = std::mem::take(&mut self.0);
        let ours = ctx.gateway.connections.iter().filter(|connection| {
            Segment::of_connection(&connection.name) == segment && connection.callee().is_ok()
        });
        self.0 = ours
            .map(|connection| (connection.name.clone(), Start { at: ctx.now, ..Start::default() }))
            .collect();
        for (name, start) in before {
            if let Some(now) = self.0.get_mut(&name) {
                *now = Start { at: ctx.now, failures: 0, ..start };
            }
        }
    }

    /// Whether IKE_AUTH says INITIAL_CONTACT (RFC 7296, 2.4): after a stale IKE SA was given up, unless the peer would then
    /// delete an IKE SA that is in use, of whatever connection.
    //= IK-54
    pub fn is_initial_contact(&self, connection: &str, peer: &Identity, ctx: &Context<'_>) -> bool {
        let mut sas = ctx.gateway.connections.iter().flat_map(|other| ctx.view.of_peer(&other.name, peer));
        self.0.get(connection).is_some_and(|start| start.lost_state)
            && !sas.any(|sa| matches!(sa.phase, Phase::Connecting | Phase::Established))
    }

    /// One whose time has come.
    fn due(&self, now: Millis) -> Option<String> {
        self.0.iter().find(|(_, start)| start.at <= now).map(|(name, _)| name.clone())
    }

    pub fn next(&self) -> Option<Millis> {
        self.0.values().map(|start| start.at).min()
    }

    /// Remembers a request that has just been sent.
    pub fn await_answer(&mut self, connection: &str, request: UnderWay, now: Millis) {
        if let Some(start) = self.0.get_mut(connection) {
            (start.tries, start.wait_ms) = (0, limits::RETRANSMIT_FIRST_MS);
            (start.under_way, start.at) = (Some(request), now.after(start.wait_ms));
        }
    }

    /// The IKE_SA_INIT with this SPI of ours, and whose it is.
    pub fn asked(&self, spi: Spi) -> Option<(&str, &Init)> {
        self.0.iter().find_map(|(name, start)| match &start.under_way {
            Some(UnderWay::Init(init)) if init.spi == spi => Some((name.as_str(), &**init)),
            _ => None,
        })
    }

    /// The IKE_SA_INIT of a connection, which is over.
    pub fn take_init(&mut self, connection: &str) -> Option<Init> {
        match self.0.get_mut(connection)?.under_way.take()? {
            UnderWay::Init(init) => Some(*init),
            UnderWay::Intermediate(_) | UnderWay::Commit(..) => None,
        }
    }

    /// The same for IKE_INTERMEDIATE.
    pub fn exchanging(&self, spi: Spi) -> Option<(&str, &Intermediate)> {
        self.0.iter().find_map(|(name, start)| match &start.under_way {
            Some(UnderWay::Intermediate(ours)) if ours.agreed.spi == spi => Some((name.as_str(), &**ours)),
            _ => None,
        })
    }

    pub fn take_intermediate(&mut self, connection: &str) -> Option<Intermediate> {
        match self.0.get_mut(connection)?.under_way.take()? {
            UnderWay::Intermediate(ours) => Some(*ours),
            UnderWay::Init(_) | UnderWay::Commit(..) => None,
        }
    }

    /// The half-made IKE SA is proposed.
    pub fn await_commit(&mut self, connection: &str, spi: Spi, keys: (SealKey, OpenKey)) {
        if let Some(start) = self.0.get_mut(connection) {
            start.under_way = Some(UnderWay::Commit(spi, Box::new(keys)));
        }
    }

    /// It is committed: the keys that have sealed for it go on.
    pub fn committed(&mut self, spi: Spi) -> Option<(SealKey, OpenKey)> {
        let start = self.proposed(spi)?;
        match start.under_way.take() {
            Some(UnderWay::Commit(_, keys)) => Some(*keys),
            _ => None,
        }
    }

    /// It counts for nothing, and nobody has heard of it: once more, with other keys.
    pub fn refused(&mut self, spi: Spi, ctx: &mut Context<'_>) {
        if let Some(start) = self.proposed(spi) {
            start.wait(ctx);
        }
    }

    fn proposed(&mut self, spi: Spi) -> Option<&mut Start> {
        self.0
            .values_mut()
            .find(|start| matches!(&start.under_way, Some(UnderWay::Commit(proposed, _)) if *proposed == spi))
    }

    /// Something has changed in an IKE SA of this connection: looks after it at once, unless a failure is to be waited for.
    pub fn changed(&mut self, connection: &str, now: Millis) {
        if let Some(start) = self.0.get_mut(connection).filter(|start| start.failures == 0) {
            start.at = start.at.min(now);
        }
    }

    /// An IKE SA of this segment has ended.
    pub fn ended(&mut self, now: Millis) {
        for start in self.0.values_mut().filter(|start| start.up.is_some()) {
            start.at = start.at.min(now);
        }
    }
}

impl Default for Start {
    fn default() -> Start {
        Start {
            wanted: false,
            failures: 0,
            at: NEVER,
            up: None,
            under_way: None,
            lost_state: false,
            tries: 0,
            wait_ms: 0,
        }
    }
}

impl Start {
    /// Whether it is to be begun now, when there is no IKE SA.
    fn is_due_again(&mut self, connection: &Connection, ctx: &mut Context<'_>) -> bool {
        if let Some(since) = self.up.take() {
            if ctx.now.since(since) < limits::START_SETTLED_MS {
                self.wait(ctx);
                return false;
            }
            self.failures = 0;
        }
        let due = self.wanted || connection.start == When::Always;
        if !due {
            self.at = NEVER;
        }
        due
    }

    /// How long until the next attempt. Others that failed at the same moment wait a little longer, or less.
    fn wait(&mut self, ctx: &mut Context<'_>) -> u64 {
        let longest_ms = (limits::START_WAIT_MS << self.failures.min(16)).min(limits::START_WAIT_MS_MAX);
        let wait_ms = longest_ms - ctx.rng.u64() % (longest_ms / 4);
        self.failures = self.failures.saturating_add(1);
        (self.under_way, self.at) = (None, ctx.now.after(wait_ms));
        wait_ms
    }
}
