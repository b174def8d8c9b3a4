//! Decides the settings of `pontoon setup`: each comes from its flag, or else from the host, or else from a question.

use std::net::{IpAddr, SocketAddr};

use ipsec::policy::Network;
use node_api::CertificateKind;
use node_api::error::UserError;
use node_config::networks;
use node_pki::check_request;

use super::host::{Device, Host};
use super::questions::Questions;
use super::{Mode, SetupArgs};
use crate::join::CLUSTER_PORT;

/// An address as typed, with or without a prefix length. `None` stands for the word `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Typed(pub Option<(IpAddr, Option<u8>)>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub name: String,
    pub advertise: SocketAddr,
    /// Whether `advertise` is the address that a gateway has without `--advertise`.
    pub is_default_advertise: bool,
    pub second_path: Option<SocketAddr>,
    pub timing: Option<String>,
    /// The value of `outside.public`.
    pub public: Option<IpAddr>,
    /// The outside and the inside. `None` on a witness.
    pub sides: Option<[Side; 2]>,
    /// Only on the first node.
    pub access: Option<Access>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Side {
    pub device: String,
    pub address: Option<(IpAddr, u8)>,
    pub mode: Mode,
}

/// The settings of the first `gateway.toml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    pub public_name: String,
    pub pool: Network,
    pub networks: Vec<Network>,
    pub dns: Vec<IpAddr>,
    /// The pool's `snat`, for a full tunnel.
    pub snat: Option<String>,
}

pub fn plan(args: &SetupArgs, host: &Host, ask: &mut Questions<'_>) -> Result<Plan, UserError> {
    if host.devices.is_empty() {
        return Err(UserError::failed("this host has no network device with an address").hint("ip address"));
    }
    let name = match &args.name {
        Some(name) => Some(name.clone()),
        None if node_name(&host.name).is_ok() && host.name != "localhost" => Some(host.name.clone()),
        None => ask.require("--name", "A name for this node that no other node has", node_name)?,
    };
    if let Some(given) = args.advertise.filter(|given| !host.has_address(given.ip())) {
        return Err(UserError::usage(format!("--advertise: {} is not an address of this host", given.ip())));
    }
    if args.public.is_some() && args.steering != Some(Mode::Own) {
        return Err(UserError::usage("--public needs --steering own").hint("--public-name NAME"));
    }
    if args.witness {
        let advertise = match (args.advertise, &host.candidates()[..]) {
            (Some(given), _) => Some(given),
            (None, [only]) => Some(own_address(only)),
            (None, _) => {
                let question =
                    format!("The address at which the gateways reach this node: {}", listing(host));
                let parse = |text: &str| match advertise(text)? {
                    given if host.has_address(given.ip()) => Ok(given),
                    _ => Err("that is not an address of this host".to_owned()),
                };
                ask.require("--advertise", &question, parse)?
            }
        };
        let (name, advertise) = name.zip(advertise).ok_or_else(|| ask.unanswered())?;
        return Ok(Plan {
            name,
            advertise,
            is_default_advertise: false,
            second_path: None,
            timing: args.timing.clone(),
            public: args.public,
            sides: None,
            access: None,
        });
    }
    let is_first = !args.join
        && (args.address.is_some()
            || ask.confirm("Is this the first node of a new cluster?")?.unwrap_or(true));
    let Some(sides) = sides(args, host, ask)? else { return Err(ask.unanswered()) };
    let inside = host.device(&sides[1].device).unwrap_or(&host.devices[0]);
    let access = if is_first { access(args, host, &sides, inside, ask)? } else { None };
    let name = name.filter(|_| access.is_some() || !is_first).ok_or_else(|| ask.unanswered())?;
    Ok(Plan {
        name,
        advertise: args.advertise.unwrap_or(own_address(inside)),
        is_default_advertise: args.advertise.is_none_or(|it| it == own_address(inside)),
        second_path: args.advertise.and_then(|it| host.second_path(it, &sides[0].device, &sides[1].device)),
        timing: args.timing.clone(),
        public: args.public,
        sides: Some(sides),
        access,
    })
}

