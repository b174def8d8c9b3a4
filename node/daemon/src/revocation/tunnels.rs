//! Has the tunnels checked again when a certificate may have been revoked, also by `pontoon pki revoke`.

use std::sync::Arc;
use std::time::Duration;

use ipsec::types::Segment;
use node_config::active::CurrentGateway;
use raft::state::Touched;
use raft::{Applied, Cluster};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, oneshot};

use crate::segment::Message;
use crate::segment::mailboxes::Mailboxes;

/// Interval at which the segments recheck the peer certificates that are due. A new CRL or configuration starts a check
/// at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Pause between two segments. With `ipsec::limits::TERMINATE_BATCH_MAX`, it bounds a large CRL's impact on traffic.
const CHECK_PAUSE: Duration = Duration::from_millis(10);

/// Puts each committed revocation into force, and notifies `updated`. Runs until the process exits.
pub(super) async fn follow_records(cluster: Cluster, gateway: CurrentGateway, updated: Arc<Notify>) {
    // A revision that was being compiled during a revocation lacks it.
    let (mut applied, mut selection) = (cluster.applied(), gateway.watch_agreed());
    loop {
        gateway.apply_revocations(&cluster.state());
        updated.notify_one();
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

/// Requests each locally served segment in turn to recheck the certificates that are due.
pub(super) async fn recheck_certificates(routes: Mailboxes, gateway: CurrentGateway, updated: Arc<Notify>) {
    let mut enforced = gateway.enforced();
    loop {
        let mut more = gateway.load().connections.iter().any(|it| it.remote_auth.trust_store().is_some());
        while more {
            more = false;
            for mailbox in Segment::all().filter_map(|segment| routes.get(segment)) {
                let (answer, left) = oneshot::channel();
                mailbox.send(Message::CheckCertificates(answer)).await;
                // If the segment has moved, its new owner checks it.
                more |= left.await.unwrap_or(false);
                tokio::time::sleep(CHECK_PAUSE).await;
            }
        }
        tokio::select! {
            () = updated.notified() => {}
            Ok(()) = enforced.changed() => {}
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
}
