//! Applies the counter synchronization that a clustered peer requests after a failover (RFC 6311).

use crate::limits;
use crate::types::{Epoch, EspSeq, MessageId};

use super::{Block, ChildRecord, IkeRecord, Phase, Refusal};

impl IkeRecord {
    /// Advances both message IDs and abandons the outstanding request, because the peer node that received it is gone.
    /// Skips `skip` outbound sequence numbers on every Child SA.
    //= EX-13
    pub(super) fn synchronize(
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
    /// Returns whether a block remains after skipping `count` sequence numbers.
    pub fn can_skip(&self, count: u64) -> bool {
        let last = self.granted.0.checked_add(count).and_then(|it| it.checked_add(limits::smallest_block()));
        last.is_some_and(|last| last <= self.last_number().0)
    }

    /// Skips `count` sequence numbers and grants a block after them. Does nothing if no such block remains.
    fn skip(&mut self, epoch: Epoch, count: u64) {
        if self.can_skip(count) {
            (self.granted, self.block) = (EspSeq(self.granted.0 + count), Block::NONE);
            self.grant(epoch, limits::smallest_block());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::samples;

    //= test EX-13
    #[test]
    fn message_ids_only_increase() {
        let mut record =
            IkeRecord { outstanding: Some(Box::new(samples::child_rekey())), ..samples::record(1) };
        let before = record.clone();
        for (expected, next_request) in [(1, 9), (9, 2)] {
            let counts = (MessageId(expected), MessageId(next_request));
            assert_eq!(record.synchronize(counts, 0, Epoch(3)), Err(Refusal::OutOfOrder));
            assert_eq!(record, before);
        }
        record.synchronize((MessageId(7), MessageId(3)), 0, Epoch(3)).unwrap();
        assert_eq!((record.expected, record.next_request), (MessageId(7), MessageId(3)));
        assert_eq!((record.synchronised, &record.outstanding), (Some(MessageId(7)), &None));
        assert_eq!(record.children, before.children);
        record.phase = Phase::Connecting;
        assert_eq!(
            record.synchronize((MessageId(8), MessageId(3)), 0, Epoch(3)),
            Err(Refusal::NotInThisPhase)
        );
    }

    //= test EX-13
    #[test]
    fn skipped_numbers_are_never_granted() {
        let mut child = samples::child(1);
        (child.granted, child.suite.esn) = (EspSeq(500), false);
        child.skip(Epoch(3), 1_000);
        let first = EspSeq(1_501);
        let last = EspSeq(1_500 + limits::SMALLEST_BLOCK);
        assert_eq!((child.block, child.granted), (Block { epoch: Epoch(3), first, last }, last));
        let before = child.clone();
        child.skip(Epoch(3), u64::from(u32::MAX) - 2_000);
        assert_eq!(child, before, "without ESN the skip would exceed the sequence space");
        child.grant(Epoch(3), 10).unwrap();
        assert_eq!(
            (child.block.first, child.block.last.0),
            (first, last.0 + 10),
            "the block is extended as usual"
        );
    }
}
