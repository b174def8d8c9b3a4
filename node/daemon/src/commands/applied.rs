//! Checks the cluster version before a change of the replicated state, and confirms afterwards that every
//! live node has applied it.

use std::sync::Arc;
use std::time::Duration;

use node_api::Unanswered;
use node_api::error::UserError;
use node_control::ControlResult;
use node_control::config::ConfigStore as _;
use raft::Cluster;
use raft::state::NodeId;
use tokio::time::{Instant, sleep};

use crate::cluster::method;
use crate::daemon::Daemon;
use crate::failover::takeover;

/// Time that a node waits for an entry before it reports its applied index. Less than the timeout of `fan_out`.
const APPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Daemon {
    /// Registers the handler that waits for a log index, and responds with the applied index.
    pub fn serve_applied(self: &Arc<Self>) {
        let daemon = Arc::downgrade(self);
        self.rpc.register(method::APPLIED, move |_, index: u64| {
            let cluster = daemon.upgrade().and_then(|daemon| daemon.cluster());
            async move {
                let applied = || cluster.as_ref().map_or(0, |cluster| cluster.state().applied());
                let deadline = Instant::now() + APPLY_TIMEOUT;
                while applied() < index && Instant::now() < deadline {
                    sleep(POLL_INTERVAL).await;
                }
                applied()
            }
        });
    }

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

    /// Describes the faulty nodes that have not answered, and still own segments. They carry their tunnels without the change.
    pub(super) fn silent_owners(&self, has_answered: impl Fn(NodeId) -> bool) -> Vec<String> {
        let judgement = self.peer_monitor.judgement();
        let is_silent_owner =
            |node| judgement.faulty.contains_key(&node) && self.must_confirm(node) && !has_answered(node);
        let owners = self.all_members().into_iter().filter(|member| is_silent_owner(member.id));
        owners
            .map(|member| format!("{}: it is faulty and still carries tunnels; drain it", member.name))
            .collect()
    }

    /// Waits until the live nodes have applied the entry `index`. Returns the nodes that did not respond.
    pub(super) async fn confirm_applied(&self, index: u64) -> ControlResult<Vec<Unanswered>> {
        let (awaited, taken_out): (Vec<_>, Vec<_>) =
            self.all_members().into_iter().partition(|it| self.must_confirm(it.id));
        let (responses, mut unanswered) = self.fan_out(awaited, method::APPLIED, |_| index).await;
        let why = "it is faulty, and owns no segments";
        unanswered
            .extend(taken_out.into_iter().map(|member| Unanswered { node: member.name, why: why.into() }));
        let mut problems = self.silent_owners(|node| responses.iter().any(|(member, _)| member.id == node));
        let late = responses.into_iter().filter(|(_, applied)| *applied < index);
        problems.extend(late.map(|(member, _)| format!("not yet applied by {}", member.name)));
        if problems.is_empty() {
            return Ok(unanswered);
        }
        Err(UserError::timed_out("the change is committed, but not yet in force on all live nodes")
            .why(problems.join("\n"))
            .hint("pontoon members"))
    }
}
