//! Answers other nodes' requests for this node's statistics (`cluster::stats`).

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use ipsec::types::ChildSpi;
use raft::Cluster;
use raft::state::State;

use crate::cluster::replication::ReplicaFigures;
use crate::cluster::rpc::{Asks, Topic};
use crate::cluster::stats::{ChildFigures, Figures, Wanted, bits, number};
use crate::config::active::CurrentGateway;
use crate::datapath::Handle;
use crate::failover::monitor::Lookout;
use crate::segment::supervisor::Routes;

/// How often it is looked whether the log has been applied far enough.
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// Answers for this node from now on.
pub fn answer(
    asks: &Asks,
    cluster: Cluster,
    worker: Handle,
    gateway: CurrentGateway,
    lookout: Lookout,
    routes: Routes,
) {
    asks.on(Topic::Figures, move |_, wanted: Wanted| {
        let (cluster, worker, gateway) = (cluster.clone(), worker.clone(), gateway.clone());
        let (lookout, routes) = (lookout.clone(), routes.clone());
        async move {
            // A configuration is applied once it is in force.
            let has = |state: &State| state.applied() >= wanted.applied && gateway.has(state);
            while wanted.applied > 0 && !has(&cluster.state()) {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
            let mut figures = own(&cluster, &worker, &routes, lookout.deaf_here(), &wanted);
            figures.enforced_revision = Some(gateway.load().revision);
            figures.config_problem = gateway.problem();
            if wanted.host {
                figures.host = serde_json::to_vec(&*gateway.inspect_host().await).unwrap_or_default();
            }
            figures
        }
    });
}

/// Of this node.
fn own(cluster: &Cluster, worker: &Handle, routes: &Routes, deaf: bool, wanted: &Wanted) -> Figures {
    let (state, raft) = (cluster.state(), cluster.status());
    let of_child = |spi_in: ChildSpi| {
        let stats = worker.known_stats(spi_in)?;
        Some(ChildFigures {
            spi_in: spi_in.0,
            packets_in: stats.packets_in.load(Relaxed),
            octets_in: stats.octets_in.load(Relaxed),
            packets_out: stats.packets_out.load(Relaxed),
            octets_out: stats.octets_out.load(Relaxed),
            next_number: stats.next_number.load(Relaxed),
        })
    };
    let served = state.records().filter(|record| routes.to(record.segment()).is_some());
    let children = served.flat_map(|record| &record.children).filter(|_| wanted.children);
    Figures {
        role: number(raft.role),
        term: raft.term,
        committed: raft.committed,
        applied: state.applied(),
        digest: if wanted.digest { state.digest().to_vec() } else { Vec::new() },
        served: bits(|segment| routes.to(segment).is_some()),
        leaving: bits(|segment| routes.is_leaving(segment)),
        children: children.filter_map(|child| of_child(child.spi_in)).collect(),
        checks_restrictions: true,
        holds_addresses: routes.holds_addresses(),
        deaf,
        replica: Some(ReplicaFigures::of(cluster)),
        ..Figures::default()
    }
}
