//! Routes for the networks behind tunnels: into the TUN while the node runs, and to a blackhole otherwise.
//!
//! ```text
//!   10.99.0.0/16  dev TUN    metric 50          vanishes with the process
//!                 blackhole  metric 4000000     stays, as does the nftables guard
//! ```
//!
//! A route into the TUN names an address of this node within `local_ts` as the source of the node's own packets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem::replace;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use ipsec::policy::Network;
use node_config::networks::masked;
use node_datapath::transit::TunnelRoutes;
use node_io::netlink::{Address, Netlink, NetlinkError, ROUTE_PROTOCOL, Route, RouteEntry, Via};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::bypass::Bypass;
use super::guard::{Guard, Policy};
use super::published::PublishedPorts;
use super::quotes::Quotes;
use super::ranges::{Ranges, host};
use super::route_plan::RoutePlan;
use super::saved_guard::{SavedGuard, has_member};
use super::source_check::{ForgedSource, SourceCheck};
use super::source_guard::{SourceGuard, Sources};
use super::{Config, SteeringError, default_route, log_cleanup_error, sysctl};

/// Routes into the TUN take precedence over the blackholes. An administrator's route without a metric overrides both.
pub const METRIC_OPEN: u32 = 50;
pub const METRIC_BLACKHOLE: u32 = 4_000_000;

/// The route protocol of earlier versions. Calico uses it too, so only a blackhole with `METRIC_BLACKHOLE` is pontoon's.
const LEGACY_PROTOCOL: u8 = 80;

/// Requests that are sent before their acknowledgements are read. These must fit the socket's receive buffer.
const BATCH_MAX: usize = 30;

/// The longest wait for the saved guard to reach the disk.
const SAVE_WAIT: Duration = Duration::from_secs(1);

/// The routes and the guard of this node.
#[derive(Debug)]
pub struct RouteManager {
    netlink: Netlink,
    config: Config,
    guard: Guard,
    source_check: SourceCheck,
    source_guard: SourceGuard,
    /// The cluster has version 5, so that packets are dropped whichever version has applied the configuration.
    drops_forged_sources: bool,
    /// The directory of the saved guard, and the content of that file if it is known.
    data_dir: Option<PathBuf>,
    saved: Option<SavedGuard>,
    /// A write of that file that has not ended.
    saving: Option<JoinHandle<io::Result<SavedGuard>>>,
    networks: Vec<Network>,
    /// Whether they or a default route include IPv4, and IPv6.
    families: [bool; 2],
    /// The first peer that needed IPv6 forwarding without a routed network, and whether that was on afterwards.
    first_ipv6_peer: Option<(IpAddr, bool)>,
    source: Source,
    plan: RoutePlan,
    /// The `advertise` addresses of the members.
    members: Vec<IpAddr>,
    /// The outer addresses of connected peers that are routed into their tunnels; `None` while they are unknown.
    peers: Option<BTreeSet<IpAddr>>,
    /// What the rules and the other tables provide since the last reconciliation.
    bypass: Bypass,
    tunnel_routes: watch::Sender<TunnelRoutes>,
}

/// The origin of `RouteManager::networks`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Unknown,
    /// The blackholes and guard of an earlier process. These networks stay blocked, and are not routed into the TUN.
    Inherited,
    Configured,
}

/// The result of one reconciliation with the kernel.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// Number of missing routes that were added.
    pub(super) added: usize,
    /// Routes that could not be added or removed.
    pub(super) errors: Vec<NetlinkError>,
    /// Why the guard is not in place, or would not be after a boot.
    pub(super) guard: Option<io::Error>,
    /// Routes of other programs that divert traffic from a tunnel.
    pub(super) conflicts: Vec<Route>,
    /// Routes that take packets of a default route into a tunnel to a router on the outside.
    pub(super) leaks: Vec<Route>,
}

