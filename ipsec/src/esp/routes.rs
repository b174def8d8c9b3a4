//! Looks up candidate SAs by inner destination address, longest prefix first.
//!
//! There is one map per prefix length in use, probed from longest to shortest. Leased addresses are all /32 or /128, so
//! remote access needs one probe; site-to-site networks add a few. Other address ranges are split into prefixes.

use std::collections::HashMap;
use std::net::IpAddr;

use super::hash::SeededHasher;
use super::selectors::number;
use crate::policy::Selector;

type Level<T> = HashMap<u128, Box<[T]>, SeededHasher>;

/// Prefixes of one family, each with its SAs in ascending order.
#[derive(Clone, Debug)]
struct Family<T> {
    /// (prefix length, prefix -> SAs), longest first; no level is empty.
    levels: Vec<(u32, Level<T>)>,
}

/// An index of remote selectors. `T` identifies an SA: a Child SA's table index, or an IKE SA's SPI.
#[derive(Clone, Debug)]
pub struct Routes<T> {
    ipv4: Family<T>,
    ipv6: Family<T>,
}

/// A key of `Routes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Prefix {
    address: u128,
    length: u32,
    is_ipv4: bool,
}

impl<T> Default for Routes<T> {
    fn default() -> Self {
        Routes { ipv4: Family { levels: Vec::new() }, ipv6: Family { levels: Vec::new() } }
    }
}

impl<T: Copy + Ord> Routes<T> {
    pub fn insert(&mut self, selector: &Selector, sa: T) {
        Prefix::of(selector).for_each(|prefix| self.insert_prefix(prefix, sa));
    }

    pub fn remove(&mut self, selector: &Selector, sa: T) {
        Prefix::of(selector).for_each(|prefix| self.remove_prefix(prefix, sa));
    }

    pub(super) fn insert_prefix(&mut self, prefix: Prefix, sa: T) {
        let sas = self.family(prefix).level(prefix.length).entry(prefix.address).or_default();
        if let Err(at) = sas.binary_search(&sa) {
            *sas = [&sas[..at], &[sa], &sas[at..]].concat().into();
        }
    }

    pub(super) fn remove_prefix(&mut self, prefix: Prefix, sa: T) {
        let family = self.family(prefix);
        let level = family.level(prefix.length);
        if let Some(sas) = level.get_mut(&prefix.address)
            && let Ok(at) = sas.binary_search(&sa)
        {
            *sas = [&sas[..at], &sas[at + 1..]].concat().into();
            if sas.is_empty() {
                level.remove(&prefix.address);
            }
        }
        if level.is_empty() {
            family.levels.retain(|(length, _)| *length != prefix.length);
        }
    }

    /// Returns the candidate lists for `destination`, longest prefix first. Each list is in ascending order.
    pub fn candidates(&self, destination: IpAddr) -> impl Iterator<Item = &[T]> + '_ {
        self.matches(destination).map(|(_, sas)| sas)
    }

    /// Like `candidates`, with the prefix of each list.
    pub fn matches(&self, destination: IpAddr) -> impl Iterator<Item = (Prefix, &[T])> + '_ {
        let is_ipv4 = destination.is_ipv4();
        let (family, width) = if is_ipv4 { (&self.ipv4, 32) } else { (&self.ipv6, 128) };
        let destination = number(destination);
        family.levels.iter().filter_map(move |&(length, ref level)| {
            let address = mask(destination, length, width);
            level.get(&address).map(|sas| (Prefix { address, length, is_ipv4 }, &sas[..]))
        })
    }

    /// Returns the SAs that have exactly this prefix.
    pub(super) fn get(&self, prefix: Prefix) -> &[T] {
        let family = if prefix.is_ipv4 { &self.ipv4 } else { &self.ipv6 };
        let level = family.levels.iter().find(|(length, _)| *length == prefix.length);
        level.and_then(|(_, level)| level.get(&prefix.address)).map_or(&[], |sas| sas)
    }

    pub fn is_empty(&self) -> bool {
        self.ipv4.levels.is_empty() && self.ipv6.levels.is_empty()
    }

    fn family(&mut self, prefix: Prefix) -> &mut Family<T> {
        if prefix.is_ipv4 { &mut self.ipv4 } else { &mut self.ipv6 }
    }
}

impl Prefix {
    /// Splits the addresses of a selector into prefixes.
    pub fn of(selector: &Selector) -> impl Iterator<Item = Prefix> + use<> {
        let is_ipv4 = selector.start.is_ipv4();
        prefixes(number(selector.start), number(selector.end), if is_ipv4 { 32 } else { 128 })
            .map(move |(address, length)| Prefix { address, length, is_ipv4 })
    }

