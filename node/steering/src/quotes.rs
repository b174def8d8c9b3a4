//! Judges the ICMP errors from the outside by the packet that they quote, because a router may have any address.
//!
//! ```text
//!   quotes a packet to an address behind a tunnel or on the inside link ──> fails: no such packet has left in clear
//!   quotes one from a source of a default route into a tunnel ───────────> fails, unless a route of the host exempts it
//!   is too short to show the quoted destination, or may name another in a routing header ─> fails
//! ```
//!
//! Errors to the node itself are judged by the first line, because it passes a lower path MTU on to the hosts behind it.
//!
//! Each range is a rule. `nft` before 1.0.3 cannot read back a set for a field without a name, and would then refuse the
//! host's whole saved ruleset.

use std::cmp::Reverse;
use std::net::IpAddr;

use ipsec::esp::flow::protocol;
use ipsec::spec::{PORT_IKE, PORT_NAT_T};
use node_io::nftables::Expression::{Accept, AtLeast, AtMost, Goto, Is, Jump, Meta, Transport};
use node_io::nftables::{Change, Expression};

use super::guard::{FAMILIES, Family, ICMP_REDIRECT, Policy};
use super::ranges::{Ranges, octets};

/// By family.
const CHAINS: [&str; 2] = ["errors4", "errors6"];

const PEER_CHAINS: [&str; 2] = ["peer_errors4", "peer_errors6"];
const OWN_CHAINS: [&str; 2] = ["own_errors4", "own_errors6"];

/// Linux treats every ICMPv6 type up to this one as an error (RFC 4443, 2.1).
const ICMPV6_ERROR_MAX: u8 = 127;
/// The position of the quoted packet in an error.
const QUOTE: u32 = 8;
/// The offset of the first Next Header field in an IPv6 packet, and the length of its fixed header.
const NEXT_HEADER: u32 = 6;
const IPV6_LEN: u32 = 40;
const PROTOCOL_AH: u8 = 51;
/// The first byte of an IPv4 header without options.
const PLAIN_IPV4: u8 = 0x45;

/// The most ranges of one kind and family, which bounds the work for each error.
const RANGES_MAX: usize = 256;

/// The addresses by which a quoted packet is judged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Quotes {
    /// Destinations to which nothing is forwarded through the outside.
    hidden: Ranges,
    default_sources: Ranges,
    /// The destinations that `default_sources` reach in clear.
    direct: Ranges,
    /// The destinations that only the node itself reaches in clear.
    own_direct: Ranges,
    /// The part of `hidden` that contains no outer address of a peer.
    without_peers: Ranges,
    /// Single addresses that are routed into a tunnel only for packets from `peer_sources`.
    peers: Ranges,
    peer_sources: Ranges,
}

impl Quotes {
    /// `local` are the pools and the networks of the inside link. They count however many other networks `policy` protects.
    /// `peer_networks` may contain the outer addresses of peers.
    pub(super) fn new(policy: &Policy, local: &Ranges, peer_networks: &Ranges) -> Quotes {
        let mut routed = policy.protected.clone();
        routed.remove_all(&policy.direct_forward);
        let mut hidden = largest(&routed);
        routed.remove_all(peer_networks);
        let (mut without_peers, local) = (largest(&routed), largest(local));
        hidden.add_all(&local);
        without_peers.add_all(&local);
        let default_sources = policy.default_sources.clone();
        let direct =
            if default_sources.is_empty() { Ranges::default() } else { largest(&policy.direct_forward) };
        let mut own_direct = policy.direct_output.clone();
        own_direct.remove_all(&policy.direct_forward);
        Quotes {
            hidden,
            default_sources,
            direct,
            own_direct: largest(&own_direct),
            without_peers,
            ..Quotes::default()
        }
    }

    /// Adds the connected peers' routed outer addresses, and their leases outside all pools.
    pub(super) fn with_peers(self, peers: &Ranges, peer_sources: Ranges) -> Quotes {
        Quotes { peers: largest(peers), peer_sources, ..self }
    }

