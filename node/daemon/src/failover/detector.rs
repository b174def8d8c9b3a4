//! The failure detector: derives each peer's state from its last datagram and from the state of its link.
//!
//! ```text
//!            nothing received for suspect_ms        connection closed and refused, nothing received since
//!   Alive ───────────────────────────────> Silent   Alive, Silent ─────────────────────────────────────> Gone
//!     ^                                       │                                                           │
//!     └───────────────── datagram received ───┴───────────────────────────────────────────────────────────┘
//! ```
//!
//! A peer whose lease has grown (`lease_length`) gets that much longer. A pause of the local process does not count, so that
//! a delayed node suspects no peer. If the same incarnation of a suspected peer is heard again, a false suspicion is counted.
//!
//! A peer that reports itself *isolated*, because a majority does not acknowledge it, counts as silent even though its
//! datagrams arrive: it has no lease, so its segments would go unserved (`cargo chaos one-way`).
//!
//! The mesh thread and the link watcher supply the input. The detector has no clock of its own.

use std::collections::BTreeMap;

use ipsec::types::{Incarnation, Millis};
use raft::state::NodeId;

use crate::failover::liveness::{Liveness, MemberStatus, PeerState};

/// The last datagrams of a process may be read this long after its listener has refused a connection, because another
/// thread reads them.
const IN_FLIGHT_MS: u64 = 5;

#[derive(Clone, Debug, Default)]
pub struct Detector {
    suspect_ms: u64,
    /// Maximum expected interval between calls of `poll`.
    poll_interval_ms: u64,
    nodes: BTreeMap<NodeId, PeerRecord>,
    polled_at: Option<Millis>,
    false_suspicions: u64,
}

#[derive(Clone, Copy, Debug)]
struct PeerRecord {
    /// Time of the last datagram received while the peer was not isolated.
    alive_at: Millis,
    /// The start of the silence: `alive_at`, plus the time that does not count.
    silent_since: Millis,
    /// Time of the last valid datagram.
    received_at: Millis,
    /// In state `Gone`, the time of the first refused connection.
    refused_at: Millis,
    state: PeerState,
    incarnation: Incarnation,
    applied: u64,
    /// The incarnation that was declared silent or gone.
    suspected: Option<Incarnation>,
    fenced: bool,
    isolated: bool,
    flapping: bool,
    growth_ms: u64,
    /// Time of the peer's last acknowledgement. `reconnects` counts those that followed a gap.
    acked_at: Millis,
    reconnects: u64,
}

/// The status that a peer reports in its heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerReport {
    pub incarnation: Incarnation,
    pub applied: u64,
    /// A fence grant keeps other nodes from acknowledging the peer.
    pub fenced: bool,
    /// The peer is not acknowledged by a majority of the voters.
    pub isolated: bool,
    /// The peer waits before it gets segments again.
    pub flapping: bool,
    /// The time by which the peer's lease exceeds that of this node's profile.
    pub growth_ms: u64,
}

impl PeerRecord {
    /// Returns when the peer becomes silent. The lease of an isolated one has ended already.
    fn deadline(&self, suspect_ms: u64) -> Millis {
        self.silent_since.after(if self.isolated { suspect_ms } else { suspect_ms + self.growth_ms })
    }
}

impl Detector {
    pub fn new(suspect_ms: u64, poll_interval_ms: u64) -> Detector {
        Detector { suspect_ms, poll_interval_ms, ..Detector::default() }
    }

    /// Sets the monitored peers. A new peer has `suspect_ms` to send its first datagram.
    pub fn set_peers(&mut self, nodes: &[NodeId], now: Millis) {
        self.nodes.retain(|node, _| nodes.contains(node));
        for &node in nodes {
            self.nodes.entry(node).or_insert(PeerRecord {
                alive_at: now,
                silent_since: now,
                received_at: now,
                refused_at: Millis(0),
                state: PeerState::Alive,
                incarnation: Incarnation(0),
                applied: 0,
                suspected: None,
                fenced: false,
                isolated: false,
                flapping: false,
                growth_ms: 0,
                acked_at: now,
                reconnects: 0,
            });
        }
    }

    /// Records a valid datagram from `node`. Returns true if this makes it `Alive` again.
    pub fn on_datagram(&mut self, node: NodeId, now: Millis) -> bool {
        let Some(peer) = self.nodes.get_mut(&node) else { return false };
        peer.received_at = now;
        if peer.isolated || peer.state == PeerState::Gone && now.since(peer.refused_at) <= IN_FLIGHT_MS {
            return false;
        }
        peer.alive_at = now;
        peer.silent_since = now;
        std::mem::replace(&mut peer.state, PeerState::Alive) != PeerState::Alive
    }

