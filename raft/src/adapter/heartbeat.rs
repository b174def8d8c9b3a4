//! Triggers the leader's heartbeats.
//!
//! openraft has one setting for the interval of heartbeats and their timeout. With 25 ms, no heartbeat to a witness 25 ms
//! away would succeed, and a leader that depends on that witness for its majority would refuse all writes. openraft is
//! therefore configured with the timeout, and this task keeps the interval.

use std::time::Duration;

use openraft::ServerState;
use openraft::rt::WatchReceiver;
use tokio::task::JoinHandle;

use super::Raft;
use crate::timing::next_tick;

/// The task, which is aborted on drop because its handle would keep openraft running.
pub(super) struct HeartbeatTicker(JoinHandle<()>);

impl HeartbeatTicker {
    pub fn start(raft: &Raft, interval: Duration) -> HeartbeatTicker {
        HeartbeatTicker(crate::task::spawn(run(raft.clone(), interval)))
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
        let leads = metrics.borrow_and_update().state == ServerState::Leader;
        if leads && raft.trigger().heartbeat().await.is_err() {
            return;
        }
        tokio::select! {
            () = next_tick(interval), if leads => {}
            changed = metrics.changed() => if changed.is_err() { return },
        }
    }
}
