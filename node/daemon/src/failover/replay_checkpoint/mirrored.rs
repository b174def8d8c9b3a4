//! Sends replay checkpoints to the other nodes, so that the next owner rejects replays after a crash (CL-14).
//!
//! ```text
//!   owner: window edges ─┬─ changes, every 5 ms ──> standby: ReplayCheckpoints ──> Replay::After
//!                        └─ every 100 ms ──> all others ──┐        ^
//!                                                         └────────┘ their known checkpoints
//! ```
//!
//! A new owner thus has checkpoints even if the standby changed, died or was unreachable; `schedule` has the rules. A
//! checkpoint that arrives while the new owner is already serving still advances its window.
//!
//! Packets received between the last checkpoint and the crash could be accepted again. With very many active Child SAs
//! a round takes longer, and rounds are spaced out, up to `PAUSE_MAX`. The cost is measured in CPU time, so other load
//! on the machine does not space them out further. Without traffic, only the broadcasts run.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use ipsec::types::{ChildSpi, EspSeq};
use node_datapath::{DatapathHandle, WeakDatapathHandle, WorkerCommand};
use node_io::clock::thread_time;
use raft::Cluster;

use super::ReplayCheckpoints;
use super::absence::Absence;
use super::schedule::{BROADCAST_INTERVAL, Placement, Recipient, Schedule};
use crate::cluster::mesh::{Frame, Kind, Mesh};
use crate::cluster::time::ClusterClock;
use crate::failover::monitor::PeerMonitor;

/// Interval at which changes are sent to the standbys.
const STANDBY_INTERVAL: Duration = Duration::from_millis(5);

/// The pause after a round is this multiple of its CPU time, between `STANDBY_INTERVAL` and `PAUSE_MAX`.
const PAUSE_FACTOR: u32 = 50;
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Interval at which the checkpoints of deleted Child SAs are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// Encoded length of a checkpoint: SPI and sequence number.
pub(crate) const CHECKPOINT_LEN: usize = 12;

/// Maximum checkpoints per datagram, small enough for any path MTU.
const CHECKPOINTS_MAX: usize = 96;

/// Sends checkpoints to the other nodes. Never returns.
pub async fn send(
    checkpoints: ReplayCheckpoints,
    cluster: Cluster,
    worker: DatapathHandle,
    mesh: Mesh,
    peer_monitor: PeerMonitor,
    clock: ClusterClock,
) {
    receive(&checkpoints, &mesh, worker.downgrade());
    let me = cluster.node();
    let (mut schedule, mut changed) = (Schedule::new(me, Instant::now()), peer_monitor.subscribe());
    let (mut placed, mut cleaned) = (Weak::new(), Instant::now());
    let mut absence = Absence::new(checkpoints.clone(), cluster.clone(), Instant::now(), clock.utc());
    loop {
        let mut applied = cluster.applied();
        // A round never awaits, so it runs on one thread and its CPU time can be measured.
        let (started, now, state) = (thread_time(), Instant::now(), cluster.state());
        if absence.update(peer_monitor.is_isolated(), now, clock.utc()) {
            // A new schedule sends everything, also to the owners.
            schedule = Schedule::new(me, now);
            placed = Weak::new();
        }
        let others = state.members().gateways().filter(|member| member.id != me).map(|member| {
            let (incarnation, reconnects) = (member.incarnation, peer_monitor.reconnects(member.id));
            (member.id, Recipient { incarnation, reconnects })
        });
        schedule.set_others(others.collect(), now);
        if !std::mem::replace(&mut placed, Arc::downgrade(&state)).ptr_eq(&placed) {
            for (segment, grant) in state.segments().iter() {
                let owner = grant.owner.map(|owner| owner.node);
                schedule.set_placement(
                    segment,
                    Placement { owner, standby: grant.standby, epoch: grant.epoch },
                    now,
                );
            }
        }
        checkpoints.collect(&worker);
        let mut outbox = schedule.round(&checkpoints, now);
        absence.withhold(&mut outbox);
        let is_idle = outbox.is_empty() && !schedule.has_queued();
        for (node, checkpoints) in outbox {
            for part in checkpoints.chunks(CHECKPOINTS_MAX) {
                // If the peer is unreachable, the drop is counted and the checkpoints are resent when it reconnects.
                mesh.send(node, Kind::Checkpoints, &encode(part));
            }
        }
        if now >= cleaned + CLEANUP_INTERVAL {
            cleaned = now;
            checkpoints.clean(&state);
        }
        drop(state);
        let spent = thread_time().saturating_sub(started);
        let next_round = async {
            let pause = tokio::time::sleep((spent * PAUSE_FACTOR).clamp(STANDBY_INTERVAL, PAUSE_MAX));
            if is_idle {
                tokio::select! {
                    () = tokio::time::sleep(BROADCAST_INTERVAL) => {}
                    () = worker.edge_advanced() => {}
                    // A placement may have changed.
                    _ = applied.recv() => {}
                }
            }
            pause.await;
        };
        tokio::select! {
            () = next_round => {}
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
        checkpoints.forget(A);
        assert_eq!((checkpoints.last(A), checkpoints.last(B)), (None, Some(EspSeq(8))));
    }

    #[test]
    fn golden_marks() {
        let checkpoints = [(A, EspSeq(1 << 40)), (B, EspSeq(7))];
        let old = golden::same("mesh/marks.v1.bin", &encode(&checkpoints));
        assert_eq!(decode(&old).collect::<Vec<_>>(), checkpoints);
    }
}