/// Returns `None` if a flag is missing.
fn sides(args: &SetupArgs, host: &Host, ask: &mut Questions<'_>) -> Result<Option<[Side; 2]>, UserError> {
    let named = |flag: &str, name: &Option<String>| {
        let found = name.as_deref().map(|name| device(host, name)).transpose();
        found.map_err(|why| UserError::usage(format!("{flag}: {why}")))
    };
    let (outside, inside) = (named("--outside", &args.outside)?, named("--inside", &args.inside)?);
    let candidates = host.candidates();
    let address = match args.address {
        Some(given) => Some(given),
        None => {
            let question = format!(
                "The address to which clients connect. For a cluster, an unused one; a single node may use its own: {}",
                listing(host)
            );
            ask.require("--address", &question, service_address)?
        }
    };
    let address = address.and_then(|typed| typed.0);
    let by_route = host.default_device.as_deref().and_then(|name| host.device(name));
    let only = (candidates.len() == 1).then(|| candidates[0]);
    let outside = match outside.or(address.and_then(|(ip, _)| host.device_of(ip))).or(by_route).or(only) {
        None if address.is_some() => {
            ask.require("--outside", "The device towards the clients", |it| device(host, it))?
        }
        found => found,
    };

    let others: Vec<&Device> = candidates.iter().copied().filter(|it| Some(*it) != outside).collect();
    let is_single = address.is_some_and(|(ip, _)| host.has_address(ip));
    let has_one_device = if inside.is_some() { inside == outside } else { others.is_empty() };
    let inside_address = match args.inside_address {
        Some(given) => Some(given),
        None if is_single || has_one_device => Some(Typed(None)),
        None => {
            let question =
                "An unused address in the protected network, as its next hop to the clients; or none";
            ask.require("--inside-address", question, optional_address)?
        }
    };
    let (Some(outside), Some(Typed(inside_address))) = (outside, inside_address) else { return Ok(None) };
    let inside = match (inside.or(inside_address.and_then(|(ip, _)| host.device_of(ip))), &others[..]) {
        (Some(found), _) => Some(found),
        (None, []) => Some(outside),
        (None, [only]) => Some(*only),
        (None, _) => {
            let question = format!("The device towards the protected network: {}", listing(host));
            ask.require("--inside", &question, |it| device(host, it))?
        }
    };
    let Some(inside) = inside.filter(|_| address.is_some()) else { return Ok(None) };
    let outside = side(outside, address, args.steering, host)?;
    let mut inside = side(inside, inside_address, args.steering.filter(|mode| *mode != Mode::Own), host)?;
    if inside.address.is_none() && inside.device == outside.device && outside.mode != Mode::Own {
        inside.mode = outside.mode;
    }
    Ok(Some([outside, inside]))
}

/// Chooses `announce` for an unused address on the link, which needs nothing of the network, and otherwise `external`.
fn side(
    device: &Device,
    address: Option<(IpAddr, Option<u8>)>,
    wanted: Option<Mode>,
    host: &Host,
) -> Result<Side, UserError> {
    let name = device.name.clone();
    let Some((ip, prefix)) = address else {
        return Ok(Side { device: name, address: None, mode: Mode::External });
    };
    let is_edge =
        |subnet: Network| subnet.prefix < 31 && ip.is_ipv4() && [subnet.first(), subnet.last()].contains(&ip);
    if device.subnets().any(is_edge) {
        return Err(UserError::usage(format!("{ip} is the network or broadcast address of {name}")));
    }
    let is_unused_on_link = device.prefix_of(ip).is_some() && !host.has_address(ip);
    let mode = wanted.unwrap_or(if is_unused_on_link { Mode::Announce } else { Mode::External });
    if mode == Mode::Own && !host.has_address(ip) {
        return Err(UserError::usage(format!("--steering own needs an address of this host, not {ip}"))
            .hint(format!("behind a NAT:  --address PRIVATE --public {ip}")));
    }
    if !matches!(mode, Mode::External | Mode::Own) && !is_unused_on_link {
        return Err(UserError::usage(format!(
            "that steering mode needs an unused address in a subnet of {name}, not {ip}"
        ))
        .hint("--steering external"));
    }
    let prefix = prefix.or(device.prefix_of(ip)).unwrap_or(if ip.is_ipv4() { 32 } else { 128 });
    Ok(Side { device: name, address: Some((ip, prefix)), mode })
}

