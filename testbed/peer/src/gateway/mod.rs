//! The gateway under test: one node with the real engines, replicated state and packet tables.
//!
//! This file stands in for the segment actors and for Raft. Its log delays each change, and refuses some. Inner
//! addresses are not reserved, so concurrent logins compete for them as they do on different nodes.

mod cluster;
mod tables;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use ipsec::datagram::Datagram;
use ipsec::esp;
use ipsec::ike::{self, Action, Context, Decision, Endpoint, Quotas, SaCommand, SilenceQuery};
use ipsec::policy::{self, Identity};
use ipsec::record;
use ipsec::types::{Millis, Segment, Spi};
use node_daemon::segment::view::{AddressReservations, SegmentView};
use raft_state::{Command, Refusal, Selection, State, Terminate, Touched};

use self::tables::Tables;
use crate::checker::{Checker, Sender};
use crate::fault::Fault;
use crate::random::Random;
use crate::{report, work};

/// The actions of one engine's timers at one time that count as a busy loop.
const TIMEOUTS_MAX: usize = 10_000;

pub struct Gateway {
    pub now: Millis,
    pub state: Arc<State>,
    pub checker: Checker,
    /// The IKE messages that have not reached their receivers yet.
    pub sent: VecDeque<Datagram>,
    pub takeovers: u32,
    policy: policy::Gateway,
    random: Random,
    commit_ms_max: u64,
    refuses_commits: bool,
    owner: Owner,
}

/// What a takeover loses.
#[derive(Default)]
struct Owner {
    /// An engine starts with its segment's first input.
    engines: BTreeMap<Segment, Endpoint>,
    deadlines: BTreeMap<Segment, Millis>,
    /// In log order, each with the earliest time of its outcome.
    proposals: VecDeque<(Millis, Decision)>,
    /// The answers to each `SilenceQuery`, by their time of arrival and the IKE SA that has asked.
    silences: BTreeMap<(Millis, Spi), BTreeMap<Spi, u64>>,
    quotas: Quotas,
    tables: Tables,
}

/// Converts the time of the run to UTC.
pub fn utc(now: Millis) -> Millis {
    now.after(1_800_000_000_000)
}

impl Gateway {
    pub fn new(mut policy: policy::Gateway, mut random: Random) -> Gateway {
        let checker = Checker::new(policy.clone());
        if Fault::NoReauth.is_planted() {
            policy.connections.iter_mut().for_each(|connection| connection.reauth_ms = 0);
        }
        if Fault::Roaming.is_planted() {
            policy.connections.iter_mut().for_each(|connection| connection.criteria.roams = true);
        }
        if Fault::AlwaysReplace.is_planted() {
            policy.connections.iter_mut().for_each(|connection| connection.unique = policy::Unique::Replace);
        }
        let mut gateway = Gateway {
            now: Millis(1),
            state: Arc::default(),
            checker,
            sent: VecDeque::new(),
            takeovers: 0,
            policy,
            commit_ms_max: random.pick(&[1, 30, 300]),
            refuses_commits: random.one_in(2),
            random,
            owner: Owner::default(),
        };
        for command in cluster::create(utc(gateway.now), &mut gateway.random) {
            gateway.apply(&command).expect("the cluster is created");
        }
        gateway.take_over();
        gateway
    }

    /// Gives all segments a new epoch, and restarts the engines and tables from the replicated state.
    pub fn take_over(&mut self) {
        report::event(format_args!("takeover"));
        self.owner = Owner::default();
        self.takeovers += 1;
        self.checker.on_takeover(self.now);
        self.apply(&cluster::assign_all(&self.state, utc(self.now))).expect("the segments are assigned");
        self.owner.tables.serve_all(&self.state);
        let spis: Vec<Spi> = self.state.records().map(|record| record.spi).collect();
        for &spi in &spis {
            self.owner.tables.sync(&self.state, spi, (&self.policy, utc(self.now)), &mut self.random);
        }
        for segment in spis.into_iter().map(Spi::segment).chain([Segment::of_connection("dialled")]) {
            self.engine(segment, |_, _| ());
        }
    }

    pub fn next_timeout(&self) -> Option<Millis> {
        let commit = self.owner.proposals.front().map(|(at, _)| at);
        let silence = self.owner.silences.keys().next().map(|(at, _)| at);
        self.owner.deadlines.values().chain(commit).chain(silence).min().copied()
    }