impl RouteManager {
    pub(super) fn new(netlink: Netlink, config: Config) -> RouteManager {
        RouteManager {
            netlink,
            guard: Guard::new(&config.tun),
            source_check: SourceCheck::default(),
            source_guard: SourceGuard::default(),
            drops_forged_sources: false,
            config,
            data_dir: None,
            saved: None,
            saving: None,
            networks: Vec::new(),
            families: [false; 2],
            first_ipv6_peer: None,
            source: Source::Unknown,
            plan: RoutePlan::default(),
            members: Vec::new(),
            peers: None,
            bypass: Bypass::default(),
            tunnel_routes: watch::Sender::default(),
        }
    }

    /// Keeps a `SavedGuard` in `data_dir`. Its networks stay blocked until the first `set`.
    pub fn persist_in(&mut self, data_dir: &Path) {
        self.data_dir = Some(data_dir.to_owned());
        match SavedGuard::read(data_dir) {
            Ok(saved) => self.saved = saved,
            Err(error) => tracing::warn!(%error, "ignoring the saved guard"),
        }
    }

    /// Routes these networks (pools and peers' networks) into the TUN, with blackholes for when the TUN is gone.
    /// Removes pontoon's routes to other networks, including those left by an earlier process. Conflicts with the
    /// host's addresses are not checked here: `node_config::active` selects a revision without them.
    ///
    /// Succeeds once no packet to them can leave in cleartext. With the guard in place, a route that the kernel rejects
    /// is not an error here: the reconciler retries and reports it. After an error the previous networks stay in
    /// effect.
    pub async fn set(&mut self, networks: &[Network]) -> Result<(), SteeringError> {
        let families = self.families_of(networks);
        let has_new_family =
            families.iter().zip(self.families).any(|(is_wanted, is_used)| *is_wanted && !is_used);
        // The reconciler reports a family that is in use and not forwarded. The other one still works.
        if has_new_family || self.source != Source::Configured {
            let all = networks.iter().copied().chain(default_route::networks(&self.plan.default_sources));
            let prepared = sysctl::prepare_forwarding(&self.config, all.map(|network| network.address));
            if has_new_family {
                prepared?;
            }
        }
        let outcome = self.install(networks, true).await?;
        if let (Some(_), Some(error)) = (outcome.guard, outcome.errors.into_iter().next()) {
            return Err(error.into());
        }
        (self.networks, self.source) = (networks.to_vec(), Source::Configured);
        self.families = families;
        Ok(())
    }

    fn families_of(&self, networks: &[Network]) -> [bool; 2] {
        let all = || networks.iter().copied().chain(default_route::networks(&self.plan.default_sources));
        [false, true].map(|ipv6| all().any(|network| network.address.is_ipv6() == ipv6))
    }

    /// Like `set`, for the networks of a plan, with their sources and the bypass that it needs, and like `set_peers`.
    pub async fn apply(
        &mut self,
        plan: RoutePlan,
        members: Vec<IpAddr>,
        peers: BTreeSet<IpAddr>,
    ) -> Result<(), SteeringError> {
        let networks = plan.networks();
        let previous =
            (replace(&mut self.plan, plan), replace(&mut self.members, members), self.peers.replace(peers));
        self.set(&networks).await.inspect_err(|_| (self.plan, self.members, self.peers) = previous)?;
        self.prepare_for_peers();
        Ok(())
    }

    /// Returns whether this process or an earlier one has blocked IPv4 networks, and IPv6 networks.
    pub async fn families(&mut self) -> Result<[bool; 2], NetlinkError> {
        self.inherit().await?;
        Ok(self.families)
    }

    /// Replaces the members and the routed outer addresses of peers. The reconciler retries and reports what fails.
    pub async fn set_peers(&mut self, members: Vec<IpAddr>, peers: BTreeSet<IpAddr>) {
        let is_same = self.members == members && self.peers.as_ref() == Some(&peers);
        if !is_same && self.source == Source::Configured {
            (self.members, self.peers) = (members, Some(peers));
            let _ = self.repair().await;
            self.prepare_for_peers();
        }
    }

