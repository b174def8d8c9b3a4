//! Sends replay checkpoints to the other nodes, so that the next owner rejects replays after a crash (CL-14).
//!
//! ```text
//!   owner: window edges ─┬─ changes, every 5 ms ──> standby: ReplayCheckpoints ──> Replay::After
//!                        └─ every 100 ms ──> all others ──┐        ^
//!                                                         └────────┘ their known checkpoints
//! ```
//!
//! A new owner thus has checkpoints even if the standby changed, died or was unreachable. Datagrams may be lost, so
//! each checkpoint is repeated in the next round, and all are repeated every second. A peer that reconnects has missed
//! checkpoints, and a new standby lacks those that other nodes hold: both are updated immediately, since a takeover may
//! follow at once. After several failures the new owner may have received nothing, so the other nodes send it their
//! checkpoints as soon as it owns the segment. A checkpoint that arrives while it is already serving still advances its
//! window.
//!
//! Packets received between the last checkpoint and the crash could be accepted again. With very many Child SAs a round
//! takes longer, and rounds are spaced out to use at most 2% of a CPU. The cost is measured in CPU time, so other load
//! on the machine does not space them out further.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipsec::types::{ChildSpi, Epoch, EspSeq, Incarnation, Segment};
use raft::Cluster;
use raft::state::{NodeId, State};

use super::ReplayCheckpoints;
use crate::cluster::mesh::{Frame, Kind, Mesh};
use crate::datapath::{DatapathHandle, WeakDatapathHandle, WorkerCommand};
use crate::failover::monitor::PeerMonitor;
use crate::io::clock::thread_time;

/// Interval at which changes are sent to the standbys.
const STANDBY_INTERVAL: Duration = Duration::from_millis(5);

/// Interval at which changes are sent to all other nodes, and at which those forward them to the standby.
const BROADCAST_INTERVAL: Duration = Duration::from_millis(100);

/// Interval at which all checkpoints are resent, for peers that were unreachable.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a round is at least this multiple of its CPU time.
const PAUSE_FACTOR: u32 = 50;

/// Time for which other nodes send their checkpoints to a segment's new owner.
const NEW_OWNER_PERIOD: Duration = Duration::from_secs(1);

/// Interval at which the checkpoints of deleted Child SAs are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// Encoded length of a checkpoint: SPI and sequence number.
pub(crate) const CHECKPOINT_LEN: usize = 12;

/// Maximum checkpoints per datagram, small enough for any path MTU.
const CHECKPOINTS_MAX: usize = 96;

/// The last checkpoint sent to each peer for each Child SA.
#[derive(Debug, Default)]
struct SentCheckpoints(HashMap<(ChildSpi, NodeId), LastSent>);

#[derive(Clone, Copy, Debug)]
struct LastSent {
    /// A different recipient needs the checkpoint again, even if the Child SA stays idle.
    to: Recipient,
    edge: EspSeq,
    repeat: bool,
}

/// A peer's incarnation during one period of connectivity, in which it is assumed to keep what it was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Recipient {
    incarnation: Incarnation,
    reconnects: u64,
}

/// The recipients of checkpoints: all peers, and in particular each segment's standby.
#[derive(Debug, Default)]
struct Recipients {
    others: BTreeMap<NodeId, Recipient>,
    /// The standby and epoch of each segment.
    placements: Vec<(Option<NodeId>, Epoch)>,
    /// Segments with a new owner, and the time of the change.
    moved: BTreeMap<Segment, Instant>,
    /// The state from which `placements` was derived.
    state: Arc<State>,
}

