//! Keeps the routes that depend on the log current: those to the outer addresses of connected peers with a `dynamic`
//! selector, those to leases outside the networks of the pools, and the bypass to the members (`steering::bypass`).
//! Tells other nodes how far it has come (`segment::peer_routes`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipsec::policy::Gateway;
use ipsec::types::Spi;
use node_config::active::conflicts;
use node_steering::RouteManager;
use raft::Applied;
use raft::state::{State, Touched};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, watch};

use super::steering::SteeringContext;
use crate::cluster::method;
use crate::proto::RoutedIndex;
use crate::segment::peer_routes::{ROUTE_TIMEOUT, destinations};

pub async fn run(routes: &Mutex<RouteManager>, context: &SteeringContext) -> ! {
    let cluster = context.member.wait().await;
    let (mut applied, mut enforced) = (cluster.applied(), context.gateway.enforced());
    let (progress, routed) = watch::channel(0);
    context.rpc.register(method::ROUTED, move |_, wanted: RoutedIndex| {
        let mut routed = routed.clone();
        async move {
            // After a timeout the response has the index that was reached.
            let _ =
                tokio::time::timeout(ROUTE_TIMEOUT, routed.wait_for(|index| *index >= wanted.index)).await;
            RoutedIndex { index: *routed.borrow() }
        }
    });
    let (mut peers, mut members) = (Peers::default(), Vec::new());
    enforced.mark_changed();
    loop {
        let first = tokio::select! {
            biased;
            Ok(()) = enforced.changed() => None,
            notification = applied.recv() => match notification {
                Err(RecvError::Closed) => std::future::pending().await,
                notification => notification.ok(),
            },
        };
        // `None` stands for a new configuration or for lost notifications.
        let queued: Vec<Option<Applied>> = (0..applied.len()).map(|_| applied.try_recv().ok()).collect();
        let (state, gateway) = (cluster.state(), context.gateway.load().clone());
        let (mut changed, mut is_complete, mut index) = (false, true, 0);
        for notification in [first].into_iter().chain(queued) {
            let Some(Applied::Command { touched, index: at, .. }) = notification else {
                is_complete = false;
                continue;
            };
            index = at;
            for touched in touched.iter() {
                match touched {
                    Touched::Ike(spi) => changed |= peers.update(&state, &gateway, *spi),
                    Touched::Members => changed |= member_addresses(&state) != members,
                    _ => {}
                }
            }
        }
        if !is_complete {
            (peers, index) = (Peers::of(&state, &gateway), state.applied());
        }
        if changed || !is_complete {
            members = member_addresses(&state);
            // Without a configuration the peers are unknown, and the blackholes of an earlier process stay.
            let addresses = (gateway.revision > 0).then(|| peers.all());
            let mut routes = routes.lock().await;
            // A revision that has come into force meanwhile may route other addresses.
            if enforced.has_changed().is_ok_and(|has_changed| has_changed) {
                continue;
            }
            routes.set_peers(members.clone(), addresses).await;
        }
        progress.send_modify(|reached| *reached = index.max(*reached));
    }
}

/// Returns the `advertise` addresses of all members.
pub fn member_addresses(state: &State) -> Vec<IpAddr> {
    conflicts::members(state).into_iter().map(|(_, ip)| ip).collect()
}

/// Returns the addresses that `gateway` routes for the IKE SAs of `state`.
pub fn peer_addresses(state: &State, gateway: &Gateway) -> BTreeSet<IpAddr> {
    Peers::of(state, gateway).all()
}

/// The addresses that are routed while their IKE SAs exist.
#[derive(Default)]
struct Peers {
    connections: BTreeSet<String>,
    addresses: BTreeMap<Spi, Vec<IpAddr>>,
}

impl Peers {
    fn of(state: &State, gateway: &Gateway) -> Peers {
        let connections = gateway
            .connections
            .iter()
            .filter(|it| it.routes_unknown_peers(gateway.dialect) || gateway.has_unbounded_pool(it));
        let mut peers =
            Peers { connections: connections.map(|it| it.name.clone()).collect(), ..Peers::default() };
        if !peers.connections.is_empty() {
            for record in state.records() {
                peers.update(state, gateway, record.spi);
            }
        }
        peers
    }

    fn all(&self) -> BTreeSet<IpAddr> {
        self.addresses.values().flatten().copied().collect()
    }

    /// Returns true if the addresses of the IKE SA have changed.
    fn update(&mut self, state: &State, gateway: &Gateway, spi: Spi) -> bool {
        let record = state.record(spi).filter(|record| self.connections.contains(&record.connection));
        match record.map(|record| destinations(gateway, record)).filter(|all| !all.is_empty()) {
            Some(all) => self.addresses.insert(spi, all.clone()) != Some(all),
            None => self.addresses.remove(&spi).is_some(),
        }
    }
}
