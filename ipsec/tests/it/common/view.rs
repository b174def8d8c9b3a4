//! The engine's view of a `Lab`.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crypto::Secret;
use ipsec::ike::{CookieSecrets, LogLoad, NodeAddress, Quotas, View};
use ipsec::policy::GatewayId;
use ipsec::policy::*;
use ipsec::record::{IkeRecord, Tombstone};
use ipsec::throttle::Throttle;
use ipsec::types::*;

/// What the view reports about the nodes and about `pontoon redirect`.
#[derive(Default)]
pub struct Cluster {
    pub nodes: Vec<NodeAddress>,
    pub behind_nat: bool,
    pub is_unfit: bool,
    pub has_few_free_addresses: bool,
    pub is_before_version_3: bool,
    pub is_before_version_5: bool,
    pub configured_at: Option<Millis>,
    pub throttle: Throttle,
    pub quotas: Quotas,
    /// The number of records that the engine has got by their peer's identity.
    pub records_of_peers: Cell<usize>,
    pub redirect: Option<GatewayId>,
    /// The routes that another connection has learned.
    pub learned: Vec<Network>,
}

impl Cluster {
    pub fn children_max(&self) -> usize {
        ipsec::limits::children_with_rekeys_max(if self.is_before_version_5 { 4 } else { 5 })
    }
}

#[derive(Default)]
pub struct Stale {
    pub ike: BTreeSet<Spi>,
    pub children: BTreeSet<ChildSpi>,
    /// The IKE SAs with a request since the discontinuity.
    pub requested: BTreeSet<Spi>,
}

pub(super) struct LabView<'a> {
    pub records: &'a BTreeMap<Spi, Arc<IkeRecord>>,
    pub tombstones: &'a BTreeMap<Spi, Arc<Tombstone>>,
    pub log_load: LogLoad,
    pub last_inbound: &'a HashMap<ChildSpi, Millis>,
    pub last_outbound: &'a HashMap<ChildSpi, Millis>,
    pub stale: &'a Stale,
    pub users: &'a [ManagedUser],
    pub cluster: &'a Cluster,
}

pub fn logins(records: &BTreeMap<Spi, Arc<IkeRecord>>, of: &IkeRecord) -> u32 {
    let counts = |it: &&Arc<IkeRecord>| {
        it.is_login() && (&it.connection, &it.peer_id) == (&of.connection, &of.peer_id)
    };
    records.values().filter(counts).count() as u32
}

impl LabView<'_> {
    fn all_of_peer(&self, connection: &str, peer: &Identity) -> Vec<Arc<IkeRecord>> {
        let same = |record: &&Arc<IkeRecord>| record.connection == connection && record.peer_id.is_same(peer);
        self.records.values().filter(same).cloned().collect()
    }

    fn counted(&self, sas: Vec<Arc<IkeRecord>>) -> Vec<Arc<IkeRecord>> {
        self.cluster.records_of_peers.update(|count| count + sas.len());
        sas
    }
}

