//! The nftables table of kernel forwarding. `accept` passes a frame up the stack.
//!
//! ```text
//!   outside, inside   not to this device's MAC ─> accept      a probe ─> returned to a member, else dropped
//!                     from a member's MAC ─> accept           `lease` is empty ─> accept
//!     outside         unfragmented ESP to a service address ─> owners_outside[SPI byte] ─> transmitted
//!     inside          prefixes4, prefixes6: longest match ─> owners_inside[segment] ─> routed into the TUN? ─> transmitted
//!   refresh (on lo)   the daemon's frame ─> restarts the timeout of the element in `lease`
//! ```
//!
//! ESP in UDP must also come from an address in `senders4` or `senders6`.
//!
//! Like the relay, the prefix chains try one hash lookup for each prefix length in use, longest first. Unlike an
//! interval map, this needs no recomputation when nested networks come and go.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use ipsec::policy::Network;
use ipsec::spec::{ESP_HEADER_LEN, PORT_NAT_T};
use ipsec::types::Segment;
use node_config::networks::masked;
use node_io::nftables::Expression::{
    Accept, AtLeast, Bits, Count, DestinationDevice, Drop, Goto, In, Is, IsNot, Link, Load, Map, Meta, NotIn,
    Refresh, SetLink, SetMeta, Transmit, Transport,
};
use node_io::nftables::{Change, Element, Expression, Hook, Key, SetKind};
use node_io::packet::{TEST_ETHERTYPE, TEST_PROTOCOL};

use super::peers::PROBE_SOURCE;
use super::prefixes::{Length, PrefixChange, Target};
use super::{Ingress, PerSide, Port};
use crate::default_route::LOOKUP_MARK;
use crate::ranges::octets;

pub(super) const TABLE: &str = "pontoon_forward";
pub(super) const MEMBERS: &str = "members";
const LEASE: &str = "lease";
const REFRESH: &str = "refresh";
const TO_OWNER: &str = "to_owner";
const CHECK_ROUTE: &str = "check_route";

/// The value of `Target::Relay`, which is the key of no segment.
const RELAY: [u8; 4] = [0xff; 4];

/// The metadata that carries an inner packet's segment from one rule to the next. It is zero again afterwards.
const SEGMENT: u32 = libc::NFT_META_PRIORITY as u32;

const DESTINATION_MAC: Expression = Link { at: 0, len: 6 };
const SOURCE_MAC: Expression = Link { at: 6, len: 6 };
const SET_DESTINATION_MAC: Expression = SetLink { at: 0, len: 6 };
const UDP_HEADER_LEN: u32 = 8;

/// The names and header fields of one address family.
struct Family {
    hosts: &'static str,
    networks: &'static str,
    prefixes: &'static str,
    senders: &'static str,
    key: Key,
    ethertype: libc::c_int,
    protocol: Expression,
    source: Expression,
    destination: Expression,
    highest: IpAddr,
}

const IPV4: Family = Family {
    hosts: "hosts4",
    networks: "networks4",
    prefixes: "prefixes4",
    senders: "senders4",
    key: Key::Ipv4,
    ethertype: libc::ETH_P_IP,
    protocol: Expression::Network { at: 9, len: 1 },
    source: Expression::Network { at: 12, len: 4 },
    destination: Expression::Network { at: 16, len: 4 },
    highest: IpAddr::V4(Ipv4Addr::BROADCAST),
};

const IPV6: Family = Family {
    hosts: "hosts6",
    networks: "networks6",
    prefixes: "prefixes6",
    senders: "senders6",
    key: Key::Ipv6,
    ethertype: libc::ETH_P_IPV6,
    // The next header. A fragment has another one, like every packet with extension headers.
    protocol: Expression::Network { at: 6, len: 1 },
    source: Expression::Network { at: 8, len: 16 },
    destination: Expression::Network { at: 24, len: 16 },
    highest: IpAddr::V6(Ipv6Addr::from_bits(u128::MAX)),
};

/// Returns the name of a side's map from segment to MAC address.
pub(super) fn owners(side: Ingress) -> &'static str {
    match side {
        Ingress::Outside => "owners_outside",
        Ingress::Inside => "owners_inside",
    }
}

