//! Finds chains of the host's firewall that drop what a node needs: the tunnels' connections, relayed replies to `snat`, and
//! packets to its own ports.
//!
//! The check evaluates the rules for packets of which only some properties are known. Any other condition may or may not
//! hold. A firewall that admits some hosts is therefore not reported, and the check needs no traffic and costs nothing per
//! packet. ICMP and connections that are already established do not count, because ufw passes both by default.

mod asymmetry;
mod packet;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

pub use asymmetry::AsymmetryWatch;
use ipsec::esp::Flow;
use ipsec::esp::flow::Ports;
use ipsec::esp::flow::protocol::{ESP, TCP, UDP};
use ipsec::policy::Network;
use ipsec::policy::snat::ALIASES;
use ipsec::spec::{PORT_IKE, PORT_NAT_T};
use node_config::networks::masked;
use node_io::nftables::legacy;
use node_io::nftables::ruleset::{self, FilterTable};
use packet::{ESTABLISHED, INVALID, Interface, NEW, Packet, UNTRACKED};

use crate::ranges::{host, supernets};
use crate::{Config, Mode};

/// The states of a connection's packets from and to the peer: opened by the peer, opened towards it, or not tracked.
const CONNECTIONS: [(u32, u32); 3] = [(NEW, ESTABLISHED), (ESTABLISHED, NEW), (UNTRACKED, UNTRACKED)];

/// Checks the host's input and forward chains, and reads them again only after a change.
#[derive(Clone, Debug)]
pub struct FirewallCheck {
    config: Option<Config>,
    checked: Option<Inputs>,
    findings: FirewallFindings,
}

/// The traffic that must pass, besides IKE and ESP to the outside addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FirewallNeeds {
    /// The networks behind tunnels.
    pub networks: Vec<Network>,
    /// The `snat` addresses at which replies for another node can arrive.
    pub snat: Vec<IpAddr>,
    /// The addresses at which other nodes must reach this one.
    pub advertise: Vec<SocketAddr>,
    /// The source and destination of a packet from a tunnel, whose replies cross another node.
    pub asymmetric: Option<(IpAddr, IpAddr)>,
}

/// Sentences that each name a chain and the packets that it drops.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FirewallFindings {
    pub forwarded: Vec<String>,
    pub ike: Vec<String>,
    pub esp: Vec<String>,
    pub cluster: Vec<String>,
    /// Applies only if the packet is tracked, which `AsymmetryWatch` finds out.
    pub asymmetric: Option<String>,
    /// A chain that drops TCP segments which connection tracking finds out of window; see `tcp_tracking`.
    pub invalid: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Inputs {
    generation: i32,
    /// These have no generation, so each update reads them.
    legacy: Vec<FilterTable>,
    devices: Vec<Interface>,
    /// For each family in use, the longest prefix that contains all networks behind tunnels.
    peers: Vec<Network>,
    snat: Vec<IpAddr>,
    /// Each address with its device, if packets can arrive on only one.
    advertise: Vec<(SocketAddr, Option<String>)>,
    asymmetric: Option<(IpAddr, IpAddr)>,
}

impl FirewallCheck {
    /// `config` is `None` on a witness.
    pub fn new(config: Option<Config>) -> FirewallCheck {
        FirewallCheck { config, checked: None, findings: FirewallFindings::default() }
    }

    /// Updates the findings. Blocks while it reads the rules, and needs CAP_NET_ADMIN.
    pub fn update(&mut self, needs: &FirewallNeeds) -> io::Result<()> {
        let inputs = Inputs {
            generation: ruleset::generation()?,
            legacy: legacy::filter_tables()?,
            devices: ruleset::device_names().iter().map(|name| Interface::named(name)).collect(),
            peers: [true, false]
                .into_iter()
                .filter_map(|is_ipv4| common_prefix(&needs.networks, is_ipv4))
                .collect(),
            snat: needs.snat.clone(),
            asymmetric: needs.asymmetric,
            advertise: needs.advertise.iter().map(|it| (*it, ruleset::device_with_subnet(it.ip()))).collect(),
        };
        if self.checked.as_ref() != Some(&inputs) {
            let mut tables = ruleset::filter_tables()?;
            tables.extend_from_slice(&inputs.legacy);
            self.findings = self.evaluate(&tables, &inputs);
            self.checked = Some(inputs);
        }
        Ok(())
    }

