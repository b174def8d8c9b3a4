//! The mesh thread's loop: receive, run timers, wait.
//!
//! Receiving comes first so that, after a local pause, queued frames are processed before any peer is declared silent.
//! It ends when a probe round is overdue, so that no flood delays the probes.
//!
//! The thread also negotiates bundles (`offer`). They fill the route's MTU only while the peer returns probes of that size (`padded`).

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use ipsec::types::Millis;
use node_io::clock::{Clock, SystemClock};
use node_io::{Drop, Outside, Poller, RecvBatch, Route, SendBatch, UdpSocket, socket};
use raft::state::NodeId;
use raft::transport::PathState;

use super::frame::{HEADROOM, Incoming, Kind, OVERHEAD, TAILROOM, session_of};
use super::heartbeat::HeartbeatHandler;
use super::offer::{self, ACCEPT, OFFER};
use super::padded::{self, Due, Padded, Schedule};
use super::paths::{PathSelector, source_for};
use super::peers::{KeySource, Peer, PeerPath};
use super::relay::slot;
use super::resend::{self, Resender};
use super::unknown::UnknownSessions;
use super::{MeshDrop, MeshState};

/// DSCP CS6, "internetwork control" (RFC 4594, 3.1).
pub(super) const PROBE_TOS: u8 = 0xc0;

/// The batches, and the time, for which the thread receives even if a probe round is due. They cover the frames that
/// queue during a local pause.
const RECEIVED_BATCHES_MIN: u32 = 8;
const RECEIVE_MS_MIN: u64 = 3;

/// The thread's nice value. It uses little CPU time, and a probe that waits for the workers or actors costs the lease.
const NICENESS: i32 = -10;

/// The poller token of all sockets.
const SOCKET: u32 = 0;

/// The limits on the MTU that bundles use. Larger datagrams gain nothing, because they are sent in batches.
const MTU_MIN: usize = 576;
const MTU_MAX: usize = 9_000;

/// One frame of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub from: NodeId,
    /// The position of the plaintext in the arena.
    pub text: Range<usize>,
}

/// Consumes received frames of one kind, one batch at a time.
pub type Sink = dyn FnMut(&[Frame], &mut [u8]) + Send;

/// The mesh thread's state and logic, separate from its blocking wait.
pub struct MeshLoop {
    /// One for each local address.
    endpoints: Vec<Endpoint>,
    selectors: BTreeMap<NodeId, PathSelector>,
    schedules: BTreeMap<NodeId, Schedule>,
    shared: Arc<MeshState>,
    keys: Arc<dyn KeySource>,
    heartbeat: Box<dyn HeartbeatHandler>,
    resender: Resender,
    probe_ms: u64,
    received: RecvBatch,
    incoming: HashMap<u64, Incoming>,
    /// The sessions that the kernel steers to the main sockets.
    steered: Vec<u64>,
    frames: [Vec<Frame>; Kind::SLOTS],
    next_round: Millis,
    next_offer: Millis,
    rounds: u64,
}

/// The mesh thread's sockets on one local address.
pub(super) struct Endpoint {
    pub local: SocketAddr,
    socket: Box<dyn Outside>,
    /// The socket from which each worker sends bundles; none on a substitute network.
    pub offers: Vec<UdpSocket>,
    /// `None` on a substitute network.
    unknown: Option<UnknownSessions>,
    sending: SendBatch,
}

impl MeshLoop {
    pub(super) fn new(
        endpoints: Vec<Endpoint>,
        shared: Arc<MeshState>,
        keys: Arc<dyn KeySource>,
        heartbeat: Box<dyn HeartbeatHandler>,
        resender: Resender,
        probe_ms: u64,
    ) -> MeshLoop {
        MeshLoop {
            endpoints,
            selectors: BTreeMap::new(),
            schedules: BTreeMap::new(),
            shared,
            keys,
            heartbeat,
            resender,
            probe_ms,
            received: RecvBatch::new(),
            incoming: HashMap::new(),
            steered: Vec::new(),
            frames: Default::default(),
            next_round: SystemClock.now(),
            next_offer: Millis(0),
            rounds: 0,
        }
    }