/// Returns `None` if a flag is missing.
fn access(
    args: &SetupArgs,
    host: &Host,
    sides: &[Side; 2],
    inside: &Device,
    ask: &mut Questions<'_>,
) -> Result<Option<Access>, UserError> {
    let service: Vec<IpAddr> = sides.iter().filter_map(|side| side.address).map(|(ip, _)| ip).collect();
    let address = args.public.as_ref().or(service.first()).map(IpAddr::to_string).unwrap_or_default();
    let public_name = match &args.public_name {
        Some(given) => given.clone(),
        None => {
            let question =
                format!("The DNS name or public address that clients use (--public-name) [{address}]");
            let answer =
                ask.offer(&question, |it| public_name(if it.is_empty() { address.as_str() } else { it }))?;
            answer.unwrap_or(address)
        }
    };
    let is_ipv4 = match (args.pool, args.network.first()) {
        (Some(it), _) | (None, Some(&it)) => it.address.is_ipv4(),
        (None, None) => inside.subnets().any(|it| it.address.is_ipv4()),
    };
    let mut networks = args.network.clone();
    let is_full = args.full_tunnel || (networks.is_empty() && wants_full_tunnel(ask)?);
    if is_full {
        let address = if is_ipv4 { IpAddr::from([0; 4]) } else { IpAddr::from([0_u8; 16]) };
        networks.push(Network { address, prefix: 0 });
    }
    // Port blocks need an address that the nodes share, on the side of the default route.
    let uplink = sides.iter().find(|side| host.default_device.as_ref().is_none_or(|it| *it == side.device));
    let shared = uplink
        .and_then(|side| side.address)
        .map(|(ip, _)| ip)
        .filter(|ip| is_full && is_ipv4 && ip.is_ipv4() && !host.has_address(*ip));
    let snat = is_full.then(|| shared.map_or("node".to_owned(), |ip| ip.to_string()));
    // The clients divide the ports of that address among them, and a /24 leaves 218 to each.
    let sized = |pool: Network| if shared.is_some() { Network { prefix: 24, ..pool } } else { pool };
    if networks.is_empty() {
        networks
            .extend(inside.subnets().filter(|it| it.address.is_ipv4() == is_ipv4 && it.first() != it.last()));
        networks.sort_unstable();
        networks.dedup();
    }
    if networks.is_empty() {
        networks.extend(ask.require("--network", "The network that clients may reach", network)?);
    }
    let used = || host.addresses().chain(service.iter().copied());
    let is_free = |pool: &Network| {
        let mut routed = host.routes.iter().chain(&networks).filter(|it| it.prefix > 1);
        !used().any(|ip| pool.contains(ip))
            && !routed.any(|it| it.contains(pool.address) || pool.contains(it.address))
    };
    let pool = match args.pool.or_else(|| pools().filter(|_| is_ipv4).find(is_free).map(sized)) {
        Some(pool) => Some(pool),
        None => ask.require("--pool", "An unused network for the clients' addresses", network)?,
    };
    let Some(pool) = pool.filter(|_| !networks.is_empty()) else { return Ok(None) };
    if let Some(ip) = used().find(|ip| pool.contains(*ip)) {
        return Err(UserError::usage(format!("the pool {pool} contains {ip}, an address of this gateway")));
    }
    if networks.iter().all(|it| it.address.is_ipv4() != pool.address.is_ipv4()) {
        return Err(UserError::usage(format!("no --network has the address family of the pool {pool}")));
    }
    let is_protected = |ip: &IpAddr| !ip.is_loopback() && networks.iter().any(|it| it.contains(*ip));
    let dns = match args.dns.is_empty() {
        true => host.name_servers.iter().copied().filter(is_protected).collect(),
        false => args.dns.clone(),
    };
    Ok(Some(Access { public_name, pool, networks, dns, snat }))
}

fn wants_full_tunnel(ask: &mut Questions<'_>) -> Result<bool, UserError> {
    let question =
        "What clients reach through the tunnel: inside, or all for the Internet too (--full-tunnel) [inside]";
    let answer = ask.offer(question, |answer| match answer {
        "" | "inside" => Ok(false),
        "all" => Ok(true),
        _ => Err("answer inside or all".to_owned()),
    })?;
    Ok(answer == Some(true))
}

/// Returns the pools to try, none of which home routers commonly use.
fn pools() -> impl Iterator<Item = Network> {
    let pool = |first: u8, second: u8| Network { address: IpAddr::from([first, second, 0, 0]), prefix: 16 };
    let range =
        move |first: u8, seconds: std::ops::RangeInclusive<u8>| seconds.map(move |it| pool(first, it));
    range(10, 99..=254).chain(range(172, 24..=30)).chain(range(100, 64..=127))
}

fn own_address(device: &Device) -> SocketAddr {
    SocketAddr::new(device.addresses[0].0, CLUSTER_PORT)
}

fn listing(host: &Host) -> String {
    let entry = |it: &&Device| format!("{} has {}/{}", it.name, it.addresses[0].0, it.addresses[0].1);
    host.candidates().iter().map(entry).collect::<Vec<_>>().join(", ")
}

fn device<'h>(host: &'h Host, name: &str) -> Result<&'h Device, String> {
    host.device(name).ok_or_else(|| format!("no device {name:?} has an address; {}", listing(host)))
}

pub fn node_name(text: &str) -> Result<String, String> {
    let is_valid = text.len() <= 63
        && text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    is_valid
        .then(|| text.to_owned())
        .ok_or("expected a letter, then up to 62 letters, digits, -, _ or .".to_owned())
}

pub fn public_name(text: &str) -> Result<String, String> {
    let checked = check_request(&node_pki::request(text, CertificateKind::Gateway));
    checked.map(|()| text.to_owned()).map_err(|error| error.why.unwrap_or(error.what))
}

pub fn network(text: &str) -> Result<Network, String> {
    networks::network(text).map_err(|(what, help)| format!("{what}; {help}"))
}

pub fn service_address(text: &str) -> Result<Typed, String> {
    let (ip, prefix) = networks::address_and_prefix(text)
        .map_err(|_| "expected an IP address, such as 192.0.2.1".to_owned())?;
    if ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() {
        return Err(format!("other machines cannot reach {ip}"));
    }
    Ok(Typed(Some((ip, text.contains('/').then_some(prefix)))))
}

pub fn optional_address(text: &str) -> Result<Typed, String> {
    if text == "none" { Ok(Typed(None)) } else { service_address(text) }
}

pub fn advertise(text: &str) -> Result<SocketAddr, String> {
    let with_default_port = || text.parse().map(|ip| SocketAddr::new(ip, CLUSTER_PORT));
    text.parse()
        .or_else(|_| with_default_port())
        .map_err(|_| "expected an address, with or without a port".to_owned())
}