    /// Turns on IPv6 forwarding for the first peer that needs it without a routed network. A failure does not impair the
    /// node, because any client could then cause that on all nodes.
    fn prepare_for_peers(&mut self) {
        let peer = self.peers.iter().flatten().next_back().filter(|peer| peer.is_ipv6());
        if !self.plan.forwards_ipv6_for_peers || self.families[1] {
            self.first_ipv6_peer = None;
        } else if let (Some(&peer), None) = (peer, self.first_ipv6_peer) {
            let prepared = sysctl::prepare_forwarding(&self.config, [peer].into_iter());
            if let Err(error) = &prepared {
                tracing::warn!(%error, "the packets of IPv6 peers are not forwarded");
            }
            self.first_ipv6_peer = Some((peer, prepared.is_ok()));
        }
    }

    /// Returns addresses of the families that the host must keep forwarding.
    pub(super) fn forwarded(&self) -> impl Iterator<Item = IpAddr> {
        let peer = self.first_ipv6_peer.and_then(|(peer, is_forwarded)| is_forwarded.then_some(peer));
        self.networks().into_iter().map(|network| network.address).chain(peer)
    }

    /// Returns the plan of the last successful `apply`.
    pub fn plan(&self) -> &RoutePlan {
        &self.plan
    }

    /// From the next reconciliation on, drops the packets that a revision from before cluster version 5 only counts.
    pub fn drop_forged_sources(&mut self) {
        self.drops_forged_sources = true;
    }

    /// Returns what happens to cleartext from the outside that claims a source behind another device.
    pub fn forged_source(&self) -> ForgedSource {
        match self.plan.forged_source {
            ForgedSource::Count if self.drops_forged_sources => ForgedSource::Drop,
            configured => configured,
        }
    }

    /// Returns the number of such packets since the last call.
    pub fn take_forged_count(&mut self) -> io::Result<u64> {
        self.source_check.take_count()
    }

    /// Returns the name of the TUN device.
    pub fn tun(&self) -> &str {
        &self.config.tun
    }

    /// Returns the networks of the last successful `set`, and its default routes.
    pub fn networks(&self) -> Vec<Network> {
        let all = self.networks.iter().copied().chain(default_route::networks(&self.plan.default_sources));
        if self.source == Source::Configured { all.collect() } else { Vec::new() }
    }

    /// Subscribes to the destinations to which the kernel forwards packets through the TUN.
    pub fn tunnel_routes(&self) -> watch::Receiver<TunnelRoutes> {
        self.tunnel_routes.subscribe()
    }

    /// Removes the routes into the TUN. The blackholes and the guard stay.
    pub async fn close(self) {
        let is_open = |entry: &RouteEntry| is_pontoon_route(entry) && entry.route.via != Via::Blackhole;
        log_cleanup_error(remove_routes(&self.netlink, is_open).await);
    }

    /// Removes all of pontoon's routes, including the blackholes, and the guard. Used when the node leaves the cluster.
    pub async fn purge() -> Result<(), SteeringError> {
        let netlink = Netlink::open()?;
        let routes = remove_routes(&netlink, is_pontoon_route).await.and(Bypass::purge(&netlink).await);
        Guard::remove()
            .and(crate::snat::purge())
            .map_err(|source| NetlinkError { operation: "remove the nftables guard".into(), source })?;
        Ok(routes?)
    }

    /// Restores missing routes and the guard. Before the first `set`, maintains what an earlier process left behind.
    pub(super) async fn repair(&mut self) -> Result<Outcome, NetlinkError> {
        self.inherit().await?;
        if self.source == Source::Inherited
            && self.networks.is_empty()
            && self.plan.default_sources.is_empty()
        {
            // A saved ruleset may have brought back the guard of an earlier membership.
            return Ok(Outcome { guard: Guard::remove().err(), ..Outcome::default() });
        }
        self.install(&self.networks.clone(), self.source == Source::Configured).await
    }

