//! The segment of each inner prefix, from the destinations of all IKE SAs. No I/O.
//!
//! Selectors are split into prefixes as in `ipsec::esp::Routes`, so the longest match is the one that the relay finds.
//! An update takes time in proportion to the selectors that change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipsec::policy::Network;
use ipsec::types::{Segment, Spi};
use node_config::networks::cover;
use node_datapath::destinations::Destination;

/// The first prefix in the order of `Network`.
const LOWEST: Network = Network { address: std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), prefix: 0 };

/// The destination of the packets that match a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Segment(Segment),
    /// SAs of several segments have the prefix with the lowest priority value. The choice depends on their other
    /// selectors and age, and is left to the relay.
    Relay,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PrefixChange {
    pub(super) prefix: Network,
    pub(super) before: Option<Target>,
    pub(super) after: Option<Target>,
}

/// The family and length of a prefix that is shorter than a host address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Length {
    pub(super) is_ipv6: bool,
    pub(super) bits: u8,
}

impl Length {
    /// Returns `None` for a host address.
    pub(super) fn of_network(prefix: Network) -> Option<Length> {
        let length = Length { is_ipv6: prefix.address.is_ipv6(), bits: prefix.prefix };
        (prefix.first() != prefix.last()).then_some(length)
    }
}

/// Each pair of an IKE SA and one of its prefixes, with its priority, in both orders.
#[derive(Debug, Default)]
pub(super) struct Prefixes {
    by_sa: BTreeSet<(Spi, Network, u32)>,
    by_prefix: BTreeSet<(Network, u32, Spi)>,
    /// The number of pairs with each length.
    lengths: BTreeMap<Length, usize>,
}

impl Prefixes {
    /// Replaces the remote selectors of these SAs, and returns the prefixes whose target has changed.
    pub(super) fn set(
        &mut self,
        sas: impl Iterator<Item = (Spi, Vec<impl Into<Destination>>)>,
    ) -> Vec<PrefixChange> {
        let mut before: BTreeMap<Network, Option<Target>> = BTreeMap::new();
        for (spi, remote) in sas {
            let known = self.by_sa.range((spi, LOWEST, 0)..).take_while(|(other, ..)| *other == spi);
            let old: BTreeSet<(Network, u32)> =
                known.map(|&(_, prefix, priority)| (prefix, priority)).collect();
            let prefixes = |Destination { selector, priority }| {
                cover(selector.start, selector.end)
                    .into_iter()
                    .flatten()
                    .map(move |prefix| (prefix, priority))
            };
            let new = remote.into_iter().map(Into::into).flat_map(prefixes).collect();
            for &pair in old.symmetric_difference(&new) {
                before.entry(pair.0).or_insert_with(|| self.target(pair.0));
                self.set_pair(spi, pair, !old.contains(&pair));
            }
        }
        self.lengths.retain(|_, pairs| *pairs > 0);
        let change = |(prefix, before)| PrefixChange { prefix, before, after: self.target(prefix) };
        before.into_iter().map(change).filter(|change| change.before != change.after).collect()
    }

    /// Returns the lengths in use, other than those of host addresses.
    pub(super) fn network_lengths(&self) -> BTreeSet<Length> {
        self.lengths.keys().copied().collect()
    }

    /// Returns each SA once for each of its prefixes.
    pub(super) fn sas(&self) -> impl Iterator<Item = Spi> {
        self.by_sa.iter().map(|(spi, ..)| *spi)
    }

    fn set_pair(&mut self, spi: Spi, (prefix, priority): (Network, u32), is_present: bool) {
        if is_present {
            self.by_sa.insert((spi, prefix, priority));
            self.by_prefix.insert((prefix, priority, spi));
        } else {
            self.by_sa.remove(&(spi, prefix, priority));
            self.by_prefix.remove(&(prefix, priority, spi));
        }
        if let Some(length) = Length::of_network(prefix) {
            let pairs = self.lengths.entry(length).or_default();
            *pairs = if is_present { *pairs + 1 } else { *pairs - 1 };
        }
    }

