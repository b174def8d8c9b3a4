//! Outbound sequence numbers. They come only from a block committed to the sending epoch (I2).
//!
//! ```text
//!   block   first ─────────────── half ─────────────── last
//!   take      └─> next ...          └ request more        └ exhausted: packets wait for a grant
//! ```
//!
//! A grant extends the block of the same epoch, or replaces the block of an older one. Grants may be duplicated,
//! delayed or reordered; the next number never decreases.

use super::pace::Pace;
use crate::limits::{first_block, largest_block};
use crate::record::Block;
use crate::types::{Epoch, EspSeq, Millis};

/// The target duration of a block at the SA's current rate.
const BLOCK_DURATION_MS: u64 = 2_000;

/// The retry interval for an unanswered request.
const RETRY_INTERVAL_MS: u64 = 250;

/// The sequence numbers that one outbound SA may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeqAllocator {
    epoch: Epoch,
    next: u64,
    last: u64,
    pace: Pace,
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
        SeqAllocator { epoch: Epoch(0), next: 1, last: 0, pace: Pace::default() }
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
            (self.epoch, self.pace) = (block.epoch, Pace::default());
        }
        if block.last.0 > self.last {
            self.next = self.next.max(block.first.0).max(1);
            self.last = block.last.0;
            self.pace.clear_pending();
        }
        Ok(())
    }

    /// Invalidates the block immediately, because the segment has moved to a new epoch.
    pub fn revoke(&mut self) {
        self.last = self.next - 1;
        self.pace.clear_pending();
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
        Some(Run { first, count })
    }

    /// Returns how many numbers to request now, or `None` while the block is less than half used or a request is
    /// pending.
    pub fn poll_request(&mut self, now: Millis) -> Option<u64> {
        let size = self.target_size(now);
        if self.remaining() * 2 > size || !self.pace.try_request(RETRY_INTERVAL_MS, now, self.next) {
            return None;
        }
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

    /// Returns two seconds' worth of numbers at the rate since the last request, clamped to the block size limits.
    fn target_size(&self, now: Millis) -> u64 {
        let numbers = self.pace.estimate(BLOCK_DURATION_MS, now, self.next).unwrap_or_default();
        numbers.clamp(first_block(), largest_block())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::FIRST_BLOCK;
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
        let mut numbers = SeqAllocator::new();
        numbers.grant(block(E1, 1, FIRST_BLOCK), E1).unwrap();
        numbers.take(FIRST_BLOCK / 2 - 1);
        assert_eq!(numbers.poll_request(Millis(0)), None);
        numbers.take(1);
        assert_eq!(numbers.poll_request(Millis(1)), Some(FIRST_BLOCK));
        assert_eq!(numbers.poll_request(Millis(100)), None, "a request is pending");
        assert!(numbers.poll_request(Millis(1 + RETRY_INTERVAL_MS)).is_some(), "the request is retried");
        numbers.grant(block(E1, 1, 2 * FIRST_BLOCK), E1).unwrap();
        assert_eq!(numbers.poll_request(Millis(600)), None, "the request was granted");
    }

    #[test]
    fn blocks_grow_to_two_seconds_of_traffic() {
        let mut numbers = SeqAllocator::new();
        let (mut last, mut largest) = (FIRST_BLOCK, 0);
        numbers.grant(block(E1, 1, last), E1).unwrap();
        // 100,000 numbers a second for five seconds.
        for now in 0..5_000 {
            assert!(numbers.take(100).is_some_and(|run| run.count == 100), "block exhausted at {now} ms");
            if let Some(count) = numbers.poll_request(Millis(now)) {
                last += count;
                largest = largest.max(count);
                numbers.grant(block(E1, 1, last), E1).unwrap();
            }
        }
        assert!((150_000..=250_000).contains(&largest), "{largest}");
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
