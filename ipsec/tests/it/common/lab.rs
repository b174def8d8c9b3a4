//! A one-segment gateway and a client, between which the test passes messages.
//!
//! The gateway's records are in a map that only `Change::apply` writes, as in the replicated state. All sent datagrams
//! are kept for the checks at the end of each test: no IV repeats under one key (I1), and each request has one response
//! (I3).

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crypto::Secret;
use crypto::rng::SeededRng;
use ipsec::client::{self, Client, EndReason};
use ipsec::datagram::Datagram;
use ipsec::ike::{
    Action, Context, CrlWait, Decision, DropReason, Endpoint, Event, ExchangeResult, LogLoad, RadiusQuery,
    RadiusQueryError, SaCommand, Ticket,
};
use ipsec::limits::SMALLEST_BLOCK;
use ipsec::policy::*;
use ipsec::radius::AccessResponse;
use ipsec::record::{Change, CloseReason, Guard, IkeRecord, Phase, Refusal, Sizes, Tombstone};
use ipsec::types::*;
use ipsec::wire::{ExchangeType, Header, NotifyType};

pub use super::defaults::*;
use super::view::{Cluster, LabView, Stale};

pub const GATEWAY: &str = "192.0.2.1";
pub const CLIENT: &str = "198.51.100.7";
pub const PSK: &[u8] = b"a long shared secret";
pub const AUTH_FAILED: Option<EndReason> = Some(EndReason::Refused(NotifyType::AUTHENTICATION_FAILED));

pub struct Lab {
    pub gateway: Gateway,
    pub endpoint: Option<Endpoint>,
    pub records: BTreeMap<Spi, Arc<IkeRecord>>,
    pub tombstones: BTreeMap<Spi, Arc<Tombstone>>,
    pub guard: Guard,
    pub now: u64,
    pub rng: SeededRng,
    pub events: Vec<Event>,
    pub drops: Vec<DropReason>,
    /// The destinations of the NAT keepalives sent.
    pub keepalives: Vec<SocketAddr>,
    /// The notices for other segments.
    pub notices: Vec<ipsec::ike::Notice>,
    /// Decisions that are not committed yet, when `hold` is set.
    pub held: Vec<Decision>,
    /// Unanswered RADIUS queries.
    pub radius_queries: Vec<RadiusQuery>,
    /// Messages that wait for CRLs.
    pub crl_waits: Vec<CrlWait>,
    pub hold: bool,
    /// The IKE SAs whose owner reports no silence, as after a handover.
    pub unheard: Vec<Spi>,
    /// Everything that the gateway has sent.
    pub sent: Vec<Datagram>,
    pub log_load: LogLoad,
    pub last_inbound: HashMap<ChildSpi, Millis>,
    pub last_outbound: HashMap<ChildSpi, Millis>,
    /// The address to which a NAT translates the client's address.
    pub outside: Option<IpAddr>,
    /// The SAs that existed at a discontinuity.
    pub stale: Stale,
    pub users: Vec<ManagedUser>,
    pub cluster: Cluster,
    /// The names that the engine wants resolved.
    pub lookups: Vec<PeerName>,
}

/// Returns a gateway with the default policy, and a client that is connected to it.
pub fn connected() -> (Lab, Client) {
    let mut lab = Lab::new();
    let client = lab.connect(client_config("anna"));
    (lab, client)
}

impl Lab {
    pub fn new() -> Lab {
        Lab::with(policy())
    }

    pub fn with(gateway: Gateway) -> Lab {
        Lab::of(gateway, Segment(0), 42)
    }

    pub fn of(gateway: Gateway, segment: Segment, seed: u64) -> Lab {
        let guard = Guard { segment, epoch: Epoch(1), incarnation: Incarnation(1) };
        let mut lab = Lab {
            gateway,
            endpoint: None,
            records: BTreeMap::new(),
            tombstones: BTreeMap::new(),
            guard,
            now: 1_000,
            rng: SeededRng::new(seed),
            events: Vec::new(),
            drops: Vec::new(),
            keepalives: Vec::new(),
            notices: Vec::new(),
            held: Vec::new(),
            radius_queries: Vec::new(),
            crl_waits: Vec::new(),
            hold: false,
            unheard: Vec::new(),
            sent: Vec::new(),
            log_load: LogLoad::default(),
            last_inbound: HashMap::new(),
            last_outbound: HashMap::new(),
            outside: None,
            stale: Stale::default(),
            users: Vec::new(),
            cluster: Cluster::default(),
            lookups: Vec::new(),
        };
        lab.take_over();
        lab
    }

