//! Checks the cluster version before a change of the replicated state, and confirms afterwards that every
//! live node has applied it.

use std::sync::Arc;
use std::time::Duration;

use node_api::Unanswered;
use node_api::error::UserError;
use node_control::ControlResult;
use node_control::config::ConfigStore as _;
use raft::Cluster;
use tokio::time::{Instant, sleep};

use crate::cluster::method;
use crate::daemon::Daemon;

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

    /// Waits until the live nodes have applied the entry `index`. Returns the nodes that did not respond.
    pub(super) async fn confirm_applied(&self, index: u64) -> ControlResult<Vec<Unanswered>> {
        let (responses, unanswered) = self.fan_out(self.all_members(), method::APPLIED, |_| index).await;
        let late = responses.into_iter().filter(|(_, applied)| *applied < index);
        let late: Vec<String> = late.map(|(member, _)| member.name).collect();
        if late.is_empty() {
            return Ok(unanswered);
        }
        Err(UserError::timed_out("the change is committed, but not yet in force on all live nodes")
            .why(format!("not yet applied by {}", late.join(", ")))
            .hint("pontoon members"))
    }
}
