//! Outbound sequence numbers. They come only from a block committed to the sending epoch (I2).
//!
//! ```text
//!   block   first ─────────────── half ─────────────── last
//!   take      └─> next ...          └ request more        └ exhausted: packets wait for a grant
//! ```
//!
//! A grant extends the block of the same epoch, or replaces the block of an older one. Grants may be duplicated,
//! delayed or reordered; the next number never decreases.

use crate::limits::{FIRST_BLOCK, largest_block, smallest_block};
use crate::record::Block;
use crate::types::{Epoch, EspSeq, Millis};

/// The target duration of a block at the SA's current rate. Half of it is always left for a stall of the disks.
const BLOCK_DURATION_MS: u64 = 150_000;

/// The rate is an average over at least this time, so that a short burst reserves no large block.
const RATE_PERIOD_MS: u64 = 1_000;

/// The retry interval for an unanswered request.
const RETRY_INTERVAL_MS: u64 = 250;

/// The sequence numbers that one outbound SA may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeqAllocator {
    epoch: Epoch,
    next: u64,
    last: u64,
    /// The smallest request. It equals the epoch's first block, so that a takeover causes no request for each SA.
    size_min: u64,
    /// The start of the current period, and the numbers taken since.
    period: (Millis, u64),
    /// The time of the pending request, if any.
    requested_at: Option<Millis>,
}

/// A range of sequence numbers reserved for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub first: EspSeq,
    pub count: u64,
}

/// The reason for rejecting a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrantError {
    /// The block's epoch has been superseded.
    OldEpoch,
    /// The block's epoch is not the one under which the segment is served.
    NotServed,
}

impl Default for SeqAllocator {
    fn default() -> Self {
        SeqAllocator::new()
    }
}

impl SeqAllocator {
    /// Creates an allocator without a block.
    pub fn new() -> SeqAllocator {
        SeqAllocator {
            epoch: Epoch(0),
            next: 1,
            last: 0,
            size_min: smallest_block(),
            period: (Millis(0), 0),
            requested_at: None,
        }
    }

    /// Applies a committed block. `served` is the epoch under which the running incarnation serves the segment.
    //= ES-9
    pub fn grant(&mut self, block: Block, served: Epoch) -> Result<(), GrantError> {
        if block.epoch != served {
            return Err(GrantError::NotServed);
        }
        if block.epoch < self.epoch {
            return Err(GrantError::OldEpoch);
        }
        if block.epoch > self.epoch {
            // The rest of the old epoch's block is never used.
            self.last = self.next - 1;
            (self.epoch, self.requested_at) = (block.epoch, None);
            self.size_min =
                (block.last.0 + 1).saturating_sub(block.first.0).clamp(smallest_block(), FIRST_BLOCK);
        }
        if block.last.0 > self.last {
            self.next = self.next.max(block.first.0).max(1);
            self.last = block.last.0;
            self.requested_at = None;
        }
        Ok(())
    }

    /// Invalidates the block immediately, because the segment has moved to a new epoch.
    pub fn revoke(&mut self) {
        self.last = self.next - 1;
        self.requested_at = None;
    }

    /// Reserves up to `count` numbers. Returns `None` if none are left.
    //= ES-14
    pub fn take(&mut self, count: u64) -> Option<Run> {
        let count = count.min(self.remaining());
        if count == 0 {
            return None;
        }
        let first = EspSeq(self.next);
        self.next += count;
        self.period.1 += count;
        Some(Run { first, count })
    }

    /// Returns how many numbers to request now, or `None` while the block is less than half used or a request is
    /// pending.
    pub fn poll_request(&mut self, now: Millis) -> Option<u64> {
        let size = self.target_size(now);
        if self.remaining() > size / 2
            || self.requested_at.is_some_and(|at| now.since(at) < RETRY_INTERVAL_MS)
        {
            return None;
        }
        self.requested_at = Some(now);
        Some(size)
    }

    /// Returns the epoch of the latest block.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the next sequence number to send.
    pub fn next(&self) -> EspSeq {
        EspSeq(self.next)
    }

    /// Returns how many numbers remain before another grant is needed.
    pub fn remaining(&self) -> u64 {
        (self.last + 1).saturating_sub(self.next)
    }

