//! Probes TCP: sends each member a ping that fills a segment. Raft's heartbeats are small, and only the leader sends them.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use raft::state::NodeId;
use raft::transport::LinkError;
use raft::{Cluster, Probes};
use tokio::task::JoinSet;

use super::{SYMPTOM_ROUNDS, Symptoms};
use crate::failover::monitor::PeerMonitor;

/// The interval after a success and after a failure, in rounds.
const INTERVAL_ROUNDS: (u32, u32) = (32, 4);

/// On a full link, only one ping in this many is large. Without any, a node that loses large frames would keep its majority.
const LARGE_ONE_IN: u32 = 4;

/// The rounds beyond a round trip after which a response is overdue.
const OVERDUE_ROUNDS: u32 = SYMPTOM_ROUNDS as u32 / 2;

/// Reports the results to `monitor` until Raft stops. A heartbeat round lasts `round`.
pub async fn run(cluster: Cluster, monitor: PeerMonitor, round: Duration) {
    let (mut membership, mut probed) = (cluster.membership(), BTreeSet::new());
    let mut tasks = JoinSet::new();
    loop {
        let members = membership.borrow_and_update().clone();
        probed.retain(|node| members.contains_key(node));
        for &node in members.keys().filter(|node| **node != cluster.node() && probed.insert(**node)) {
            tasks.spawn(probe(cluster.clone(), monitor.clone(), node, round));
        }
        while tasks.try_join_next().is_some() {}
        if membership.changed().await.is_err() {
            return;
        }
    }
}

/// Probes `node` while it is a member.
async fn probe(cluster: Cluster, monitor: PeerMonitor, node: NodeId, round: Duration) {
    let (mut has_worked, mut small_pings) = (false, 0);
    while cluster.membership().borrow().contains_key(&node) {
        let has_room = monitor.own_status().pacing.interval(node) <= u64::from(INTERVAL_ROUNDS.0);
        // Only a large ping can show that a fault has ended.
        small_pings = if has_room || !has_worked { 0 } else { (small_pings + 1) % LARGE_ONE_IN };
        let len = if small_pings == 0 { Cluster::LARGE_ECHO_LEN } else { 0 };
        let mut echo = pin!(cluster.echo(node, len, cluster.timing().proposal));
        let overdue = round * OVERDUE_ROUNDS + monitor.longest_round_trip();
        let result = match tokio::time::timeout(overdue, &mut echo).await {
            Ok(result) => result,
            Err(_) => {
                monitor.set_echo(node, Some(Symptoms::LARGE_TCP_OUT));
                echo.await
            }
        };
        let symptoms = match result {
            Ok(()) => Symptoms::NONE,
            Err(LinkError::TimedOut) => Symptoms::LARGE_TCP_OUT,
            Err(LinkError::Unreachable(_) | LinkError::Failed(_)) => Symptoms::TCP_OUT,
        };
        monitor.set_echo(node, Some(symptoms));
        has_worked = result.is_ok();
        raft::timing::next_tick(round * if has_worked { INTERVAL_ROUNDS.0 } else { INTERVAL_ROUNDS.1 }).await;
    }
    monitor.set_echo(node, None);
}
