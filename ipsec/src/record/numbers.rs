//! The ESP sequence numbers that a Child SA's owner may send and accept. Both limits only increase.

use crate::limits;
use crate::types::{Epoch, EspSeq};

use super::{Block, ChildRecord, Claimed};

impl ChildRecord {
    /// Returns the highest usable sequence number. Without ESN the counter must not cycle (RFC 4303, 3.3.3).
    pub fn last_number(&self) -> EspSeq {
        if self.suite.esn { EspSeq(u64::MAX - 1) } else { EspSeq(u64::from(u32::MAX)) }
    }

    /// Grants the next `count` sequence numbers to `epoch` and returns its block: the existing one extended, or the
    /// first one of a new epoch. Numbers are never granted twice, even if unused. Returns `None` if none are left.
    //= ES-9
    pub fn grant(&mut self, epoch: Epoch, count: u64) -> Option<Block> {
        let first = EspSeq(self.granted.0 + 1);
        let last = EspSeq(self.granted.0.saturating_add(count).min(self.last_number().0));
        if count == 0 || first > last {
            return None;
        }
        assert!(epoch >= self.block.epoch, "blocks are granted in epoch order");
        let extends = self.block != Block::NONE && self.block.epoch == epoch;
        self.block = Block { epoch, first: if extends { self.block.first } else { first }, last };
        self.granted = last;
        Some(self.block)
    }

    /// Lets the current owner accept inbound sequence numbers up to `upto`. A claim never shrinks. Has no effect with
    /// `replay = "bounded"`.
    //= CL-14
    pub fn claim(&mut self, upto: EspSeq) {
        let last = self.last_number();
        if let Some(claimed) = &mut self.claimed {
            claimed.ceiling = claimed.ceiling.max(upto.min(last));
        }
    }

    /// Starts the claim of a new epoch. Every number that an older epoch could have accepted counts as received.
    //= CL-14
    pub fn claim_for_new_epoch(&mut self) {
        if let Some(claimed) = &mut self.claimed {
            claimed.floor = claimed.ceiling;
        }
        if let Some(Claimed { floor, .. }) = self.claimed {
            self.claim(EspSeq(floor.0.saturating_add(limits::FIRST_CLAIM)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::samples;

    //= test ES-9
    #[test]
    fn granted_numbers_are_never_granted_again() {
        let mut child = samples::child(1);
        child.granted = EspSeq(0);
        child.block = Block::NONE;
        let block = |epoch, first, last| {
            Some(Block { epoch: Epoch(epoch), first: EspSeq(first), last: EspSeq(last) })
        };
        assert_eq!(child.grant(Epoch(3), 10), block(3, 1, 10));
        assert_eq!(child.grant(Epoch(3), 5), block(3, 1, 15), "the same epoch extends its block");
        assert_eq!(child.grant(Epoch(4), 5), block(4, 16, 20), "a new epoch gets a new block");
        assert_eq!(child.grant(Epoch(4), 0), None);
        child.suite.esn = false;
        child.granted = EspSeq(u64::from(u32::MAX) - 2);
        assert_eq!(child.grant(Epoch(5), 100), block(5, u64::from(u32::MAX) - 1, u64::from(u32::MAX)));
        assert_eq!(child.grant(Epoch(5), 1), None, "without ESN the counter does not cycle");
    }
}