    pub fn findings(&self) -> &FirewallFindings {
        &self.findings
    }

    fn evaluate(&self, tables: &[FilterTable], inputs: &Inputs) -> FirewallFindings {
        let mut found = FirewallFindings::default();
        for (address, device) in &inputs.advertise {
            let may_receive =
                |it: &&Interface| device.as_ref().map_or(it.name != "lo", |name| it.name == *name);
            let devices = Vec::from_iter(inputs.devices.iter().filter(may_receive));
            let ports = [TCP, UDP].map(|protocol| (protocol, Some(address.port())));
            found.cluster.extend(blocked_ports(tables, &devices, address.ip(), &ports));
        }
        let Some(config) = &self.config else { return found };
        let devices =
            [&config.tun, &config.inside.device, &config.outside.device].map(|it| Interface::named(it));
        let [tun, inside, outside] = &devices;
        for address in &config.outside.addresses {
            let ports = [PORT_IKE, PORT_NAT_T].map(|port| (UDP, Some(port)));
            found.ike.extend(blocked_ports(tables, &[outside], address.ip, &ports));
            found.esp.extend(blocked_ports(tables, &[outside], address.ip, &[(ESP, None)]));
        }
        found
            .forwarded
            .extend(inputs.peers.iter().filter_map(|peers| blocked_tunnels(tables, &devices, *peers)));
        for (side, device) in [(&config.outside, outside), (&config.inside, inside)] {
            // With a shared MAC, the owner receives the replies itself.
            if side.mode != Mode::SharedMac && side.addresses.iter().any(|it| inputs.snat.contains(&it.ip)) {
                found.forwarded.extend(blocked_replies(tables, device, tun));
            }
        }
        found.forwarded.dedup();
        found.invalid = blocked_invalid(tables, &devices);
        found.asymmetric = inputs.asymmetric.and_then(|flow| blocked_asymmetric(tables, &devices, flow));
        found
    }
}

/// Names a chain that is certain to drop a packet of `flow`, which opens a connection unless it `is_reply`. Without the device
/// `to`, it goes to the host itself. Blocks while it reads the rules.
pub fn dropping_chain(from: &str, to: Option<&str>, flow: &Flow, is_reply: bool) -> Option<String> {
    let tables = [ruleset::filter_tables(), legacy::filter_tables()].map(Result::unwrap_or_default).concat();
    let (from, to) = (Interface::named(from), to.map(Interface::named));
    let destination_port = match flow.ports {
        Ports::Visible { destination, .. } if flow.protocol == TCP => Some(destination),
        _ => None,
    };
    let packet = Packet {
        protocol: flow.protocol,
        state: if is_reply { ESTABLISHED } else { NEW },
        source: host(flow.source),
        destination_port,
        ..packet_to(host(flow.destination), &from, to.as_ref())
    };
    packet.dropped_by(&tables)
}

fn common_prefix(networks: &[Network], is_ipv4: bool) -> Option<Network> {
    let of_family = || networks.iter().filter(move |network| network.address.is_ipv4() == is_ipv4);
    let lowest = of_family().map(|network| network.first()).min()?;
    let highest = of_family().map(|network| network.last()).max()?;
    supernets(lowest).find(|wider| wider.contains(highest))
}

/// Reports the `ports` of `address`, each a protocol with its port, that no host can reach through any of `devices`.
fn blocked_ports(
    tables: &[FilterTable],
    devices: &[&Interface],
    address: IpAddr,
    ports: &[(u8, Option<u16>)],
) -> Vec<String> {
    let blocked = ports.iter().filter_map(|&(protocol, destination_port)| {
        let mut chain = None;
        for from in devices {
            for state in [UNTRACKED, NEW] {
                let packet =
                    Packet { protocol, state, destination_port, ..packet_to(host(address), from, None) };
                chain = Some(packet.dropped_by(tables)?);
            }
        }
        let name = match (protocol, destination_port) {
            (TCP, Some(port)) => format!("TCP {port}"),
            (_, Some(port)) => format!("UDP {port}"),
            (_, None) => format!("IP protocol {protocol}"),
        };
        Some((chain?, name))
    });
    let sentence = |of_chain: &[(String, String)]| {
        let names = Vec::from_iter(of_chain.iter().map(|(_, name)| name.as_str()));
        format!("{} blocks {} to {address}", of_chain[0].0, names.join(" and "))
    };
    Vec::from_iter(blocked).chunk_by(|a, b| a.0 == b.0).map(sentence).collect()
}

