//! `pontoon recover`: turns a survivor of a cluster without a majority into a cluster of one.
//!
//! ```text
//!   no majority for `OBSERVATION` ─> risk accepted ─> claim granted ─> new cluster on disk ─> reply sent ─> restart
//! ```
//!
//! The checks here protect a working cluster from a mistaken command. They cannot tell a partition from a loss, and
//! `raft::cluster::successor` is safe in both cases.

use std::time::Duration;

use ipsec::types::Millis;
use node_api as api;
use node_api::error::{Exit, UserError};
use node_api::output::agreeing;
use node_control::{ControlResult, Handle, call};
use raft::Successor;
use raft::state::{Member, NewMember};

use super::leave::LeaveContext;
use super::membership::LOSE_QUORUM;
use crate::cluster::recovery_claim;
use crate::cluster::removal::is_removed;
use crate::cluster::stats::StatsRequest;
use crate::daemon::Daemon;
use crate::overview::Overview;

/// Time for which no majority may respond. Links come up one by one after a start.
const OBSERVATION: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Handle<call::Recover> for Daemon {
    async fn handle(&self, call::Recover { accept_risk }: call::Recover) -> ControlResult<api::Recovered> {
        let cluster = self.member()?;
        if self.config.is_witness() {
            return Err(UserError::failed("a witness cannot become a cluster of one")
                .why("the first member must be a gateway")
                .hint("if a gateway survives: run this command there")
                .hint("otherwise: pontoon backup FILE --passphrase-file F --accept-risk stale-backup   (here), then restore it on a new gateway"));
        }
        let _exclusive = self.membership.try_lock().map_err(|_| {
            UserError::failed("another `recover`, or a join, is in progress on this node")
                .hint("wait for it; if it cannot finish, restart the daemon")
        })?;
        let context = self.leave_context(&cluster);
        recover(&context, self.member_info(), self.clock.utc(), &accept_risk).await.map(|(report, _)| report)
    }
}

/// Checks that the majority is gone, and writes the new cluster to disk. The caller must then restart the process.
pub async fn recover(
    context: &LeaveContext,
    me: NewMember,
    at: Millis,
    accept_risk: &[String],
) -> ControlResult<(api::Recovered, Successor)> {
    let cluster = &context.cluster;
    let overview = require_lost_majority(context).await?;
    let others = overview.state.members().iter().filter(|member| member.id != cluster.node());
    let former_members: Vec<api::FormerMember> = others
        .map(|member| api::FormerMember {
            name: member.name.clone(),
            address: member.address.clone(),
            responds: overview.is_up(member.id),
        })
        .collect();
    if !accept_risk.iter().any(|risk| risk == LOSE_QUORUM) {
        return Err(describe_risk(&overview, &former_members));
    }
    let survivors: Vec<&Member> =
        overview.state.members().iter().filter(|it| overview.is_up(it.id)).collect();
    let found = async {
        let name = |node| overview.name(node).unwrap_or_else(|| format!("node {node}"));
        recovery_claim::claim(&context.rpc, &survivors, name).await?;
        let failed = |error| UserError::failed("cannot recover the cluster; nothing was changed").why(error);
        cluster.found_successor(me, at).await.map_err(failed)
    };
    let successor = found.await;
    if successor.is_err() {
        recovery_claim::release(&context.rpc, &survivors).await;
    }
    let successor = successor?;
    let state = &successor.state;
    let report = api::Recovered {
        cluster: cluster.identity().cluster_name.clone(),
        cluster_id: state.cluster().map(|new| new.id.to_string()).unwrap_or_default(),
        former_cluster_id: cluster.identity().cluster.to_string(),
        node: context.name.clone(),
        id: cluster.node().0,
        last_index: successor.replaces.index,
        config_revision: state.configuration().map_or(0, |configuration| configuration.revision),
        ike_sas: state.sas().len() as u64,
        former_members,
    };
    Ok((report, successor))
}

/// Adds the remedies for a cluster without a majority.
pub fn with_majority_hints(error: UserError) -> UserError {
    error
        .hint("start the voters that are down, or repair the network")
        .hint("pontoon recover   (if the majority is lost for good)")
}

/// Returns the last overview, or an error if the cluster shows any sign of a majority during `OBSERVATION`.
async fn require_lost_majority(context: &LeaveContext) -> ControlResult<Overview> {
    let LeaveContext { cluster, rpc, replication, peers, .. } = context;
    let refused =
        |what: &str| UserError::new(Exit::Dangerous, format!("refused: {what}; nothing was changed"));
    let reachable = |why: String| {
        refused("a majority is reachable")
            .why(why)
            .hint("pontoon members remove NODE   (for a single node that is lost)")
            .hint("pontoon status")
    };
    let observe = async {
        let end = tokio::time::Instant::now() + OBSERVATION;
        loop {
            let overview = Overview::gather(cluster, rpc, replication, &StatsRequest::default()).await;
            if is_removed(cluster, &peers.borrow()) {
                return Err(
                    refused("this node is no longer a member").hint("pontoon leave   (deletes its state)")
                );
            }
            if overview.state.members().get(cluster.node()).is_none() {
                return Err(refused("this node has not received the cluster state")
                    .hint("run the command on another survivor")
                    .hint("pontoon restore   (on an empty node, from a backup)"));
            }
            if overview.has_majority(|voter| overview.is_up(voter)) {
                let api::Quorum { up, voters, .. } = overview.quorum();
                return Err(reachable(format!(
                    "{up} of {}",
                    agreeing(voters, "voter responds", "voters respond")
                )));
            }
            if tokio::time::Instant::now() >= end {
                return Ok(overview);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        observed = observe => observed,
        // The leader may reach voters that this node does not.
        Ok(()) = cluster.barrier() => Err(reachable("the leader still commits changes".into())),
    }
}

/// Returns the refusal that says what a recovery may lose.
fn describe_risk(overview: &Overview, others: &[api::FormerMember]) -> UserError {
    let state = &overview.state;
    let revision = state.configuration().map_or(0, |configuration| configuration.revision);
    let last = overview.raft.last_log.unwrap_or(0);
    let names: Vec<&str> = others.iter().map(|member| member.name.as_str()).collect();
    let lines = [
        format!(
            "this node's log ends with entry {last}, and it has applied configuration revision {revision}"
        ),
        "any later configuration change, address lease or tunnel is lost".to_owned(),
        format!("its IKE SAs ({}) carry no traffic until they are rekeyed", state.sas().len()),
        format!("{} can return only as new nodes; power them off first", names.join(", ")),
    ];
    let mut error = UserError::new(Exit::Dangerous, "refused: a recovery may lose data and cannot be undone")
        .why(lines.join("\n"));
    let ahead = overview.stats.iter().filter(|(_, stats)| stats.applied > last);
    if let Some(name) =
        ahead.max_by_key(|(_, stats)| stats.applied).and_then(|(node, _)| overview.name(*node))
    {
        error = error.hint(format!("run the command on {name}, which has more of the log"));
    }
    error.hint(format!("pontoon recover --accept-risk {LOSE_QUORUM}"))
}
