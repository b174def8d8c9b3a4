//! The last step of a drain with `steering = "own"`. An IKE SA is *stranded* while its peer still uses the address of the
//! drained node. Its new owner moves or redirects it; this module waits for that, and has the rest deleted.

use std::time::Duration;

use ipsec::record::{IkeRecord, Phase};
use ipsec::types::Spi;
use node_api::error::UserError;
use node_api::output::agreeing;
use raft::Cluster;
use raft::state::{Draining, NodeId, State};
use tokio::time::{Instant, timeout_at};

use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::proto::CloseStrandedRequest;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time allowed for the Deletes, which leave through the drained node.
const DELETE_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until no peer uses an own address of `node`, and deletes the IKE SAs of those that still do at `deadline`. Returns
/// their number.
pub async fn clear(
    cluster: &Cluster,
    rpc: &Rpc,
    node: NodeId,
    deadline: Instant,
) -> Result<usize, UserError> {
    if timeout_at(deadline, until_none(cluster, node)).await.is_ok() {
        return Ok(0);
    }
    let (stranded, deadline) = (list(cluster, node), Instant::now() + DELETE_TIMEOUT);
    tracing::warn!(%node, ike_sas = stranded.len(), "deleting the IKE SAs that have not left the drained node");
    let (state, request) = (cluster.state(), CloseStrandedRequest { node: node.0 });
    let gateways = Vec::from_iter(state.members().gateways().map(|member| member.id));
    let calls = rpc.call_all(gateways, method::CLOSE_STRANDED, request, DELETE_TIMEOUT);
    // A failed call matters only if SAs remain.
    let (_, closed) = tokio::join!(calls, timeout_at(deadline, until_none(cluster, node)));
    // The Delete of a closing SA may still wait behind another request. A peer that never responds is no error.
    for &spi in &stranded {
        while is_closing(&cluster.state(), spi) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    closed.map(|()| stranded.len()).map_err(|_| {
        UserError::timed_out(format!(
            "{} the address of the drained node",
            agreeing(list(cluster, node).len(), "IKE SA still uses", "IKE SAs still use")
        ))
        .why("their peers have neither moved nor responded")
        .hint("pontoon sas")
    })
}

/// Returns whether `record` is stranded on `node`. None is after an `undrain`.
pub fn is_stranded(state: &State, node: NodeId, record: &IkeRecord) -> bool {
    let drained = state.members().get(node).filter(|member| member.draining != Draining::No);
    record.phase == Phase::Established
        && drained.is_some_and(|member| member.public.contains(&record.path.local.ip()))
}

/// Returns whether an IKE SA is stranded on `node`. With own addresses, this may visit all records.
pub fn has_any(state: &State, node: NodeId) -> bool {
    state.members().has_own_addresses(node) && state.records().any(|record| is_stranded(state, node, record))
}

fn is_closing(state: &State, spi: Spi) -> bool {
    state.record(spi).is_some_and(|record| matches!(record.phase, Phase::Closing { .. }))
}

fn list(cluster: &Cluster, node: NodeId) -> Vec<Spi> {
    let state = cluster.state();
    state.records().filter(|record| is_stranded(&state, node, record)).map(|record| record.spi).collect()
}

/// Waits until no IKE SA is stranded on `node`. Visits all records again only when those of the last visit have left, to
/// find new and rekeyed ones.
pub async fn until_none(cluster: &Cluster, node: NodeId) {
    if !cluster.state().members().has_own_addresses(node) {
        return;
    }
    let remains = |spi: Spi| {
        let state = cluster.state();
        state.record(spi).is_some_and(|record| is_stranded(&state, node, record))
    };
    loop {
        let stranded = list(cluster, node);
        if stranded.is_empty() {
            return;
        }
        for spi in stranded {
            while remains(spi) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}
