//! Supplies the network checks (`failover::checks`) with this host's devices, routes and echo sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use crypto::rng::{OsRng, Rng};
use ipsec::policy::Network as Prefix;
use node_config::Interfaces;
use node_io::LinkWatch;
use node_io::echo::EchoSocket;
use node_io::netlink::{Netlink, NetlinkError, ROUTE_PROTOCOL, RouteEntry, Via};
use node_io::nftables::ruleset::device_with_subnet;
use tokio::sync::watch;

use crate::failover::checks::{Counters, Echo, Link, Network, Size};

/// The lengths of probes. Tunnels need no jumbo frames, because the TUN's MTU is lower.
const SMALL_LEN: usize = 64;
const FULL_LEN_MAX: u32 = 1_500;

/// The routes and next hops that are checked on a side. The shortest prefixes come first.
const ROUTES_MAX: usize = 64;
const NEXT_HOPS_MAX: usize = 8;

/// The origins of routes that are meant to stay (linux/rtnetlink.h): kernel, boot, static and DHCP.
const CONFIGURED: [u8; 4] = [2, 3, 4, 16];

/// The shortest time between two readings, and the longest, in case a notification is lost.
const PAUSE: Duration = Duration::from_millis(200);
const PERIOD: Duration = Duration::from_secs(30);
/// With a large routing table, the pause is this many times as long as the reading.
const PAUSE_FACTOR: u32 = 4;

#[derive(Debug)]
pub struct HostNetwork {
    devices: [String; 2],
    cluster_devices: BTreeSet<String>,
    links: watch::Receiver<[Link; 2]>,
    next_identifier: AtomicU16,
}

impl HostNetwork {
    /// Returns the network, and the task that keeps it current. The routes to `conflicts` are not checked, because the
    /// administrator is told to remove them.
    pub fn open(
        interfaces: Interfaces,
        advertise: &[SocketAddr],
        mut conflicts: watch::Receiver<BTreeSet<Prefix>>,
    ) -> std::io::Result<(HostNetwork, impl Future<Output = ()> + use<>)> {
        let (netlink, mut changes) = (Netlink::open().map_err(|error| error.source)?, LinkWatch::open()?);
        let (publish, links) = watch::channel(Default::default());
        let devices = [&interfaces.outside, &interfaces.inside].map(|side| side.device.clone());
        let follow = async move {
            loop {
                let start = Instant::now();
                let unchecked = conflicts.borrow_and_update().clone();
                let read = read_links(&netlink, &interfaces, &unchecked)
                    .await
                    .map(|links| publish.send_replace(links));
                tokio::time::sleep(PAUSE.max(PAUSE_FACTOR * start.elapsed())).await;
                match read {
                    Ok(_) => tokio::select! {
                        _ = tokio::time::timeout(PERIOD, changes.changed()) => {}
                        Ok(()) = conflicts.changed() => {}
                    },
                    // The host reconciler makes the same requests, and reports a lasting error.
                    Err(error) => tracing::debug!(%error, "cannot read the routes for the network checks"),
                }
            }
        };
        let cluster_devices =
            advertise.iter().filter_map(|address| device_with_subnet(address.ip())).collect();
        let next_identifier = AtomicU16::new(OsRng.u32() as u16);
        Ok((HostNetwork { devices, cluster_devices, links, next_identifier }, follow))
    }
}

impl Network for HostNetwork {
    fn link(&self, side: usize) -> Link {
        self.links.borrow()[side].clone()
    }

    fn open(&self, side: usize, to: IpAddr) -> Option<Box<dyn Echo>> {
        let full_len =
            Some(self.links.borrow()[side].mtu.min(FULL_LEN_MAX) as usize).filter(|len| *len > 0)?;
        let socket =
            EchoSocket::open(&self.devices[side], to, self.next_identifier.fetch_add(1, Ordering::Relaxed));
        // A missing device or capability has a health code of its own.
        let socket =
            socket.inspect_err(|error| tracing::debug!(%to, %error, "cannot open a probe socket")).ok()?;
        Some(Box::new(HostEcho { socket, full_len }))
    }

    fn traffic(&self, side: usize) -> Option<[u64; 2]> {
        Some(traffic_of(&self.devices[side])?.map(|counters| counters.bytes))
    }