    /// Adopts what an earlier process left behind, once.
    async fn inherit(&mut self) -> Result<(), NetlinkError> {
        if self.source == Source::Unknown {
            self.members = Bypass::inherited_members(&self.netlink).await?;
            self.members.extend(self.saved.iter().flat_map(|saved| &saved.members));
            self.plan.default_sources =
                self.saved.as_ref().map(|saved| saved.policy.default_sources.clone()).unwrap_or_default();
            (self.networks, self.source) = (self.inherited().await?, Source::Inherited);
            self.families = self.families_of(&self.networks);
        }
        Ok(())
    }

    /// Returns the union of the blackholes and the guard's ranges: either may have been removed while no process ran.
    /// The saved guard takes precedence over the kernel's, which may come from an outdated copy of the ruleset.
    async fn inherited(&self) -> Result<Vec<Network>, NetlinkError> {
        let routes = self.netlink.routes(is_pontoon_route).await?;
        let mut networks: BTreeSet<Network> = routes.iter().map(|entry| entry.route.to).collect();
        if let Some(saved) = &self.saved {
            networks.extend(&saved.networks);
            return Ok(networks.into_iter().collect());
        }
        let mut guarded = Guard::inherited().unwrap_or_default();
        networks.iter().for_each(|network| guarded.remove(network.first(), network.last()));
        networks.extend(guarded.networks());
        Ok(networks.into_iter().collect())
    }

