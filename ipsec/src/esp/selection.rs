//! Chooses the SA of an outbound packet: among those that admit it, the longest route and then the highest rank.
//!
//! ```text
//!   destination ─> prefix ─┬─ a few SAs ─> each is tested
//!                          └─ many SAs ──> source ─> prefix ─> tested by descending rank, until one admits the packet
//! ```
//!
//! Many tunnels can lead to one network, as when each customer's `local_ts` reaches the same service. The second level
//! keeps the cost of a packet independent of their number, unless only protocols or ports tell them apart.

use std::collections::BTreeMap;

use super::Flow;
use super::routes::{Prefix, Routes};
use crate::policy::Selector;

/// The most SAs of one prefix that are tested one by one.
const SCANNED_MAX: usize = 4;

/// An index of SAs by their routes. `T` identifies an SA, and `R` ranks the SAs of one prefix.
#[derive(Debug)]
pub struct Selection<T, R> {
    routes: Routes<T>,
    /// For each prefix with more than `SCANNED_MAX` SAs: these SAs by their local selectors.
    by_source: BTreeMap<Prefix, Routes<(R, T)>>,
}

impl<T, R> Default for Selection<T, R> {
    fn default() -> Self {
        Selection { routes: Routes::default(), by_source: BTreeMap::new() }
    }
}

impl<T: Copy + Ord, R: Copy + Ord> Selection<T, R> {
    /// Adds an SA. `describe` returns the highest rank and the local selectors of this or any other SA of the index.
    /// These must not change until that SA is removed.
    pub fn insert<'a>(
        &mut self,
        routes: impl IntoIterator<Item = &'a Selector>,
        sa: T,
        describe: impl Fn(T) -> Option<(R, Vec<Selector>)>,
    ) {
        for route in routes {
            self.routes.insert(route, sa);
            for prefix in Prefix::of(route) {
                let all = self.routes.get(prefix);
                if all.len() <= SCANNED_MAX {
                    continue;
                }
                let index = self.by_source.entry(prefix).or_default();
                for &sa in if index.is_empty() { all } else { std::slice::from_ref(&sa) } {
                    let Some((rank, sources)) = describe(sa) else { continue };
                    sources.iter().for_each(|source| index.insert(source, (rank, sa)));
                }
            }
        }
    }

    /// Removes an SA, given all its routes. `describe` must still return what it did for `insert`.
    pub fn remove<'a>(
        &mut self,
        routes: impl IntoIterator<Item = &'a Selector>,
        sa: T,
        describe: impl Fn(T) -> Option<(R, Vec<Selector>)>,
    ) {
        for route in routes {
            self.routes.remove(route, sa);
            for prefix in Prefix::of(route) {
                if self.routes.get(prefix).len() <= SCANNED_MAX {
                    self.by_source.remove(&prefix);
                } else if let Some(index) = self.by_source.get_mut(&prefix)
                    && let Some((rank, sources)) = describe(sa)
                {
                    sources.iter().for_each(|source| index.remove(source, (rank, sa)));
                }
            }
        }
    }

    pub fn routes(&self) -> &Routes<T> {
        &self.routes
    }

    /// Returns the SA for `flow`. `admit` returns the rank with which an SA would carry the packet, if it would.
    pub fn select(&self, flow: &Flow, mut admit: impl FnMut(T) -> Option<R>) -> Option<T> {
        self.routes.matches(flow.destination).find_map(|(prefix, sas)| {
            let mut ranked = |sa| Some((admit(sa)?, sa));
            let mut best = None;
            if sas.len() <= SCANNED_MAX {
                best = sas.iter().copied().filter_map(ranked).max();
            } else {
                for sas in self.by_source.get(&prefix)?.candidates(flow.source) {
                    for &(highest, sa) in sas.iter().rev() {
                        if best >= Some((highest, sa)) {
                            break;
                        }
                        best = best.max(ranked(sa));
                    }
                }
            }
            Some(best?.1)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use proptest::prelude::*;

    use super::*;
    use crate::esp::flow::Ports;

    fn ip(at: u32) -> IpAddr {
        Ipv4Addr::from(at).into()
    }

    fn flow(source: u32, destination: u32) -> Flow {
        Flow {
            source: ip(source),
            destination: ip(destination),
            protocol: 47,
            ports: Ports::None,
            tos: 0,
            dont_fragment: false,
            is_fragment: false,
            identification: 0,
        }
    }

    #[test]
    fn one_of_1000_sas_with_the_same_route_is_tested() {
        let route = [Selector::addresses(ip(0), ip(255))];
        // Each SA has a source of its own, or all have the same one.
        for (sources, expected) in [(1_000, 7), (1, 999)] {
            let describe = |sa: u32| Some((sa, vec![Selector::host(ip(sa % sources))]));
            let (mut selection, mut tested) = (Selection::default(), Vec::new());
            (0..1_000).for_each(|sa| selection.insert(&route, sa, describe));
            selection.select(&flow(7 % sources, 9), |sa| {
                tested.push(sa);
                Some(sa)
            });
            assert_eq!(tested, [expected]);
        }
    }

    proptest! {
        /// An SA is its route's size, its sources, its highest rank, and the rank with which it carries the packet.
        #[test]
        fn choice_equals_a_test_of_every_sa(
            sas in prop::collection::vec((0u32..3, 0u32..12, 0u32..12, 0u8..4, prop::option::of(0u8..4)), 0..30),
            toggled in prop::collection::vec(0usize..30, 0..90),
            (source, destination) in (0u32..16, 0u32..5),
        ) {
            let last = |sa: usize| (1 << sas[sa].0) - 1;
            let sources = |sa: usize| sas[sa].1..=sas[sa].1 + sas[sa].2;
            let describe = |sa: usize| {
                Some((sas[sa].3, vec![Selector::addresses(ip(*sources(sa).start()), ip(*sources(sa).end()))]))
            };
            let admit = |sa: usize| Some(sas[sa].4?.min(sas[sa].3)).filter(|_| sources(sa).contains(&source));
            let (mut selection, mut present) = (Selection::default(), std::collections::BTreeSet::new());
            for sa in toggled.into_iter().filter(|sa| *sa < sas.len()) {
                let route = [Selector::addresses(ip(0), ip(last(sa)))];
                if present.remove(&sa) {
                    selection.remove(&route, sa, describe);
                } else {
                    present.insert(sa);
                    selection.insert(&route, sa, describe);
                }
                let routed = present.iter().copied().filter(|sa| destination <= last(*sa));
                let expected = routed.filter_map(|sa| Some((std::cmp::Reverse(last(sa)), admit(sa)?, sa))).max();
                let found = selection.select(&flow(source, destination), admit);
                prop_assert_eq!(found, expected.map(|it| it.2));
            }
        }
    }
}
