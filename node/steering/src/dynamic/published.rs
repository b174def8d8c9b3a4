//! The networks of the tunnels that are up, for `routing.publish_table`. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use ipsec::policy::{Gateway, Network};
use ipsec::record::Phase;
use ipsec::types::Spi;
use node_config::networks::cover;
use node_datapath::destinations::ChildRoutes;
use raft_state::State;

use crate::ranges::host;

/// Empty unless the configuration has a `publish_table`.
#[derive(Debug, Default)]
pub struct Published {
    routes: ChildRoutes,
    by_sa: BTreeMap<Spi, Vec<Network>>,
    /// The number of IKE SAs with each network.
    counts: BTreeMap<Network, usize>,
}

impl Published {
    /// Visits all IKE SAs.
    pub fn of(state: &State, gateway: &Gateway) -> Published {
        let mut published = Published::default();
        if gateway.publish_table.is_some() {
            published.routes.update(gateway);
            for record in state.records() {
                published.update(state, gateway, record.spi);
            }
        }
        published
    }

    /// Follows a change of one IKE SA. Returns true if a network has come or gone.
    pub fn update(&mut self, state: &State, gateway: &Gateway, spi: Spi) -> bool {
        let now = self.networks_of(state, gateway, spi).unwrap_or_default();
        let before = self.counts.len();
        now.iter().for_each(|network| *self.counts.entry(*network).or_default() += 1);
        let most = self.counts.len();
        let old = if now.is_empty() { self.by_sa.remove(&spi) } else { self.by_sa.insert(spi, now) };
        for network in old.into_iter().flatten() {
            match self.counts.get_mut(&network) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = self.counts.remove(&network),
            }
        }
        before != most || most != self.counts.len()
    }

    pub(super) fn networks(&self) -> impl Iterator<Item = Network> {
        self.counts.keys().copied()
    }

    /// A lease stands for its pool's network. Link addresses are left out, and so is the peer's outer address, whose
    /// route would attract the ESP packets.
    fn networks_of(&self, state: &State, gateway: &Gateway, spi: Spi) -> Option<Vec<Network>> {
        gateway.publish_table?;
        let record = state.record(spi).filter(|record| !matches!(record.phase, Phase::Closing { .. }))?;
        let connection = gateway.connection(&record.connection)?;
        let within = |inner: &Network, outer: &Network| outer.prefix <= inner.prefix && outer.overlaps(inner);
        let is_published = |network: &Network| {
            let mut links = connection.children.iter().filter_map(|child| child.link.as_deref());
            *network != host(record.path.peer.ip().to_canonical())
                && !links.any(|it| within(network, &it.network) || *network == host(it.remote))
        };
        let widened = |network: Network| {
            let mut pools = gateway.pools_of(connection).flat_map(|pool| &pool.addresses);
            pools.find(|pool| within(&network, pool)).copied().unwrap_or(network)
        };
        let destinations = self.routes.destinations(state, spi);
        let networks =
            destinations.iter().filter_map(|it| cover(it.selector.start, it.selector.end)).flatten();
        Some(Vec::from_iter(networks.filter(is_published).map(widened).collect::<BTreeSet<_>>()))
    }
}