/// Returns a segment's key in `owners`: an SPI with only its top byte left.
pub(super) fn segment_key(segment: Segment) -> [u8; 4] {
    [segment.0, 0, 0, 0]
}

/// Returns the content of a table without members, owners and prefixes.
pub(super) fn table(ports: &PerSide<Option<Port>>, tun: &str, expiry: Duration) -> Vec<Change> {
    let refresh = [
        &is_ethertype(TEST_ETHERTYPE)[..],
        &Expression::zero_key(),
        &[Refresh { set: LEASE, timeout: expiry }, Drop],
    ];
    let mut content = vec![
        Change::Set { name: MEMBERS, key: Key::Mac, value: None, kind: SetKind::Plain },
        Change::Set { name: LEASE, key: Key::Priority, value: None, kind: SetKind::Expiring },
        Change::Chain { name: REFRESH, hook: Hook::Ingress("lo".into()) },
        Change::Rule { chain: REFRESH, expressions: refresh.concat() },
    ];
    content.extend([IPV4, IPV6].map(|it| Change::Set {
        name: it.senders,
        key: it.key,
        value: None,
        kind: SetKind::Plain,
    }));
    for (side, port) in ports.iter() {
        content.extend(admission(side, port));
        content.extend(match side {
            Ingress::Outside => port.addresses.iter().flat_map(|address| esp(port, *address)).collect(),
            Ingress::Inside => inner(port, tun),
        });
    }
    content
}

/// Returns a side's base chain, with the rules that a frame must pass to be forwarded.
fn admission(side: Ingress, port: &Port) -> Vec<Change> {
    let chain = side.name();
    let (probes, segment) = match side {
        Ingress::Outside => ("probes_outside", Key::Spi),
        Ingress::Inside => ("probes_inside", Key::Priority),
    };
    let is_probe = [
        IPV4.protocol,
        Is(vec![TEST_PROTOCOL]),
        Expression::Network { at: 12, len: 4 },
        Is(PROBE_SOURCE.octets().into()),
    ];
    // The new EtherType takes the reply to the sender's packet socket, and keeps it from being returned again.
    let reverse = [
        SOURCE_MAC,
        SET_DESTINATION_MAC,
        Load(TEST_ETHERTYPE.to_be_bytes().into()),
        SetLink { at: 12, len: 2 },
    ];
    vec![
        map(owners(side), segment, Key::Mac),
        Change::Counter { name: chain },
        Change::Target { name: probes },
        rule(probes, &[&[SOURCE_MAC, In(MEMBERS)], &reverse, &transmit(port)]),
        rule(probes, &[&[Drop]]),
        Change::Chain { name: chain, hook: Hook::Ingress(port.name.clone()) },
        rule(chain, &[&[DESTINATION_MAC, IsNot(port.mac.into()), Accept]]),
        rule(chain, &[&IPV4.matches(), &is_probe, &[Goto(probes)]]),
        rule(chain, &[&[SOURCE_MAC, In(MEMBERS), Accept]]),
        rule(chain, &[&Expression::zero_key(), &[NotIn(LEASE), Accept]]),
    ]
}

