//! Finds the groups whose selectors contain a destination: by address, and then by protocol and port.
//!
//! Overlapping ranges are spread over layers of disjoint ones. A lookup makes one binary search in each layer, so its
//! cost follows the depth of the nesting and not the number of rules. The size is linear in the number of selectors.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::esp::selectors::number;
use crate::policy::Selector;

/// The destination of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub address: IpAddr,
    pub protocol: u8,
    /// `None` matches only selectors for all ports.
    pub port: Option<u16>,
}

/// For IPv4 and for IPv6.
#[derive(Debug, Default)]
pub(super) struct Lookup([Layers<u128, Services>; 2]);

/// Sorted group numbers by `service`.
type Services = Layers<u32, Vec<usize>>;

/// The first and the last value of a range. It sorts before the ranges that it contains.
type Span<K> = (K, Reverse<K>);

#[derive(Debug, Default)]
struct Layers<K, V>(Vec<Vec<(K, K, V)>>);

impl Lookup {
    /// Takes selectors, each with the number of a group.
    pub fn new(entries: &[(&Selector, usize)]) -> Lookup {
        Lookup([false, true].map(|is_ipv6| {
            let mut all: BTreeMap<_, BTreeMap<_, BTreeSet<usize>>> = BTreeMap::new();
            for &(it, group) in entries.iter().filter(|(it, _)| it.start.is_ipv6() == is_ipv6) {
                let last_protocol = if it.protocol == 0 { u8::MAX } else { it.protocol };
                let services =
                    (service(it.protocol, it.start_port), Reverse(service(last_protocol, it.end_port)));
                let addresses = (number(it.start), Reverse(number(it.end)));
                all.entry(addresses).or_default().entry(services).or_default().insert(group);
            }
            Layers::new(all, |services| Layers::new(services, Vec::from_iter))
        }))
    }

    /// Returns true if a selector of one of the sorted `groups` contains `target`.
    pub fn contains(&self, target: Target, groups: &[usize]) -> bool {
        let address = number(target.address);
        let [first, last] = [0, u16::MAX].map(|end| service(target.protocol, target.port.unwrap_or(end)));
        let has_member = |allowed: &Vec<usize>| {
            let (few, many) =
                if allowed.len() < groups.len() { (&allowed[..], groups) } else { (groups, &allowed[..]) };
            few.iter().any(|group| many.binary_search(group).is_ok())
        };
        let mut networks = self.0[usize::from(target.address.is_ipv6())].containing(address, address);
        networks.any(|services| services.containing(first, last).any(has_member))
    }
}

impl<K: Copy + Ord, V> Layers<K, V> {
    fn new<T>(ranges: BTreeMap<Span<K>, T>, finish: impl Fn(T) -> V) -> Layers<K, V> {
        let mut layers: Vec<Vec<(K, K, V)>> = Vec::new();
        for ((first, Reverse(last)), value) in ranges {
            let entry = (first, last, finish(value));
            match layers.iter_mut().find(|layer| layer.last().is_some_and(|before| before.1 < first)) {
                Some(layer) => layer.push(entry),
                None => layers.push(vec![entry]),
            }
        }
        Layers(layers)
    }

    fn containing(&self, first: K, last: K) -> impl Iterator<Item = &V> {
        self.0.iter().filter_map(move |layer| {
            let (start, _, value) = layer.get(layer.partition_point(|entry| entry.1 < last))?;
            (*start <= first).then_some(value)
        })
    }
}

fn service(protocol: u8, port: u16) -> u32 {
    (u32::from(protocol) << 16) | u32::from(port)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Both families get the same numbers.
    fn address(is_ipv6: bool, low: u32) -> IpAddr {
        if is_ipv6 { IpAddr::V6(u128::from(low).into()) } else { IpAddr::V4(low.into()) }
    }

    prop_compose! {
        fn selector()(six in any::<bool>(), at in 0..6_u32, more in 0..4_u32, protocol in 0..3_u8, port in 0..6_u16, ports in 0..4_u16) -> Selector {
            let whole = Selector { protocol, ..Selector::addresses(address(six, at), address(six, at + more)) };
            if protocol == 0 || ports == 3 { whole } else { Selector { start_port: port, end_port: port + ports, ..whole } }
        }
    }

    proptest! {
        #[test]
        fn lookup_agrees_with_comparing_every_selector(entries in prop::collection::vec((selector(), 0..6_usize), 0..40), six: bool) {
            let lookup = Lookup::new(&entries.iter().map(|(it, group)| (it, *group)).collect::<Vec<_>>());
            for case in 0..270_u16 {
                let (address, protocol) = (address(six, (case % 10).into()), (case / 90 + 1) as u8);
                let port = (case / 10 % 9).checked_sub(1);
                let (start_port, end_port) = (port.unwrap_or(0), port.unwrap_or(u16::MAX));
                let wanted = Selector { protocol, start_port, end_port, ..Selector::host(address) };
                let expected = entries.iter().any(|(it, group)| [1, 4].contains(group) && it.covers(&wanted));
                assert_eq!(lookup.contains(Target { address, protocol, port }, &[1, 4]), expected, "{wanted}");
            }
        }
    }
}