    fn target(&self, prefix: Network) -> Option<Target> {
        let &(_, best, _) = self.by_prefix.range((prefix, 0, Spi(0))..).next()?;
        // The segment is the top byte of the SPI, so the first and the last SA have the lowest and the highest one.
        let sas = self.by_prefix.range((prefix, best, Spi(0))..=(prefix, best, Spi(u64::MAX)));
        let mut segments = sas.map(|(.., spi)| spi.segment());
        let first = segments.next()?;
        let is_unique = segments.next_back().is_none_or(|last| last == first);
        Some(if is_unique { Target::Segment(first) } else { Target::Relay })
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use ipsec::esp::Routes;
    use ipsec::policy::Selector;
    use node_config::networks::masked;
    use proptest::prelude::*;

    use super::*;

    fn ip(at: u32) -> IpAddr {
        Ipv4Addr::from(at).into()
    }

    #[test]
    fn unchanged_selectors_cause_no_update() {
        let mut prefixes = Prefixes::default();
        let sa = |spi| (Spi(spi), vec![Selector::addresses(ip(8), ip(15))]);
        assert_eq!(prefixes.set([sa(1)].into_iter()).len(), 1);
        assert_eq!(prefixes.set([sa(1)].into_iter()), []);
        assert_eq!(prefixes.set([sa(2), (Spi(1), Vec::new())].into_iter()), [], "an IKE SA rekey");
        assert_eq!(prefixes.set([(Spi(2), Vec::<Destination>::new())].into_iter()).len(), 1);
        assert!(prefixes.network_lengths().is_empty() && prefixes.sas().next().is_none());
    }

    #[test]
    fn prefix_follows_the_lowest_priority_value() {
        let mut prefixes = Prefixes::default();
        let mut set = |segment: u64, priorities: &[u32]| {
            let selector = Selector::addresses(ip(8), ip(15));
            let destinations: Vec<_> =
                priorities.iter().map(|&priority| Destination { selector, priority }).collect();
            prefixes.set([(Spi(segment << 56 | 1), destinations)].into_iter()).pop().and_then(|it| it.after)
        };
        assert_eq!(set(2, &[20]), Some(Target::Segment(Segment(2))));
        assert_eq!(set(1, &[10]), Some(Target::Segment(Segment(1))));
        assert_eq!(set(1, &[20]), Some(Target::Relay));
        assert_eq!(set(1, &[]), Some(Target::Segment(Segment(2))));
    }

    proptest! {
        /// Applies only the reported changes to a model of the kernel's maps, and compares it with the relay's index.
        #[test]
        fn longest_match_agrees_with_relay(
            updates in prop::collection::vec((0u64..3, 1u64..3, prop::collection::vec((0u32..40, 0u32..20), 0..3)), 0..20),
        ) {
            let (mut prefixes, mut kernel, mut sas) = (Prefixes::default(), BTreeMap::new(), BTreeMap::new());
            for batch in updates.chunks(3) {
                let batch: Vec<(Spi, Vec<Selector>)> = batch
                    .iter()
                    .map(|(segment, number, ranges)| {
                        let selector = |&(start, len): &(u32, u32)| Selector::addresses(ip(start), ip(start + len));
                        (Spi(segment << 56 | number), ranges.iter().map(selector).collect())
                    })
                    .collect();
                sas.extend(batch.clone());
                for change in prefixes.set(batch.into_iter()) {
                    prop_assert_eq!(kernel.remove(&change.prefix), change.before);
                    kernel.extend(change.after.map(|target| (change.prefix, target)));
                }
            }
            let mut routes = Routes::default();
            for (spi, remote) in &sas {
                remote.iter().for_each(|selector| routes.insert(selector, *spi));
            }
            let networks = prefixes.network_lengths().into_iter().rev().map(|length| length.bits);
            let lengths: Vec<u8> = [32].into_iter().chain(networks).collect();
            for address in (0..64).map(ip) {
                let found = lengths.iter().find_map(|bits| kernel.get(&masked(address, *bits))).copied();
                let expected = routes.candidates(address).next().map(|spis| {
                    let segment = spis[0].segment();
                    if spis.iter().all(|spi| spi.segment() == segment) { Target::Segment(segment) } else { Target::Relay }
                });
                prop_assert_eq!(found, expected, "{}", address);
            }
        }
    }
}
