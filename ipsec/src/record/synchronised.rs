//! A peer that is a cluster itself has lost count after a failover, and tells where to go on (RFC 6311).

use crate::limits;
use crate::types::{Epoch, EspSeq, MessageId};

use super::{Block, ChildRecord, IkeRecord, Phase, Refusal};

impl IkeRecord {
    /// Both counts of messages go on higher than they were, and a request of ours that was not answered yet is given up: the
    /// node that got it is gone. So many numbers of every child are left out.
    //= EX-13
    pub(super) fn synchronised(
        &mut self,
        (expected, next_request): (MessageId, MessageId),
        skip: u64,
        epoch: Epoch,
    ) -> Result<(), Refusal> {
        if self.phase == Phase::Connecting {
            return Err(Refusal::NotInThisPhase);
        }
        if expected < self.expected || next_request < self.next_request {
            return Err(Refusal::OutOfOrder);
        }
        (self.expected, self.next_request, self.outstanding) = (expected, next_request, None);
        self.synchronised = Some(expected);
        if skip > 0 {
            self.children.iter_mut().for_each(|child| child.skip(epoch, skip));
        }
        Ok(())
    }
}

impl ChildRecord {
    /// Whether there is a block left behind the next `count` numbers.
    pub fn can_skip(&self, count: u64) -> bool {
        let last = self.granted.0.checked_add(count).and_then(|it| it.checked_add(limits::first_block()));
        last.is_some_and(|last| last <= self.last_number().0)
    }

    /// Grants a block behind the next `count` numbers, which nobody uses any more. Where there is none it goes on as before.
    fn skip(&mut self, epoch: Epoch, count: u64) {
        if self.can_skip(count) {
            (self.granted, self.block) = (EspSeq(self.granted.0 + count), Block::NONE);
            self.grant(epoch, limits::first_block());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::samples;

    //= test EX-13
    #[test]
    fn counts_only_rise() {
        let mut record = IkeRecord { outstanding: Some(samples::child_rekey()), ..samples::record(1) };
        let before = record.clone();
        for (expected, next_request) in [(1, 9), (9, 2)] {
            let counts = (MessageId(expected), MessageId(next_request));
            assert_eq!(record.synchronised(counts, 0, Epoch(3)), Err(Refusal::OutOfOrder));
            assert_eq!(record, before);
        }
        record.synchronised((MessageId(7), MessageId(3)), 0, Epoch(3)).unwrap();
        assert_eq!((record.expected, record.next_request), (MessageId(7), MessageId(3)));
        assert_eq!((record.synchronised, &record.outstanding), (Some(MessageId(7)), &None));
        assert_eq!(record.children, before.children);
        record.phase = Phase::Connecting;
        assert_eq!(
            record.synchronised((MessageId(8), MessageId(3)), 0, Epoch(3)),
            Err(Refusal::NotInThisPhase)
        );
    }

    //= test EX-13
    #[test]
    fn left_out_numbers_are_never_granted() {
        let mut child = samples::child(1);
        (child.granted, child.suite.esn) = (EspSeq(500), false);
        child.skip(Epoch(3), 1_000);
        let first = EspSeq(1_501);
        let last = EspSeq(1_500 + limits::FIRST_BLOCK);
        assert_eq!((child.block, child.granted), (Block { epoch: Epoch(3), first, last }, last));
        let before = child.clone();
        child.skip(Epoch(3), u64::from(u32::MAX) - 2_000);
        assert_eq!(child, before, "without ESN there is no block so far up");
        child.grant(Epoch(3), 10).unwrap();
        assert_eq!((child.block.first, child.block.last.0), (first, last.0 + 10), "it grows as others do");
    }
}