    /// Blocks `networks`, and with `open` also routes them into the TUN. Continues after a route that fails.
    async fn install(&mut self, networks: &[Network], open: bool) -> Result<Outcome, NetlinkError> {
        let tun = self.netlink.link(&self.config.tun).await?.filter(|tun| tun.up).map(|tun| tun.index);
        // A device that carries both sides also carries cleartext.
        let outside = self.netlink.link(&self.config.outside.device).await?.map(|link| link.index);
        let outside = outside.filter(|_| self.config.outside.device != self.config.inside.device);
        let covered = Ranges::of(networks.iter().copied());
        let has_default = !self.plan.default_sources.is_empty();
        let routes = self
            .netlink
            .routes(|entry| {
                has_default || is_pontoon_route(entry) || covered.contains(entry.route.to.address)
            })
            .await?;
        let (ours, foreign): (Vec<RouteEntry>, Vec<RouteEntry>) =
            routes.into_iter().partition(is_pontoon_route);

        let foreign: Vec<Route> = foreign
            .iter()
            .map(|entry| entry.route)
            .filter(|route| Some(route.via) != tun.map(Via::Link))
            .collect();
        let (mut policy, conflicts) = Policy::new(networks, &foreign, outside);
        let addresses = self.netlink.addresses_without_links(&self.config.tun).await?;
        let own = addresses.iter().map(|own| own.ip).chain(self.plan.link_addresses.iter().copied());
        let own = Ranges::of(own.map(host));
        policy.protect_default(&self.plan.default_sources, &foreign, &own);
        let expected = self.plan.remote_hosts.iter().chain(&self.members).copied().collect();
        let leaks = outside.map(|link| policy.leaks(&foreign, link, (&own, &expected))).unwrap_or_default();
        if self.plan.bypasses || !open {
            policy.exempt_own(&self.members);
        }
        let mut source_guard = Ok(());
        if open {
            let tunnelled = self.tunnelled(&policy, &own);
            let local = self.local_networks(&policy, &addresses).await?;
            let quotes = Quotes::new(&policy, &local, &Ranges::of(self.plan.peer_networks.iter().copied()));
            let action = self.forged_source();
            // The guard's table outlasts the peers, and is not rewritten for each of them.
            let peers = Ranges::of(self.peers.iter().flatten().copied().map(host));
            let with_peers =
                quotes.clone().with_peers(&peers, Ranges::of(self.plan.peer_sources.iter().copied()));
            let published = PublishedPorts::of_host(&self.plan.served);
            self.source_check.enforce(&self.config, action, &tunnelled, &with_peers, published.as_ref());
            let drops =
                action == ForgedSource::Drop && self.config.outside.device != self.config.inside.device;
            source_guard = self
                .source_guard
                .enforce(&self.config, drops.then(|| Sources::new(&policy, quotes, published)));
            let routes = TunnelRoutes(tunnelled.iter().collect());
            self.tunnel_routes.send_if_modified(|known| replace(known, routes.clone()) != routes);
        }
        let is_saved = self.saved.as_ref().is_some_and(|saved| {
            (&saved.tun, &saved.networks[..], &saved.members, &saved.policy)
                == (&self.config.tun, networks, &self.members, &policy)
        });
        let unsaved = (open && !is_saved).then(|| SavedGuard {
            tun: self.config.tun.clone(),
            networks: networks.to_vec(),
            members: self.members.clone(),
            policy: policy.clone(),
        });
        let guard = self.guard.enforce(policy).and(source_guard).err();
        let mut outcome = Outcome { guard, conflicts, leaks, ..Outcome::default() };

        // A blackhole without its TUN route would override a wider TUN route, so it is added last and removed first.
        // All additions precede the removals, so an address in both the old and the new networks always has a blackhole.
        let routes = |via, metric| networks.iter().map(move |&to| Route { to, via, metric });
        let opening = tun.filter(|_| open).into_iter().flat_map(|tun| routes(Via::Link(tun), METRIC_OPEN));
        let wanted: Vec<Route> = opening.chain(routes(Via::Blackhole, METRIC_BLACKHOLE)).collect();
        let mut found: BTreeMap<Route, RouteEntry> = ours.iter().map(|entry| (entry.route, *entry)).collect();
        let sources = self.sources(addresses).await?;
        let mut missing = Vec::new();
        for route in wanted {
            let source = self.plan.source(route.to, &sources).filter(|_| route.via != Via::Blackhole);
            let entry = found.remove(&route);
            if !open && entry.is_none() && has_member(route.to, &self.members) {
                continue;
            }
            if entry != Some(RouteEntry { route, protocol: ROUTE_PROTOCOL, source, router: None }) {
                // Only pontoon's own route is replaced, never another program's route with the same metric.
                missing.push((route, source, entry.is_some()));
            }
        }

        let bypass = Bypass::new(&self.plan, &covered, &self.members, self.peers.as_ref());
        // An address may move between the main table and another, so the old bypass stays while the main table changes.
        let mut both = bypass.clone();
        if !(missing.is_empty() && found.is_empty()) {
            both.add_all(&self.bypass);
        }
        if open {
            outcome.errors = both.enforce(&self.netlink, tun).await?;
        }
        self.change_main_table(&missing, found.into_values(), &mut outcome).await;
        if open && both != bypass {
            outcome.errors.extend(bypass.enforce(&self.netlink, tun).await?);
        }
        self.bypass = bypass;
        if let Some(unsaved) = unsaved
            && let Err(error) = self.save(unsaved).await
        {
            outcome.guard.get_or_insert(error);
        }
        Ok(outcome)
    }

    /// Adds the `missing` routes in order, each with its source and whether it replaces one. Then removes the `outdated`.
    async fn change_main_table(
        &self,
        missing: &[(Route, Option<IpAddr>, bool)],
        outdated: impl Iterator<Item = RouteEntry>,
        outcome: &mut Outcome,
    ) {
        for batch in missing
            .chunk_by(|a, b| a.0.via == b.0.via)
            .flat_map(|it| it.chunks(BATCH_MAX))
            .collect::<Vec<_>>()
        {
            let requests =
                batch.iter().map(|&(route, source, exists)| self.netlink.add_route(route, source, exists));
            for (result, &(_, _, existed)) in join_all(requests).await.into_iter().zip(batch) {
                match result {
                    Ok(()) => outcome.added += usize::from(!existed),
                    Err(error) => outcome.errors.push(error),
                }
            }
        }
        let (blackholes, opened): (Vec<_>, Vec<_>) =
            outdated.partition(|entry| entry.route.via == Via::Blackhole);
        for batch in blackholes.chunks(BATCH_MAX).chain(opened.chunks(BATCH_MAX)) {
            let results = join_all(batch.iter().map(|&entry| self.netlink.remove_route(entry))).await;
            outcome.errors.extend(results.into_iter().filter_map(Result::err));
        }
    }

