//! Checks the cluster version before a change of the replicated state, and confirms afterwards that every
//! live node has applied it.

use node_api::Unanswered;
use node_api::error::UserError;
use node_control::ControlResult;
use node_control::config::ConfigStore as _;
use raft::Cluster;
use raft::state::NodeId;

use crate::cluster::method;
use crate::daemon::Daemon;
use crate::failover::takeover;

pub(super) const FAULTY_OWNER: &str = "it is faulty and still carries tunnels; drain it";

impl Daemon {
    /// Returns the cluster once this node is up to date. Fails, naming `command`, at cluster version 1.
    pub(super) async fn upgraded_cluster(&self, command: &str) -> ControlResult<Cluster> {
        self.catch_up().await?;
        if self.cluster_version()? < 2 {
            return Err(UserError::failed(format!(
                "{command} requires cluster version 2; nothing was changed"
            ))
            .hint("pontoon upgrade"));
        }
        self.member()
    }

    /// Returns false for another node that is faulty and owns no segments. It may respond, but need not apply a change in time.
    pub(super) fn must_confirm(&self, node: NodeId) -> bool {
        let is_faulty = self.peer_monitor.judgement().faulty.contains_key(&node);
        !is_faulty
            || self
                .cluster()
                .is_none_or(|cluster| cluster.node() == node || takeover::serves(&cluster.state(), node))
    }

    /// Returns true for a faulty node that still owns segments. If it does not answer, it carries its tunnels without a change.
    pub(super) fn is_faulty_owner(&self, node: NodeId) -> bool {
        self.peer_monitor.judgement().faulty.contains_key(&node) && self.must_confirm(node)
    }

    /// Waits until the live nodes have applied the entry `index`. Returns the nodes that have not confirmed that.
    pub(super) async fn confirm_applied(&self, index: u64) -> Vec<Unanswered> {
        let (awaited, taken_out): (Vec<_>, Vec<_>) =
            self.all_members().into_iter().partition(|it| self.must_confirm(it.id));
        let (responses, mut unanswered) = self.fan_out(awaited.clone(), method::APPLIED, |_| index).await;
        for silent in &mut unanswered {
            if awaited.iter().any(|it| it.name == silent.node && self.is_faulty_owner(it.id)) {
                (silent.why, silent.still_serving) = (FAULTY_OWNER.to_owned(), true);
            }
        }
        let late = responses.into_iter().filter(|(_, applied)| *applied < index);
        unanswered.extend(
            late.map(|(it, _)| Unanswered {
                still_serving: true,
                ..Unanswered::new(it.name, "it is behind")
            }),
        );
        unanswered.extend(
            taken_out.into_iter().map(|it| Unanswered::new(it.name, "it is faulty, and owns no segments")),
        );
        unanswered
    }
}