    /// Runs until the last handle is dropped. A socket error exits the process, which could otherwise stay up without
    /// serving.
    pub(super) fn run(mut self, poller: &Poller) {
        // Linux applies this to the calling thread. It needs RLIMIT_NICE, which the unit sets.
        if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
            tracing::info!(%error, "the probes run at normal priority; an RLIMIT_NICE of {} raises it", 20 - NICENESS);
        }
        if let Err(error) = self.poll_loop(poller) {
            tracing::error!(%error, "cannot receive datagrams from other nodes");
            node_observe::stderr::exit(node_api::error::Exit::Failed);
        }
    }

    fn poll_loop(&mut self, poller: &Poller) -> io::Result<()> {
        for fd in self.endpoints.iter().filter_map(|endpoint| endpoint.socket.fd()) {
            poller.add(fd, SOCKET)?;
        }
        let mut wait = 0;
        while !self.shared.stop.load(Ordering::Relaxed) {
            let ready = poller.wait(Some(wait))?;
            if ready.woken {
                self.refresh_peers();
                self.receive_unknown()?;
            }
            wait = self.run_once()?;
        }
        Ok(())
    }

    /// Processes received datagrams and expired timers. Returns the longest time to wait for input before the next
    /// call, in milliseconds.
    pub fn run_once(&mut self) -> io::Result<u32> {
        let deadline = self.next_round.max(SystemClock.now().after(RECEIVE_MS_MIN));
        let mut batches = 0;
        while self.receive()? && (batches < RECEIVED_BATCHES_MIN || SystemClock.now() < deadline) {
            batches += 1;
        }
        if SystemClock.now() >= self.next_round {
            self.receive_unknown()?;
            let now = SystemClock.now();
            self.probe(now);
            // Missed rounds are skipped.
            self.next_round = Millis(self.next_round.0 + self.probe_ms).max(now);
        }
        let now = SystemClock.now();
        let due = self.heartbeat.on_timer(now).map_or(self.next_round, |due| due.min(self.next_round));
        Ok(due.since(now).min(self.probe_ms) as u32)
    }

    /// Processes one batch from each socket. Returns whether there was any.
    fn receive(&mut self) -> io::Result<bool> {
        let mut any = false;
        for index in 0..self.endpoints.len() {
            if self.endpoints[index].socket.receive(&mut self.received)? > 0 {
                self.process_received(index);
                any = true;
            }
        }
        Ok(any)
    }

    /// Steers new sessions to the main sockets, and processes what has arrived before. A batch without a valid frame ends
    /// that, so a flood costs one batch in each round.
    fn receive_unknown(&mut self) -> io::Result<()> {
        let sessions = self.keys.incoming_ids();
        if sessions != self.steered {
            self.endpoints.iter().flat_map(|it| &it.unknown).try_for_each(|it| it.set_known(&sessions))?;
            self.steered = sessions;
        }
        for index in 0..self.endpoints.len() {
            while let Some(unknown) = &mut self.endpoints[index].unknown
                && unknown.receive(&mut self.received)? > 0
            {
                self.shared.count(MeshDrop::Session, unknown.take_overflow());
                if !self.process_received(index) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Picks up new members, addresses and sessions, and drops sessions whose connection has closed.
    fn refresh_peers(&mut self) {
        // A closed connection's session is never reused, so its replay window can be dropped.
        self.incoming.retain(|&id, _| self.keys.incoming(id).is_some());
        let known = self.shared.peers.load_full();
        if !self.keys.take_peers_changed() {
            known.iter().for_each(|(node, peer)| peer.update_session(self.keys.outgoing(*node)));
            return;
        }
        let peers: BTreeMap<NodeId, Arc<Peer>> = self
            .keys
            .peers()
            .into_iter()
            .map(|(node, addresses)| {
                let peer = match known.get(&node) {
                    Some(peer) if peer.addresses == addresses => peer.clone(),
                    before => self.add_peer(node, Peer::new(addresses, before.map(Arc::as_ref))),
                };
                peer.update_session(self.keys.outgoing(node));
                (node, peer)
            })
            .collect();
        for (node, _) in self.selectors.extract_if(.., |node, _| !peers.contains_key(node)) {
            self.keys.on_paths(node, &[]);
            self.schedules.remove(&node);
        }
        self.shared.peers.store(Arc::new(peers));
    }

    /// Starts to use a new peer, or the new addresses of a known one.
    fn add_peer(&mut self, node: NodeId, peer: Peer) -> Arc<Peer> {
        self.choose_sources(&peer);
        let selector = PathSelector::new(&peer.addresses, self.probe_ms);
        self.keys.on_paths(node, &selector.states());
        self.selectors.insert(node, selector);
        Arc::new(peer)
    }

    fn choose_sources(&self, peer: &Peer) {
        if self.endpoints.len() > 1 {
            let local: Vec<SocketAddr> = self.endpoints.iter().map(|endpoint| endpoint.local).collect();
            peer.choose_sources(|to, position| {
                source_for(&local, to, position, socket::route_source(to).ok())
            });
        }
    }

    fn probe(&mut self, now: Millis) {
        self.refresh_peers();
        let peers = self.shared.peers.load_full();
        let nodes: Vec<NodeId> = peers.keys().copied().collect();
        self.heartbeat.start_round(now, &nodes);
        self.rounds += 1;
        let mut padded = Vec::new();
        for (offset, (&node, peer)) in (0..).zip(peers.iter()) {
            // The peers get their padded probes in different rounds, so that these do not queue behind each other.
            let due = self.padded_probes_due(node, self.rounds + offset);
            padded.extend((due != Due::default()).then_some((node, peer, due)));
            let probe = self.heartbeat.probe(node, due.large, now);
            for index in 0..peer.addresses.len() {
                self.seal(node, peer.path_at(index), Kind::Probe, &probe);
            }
        }
        self.flush();
        padded.into_iter().for_each(|(node, peer, due)| self.send_padded_probes(node, peer, due));
        self.resend(now, &peers);
        // After the probes, because it may log.
        peers.iter().for_each(|(&node, peer)| self.select_path(node, peer));
        if self.takes_bundles() && now >= self.next_offer {
            self.next_offer = now.after(offer::INTERVAL_MS);
            for (&node, peer) in peers.iter().filter(|(_, peer)| peer.path().is_some()) {
                // Routes change when a device goes down or comes back.
                self.choose_sources(peer);
                self.offer_bundles(node, peer);
            }
        }
    }

    fn offer_bundles(&mut self, node: NodeId, peer: &Peer) {
        let Some(path) = peer.path() else { return };
        let bundling = peer.accepted.workers();
        peer.accepted.age();
        // An older release knows only one offer for all workers.
        let is_numbered = self.heartbeat.takes_padded_probes(node);
        let count = if is_numbered { self.endpoints[path.source].offers.len() } else { 1 };
        for worker in 0..count {
            let text = Vec::from_iter(OFFER.iter().copied().chain(is_numbered.then_some(worker as u8)));
            self.seal(node, Some(path.clone()), Kind::Answer, &text);
            let Endpoint { offers, sending, .. } = &mut self.endpoints[path.source];
            let overflows = offers[worker].drops().get(Drop::SendQueue);
            offers[worker].send(sending);
            // Bundles that fill the socket's buffer are no sign of a failed flow.
            if offers[worker].drops().get(Drop::SendQueue) > overflows {
                peer.accepted.add(bundling & offer::workers_of(OFFER, &text).unwrap_or(0));
            }
        }
    }

    fn padded_probes_due(&mut self, node: NodeId, round: u64) -> Due {
        let wants_large = self.heartbeat.wants_large_probes(node);
        // The link to a witness relays nothing, but its connections too must avoid a path that loses large frames.
        let is_probed =
            |it: &&PathSelector| wants_large || it.has_choice() && self.heartbeat.takes_padded_probes(node);
        let Some(selector) = self.selectors.get(&node).filter(is_probed) else { return Due::default() };
        let is_needed = self.heartbeat.needs_frequent_large_probes(node) || selector.has_missed_large();
        let interval = self.heartbeat.large_probe_interval(node);
        let schedule = self.schedules.entry(node).or_default();
        let due = schedule.on_round(round, is_needed, selector.has_full_size_response(), interval);
        Due { large: due.large && wants_large, ..due }
    }

    fn send_padded_probes(&mut self, node: NodeId, peer: &Peer, due: Due) {
        if due.large {
            self.selectors.get_mut(&node).into_iter().for_each(PathSelector::end_large_round);
        }
        if due.full_size {
            self.selectors.get_mut(&node).into_iter().for_each(PathSelector::end_full_size_round);
        }
        for path in (0..peer.addresses.len()).filter_map(|index| peer.path_at(index)) {
            let large = due
                .large
                .then(|| Padded::Large(self.heartbeat.sequence()).encode(padded::LARGE_LEN - OVERHEAD));
            let full_size = due.full_size.then(|| {
                let local = self.endpoints[path.source].local;
                let len = self.takes_bundles().then(|| bundle_len(local, path.address).ok()).flatten();
                Padded::Request.encode(len.unwrap_or(padded::LARGE_LEN) - OVERHEAD)
            });
            for probe in large.into_iter().chain(full_size) {
                self.seal(node, Some(path.clone()), Kind::Answer, &probe);
                // Segmentation offload would join it with the next datagram, which would then share its fate.
                self.flush();
            }
        }
    }

    fn resend(&mut self, now: Millis, peers: &BTreeMap<NodeId, Arc<Peer>>) {
        for (to, frame) in self.resender.take_due(now) {
            let next_hop = self.shared.detour.load().next_hop(to);
            self.seal(next_hop, peers.get(&next_hop).and_then(|peer| peer.path()), Kind::Packet, &frame);
        }
        self.flush();
    }

    /// Evaluates the responses of the last round: reports changed paths and switches to a working one.
    fn select_path(&mut self, node: NodeId, peer: &Peer) {
        let Some(selector) = self.selectors.get_mut(&node) else { return };
        let mut changed = false;
        selector.end_round(|address, before, now| {
            changed = true;
            match (before, now) {
                (_, PathState::Down) => tracing::info!(%node, %address, "path down"),
                (PathState::Down, _) => tracing::info!(%node, %address, "path up"),
                _ => {}
            }
        });
        if changed {
            self.keys.on_paths(node, &selector.states());
        }
        if peer.switch_to(selector.current()) {
            self.next_offer = Millis(0);
            // A return to a preferred path changes no state and loses nothing.
            if changed {
                self.heartbeat.on_path_lost(node);
            }
        }
    }

    fn takes_bundles(&self) -> bool {
        self.endpoints.iter().all(|endpoint| !endpoint.offers.is_empty())
    }

    /// Opens the frames received at the local address `source`, responds to probes and dispatches the other frames.
    /// Returns whether any frame was valid.
    fn process_received(&mut self, source: usize) -> bool {
        let takes_bundles = self.takes_bundles();
        let peers = self.shared.peers.load_full();
        let now = SystemClock.now();
        let (datagrams, arena) = self.received.parts();
        let (mut answers, mut large_answers) = (Vec::new(), Vec::new());
        let mut has_valid = false;
        for datagram in datagrams {
            let range = datagram.range();
            let opened = open(&mut self.incoming, &*self.keys, &mut arena[range.clone()]);
            let (from, kind, text) = match opened {
                Ok(opened) => opened,
                Err(reason) => {
                    self.shared.count(reason, 1);
                    continue;
                }
            };
            let text = range.start + text.start..range.start + text.end;
            has_valid = true;
            let addresses = peers.get(&from).map_or(&[][..], |peer| &peer.addresses);
            let path =
                addresses.iter().position(|address| *address == datagram.peer).unwrap_or(0).max(source);
            self.heartbeat.on_frame(from, now);
            match kind {
                Kind::Probe => match self.heartbeat.on_probe(from, path, &arena[text], now) {
                    Some(answer) => answers.push((from, datagram.peer, answer)),
                    None => self.shared.count(MeshDrop::Malformed, 1),
                },
                Kind::Answer if offer::workers_of(OFFER, &arena[text.clone()]).is_some() => {
                    let acceptance = [ACCEPT, &arena[text][OFFER.len()..]].concat();
                    answers.extend(takes_bundles.then_some((from, datagram.peer, acceptance)))
                }
                Kind::Answer if let Some(workers) = offer::workers_of(ACCEPT, &arena[text.clone()]) => {
                    if let Some(peer) = peers.get(&from).filter(|_| takes_bundles)
                        && let Some(path) = peer.path()
                        && let Ok(len) = bundle_len(self.endpoints[path.source].local, path.address)
                    {
                        // An older release returns no probes of that size.
                        let fits = !self.heartbeat.wants_large_probes(from)
                            || self.selectors.get(&from).is_some_and(PathSelector::carries_full_size);
                        let len = if fits { len } else { len.min(padded::LARGE_LEN) };
                        peer.allow_bundles(workers, len);
                    }
                }
                Kind::Answer if let Some(padded) = Padded::decode(&arena[text.clone()]) => match padded {
                    Padded::Large(number) => {
                        self.heartbeat.on_large_probe(from, path, Some(number));
                        if addresses.len() > 1 || self.endpoints.len() > 1 {
                            large_answers.push((
                                from,
                                datagram.peer,
                                Padded::Received.encode(padded::LEN_MIN),
                            ));
                        }
                    }
                    Padded::Received => {
                        let selector = self.selectors.get_mut(&from);
                        selector.into_iter().for_each(|it| it.on_large_received(datagram.peer));
                    }
                    Padded::Request => {
                        self.heartbeat.on_large_probe(from, path, None);
                        // The connections on a path need both of its directions.
                        let len = if addresses.len() > 1 { text.len() } else { padded::LEN_MIN };
                        large_answers.push((from, datagram.peer, Padded::Response.encode(len)));
                    }
                    Padded::Response => {
                        let selector = self.selectors.get_mut(&from);
                        selector.into_iter().for_each(|it| it.on_full_size_response(datagram.peer));
                    }
                },
                Kind::Answer if let Some(id) = resend::acknowledged(&arena[text.clone()]) => {
                    self.resender.on_acknowledged(id);
                }
                Kind::Packet if let Some((ack, content_at)) = resend::open(&arena[text.clone()]) => {
                    answers.push((from, datagram.peer, ack));
                    self.frames[kind as usize].push(Frame { from, text: text.start + content_at..text.end });
                }
                Kind::Answer => {
                    if let Some(selector) = self.selectors.get_mut(&from) {
                        selector.on_response(datagram.peer);
                    }
                    self.heartbeat.on_response(from, &arena[text], now);
                }
                _ => self.frames[kind as usize].push(Frame { from, text }),
            }
        }
        // A large answer follows the small ones, so that offload does not append one of those to it.
        for (to, address, answer) in answers.into_iter().chain(large_answers) {
            let Some(peer) = peers.get(&to) else { continue };
            // Answer on the path of the request. Its source is not authenticated, so it must be a known address.
            let is_known = peer.addresses.contains(&address);
            let path = peer.path().map(|path| if is_known { path.redirected(address, source) } else { path });
            self.seal(to, path, Kind::Answer, &answer);
        }
        self.flush();
        self.dispatch();
        has_valid
    }

    fn dispatch(&mut self) {
        for (frames, sink) in self.frames.iter_mut().zip(&self.shared.sinks) {
            if frames.is_empty() {
                continue;
            }
            match &mut *sink.lock().unwrap_or_else(PoisonError::into_inner) {
                Some(sink) => sink(frames, self.received.arena()),
                None => self.shared.count(MeshDrop::Unwanted, frames.len() as u64),
            }
            frames.clear();
        }
    }

    fn flush(&mut self) {
        for Endpoint { socket, sending, .. } in &mut self.endpoints {
            socket.send(sending);
        }
    }

    fn seal(&mut self, to: NodeId, path: Option<PeerPath>, kind: Kind, text: &[u8]) {
        let Some(path) = path else { return self.shared.count(MeshDrop::NoPath, 1) };
        let Endpoint { socket, sending, .. } = &mut self.endpoints[path.source];
        let len = HEADROOM + text.len() + TAILROOM;
        let Some(slot) = slot(sending, &mut **socket, len) else {
            return self.shared.count(MeshDrop::NoPath, 1);
        };
        slot[HEADROOM..][..text.len()].copy_from_slice(text);
        let tos = match kind {
            Kind::Packet => 0,
            Kind::Answer if offer::workers_of(OFFER, text).is_some() => PROBE_TOS | offer::ECN,
            _ => PROBE_TOS,
        };
        match path.session.batch(1).seal(kind, &mut slot[..len]) {
            Ok(()) => sending.commit(Route { peer: path.address, tos }, len),
            Err(error) => {
                tracing::debug!(%to, %error, "mesh session exhausted");
                self.shared.count(MeshDrop::NoPath, 1);
            }
        }
    }
}

impl Endpoint {
    pub fn new(
        local: SocketAddr,
        socket: Box<dyn Outside>,
        offers: Vec<UdpSocket>,
        unknown: Option<UnknownSessions>,
    ) -> Endpoint {
        Endpoint { local, socket, offers, unknown, sending: SendBatch::new() }
    }
}

impl std::fmt::Debug for MeshLoop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MeshLoop(every {} ms)", self.probe_ms)
    }
}

/// Returns the largest UDP payload that reaches `to` from `from` without fragmentation.
fn bundle_len(from: SocketAddr, to: SocketAddr) -> io::Result<usize> {
    let mtu = socket::route_mtu(from.ip(), to)?;
    let headers = if to.is_ipv4() { 20 + 8 } else { 40 + 8 };
    Ok(mtu.clamp(MTU_MIN, MTU_MAX) - headers)
}

/// Opens a frame with the session that it names. An unknown session is looked up in `keys`.
fn open(
    incoming: &mut HashMap<u64, Incoming>,
    keys: &dyn KeySource,
    frame: &mut [u8],
) -> Result<(NodeId, Kind, Range<usize>), MeshDrop> {
    let id = session_of(frame).ok_or(MeshDrop::Malformed)?;
    let session = match incoming.entry(id) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(unknown) => {
            let session = keys.incoming(id).ok_or(MeshDrop::Session)?;
            unknown.insert(Incoming::new(session.node, &session.secret))
        }
    };
    let (kind, text) = session.open(frame)?;
    Ok((session.from, kind, text))
}