    /// Returns the chains that judge forwarded errors, and the rules by which `chain` enters them. `fails` ends a failing rule.
    pub(super) fn rules(&self, chain: &'static str, fails: &[Expression]) -> Vec<Change> {
        let mut content = Vec::new();
        for ((family, errors), to_peers) in FAMILIES.iter().zip(CHAINS).zip(PEER_CHAINS) {
            let (_, _, destination) = &family.errors;
            let rule = |matches: &[Expression], verdict: &[Expression]| rule(errors, matches, verdict);
            content.extend([to_peers, errors].map(|name| Change::Target { name }));
            content
                .extend(family.within(destination, &self.peers).map(|it| self::rule(to_peers, &it, fails)));
            content.extend(family.within(destination, &self.hidden).map(|it| rule(&it, fails)));
            if family.highest.is_ipv6() {
                content.extend(quotes_extension().map(|it| rule(&it, fails)));
            }
            // Over IPv6, Linux lowers the path MTU even if the quoted source is not its own address.
            for sender in [&family.quoted_source, &family.destination] {
                content
                    .extend(family.within(sender, &self.peer_sources).map(|it| rule(&it, &[Jump(to_peers)])));
            }
            content.extend(family.within(destination, &self.direct).map(|it| rule(&it, &[Accept])));
            let from_default = family.within(&family.quoted_source, &self.default_sources);
            content.extend(from_default.map(|it| rule(&it, fails)));
            content.extend(last_rules(family, errors, fails));
            content.extend(entries(family, chain, &[], errors));
        }
        content
    }

    /// Like `rules`, and after those in the same table, for the errors to the node itself that meet the condition `from_outside`.
    pub(super) fn own_rules(
        &self,
        chain: &'static str,
        from_outside: &[Expression],
        fails: &[Expression],
    ) -> Vec<Change> {
        let mut content = Vec::new();
        for ((family, errors), to_peers) in FAMILIES.iter().zip(OWN_CHAINS).zip(PEER_CHAINS) {
            let (_, _, destination) = &family.errors;
            let rule = |matches: &[Expression], verdict: &[Expression]| rule(errors, matches, verdict);
            content.push(Change::Target { name: errors });
            content.extend(family.within(destination, &self.own_direct).map(|it| rule(&it, &[Accept])));
            content.extend(family.within(destination, &self.without_peers).map(|it| rule(&it, fails)));
            // A peer's outer address may lie inside its own `remote_ts`.
            content.extend(quotes_ipsec(family).iter().map(|it| rule(it, &[Accept])));
            content.extend(family.within(destination, &self.hidden).map(|it| rule(&it, fails)));
            let from_sources = family.within(&family.quoted_source, &self.peer_sources);
            content.extend(from_sources.map(|it| rule(&it, &[Jump(to_peers)])));
            content.extend(last_rules(family, errors, fails));
            content.extend(entries(family, chain, from_outside, errors));
        }
        content
    }
}

/// Returns the end of the chain `errors`.
fn last_rules(family: &Family, errors: &'static str, fails: &[Expression]) -> [Change; 2] {
    [rule(errors, &is_complete(family), &[Accept]), rule(errors, &[], fails)]
}

fn rule(chain: &'static str, matches: &[Expression], verdict: &[Expression]) -> Change {
    Change::Rule { chain, expressions: [matches, verdict].concat() }
}

/// Returns the rules of `chain` that send the family's errors to the chain `errors` if they also meet `condition`.
fn entries(
    family: &Family,
    chain: &'static str,
    condition: &[Expression],
    errors: &'static str,
) -> Vec<Change> {
    let (icmp, kinds, _) = &family.errors;
    let kinds: Vec<Expression> = if family.highest.is_ipv6() {
        vec![AtMost(vec![ICMPV6_ERROR_MAX])]
    } else {
        kinds.iter().filter(|kind| **kind != ICMP_REDIRECT).map(|kind| Is(vec![*kind])).collect()
    };
    let is_icmp = [Meta(libc::NFT_META_L4PROTO as u32), Is(vec![*icmp as u8])];
    let entry = |is_kind| {
        let matches =
            [&family.matches()[..], &is_icmp, &[Transport { at: 0, len: 1 }, is_kind], condition].concat();
        rule(chain, &matches, &[Goto(errors)])
    };
    kinds.into_iter().map(entry).collect()
}

