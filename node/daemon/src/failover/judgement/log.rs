//! Finds what keeps this node from following the log. Each symptom is a wait without any progress, so a node that is only
//! busy, distant or catching up has none.

use raft::LogActivity;

use super::{PROOF_ROUNDS, SYMPTOM_ROUNDS, Symptoms};
use crate::proto::NodeReport;

/// One entry, such as a large import, can take seconds to apply.
const APPLY_ROUNDS: u64 = 16 * SYMPTOM_ROUNDS;

/// A flush of this length makes a disk slow. A shorter one would not prove a stall either.
const SLOW_ROUNDS: u64 = SYMPTOM_ROUNDS + PROOF_ROUNDS;

/// A shorter flush shows that a disk is no longer slow.
const QUICK_ROUNDS: u64 = SYMPTOM_ROUNDS / 4;

/// The longest wait after which a slow disk counts as stalled.
const STALL_ROUNDS_MAX: u64 = 16 * SYMPTOM_ROUNDS;

/// The pings of an idle connection add up to this only after many seconds.
const PROGRESS_BYTES: u64 = 1_024;

#[derive(Debug, Default)]
pub struct LogWatch {
    writes: Wait<u64>,
    /// The rounds that the longest of the recent flushes has taken.
    flush_rounds: u64,
    /// The rounds since a write last waited for longer than a quick flush.
    rounds_since_slow: u64,
    last_log: u64,
    entries: Wait<[u64; 3]>,
    proposals: Wait<u64>,
    apply: Wait<u64>,
}

/// The rounds for which something has been waiting at one position.
#[derive(Debug, Default)]
struct Wait<P> {
    position: Option<P>,
    rounds: u64,
}

impl LogWatch {
    /// Counts a round. `leader` is the leader's report, unless the link to it has a symptom, which would explain the wait.
    pub fn on_round(&mut self, own: &LogActivity, leader: Option<&NodeReport>) -> Symptoms {
        let is_applying = own.applied < own.committed;
        let is_behind = leader.is_some_and(|it| own.last_log < it.last_log || own.applied < it.applied);
        let awaits_entries = is_behind && !is_applying && own.writes.is_none();
        let received = [own.last_log, own.applied, own.received_bytes / PROGRESS_BYTES];
        // A proposal may be in the log of a leader that waits too.
        let is_leader_idle = leader.is_some_and(|it| it.applied >= it.last_log);
        let proposals = self.proposals.update(leader.and(own.proposals), is_leader_idle);
        let entries = self.entries.update(awaits_entries.then_some(received), true);
        self.check_disk(own.writes, own.last_log)
            | Symptoms::ENTRIES.when(entries >= SYMPTOM_ROUNDS)
            | Symptoms::PROPOSALS.when(proposals >= SYMPTOM_ROUNDS)
            | Symptoms::APPLY
                .when(self.apply.update(is_applying.then_some(own.applied), true) >= APPLY_ROUNDS)
    }

    /// A flush that is no slower than the recent ones is no stall, or the symptom would come and go with each flush.
    fn check_disk(&mut self, writes: Option<u64>, last_log: u64) -> Symptoms {
        let has_appended = std::mem::replace(&mut self.last_log, last_log) != last_log;
        let has_flushed =
            self.writes.position.map_or(has_appended && writes.is_none(), |it| Some(it) != writes);
        if has_flushed {
            let remembered = if self.writes.rounds < QUICK_ROUNDS { 0 } else { self.flush_rounds * 7 / 8 };
            self.flush_rounds = self.writes.rounds.max(remembered);
        }
        let limit = (2 * self.flush_rounds).clamp(SYMPTOM_ROUNDS, STALL_ROUNDS_MAX);
        let waited = self.writes.update(writes, true);
        self.rounds_since_slow = if waited >= QUICK_ROUNDS { 0 } else { self.rounds_since_slow + 1 };
        // An idle disk cannot show that it has recovered, so an old flush counts only once the next one is slow too.
        let is_recent = self.rounds_since_slow < limit.max(SLOW_ROUNDS);
        // The longer limit must not delay the takeover from a disk that gets slow and then stalls.
        let is_slow = self.flush_rounds >= SLOW_ROUNDS || (SLOW_ROUNDS..limit).contains(&waited);
        Symptoms::DISK.when(waited >= limit)
            | Symptoms::SLOW.when(writes.is_some() && is_slow)
            | Symptoms::SOMEWHAT_SLOW.when(self.flush_rounds >= SYMPTOM_ROUNDS && is_recent)
    }
}

