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

use node_datapath::{DatapathHandle, WeakDatapathHandle, WorkerCommand};
use node_io::clock::thread_time;
use raft::Cluster;

use super::ReplayCheckpoints;
use super::schedule::{BROADCAST_INTERVAL, Placement, Recipient, Schedule};
use super::wire::Format;
use crate::cluster::mesh::{Frame, Mesh};
use crate::failover::monitor::PeerMonitor;

/// Interval at which changes are sent to the standbys.
const STANDBY_INTERVAL: Duration = Duration::from_millis(5);

/// The pause after a round is this multiple of its CPU time, between `STANDBY_INTERVAL` and `PAUSE_MAX`.
const PAUSE_FACTOR: u32 = 50;
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Interval at which the checkpoints of deleted Child SAs are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// Sends checkpoints to the other nodes. Never returns.
pub async fn send(
    checkpoints: ReplayCheckpoints,
    cluster: Cluster,
    worker: DatapathHandle,
    mesh: Mesh,
    peer_monitor: PeerMonitor,
) {
    for format in Format::ALL {
        receive(format, &checkpoints, &mesh, worker.downgrade());
    }
    let me = cluster.node();
    let (mut schedule, mut changed) = (Schedule::new(me, Instant::now()), peer_monitor.subscribe());
    let (mut placed, mut cleaned) = (Weak::new(), Instant::now());
    loop {
        let mut applied = cluster.applied();
        // A round never awaits, so it runs on one thread and its CPU time can be measured.
        let (started, now, state) = (thread_time(), Instant::now(), cluster.state());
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
        let outbox = schedule.round(&checkpoints, now);
        let is_idle = outbox.is_empty() && !schedule.has_queued();
        for (node, checkpoints) in outbox {
            let Some(format) = state.members().get(node).map(Format::accepted_by) else { continue };
            for part in checkpoints.chunks(format.capacity()) {
                // If the peer is unreachable, the drop is counted and the checkpoints are resent when it reconnects.
                mesh.send(node, format.kind(), &format.encode(part));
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
fn receive(format: Format, checkpoints: &ReplayCheckpoints, mesh: &Mesh, worker: WeakDatapathHandle) {
    let checkpoints = checkpoints.clone();
    mesh.set_sink(format.kind(), move |frames: &[Frame], arena: &mut [u8]| {
        let worker = worker.upgrade();
        for frame in frames {
            let text = &arena[frame.text.clone()];
            checkpoints.raise(format.decode(text));
            let Some(worker) = &worker else { continue };
            for checkpoint in format.decode(text).filter(|it| worker.is_behind(it.child, it.edge)) {
                // If the queue is full, a later round repeats the checkpoint.
                worker.try_send(checkpoint.child.segment(), vec![WorkerCommand::RaiseEdge(checkpoint)]);
            }
        }
    });
}
