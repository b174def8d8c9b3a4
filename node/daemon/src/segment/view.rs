//! The IKE engine's view of one segment: the replicated state, plus datapath statistics.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ipsec::ike::{CookieSecrets, LogLoad, NodeAddress, Quotas, View};
use ipsec::policy::{Dialect, GatewayId, Identity, ManagedUser, Pool, UserName};
use ipsec::record::{IkeRecord, Tombstone};
use ipsec::throttle::Throttle;
use ipsec::types::{ChildSpi, Millis, Segment, Spi};
use node_datapath::DatapathHandle;
use node_observe::usage::UsageMeter;
use parking_lot::{Mutex, MutexGuard};
use raft::state::State;
use tokio::sync::Notify;

use super::{NodeContext, own_addresses};
use crate::cluster::time::ClusterClock;
use crate::failover::monitor::PeerMonitor;

/// Inner addresses in this node's pending proposals. Without this reservation, two segments deciding concurrently could
/// choose the same address, and one client would have to retry.
#[derive(Clone, Debug, Default)]
pub struct AddressReservations(Arc<Addresses>);

#[derive(Debug, Default)]
struct Addresses {
    reserved: Mutex<BTreeSet<IpAddr>>,
    /// Notified when addresses are released.
    released: Notify,
}

impl AddressReservations {
    /// Reserves all of `addresses`. Returns `None`, and reserves nothing, if another proposal holds any of them.
    pub fn reserve(&self, addresses: Vec<IpAddr>) -> Option<AddressReservation> {
        let mut reserved = self.lock();
        if addresses.iter().any(|address| reserved.contains(address)) {
            return None;
        }
        reserved.extend(&addresses);
        drop(reserved);
        Some(AddressReservation { reservations: self.clone(), addresses })
    }

    /// Waits until none of `addresses` is reserved. The replicated state then shows their holders.
    pub async fn released(&self, addresses: &[IpAddr]) {
        loop {
            // Register before checking, so that no release is missed.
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
        self.0.reserved.lock()
    }
}

/// Keeps addresses reserved until dropped. The proposal's task holds it, so they are also released if the task is
/// aborted with its actor.
#[derive(Debug)]
pub struct AddressReservation {
    reservations: AddressReservations,
    addresses: Vec<IpAddr>,
}

impl Drop for AddressReservation {
    fn drop(&mut self) {
        let mut reserved = self.reservations.lock();
        self.addresses.iter().for_each(|address| {
            reserved.remove(address);
        });
        drop(reserved);
        self.reservations.0.released.notify_waiters();
    }
}

pub struct SegmentView<'a> {
    pub state: Arc<State>,
    pub segment: Segment,
    pub reservations: &'a AddressReservations,
    /// The inbound SPIs that outstanding requests offer, by IKE SA. The state indexes them only after the response.
    pub requested: &'a HashMap<Spi, ChildSpi>,
    pub worker: &'a DatapathHandle,
    pub is_congested: bool,
    pub throttle: Option<&'a Throttle>,
    pub quotas: Option<&'a Quotas>,
    pub monitor: Option<&'a PeerMonitor>,
    pub clock: Option<&'a ClusterClock>,
    pub usage: Option<&'a UsageMeter>,
    /// Only with `steering = "own"`.
    pub own: Option<&'a NodeContext>,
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

    fn tombstone(&self, spi: Spi) -> Option<Arc<Tombstone>> {
        self.state.tombstone(spi).cloned()
    }

    fn records(&self) -> Vec<Arc<IkeRecord>> {
        self.state.records_of(self.segment).cloned().collect()
    }

    fn ike_of(&self, child: ChildSpi) -> Option<Spi> {
        self.state.sas().ike_of(child)
    }

    fn of_peer(&self, connection: &str, peer: &Identity) -> Vec<Arc<IkeRecord>> {
        sas_of(&self.state, connection, Some(peer)).cloned().collect()
    }

    fn some_of_peer(
        &self,
        record: &IkeRecord,
        endpoint: Option<SocketAddr>,
        max: usize,
    ) -> Vec<Arc<IkeRecord>> {
        let sas = self.state.sas().of_peer_from(&record.peer_id, endpoint, record.spi);
        sas.filter(|it| it.connection == record.connection).take(max).cloned().collect()
    }

    fn logins(&self, record: &IkeRecord) -> u32 {
        self.state.sas().logins(record)
    }

    fn can_require_logins(&self) -> bool {
        self.state.can_require_logins()
    }

    fn of_connection(&self, connection: &str) -> Vec<Arc<IkeRecord>> {
        sas_of(&self.state, connection, None).cloned().collect()
    }

    fn ike_spi_taken(&self, spi: Spi) -> bool {
        self.state.record(spi).is_some() || self.state.tombstone(spi).is_some()
    }

    fn child_spi_taken(&self, spi: ChildSpi) -> bool {
        self.state.find_child(spi).is_some() || self.requested.values().any(|&requested| requested == spi)
    }

    fn is_stale_ike(&self, spi: Spi) -> bool {
        self.state.stale().has_ike(spi)
    }

    fn is_stale_child(&self, spi: ChildSpi) -> bool {
        self.state.stale().has_child(spi)
    }

    fn has_requested_since_discontinuity(&self, spi: Spi) -> bool {
        self.state.stale().has_requested(spi)
    }

    fn free_address(
        &self,
        pool: &Pool,
        peer: &Identity,
        requested: Option<IpAddr>,
        v4: bool,
    ) -> Option<IpAddr> {
        let users = self.state.users();
        let busy = |address: IpAddr| users.is_fixed(address) || self.reservations.contains(address);
        self.state.leases().free_address(pool.leasable(v4), peer, requested, self.segment, &busy)
    }