    fn cluster_traffic(&self) -> Option<[Counters; 2]> {
        let each = self.cluster_devices.iter().filter_map(|device| traffic_of(device));
        let add =
            |a: Counters, b: Counters| Counters { bytes: a.bytes + b.bytes, packets: a.packets + b.packets };
        each.reduce(|sum, next| [add(sum[0], next[0]), add(sum[1], next[1])])
    }
}

fn traffic_of(device: &str) -> Option<[Counters; 2]> {
    let row = statistics_of(device)?;
    Some([0, 8].map(|at| Counters { bytes: row[at], packets: row[at + 1] }))
}

/// Returns the packets that the kernel has dropped instead of sending them through a device.
pub fn transmit_drops_of(device: &str) -> Option<u64> {
    Some(statistics_of(device)?[11])
}

/// Returns a device's eight counters for receiving, followed by the eight for sending (proc_pid_net(5)).
fn statistics_of(device: &str) -> Option<[u64; 16]> {
    let text = std::fs::read_to_string("/proc/self/net/dev").ok()?;
    let row = text.lines().find_map(|line| line.trim_start().strip_prefix(device)?.strip_prefix(':'))?;
    Vec::from_iter(row.split_whitespace().map_while(|column| column.parse().ok())).first_chunk().copied()
}

#[derive(Debug)]
struct HostEcho {
    socket: EchoSocket,
    full_len: usize,
}

impl Echo for HostEcho {
    fn send(&mut self, sequence: u16, size: Size) {
        let _ = self.socket.send(sequence, if size == Size::Full { self.full_len } else { SMALL_LEN });
    }

    fn receive(&mut self) -> Option<u16> {
        self.socket.receive()
    }
}

async fn read_links(
    netlink: &Netlink,
    interfaces: &Interfaces,
    unchecked: &BTreeSet<Prefix>,
) -> Result<[Link; 2], NetlinkError> {
    let (addresses, mut routes) = (netlink.addresses().await?, netlink.routes(is_checked).await?);
    routes.sort_by_key(|entry| (entry.route.to.prefix, entry.route.metric, entry.route.to));
    let mut best = BTreeMap::new();
    routes.retain(|entry| *best.entry(entry.route.to).or_insert(entry.route.metric) == entry.route.metric);
    let mut links = <[Link; 2]>::default();
    for (at, side) in [&interfaces.outside, &interfaces.inside].into_iter().enumerate() {
        let Some(device) = netlink.link(&side.device).await? else { continue };
        let (index, link) = (device.index, &mut links[at]);
        *link = Link { index, mtu: device.mtu, monitored: side.monitor.clone(), ..Link::default() };
        link.advertisements_fix = node_io::ipv6_forwarding::advertisements_fix(&side.device);
        if at > 0 && side.device == interfaces.outside.device {
            continue;
        }
        let own = addresses.iter().filter(|it| it.link == index && !is_link_local(it.ip)).map(|it| it.ip);
        link.own =
            own.min_by_key(|ip| (side.addresses.iter().any(|service| service.ip == *ip), ip.is_ipv6()));
        // Behind a NAT, the address of the device may mean another host to the other nodes.
        link.own = side.public.iter().copied().min_by_key(IpAddr::is_ipv6).or(link.own);
        let through =
            routes.iter().filter(|entry| [Via::Link(index), Via::Gateway(index)].contains(&entry.route.via));
        let (conflicts, wanted): (Vec<&RouteEntry>, Vec<_>) =
            through.partition(|entry| unchecked.contains(&entry.route.to));
        let mut wanted = wanted.into_iter();
        for entry in wanted.by_ref().take(ROUTES_MAX) {
            link.routes.insert(entry.route.to.to_string());
            if entry.route.via == Via::Link(index) && entry.route.to.prefix > 0 {
                link.subnets.push(entry.route.to);
            }
            link.next_hops.extend(entry.router.filter(|_| link.next_hops.len() < NEXT_HOPS_MAX));
        }
        link.unchecked_routes =
            Arc::new(wanted.chain(conflicts).map(|entry| entry.route.to.to_string()).collect());
    }
    Ok(links)
}

/// The routes of a routing protocol come and go, so only its default route is checked.
fn is_checked(RouteEntry { route, protocol, .. }: &RouteEntry) -> bool {
    *protocol != ROUTE_PROTOCOL
        && (route.to.prefix == 0 || CONFIGURED.contains(protocol))
        && !is_link_local(route.to.address)
}

fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}
