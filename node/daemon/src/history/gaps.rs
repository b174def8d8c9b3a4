//! The periods in which a history may lack sessions.

use crate::proto::HistoryGap;

/// The most periods that are kept apart. Beyond that, the two oldest are joined.
const GAPS_MAX: usize = 64;

/// Adds a period to a sorted list of disjoint ones.
pub fn add(gaps: &mut Vec<HistoryGap>, from: u64, to: u64) {
    gaps.extend((from < to).then_some(HistoryGap { from, to }));
    gaps.sort_by_key(|gap| gap.from);
    gaps.dedup_by(|later, earlier| {
        let overlaps = later.from <= earlier.to;
        if overlaps {
            earlier.to = earlier.to.max(later.to);
        }
        overlaps
    });
    if gaps.len() > GAPS_MAX {
        gaps[1].from = gaps[0].from;
        gaps.remove(0);
    }
}

/// Returns the periods that both lists contain.
pub fn common(ours: &[HistoryGap], theirs: &[HistoryGap]) -> Vec<HistoryGap> {
    let mut gaps = Vec::new();
    for (a, b) in ours.iter().flat_map(|a| theirs.iter().map(move |b| (a, b))) {
        add(&mut gaps, a.from.max(b.from), a.to.min(b.to));
    }
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(periods: &[(u64, u64)]) -> Vec<HistoryGap> {
        let mut gaps = Vec::new();
        periods.iter().for_each(|&(from, to)| add(&mut gaps, from, to));
        gaps
    }

    #[test]
    fn periods_are_joined_intersected_and_bounded() {
        assert_eq!(list(&[(5, 9), (1, 6), (20, 20)]), [HistoryGap { from: 1, to: 9 }]);
        assert_eq!(common(&list(&[(0, 10), (20, 30)]), &list(&[(5, 25)])), list(&[(5, 10), (20, 25)]));
        assert_eq!(common(&list(&[(0, 10)]), &[]), []);
        let many = list(&(0..100).map(|n| (10 * n, 10 * n + 1)).collect::<Vec<_>>());
        assert_eq!((many.len(), many[0]), (GAPS_MAX, HistoryGap { from: 0, to: 361 }));
    }
}
