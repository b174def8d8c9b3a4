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
    /// Why IPv4 packets are not forwarded, if they are not.
    pub no_ipv4: Option<String>,
    pub no_ipv6: Option<String>,
}

impl Host {
    /// Reads the addresses and settings of this machine. Those of a witness restrict no configuration.
    pub async fn read(config: &NodeConfig) -> Result<Host, NetlinkError> {
        let Some(config) = &config.interfaces else { return Ok(Host::default()) };
        let service = |link: &Link| link.addresses.iter().map(|it| (it.ip, it.prefix)).collect();
        let addresses = Netlink::open()?
            .addresses_without_links(&config.tun)
            .await?
            .into_iter()
            .map(|own| (own.ip, own.prefix));
        let mut connected: Vec<OnLink> = addresses.filter(|own| !is_host_address(own)).collect();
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
            no_ipv4: forwarding(&config.inside.device).or_else(|| forwarding(&config.tun)),
            no_ipv6,
        })
    }

    /// Returns whether `network` lies within the network of a device or of a service address.
    pub fn is_connected(&self, network: &Network) -> bool {
        let mut own = self.outside.iter().chain(&self.inside).chain(&self.connected);
        own.any(|&(ip, prefix)| prefix <= network.prefix && masked(ip, prefix).overlaps(network))
    }

    /// Returns why packets of the family of `ip` are not forwarded, if they are not.
    pub fn no_forwarding(&self, ip: IpAddr) -> Option<&str> {
        if ip.is_ipv4() { self.no_ipv4.as_deref() } else { self.no_ipv6.as_deref() }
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
