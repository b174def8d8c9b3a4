//! Triggers the leader's heartbeats if their interval is shorter than their timeout.
//!
//! openraft has one setting for both. With 25 ms, no heartbeat to a witness 25 ms away would succeed, and a leader that
//! depends on that witness for its majority would refuse all writes. openraft is therefore configured with the timeout,
//! and this task keeps the interval.

use std::time::Duration;

use openraft::ServerState;
use openraft::rt::WatchReceiver;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

use super::Raft;
use crate::timing::Timing;

/// The task, which is aborted on drop because its handle would keep openraft running.
pub(super) struct HeartbeatTicker(JoinHandle<()>);

/// Returns whether this module sends the heartbeats, instead of openraft's own timer.
pub(super) fn needs_ticker(timing: &Timing) -> bool {
    timing.heartbeat < timing.heartbeat_timeout()
}

impl HeartbeatTicker {
    /// Starts the task if the profile needs it.
    pub fn start(raft: &Raft, timing: &Timing) -> Option<HeartbeatTicker> {
        needs_ticker(timing).then(|| HeartbeatTicker(tokio::spawn(run(raft.clone(), timing.heartbeat))))
    }
}

impl Drop for HeartbeatTicker {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn run(raft: Raft, interval: Duration) {
    let mut metrics = raft.server_metrics();
    loop {
        let mut ticker = tokio::time::interval(interval);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while metrics.borrow_and_update().state == ServerState::Leader {
            ticker.tick().await;
            if raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
