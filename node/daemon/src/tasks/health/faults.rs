//! Raises the health codes for the nodes and links that the judgement finds faulty.
//!
//! This does not wait for the statistics of other nodes, because a router should stop using a faulty node at once.

use node_observe::{HealthCode, Observe};
use raft::Cluster;
use raft::state::{NodeId, State, addresses};

use crate::failover::judgement::{Fault, Symptoms};
use crate::failover::monitor::PeerMonitor;

/// Runs until the peer monitor stops.
pub async fn watch(cluster: Cluster, monitor: PeerMonitor, observe: Observe) {
    let mut changes = monitor.subscribe();
    while changes.changed().await.is_ok() {
        let (me, state, judgement) = (cluster.node(), cluster.state(), monitor.judgement());
        let describe_fault =
            |node: NodeId, fault: &Fault| describe(&state, fault.observer, node, fault.symptoms);
        let own = judgement.faulty.get(&me).filter(|_| judgement.is_taken_out);
        match own {
            Some(fault) => {
                observe.raise(
                    HealthCode::TakenOut,
                    format!("this node serves no segments: {}", describe_fault(me, fault)),
                );
            }
            None => observe.clear(HealthCode::TakenOut),
        }

        let others = judgement.faulty.iter().filter(|(node, _)| **node != me || own.is_none());
        let texts: Vec<String> = others
            .map(|(node, fault)| {
                format!("{} is faulty: {}", name(&state, *node), describe_fault(*node, fault))
            })
            .collect();
        observe.check(HealthCode::NodeFaulty, !texts.is_empty(), || texts.join("; "));

        let is_explained = |peer: NodeId| [me, peer].iter().any(|end| judgement.faulty.contains_key(end));
        let links = judgement.lasting.iter().filter(|(peer, _)| !is_explained(**peer));
        let texts: Vec<String> =
            links.map(|(peer, symptoms)| describe(&state, me, *peer, *symptoms)).collect();
        observe.check(HealthCode::LinkFaulty, !texts.is_empty(), || texts.join("; "));
    }
}

/// Describes what `observer` finds wrong with `peer`.
pub fn describe(state: &State, observer: NodeId, peer: NodeId, symptoms: Symptoms) -> String {
    let port = |node: NodeId| {
        let addresses = state.members().get(node).map(|it| addresses::parse(&it.address)).unwrap_or_default();
        addresses.first().map_or(0, |address| address.port())
    };
    symptoms.describe((&name(state, observer), port(observer)), (&name(state, peer), port(peer)))
}

fn name(state: &State, node: NodeId) -> String {
    state.members().get(node).map_or_else(|| format!("node {node}"), |member| member.name.clone())
}