/// Returns the rules for ESP to one service address, in UDP and as protocol 50.
fn esp(port: &Port, address: IpAddr) -> [Change; 2] {
    let (side, family) = (Ingress::Outside, Family::of(address.is_ipv6()));
    let mut addressed = [&family.matches()[..], &[family.destination.clone(), Is(octets(address))]].concat();
    if address.is_ipv4() {
        // Neither "more fragments" nor an offset.
        let fragment = Bits { keep: vec![0x3f, 0xff], flip: vec![0; 2] };
        addressed.extend([Expression::Network { at: 6, len: 2 }, fragment, Is(vec![0; 2])]);
    }
    let carries = |protocol: libc::c_int| [family.protocol.clone(), Is(vec![protocol as u8])];
    let encapsulated = [
        Transport { at: 2, len: 2 },
        Is(PORT_NAT_T.to_be_bytes().into()),
        // A NAT keepalive is shorter, but the padding of its frame would pass for the rest of an SPI.
        Transport { at: 4, len: 2 },
        AtLeast((UDP_HEADER_LEN as u16 + ESP_HEADER_LEN as u16).to_be_bytes().into()),
        // The non-ESP marker of IKE (RFC 3948, 2.2).
        Transport { at: UDP_HEADER_LEN, len: 4 },
        IsNot(vec![0; 4]),
    ];
    let is_sender = [family.source.clone(), In(family.senders)];
    let forward = |spi_at| {
        let segment = Bits { keep: segment_key(Segment(0xff)).into(), flip: vec![0; 4] };
        let address = [Transport { at: spi_at, len: 4 }, segment, Map(owners(side)), SET_DESTINATION_MAC];
        [&address[..], &[Count(side.name())], &transmit(port)].concat()
    };
    [
        rule(
            side.name(),
            &[&addressed, &carries(libc::IPPROTO_UDP), &encapsulated, &is_sender, &forward(UDP_HEADER_LEN)],
        ),
        rule(side.name(), &[&addressed, &carries(libc::IPPROTO_ESP), &forward(0)]),
    ]
}

/// Returns the maps and chains for inner packets. Their fragments have the destination too, and follow the same path.
fn inner(port: &Port, tun: &str) -> Vec<Change> {
    let side = Ingress::Inside;
    let reset = [Load(vec![0; 4]), SetMeta(SEGMENT)];
    let address = [Meta(SEGMENT), Map(owners(side)), SET_DESTINATION_MAC];
    let is_tunnelled = [DestinationDevice, Expression::is_device(tun)];
    let has_default = [Expression::MarkedDestinationDevice, Expression::is_device(tun)];
    let has_mark = |mark: u32| [Meta(libc::NFT_META_MARK as u32), Is(mark.to_ne_bytes().into())];
    let set_mark = |mark: u32| [Load(mark.to_ne_bytes().into()), SetMeta(libc::NFT_META_MARK as u32)];
    let forward = [&[Count(side.name())][..], &transmit(port)].concat();
    // The route is looked up last, which spares the packets of this node's own segments. A frame with another route gets
    // its destination back: `admission` has passed only those to this device.
    let mut content = vec![
        Change::Target { name: CHECK_ROUTE },
        rule(CHECK_ROUTE, &[&is_tunnelled, &forward]),
        // A default route into a tunnel applies only to a marked lookup. A mark of the host's own is left alone.
        rule(CHECK_ROUTE, &[&has_mark(0), &set_mark(LOOKUP_MARK), &has_default, &set_mark(0), &forward]),
        rule(CHECK_ROUTE, &[&has_mark(LOOKUP_MARK), &set_mark(0)]),
        rule(CHECK_ROUTE, &[&[Load(port.mac.into()), SET_DESTINATION_MAC]]),
        Change::Target { name: TO_OWNER },
        rule(TO_OWNER, &[&address, &reset, &[Goto(CHECK_ROUTE)]]),
        rule(TO_OWNER, &[&reset]),
    ];
    for family in [IPV4, IPV6] {
        content.extend([
            map(family.hosts, family.key, Key::Priority),
            map(family.networks, family.key, Key::Priority),
            Change::Target { name: family.prefixes },
            family.host_lookup(),
            rule(side.name(), &[&family.matches(), &[Goto(family.prefixes)]]),
        ]);
    }
    content
}

/// Returns the changes that rewrite the prefix chains for networks of these lengths.
pub(super) fn prefix_lookups(lengths: &BTreeSet<Length>) -> Vec<Change> {
    let mut changes = Vec::new();
    for family in [IPV4, IPV6] {
        changes.extend([Change::Flush { chain: family.prefixes }, family.host_lookup()]);
    }
    for length in lengths.iter().rev() {
        let family = Family::of(length.is_ipv6);
        let keep = octets(masked(family.highest, length.bits).address);
        let flip = with_length(vec![0; keep.len()], length.bits);
        changes.push(family.lookup(&[Bits { keep, flip }, Map(family.networks)]));
    }
    changes
}

