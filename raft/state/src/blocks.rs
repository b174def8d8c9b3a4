//! Grants of ESP sequence numbers: the range that the owner of a Child SA may use for sending.
//!
//! ```text
//!   1 ............ granted | granted+1 ....... granted+count | ...... last number of the SA
//!   never granted again    | the next grant                  |
//! ```
//!
//! The grants of a Child SA are disjoint by construction: each starts after `granted`, which never decreases (I1, I2).
//! A block is committed before any of its numbers is used. An owner change grants a new block in the same apply, so no
//! two epochs share a sequence number.
//!
//! The arithmetic is in `ChildRecord::grant`, so that a Child SA can be created with its first block. This module
//! decides the size of each grant and checks the result independently.

use ipsec::limits::largest_block;
use ipsec::mutants::Mutant;
use ipsec::record::{self, Block, ChildRecord, Guard, IkeRecord};
use ipsec::types::{ChildSpi, Epoch, EspSeq, Spi};

use super::State;
use super::limits::RESERVE_MAX;
use super::outcome::{Refusal, Reserved};
use super::sas::Sas;

/// A request for more sequence numbers, in both directions, for Child SAs of one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reserve {
    pub guard: Guard,
    pub children: Vec<BlockRequest>,
}

/// A request for `count` more outbound sequence numbers, capped at `LARGEST_BLOCK`. With `replay = "strict"`, it also
/// claims inbound numbers up to `upto`, and `count` may be zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockRequest {
    /// The local SPI of the IKE SA.
    pub ike: Spi,
    pub child: ChildSpi,
    pub count: u64,
    pub upto: EspSeq,
}

/// The start of an epoch, with the size of the block that its entry grants to each Child SA.
#[derive(Clone, Copy, Debug)]
pub(super) struct Renewal {
    pub epoch: Epoch,
    pub count: u32,
}

impl State {
    /// Returns the sizes of the current cluster version.
    pub fn sizes(&self) -> record::Sizes {
        record::Sizes::of_cluster_version(self.cluster.as_ref().map_or(1, |cluster| cluster.version))
    }
}

/// Grants the requested blocks. The caller has checked the guard. Skips Child SAs that were deleted while the request
/// was in flight.
//= ES-9
pub(super) fn reserve(sas: &mut Sas, reserve: &Reserve) -> Result<Reserved, Refusal> {
    if reserve.children.len() > RESERVE_MAX {
        return Err(record::Refusal::LimitReached.into());
    }
    if reserve.children.iter().any(|request| request.ike.segment() != reserve.guard.segment) {
        return Err(record::Refusal::SpiTaken.into());
    }
    let mut reserved = Reserved::default();
    for request in &reserve.children {
        let count = request.count.min(largest_block());
        let granted = sas.with_child(request.ike, request.child, |child| {
            child.claim(request.upto);
            if count == 0 && child.claimed.is_some() {
                return Ok(child.block);
            }
            grant(child, reserve.guard.epoch, count).ok_or(record::Refusal::Exhausted)
        });
        match granted.unwrap_or(Err(record::Refusal::NotFound)) {
            Ok(block) => reserved.granted.push((request.child, block)),
            Err(refusal) => reserved.skipped.push((request.child, refusal)),
        }
    }
    Ok(reserved)
}

/// Grants a new block to every Child SA of the record at the start of an epoch, discarding the rest of the old one. An
/// exhausted Child SA gets an empty block and sends nothing until it is rekeyed. With `replay = "strict"`, every number
/// that the previous epoch could have accepted counts as received.
pub(super) fn renew(record: &mut IkeRecord, Renewal { epoch, count }: Renewal) {
    for child in &mut record.children {
        let old_ceiling = child.claimed.map(|claimed| claimed.ceiling);
        child.claim_for_new_epoch();
        let floor = child.claimed.map(|claimed| claimed.floor);
        assert!(floor >= old_ceiling, "no two epochs accept the same inbound number");
        if Mutant::OldBlock.is_injected() {
            child.block.epoch = epoch;
        } else if grant(child, epoch, count.into()).is_none() {
            child.block = Block { epoch, first: EspSeq(child.granted.0 + 1), last: child.granted };
        }
        assert_eq!(child.block.epoch, epoch, "no Child SA remains in an older epoch");
    }
}

/// Grants a block and checks the result. Returns `None` and changes nothing if no sequence number is left.
fn grant(child: &mut ChildRecord, epoch: Epoch, count: u64) -> Option<Block> {
    let (old_block, old_granted) = (child.block, child.granted);
    let Some(block) = child.grant(epoch, count) else {
        assert!(child.block == old_block && child.granted == old_granted, "a failed grant changes nothing");
        return None;
    };
    assert!(child.granted > old_granted, "a grant adds numbers");
    assert!(child.granted <= child.last_number(), "no number past the last");
    assert!(child.granted.0 - old_granted.0 <= count, "a grant does not exceed the request");
    assert!(block == child.block && block.epoch == epoch && block.last == child.granted);
    let extends_block = old_block.epoch == epoch && old_block.first <= old_block.last;
    let first = if extends_block { old_block.first } else { EspSeq(old_granted.0 + 1) };
    assert_eq!(block.first, first, "a new epoch's block starts after all earlier grants");
    Some(block)
}
