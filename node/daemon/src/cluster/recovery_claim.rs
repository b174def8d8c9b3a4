//! Lets only one of the survivors that reach each other run `pontoon recover`.
//!
//! Each node grants the claim to one node at a time. A survivor asks all that respond, itself included, in the order of
//! their IDs, so of several at once exactly one gets all grants. The grants outlast its restart, after which its notice
//! stops the others (`raft::transport::notice`).

use std::time::Duration;

use node_api::error::{Exit, UserError};
use parking_lot::Mutex;
use raft::state::{Member, NodeId};
use tokio::time::Instant;

use crate::cluster::method::RECOVERY_CLAIM;
use crate::cluster::rpc::Rpc;

/// The time after which a grant ends, because its holder may be lost too.
const GRANT_TIME: Duration = Duration::from_secs(120);
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

pub fn register_handler(rpc: &Rpc) {
    let grant: Mutex<Option<(NodeId, Instant)>> = Mutex::default();
    rpc.register(RECOVERY_CLAIM, move |from, claims: bool| {
        let mut grant = grant.lock();
        if grant.is_none_or(|(holder, since)| holder == from || since.elapsed() >= GRANT_TIME) {
            *grant = claims.then(|| (from, Instant::now()));
        }
        std::future::ready(grant.map_or(0, |(holder, _)| holder.0))
    });
}

/// Gets the grants of `survivors`, which are in the order of their IDs. `name` returns that of a member. After an error,
/// call `release`.
pub async fn claim(
    rpc: &Rpc,
    survivors: &[&Member],
    name: impl Fn(NodeId) -> String,
) -> Result<(), UserError> {
    for survivor in survivors {
        match rpc.call(survivor.id, RECOVERY_CLAIM, &true, RPC_TIMEOUT).await.map(NodeId) {
            Ok(holder) if Some(holder) == rpc.node_id() => {}
            Ok(holder) => {
                let holder = name(holder);
                let what = format!("refused: {holder} is recovering the cluster; nothing was changed");
                return Err(UserError::new(Exit::Dangerous, what)
                    .hint(format!("join this node to {holder}, with an empty data_dir"))
                    .hint(format!(
                        "if {holder} is lost too, repeat the command in {} s",
                        GRANT_TIME.as_secs()
                    )));
            }
            Err(_) if !RECOVERY_CLAIM.is_known_to(survivor) => {}
            Err(error) => {
                let what = format!("{} has stopped responding; nothing was changed", survivor.name);
                return Err(UserError::failed(what)
                    .why(error)
                    .hint("check that it is not recovering the cluster, and repeat the command"));
            }
        }
    }
    Ok(())
}

/// Returns the grants that this node holds. Those of nodes that do not respond expire.
pub async fn release(rpc: &Rpc, survivors: &[&Member]) {
    let nodes: Vec<NodeId> = survivors.iter().map(|survivor| survivor.id).collect();
    rpc.call_all(nodes, RECOVERY_CLAIM, false, RPC_TIMEOUT).await;
}