impl<P: PartialEq> Wait<P> {
    /// Returns the length of the wait. `position` is `None` if nothing waits.
    fn update(&mut self, position: Option<P>, counts: bool) -> u64 {
        let is_stuck = position.is_some() && position == self.position;
        self.rounds = if is_stuck { self.rounds + u64::from(counts) } else { 0 };
        self.position = position;
        self.rounds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_disk_has_the_same_symptom_throughout_its_flushes() {
        for (flush_rounds, expected) in
            [(80, Symptoms::SOMEWHAT_SLOW), (200, Symptoms::SOMEWHAT_SLOW | Symptoms::SLOW)]
        {
            let mut watch = LogWatch::default();
            let found =
                Vec::from_iter((0..1_000).map(|round| watch.check_disk(Some(round / flush_rounds), 0)));
            assert!(found[flush_rounds as usize..].iter().all(|it| *it == expected), "{flush_rounds}");
            let stalling = (0..=SLOW_ROUNDS).map(|_| watch.check_disk(Some(99), 0)).last();
            assert!(stalling.is_some_and(|it| it.any(Symptoms::SLOW)), "{flush_rounds}");
            assert!(
                (0..flush_rounds * 3).any(|_| watch.check_disk(Some(99), 0).any(Symptoms::DISK)),
                "a stall"
            );
        }
    }

    #[test]
    fn slow_flush_is_no_symptom_while_the_disk_is_idle() {
        let mut watch = LogWatch::default();
        let mut last_of = |rounds, writes| (0..rounds).fold(None, |_, _| Some(watch.check_disk(writes, 0)));
        last_of(80, Some(0));
        assert_eq!(last_of(1, None), Some(Symptoms::SOMEWHAT_SLOW));
        assert_eq!(last_of(SLOW_ROUNDS, None), Some(Symptoms::SOMEWHAT_SLOW), "others may still flush");
        assert_eq!(last_of(SLOW_ROUNDS, None), Some(Symptoms::NONE));
        assert_eq!(last_of(QUICK_ROUNDS, Some(1)), Some(Symptoms::NONE), "the next flush may be quick");
        assert_eq!(last_of(1, Some(1)), Some(Symptoms::SOMEWHAT_SLOW));
    }

    #[test]
    fn symptom_is_a_wait_without_progress() {
        type Change = fn(&mut LogActivity, &mut NodeReport, u64);
        let cases: [(&str, Change, Symptoms); 10] = [
            ("idle", |_, _, _| {}, Symptoms::NONE),
            ("busy disk", |own, _, round| own.writes = Some(round / 20), Symptoms::NONE),
            ("stalled disk", |own, it, _| (own.writes, it.last_log) = (Some(0), 9), Symptoms::DISK),
            ("no entries", |_, leader, _| leader.last_log = 9, Symptoms::ENTRIES),
            ("a long frame", |own, it, at| (own.received_bytes, it.last_log) = (at * 100, 9), Symptoms::NONE),
            ("catch-up", |own, it, at| (own.last_log, it.last_log) = (at / 20, 999), Symptoms::NONE),
            ("no answer", |own, _, _| own.proposals = Some(0), Symptoms::PROPOSALS),
            (
                "no commit",
                |own, it, _| (own.proposals, own.last_log, it.last_log) = (Some(0), 9, 9),
                Symptoms::NONE,
            ),
            ("a long apply", |own, _, at| (own.committed, own.applied) = (99, at / 300), Symptoms::NONE),
            ("no apply", |own, _, _| own.committed = 9, Symptoms::APPLY),
        ];
        for (what, change, expected) in cases {
            let (mut watch, mut seen) = (LogWatch::default(), Symptoms::NONE);
            for round in 0..=APPLY_ROUNDS {
                let (mut own, mut leader) = Default::default();
                change(&mut own, &mut leader, round);
                seen |= watch.on_round(&own, Some(&leader));
            }
            assert_eq!(seen, expected, "{what}");
        }
    }
}
