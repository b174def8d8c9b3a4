//! The properties of a machine that decide which gateway configurations it can enforce.

use std::net::IpAddr;

use ipsec::policy::Network;
use node_io::ipv6_forwarding;
use node_io::netlink::{Netlink, NetlinkError};
use serde::{Deserialize, Serialize};

use crate::networks::masked;
use crate::{Link, NodeConfig};

/// An address with the prefix length of its link.
pub type OnLink = (IpAddr, u8);

/// A machine's addresses and forwarding settings. Sent between nodes as JSON: add fields, but never rename one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// The service addresses that peers connect to.
    pub outside: Vec<OnLink>,
    /// The outside has `steering = "own"`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_own: bool,
    /// The outside has a hook, so only the holder can send from its addresses.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_hook: bool,
    /// The service addresses in the protected network.
    pub inside: Vec<OnLink>,
    /// The addresses of all devices, except host addresses (/32, /128) and the link addresses of children.
    pub connected: Vec<OnLink>,
    /// Those of `connected` whose device is down, so that the kernel has no route to their networks.
    #[serde(skip)]
    pub down: Vec<OnLink>,
    /// Why IPv4 packets are not forwarded, if they are not.
    pub no_ipv4: Option<String>,
    pub no_ipv6: Option<String>,
}

impl Host {
    /// Reads the addresses and settings of this machine. Those of a witness restrict no configuration.
    pub async fn read(config: &NodeConfig) -> Result<Host, NetlinkError> {
        let Some(config) = &config.interfaces else { return Ok(Host::default()) };
        let service = |link: &Link| link.addresses.iter().map(|it| (it.ip, it.prefix)).collect();
        let netlink = Netlink::open()?;
        let (mut connected, mut down) = (Vec::new(), Vec::new());
        for own in netlink.addresses_without_links(&config.tun).await? {
            let on_link = (own.ip, own.prefix);
            if is_host_address(&on_link) {
                continue;
            }
            connected.push(on_link);
            // The kernel removes the IPv6 addresses of a device that goes down.
            if own.ip.is_ipv4() && netlink.link_at(own.link).await.is_ok_and(|it| it.is_some_and(|it| !it.up))
            {
                down.push(on_link);
            }
        }
        connected.sort_unstable();
        let forwarding = |device: &String| setting_is(["ipv4", device, "forwarding"], "0");
        let no_ipv6 = match setting(["ipv6", "all", "forwarding"]) {
            None => Some("the kernel has no IPv6".to_owned()),
            Some(_) => setting_is(["ipv6", "all", "forwarding"], "0")
                .filter(|_| !ipv6_forwarding::can_enable())
                .or_else(|| setting_is(["ipv6", &config.tun, "disable_ipv6"], "1")),
        };
        Ok(Host {
            outside: service(&config.outside),
            is_own: config.outside.steering == crate::Steering::Own,
            has_hook: config.outside.hook.is_some(),
            inside: service(&config.inside),
            connected,
            down,
            no_ipv4: forwarding(&config.inside.device).or_else(|| forwarding(&config.tun)),
            no_ipv6,
        })
    }

    /// Returns the networks of the service addresses and of the devices that are up.
    pub fn networks(&self) -> impl Iterator<Item = Network> {
        let up = self.connected.iter().filter(|own| !self.down.contains(own));
        self.outside.iter().chain(&self.inside).chain(up).map(|&(ip, prefix)| masked(ip, prefix))
    }

    /// Returns whether `network` lies within one of `networks`.
    pub fn is_connected(&self, network: &Network) -> bool {
        self.networks().any(|own| own.prefix <= network.prefix && own.overlaps(network))
    }
}

pub fn is_host_address(&(ip, prefix): &OnLink) -> bool {
    prefix >= if ip.is_ipv4() { 32 } else { 128 }
}

fn setting([family, device, name]: [&str; 3]) -> Option<String> {
    std::fs::read_to_string(format!("/proc/sys/net/{family}/conf/{device}/{name}")).ok()
}

/// Returns the setting in sysctl(8) notation, if it has this value.
fn setting_is(key @ [family, device, name]: [&str; 3], value: &str) -> Option<String> {
    let found = setting(key)?.trim() == value;
    found.then(|| format!("net.{family}.conf.{}.{name} = {value}", device.replace('.', "/")))
}
