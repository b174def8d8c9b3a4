//! The disjoint address intervals of the filter's maps of networks, and the steps from one set of them to the next.
//!
//! One transaction of the kernel holds only a few thousand elements. A larger change therefore proceeds in address order,
//! and after each step every address has either its old segment or its new one:
//!
//! ```text
//!   current   AAAA B AAAA B AAAA B AAAA
//!   step      AAAAAAAAAAAAAAAAAA B AAAA
//!   target    AAAAAAAAAAAAAAAAAAAAAAAAA
//! ```

use std::collections::BTreeSet;

use ipsec::types::Segment;

/// The addresses of one family from `first` to `last`, and the segment that receives their packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval {
    pub first: u128,
    pub last: u128,
    pub segment: Segment,
}

/// Converts networks that may overlap to ascending, disjoint intervals. Where two overlap, the narrower wins.
pub fn disjoint(networks: &[Interval]) -> Vec<Interval> {
    // The addresses at which a network starts, or before which it has ended.
    let mut bounds: Vec<(u128, usize)> = Vec::with_capacity(2 * networks.len());
    for (index, network) in networks.iter().enumerate() {
        bounds.push((network.first, index));
        bounds.extend(network.last.checked_add(1).map(|after| (after, index)));
    }
    bounds.sort();

    let mut open: BTreeSet<(u128, usize)> = BTreeSet::new();
    let mut intervals = Vec::new();
    let mut current: Option<Interval> = None;
    for at_one_address in bounds.chunk_by(|one, other| one.0 == other.0) {
        let at = at_one_address[0].0;
        for &(_, index) in at_one_address {
            let by_width = (networks[index].last - networks[index].first, index);
            if !open.remove(&by_width) {
                open.insert(by_width);
            }
        }
        let segment = open.first().map(|&(_, index)| networks[index].segment);
        if segment != current.map(|it| it.segment) {
            intervals.extend(current.map(|ended| Interval { last: at - 1, ..ended }));
            current = segment.map(|segment| Interval { first: at, last: u128::MAX, segment });
        }
    }
    intervals.extend(current);
    intervals
}

/// Returns the intervals of `all` that `other` lacks. Both are ascending.
pub fn missing_in<'a>(other: &'a [Interval], all: &'a [Interval]) -> impl Iterator<Item = &'a Interval> {
    let mut others = other.iter().peekable();
    all.iter().filter(move |interval| {
        while others.next_if(|other| other.first < interval.first).is_some() {}
        others.peek() != Some(interval)
    })
}

/// Returns the next intervals on the way to `target`. About `changes_max` are removed and as many added, which must be
/// at least 3.
pub fn step(current: &[Interval], target: &[Interval], changes_max: usize) -> Vec<Interval> {
    let first_left =
        [missing_in(target, current).nth(changes_max), missing_in(current, target).nth(changes_max)];
    let Some(cut) = first_left.into_iter().flatten().map(|it| it.first).min() else { return target.to_vec() };
    let new = target
        .iter()
        .take_while(|it| it.first < cut)
        .map(|it| Interval { last: it.last.min(cut - 1), ..*it });
    let old =
        current.iter().skip_while(|it| it.last < cut).map(|it| Interval { first: it.first.max(cut), ..*it });
    new.chain(old).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Gives each range its position as its segment.
    fn networks(ranges: &[(u128, u128)]) -> Vec<Interval> {
        (0..).zip(ranges).map(|(at, &(first, last))| Interval { first, last, segment: Segment(at) }).collect()
    }

    fn lookup(intervals: &[Interval], address: u128) -> Option<u8> {
        assert!(intervals.windows(2).all(|pair| pair[0].last < pair[1].first), "{intervals:?}");
        intervals.iter().find(|it| (it.first..=it.last).contains(&address)).map(|it| it.segment.0)
    }

    fn ranges() -> impl Strategy<Value = Vec<(u128, u128)>> {
        prop::collection::vec((0u128..60, 0u128..20).prop_map(|(first, len)| (first, first + len)), 0..20)
    }

    #[test]
    fn nested_networks_map_to_innermost_segment() {
        let intervals = disjoint(&networks(&[(0, u128::MAX), (10, 20), (15, 17), (21, 30)]));
        let expected = [
            (0, 0),
            (9, 0),
            (10, 1),
            (14, 1),
            (15, 2),
            (17, 2),
            (18, 1),
            (20, 1),
            (21, 3),
            (31, 0),
            (u128::MAX, 0),
        ];
        for (address, segment) in expected {
            assert_eq!(lookup(&intervals, address), Some(segment), "{address}");
        }
        assert!(disjoint(&[]).is_empty());
    }

    proptest! {
        #[test]
        fn narrowest_range_wins_for_every_address(ranges in ranges(), address in 0u128..90) {
            let containing = networks(&ranges).into_iter().filter(|it| (it.first..=it.last).contains(&address));
            let expected = containing.min_by_key(|it| it.last - it.first).map(|it| it.segment.0);
            prop_assert_eq!(lookup(&disjoint(&networks(&ranges)), address), expected);
        }

        #[test]
        fn each_step_is_small_and_keeps_the_old_or_the_new_segment(old in ranges(), new in ranges()) {
            let (start, target) = (disjoint(&networks(&old)), disjoint(&networks(&new)));
            let mut current = start.clone();
            for _ in 0..80 {
                let next = step(&current, &target, 3);
                prop_assert!(missing_in(&current, &next).count() <= 4 && missing_in(&next, &current).count() <= 4);
                for address in 0..90 {
                    prop_assert!([lookup(&start, address), lookup(&target, address)].contains(&lookup(&next, address)));
                }
                current = next;
                if current == target {
                    break;
                }
            }
            prop_assert_eq!(current, target);
        }
    }
}
