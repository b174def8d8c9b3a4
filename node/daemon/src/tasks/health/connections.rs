//! Determines which connections are up.

use std::sync::Arc;
use std::time::Instant;

use ipsec::policy::{Connection, Gateway, Start};
use ipsec::record::Phase;
use node_observe::{HealthCode, Observe};
use raft::Cluster;
use raft::state::State;

use crate::segment::view::sas_of;

/// The number of connections that the health code names.
const NAMED_MAX: usize = 20;

/// Updates the state of each connection, and the health code `tunnel-down`.
pub fn check(observe: &Observe, gateway: &Arc<Gateway>, cluster: &Cluster) {
    let (state, meter) = (cluster.state(), observe.metrics().usage());
    meter.follow(gateway, &state, cluster.node());
    let counted = gateway.connections.iter().zip(meter.cluster_sas(gateway));
    let up: Vec<bool> =
        counted.map(|(it, sas)| sas.children > 0 && has_permanent_children(it, &state)).collect();
    let down = observe.connections().update(gateway, &up, Instant::now());
    observe.check(HealthCode::TunnelDown, !down.is_empty(), || {
        format!(
            "connections that should be up are down: {}",
            node_api::text::abridged(&down, NAMED_MAX, ", ")
        )
    });
}

/// Returns whether each child that the gateway keeps up has a Child SA. It reads no SA of other connections.
fn has_permanent_children(connection: &Connection, state: &State) -> bool {
    connection.children.iter().filter(|child| connection.start_of(child) == Start::Always).all(|child| {
        let Ok((_, peer)) = connection.initiation_target() else { return true };
        sas_of(state, &connection.name, peer.as_ref())
            .any(|sa| sa.phase == Phase::Established && sa.children.iter().any(|it| it.name == child.name))
    })
}