    /// Sets the time, and runs the commits and timers that are due.
    pub fn advance(&mut self, now: Millis) {
        self.now = now;
        while let Some((_, decision)) = self.owner.proposals.pop_front_if(|(at, _)| *at <= now) {
            self.commit(decision);
        }
        while let Some(answer) = self.owner.silences.first_entry().filter(|it| it.key().0 <= now) {
            let ((_, spi), silence_ms) = answer.remove_entry();
            self.engine(spi.segment(), |engine, _| engine.silence_known(spi, silence_ms));
        }
        let due = self.owner.deadlines.iter().filter(|(_, at)| **at <= now);
        for segment in due.map(|(segment, _)| *segment).collect::<Vec<_>>() {
            for _ in 0..TIMEOUTS_MAX {
                let Some(action) = self.engine(segment, |engine, ctx| engine.timeout(ctx)) else { break };
                self.execute(action);
            }
        }
    }

    /// Runs the checks that are not tied to an event.
    pub fn check(&mut self) {
        let half_open = self.owner.engines.values().map(Endpoint::half_open).sum();
        self.checker.inputs.check_half_open(half_open);
        self.checker.logins.check(&self.state, self.now);
    }

    pub fn receive(&mut self, datagram: &Datagram, sender: Sender) {
        let Some(segment) = ike::segment_of(datagram.peer, &datagram.octets) else { return };
        // A new engine may draw numbers, which must not count as a key.
        self.engine(segment, |_, _| ());
        let drawn = self.random.drawn;
        let action = self.engine(segment, |engine, ctx| engine.handle(datagram, ctx));
        if let Action::Drop(reason) = &action {
            report::event(format_args!("  dropped from {}: {}", datagram.peer, reason.label()));
        }
        let has_made_key = self.random.drawn - drawn >= 32;
        self.checker.inputs.on_input(&self.state, (datagram, sender), (&action, has_made_key), self.now);
        self.execute(action);
    }

    /// Returns the IKE SA of an ESP packet and the number of inner packets that it delivers, unless its SPI is unknown.
    pub fn receive_esp(&mut self, packet: Vec<u8>, from: SocketAddr) -> Option<(Spi, usize)> {
        let spi_in = ipsec::wire::esp::Packet::new(&packet).ok()?.spi();
        let (delivered, events) = self.owner.tables.open(packet, from, self.now);
        let ike = self.checker.on_inbound(&self.state, spi_in, &delivered, self.now);
        for event in events {
            let esp::Event::PeerMoved { ike, local, peer, .. } = event else { continue };
            let action = self.engine(ike.segment(), |engine, ctx| engine.peer_moved(ike, (local, peer), ctx));
            action.into_iter().for_each(|action| self.execute(action));
        }
        Some((ike?, delivered.len()))
    }

    /// Returns the ESP packet for a packet from the inside, if a Child SA carries it.
    pub fn send_inner(&mut self, inner: &[u8]) -> Option<Vec<u8>> {
        let (spi_in, packet) = self.owner.tables.seal(inner, self.now)?;
        self.checker.on_outbound(&self.state, spi_in, inner, self.now);
        (!Fault::LostPackets.is_planted()).then_some(packet)
    }

    /// Passes an administrator's command to the engine of the IKE SA `spi`.
    pub fn command(&mut self, spi: Spi, command: SaCommand) {
        report::event(format_args!("administrator: {command:?}"));
        let is_accepted = self.engine(spi.segment(), |engine, ctx| engine.command(command, ctx));
        if is_accepted && matches!(command, SaCommand::Terminate(_)) {
            self.checker.logins.on_terminate(spi, self.now);
        }
    }

    /// Runs `pontoon terminate` for all tunnels of an identity.
    pub fn terminate(&mut self, peer: &Identity) {
        report::event(format_args!("administrator: terminate {peer}"));
        let selection = Selection::Peer(peer.clone());
        let terminate = Terminate { segments: Segment::all().collect(), selection, at: utc(self.now) };
        for spi in self.apply(&Command::Terminate(terminate)).expect("`terminate` is never refused") {
            self.checker.logins.on_terminate(spi, self.now);
            self.engine(spi.segment(), |engine, ctx| engine.refresh(spi, ctx));
        }
    }

