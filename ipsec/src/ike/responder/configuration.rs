//! What a peer is told when it asks how to configure itself (RFC 7296, 2.20 and 3.15; RFC 8598).
//!
//! ```text
//!   always, with an address        address, name servers of its family
//!   to who asks                    domains that these servers know, networks behind us, what we can tell, our version (not)
//!   never                          what we have none of: NetBIOS and DHCP servers, trust anchors of DNSSEC, a netmask
//! ```

use std::net::IpAddr;

use crate::limits;
use crate::policy::{Connection, Network, Pool};
use crate::wire::{Config, ConfigAttribute, ConfigAttributeType as Kind, ConfigType};

/// All that we tell anybody.
const TOLD: [Kind; 9] = [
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

/// For a client that has got these addresses of the pool.
//= IK-60
pub(in crate::ike) fn of_client(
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
    if asks(request, Kind::INTERNAL_DNS_DOMAIN) && servers.count() > 0 {
        let domains = pool.domains.iter().take(limits::DOMAINS_MAX);
        attributes.extend(domains.map(|domain| ConfigAttribute::DnsDomain(domain.clone().into_bytes())));
    }
    let behind_us = connection.children.iter().flat_map(|child| &child.local_ts);
    let mut networks: Vec<Network> = behind_us.filter_map(|selector| selector.as_network()).collect();
    networks.sort();
    networks.dedup();
    let networks = networks.into_iter().filter(|network| {
        let v4 = network.address.is_ipv4();
        let kind = if v4 { Kind::INTERNAL_IP4_SUBNET } else { Kind::INTERNAL_IP6_SUBNET };
        asks(request, kind) && of_leased_family(v4)
    });
    attributes.extend(networks.take(limits::SUBNETS_MAX).map(subnet));
    attributes.extend(about_us(request));
    Config::new(ConfigType::CFG_REPLY, attributes)
}

/// What anybody may ask at any time; `None` where nothing of that kind was asked.
//= IK-60
pub(in crate::ike) fn of_peer(request: Option<&Config>) -> Option<Config> {
    let attributes = about_us(request.filter(|request| request.kind == ConfigType::CFG_REQUEST)?);
    (!attributes.is_empty()).then(|| Config::new(ConfigType::CFG_REPLY, attributes))
}

/// Our version is nobody's business, which an empty answer says.
fn about_us(request: &Config) -> Vec<ConfigAttribute> {
    let version = ConfigAttribute::ApplicationVersion(Vec::new());
    let told = ConfigAttribute::SupportedAttributes(TOLD.to_vec());
    [version, told].into_iter().filter(|answer| asks(request, answer.kind())).collect()
}

fn asks(request: &Config, kind: Kind) -> bool {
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
