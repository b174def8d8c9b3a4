//! The rtnetlink operations that `steering` needs on this host's links, addresses and routes.
//!
//! Every route that pontoon adds carries `ROUTE_PROTOCOL`, so that a restarted daemon can find stale routes.

pub(crate) mod dump;
pub mod next_hop;
pub mod policy;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures_util::TryStreamExt;
use ipsec::policy::Network;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{self, GetAddress, GetRoute, NewAddress, NewRoute};
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteNextHop, RouteNextHopAttribute,
    RouteProtocol, RouteType, RouteVia,
};
use rtnetlink::proto::ConnectionHandle;
use rtnetlink::{AddressMessageBuilder, Handle, LinkUnspec, RouteMessageBuilder};
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// Marks the routes that pontoon adds. Not assigned in linux/rtnetlink.h or in iproute2's rt_protos.
pub const ROUTE_PROTOCOL: u8 = 213;

/// Timeout and poll interval for a new address to become usable.
const ADDRESS_READY_TIMEOUT: Duration = Duration::from_secs(1);
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_micros(200);

/// An rtnetlink connection, bound to the network namespace in which it was opened.
#[derive(Debug)]
pub struct Netlink {
    handle: Handle,
    /// A second socket, which passes on all messages of an interrupted dump.
    dumps: ConnectionHandle<RouteNetlinkMessage>,
    tasks: [AbortHandle; 2],
}

/// A network device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// `None` for a device without Ethernet addresses, such as a TUN.
    pub mac: Option<[u8; 6]>,
    pub up: bool,
    /// True if the link has carrier (IFF_LOWER_UP).
    pub carrier: bool,
    pub mtu: u32,
}

/// An address with the length of its on-link prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    pub link: u32,
    pub ip: IpAddr,
    pub prefix: u8,
    /// Duplicate address detection has not finished, or has failed (RFC 4862, 5.4).
    pub tentative: bool,
    /// The other end, if the address is that of a point-to-point link.
    pub peer: Option<IpAddr>,
}

/// A route in the main table. Among routes to the same network, the lowest metric wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Route {
    pub to: Network,
    pub via: Via,
    pub metric: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Via {
    /// Directly through the device with this index.
    Link(u32),
    /// To a router on the device with this index. Only read, never added.
    Gateway(u32),
    /// Discarded. A route of the type `unreachable` or `prohibit` is read as this too.
    Blackhole,
}

/// A route as the kernel lists it. A multipath route has one entry per next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteEntry {
    pub route: Route,
    /// Identifies the program that added it.
    pub protocol: u8,
    /// The preferred source address of the host's own packets.
    pub source: Option<IpAddr>,
    /// The next hop, if it is of the same family. Only read, never written.
    pub router: Option<IpAddr>,
}

/// A request that the kernel refused.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation}: {source}")]
pub struct NetlinkError {
    pub operation: String,
    pub source: io::Error,
}

impl Netlink {
    /// Connects in the network namespace of the calling thread. Requires a tokio runtime.
    pub fn open() -> Result<Netlink, NetlinkError> {
        let failed = |source| NetlinkError { operation: "open a netlink socket".into(), source };
        let (requests, handle, _) = rtnetlink::new_connection().map_err(failed)?;
        let (connection, dumps) = dump::connect().map_err(failed)?;
        let tasks = [tokio::spawn(requests), tokio::spawn(connection)].map(|task| task.abort_handle());
        Ok(Netlink { handle, dumps, tasks })
    }

    /// Returns the named device, if it exists.
    pub async fn link(&self, name: &str) -> Result<Option<Link>, NetlinkError> {
        let found = self.handle.link().dump().match_name(name).execute().try_next().await;
        match found {
            Ok(message) => Ok(message.map(read_link)),
            Err(error) if errno(&error) == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(request_error(format!("look up the device {name}"), error)),
        }
    }

    /// Returns the MTU in bytes of the device with this index.
    pub async fn mtu(&self, link: u32) -> Result<u32, NetlinkError> {
        Ok(self.link_at(link).await?.map_or(0, |link| link.mtu))
    }

    /// Looks up a device by its index.
    pub async fn link_at(&self, link: u32) -> Result<Option<Link>, NetlinkError> {
        let found = self.handle.link().dump().match_ifindex(link).execute().try_next().await;
        let found = found.map_err(|error| request_error(format!("look up device {link}"), error))?;
        Ok(found.map(read_link))
    }