    /// Records a heartbeat's status, counting any false suspicion. Returns true if the peer has just become fenced, has
    /// restarted, or starts or stops to decline segments.
    pub fn on_heartbeat(&mut self, node: NodeId, report: PeerReport) -> bool {
        let PeerReport { incarnation, applied, fenced, isolated, flapping, growth_ms } = report;
        let Some(peer) = self.nodes.get_mut(&node) else { return false };
        if peer.state != PeerState::Gone && peer.suspected.take() == Some(incarnation) {
            self.false_suspicions += 1;
        }
        let has_changed =
            (fenced && !peer.fenced) || incarnation != peer.incarnation || flapping != peer.flapping;
        *peer = PeerRecord { incarnation, applied, fenced, isolated, flapping, growth_ms, ..*peer };
        has_changed
    }

    /// Records an acknowledgement, which proves that `node` receives this node's datagrams. Returns true if the
    /// previous one is at least `suspect_ms` old, so that the peer has missed datagrams.
    pub fn on_ack(&mut self, node: NodeId, now: Millis) -> bool {
        let Some(peer) = self.nodes.get_mut(&node) else { return false };
        let reconnected = now.since(std::mem::replace(&mut peer.acked_at, now)) >= self.suspect_ms;
        peer.reconnects += u64::from(reconnected);
        reconnected
    }

    /// Counts a reconnect after the path to `node` has failed: it kept acknowledging on another path, but missed
    /// datagrams. Returns true if it is a peer.
    pub fn on_path_lost(&mut self, node: NodeId) -> bool {
        self.nodes.get_mut(&node).map(|peer| peer.reconnects += 1).is_some()
    }

