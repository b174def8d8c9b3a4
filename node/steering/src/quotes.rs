//! Judges the ICMP errors from the outside by the packet that they quote, because a router may have any address.
//!
//! ```text
//!   quotes a packet to an address behind a tunnel or on the inside link ──> fails: no such packet has left in clear
//!   quotes one from a source of a default route into a tunnel ───────────> fails, unless a route of the host exempts it
//!   is too short to show the quoted destination, as a first fragment can be ─> fails
//! ```
//!
//! Each range is a rule. `nft` before 1.0.3 cannot read back a set for a field without a name, and would then refuse the
//! host's whole saved ruleset.

use std::cmp::Reverse;
use std::net::IpAddr;

use node_io::nftables::Expression::{Accept, AtLeast, Goto, Is, Meta, Transport};
use node_io::nftables::{Change, Expression};

use super::guard::{FAMILIES, Policy};
use super::ranges::{Ranges, octets};

/// By family.
const CHAINS: [&str; 2] = ["errors4", "errors6"];

const ICMP_REDIRECT: u8 = 5;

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
}

impl Quotes {
    /// `local` are the pools and the networks of the inside link. They count however many other networks `policy` protects.
    pub(super) fn new(policy: &Policy, local: &Ranges) -> Quotes {
        let mut routed = policy.protected.clone();
        routed.remove_all(&policy.direct_forward);
        let mut hidden = largest(&routed);
        hidden.add_all(&largest(local));
        let default_sources = policy.default_sources.clone();
        let direct =
            if default_sources.is_empty() { Ranges::default() } else { largest(&policy.direct_forward) };
        Quotes { hidden, default_sources, direct }
    }

    /// Returns the chains that judge errors, and the rules by which `chain` enters them. `fails` ends a failing rule.
    pub(super) fn rules(&self, chain: &'static str, fails: &[Expression]) -> Vec<Change> {
        let mut content = Vec::new();
        for (family, errors) in FAMILIES.iter().zip(CHAINS) {
            let (icmp, kinds, destination) = &family.errors;
            let rule = |matches: &[Expression], verdict: &[Expression]| Change::Rule {
                chain: errors,
                expressions: [matches, verdict].concat(),
            };
            content.push(Change::Target { name: errors });
            content.extend(family.within(destination, &self.hidden).map(|it| rule(&it, fails)));
            content.extend(family.within(destination, &self.direct).map(|it| rule(&it, &[Accept])));
            content.extend(
                family.within(&family.quoted_source, &self.default_sources).map(|it| rule(&it, fails)),
            );
            let is_complete = [destination.clone(), AtLeast(vec![0; octets(family.highest).len()])];
            content.extend([rule(&is_complete, &[Accept]), rule(&[], fails)]);

            let is_icmp = [Meta(libc::NFT_META_L4PROTO as u32), Is(vec![*icmp as u8])];
            for &kind in kinds.iter().filter(|kind| **kind != ICMP_REDIRECT) {
                let enters = [Transport { at: 0, len: 1 }, Is(vec![kind]), Goto(errors)];
                content.push(Change::Rule {
                    chain,
                    expressions: [&family.matches()[..], &is_icmp, &enters].concat(),
                });
            }
        }
        content
    }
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
        let quotes = Quotes::new(&Policy { protected, ..Policy::default() }, &Ranges::of([pool]));
        assert_eq!(quotes.hidden.iter().count(), RANGES_MAX + 1);
        assert!([[172, 16, 0, 1], [192, 168, 0, 1]].iter().all(|ip| quotes.hidden.contains((*ip).into())));
    }
}
