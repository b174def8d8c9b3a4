//! Follows the replicated state: the revocations of `pontoon pki revoke`, and the CAs on which tunnels depend.

use std::sync::Arc;

use node_config::active::CurrentGateway;
use raft::state::Touched;
use raft::{Applied, Cluster};
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;

/// Puts each committed revocation into force, and notifies `updated`. Runs until the process exits.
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

/// Keeps `CrlCache::is_in_use` current. Runs until the process exits.
pub(super) async fn follow_cas_in_use(cluster: Cluster, gateway: CurrentGateway) {
    let mut ticker = crate::runtime::aligned_ticker(super::TICK);
    loop {
        ticker.tick().await;
        // While the log is replayed, the state lacks tunnels.
        if cluster.is_started() {
            gateway.crl_cache().set_cas_in_use(cluster.state().sas().issuers().collect());
        }
    }
}
