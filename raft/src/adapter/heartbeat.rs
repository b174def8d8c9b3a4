//! Triggers the leader's heartbeats, and runs openraft's own timer only while an election may become due.
//!
//! openraft has one setting for the interval of heartbeats and their timeout. With 25 ms, no heartbeat to a witness 25 ms
//! away would succeed, and a leader that depends on that witness for its majority would refuse all writes. openraft is
//! therefore configured with the timeout, and this task keeps the interval.
//!
//! openraft's timer fires five times per timeout, and is left with starting elections. It starts none on a leader or
//! during a leader's lease, so stopping it for that time delays nothing.

use std::sync::Arc;

use openraft::ServerState;
use openraft::rt::WatchReceiver;
use tokio::task::JoinHandle;

use super::Raft;
use crate::continuity::Continuity;
use crate::timing::{Timing, next_tick};

/// The task, which is aborted on drop because its handle would keep openraft running.
pub(super) struct HeartbeatTicker(JoinHandle<()>);

impl HeartbeatTicker {
    pub fn start(raft: &Raft, timing: Timing, continuity: Arc<Continuity>) -> HeartbeatTicker {
        HeartbeatTicker(crate::task::spawn(run(raft.clone(), timing, continuity)))
    }
}

impl Drop for HeartbeatTicker {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn run(raft: Raft, timing: Timing, continuity: Arc<Continuity>) {
    let (mut metrics, mut is_ticking) = (raft.server_metrics(), true);
    loop {
        let (leads, has_leader) = {
            let metrics = metrics.borrow_and_update();
            (metrics.state == ServerState::Leader, metrics.current_leader.is_some())
        };
        // An election is due `election_max + election_min` after the last contact, which is then after the next check.
        let is_led = has_leader && continuity.since_leader_contact() < timing.election_min - timing.heartbeat;
        let must_tick = !leads && !is_led;
        if std::mem::replace(&mut is_ticking, must_tick) != must_tick {
            raft.runtime_config().tick(must_tick);
        }
        if leads && raft.trigger().heartbeat().await.is_err() {
            return;
        }
        tokio::select! {
            () = next_tick(if leads { timing.heartbeat } else { timing.idle_check() }) => {}
            changed = metrics.changed() => if changed.is_err() { return },
        }
    }
}