    /// Returns the prefixes of these selectors, each once and in order.
    pub fn distinct<'a>(selectors: impl IntoIterator<Item = &'a Selector>) -> Vec<Prefix> {
        let mut prefixes: Vec<Prefix> = selectors.into_iter().flat_map(Prefix::of).collect();
        prefixes.sort_unstable();
        prefixes.dedup();
        prefixes
    }

    /// Like `distinct`, without the prefixes that lie within another.
    pub(super) fn outermost<'a>(selectors: impl IntoIterator<Item = &'a Selector>) -> Vec<Prefix> {
        let mut prefixes = Prefix::distinct(selectors);
        // Within a family, a prefix then directly precedes those that it contains.
        prefixes.sort_by_key(|it| it.is_ipv4);
        prefixes.dedup_by(|next, kept| next.is_ipv4 == kept.is_ipv4 && kept.joined(*next) == *kept);
        prefixes
    }

    /// Returns, for each family among `prefixes`, the longest prefix that covers all of them.
    pub(super) fn covering(prefixes: &[Prefix]) -> Vec<Prefix> {
        let of_family = |is_ipv4| prefixes.iter().copied().filter(move |it| it.is_ipv4 == is_ipv4);
        [true, false].into_iter().filter_map(|is_ipv4| of_family(is_ipv4).reduce(Prefix::joined)).collect()
    }

    /// Returns the longest prefix that covers two of one family.
    fn joined(self, other: Prefix) -> Prefix {
        let width = if self.is_ipv4 { 32 } else { 128 };
        let common = (self.address ^ other.address).leading_zeros() - (128 - width);
        let length = common.min(self.length).min(other.length);
        Prefix { address: mask(self.address, length, width), length, ..self }
    }

    pub fn is_default_route(self) -> bool {
        self.length == 0
    }
}

impl<T> Family<T> {
    fn level(&mut self, length: u32) -> &mut Level<T> {
        let at = match self.levels.binary_search_by(|(other, _)| length.cmp(other)) {
            Ok(at) => at,
            Err(at) => {
                self.levels.insert(at, (length, Level::default()));
                at
            }
        };
        &mut self.levels[at].1
    }
}

/// Keeps the first `length` of `width` bits of `address` and clears the rest.
fn mask(address: u128, length: u32, width: u32) -> u128 {
    let host = width - length;
    address.checked_shr(host).and_then(|kept| kept.checked_shl(host)).unwrap_or(0)
}

/// Splits `start..=end` into prefixes, at most two of each length.
fn prefixes(start: u128, end: u128, width: u32) -> impl Iterator<Item = (u128, u32)> {
    let mut next = (start <= end).then_some(start);
    std::iter::from_fn(move || {
        let first = next?;
        // As large as the alignment of `first` and the rest of the range allow.
        let mut host = first.trailing_zeros().min(width);
        while last_of(first, host) > end {
            host -= 1;
        }
        let last = last_of(first, host);
        next = if last == end { None } else { Some(last + 1) };
        Some((first, width - host))
    })
}

fn last_of(first: u128, host: u32) -> u128 {
    first | 1u128.checked_shl(host).map_or(u128::MAX, |size| size - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::esp::table::ChildIndex;
    use crate::record::samples::net;
    use proptest::prelude::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn found(routes: &Routes<ChildIndex>, destination: &str) -> Vec<u32> {
        routes.candidates(ip(destination)).flatten().map(|child| child.0).collect()
    }

    #[test]
    fn longest_prefix_is_first_candidate() {
        let mut routes = Routes::default();
        for (child, selector) in
            ["0.0.0.0/0", "10.0.0.0/8", "10.9.0.7/32", "10.9.0.7/32", "::/0", "2001:db8::/32"]
                .into_iter()
                .enumerate()
        {
            routes.insert(&net(selector), ChildIndex(child as u32));
        }
        for (destination, children) in [
            ("10.9.0.7", &[2, 3, 1, 0][..]),
            ("10.9.0.8", &[1, 0]),
            ("192.0.2.1", &[0]),
            ("2001:db8::5", &[5, 4]),
            ("2001:db9::5", &[4]),
        ] {
            assert_eq!(found(&routes, destination), children, "{destination}");
        }
        routes.remove(&net("10.9.0.7/32"), ChildIndex(2));
        routes.remove(&net("0.0.0.0/0"), ChildIndex(0));
        assert_eq!(found(&routes, "10.9.0.7"), [3, 1]);
        for (child, selector) in [(1, "10.0.0.0/8"), (3, "10.9.0.7/32"), (4, "::/0"), (5, "2001:db8::/32")] {
            routes.remove(&net(selector), ChildIndex(child));
        }
        assert!(routes.is_empty(), "no entries remain");
    }

    #[test]
    fn ranges_become_prefixes() {
        let max = u128::MAX;
        for (start, end, width, expected) in [
            (0, 0xffff_ffff, 32, vec![(0, 0)]),
            (10, 10, 32, vec![(10, 32)]),
            (1, 6, 32, vec![(1, 32), (2, 31), (4, 31), (6, 32)]),
            (0, max, 128, vec![(0, 0)]),
            (max, max, 128, vec![(max, 128)]),
            (7, 6, 32, vec![]),
        ] {
            assert_eq!(prefixes(start, end, width).collect::<Vec<_>>(), expected, "{start}-{end}");
        }
    }

    proptest! {
        #[test]
        fn range_matches_exactly_its_addresses(start: u32, size in 0u32..100_000, probe in -10i64..100_010) {
            let end = start.saturating_add(size);
            let mut routes = Routes::default();
            let selector = Selector::addresses(IpAddr::V4(start.into()), IpAddr::V4(end.into()));
            routes.insert(&selector, ChildIndex(1));
            let address = (i64::from(start) + probe).clamp(0, i64::from(u32::MAX)) as u32;
            let hit = routes.candidates(IpAddr::V4(address.into())).next().is_some();
            prop_assert_eq!(hit, start <= address && address <= end);
            routes.remove(&selector, ChildIndex(1));
            prop_assert!(routes.is_empty());
        }
    }
}