impl Recipients {
    /// Updates the recipients. Returns true if a peer is new or has reconnected, or a placement has changed.
    fn update(&mut self, state: &Arc<State>, me: NodeId, peer_monitor: &PeerMonitor) -> bool {
        let others = state.members().iter().filter(|member| member.id != me).map(|member| {
            let (incarnation, reconnects) = (member.incarnation, peer_monitor.reconnects(member.id));
            (member.id, Recipient { incarnation, reconnects })
        });
        let others: BTreeMap<NodeId, Recipient> = others.collect();
        let mut changed = others != self.others;
        self.others = others;
        if !Arc::ptr_eq(state, &self.state) {
            changed |= self
                .update_placements(state.segments().iter().map(|(_, grant)| (grant.standby, grant.epoch)));
            self.state = state.clone();
        }
        changed
    }

    /// Stores the placements. Returns true if any changed.
    fn update_placements(&mut self, placements: impl Iterator<Item = (Option<NodeId>, Epoch)>) -> bool {
        let (placements, now): (Vec<_>, _) = (placements.collect(), Instant::now());
        self.moved.retain(|_, since| now.duration_since(*since) < NEW_OWNER_PERIOD);
        for (segment, (_, epoch)) in Segment::all().zip(&placements) {
            let before = self.placements.get(usize::from(segment.0)).map(|(_, epoch)| epoch);
            if before != Some(epoch) {
                self.moved.insert(segment, now);
            }
        }
        let changed = placements != self.placements;
        self.placements = placements;
        changed
    }

    /// Returns the nodes that need this node's checkpoints for a segment: its standby, and `owner` if it is new.
    fn targets(&self, segment: Segment, owner: NodeId) -> [Option<NodeId>; 2] {
        let standby = self.placements.get(usize::from(segment.0)).and_then(|(standby, _)| *standby);
        let is_new = self.moved.get(&segment).is_some_and(|since| since.elapsed() < NEW_OWNER_PERIOD);
        [standby, is_new.then_some(owner)]
    }
}

/// Sends checkpoints to the other nodes. Never returns.
pub async fn send(
    checkpoints: ReplayCheckpoints,
    cluster: Cluster,
    worker: DatapathHandle,
    mesh: Mesh,
    peer_monitor: PeerMonitor,
) {
    receive(&checkpoints, &mesh, worker.downgrade());
    let me = cluster.node();
    let (mut sent_log, mut recipients, mut changed) =
        (SentCheckpoints::default(), Recipients::default(), peer_monitor.subscribe());
    let (mut broadcast, mut resend, mut cleanup) =
        (Timer::new(BROADCAST_INTERVAL), Timer::new(RESEND_INTERVAL), Timer::new(CLEANUP_INTERVAL));
    loop {
        // A round never awaits, so it runs on one thread and its CPU time can be measured.
        let started = thread_time();
        let state = cluster.state();
        let broadcast = recipients.update(&state, me, &peer_monitor) | broadcast.is_due();
        if resend.is_due() {
            sent_log.schedule_resend();
        }
        let mut fresh: BTreeMap<NodeId, Vec<(ChildSpi, EspSeq)>> = BTreeMap::new();
        let mut enqueue = |(&node, &recipient): (&NodeId, &Recipient), child: ChildSpi, edge: EspSeq| {
            if sent_log.should_send((node, recipient), child, edge) {
                fresh.entry(node).or_default().push((child, edge));
            }
        };
        worker.edges(|child, edge| {
            let standby = state.segment(child.segment()).standby;
            for other in recipients.others.iter().filter(|(node, _)| broadcast || Some(**node) == standby) {
                enqueue(other, child, edge);
            }
        });
        if broadcast {
            checkpoints.for_each(|child, edge| {
                let owner = state.segment(child.segment()).owner.map(|owner| owner.node);
                let Some(owner) = owner.filter(|owner| *owner != me) else { return };
                let lacking = recipients.targets(child.segment(), owner);
                for other in recipients.others.iter().filter(|(node, _)| lacking.contains(&Some(**node))) {
                    enqueue(other, child, edge);
                }
            });
        }
        for (node, checkpoints) in fresh {
            for part in checkpoints.chunks(CHECKPOINTS_MAX) {
                // If the peer is unreachable, the drop is counted and the checkpoints are resent soon.
                mesh.send(node, Kind::Checkpoints, &encode(part));
            }
        }
        if cleanup.is_due() {
            let exists = |child: ChildSpi| state.find_child(child).is_some();
            sent_log.0.retain(|&(child, _), _| exists(child));
            checkpoints.retain(exists);
        }
        let spent = thread_time().saturating_sub(started);
        tokio::select! {
            () = tokio::time::sleep(STANDBY_INTERVAL.max(spent * PAUSE_FACTOR)) => {}
            // A peer may have reconnected.
            Ok(()) = changed.changed() => {}
        }
    }
}

