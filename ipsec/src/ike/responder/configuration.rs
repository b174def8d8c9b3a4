//! Replies to configuration requests (RFC 7296, 2.20 and 3.15; RFC 8598).
//!
//! ```text
//!   with every lease   the address, and the DNS servers of its family
//!   on request         split-DNS domains, protected subnets, supported attributes, an empty application version
//!   never              NetBIOS and DHCP servers, DNSSEC trust anchors, netmask
//! ```

use std::net::IpAddr;

use crate::limits;
use crate::policy::{Connection, Network, Pool};
use crate::wire::{Config, ConfigAttribute, ConfigAttributeType as Kind, ConfigType};

/// The attributes that we may send.
const SUPPORTED: [Kind; 9] = [
    Kind::INTERNAL_IP4_ADDRESS,
    Kind::INTERNAL_IP4_DNS,
    Kind::APPLICATION_VERSION,
    Kind::INTERNAL_IP6_ADDRESS,
    Kind::INTERNAL_IP6_DNS,
    Kind::INTERNAL_IP4_SUBNET,
    Kind::SUPPORTED_ATTRIBUTES,
    Kind::INTERNAL_IP6_SUBNET,
    Kind::INTERNAL_DNS_DOMAIN,
];

/// Builds the CFG_REPLY for a client that has leased `addresses` from `pool`.
//= IK-60
pub(in crate::ike) fn lease_reply(
    request: &Config,
    addresses: &[IpAddr],
    pool: &Pool,
    connection: &Connection,
) -> Config {
    let address = |ip: &IpAddr| match *ip {
        IpAddr::V4(ip) => ConfigAttribute::Ip4Address(Some(ip)),
        IpAddr::V6(ip) => ConfigAttribute::Ip6Address(Some((ip, 128))),
    };
    let server = |ip: &IpAddr| match *ip {
        IpAddr::V4(ip) => ConfigAttribute::Ip4Dns(Some(ip)),
        IpAddr::V6(ip) => ConfigAttribute::Ip6Dns(Some(ip)),
    };
    let of_leased_family = |v4: bool| addresses.iter().any(|leased| leased.is_ipv4() == v4);
    let servers = pool.dns.iter().filter(|ip| of_leased_family(ip.is_ipv4()));
    let mut attributes: Vec<ConfigAttribute> =
        addresses.iter().map(address).chain(servers.clone().map(server)).collect();
    //= EX-17
    //= DN-1
    if is_requested(request, Kind::INTERNAL_DNS_DOMAIN) && servers.count() > 0 {
        let domains = pool.domains.iter().take(limits::DOMAINS_MAX);
        attributes.extend(domains.map(|domain| ConfigAttribute::DnsDomain(domain.clone().into_bytes())));
    }
    let protected = connection.children.iter().flat_map(|child| &child.local_ts);
    let mut networks: Vec<Network> = protected.filter_map(|selector| selector.as_network()).collect();
    networks.sort();
    networks.dedup();
    let networks = networks.into_iter().filter(|network| {
        let v4 = network.address.is_ipv4();
        let kind = if v4 { Kind::INTERNAL_IP4_SUBNET } else { Kind::INTERNAL_IP6_SUBNET };
        is_requested(request, kind) && of_leased_family(v4)
    });
    attributes.extend(networks.take(limits::SUBNETS_MAX).map(subnet));
    attributes.extend(gateway_attributes(request));
    Config::new(ConfigType::CFG_REPLY, attributes)
}

/// Builds the CFG_REPLY for the attributes that any peer may query at any time. Returns `None` if none was requested.
//= IK-60
pub(in crate::ike) fn query_reply(request: Option<&Config>) -> Option<Config> {
    let attributes = gateway_attributes(request.filter(|request| request.kind == ConfigType::CFG_REQUEST)?);
    (!attributes.is_empty()).then(|| Config::new(ConfigType::CFG_REPLY, attributes))
}

/// Returns the requested attributes that describe the gateway. The version is empty so as not to disclose it.
fn gateway_attributes(request: &Config) -> Vec<ConfigAttribute> {
    let version = ConfigAttribute::ApplicationVersion(Vec::new());
    let supported = ConfigAttribute::SupportedAttributes(SUPPORTED.to_vec());
    [version, supported].into_iter().filter(|answer| is_requested(request, answer.kind())).collect()
}

fn is_requested(request: &Config, kind: Kind) -> bool {
    request.attributes.iter().any(|attribute| attribute.kind() == kind)
}

fn subnet(network: Network) -> ConfigAttribute {
    match network.address {
        IpAddr::V4(ip) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(network.prefix)).unwrap_or(0);
            ConfigAttribute::Ip4Subnet(Some((ip, mask.into())))
        }
        IpAddr::V6(ip) => ConfigAttribute::Ip6Subnet(Some((ip, network.prefix))),
    }
}
