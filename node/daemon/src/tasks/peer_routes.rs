//! Tracks the addresses that are routed only while an IKE SA exists: the outer addresses of connected peers with a
//! `dynamic` selector, and leases outside the networks of the pools. `routes` installs them, and other nodes wait for
//! that (`segment::peer_routes`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipsec::policy::Gateway;
use ipsec::types::Spi;
use raft::state::State;
use tokio::sync::watch;

use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::proto::RoutedIndex;
use crate::segment::peer_routes::{ROUTE_TIMEOUT, destinations};

/// Answers the other nodes with the value of the result: the log index up to which the addresses are routed.
pub fn serve_progress(rpc: &Rpc) -> watch::Sender<u64> {
    let (progress, routed) = watch::channel(0);
    rpc.register(method::ROUTED, move |_, wanted: RoutedIndex| {
        let mut routed = routed.clone();
        async move {
            // After a timeout the response has the index that was reached.
            let _ =
                tokio::time::timeout(ROUTE_TIMEOUT, routed.wait_for(|index| *index >= wanted.index)).await;
            RoutedIndex { index: *routed.borrow() }
        }
    });
    progress
}

/// The addresses that any of some revisions routes for the IKE SAs.
#[derive(Default)]
pub struct Peers {
    revisions: Vec<Arc<Gateway>>,
    /// The connections that can have such addresses.
    connections: BTreeSet<String>,
    addresses: BTreeMap<Spi, Vec<IpAddr>>,
}

impl Peers {
    pub fn of(state: &State, revisions: Vec<Arc<Gateway>>) -> Peers {
        let mut connections = BTreeSet::new();
        for gateway in &revisions {
            let all = gateway.connections.iter();
            let routed =
                all.filter(|it| it.routes_unknown_peers(gateway.dialect) || gateway.has_unbounded_pool(it));
            connections.extend(routed.map(|it| it.name.clone()));
        }
        let mut peers = Peers { revisions, connections, addresses: BTreeMap::new() };
        peers.reread(state);
        peers
    }

    pub fn is_for(&self, revisions: &[Arc<Gateway>]) -> bool {
        self.revisions.iter().map(|it| it.revision).eq(revisions.iter().map(|it| it.revision))
    }

    pub fn all(&self) -> BTreeSet<IpAddr> {
        self.addresses.values().flatten().copied().collect()
    }

    /// Visits all IKE SAs, if a connection can have such addresses.
    pub fn reread(&mut self, state: &State) {
        self.addresses.clear();
        if !self.connections.is_empty() {
            for record in state.records() {
                self.update(state, record.spi);
            }
        }
    }

    /// Returns true if the addresses of the IKE SA have changed.
    pub fn update(&mut self, state: &State, spi: Spi) -> bool {
        let record = state.record(spi).filter(|record| self.connections.contains(&record.connection));
        let of_record = record
            .map(|record| Vec::from_iter(self.revisions.iter().flat_map(|it| destinations(it, record))));
        match of_record.filter(|all| !all.is_empty()) {
            Some(all) => self.addresses.insert(spi, all.clone()) != Some(all),
            None => self.addresses.remove(&spi).is_some(),
        }
    }
}
