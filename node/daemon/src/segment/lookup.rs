//! Looks up a peer's DNS name for the IKE engine, with the system's resolver.

use std::net::{IpAddr, ToSocketAddrs};
use std::sync::Arc;

use ipsec::policy::PeerName;
use tokio::sync::{Semaphore, oneshot};

/// Looks up the target of a redirect in the background. The engine's loop limit bounds these lookups.
pub(super) fn start(name: PeerName) {
    raft::task::spawn(refresh(vec![name], Arc::new(Semaphore::new(1))));
}

/// Looks one name up and stores the result in all its uses. After a failure the name has no address.
pub async fn refresh(uses: Vec<PeerName>, limit: Arc<Semaphore>) {
    let (Some(first), Ok(permit)) = (uses.first(), limit.acquire_owned().await) else { return };
    let tickets: Vec<u64> = uses.iter().map(PeerName::begin_lookup).collect();
    let (name, before) = (first.as_str(), first.addresses());
    let (sender, result) = oneshot::channel();
    let host = name.to_owned();
    // getaddrinfo cannot be cancelled. On a thread of its own, it does not delay the shutdown of the runtime.
    let thread = std::thread::Builder::new().name("resolver".into()).spawn(move || {
        // The revision may have been replaced meanwhile.
        let _ = sender.send((host.as_str(), 0).to_socket_addrs());
        drop(permit);
    });
    let found = match thread {
        Ok(_) => result.await.unwrap_or_else(|closed| Err(std::io::Error::other(closed))),
        Err(error) => Err(error),
    };
    let mut addresses: Vec<IpAddr> = match found {
        Ok(found) => found.map(|address| address.ip().to_canonical()).collect(),
        Err(error) => {
            if first.is_pending() || !before.is_empty() {
                tracing::warn!(name, %error, "cannot resolve remote.address");
            }
            Vec::new()
        }
    };
    // Servers rotate their records. In a fixed order, consecutive attempts try every address.
    addresses.sort_unstable();
    addresses.dedup();
    if addresses != before && !addresses.is_empty() {
        tracing::info!(name, ?addresses, "resolved remote.address");
    }
    for (name, ticket) in uses.iter().zip(tickets) {
        name.finish_lookup(ticket, addresses.clone());
    }
}
