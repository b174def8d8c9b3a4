//! What `pontoon setup` can find out about this machine.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use ipsec::policy::Network;
use nix::net::if_::if_indextoname;
use node_api::error::UserError;
use node_config::networks::masked;
use node_io::netlink::{Netlink, NetlinkError, ROUTE_PROTOCOL, Via};

/// Prefixes of the devices of containers, virtual machines and other VPNs, which are chosen only by a flag or an address.
const VIRTUAL: [&str; 10] =
    ["docker", "br-", "virbr", "lxcbr", "cni", "flannel", "podman", "tailscale", "wg", "tun"];

#[derive(Clone, Debug, Default)]
pub struct Host {
    /// The host name without its domain.
    pub name: String,
    /// The devices that have an address which other machines can reach.
    pub devices: Vec<Device>,
    /// The device of the best default route.
    pub default_device: Option<String>,
    /// The destinations of all other routes, except pontoon's own.
    pub routes: Vec<Network>,
    pub name_servers: Vec<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    pub name: String,
    /// With their prefix lengths, IPv4 first. Not empty.
    pub addresses: Vec<(IpAddr, u8)>,
}

impl Host {
    pub fn inspect() -> Result<Host, UserError> {
        let failed =
            |why: String| UserError::failed("cannot read the addresses and routes of this host").why(why);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| failed(error.to_string()))?;
        let mut host = runtime.block_on(Host::network()).map_err(|error| failed(error.to_string()))?;
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        host.name = read("/proc/sys/kernel/hostname").trim().split('.').next().unwrap_or_default().to_owned();
        // With systemd-resolved, the first file names only its local stub.
        let resolvers = read("/etc/resolv.conf") + "\n" + &read("/run/systemd/resolve/resolv.conf");
        for server in resolvers
            .lines()
            .filter_map(|line| line.strip_prefix("nameserver")?.trim().parse::<IpAddr>().ok())
        {
            if !host.name_servers.contains(&server) {
                host.name_servers.push(server);
            }
        }
        Ok(host)
    }

    async fn network() -> Result<Host, NetlinkError> {
        let netlink = Netlink::open()?;
        let name_of = |index: u32| if_indextoname(index).ok().and_then(|name| name.into_string().ok());
        let mut addresses = netlink.addresses().await?;
        addresses.sort_by_key(|it| (it.link, it.ip.is_ipv6()));
        let mut host = Host::default();
        for address in addresses.iter().filter(|it| is_reachable(it.ip)) {
            let Some(name) =
                name_of(address.link).filter(|name| name != "lo" && !name.starts_with("pontoon"))
            else {
                continue;
            };
            match host.devices.iter_mut().find(|device| device.name == name) {
                Some(device) => device.addresses.push((address.ip, address.prefix)),
                None => host.devices.push(Device { name, addresses: vec![(address.ip, address.prefix)] }),
            }
        }
        let routes = netlink.routes(|entry| entry.protocol != ROUTE_PROTOCOL).await?;
        let defaults = routes.iter().map(|entry| entry.route).filter(|route| route.to.prefix == 0);
        host.default_device =
            match defaults.min_by_key(|it| (it.to.address.is_ipv6(), it.metric)).map(|it| it.via) {
                Some(Via::Link(index) | Via::Gateway(index)) => name_of(index),
                Some(Via::Blackhole) | None => None,
            };
        // Two halves of the address space are a default route too.
        host.routes = routes.iter().map(|entry| entry.route.to).filter(|to| to.prefix > 1).collect();
        Ok(host)
    }

    pub fn device(&self, name: &str) -> Option<&Device> {
        self.devices.iter().find(|device| device.name == name)
    }

    /// Returns the device in whose subnet `ip` lies.
    pub fn device_of(&self, ip: IpAddr) -> Option<&Device> {
        self.devices
            .iter()
            .filter(|device| device.prefix_of(ip).is_some())
            .max_by_key(|device| device.prefix_of(ip))
    }

    /// Returns the devices that may be chosen without being named.
    pub fn candidates(&self) -> Vec<&Device> {
        self.devices.iter().filter(|it| !VIRTUAL.iter().any(|prefix| it.name.starts_with(prefix))).collect()
    }

    /// Returns the inside address as a second path, if `advertise`, the outside and the inside each have their own device.
    /// A VPN device leads to other sites, which need not share the inside network.
    pub fn second_path(&self, advertise: SocketAddr, outside: &str, inside: &str) -> Option<SocketAddr> {
        let first = self.device_of(advertise.ip()).filter(|it| self.candidates().contains(it))?;
        let is_separate = inside != outside && first.name != outside && first.name != inside;
        let (ip, _) = self.device(inside).filter(|_| is_separate)?.addresses[0];
        Some(SocketAddr::new(ip, advertise.port()))
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.devices.iter().flat_map(|device| &device.addresses).map(|(ip, _)| *ip)
    }

    pub fn has_address(&self, ip: IpAddr) -> bool {
        self.addresses().any(|own| own == ip)
    }
}

impl Device {
    pub fn subnets(&self) -> impl Iterator<Item = Network> {
        self.addresses.iter().map(|&(ip, prefix)| masked(ip, prefix))
    }

    /// Returns the prefix length of the subnet in which `ip` lies.
    pub fn prefix_of(&self, ip: IpAddr) -> Option<u8> {
        self.subnets().filter(|subnet| subnet.contains(ip)).map(|subnet| subnet.prefix).min()
    }
}

fn is_reachable(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    }
}