    /// Sets the MTU in bytes and brings the device up.
    pub async fn set_up(&self, link: u32, mtu: u32) -> Result<(), NetlinkError> {
        let message = LinkUnspec::new_with_ifindex(link).mtu(mtu).up().build();
        self.handle
            .link()
            .set(message)
            .execute()
            .await
            .map_err(|error| request_error(format!("bring device {link} up with MTU {mtu}"), error))
    }

    /// Returns the addresses of all devices.
    pub async fn addresses(&self) -> Result<Vec<Address>, NetlinkError> {
        let read = |message| match message {
            NewAddress(message) => read_address(&message),
            _ => None,
        };
        self.dump("addresses", GetAddress(AddressMessage::default()), read).await
    }

    /// Like `addresses`, without those that give the device `tun` a subnet or a peer: the link addresses, which move between nodes.
    pub async fn addresses_without_links(&self, tun: &str) -> Result<Vec<Address>, NetlinkError> {
        let tun = self.link(tun).await?.map(|link| link.index);
        let mut addresses = self.addresses().await?;
        addresses
            .retain(|own| Some(own.link) != tun || (own.prefix, own.peer) == (host_prefix(own.ip), None));
        Ok(addresses)
    }

    /// Adds a host address without duplicate address detection and waits until it is usable.
    pub async fn add_host_address(&self, link: u32, ip: IpAddr) -> Result<(), NetlinkError> {
        self.add_address(Address::host(link, ip)).await
    }

    /// Like `add_host_address`, for an address with a subnet or a peer.
    pub async fn add_address(&self, address: Address) -> Result<(), NetlinkError> {
        let (ip, mut message) = (address.ip, write_address(address));
        if ip.is_ipv6() {
            message.attributes.push(AddressAttribute::Flags(AddressFlags::NoDad));
        }
        let added = self.handle.address().replace(message).execute().await;
        added.map_err(|error| request_error(format!("add the address {ip}"), error))?;
        if ip.is_ipv6() { self.wait_until_local(ip).await } else { Ok(()) }
    }

    /// Waits until the local route for `ip` exists. Linux installs it for IPv6 from a work queue (`addrconf_dad_work`)
    /// shortly after acknowledging the address, even without duplicate address detection. Until then packets to the
    /// address are rejected, and no notification signals the change.
    async fn wait_until_local(&self, ip: IpAddr) -> Result<(), NetlinkError> {
        let deadline = Instant::now() + ADDRESS_READY_TIMEOUT;
        loop {
            if self.is_local(ip).await? {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let source = io::ErrorKind::TimedOut.into();
                return Err(NetlinkError { operation: format!("activate the address {ip}"), source });
            }
            tokio::time::sleep(ADDRESS_POLL_INTERVAL).await;
        }
    }

    /// Returns true if packets to `ip` are delivered locally.
    async fn is_local(&self, ip: IpAddr) -> Result<bool, NetlinkError> {
        match self.look_up(route_to(ip, host_prefix(ip))).await {
            Ok(found) => Ok(found.is_some_and(|route| route.header.kind == RouteType::Local)),
            Err(error) if matches!(errno(&error), Some(libc::ENETUNREACH | libc::EHOSTUNREACH)) => Ok(false),
            Err(error) => Err(request_error(format!("look up the route to {ip}"), error)),
        }
    }

    /// Returns the route that the kernel would choose for the packet that `message` describes.
    async fn look_up(&self, message: RouteMessage) -> Result<Option<RouteMessage>, rtnetlink::Error> {
        self.handle.route().lookup(message)?.execute().try_next().await
    }

    /// Removes a host address. Succeeds if the address does not exist.
    pub async fn remove_host_address(&self, link: u32, ip: IpAddr) -> Result<(), NetlinkError> {
        self.remove_address(Address::host(link, ip)).await
    }

    /// Like `remove_host_address`, for an address with a subnet or a peer.
    pub async fn remove_address(&self, address: Address) -> Result<(), NetlinkError> {
        ignore_not_found(self.handle.address().del(write_address(address)).execute().await)
            .map_err(|error| request_error(format!("remove the address {}", address.ip), error))
    }

    /// Returns the IPv4 and IPv6 unicast and blackhole routes of the main table that satisfy `wanted`.
    pub async fn routes(
        &self,
        wanted: impl Fn(&RouteEntry) -> bool,
    ) -> Result<Vec<RouteEntry>, NetlinkError> {
        let mut routes = Vec::new();
        for request in
            [RouteMessageBuilder::<Ipv4Addr>::new().build(), RouteMessageBuilder::<Ipv6Addr>::new().build()]
        {
            let family = request.header.address_family;
            let read = |message| match message {
                NewRoute(message) if message.header.address_family == family => {
                    read_route(&message).into_iter().filter(&wanted).collect()
                }
                _ => Vec::new(),
            };
            routes.extend(self.dump("routes", GetRoute(request), read).await?);
        }
        Ok(routes)
    }