/// Registers the receiver of checkpoints. They also advance the windows of installed Child SAs, because a checkpoint
/// may be in flight during a takeover.
fn receive(checkpoints: &ReplayCheckpoints, mesh: &Mesh, worker: WeakDatapathHandle) {
    let checkpoints = checkpoints.clone();
    mesh.set_sink(Kind::Checkpoints, move |frames: &[Frame], arena: &mut [u8]| {
        let worker = worker.upgrade();
        for frame in frames {
            let text = &arena[frame.text.clone()];
            checkpoints.raise(decode(text));
            for (child, edge) in decode(text) {
                if let Some(worker) = worker.as_ref().filter(|worker| worker.is_behind(child, edge)) {
                    // If the queue is full, a later round repeats the checkpoint.
                    worker.try_send(child.segment(), vec![WorkerCommand::RaiseEdge { child, edge }]);
                }
            }
        }
    });
}

impl SentCheckpoints {
    /// Returns true if the edge has advanced since it was last sent to this recipient, and once more after that.
    fn should_send(&mut self, (node, to): (NodeId, Recipient), child: ChildSpi, edge: EspSeq) -> bool {
        match self.0.get_mut(&(child, node)) {
            Some(last) if last.to == to && edge <= last.edge => std::mem::take(&mut last.repeat),
            _ if edge == EspSeq(0) => false,
            _ => {
                self.0.insert((child, node), LastSent { to, edge, repeat: true });
                true
            }
        }
    }

    fn schedule_resend(&mut self) {
        self.0.values_mut().for_each(|last| last.repeat = true);
    }
}

/// A periodic deadline, polled from rounds that may take longer than the period.
struct Timer {
    interval: Duration,
    last: Instant,
}

impl Timer {
    fn new(interval: Duration) -> Timer {
        Timer { interval, last: Instant::now() }
    }

    fn is_due(&mut self) -> bool {
        let due = self.last.elapsed() >= self.interval;
        if due {
            self.last = Instant::now();
        }
        due
    }
}

pub(crate) fn encode(checkpoints: &[(ChildSpi, EspSeq)]) -> Vec<u8> {
    let mut octets = Vec::with_capacity(checkpoints.len() * CHECKPOINT_LEN);
    for (child, edge) in checkpoints {
        octets.extend_from_slice(&child.0.to_be_bytes());
        octets.extend_from_slice(&edge.0.to_be_bytes());
    }
    octets
}