    fn has_few_free_addresses(&self, address: IpAddr) -> bool {
        self.usage.is_some_and(|usage| usage.has_few_free_addresses(address))
    }

    fn holder(&self, address: IpAddr) -> Option<Arc<IkeRecord>> {
        self.record(self.state.leases().holder(address)?)
    }

    fn user(&self, name: &UserName) -> Option<&ManagedUser> {
        self.state.users().get(name)
    }

    fn users_of(&self, record: &IkeRecord) -> Vec<&ManagedUser> {
        self.state.users_of(record)
    }

    fn redirect_of(&self, record: Option<&IkeRecord>) -> Option<GatewayId> {
        self.state.redirects().rule_for(record).map(|rule| rule.to.clone())
    }

    fn was_active(&self, child: ChildSpi) -> bool {
        self.own.is_some_and(|node| node.checkpoints.is_active(child))
    }

    fn is_learned_elsewhere(&self, address: IpAddr, connection: &str) -> bool {
        self.state.learned().routes_elsewhere(address, connection)
    }

    fn node_addresses(&self) -> Vec<NodeAddress> {
        self.own.map(|node| own_addresses::list(&self.state, &node.monitor)).unwrap_or_default()
    }

    fn is_unfit(&self) -> bool {
        self.monitor.is_some_and(PeerMonitor::is_unfit)
    }

    fn supports_address_updates(&self) -> bool {
        self.state.cluster().is_some_and(|it| Dialect::of_cluster_version(it.version) >= Dialect::V3)
    }

    fn children_max(&self) -> usize {
        self.state.sizes().children_max
    }

    fn certificate_time(&self) -> Option<Millis> {
        self.clock.map(ClusterClock::certificate_time)
    }

    /// A tunnel can move to a node behind a NAT, even to one that joins later.
    fn forces_encapsulation(&self) -> bool {
        self.own.is_some()
    }

    fn cookie_secrets(&self) -> CookieSecrets {
        cookie_secrets(&self.state)
    }

    fn last_inbound(&self, child: ChildSpi) -> Option<Millis> {
        let last_ms = self.worker.known_stats(child)?.last_inbound_ms.load(Ordering::Relaxed);
        (last_ms != 0).then_some(Millis(last_ms))
    }

    fn throttle(&self) -> Option<&Throttle> {
        self.throttle
    }

    fn quotas(&self) -> Option<&Quotas> {
        self.quotas
    }

    fn last_outbound(&self, child: ChildSpi) -> Option<Millis> {
        let last_ms = self.worker.known_stats(child)?.last_outbound_ms.load(Ordering::Relaxed);
        (last_ms != 0).then_some(Millis(last_ms))
    }

    fn log_load(&self) -> LogLoad {
        match (self.state.supports_batches(), self.is_congested) {
            (false, _) => LogLoad::Unbatched,
            (true, false) => LogLoad::Batched,
            (true, true) => LogLoad::Congested,
        }
    }

    fn configured_at(&self) -> Option<Millis> {
        self.state.configuration().map(|newest| newest.at)
    }

    fn is_newest(&self, revision: u64) -> bool {
        self.state.configuration().is_some_and(|newest| newest.revision == revision)
    }
}

/// Returns the cluster's cookie secrets as the engine takes them.
pub fn cookie_secrets(state: &State) -> CookieSecrets {
    let cookies = state.cookies();
    let numbered = |version: u32, secret: &Option<crypto::Secret>| {
        secret.as_ref().map(|secret| (version as u8, secret.clone()))
    };
    CookieSecrets {
        current: numbered(cookies.version, &cookies.current),
        previous: numbered(cookies.version.wrapping_sub(1), &cookies.previous),
    }
}

/// Returns the IKE SAs of a connection with `peer`, in all segments. With `None`, matches any peer.
pub fn sas_of<'a>(
    state: &'a State,
    connection: &'a str,
    peer: Option<&Identity>,
) -> impl Iterator<Item = &'a Arc<IkeRecord>> + use<'a> {
    let spis = peer.map(|peer| state.records_of_peer(peer).map(|record| record.spi).collect::<Vec<_>>());
    let of_any = spis.is_none().then(|| state.sas().of_connection(connection));
    let of_peer = spis.into_iter().flatten().filter_map(|spi| state.record(spi));
    of_peer.filter(move |record| record.connection == connection).chain(of_any.into_iter().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_is_atomic_and_released_on_drop() {
        let reserved = AddressReservations::default();
        let ip = |last: u8| IpAddr::from([10, 99, 0, last]);
        let reservation = reserved.reserve(vec![ip(1), ip(2)]).unwrap();
        assert!(reserved.reserve(vec![ip(3), ip(2)]).is_none(), "one address is already reserved");
        assert!(!reserved.contains(ip(3)), "a failed reservation holds nothing");
        drop(reservation);
        assert!(reserved.reserve(vec![ip(3), ip(2)]).is_some());
        assert!(!reserved.contains(ip(2)));
    }

    #[tokio::test]
    async fn released_waits_for_the_requested_addresses() {
        let reserved = AddressReservations::default();
        let ip = |last: u8| IpAddr::from([10, 99, 0, last]);
        reserved.released(&[ip(1)]).await;
        let (reservation, other) =
            (reserved.reserve(vec![ip(1)]).unwrap(), reserved.reserve(vec![ip(2)]).unwrap());
        let addresses = [ip(1)];
        let mut released = std::pin::pin!(reserved.released(&addresses));
        let mut waits = async || {
            let within = std::time::Duration::from_millis(20);
            tokio::time::timeout(within, released.as_mut()).await.is_err()
        };
        assert!(waits().await);
        drop(other);
        assert!(waits().await, "an unrelated address was released");
        drop(reservation);
        assert!(!waits().await);
    }
}