    /// Discards the owner's memory, and starts the next owner from the records in the next epoch.
    pub fn take_over(&mut self) {
        self.endpoint = None;
        self.held.clear();
        self.guard.epoch = self.guard.epoch.next().unwrap();
        let guard = self.guard;
        let endpoint = self.context(|ctx| Endpoint::new(guard, ctx));
        self.endpoint = Some(endpoint);
    }

    /// Like `take_over`, but also imports the state that `export` takes from the old owner.
    pub fn take_over_with(&mut self, export: impl FnOnce(&mut Endpoint, &mut Context<'_>) -> Option<Secret>) {
        let mut old = self.endpoint.take().expect("an owner");
        let state = self.context(|ctx| export(&mut old, ctx));
        self.take_over();
        let mut next = self.endpoint.take().expect("the next owner");
        if let Some(state) = state {
            self.context(|ctx| next.import(&state, 0, ctx)).expect("exported state can be imported");
        }
        self.endpoint = Some(next);
    }

    fn context<T>(&mut self, run: impl FnOnce(&mut Context<'_>) -> T) -> T {
        let view = LabView {
            records: &self.records,
            tombstones: &self.tombstones,
            log_load: self.log_load,
            last_inbound: &self.last_inbound,
            last_outbound: &self.last_outbound,
            stale: &self.stale,
            users: &self.users,
            cluster: &self.cluster,
        };
        run(&mut Context {
            now: Millis(self.now),
            utc: Millis(1_700_000_000_000 + self.now),
            rng: &mut self.rng,
            gateway: &self.gateway,
            view: &view,
        })
    }

    pub fn engine<T>(&mut self, run: impl FnOnce(&mut Endpoint, &mut Context<'_>) -> T) -> T {
        let mut endpoint = self.endpoint.take().unwrap();
        let result = self.context(|ctx| run(&mut endpoint, ctx));
        self.endpoint = Some(endpoint);
        result
    }

    /// Delivers a client's datagram to the gateway, and returns the datagrams that the gateway sends.
    pub fn deliver(&mut self, datagram: &Datagram) -> Vec<Datagram> {
        let mut arrived = datagram.reversed();
        self.outside.into_iter().for_each(|ip| arrived.peer.set_ip(ip));
        let action = self.engine(|endpoint, ctx| endpoint.handle(&arrived, ctx));
        self.execute(action)
    }

    pub fn deliver_all(&mut self, datagrams: &[Datagram]) -> Vec<Datagram> {
        datagrams.iter().flat_map(|datagram| self.deliver(datagram)).collect()
    }

    /// Decides the messages that wait for CRLs, and returns the datagrams that the gateway sends.
    pub fn settle_crls(&mut self) -> Vec<Datagram> {
        let mut sent = Vec::new();
        for wait in std::mem::take(&mut self.crl_waits) {
            let action = self.engine(|endpoint, ctx| endpoint.crls_settled(wait, ctx));
            sent.extend(self.execute(action));
        }
        sent
    }

    pub fn execute(&mut self, action: Action) -> Vec<Datagram> {
        match action {
            Action::Drop(reason) => {
                self.drops.push(reason);
                Vec::new()
            }
            Action::Wait => Vec::new(),
            Action::Notice(notice) => {
                self.notices.push(*notice);
                Vec::new()
            }
            Action::Resolve(name) => {
                self.lookups.push(name);
                Vec::new()
            }
            Action::Keepalive(paths) => {
                self.keepalives.extend(paths.iter().map(|path| path.peer));
                Vec::new()
            }
            Action::AwaitCrls(wait) => {
                self.crl_waits.push(*wait);
                Vec::new()
            }
            Action::QuerySilence(mut query) => {
                query.others.retain(|it| !self.unheard.contains(it));
                self.engine(|endpoint, ctx| {
                    let known =
                        query.others.iter().filter_map(|&it| Some((it, endpoint.silence_ms(it, ctx)?)));
                    let known = known.collect();
                    endpoint.silence_known(query.spi, known);
                });
                Vec::new()
            }
            Action::QueryRadius(query) => {
                self.radius_queries.push(*query);
                Vec::new()
            }
            Action::Send { datagrams, events } => {
                self.events.extend(events);
                self.send(datagrams)
            }
            Action::Commit(decision) if self.hold => {
                self.held.push(decision);
                Vec::new()
            }
            Action::Commit(decision) => self.commit(decision).expect("nothing else has changed the record"),
        }
    }

    /// Reports the outcome of a RADIUS query, and returns the datagrams that the gateway sends.
    pub fn radius_response(
        &mut self,
        ticket: Ticket,
        result: Result<(SocketAddr, AccessResponse), RadiusQueryError>,
    ) -> Vec<Datagram> {
        let action = self.engine(|endpoint, ctx| endpoint.radius_response(ticket, result, ctx));
        self.execute(action)
    }

    /// Applies a decision and opens its replies.
    pub fn commit(&mut self, decision: Decision) -> Result<Vec<Datagram>, Refusal> {
        let Decision { change, replies, events, .. } = decision;
        let spi = change.spi;
        match self.apply(&change) {
            Ok(()) => {
                self.engine(|endpoint, ctx| match change.is_window_only() {
                    true => endpoint.window_committed(spi, ctx),
                    false => endpoint.committed(spi, ctx),
                });
                self.events.extend(events);
                Ok(self.send(replies.open()))
            }
            Err(refusal) => {
                self.engine(|endpoint, ctx| endpoint.refused(spi, ctx));
                Err(refusal)
            }
        }
    }

    /// Rejects a decision because of an address conflict, and returns the datagrams that the gateway sends.
    pub fn reject_with_conflict(&mut self, decision: &Decision) -> Vec<Datagram> {
        let spi = decision.change.spi;
        let action = self.engine(|endpoint, ctx| endpoint.retry_after_conflict(spi, ctx));
        action.map(|action| self.execute(action)).unwrap_or_default()
    }

    pub fn apply(&mut self, change: &Change) -> Result<(), Refusal> {
        if change.guard != self.guard {
            return Err(Refusal::Deposed);
        }
        if let [ipsec::record::Step::RequireLogins(count), ..] = change.steps[..]
            && super::view::logins(&self.records, &self.records[&change.spi]) < count
        {
            return Err(Refusal::Stale);
        }
        let sizes = Sizes { first_block: SMALLEST_BLOCK, children_max: self.cluster.children_max() };
        let writes = change.apply(sizes, &|spi| self.records.get(&spi).cloned())?;
        if change.steps.iter().any(|step| matches!(step, ipsec::record::Step::Requested(_))) {
            self.stale.requested.insert(change.spi);
        }
        let touched: Vec<Spi> = writes.keys().copied().collect();
        let ended = writes.iter().filter(|(_, record)| record.is_none());
        self.tombstones.extend(ended.map(|(&spi, _)| (spi, Arc::new(change.tombstone(spi)))));
        for (spi, record) in writes {
            match record {
                Some(record) => self.records.insert(spi, Arc::new(record)),
                None => self.records.remove(&spi),
            };
        }
        for spi in touched {
            self.engine(|endpoint, ctx| endpoint.refresh(spi, ctx));
        }
        Ok(())
    }

    fn send(&mut self, datagrams: Vec<Datagram>) -> Vec<Datagram> {
        self.sent.extend(datagrams.clone());
        datagrams.iter().map(Datagram::reversed).collect()
    }

    /// Advances the time, and returns the datagrams that the gateway's timers send.
    pub fn sleep(&mut self, millis: u64) -> Vec<Datagram> {
        const PASSES_MAX: usize = 32;
        self.now += millis;
        let mut sent = Vec::new();
        // A command that has become obsolete takes a pass without an action.
        for _ in 0..PASSES_MAX {
            while let Some(action) = self.engine(|endpoint, ctx| endpoint.timeout(ctx)) {
                sent.extend(self.execute(action));
            }
            if self.engine(|endpoint, _| endpoint.next_timeout()).is_none_or(|at| at.0 > self.now) {
                return sent;
            }
        }
        panic!("a deadline stays due, so the engine's caller would never wait");
    }

    /// Like `sleep`, in steps of one second, so that each timer fires on time.
    pub fn sleep_seconds(&mut self, seconds: u64) -> Vec<Datagram> {
        (0..seconds).flat_map(|_| self.sleep(1_000)).collect()
    }

    /// Queues a command, which the next `sleep` executes.
    pub fn submit(&mut self, command: SaCommand) {
        assert!(self.engine(|endpoint, ctx| endpoint.command(command, ctx)));
    }

    pub fn command(&mut self, command: SaCommand) -> Vec<Datagram> {
        self.submit(command);
        self.sleep(0)
    }

    /// Starts a client. Returns it with its first request.
    pub fn client(&mut self, config: client::Config) -> (Client, Vec<Datagram>) {
        let (client, output) = Client::new(config, Millis(self.now), &mut self.rng);
        (client, output.datagrams)
    }

    /// Delivers datagrams to the client, and returns the datagrams that it sends.
    pub fn client_handle(&mut self, client: &mut Client, datagrams: &[Datagram]) -> Vec<Datagram> {
        let mut sent = Vec::new();
        for datagram in datagrams {
            if let Ok(output) = client.handle(datagram, Millis(self.now), &mut self.rng) {
                sent.extend(output.datagrams);
            }
        }
        sent
    }

    /// Exchanges messages until both sides are idle.
    pub fn settle(&mut self, client: &mut Client, mut to_gateway: Vec<Datagram>) {
        for _ in 0..64 {
            let mut to_client = self.deliver_all(&to_gateway);
            to_client.extend(self.sleep(0));
            if to_client.is_empty() {
                return;
            }
            to_gateway = self.client_handle(client, &to_client);
        }
        panic!("the exchange does not terminate");
    }

    /// Runs one exchange, and returns the client's next request.
    pub fn step(&mut self, client: &mut Client, request: &[Datagram]) -> Vec<Datagram> {
        let reply = self.deliver_all(request);
        self.client_handle(client, &reply)
    }

    /// Runs `count` exchanges. Leaves the client's next request in `request`.
    pub fn steps(&mut self, client: &mut Client, request: &mut Vec<Datagram>, count: usize) {
        (0..count).for_each(|_| *request = self.step(client, request));
    }

    /// Completes IKE_SA_INIT. Returns the client and its undelivered IKE_AUTH request.
    pub fn complete_init(&mut self, config: client::Config) -> (Client, Vec<Datagram>) {
        let (mut client, first) = self.client(config);
        let auth = self.step(&mut client, &first);
        (client, auth)
    }

    /// Runs a client until it is up or has failed.
    pub fn attempt(&mut self, config: client::Config) -> Client {
        let (mut client, first) = self.client(config);
        self.settle(&mut client, first);
        client
    }

    /// Connects a client and asserts that it is up.
    pub fn connect(&mut self, config: client::Config) -> Client {
        let client = self.attempt(config);
        assert!(client.is_up(), "{:?} {:?}", client.ended(), self.drops);
        client
    }

    pub fn client_command(&mut self, client: &mut Client, command: client::ClientCommand) -> Vec<Datagram> {
        let (accepted, output) = client.command(command, Millis(self.now), &mut self.rng);
        assert!(accepted);
        output.datagrams
    }

    /// Passes a command to the client, and settles.
    pub fn run(&mut self, client: &mut Client, command: client::ClientCommand) {
        let request = self.client_command(client, command);
        self.settle(client, request);
    }

    /// Delivers datagrams to the client, and settles.
    pub fn continue_with(&mut self, client: &mut Client, to_client: &[Datagram]) {
        let to_gateway = self.client_handle(client, to_client);
        self.settle(client, to_gateway);
    }

    /// Passes a command to the gateway, and settles.
    pub fn run_ours(&mut self, client: &mut Client, command: SaCommand) {
        self.submit(command);
        self.pass(client, 0);
    }

    /// Advances the gateway's time, and settles.
    pub fn pass(&mut self, client: &mut Client, millis: u64) {
        let sent = self.sleep(millis);
        self.continue_with(client, &sent);
    }

    /// Returns the command that rekeys the only IKE SA (`ike`) or its first Child SA.
    pub fn rekey(&self, ike: bool) -> SaCommand {
        if ike { self.ike_rekey() } else { self.child_rekey() }
    }

    pub fn ike_rekey(&self) -> SaCommand {
        SaCommand::RekeyIke(self.only().spi)
    }

    pub fn child_rekey(&self) -> SaCommand {
        SaCommand::RekeyChild(self.only().spi, self.only().children[0].spi_in)
    }

    /// Returns the half-open state that the standby has not received yet.
    pub fn export_changed(&mut self) -> Option<Secret> {
        self.engine(|endpoint, ctx| endpoint.export_changed(ctx))
    }

    pub fn half_open(&self) -> usize {
        self.endpoint.as_ref().unwrap().half_open()
    }

    /// Returns the reported reason of each refused attempt.
    pub fn refusals(&self) -> Vec<&'static str> {
        let reason = |it: &Event| if let Event::Refused { reason, .. } = it { Some(*reason) } else { None };
        self.events.iter().filter_map(reason).collect()
    }

    /// Returns the reported reason of each closed IKE SA.
    pub fn downs(&self) -> Vec<CloseReason> {
        let why = |event: &Event| if let Event::Down { why, .. } = event { Some(*why) } else { None };
        self.events.iter().filter_map(why).collect()
    }

    /// Counts the exchanges that ended with this result.
    pub fn exchanges(&self, with: ExchangeResult) -> usize {
        let ended = |it: &&Event| matches!(it, Event::Exchange { result, .. } if *result == with);
        self.events.iter().filter(ended).count()
    }

    /// Returns the only established IKE SA.
    pub fn only(&self) -> Arc<IkeRecord> {
        let mut live = self.records.values().filter(|record| record.phase == Phase::Established);
        let first = live.next().expect("an IKE SA").clone();
        assert!(live.next().is_none(), "one IKE SA only");
        first
    }

    /// Asserts that both sides have the same SAs and keys, and no others.
    pub fn assert_in_sync(&self, client: &Client) {
        assert_eq!(self.records.len(), 1, "no leftover records");
        let record = self.only();
        let (_, gateway_spi, _, keys) = client.ike_keys().last().unwrap();
        assert_eq!(gateway_spi, record.spi);
        assert_eq!(*keys, record.keys);
        let ours: Vec<_> = record
            .children
            .iter()
            .map(|child| (child.spi_in, child.spi_out, child.keys.encr_in.clone()))
            .collect();
        let theirs: Vec<_> = client
            .children()
            .iter()
            .map(|child| (child.spi_out, child.spi_in, child.keys.encr_out.clone()))
            .collect();
        assert_eq!(ours, theirs);
    }
}

/// Checks I1 and I3 over all sent datagrams at the end of every test.
impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        type MessageKey = (Spi, Spi, bool, bool, MessageId, u16);
        let mut answers: HashMap<MessageKey, &[u8]> = HashMap::new();
        let mut ivs: HashMap<(Spi, Spi, [u8; 8]), &[u8]> = HashMap::new();
        for datagram in &self.sent {
            let (header, first) = Header::parse(&datagram.octets).unwrap();
            // IKE_INTERMEDIATE is not committed, and each exchange has its own keys.
            if header.exchange == ExchangeType::IKE_INTERMEDIATE {
                continue;
            }
            let octets = &datagram.octets;
            let (fragment, iv_at) = match first {
                ipsec::wire::PayloadType::SK => (0, 32),
                ipsec::wire::PayloadType::SKF => (u16::from_be_bytes([octets[32], octets[33]]), 36),
                _ => continue,
            };
            let Header { spi_i, spi_r, initiator, response, message_id, .. } = header;
            let key = (spi_i, spi_r, initiator, response, message_id, fragment);
            // Message ID synchronization is outside the window, so its responses may differ.
            let synchronises =
                response && message_id == MessageId(0) && header.exchange == ExchangeType::INFORMATIONAL;
            // A stale IKE SA probes with IDs that the lost history has used.
            let probes = !response && self.stale.ike.contains(&header.sender_spi());
            if !synchronises && !probes {
                let known = answers.entry(key).or_insert(&datagram.octets);
                assert_eq!(
                    *known,
                    datagram.octets.as_slice(),
                    "a message ID with two contents (I3): {header:?}"
                );
            }
            let iv: [u8; 8] = octets[iv_at..iv_at + 8].try_into().unwrap();
            let known = ivs.entry((header.spi_i, header.spi_r, iv)).or_insert(&datagram.octets);
            assert_eq!(*known, datagram.octets.as_slice(), "repeated IV (I1): {header:?}");
        }
    }
}