/// Decodes checkpoints, ignoring a truncated one at the end.
pub(crate) fn decode(octets: &[u8]) -> impl Iterator<Item = (ChildSpi, EspSeq)> {
    let (checkpoints, _) = octets.as_chunks::<CHECKPOINT_LEN>();
    checkpoints.iter().filter_map(|checkpoint| {
        let (child, edge) = checkpoint.split_first_chunk::<4>()?;
        let edge = u64::from_be_bytes(edge.try_into().ok()?);
        Some((ChildSpi(u32::from_be_bytes(*child)), EspSeq(edge)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    const A: ChildSpi = ChildSpi(0x0700_0001);
    const B: ChildSpi = ChildSpi(0x0700_0002);
    const STANDBY: (NodeId, Recipient) =
        (NodeId(2), Recipient { incarnation: Incarnation(7), reconnects: 0 });

    #[test]
    fn changed_checkpoint_is_sent_exactly_twice() {
        let mut sent_log = SentCheckpoints::default();
        let rounds =
            [(0, false), (5, true), (5, true), (5, false), (9, true), (12, true), (12, true), (12, false)];
        for (round, (edge, changed)) in rounds.into_iter().enumerate() {
            assert_eq!(sent_log.should_send(STANDBY, A, EspSeq(edge)), changed, "round {round}");
        }
        assert!(sent_log.should_send(STANDBY, B, EspSeq(1)), "Child SAs are tracked separately");
        assert!(!sent_log.should_send(STANDBY, A, EspSeq(5)), "a lower edge is not sent");
        sent_log.schedule_resend();
        assert!(sent_log.should_send(STANDBY, A, EspSeq(12)), "a resend repeats the checkpoint");
    }

    /// Otherwise all past packets of an idle client could be replayed after a crash. A peer that was disconnected
    /// counts as a new recipient, because it missed the checkpoints sent meanwhile.
    #[test]
    fn new_standby_receives_checkpoints_of_idle_sas() {
        let mut sent_log = SentCheckpoints::default();
        let recipient =
            |incarnation, reconnects| Recipient { incarnation: Incarnation(incarnation), reconnects };
        for standby in [
            STANDBY,
            (NodeId(2), recipient(7, 1)),
            (NodeId(3), recipient(8, 1)),
            (NodeId(3), recipient(9, 1)),
        ] {
            let rounds = [true, true, false].map(|_| sent_log.should_send(standby, A, EspSeq(5)));
            assert_eq!(rounds, [true, true, false], "{standby:?}");
        }
    }

    /// If the standby also failed, the segment may go to a node that has no checkpoints for it.
    #[test]
    fn new_owner_receives_checkpoints_from_other_nodes() {
        let mut recipients = Recipients::default();
        let (standby, owner, segment) = (Some(NodeId(2)), NodeId(3), Segment(7));
        let placements = |epoch: u32| {
            Segment::all().map(move |it| (standby, Epoch(if it == segment { epoch } else { 1 })))
        };
        assert!(recipients.update_placements(placements(1)) && !recipients.update_placements(placements(1)));
        recipients.moved.clear();
        assert_eq!(recipients.targets(segment, owner), [standby, None]);
        assert!(recipients.update_placements(placements(2)));
        assert_eq!(recipients.targets(segment, owner), [standby, Some(owner)]);
        assert_eq!(recipients.targets(Segment(8), owner), [standby, None]);
        recipients.moved.insert(segment, Instant::now().checked_sub(NEW_OWNER_PERIOD).unwrap());
        assert_eq!(recipients.targets(segment, owner), [standby, None], "the owner is no longer new");
    }

    #[test]
    fn checkpoints_round_trip_and_never_decrease() {
        let dir = tempfile::tempdir().unwrap();
        let checkpoints = ReplayCheckpoints::open(dir.path());
        let sent = [(A, EspSeq(1 << 40)), (B, EspSeq(7))];
        let mut octets = encode(&sent);
        octets.extend([1, 2, 3]);
        checkpoints.raise(decode(&octets));
        checkpoints.raise(decode(&encode(&[(A, EspSeq(3)), (B, EspSeq(8))])));
        assert_eq!((checkpoints.last(A), checkpoints.last(B)), (Some(EspSeq(1 << 40)), Some(EspSeq(8))));
        checkpoints.retain(|child| child != A);
        assert_eq!((checkpoints.last(A), checkpoints.last(B)), (None, Some(EspSeq(8))));
    }

    #[test]
    fn golden_marks() {
        let checkpoints = [(A, EspSeq(1 << 40)), (B, EspSeq(7))];
        let old = golden::same("mesh/marks.v1.bin", &encode(&checkpoints));
        assert_eq!(decode(&old).collect::<Vec<_>>(), checkpoints);
    }
}
