//! The parts of the daemon that are specific to a witness: a voter without packet workers, steering or segments.

use node_api::error::UserError;
use node_config::NodeConfig;
use raft::Cluster;

/// Refuses to create a cluster on a witness, because a cluster always has a gateway.
pub fn check_may_found(config: &NodeConfig) -> Result<(), UserError> {
    if !config.is_witness() {
        return Ok(());
    }
    Err(UserError::failed("a witness cannot create a cluster")
        .why("the first member must be a gateway")
        .hint("pontoon init   (on a gateway)")
        .hint("pontoon join ADDR --token T   (on this node)"))
}

/// Checks that the role in `node.toml` is the one with which this node joined.
pub(super) fn check_role(cluster: &Cluster, witness: bool) -> Result<(), UserError> {
    if cluster.state().members().get(cluster.node()).is_none_or(|me| me.witness == witness) {
        return Ok(());
    }
    let (configured, joined) = if witness { ("witness", "gateway") } else { ("gateway", "witness") };
    Err(UserError::failed(format!("this node joined as a {joined}, but node.toml makes it a {configured}"))
        .why("the role of a member cannot change")
        .hint(format!(
            "restore role = \"{joined}\" and run `pontoon leave`; then change the role and join again"
        )))
}
