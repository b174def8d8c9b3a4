//! Address ranges of both families: their union and difference.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipsec::policy::Network;
use node_config::networks::{cover, masked};

/// Returns all prefixes that contain `ip`, from the host prefix to the default route.
pub(super) fn supernets(ip: IpAddr) -> impl Iterator<Item = Network> {
    let width: u8 = if ip.is_ipv4() { 32 } else { 128 };
    (0..=width).rev().map(move |prefix| masked(ip, prefix))
}

/// Returns the prefix that contains only `ip`.
pub(super) fn host(ip: IpAddr) -> Network {
    Network { address: ip, prefix: if ip.is_ipv4() { 32 } else { 128 } }
}

/// Returns the address as it appears in a packet.
pub(super) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Returns the next higher address of the same family.
pub(super) fn successor(ip: IpAddr) -> Option<IpAddr> {
    offset(ip, 1)
}

/// Returns the next lower address of the same family.
pub(super) fn predecessor(ip: IpAddr) -> Option<IpAddr> {
    offset(ip, -1)
}

fn offset(ip: IpAddr, by: i32) -> Option<IpAddr> {
    Some(match ip {
        IpAddr::V4(ip) => Ipv4Addr::from(ip.to_bits().checked_add_signed(by)?).into(),
        IpAddr::V6(ip) => Ipv6Addr::from(ip.to_bits().checked_add_signed(by.into())?).into(),
    })
}

/// A set of addresses as inclusive ranges that neither overlap nor touch, keyed by their first address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges(BTreeMap<IpAddr, IpAddr>);

impl Ranges {
    pub(super) fn of(networks: impl IntoIterator<Item = Network>) -> Ranges {
        let mut ranges = Ranges::default();
        networks.into_iter().for_each(|network| ranges.insert(network.first(), network.last()));
        ranges
    }

    pub(super) fn insert(&mut self, first: IpAddr, last: IpAddr) {
        self.remove(first, last);
        let below = self.0.range(..first).next_back().filter(|(_, end)| successor(**end) == Some(first));
        let first = below.map_or(first, |(start, _)| *start);
        let last = successor(last).and_then(|above| self.0.remove(&above)).unwrap_or(last);
        self.0.insert(first, last);
    }

    pub(super) fn remove(&mut self, first: IpAddr, last: IpAddr) {
        let overlapping = self.0.range(..=last).rev().take_while(|(_, end)| **end >= first);
        let overlapping: Vec<(IpAddr, IpAddr)> = overlapping.map(|(start, end)| (*start, *end)).collect();
        for (start, end) in overlapping {
            self.0.remove(&start);
            self.0.extend(predecessor(first).filter(|_| start < first).map(|below| (start, below)));
            self.0.extend(successor(last).filter(|_| end > last).map(|above| (above, end)));
        }
    }

    pub(super) fn add_all(&mut self, other: &Ranges) {
        other.iter().for_each(|(first, last)| self.insert(first, last));
    }

    pub(super) fn remove_all(&mut self, other: &Ranges) {
        other.iter().for_each(|(first, last)| self.remove(first, last));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        self.overlaps(ip, ip)
    }

    pub(super) fn overlaps(&self, first: IpAddr, last: IpAddr) -> bool {
        self.0.range(..=last).next_back().is_some_and(|(_, end)| *end >= first)
    }

    /// Returns the fewest prefixes that cover exactly these addresses.
    pub(super) fn networks(&self) -> impl Iterator<Item = Network> {
        self.iter().filter_map(|(first, last)| cover(first, last)).flatten()
    }

    /// Like `networks`, with a default route as its two halves. The kernel takes a request to remove a routing rule without
    /// a source for any rule of that priority.
    pub(super) fn rule_sources(&self) -> impl Iterator<Item = Network> {
        self.networks().flat_map(|network| match network.prefix {
            0 => vec![masked(network.first(), 1), masked(network.last(), 1)],
            _ => vec![network],
        })
    }

    /// Returns the first and last address of each range, in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        self.0.iter().map(|(first, last)| (*first, *last))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_range_is_split_into_the_fewest_prefixes() {
        for (first, last, expected) in [
            ("10.20.0.10", "10.20.0.20", "10.20.0.10/31 10.20.0.12/30 10.20.0.16/30 10.20.0.20/32"),
            ("10.20.0.0", "10.20.255.255", "10.20.0.0/16"),
            ("10.20.0.7", "10.20.0.7", "10.20.0.7/32"),
            ("0.0.0.0", "255.255.255.255", "0.0.0.0/0"),
            ("255.255.255.253", "255.255.255.255", "255.255.255.253/32 255.255.255.254/31"),
            ("fd00::f", "fd00::20", "fd00::f/128 fd00::10/124 fd00::20/128"),
            ("::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", "::/0"),
        ] {
            let mut ranges = Ranges::default();
            ranges.insert(first.parse().unwrap(), last.parse().unwrap());
            let found: Vec<String> = ranges.networks().map(|network| network.to_string()).collect();
            assert_eq!(found.join(" "), expected);
        }
    }

    proptest! {
        #[test]
        fn ranges_behave_like_a_set_of_addresses(
            base in prop::sample::select(vec![0, u32::MAX - 39]),
            steps in prop::collection::vec((any::<bool>(), 0u32..40, 0u32..40), 0..12),
        ) {
            let ip = |at: u32| IpAddr::from(Ipv4Addr::from(base + at));
            let (mut ranges, mut model) = (Ranges::default(), BTreeSet::new());
            for (insert, a, b) in steps {
                let (first, last) = (a.min(b), a.max(b));
                if insert {
                    ranges.insert(ip(first), ip(last));
                    model.extend(first..=last);
                } else {
                    ranges.remove(ip(first), ip(last));
                    model.retain(|at| !(first..=last).contains(at));
                }
            }
            for at in 0..40 {
                prop_assert_eq!(ranges.contains(ip(at)), model.contains(&at));
            }
            let starts = model.iter().filter(|at| **at == 0 || !model.contains(&(**at - 1)));
            prop_assert_eq!(ranges.iter().count(), starts.count());
            prop_assert_eq!(&Ranges::of(ranges.networks()), &ranges);
        }
    }
}