impl View for LabView<'_> {
    fn record(&self, spi: Spi) -> Option<Arc<IkeRecord>> {
        self.records.get(&spi).cloned()
    }
    fn tombstone(&self, spi: Spi) -> Option<Arc<Tombstone>> {
        self.tombstones.get(&spi).cloned()
    }
    fn records(&self) -> Vec<Arc<IkeRecord>> {
        self.records.values().cloned().collect()
    }
    fn of_peer(&self, connection: &str, peer: &Identity) -> Vec<Arc<IkeRecord>> {
        self.counted(self.all_of_peer(connection, peer))
    }
    fn some_of_peer(
        &self,
        record: &IkeRecord,
        endpoint: Option<SocketAddr>,
        max: usize,
    ) -> Vec<Arc<IkeRecord>> {
        let mut sas = self.all_of_peer(&record.connection, &record.peer_id);
        sas.retain(|it| endpoint.is_none_or(|endpoint| it.has_peer_at(endpoint)));
        sas.sort_by_key(|it| it.spi < record.spi);
        sas.truncate(max);
        self.counted(sas)
    }
    fn logins(&self, record: &IkeRecord) -> u32 {
        logins(self.records, record)
    }
    fn can_require_logins(&self) -> bool {
        true
    }
    fn of_connection(&self, connection: &str) -> Vec<Arc<IkeRecord>> {
        self.records.values().filter(|record| record.connection == connection).cloned().collect()
    }
    fn ike_spi_taken(&self, spi: Spi) -> bool {
        self.records.contains_key(&spi) || self.tombstones.contains_key(&spi)
    }
    fn ike_of(&self, child: ChildSpi) -> Option<Spi> {
        self.records.values().find(|record| record.child(child).is_some()).map(|record| record.spi)
    }
    fn child_spi_taken(&self, spi: ChildSpi) -> bool {
        self.ike_of(spi).is_some()
    }
    fn is_stale_ike(&self, spi: Spi) -> bool {
        self.stale.ike.contains(&spi)
    }
    fn is_stale_child(&self, spi: ChildSpi) -> bool {
        self.stale.children.contains(&spi)
    }
    fn has_requested_since_discontinuity(&self, spi: Spi) -> bool {
        self.stale.requested.contains(&spi)
    }
    fn free_address(&self, pool: &Pool, _: &Identity, requested: Option<IpAddr>, v4: bool) -> Option<IpAddr> {
        let accepted: BTreeSet<IpAddr> =
            self.records.values().flat_map(|record| record.inner_addresses.clone()).collect();
        let network = pool.addresses.iter().find(|network| network.address.is_ipv4() == v4)?;
        // The default pools are limited to six addresses, so that a test can fill them.
        let all = (1..=if network.prefix < 24 { 250 } else { 6u8 }).map(|host| match network.address {
            IpAddr::V4(ip) => IpAddr::from((u32::from(ip) + u32::from(host)).to_be_bytes()),
            IpAddr::V6(ip) => IpAddr::from((u128::from(ip) + u128::from(host)).to_be_bytes()),
        });
        requested.into_iter().chain(all).find(|ip| network.contains(*ip) && !accepted.contains(ip))
    }
    fn holder(&self, address: IpAddr) -> Option<Arc<IkeRecord>> {
        self.records.values().find(|record| record.inner_addresses.contains(&address)).cloned()
    }
    fn user(&self, name: &UserName) -> Option<&ManagedUser> {
        self.users.iter().find(|user| user.name == *name)
    }
    fn users_of(&self, record: &IkeRecord) -> Vec<&ManagedUser> {
        Vec::from_iter(record.managed_user().and_then(|name| self.user(&name)))
    }
    fn node_addresses(&self) -> Vec<NodeAddress> {
        self.cluster.nodes.clone()
    }
    fn configured_at(&self) -> Option<Millis> {
        self.cluster.configured_at
    }
    fn has_few_free_addresses(&self, _: IpAddr) -> bool {
        self.cluster.has_few_free_addresses
    }
    fn is_unfit(&self) -> bool {
        self.cluster.is_unfit
    }
    fn supports_address_updates(&self) -> bool {
        !self.cluster.is_before_version_3
    }
    fn children_max(&self) -> usize {
        self.cluster.children_max()
    }
    fn is_learned_elsewhere(&self, address: IpAddr, _: &str) -> bool {
        self.cluster.learned.iter().any(|network| network.contains(address))
    }
    fn forces_encapsulation(&self) -> bool {
        self.cluster.behind_nat
    }
    fn redirect_of(&self, _: Option<&IkeRecord>) -> Option<GatewayId> {
        self.cluster.redirect.clone()
    }
    fn cookie_secrets(&self) -> CookieSecrets {
        CookieSecrets { current: Some((1, Secret::from(vec![7; 32]))), previous: None }
    }
    fn throttle(&self) -> Option<&Throttle> {
        Some(&self.cluster.throttle)
    }
    fn quotas(&self) -> Option<&Quotas> {
        Some(&self.cluster.quotas)
    }
    fn log_load(&self) -> LogLoad {
        self.log_load
    }
    fn last_outbound(&self, child: ChildSpi) -> Option<Millis> {
        self.last_outbound.get(&child).copied()
    }
    fn last_inbound(&self, child: ChildSpi) -> Option<Millis> {
        self.last_inbound.get(&child).copied()
    }
}