/// Returns the changes to the maps from prefix to segment.
pub(super) fn prefix_changes(prefixes: &[PrefixChange]) -> Vec<Change> {
    let mut changes = Vec::new();
    for set in [IPV4.hosts, IPV4.networks, IPV6.hosts, IPV6.networks] {
        let (mut removed, mut added) = (Vec::new(), Vec::new());
        for change in prefixes.iter().filter(|change| map_of(change.prefix) == set) {
            let key = || with_length(octets(change.prefix.address), change.prefix.prefix);
            removed.extend(change.before.map(|_| Element::key(key())));
            added.extend(change.after.map(|target| match target {
                Target::Segment(segment) => Element::entry(key(), segment_key(segment)),
                Target::Relay => Element::entry(key(), RELAY),
            }));
        }
        changes.extend([Change::Take { set, elements: removed }, Change::Put { set, elements: added }]);
    }
    changes
}

/// Returns the changes that add (true) or remove these senders.
pub(super) fn sender_changes(senders: &BTreeMap<IpAddr, bool>) -> Vec<Change> {
    let changes = |is_ipv6: bool| {
        let elements = |is_added: bool| {
            let chosen = senders.iter().filter(|(ip, added)| (ip.is_ipv6(), **added) == (is_ipv6, is_added));
            chosen.map(|(ip, _)| Element::key(octets(*ip))).collect()
        };
        let set = Family::of(is_ipv6).senders;
        [Change::Take { set, elements: elements(false) }, Change::Put { set, elements: elements(true) }]
    };
    [false, true].into_iter().flat_map(changes).collect()
}

fn map_of(prefix: Network) -> &'static str {
    let family = Family::of(prefix.address.is_ipv6());
    if Length::of_network(prefix).is_some() { family.networks } else { family.hosts }
}

/// Sets the first bit after a prefix, if there is one. Networks of all lengths then have distinct keys in one map:
/// 10.1.0.0/16 has 10.1.128.0, and 10.1.0.0/24 has 10.1.0.128.
fn with_length(mut address: Vec<u8>, bits: u8) -> Vec<u8> {
    if let Some(octet) = address.get_mut(usize::from(bits / 8)) {
        *octet |= 0x80 >> (bits % 8);
    }
    address
}

impl Family {
    fn of(is_ipv6: bool) -> Family {
        if is_ipv6 { IPV6 } else { IPV4 }
    }

    /// Matches untagged frames of this family. Tagged frames belong to a VLAN device, but pass its parent first.
    fn matches(&self) -> [Expression; 2] {
        is_ethertype(self.ethertype as u16)
    }

    fn host_lookup(&self) -> Change {
        self.lookup(&[Map(self.hosts)])
    }

    /// Returns a rule that maps the destination to a segment. The first match decides, even if it forwards nothing.
    fn lookup(&self, to_segment: &[Expression]) -> Change {
        let destination = std::slice::from_ref(&self.destination);
        rule(self.prefixes, &[&self.matches(), destination, to_segment, &[SetMeta(SEGMENT), Goto(TO_OWNER)]])
    }
}

fn is_ethertype(ethertype: u16) -> [Expression; 2] {
    [Link { at: 12, len: 2 }, Is(ethertype.to_be_bytes().into())]
}

/// Sends the frame back out of its device. A saved rule that named the device would not load while that is missing.
fn transmit(port: &Port) -> [Expression; 4] {
    [Load(port.mac.into()), SetLink { at: 6, len: 6 }, Meta(libc::NFT_META_IIF as u32), Transmit]
}

fn map(name: &'static str, key: Key, value: Key) -> Change {
    Change::Set { name, key, value: Some(value), kind: SetKind::Plain }
}

/// Returns a rule for an Ethernet device. `nft` knows the types of header fields only after a test of the device's type.
fn rule(chain: &'static str, parts: &[&[Expression]]) -> Change {
    let mut expressions = parts.concat();
    if expressions.iter().any(|expression| matches!(expression, Link { .. } | SetLink { .. })) {
        let is_ethernet =
            vec![Meta(libc::NFT_META_IIFTYPE as u32), Is(libc::ARPHRD_ETHER.to_ne_bytes().into())];
        expressions = [is_ethernet, expressions].concat();
    }
    Change::Rule { chain, expressions }
}
