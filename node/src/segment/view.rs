//! The replicated state as the IKE engine of one segment sees it, together with what the packet side knows.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ipsec::ike::{CookieSecrets, View};
use ipsec::policy::{Identity, Pool};
use ipsec::record::{Farewell, IkeRecord};
use ipsec::types::{ChildSpi, Millis, Segment, Spi};
use raft::state::State;
use tokio::sync::Notify;

use crate::datapath::Handle;

/// Inner addresses that proposals of this node carry and that are not in the state yet: two segments that decide at
/// the same time would else choose the same one, and one client would have to ask again.
#[derive(Clone, Debug, Default)]
pub struct Promised(Arc<Addresses>);

#[derive(Debug, Default)]
struct Addresses {
    promised: Mutex<BTreeSet<IpAddr>>,
    /// Some were given back.
    released: Notify,
}

impl Promised {
    /// `None` when another proposal has promised one of them meanwhile; then none is taken.
    pub fn take(&self, addresses: Vec<IpAddr>) -> Option<Pledge> {
        let mut promised = self.lock();
        if addresses.iter().any(|address| promised.contains(address)) {
            return None;
        }
        promised.extend(&addresses);
        drop(promised);
        Some(Pledge { promised: self.clone(), addresses })
    }

    /// Returns when none of these addresses is promised any more: the state tells who has them.
    pub async fn released(&self, addresses: &[IpAddr]) {
        loop {
            // Before the look, so that nothing is missed in between.
            let released = self.0.released.notified();
            if !addresses.iter().any(|&address| self.contains(address)) {
                return;
            }
            released.await;
        }
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.lock().contains(&address)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<IpAddr>> {
        self.0.promised.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Addresses that are promised as long as this is held: by the task of the proposal, so also its end without an outcome,
/// with an actor that is stopped, gives them back.
#[derive(Debug)]
pub struct Pledge {
    promised: Promised,
    addresses: Vec<IpAddr>,
}

impl Drop for Pledge {
    fn drop(&mut self) {
        let mut promised = self.promised.lock();
        self.addresses.iter().for_each(|address| {
            promised.remove(address);
        });
        drop(promised);
        self.promised.0.released.notify_waiters();
    }
}

pub struct SegmentView<'a> {
    pub state: Arc<State>,
    pub segment: Segment,
    pub promised: &'a Promised,
    pub worker: &'a Handle,
}

impl std::fmt::Debug for SegmentView<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SegmentView(segment {}, applied {})", self.segment, self.state.applied())
    }
}

impl View for SegmentView<'_> {
    fn record(&self, spi: Spi) -> Option<Arc<IkeRecord>> {
        self.state.record(spi).cloned()
    }

    fn farewell(&self, spi: Spi) -> Option<Arc<Farewell>> {
        self.state.farewell(spi).cloned()
    }

    fn records(&self) -> Vec<Arc<IkeRecord>> {
        self.state.records_of(self.segment).cloned().collect()
    }

    fn of_peer(&self, connection: &str, peer: &Identity) -> Vec<Arc<IkeRecord>> {
        sas_of(&self.state, connection, Some(peer)).cloned().collect()
    }

    fn of_connection(&self, connection: &str) -> Vec<Arc<IkeRecord>> {
        sas_of(&self.state, connection, None).cloned().collect()
    }

    fn ike_spi_taken(&self, spi: Spi) -> bool {
        self.state.record(spi).is_some() || self.state.farewell(spi).is_some()
    }

    fn child_spi_taken(&self, spi: ChildSpi) -> bool {
        self.state.find_child(spi).is_some()
    }

    fn is_stale_ike(&self, spi: Spi) -> bool {
        self.state.stale().has_ike(spi)
    }

    fn is_stale_child(&self, spi: ChildSpi) -> bool {
        self.state.stale().has_child(spi)
    }

    fn free_address(&self, pool: &Pool, peer: &Identity, wish: Option<IpAddr>, v4: bool) -> Option<IpAddr> {
        let networks = pool.addresses.iter().copied().filter(|network| network.address.is_ipv4() == v4);
        let busy = |address: IpAddr| self.promised.contains(address);
        self.state.leases().free_address(networks, peer, wish, self.segment, &busy)
    }

    fn cookie_secrets(&self) -> CookieSecrets {
        let cookies = self.state.cookies();
        let numbered = |version: u32, secret: &Option<crypto::Secret>| {
            secret.as_ref().map(|secret| (version as u8, secret.clone()))
        };
        CookieSecrets {
            current: numbered(cookies.version, &cookies.current),
            previous: numbered(cookies.version.wrapping_sub(1), &cookies.previous),
        }
    }

    fn last_inbound(&self, child: ChildSpi) -> Option<Millis> {
        let heard = self.worker.known_stats(child)?.heard_ms.load(Ordering::Relaxed);
        (heard != 0).then_some(Millis(heard))
    }

    fn is_newest(&self, revision: u64) -> bool {
        self.state.configuration().is_some_and(|newest| newest.revision == revision)
    }
}

/// The IKE SAs of a connection with this peer, in all segments; without one with whatever peer, which takes a look at all that
/// there are.
pub fn sas_of<'a>(
    state: &'a State,
    connection: &'a str,
    peer: Option<&Identity>,
) -> impl Iterator<Item = &'a Arc<IkeRecord>> + use<'a> {
    let of_peer = peer.map(|peer| state.records_of_peer(peer).collect::<Vec<_>>());
    let all = of_peer.is_none().then(|| state.records());
    let found = of_peer.into_iter().flatten().chain(all.into_iter().flatten());
    found.filter(move |record| record.connection == connection)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_promised_is_given_back_however_the_proposal_ends() {
        let promised = Promised::default();
        let ip = |last: u8| IpAddr::from([10, 99, 0, last]);
        let pledge = promised.take(vec![ip(1), ip(2)]).unwrap();
        assert!(promised.take(vec![ip(3), ip(2)]).is_none(), "one of them is promised");
        assert!(!promised.contains(ip(3)), "and then none is taken");
        drop(pledge);
        assert!(promised.take(vec![ip(3), ip(2)]).is_some());
        assert!(!promised.contains(ip(2)));
    }

    #[tokio::test]
    async fn who_was_slower_waits_until_it_is_given_back() {
        let promised = Promised::default();
        let ip = |last: u8| IpAddr::from([10, 99, 0, last]);
        promised.released(&[ip(1)]).await;
        let (pledge, other) = (promised.take(vec![ip(1)]).unwrap(), promised.take(vec![ip(2)]).unwrap());
        let addresses = [ip(1)];
        let mut released = std::pin::pin!(promised.released(&addresses));
        let mut waits = async || {
            let within = std::time::Duration::from_millis(20);
            tokio::time::timeout(within, released.as_mut()).await.is_err()
        };
        assert!(waits().await);
        drop(other);
        assert!(waits().await, "another one");
        drop(pledge);
        assert!(!waits().await);
    }
}
