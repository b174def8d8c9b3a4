//! The end of a rolling upgrade: the cluster's version is raised to what all nodes speak, when an administrator says so.
//!
//! ```text
//!   each node stopped, replaced, started ─> all speak N + 1 ─> looked at for as long as one likes ─> `pontoon upgrade`
//!   '------------------------ any node may go back to N ------------------------------------------'
//! ```
//!
//! Not by itself: who upgrades a gateway wants to see it work before the way back is closed.

use raft::state::Command;

use crate::api;
use crate::cluster::propose::propose;
use crate::control::Answer;
use crate::daemon::Daemon;
use crate::error::Fault;

impl Daemon {
    /// Says it again without harm. Refused while a member speaks no later version than the one in force and another does.
    pub async fn upgrade_cluster(&self) -> Answer<api::Upgraded> {
        let cluster = self.member()?;
        cluster.barrier().await.map_err(crate::daemon::commands::proposed)?;
        let state = cluster.state();
        let from = state.cluster().map_or(0, |cluster| cluster.version);
        let to = state.members().all_speak().unwrap_or(from);
        if to > from {
            propose(&cluster, Command::SetClusterVersion(to)).await?;
            tracing::info!(from, to, "the cluster's version is raised");
            return Ok(api::Upgraded { from, to });
        }
        let newest = state.members().iter().map(|member| member.speaks).max().unwrap_or(from);
        let old: Vec<_> = state.members().iter().filter(|member| member.speaks < newest).collect();
        let Some(first) = old.first() else { return Ok(api::Upgraded { from, to: from }) };
        let told: Vec<String> = old
            .iter()
            .map(|it| format!("{} runs {}, which speaks {}", it.name, it.software, it.speaks))
            .collect();
        Err(Fault::failed(format!("not all nodes speak cluster version {newest}"))
            .why(told.join("\n"))
            .attempt(format!("install the new version on {}, restart it, and try again", first.name))
            .attempt(format!("pontoon members remove {}   (when it is gone for good)", first.name)))
    }
}