/// Reports a chain that drops the replies which this node must relay to a client's owner.
fn blocked_replies(tables: &[FilterTable], from: &Interface, tun: &Interface) -> Option<String> {
    let reply = Packet { state: UNTRACKED, ..packet_to(ALIASES, from, Some(tun)) };
    let chain = reply.dropped_by(tables).and(Packet { protocol: UDP, ..reply }.dropped_by(tables))?;
    Some(format!(
        "{chain} drops the replies to snat that this node relays from {} to {}",
        from.name, tun.name
    ))
}

/// Reports a chain that drops a packet from a tunnel because this node has not seen the other direction of its flow.
fn blocked_asymmetric(
    tables: &[FilterTable],
    [tun, inside, _]: &[Interface; 3],
    (source, destination): (IpAddr, IpAddr),
) -> Option<String> {
    let packet =
        Packet { source: host(source), state: INVALID, ..packet_to(host(destination), tun, Some(inside)) };
    Some(format!(
        "{source} answers {destination} through another tunnel than the one that leads to it, and {} drops these \
         packets as invalid",
        packet.dropped_by(tables)?
    ))
}

/// Reports a chain that drops a tunnel's TCP segments only if they are invalid.
fn blocked_invalid(tables: &[FilterTable], [tun, inside, outside]: &[Interface; 3]) -> Option<String> {
    // Not all addresses, because a rule for the aliases of `snat` would then seem to accept the packet.
    let families = [masked(Ipv4Addr::UNSPECIFIED.into(), 1), masked(Ipv6Addr::UNSPECIFIED.into(), 1)];
    let directions = [(tun, inside), (inside, tun), (tun, outside), (outside, tun)];
    let mut flows = families.into_iter().flat_map(|any| directions.map(|(from, to)| (any, from, to)));
    flows.find_map(|(any, from, to)| {
        let dropped_by = |state| Packet { state, ..packet_to(any, from, Some(to)) }.dropped_by(tables);
        dropped_by(INVALID).filter(|_| dropped_by(ESTABLISHED).is_none())
    })
}

/// Reports a chain that lets no connection of the `peers` pass.
fn blocked_tunnels(
    tables: &[FilterTable],
    [tun, inside, outside]: &[Interface; 3],
    peers: Network,
) -> Option<String> {
    // Returns a packet from a peer through `device`, and one in the other direction.
    let packets = |device| {
        let other = if device == tun { peers } else { masked(peers.address, 0) };
        let request = Packet { source: peers, ..packet_to(other, tun, Some(device)) };
        (request, Packet { source: other, state: ESTABLISHED, ..packet_to(peers, device, Some(tun)) })
    };
    let may_connect = |device| {
        let (from_peer, to_peer) = packets(device);
        [TCP, UDP].into_iter().any(|protocol| {
            let passes = |packet, state| Packet { protocol, state, ..packet }.dropped_by(tables).is_none();
            CONNECTIONS.into_iter().any(|(from, to)| passes(from_peer, from) && passes(to_peer, to))
        })
    };
    // A full tunnel may be limited to the outside device.
    if may_connect(inside) || may_connect(outside) {
        return None;
    }
    let (request, reply) = packets(inside);
    let (chain, from, to) = match request.dropped_by(tables) {
        // A hub may be limited to traffic between its tunnels.
        Some(_) if may_connect(tun) => return None,
        Some(chain) => (chain, tun, inside),
        None => (reply.dropped_by(tables)?, inside, tun),
    };
    let family = if peers.address.is_ipv4() { "IPv4" } else { "IPv6" };
    Some(format!("{chain} drops the tunnels' {family} traffic from {} to {}", from.name, to.name))
}

/// Returns the first packet of a TCP connection from any source.
fn packet_to<'a>(destination: Network, from: &'a Interface, to: Option<&'a Interface>) -> Packet<'a> {
    let source = masked(destination.address, 0);
    Packet { from, to, protocol: TCP, state: NEW, source, destination, destination_port: None }
}