    /// Adds a route. A route to the same network with the same metric is an error (EEXIST), unless `replace` is set.
    pub async fn add_route(
        &self,
        route: Route,
        source: Option<IpAddr>,
        replace: bool,
    ) -> Result<(), NetlinkError> {
        let message = write_route(RouteEntry { route, protocol: ROUTE_PROTOCOL, source, router: None });
        let request =
            if replace { self.handle.route().replace(message) } else { self.handle.route().add(message) };
        let operation = || format!("add a route to {} with metric {}", route.to, route.metric);
        request.execute().await.map_err(|error| request_error(operation(), error))
    }

    /// Removes a route. Succeeds if the route does not exist.
    pub async fn remove_route(&self, entry: RouteEntry) -> Result<(), NetlinkError> {
        ignore_not_found(self.handle.route().del(write_route(entry)).execute().await)
            .map_err(|error| request_error(format!("remove the route to {}", entry.route.to), error))
    }
}

impl Address {
    /// Returns an address without a subnet.
    pub fn host(link: u32, ip: IpAddr) -> Address {
        Address { link, ip, prefix: host_prefix(ip), tentative: false, peer: None }
    }
}

impl Drop for Netlink {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

fn read_link(message: LinkMessage) -> Link {
    let mut link = Link {
        index: message.header.index,
        name: String::new(),
        mac: None,
        up: message.header.flags.contains(LinkFlags::Up),
        carrier: message.header.flags.contains(LinkFlags::LowerUp),
        mtu: 0,
    };
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::Address(octets) => link.mac = octets.try_into().ok(),
            _ => {}
        }
    }
    link
}

fn write_address(Address { link, ip, prefix, peer, .. }: Address) -> AddressMessage {
    let mut message = AddressMessageBuilder::<IpAddr>::new().ifindex(link).address(ip, prefix).build();
    if let Some(peer) = peer {
        message.attributes = vec![AddressAttribute::Local(ip), AddressAttribute::Address(peer)];
    }
    message
}

fn read_address(message: &AddressMessage) -> Option<Address> {
    let find = |want: fn(&AddressAttribute) -> Option<IpAddr>| message.attributes.iter().find_map(want);
    // On a point-to-point link `Address` is the other end.
    let local = find(|attribute| match attribute {
        AddressAttribute::Local(ip) => Some(*ip),
        _ => None,
    });
    let address = find(|attribute| match attribute {
        AddressAttribute::Address(ip) => Some(*ip),
        _ => None,
    });
    let ip = local.or(address)?;
    let tentative = message.header.flags.contains(AddressHeaderFlags::Tentative);
    let peer = address.filter(|other| *other != ip);
    Some(Address { link: message.header.index, ip, prefix: message.header.prefix_len, tentative, peer })
}

fn route_to(address: IpAddr, prefix: u8) -> RouteMessage {
    match address {
        IpAddr::V4(ip) => RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(ip, prefix).build(),
        IpAddr::V6(ip) => RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(ip, prefix).build(),
    }
}

fn write_route(RouteEntry { route, protocol, source, .. }: RouteEntry) -> RouteMessage {
    let mut message = route_to(route.to.address, route.to.prefix);
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.protocol = RouteProtocol::from(protocol);
    message.attributes.push(RouteAttribute::Priority(route.metric));
    message.attributes.extend(source.map(|source| RouteAttribute::PrefSource(source.into())));
    match route.via {
        Via::Link(index) | Via::Gateway(index) => {
            message.header.kind = RouteType::Unicast;
            message.attributes.push(RouteAttribute::Oif(index));
        }
        Via::Blackhole => message.header.kind = RouteType::BlackHole,
    }
    message
}

