//! Completes a rolling upgrade: on administrator request, raises the cluster version to the highest that all nodes
//! support.
//!
//! ```text
//!   each node stopped, replaced, started ─> all support N + 1 ─> observed as long as needed ─> `pontoon upgrade`
//!   '------------------------ any node may roll back to N ---------------------------------'
//! ```
//!
//! This is not automatic, so that the administrator can verify the new release while a rollback is still possible.

use node_api as api;
use node_api::error::UserError;
use node_control::{ControlResult, Handle, call};
use raft::state::Command;

use crate::cluster::propose::{proposal_error, propose};
use crate::daemon::Daemon;

impl Handle<call::Upgrade> for Daemon {
    async fn handle(&self, _: call::Upgrade) -> ControlResult<api::Upgraded> {
        let cluster = self.member()?;
        cluster.barrier().await.map_err(proposal_error)?;
        let state = cluster.state();
        let from = state.cluster().map_or(0, |cluster| cluster.version);
        let to = state.members().max_common_version().unwrap_or(from);
        if to > from {
            propose(&cluster, Command::SetClusterVersion(to)).await?;
            tracing::info!(from, to, "cluster version raised");
            return Ok(api::Upgraded { from, to });
        }
        let newest = state.members().iter().map(|member| member.max_version).max().unwrap_or(from);
        let old: Vec<_> = state.members().iter().filter(|member| member.max_version < newest).collect();
        let Some(first) = old.first() else { return Ok(api::Upgraded { from, to: from }) };
        let lines: Vec<String> = old
            .iter()
            .map(|it| {
                format!("{} runs {}, which supports cluster version {}", it.name, it.software, it.max_version)
            })
            .collect();
        Err(UserError::failed(format!("not all nodes support cluster version {newest}"))
            .why(lines.join("\n"))
            .hint(format!("install the new version on {}, restart it, and try again", first.name))
            .hint(format!("pontoon members remove {}   (if it is permanently gone)", first.name)))
    }
}