    /// Returns the destinations to which the kernel forwards packets through the TUN.
    fn tunnelled(&self, policy: &Policy, own: &Ranges) -> Ranges {
        let mut ranges = policy.tunnelled();
        self.peers.iter().flatten().for_each(|&peer| ranges.insert(peer, peer));
        ranges.remove_all(own);
        ranges
    }

    /// Returns the pools, except where a route of the host overrides them, and the networks of the inside link.
    async fn local_networks(&self, policy: &Policy, addresses: &[Address]) -> Result<Ranges, NetlinkError> {
        let inside = self.netlink.link(&self.config.inside.device).await?.map(|link| link.index);
        let subnets = |is_inside: bool| {
            let own = addresses.iter().filter(|own| (Some(own.link) == inside) == is_inside);
            Ranges::of(own.map(|own| masked(own.ip, own.prefix)))
        };
        let mut local = subnets(true);
        local.remove_all(&subnets(false));
        let mut pools = self.plan.pools.clone();
        pools.remove_all(&policy.direct_forward);
        local.add_all(&pools);
        Ok(local)
    }

    /// A stalled disk must not hold up a revision, so a write that takes long is left to a later `repair`.
    async fn save(&mut self, next: SavedGuard) -> io::Result<()> {
        let Some(data_dir) = self.data_dir.clone() else { return Ok(()) };
        self.saved = None;
        let wait = if self.saving.is_some() { Duration::ZERO } else { SAVE_WAIT };
        let write = move || next.write(&data_dir).map(|()| next);
        let saving = self.saving.get_or_insert_with(|| tokio::task::spawn_blocking(write));
        let Ok(written) = tokio::time::timeout(wait, saving).await else { return Ok(()) };
        self.saving = None;
        self.saved = Some(written.map_err(io::Error::other)??);
        Ok(())
    }

    /// Returns the possible sources of the node's own packets, best first. A reply is delivered on the node that owns
    /// the tunnel, and reaches this node from there only if it is sent to an address of this node alone.
    async fn sources(&self, mut addresses: Vec<Address>) -> Result<Vec<IpAddr>, NetlinkError> {
        let inside = self.netlink.link(&self.config.inside.device).await?.map(|link| link.index);
        let is_link_local = |ip| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        addresses.retain(|own| !own.tentative && !own.ip.is_loopback() && !is_link_local(own.ip));
        let is_shared = |ip| self.config.service_addresses().any(|service| service == ip);
        addresses.sort_by_key(|own| (is_shared(own.ip), Some(own.link) != inside));
        Ok(addresses.into_iter().map(|own| own.ip).collect())
    }
}

/// Returns whether this or an earlier pontoon process added the route.
fn is_pontoon_route(entry: &RouteEntry) -> bool {
    match (entry.route.via, entry.route.metric) {
        (Via::Blackhole, METRIC_BLACKHOLE) => [ROUTE_PROTOCOL, LEGACY_PROTOCOL].contains(&entry.protocol),
        (Via::Link(_), METRIC_OPEN) => entry.protocol == ROUTE_PROTOCOL,
        _ => false,
    }
}

/// Removes all matching routes that can be removed, and returns the first error.
async fn remove_routes(netlink: &Netlink, matches: impl Fn(&RouteEntry) -> bool) -> Result<(), NetlinkError> {
    let mut result = Ok(());
    for entry in netlink.routes(matches).await? {
        result = result.and(netlink.remove_route(entry).await);
    }
    result
}
