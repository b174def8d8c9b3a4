//! The mesh thread's loop: receive, run timers, wait.
//!
//! Receiving comes first so that, after a local pause, queued frames are processed before any peer is declared silent.
//!
//! The thread also negotiates bundles (`relay`). It sends each peer an offer from a port other than `advertise`, as the
//! workers will, so that the acceptance proves both the peer's support and the firewalls on the path.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use ipsec::types::Millis;
use raft::state::NodeId;

use super::frame::{HEADROOM, Incoming, Kind, TAILROOM, session_of};
use super::peers::{KeySource, Peer};
use super::{MeshDrop, MeshState};
use crate::io::clock::{Clock, SystemClock};
use crate::io::{Outside, Poller, RecvBatch, Route, SendBatch, UdpSocket, socket};

/// DSCP CS6, "internetwork control" (RFC 4594, 3.1).
const PROBE_TOS: u8 = 0xc0;

/// The socket's poller token.
const SOCKET: u32 = 0;

/// The offer of bundles and its acceptance. They are sent as `Kind::Answer`, because older releases ignore an answer of
/// unknown length but count an unknown kind as an error.
const OFFER: &[u8] = b"B?";
const ACCEPT: &[u8] = b"B!";

const OFFER_INTERVAL_MS: u64 = 250;

/// The time for which an acceptance is valid.
const ACCEPTED_MS: u64 = 2_000;

/// The limits on the MTU that bundles use. Larger datagrams gain nothing, because they are sent in batches.
const MTU_MIN: usize = 576;
const MTU_MAX: usize = 9_000;

/// Handles heartbeat probes and their responses, which drive leases and failure detection.
pub trait HeartbeatHandler: Send {
    /// Starts a probe round. `peers` lists the current peers.
    fn start_round(&mut self, now: Millis, peers: &[NodeId]);

    /// Returns the probe to send to `to`.
    fn probe(&mut self, to: NodeId, now: Millis) -> Vec<u8>;

    /// Returns the response to a probe, or `None` if the probe is malformed.
    fn on_probe(&mut self, from: NodeId, probe: &[u8], now: Millis) -> Option<Vec<u8>>;

    fn on_response(&mut self, from: NodeId, answer: &[u8], now: Millis);

    /// Records that a valid frame of any kind arrived from `from`.
    fn on_frame(&mut self, from: NodeId, now: Millis);

    /// Runs timers after all input is processed. Returns the deadline for the next call.
    fn on_timer(&mut self, now: Millis) -> Option<Millis>;
}

/// One frame of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub from: NodeId,
    /// The position of the plaintext in the arena.
    pub text: Range<usize>,
}

/// Consumes received frames of one kind, one batch at a time.
pub trait Sink: Send {
    fn consume(&mut self, frames: &[Frame], arena: &mut [u8]);
}

impl<F: FnMut(&[Frame], &mut [u8]) + Send> Sink for F {
    fn consume(&mut self, frames: &[Frame], arena: &mut [u8]) {
        self(frames, arena);
    }
}

/// The mesh thread's state and logic, separate from its blocking wait.
pub struct MeshLoop {
    socket: Box<dyn Outside>,
    shared: Arc<MeshState>,
    keys: Arc<dyn KeySource>,
    heartbeat: Box<dyn HeartbeatHandler>,
    probe_ms: u64,
    received: RecvBatch,
    sending: SendBatch,
    incoming: HashMap<u64, Incoming>,
    frames: [Vec<Frame>; Kind::ALL.len()],
    next_round: Millis,
    /// The socket that sends offers, or `None` if this node has no sockets for bundles.
    offers: Option<UdpSocket>,
    next_offer: Millis,
}

impl MeshLoop {
    pub(super) fn new(
        socket: Box<dyn Outside>,
        shared: Arc<MeshState>,
        keys: Arc<dyn KeySource>,
        heartbeat: Box<dyn HeartbeatHandler>,
        probe_ms: u64,
        offers: Option<UdpSocket>,
    ) -> MeshLoop {
        MeshLoop {
            socket,
            shared,
            keys,
            heartbeat,
            probe_ms,
            received: RecvBatch::new(),
            sending: SendBatch::new(),
            incoming: HashMap::new(),
            frames: Default::default(),
            next_round: SystemClock.now(),
            offers,
            next_offer: Millis(0),
        }
    }

    /// Runs until the last handle is dropped. A socket error exits the process, which could otherwise stay up without
    /// serving.
    pub(super) fn run(mut self, poller: &Poller) {
        if let Err(error) = self.poll_loop(poller) {
            tracing::error!(%error, "cannot receive datagrams from other nodes");
            std::process::exit(crate::error::Exit::Failed.code().into());
        }
    }

    fn poll_loop(&mut self, poller: &Poller) -> io::Result<()> {
        if let Some(fd) = self.socket.fd() {
            poller.add(fd, SOCKET)?;
        }
        let mut wait = 0;
        while !self.shared.stop.load(Ordering::Relaxed) {
            let ready = poller.wait(Some(wait))?;
            if ready.woken {
                self.refresh_peers();
            }
            wait = self.run_once()?;
        }
        Ok(())
    }

