//! Puts the revocations of `pontoon pki revoke` into force as soon as they are committed.

use std::sync::Arc;

use node_config::active::CurrentGateway;
use raft::state::Touched;
use raft::{Applied, Cluster};
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;

/// Notifies `updated` after each new revocation. Runs until the process exits.
pub(super) async fn follow(cluster: Cluster, gateway: CurrentGateway, updated: Arc<Notify>) {
    // A revision that was being compiled during a revocation lacks it.
    let (mut applied, mut selection) = (cluster.applied(), gateway.watch_agreed());
    loop {
        if gateway.apply_revocations(&cluster.state()) {
            updated.notify_one();
        }
        loop {
            tokio::select! {
                Ok(()) = selection.changed() => break,
                notification = applied.recv() => match notification {
                    Ok(Applied::Command { touched, .. }) if !touched.contains(&Touched::Certificates) => {}
                    Ok(_) | Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => std::future::pending::<()>().await,
                },
            }
        }
    }
}