    fn execute(&mut self, action: Action) {
        match action {
            Action::Drop(_) | Action::Wait | Action::Keepalive(_) => {}
            Action::Send { datagrams, .. } => self.sent.extend(datagrams),
            Action::Commit(decision) => {
                let at = self.now.after(1 + self.random.below(self.commit_ms_max));
                self.owner.proposals.push_back((at, decision));
            }
            Action::Notice(_) if Fault::LostNotices.is_planted() => {}
            Action::Notice(notice) => {
                self.engine(notice.segment(), |engine, ctx| engine.notice(*notice, ctx))
            }
            Action::QuerySilence(query) => self.query_silence(query),
            Action::Resolve(_) | Action::QueryRadius(_) | Action::AwaitCrls(_) => {
                unreachable!("the configuration has no host names, RADIUS servers or certificates")
            }
        }
    }

    /// Asks the owners. Some do not answer, and the daemon waits up to a second for those.
    fn query_silence(&mut self, SilenceQuery { spi, mut others }: SilenceQuery) {
        if self.random.one_in(4) {
            others.retain(|_| self.random.one_in(2));
        }
        let ask = |other: Spi| {
            Some((other, self.engine(other.segment(), |engine, ctx| engine.silence_ms(other, ctx))?))
        };
        let silence_ms = others.into_iter().filter_map(ask).collect();
        let at = self.now.after(self.random.pick(&[1, 1, 30, 1_000]));
        self.owner.silences.insert((at, spi), silence_ms);
    }

    fn commit(&mut self, Decision { change, replies, events, .. }: Decision) {
        let (spi, segment) = (change.spi, change.guard.segment);
        let result = if self.refuses_commits && self.random.one_in(50) {
            Err(record::Refusal::Stale.into())
        } else {
            self.apply(&Command::Sa(change.clone()))
        };
        report::event(format_args!("  {spi}: {} {result:?}", cluster::Outline(&change)));
        let touched = match result {
            Ok(touched) => touched,
            Err(Refusal::Record(record::Refusal::AddressTaken)) => {
                let action = self.engine(segment, |engine, ctx| engine.retry_after_conflict(spi, ctx));
                return action.into_iter().for_each(|action| self.execute(action));
            }
            Err(_) => return self.engine(segment, |engine, ctx| engine.refused(spi, ctx)),
        };
        self.checker.logins.on_commit(&self.state, &change, self.now);
        self.sent.extend(replies.open());
        if change.is_window_only() && events.iter().all(|event| matches!(event, ike::Event::Exchange { .. }))
        {
            return self.engine(segment, |engine, ctx| engine.window_committed(spi, ctx));
        }
        // An actor learns of its own commit and of the changed records in either order.
        let is_notified_first = self.random.one_in(2);
        if is_notified_first {
            self.engine(segment, |engine, ctx| engine.committed(spi, ctx));
        }
        for spi in touched {
            self.engine(spi.segment(), |engine, ctx| engine.refresh(spi, ctx));
        }
        if !is_notified_first {
            self.engine(segment, |engine, ctx| engine.committed(spi, ctx));
        }
    }

    /// Applies a log entry to the state and the tables. Returns the IKE SAs that it has changed.
    fn apply(&mut self, command: &Command) -> Result<Vec<Spi>, Refusal> {
        let state = Arc::make_mut(&mut self.state);
        let index = state.applied().max(cluster::NODE.0) + 1;
        let outcome = work::bounded("the state machine", || state.apply(index, command));
        outcome.result?;
        let mut spis = Vec::new();
        for touched in outcome.touched {
            if let Touched::Ike(spi) | Touched::Blocks(spi) = touched {
                self.owner.tables.sync(state, spi, (&self.policy, utc(self.now)), &mut self.random);
                spis.push(spi);
            }
        }
        Ok(spis)
    }

    fn engine<T>(&mut self, segment: Segment, run: impl FnOnce(&mut Endpoint, &mut Context<'_>) -> T) -> T {
        let Owner { engines, deadlines, quotas, tables, .. } = &mut self.owner;
        let view = SegmentView {
            state: self.state.clone(),
            segment,
            reservations: &AddressReservations::default(),
            requested: &HashMap::new(),
            worker: &tables.worker,
            is_congested: false,
            throttle: None,
            quotas: Some(quotas),
            monitor: None,
            clock: None,
            usage: None,
            own: None,
        };
        let now = self.now;
        let ctx =
            &mut Context { now, utc: utc(now), rng: &mut self.random, gateway: &self.policy, view: &view };
        let start = || Endpoint::new(cluster::guard(&self.state, segment), ctx);
        let engine = engines.entry(segment).or_insert_with(start);
        let result = work::bounded("the engine", || run(engine, ctx));
        match engine.next_timeout() {
            Some(at) => deadlines.insert(segment, at),
            None => deadlines.remove(&segment),
        };
        result
    }
}