/// Empty for other tables, other route types, and cached exceptions such as a path MTU.
fn read_route(message: &RouteMessage) -> Vec<RouteEntry> {
    let header = &message.header;
    if header.table != RouteHeader::RT_TABLE_MAIN || header.flags.contains(RouteFlags::Cloned) {
        return Vec::new();
    }
    let mut address = match header.address_family {
        AddressFamily::Inet => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        AddressFamily::Inet6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        _ => return Vec::new(),
    };
    let (mut metric, mut hops, mut source) = (0, Vec::new(), None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => address = IpAddr::V4(*ip),
            RouteAttribute::Destination(RouteAddress::Inet6(ip)) => address = IpAddr::V6(*ip),
            RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => source = Some(IpAddr::V4(*ip)),
            RouteAttribute::PrefSource(RouteAddress::Inet6(ip)) => source = Some(IpAddr::V6(*ip)),
            RouteAttribute::Priority(value) => metric = *value,
            RouteAttribute::Oif(index) => hops.push(next_hop(*index, &message.attributes)),
            RouteAttribute::MultiPath(paths) => {
                hops.extend(
                    paths.iter().map(|path| next_hop(path.interface_index, &router_attributes(path))),
                );
            }
            _ => {}
        }
    }
    match header.kind {
        // IPv6 attaches its blackholes to the loopback device.
        RouteType::BlackHole | RouteType::Unreachable | RouteType::Prohibit => {
            hops = vec![(Via::Blackhole, None)]
        }
        RouteType::Unicast => {}
        _ => hops.clear(),
    }
    let (to, protocol) =
        (Network { address, prefix: header.destination_prefix_length }, header.protocol.into());
    hops.into_iter()
        .map(|(via, router)| RouteEntry { route: Route { to, via, metric }, protocol, source, router })
        .collect()
}

/// Returns the attributes that name the router of a path, in the form that a route with one next hop uses.
fn router_attributes(path: &RouteNextHop) -> Vec<RouteAttribute> {
    let convert = |attribute: &RouteNextHopAttribute| match attribute {
        RouteNextHopAttribute::Gateway(address) => Some(RouteAttribute::Gateway(address.clone())),
        RouteNextHopAttribute::Via(via) => Some(RouteAttribute::Via(via.clone())),
        _ => None,
    };
    path.attributes.iter().filter_map(convert).collect()
}

/// Returns the address of the router, which may be an IPv6 address in an IPv4 route (RFC 8950).
fn router_of(attributes: &[RouteAttribute]) -> Option<IpAddr> {
    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        RouteAttribute::Gateway(RouteAddress::Inet6(ip)) | RouteAttribute::Via(RouteVia::Inet6(ip)) => {
            Some(IpAddr::V6(*ip))
        }
        _ => None,
    })
}

fn next_hop(link: u32, attributes: &[RouteAttribute]) -> (Via, Option<IpAddr>) {
    let router = attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(ip)) => Some(Some(IpAddr::V4(*ip))),
        RouteAttribute::Gateway(RouteAddress::Inet6(ip)) => Some(Some(IpAddr::V6(*ip))),
        RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => Some(None),
        _ => None,
    });
    router.map_or((Via::Link(link), None), |router| (Via::Gateway(link), router))
}

/// Returns the prefix length of a single address of this family.
pub fn host_prefix(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

fn ignore_not_found(result: Result<(), rtnetlink::Error>) -> Result<(), rtnetlink::Error> {
    match result {
        Err(error) if matches!(errno(&error), Some(libc::ESRCH | libc::EADDRNOTAVAIL | libc::ENODEV)) => {
            Ok(())
        }
        other => other,
    }
}

fn errno(error: &rtnetlink::Error) -> Option<i32> {
    match error {
        rtnetlink::Error::NetlinkError(message) => Some(message.code.abs()),
        _ => None,
    }
}

fn request_error(operation: String, error: rtnetlink::Error) -> NetlinkError {
    let source = match errno(&error) {
        Some(errno) => io::Error::from_raw_os_error(errno),
        None => io::Error::other(error.to_string()),
    };
    NetlinkError { operation, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_round_trips_through_netlink_message() {
        for (to, via) in [
            ("10.99.0.0/16", Via::Link(7)),
            ("10.99.0.0/16", Via::Blackhole),
            ("2001:db8:1::/64", Via::Link(7)),
            ("2001:db8:1::/64", Via::Blackhole),
        ] {
            let (address, prefix) = to.split_once('/').unwrap();
            let to = Network { address: address.parse().unwrap(), prefix: prefix.parse().unwrap() };
            let route = Route { to, via, metric: 42 };
            let entry = RouteEntry { route, protocol: ROUTE_PROTOCOL, source: Some(to.last()), router: None };
            let mut message = write_route(entry);
            assert_eq!(read_route(&message), [entry]);
            message.header.protocol = RouteProtocol::Static;
            assert_eq!(read_route(&message), [RouteEntry { protocol: libc::RTPROT_STATIC, ..entry }]);
            message.header.flags = RouteFlags::Cloned;
            assert_eq!(read_route(&message), [], "a cached exception is not a route");
        }
    }
}