/// Matches an error that is long enough to show the quoted destination. A first fragment need not be.
fn is_complete(family: &Family) -> [Expression; 2] {
    [family.errors.2.clone(), AtLeast(vec![0; octets(family.highest).len()])]
}

/// Matches the byte at offset `at` of the quoted packet.
fn quotes_byte(at: u32, value: u8) -> Vec<Expression> {
    vec![Transport { at: QUOTE + at, len: 1 }, Is(vec![value])]
}

/// Returns a condition for each start of an IPv6 header chain that has a routing header, or may have one further on. One other
/// extension header may stand directly before the payload.
fn quotes_extension() -> impl Iterator<Item = Vec<Expression>> {
    let others = [protocol::HOP_BY_HOP, protocol::DESTINATION, protocol::FRAGMENT, PROTOCOL_AH];
    let pairs = others.into_iter().flat_map(move |first| {
        let pair = move |second| [quotes_byte(NEXT_HEADER, first), quotes_byte(IPV6_LEN, second)].concat();
        others.into_iter().chain([protocol::ROUTING]).map(pair)
    });
    pairs.chain([quotes_byte(NEXT_HEADER, protocol::ROUTING)])
}

/// Returns a condition for each form of the node's IKE and ESP packets.
fn quotes_ipsec(family: &Family) -> Vec<Vec<Expression>> {
    // Each has a condition, the offset of the protocol number, and that of the UDP header.
    let forms = if family.highest.is_ipv4() {
        vec![(quotes_byte(0, PLAIN_IPV4), 9, 20)]
    } else {
        vec![
            (Vec::new(), NEXT_HEADER, IPV6_LEN),
            (quotes_byte(NEXT_HEADER, protocol::FRAGMENT), IPV6_LEN, IPV6_LEN + 8),
        ]
    };
    let mut conditions = Vec::new();
    for (form, protocol_at, udp_at) in forms {
        conditions.push([form.clone(), quotes_byte(protocol_at, protocol::ESP)].concat());
        for port in [PORT_IKE, PORT_NAT_T] {
            let from_port = vec![Transport { at: QUOTE + udp_at, len: 2 }, Is(port.to_be_bytes().to_vec())];
            conditions.push([form.clone(), quotes_byte(protocol_at, protocol::UDP), from_port].concat());
        }
    }
    if family.highest.is_ipv6() {
        // A later fragment shows no port, and the kernel ignores an error about it.
        let has_offset = vec![Transport { at: QUOTE + IPV6_LEN + 2, len: 2 }, AtLeast(vec![0, 8])];
        let is_udp = quotes_byte(IPV6_LEN, protocol::UDP);
        conditions.push([quotes_byte(NEXT_HEADER, protocol::FRAGMENT), is_udp, has_offset].concat());
    }
    conditions
}

/// Returns the `RANGES_MAX` largest ranges of each family.
fn largest(ranges: &Ranges) -> Ranges {
    let number = |ip| match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let mut kept = Ranges::default();
    for is_ipv6 in [false, true] {
        let mut of_family: Vec<_> = ranges.iter().filter(|(first, _)| first.is_ipv6() == is_ipv6).collect();
        of_family.sort_by_key(|&(first, last)| Reverse(number(last) - number(first)));
        of_family.into_iter().take(RANGES_MAX).for_each(|(first, last)| kept.insert(first, last));
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_pool_counts_beside_many_larger_networks() {
        let network = |text: String| node_config::networks::network(&text).unwrap();
        let sites = (0..1_000).map(|n| network(format!("10.{}.{}.0/24", n / 100, n % 100 * 2)));
        let pool = network("172.16.0.0/28".into());
        let protected = Ranges::of(sites.chain([pool, network("192.168.0.0/16".into())]));
        let quotes =
            Quotes::new(&Policy { protected, ..Policy::default() }, &Ranges::of([pool]), &Ranges::default());
        assert_eq!(quotes.hidden.iter().count(), RANGES_MAX + 1);
        assert!([[172, 16, 0, 1], [192, 168, 0, 1]].iter().all(|ip| quotes.hidden.contains((*ip).into())));
    }
}