    /// Processes received datagrams and expired timers. Returns the longest time to wait for input before the next
    /// call, in milliseconds.
    pub fn run_once(&mut self) -> io::Result<u32> {
        while self.socket.receive(&mut self.received)? > 0 {
            self.process_received();
        }
        let now = SystemClock.now();
        if now >= self.next_round {
            self.probe(now);
            // Missed rounds are skipped.
            self.next_round = Millis(self.next_round.0 + self.probe_ms).max(now);
        }
        let now = SystemClock.now();
        let due = self.heartbeat.on_timer(now).map_or(self.next_round, |due| due.min(self.next_round));
        Ok(due.since(now).min(self.probe_ms) as u32)
    }

    /// Picks up new members, addresses and sessions, and drops sessions whose connection has closed.
    fn refresh_peers(&mut self) {
        let known = self.shared.peers.load_full();
        let peers: BTreeMap<NodeId, Arc<Peer>> = self
            .keys
            .peers()
            .into_iter()
            .map(|(node, address)| {
                let peer = match known.get(&node) {
                    Some(peer) if peer.address == address => peer.clone(),
                    before => Arc::new(Peer::new(address, before.map(Arc::as_ref))),
                };
                peer.update_session(self.keys.outgoing(node));
                (node, peer)
            })
            .collect();
        // A closed connection's session is never reused, so its replay window can be dropped.
        self.incoming.retain(|&id, _| self.keys.incoming(id).is_some());
        self.shared.peers.store(Arc::new(peers));
    }

    fn probe(&mut self, now: Millis) {
        self.refresh_peers();
        let peers = self.shared.peers.load_full();
        let nodes: Vec<NodeId> = peers.keys().copied().collect();
        self.heartbeat.start_round(now, &nodes);
        for (&node, peer) in peers.iter() {
            let probe = self.heartbeat.probe(node, now);
            self.seal(node, peer, Kind::Probe, &probe);
        }
        self.socket.send(&mut self.sending);
        if self.offers.is_some() && now >= self.next_offer {
            self.next_offer = now.after(OFFER_INTERVAL_MS);
            for (&node, peer) in peers.iter().filter(|(_, peer)| peer.path().is_some()) {
                peer.expire_bundles(now);
                self.seal(node, peer, Kind::Answer, OFFER);
            }
            self.offers.iter_mut().for_each(|socket| _ = socket.send(&mut self.sending));
        }
    }

    /// Opens received frames, responds to probes and dispatches the other frames.
    fn process_received(&mut self) {
        let peers = self.shared.peers.load_full();
        let now = SystemClock.now();
        let (datagrams, arena) = self.received.parts();
        let mut answers = Vec::new();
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
            self.heartbeat.on_frame(from, now);
            match kind {
                Kind::Probe => match self.heartbeat.on_probe(from, &arena[text], now) {
                    Some(answer) => answers.push((from, answer)),
                    None => self.shared.count(MeshDrop::Malformed, 1),
                },
                Kind::Answer if arena[text.clone()] == *OFFER => {
                    answers.extend(self.offers.is_some().then(|| (from, ACCEPT.to_vec())))
                }
                Kind::Answer if arena[text.clone()] == *ACCEPT => {
                    if let Some((peer, socket)) = peers.get(&from).zip(self.offers.as_ref())
                        && let Ok(len) = bundle_len(socket, peer)
                    {
                        peer.allow_bundles(len, now.after(ACCEPTED_MS));
                    }
                }
                Kind::Answer => self.heartbeat.on_response(from, &arena[text], now),
                _ => self.frames[kind as usize].push(Frame { from, text }),
            }
        }
        for (to, answer) in answers {
            if let Some(peer) = peers.get(&to) {
                self.seal(to, peer, Kind::Answer, &answer);
            }
        }
        self.socket.send(&mut self.sending);
        self.dispatch();
    }

    fn dispatch(&mut self) {
        for (frames, sink) in self.frames.iter_mut().zip(&self.shared.sinks) {
            if frames.is_empty() {
                continue;
            }
            match &mut *sink.lock().unwrap_or_else(PoisonError::into_inner) {
                Some(sink) => sink.consume(frames, self.received.arena()),
                None => self.shared.count(MeshDrop::Unwanted, frames.len() as u64),
            }
            frames.clear();
        }
    }

    fn seal(&mut self, to: NodeId, peer: &Peer, kind: Kind, text: &[u8]) {
        let Some(path) = peer.path() else { return self.shared.count(MeshDrop::NoPath, 1) };
        let len = HEADROOM + text.len() + TAILROOM;
        if self.sending.slot(len).is_none() {
            self.socket.send(&mut self.sending);
        }
        let Some(slot) = self.sending.slot(len) else { return self.shared.count(MeshDrop::NoPath, 1) };
        slot[HEADROOM..][..text.len()].copy_from_slice(text);
        match path.session.batch(1).seal(kind, &mut slot[..len]) {
            Ok(()) => self.sending.commit(Route { peer: path.address, tos: PROBE_TOS }, len),
            Err(error) => {
                tracing::debug!(%to, %error, "mesh session exhausted");
                self.shared.count(MeshDrop::NoPath, 1);
            }
        }
    }
}

impl std::fmt::Debug for MeshLoop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MeshLoop(every {} ms)", self.probe_ms)
    }
}

/// Returns the largest UDP payload that reaches `peer` from the address of `from` without fragmentation.
fn bundle_len(from: &UdpSocket, peer: &Peer) -> io::Result<usize> {
    let mtu = socket::route_mtu(from.local()?.ip(), peer.address)?;
    let headers = if peer.address.is_ipv4() { 20 + 8 } else { 40 + 8 };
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
