//! Answers other nodes' requests for this node's statistics (`cluster::stats`).

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use ipsec::types::ChildSpi;
use raft::Cluster;
use raft::state::State;

use crate::cluster::replication::ReplicaStats;
use crate::cluster::rpc::{Method, Rpc};
use crate::cluster::stats::{ChildCounters, NodeStats, StatsRequest, bitmap, role_number};
use crate::config::active::CurrentGateway;
use crate::datapath::DatapathHandle;
use crate::failover::monitor::PeerMonitor;
use crate::segment::supervisor::Mailboxes;

/// Interval between checks of the applied index.
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// Registers the RPC handler that reports this node's statistics.
pub fn register_handler(
    rpc: &Rpc,
    cluster: Cluster,
    worker: DatapathHandle,
    gateway: CurrentGateway,
    peer_monitor: PeerMonitor,
    mailboxes: Mailboxes,
) {
    rpc.register(Method::Stats, move |_, wanted: StatsRequest| {
        let (cluster, worker, gateway) = (cluster.clone(), worker.clone(), gateway.clone());
        let (peer_monitor, mailboxes) = (peer_monitor.clone(), mailboxes.clone());
        async move {
            // A configuration counts as applied only once it is active.
            let has = |state: &State| state.applied() >= wanted.applied && gateway.is_up_to_date(state);
            while wanted.applied > 0 && !has(&cluster.state()) {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
            let mut figures = local_stats(&cluster, &worker, &mailboxes, peer_monitor.is_isolated(), &wanted);
            figures.enforced_revision = Some(gateway.load().revision);
            figures.config_problem = gateway.problem();
            if wanted.host {
                figures.host = serde_json::to_vec(&*gateway.inspect_host().await).unwrap_or_default();
            }
            figures
        }
    });
}

/// Collects this node's statistics.
fn local_stats(
    cluster: &Cluster,
    worker: &DatapathHandle,
    mailboxes: &Mailboxes,
    isolated: bool,
    wanted: &StatsRequest,
) -> NodeStats {
    let (state, raft) = (cluster.state(), cluster.status());
    let of_child = |spi_in: ChildSpi| {
        let stats = worker.known_stats(spi_in)?;
        Some(ChildCounters {
            spi_in: spi_in.0,
            packets_in: stats.packets_in.load(Relaxed),
            octets_in: stats.octets_in.load(Relaxed),
            packets_out: stats.packets_out.load(Relaxed),
            octets_out: stats.octets_out.load(Relaxed),
            next_number: stats.next_number.load(Relaxed),
        })
    };
    let served = state.records().filter(|record| mailboxes.get(record.segment()).is_some());
    let children = served.flat_map(|record| &record.children).filter(|_| wanted.children);
    NodeStats {
        role: role_number(raft.role),
        term: raft.term,
        committed: raft.committed,
        applied: state.applied(),
        digest: if wanted.digest { state.digest().to_vec() } else { Vec::new() },
        served: bitmap(|segment| mailboxes.get(segment).is_some()),
        leaving: bitmap(|segment| mailboxes.is_leaving(segment)),
        children: children.filter_map(|child| of_child(child.spi_in)).collect(),
        checks_restrictions: true,
        holds_addresses: mailboxes.holds_addresses(),
        isolated,
        replica: Some(ReplicaStats::of(cluster)),
        ..NodeStats::default()
    }
}