    /// Returns how often `node` has missed datagrams and is reachable again.
    pub fn reconnects(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |peer| peer.reconnects)
    }

    /// Records that connections to `node` have been closed and refused since `since`. Returns true if its state
    /// changed.
    pub fn on_refused(&mut self, node: NodeId, since: Millis) -> bool {
        let Some(peer) = self.nodes.get_mut(&node) else { return false };
        if peer.state == PeerState::Gone || peer.received_at > since.after(IN_FLIGHT_MS) {
            return false;
        }
        (peer.state, peer.refused_at) = (PeerState::Gone, since);
        peer.suspected = Some(peer.incarnation);
        true
    }

    /// Marks timed-out peers as silent, and returns true if there are any. Call at least every `poll_interval_ms`,
    /// after recording all received datagrams.
    pub fn poll(&mut self, now: Millis) -> bool {
        let interval_ms = self.polled_at.replace(now).map_or(0, |last| now.since(last));
        if interval_ms > 2 * self.poll_interval_ms {
            self.discount(interval_ms, now);
        }
        let mut changed = false;
        for peer in self.nodes.values_mut().filter(|peer| peer.state == PeerState::Alive) {
            if now >= peer.deadline(self.suspect_ms) {
                peer.state = PeerState::Silent;
                // Any datagram makes it alive again, but only a probe says whether it takes segments.
                peer.flapping = true;
                // Suspecting an isolated peer is correct even if its datagrams arrive.
                peer.suspected = (!peer.isolated).then_some(peer.incarnation);
                changed = true;
            }
        }
        changed
    }

    /// Leaves the last `ms` out of every peer's silence. The rest still counts, so a node that pauses often detects a failure
    /// later, but does detect it.
    pub fn discount(&mut self, ms: u64, now: Millis) {
        for peer in self.nodes.values_mut() {
            peer.silent_since = peer.silent_since.after(ms).min(now);
        }
    }

    /// Returns the earliest time at which a peer can become silent.
    pub fn next_deadline(&self) -> Option<Millis> {
        let alive = self.nodes.values().filter(|peer| peer.state == PeerState::Alive);
        alive.map(|peer| peer.deadline(self.suspect_ms)).min()
    }

    /// Returns the state of all peers. The caller adds this node.
    pub fn liveness(&self) -> Liveness {
        let status = |peer: &PeerRecord| MemberStatus {
            state: peer.state,
            incarnation: peer.incarnation,
            applied: peer.applied,
        };
        Liveness {
            nodes: self.nodes.iter().map(|(&node, peer)| (node, status(peer))).collect(),
            flapping: self.nodes.iter().filter(|(_, peer)| peer.flapping).map(|(&node, _)| node).collect(),
            ..Liveness::default()
        }
    }

    /// Returns the peers that are not alive.
    pub fn down(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(|(_, peer)| peer.state != PeerState::Alive).map(|(&node, _)| node)
    }

    /// Returns the `growth_ms` of a live peer.
    pub fn growth_ms(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node).filter(|peer| peer.state == PeerState::Alive).map(|peer| peer.growth_ms)
    }

    pub fn state(&self, node: NodeId) -> Option<PeerState> {
        self.nodes.get(&node).map(|peer| peer.state)
    }

    /// Returns the state of one incarnation of `node`. Refused connections prove nothing about an incarnation that has
    /// not been heard since: it may have started later, and its datagrams may be lost.
    pub fn incarnation_state(&self, node: NodeId, incarnation: Incarnation) -> Option<PeerState> {
        let peer = self.nodes.get(&node)?;
        let is_another = peer.state == PeerState::Gone && peer.incarnation != incarnation;
        Some(if is_another { PeerState::Silent } else { peer.state })
    }

    /// Returns the live peers that report being fenced.
    pub fn fenced_peers(&self) -> Vec<NodeId> {
        let fenced = |peer: &PeerRecord| peer.fenced && peer.state == PeerState::Alive;
        self.nodes.iter().filter(|(_, peer)| fenced(peer)).map(|(&node, _)| node).collect()
    }

    /// Returns whether every peer is alive and not fenced.
    pub fn is_healthy(&self) -> bool {
        self.nodes.values().all(|peer| peer.state == PeerState::Alive && !peer.fenced)
    }

    /// Returns the time when `node` was last heard while not isolated.
    pub fn last_heard(&self, node: NodeId) -> Option<Millis> {
        self.nodes.get(&node).map(|peer| peer.alive_at)
    }

    pub fn false_suspicions(&self) -> u64 {
        self.false_suspicions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const RUN: Incarnation = Incarnation(7);

    fn report_of(incarnation: Incarnation) -> PeerReport {
        PeerReport { incarnation, applied: 9, fenced: false, isolated: false, flapping: false, growth_ms: 0 }
    }

    fn detector() -> Detector {
        let mut detector = Detector::new(50, 15);
        detector.set_peers(&[A, B], Millis(100));
        for node in [A, B] {
            detector.on_heartbeat(node, report_of(RUN));
        }
        detector
    }

    /// Polls every 10 ms from `from` to `to`, with a datagram from each listed node every time. Returns the silent
    /// peers.
    fn advance(detector: &mut Detector, from: u64, to: u64, peer: &[NodeId]) -> Vec<NodeId> {
        for now in (from..=to).step_by(10).map(Millis) {
            for &node in peer {
                detector.on_datagram(node, now);
            }
            detector.poll(now);
        }
        let liveness = detector.liveness();
        liveness.nodes.keys().copied().filter(|&node| liveness.is_silent(node)).collect()
    }

    #[test]
    fn peer_becomes_silent_exactly_at_timeout() {
        let mut detector = detector();
        assert_eq!(advance(&mut detector, 100, 140, &[A]), []);
        assert_eq!(detector.next_deadline(), Some(Millis(150)), "B's deadline");
        assert!(!detector.poll(Millis(149)) && detector.poll(Millis(150)), "the change is reported once");
        assert!(!detector.poll(Millis(151)));
        assert_eq!(detector.liveness().state(B), Some(PeerState::Silent));
        assert_eq!(advance(&mut detector, 160, 400, &[A]), [B]);
    }

    #[test]
    fn local_pause_restarts_all_timeouts() {
        let mut detector = detector();
        advance(&mut detector, 100, 110, &[A, B]);
        // The process was paused for 5 s, and the datagrams sent meanwhile are lost.
        assert!(!detector.poll(Millis(5_110)));
        assert_eq!(detector.next_deadline(), Some(Millis(5_160)), "every peer's timeout restarts");
        assert_eq!(advance(&mut detector, 5_120, 5_300, &[A]), [B]);
    }

    #[test]
    fn node_that_runs_a_tenth_of_the_time_still_detects_a_failure() {
        let mut detector = detector();
        let silent: Vec<_> =
            (1..=6).map(|slice| advance(&mut detector, 100 * slice, 100 * slice + 10, &[A])).collect();
        assert_eq!((&silent[3][..], &silent[4][..]), (&[][..], &[B][..]));
    }

    #[test]
    fn longer_lease_delays_the_suspicion_of_that_peer_only() {
        let mut detector = detector();
        detector.on_heartbeat(A, PeerReport { growth_ms: 500, ..report_of(RUN) });
        assert_eq!(advance(&mut detector, 100, 640, &[]), [B]);
        assert_eq!(advance(&mut detector, 650, 650, &[]), [A, B]);
    }

    #[test]
    fn refused_connection_overrides_silence_but_not_later_datagram() {
        let mut detector = detector();
        detector.on_datagram(A, Millis(120));
        assert!(!detector.on_refused(A, Millis(114)), "a datagram arrived after the refusal");
        assert!(detector.on_refused(A, Millis(121)) && !detector.on_refused(A, Millis(121)));
        assert_eq!(detector.liveness().state(A), Some(PeerState::Gone));
        assert!(!detector.on_datagram(A, Millis(126)), "sent before the exit");
        assert!(detector.on_datagram(A, Millis(127)));
        assert_eq!(detector.liveness().state(A), Some(PeerState::Alive));
        advance(&mut detector, 130, 200, &[]);
        assert_eq!(detector.liveness().state(B), Some(PeerState::Silent));
        assert!(detector.on_refused(B, Millis(201)), "silent, and now gone");
    }

    /// Otherwise its segments would be reassigned without waiting for its lease to expire.
    #[test]
    fn new_incarnation_does_not_inherit_gone_state() {
        let mut detector = detector();
        assert!(detector.on_refused(A, Millis(121)));
        assert_eq!(detector.incarnation_state(A, RUN), Some(PeerState::Gone));
        let next = Incarnation(8);
        assert_eq!(
            detector.incarnation_state(A, next),
            Some(PeerState::Silent),
            "the new incarnation has not been heard"
        );
        detector.on_datagram(A, Millis(130));
        detector.on_heartbeat(A, report_of(next));
        assert_eq!(detector.incarnation_state(A, next), Some(PeerState::Alive));
        assert!(detector.on_refused(A, Millis(140)));
        assert_eq!(detector.incarnation_state(A, next), Some(PeerState::Gone));
    }

    #[test]
    fn suspicion_is_false_if_same_incarnation_responds() {
        let mut detector = detector();
        advance(&mut detector, 100, 200, &[]);
        for (node, incarnation) in [(A, RUN), (B, Incarnation(8))] {
            assert!(detector.on_datagram(node, Millis(210)));
            detector.on_heartbeat(node, report_of(incarnation));
            detector.on_heartbeat(node, report_of(incarnation));
        }
        assert_eq!(detector.false_suspicions(), 1, "B has restarted");
    }

    /// Otherwise a leader that receives nothing would keep its segments for as long as the others receive its
    /// heartbeats.
    #[test]
    fn isolated_peer_counts_as_silent() {
        let mut detector = detector();
        detector.on_heartbeat(B, PeerReport { isolated: true, ..report_of(RUN) });
        assert_eq!(advance(&mut detector, 100, 140, &[A, B]), []);
        assert_eq!(advance(&mut detector, 150, 200, &[A, B]), [B]);
        detector.on_heartbeat(B, PeerReport { isolated: true, ..report_of(RUN) });
        assert_eq!(advance(&mut detector, 210, 220, &[A, B]), [B]);
        assert!(!detector.on_refused(B, Millis(214)), "its datagrams show that a process is running");
        detector.on_heartbeat(B, report_of(RUN));
        assert!(detector.on_datagram(B, Millis(230)));
        assert_eq!(advance(&mut detector, 230, 260, &[A, B]), []);
        assert_eq!(detector.false_suspicions(), 0, "suspecting an isolated peer is correct");
    }

    #[test]
    fn fenced_peer_is_reported_once() {
        let mut detector = detector();
        let fenced = PeerReport { fenced: true, ..report_of(RUN) };
        assert!(detector.on_heartbeat(A, fenced) && !detector.on_heartbeat(A, fenced));
        assert_eq!(detector.fenced_peers(), [A]);
        advance(&mut detector, 100, 200, &[]);
        assert_eq!(detector.fenced_peers(), [], "only live peers are listed");
        detector.on_datagram(A, Millis(210));
        assert!(detector.liveness().flapping.contains(&A), "until its first probe");
        assert!(detector.on_heartbeat(A, report_of(RUN)) && !detector.liveness().flapping.contains(&A));
        assert_eq!(detector.fenced_peers(), []);
    }

    /// This also covers a one-way outage, during which the peer's datagrams kept arriving.
    #[test]
    fn ack_after_gap_counts_as_reconnect() {
        let mut detector = detector();
        assert!(
            !detector.on_ack(A, Millis(115)) && !detector.on_ack(A, Millis(160)),
            "one or two lost heartbeats are not a gap"
        );
        advance(&mut detector, 160, 300, &[A, B]);
        assert_eq!(detector.reconnects(A), 0);
        assert!(detector.on_ack(A, Millis(300)) && !detector.on_ack(A, Millis(315)), "once");
        assert_eq!((detector.reconnects(A), detector.reconnects(B)), (1, 0));
        assert!(detector.on_path_lost(B) && detector.reconnects(B) == 1, "so does a switch of paths");
    }

    #[test]
    fn removed_peer_is_forgotten_and_new_peer_gets_full_timeout() {
        let mut detector = detector();
        detector.set_peers(&[B, NodeId(9)], Millis(140));
        assert!(!detector.on_datagram(A, Millis(141)));
        assert_eq!(advance(&mut detector, 140, 180, &[B]), []);
        assert_eq!(advance(&mut detector, 190, 200, &[B]), [NodeId(9)]);
    }
}