    /// Returns the size of a block at the rate of the current period, and starts the next period if it is due.
    fn target_size(&mut self, now: Millis) -> u64 {
        let (elapsed_ms, taken) = (now.since(self.period.0), self.period.1);
        if elapsed_ms >= RATE_PERIOD_MS {
            self.period = (now, 0);
        }
        let duration_ms = if crate::tiny::is_on() { 2 * RATE_PERIOD_MS } else { BLOCK_DURATION_MS };
        (taken.saturating_mul(duration_ms) / elapsed_ms.max(RATE_PERIOD_MS))
            .max(self.size_min)
            .min(largest_block())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{LARGEST_BLOCK, SMALLEST_BLOCK};
    use proptest::prelude::*;

    const E1: Epoch = Epoch(1);
    const E2: Epoch = Epoch(2);

    fn block(epoch: Epoch, first: u64, last: u64) -> Block {
        Block { epoch, first: EspSeq(first), last: EspSeq(last) }
    }

    //= test ES-9
    #[test]
    fn numbers_start_at_one_and_require_a_block() {
        let mut numbers = SeqAllocator::new();
        assert_eq!(numbers.take(1), None);
        numbers.grant(block(E1, 1, 3), E1).unwrap();
        assert_eq!(numbers.take(2), Some(Run { first: EspSeq(1), count: 2 }));
        assert_eq!(numbers.take(2), Some(Run { first: EspSeq(3), count: 1 }), "a run ends with its block");
        assert_eq!(numbers.take(1), None);
    }

    #[test]
    fn grants_never_move_next_number_back() {
        // Starting from block 1..=100 of epoch 1 with 10 used: (grant, served) -> outcome, next, left.
        for (granted, served, outcome, next, left, why) in [
            (block(E1, 1, 200), E1, Ok(()), 11, 190, "the same block, extended"),
            (block(E1, 1, 100), E1, Ok(()), 11, 90, "a duplicate grant"),
            (block(E1, 1, 50), E1, Ok(()), 11, 90, "a late grant"),
            (block(E1, 150, 200), E1, Ok(()), 150, 51, "a gap is skipped, not filled"),
            (block(E2, 101, 200), E2, Ok(()), 101, 100, "a new epoch drops the rest"),
            (block(E2, 5, 200), E2, Ok(()), 11, 190, "a new epoch does not move back"),
            (block(E2, 101, 200), E1, Err(GrantError::NotServed), 11, 90, "an epoch that we do not serve"),
            (block(Epoch(0), 1, 999), Epoch(0), Err(GrantError::OldEpoch), 11, 90, "an old epoch"),
            (block(E2, 1, 0), E2, Ok(()), 11, 0, "an empty block of a new epoch"),
        ] {
            let mut numbers = SeqAllocator::new();
            numbers.grant(block(E1, 1, 100), E1).unwrap();
            numbers.take(10);
            assert_eq!(numbers.grant(granted, served), outcome, "{why}");
            assert_eq!((numbers.next().0, numbers.remaining()), (next, left), "{why}");
        }
    }

    #[test]
    fn block_is_requested_at_half_and_retried() {
        let after_a_day = |millis: u64| Millis(86_400_000 + millis);
        for size in [SMALLEST_BLOCK, FIRST_BLOCK] {
            let mut numbers = SeqAllocator::new();
            numbers.grant(block(E1, 1, size), E1).unwrap();
            numbers.take(size / 2 - 1);
            assert_eq!(numbers.poll_request(after_a_day(0)), None);
            numbers.take(1);
            assert_eq!(numbers.poll_request(after_a_day(1)), Some(size));
            assert_eq!(numbers.poll_request(after_a_day(100)), None, "a request is pending");
            assert!(numbers.poll_request(after_a_day(1 + RETRY_INTERVAL_MS)).is_some(), "it is retried");
            numbers.grant(block(E1, 1, 2 * size), E1).unwrap();
            assert_eq!(numbers.poll_request(after_a_day(600)), None, "the request was granted");
        }
    }

    #[test]
    fn remaining_numbers_outlast_a_stall_of_a_minute() {
        for rate in [100, 4_000, 20_000, 50_000, 1_000_000] {
            let (mut numbers, mut last) = (SeqAllocator::new(), FIRST_BLOCK);
            numbers.grant(block(E1, 1, last), E1).unwrap();
            for now in (0..4_000_000).step_by(100) {
                assert_eq!(numbers.take(rate / 10).unwrap().count, rate / 10);
                let needed = 60 * if now < 2_000 { 4_000 } else { rate.clamp(4_000, 50_000) };
                let left = numbers.remaining();
                assert!((needed..=LARGEST_BLOCK * 3 / 2).contains(&left), "{rate}/s at {now} ms: {left}");
                last += numbers.poll_request(Millis(now)).unwrap_or(0);
                numbers.grant(block(E1, 1, last), E1).unwrap();
            }
        }
    }

    /// Each owner reserves for a million packets a second, and hands over after one second.
    #[test]
    fn frequent_handovers_leave_time_for_a_rekey() {
        use crate::esp::lifetime::{Age, Limits};
        let mut child = crate::record::samples::child(1);
        (child.granted, child.block, child.suite.esn) = (EspSeq(0), Block::NONE, false);
        let (limits, mut handovers_while_due) = (Limits::new(&child.suite, 0), 0);
        for epoch in (1..1_000).map(Epoch) {
            let Some(first) = child.grant(epoch, FIRST_BLOCK) else { break };
            let mut numbers = SeqAllocator::new();
            numbers.grant(first, epoch).unwrap();
            handovers_while_due += u32::from(limits.age(0, numbers.next().0) == Age::Soft);
            for now in 0..1_000 {
                numbers.take(1_000);
                if let Some(more) = numbers.poll_request(Millis(now)).and_then(|it| child.grant(epoch, it)) {
                    numbers.grant(more, epoch).unwrap();
                }
            }
        }
        assert!(handovers_while_due > 150, "{handovers_while_due}");
    }

    proptest! {
        //= test ES-9
        #[test]
        fn sequence_numbers_never_repeat(steps in prop::collection::vec((0u8..3, 0u64..400, 0u64..400, 0u32..4), 0..60)) {
            let mut numbers = SeqAllocator::new();
            let mut highest = 0;
            for (kind, a, b, epoch) in steps {
                match kind {
                    0 => { let _ = numbers.grant(block(Epoch(epoch), a, b), Epoch(epoch)); }
                    1 => numbers.revoke(),
                    _ => if let Some(run) = numbers.take(a) {
                        prop_assert!(run.first.0 > highest);
                        highest = run.first.0 + run.count - 1;
                    },
                }
            }
        }
    }
}
