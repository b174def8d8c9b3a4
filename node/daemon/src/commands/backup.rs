//! `pontoon backup` and `pontoon restore` in the daemon: copies the state, and founds a cluster on a copy. The CLI
//! encrypts and decrypts the file, so the daemon never has the passphrase.

use std::time::Duration;

use crypto::Secret;
use node_api as api;
use node_api::error::UserError;
use node_control::wire::{BackupContent, HexSecret};
use node_control::{ControlResult, Handle, call};
use node_observe::Event;
use raft::blocking::run_blocking;
use raft::state::Backup;

use crate::daemon::{Daemon, open_error};

/// The value of `--accept-risk` for a backup that no majority has confirmed.
const STALE_BACKUP: &str = "stale-backup";

/// Time that a backup waits for a majority.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

impl Handle<call::Backup> for Daemon {
    async fn handle(&self, call::Backup { accept_risk }: call::Backup) -> ControlResult<BackupContent> {
        let cluster = self.member()?;
        let confirmed = matches!(tokio::time::timeout(CONFIRM_TIMEOUT, cluster.barrier()).await, Ok(Ok(())));
        if !confirmed && !accept_risk.iter().any(|risk| risk == STALE_BACKUP) {
            return Err(UserError::no_quorum("no backup was written: no response from a majority")
                .why("this node may lack the latest changes")
                .hint("pontoon status")
                .hint(format!("add --accept-risk {STALE_BACKUP} to copy this node's state anyway")));
        }
        let (state, at) = (cluster.state(), self.clock.utc());
        let encoded = run_blocking(move || Backup::of(&state, at).map(|backup| backup.encode())).await;
        let content = encoded
            .map_err(|error| UserError::failed("cannot encode the backup").why(error))?
            .ok_or_else(|| UserError::failed("this node has not received the cluster state yet"))?;
        tracing::info!(confirmed, "backup taken");
        Ok(BackupContent { content: HexSecret(content), confirmed })
    }
}

impl Daemon {
    /// Founds a cluster on an encoded backup, with this node as its first member.
    pub async fn restore_backup(&self, content: Secret) -> ControlResult<api::Initialized> {
        let backup = Backup::decode(content.as_bytes()).map_err(|error| {
            UserError::usage("the daemon cannot use the backup; nothing was changed").why(error)
        })?;
        crate::daemon::witness::check_may_found(&self.config)?;
        // A join that has not caught up holds the lock.
        self.require_no_cluster()?;
        let mut membership = self.membership.lock().await;
        self.require_no_cluster()?;
        let uninitialized = membership
            .take()
            .ok_or_else(|| UserError::failed("an earlier init or join failed").hint("restart the daemon"))?;
        let (name, me, at) = (backup.cluster_name.clone(), self.member_info(), self.clock.utc());
        let cluster = self
            .raft
            .run(async move { uninitialized.restore(&backup, me, at).await })
            .await
            .map_err(|error| open_error(&self.config, error))?;
        let id = cluster.node().0;
        tracing::info!(cluster = name, id = %cluster.identity().cluster, "cluster restored from a backup");
        self.observe.emit(Event::Initialized { cluster: name.clone() });
        self.activate_member(cluster).await?;
        Ok(api::Initialized { cluster: name, node: self.config.name.clone(), id, created: true })
    }

    fn require_no_cluster(&self) -> ControlResult<()> {
        let Some(cluster) = self.cluster() else { return Ok(()) };
        let name = &cluster.identity().cluster_name;
        Err(UserError::failed(format!("this node is a member of the cluster {name}; nothing was changed"))
            .why("a backup is restored on a node without a cluster")
            .hint("stop the daemon, move its data_dir away, and start it again"))
    }
}
