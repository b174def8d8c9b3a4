//! Sequence numbers and IVs of one Child SA per segment: the grants, the packets sent, and the properties to check.
//!
//! ```text
//!   numbers   1 | 2 | 3 4 | 5           each belongs permanently to the epoch that it was granted to
//!   epochs    1 | 2 | 2   | 3           an Assign grants a block, a Reserve lengthens it
//!   IVs       (epoch, counter)          the counter starts at 0 with the actor
//! ```
//!
//! There is no clock and no lease here: a node sends whenever it considers itself the owner. Timing may cost packets,
//! but never violates these properties.

/// Numbers per block. One is enough, because only the block that a number belongs to matters.
pub const BLOCK: u8 = 1;
/// The offset that the variant without blocks adds to the last number that it saw.
pub const SKIP: u8 = 1;
/// Upper bound on the numbers granted under any bounds.
pub const NUMBERS_MAX: u8 = 7;
/// Number of distinct IV counters per epoch that the model supports.
const COUNTERS_MAX: u8 = 8;

pub const NUMBERS_ONCE: &str = "I1  no sequence number is sent twice";
pub const IVS_ONCE: &str = "I1  no IV is used twice under one key";
pub const WITHIN_BLOCK: &str = "I2  a number is sent only from a block of that epoch";

/// The replicated state of a Child SA's sequence numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Grants {
    /// First number of the current block.
    pub first: u8,
    /// Last number ever granted, which is the end of the current block.
    pub granted: u8,
    pub reserved: u8,
    /// The epoch of each granted number.
    epochs: [u8; NUMBERS_MAX as usize],
}

/// The IVs used under one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ivs {
    used: u32,
    pub twice: bool,
}

/// The ESP packets that were sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Sent {
    numbers: u16,
    pub ivs: Ivs,
    pub twice: bool,
    pub outside: bool,
}

impl Grants {
    /// Starts a new epoch with a fresh block after all numbers granted so far.
    pub fn renew(&mut self, epoch: u8) {
        self.first = self.granted + 1;
        self.lengthen(epoch);
    }

    pub fn reserve(&mut self, epoch: u8) {
        self.reserved += 1;
        self.lengthen(epoch);
    }

    fn lengthen(&mut self, epoch: u8) {
        let first = usize::from(self.granted);
        self.granted += BLOCK;
        self.epochs[first..usize::from(self.granted)].fill(epoch);
    }

    fn epoch_of(&self, number: u8) -> u8 {
        self.epochs[usize::from(number) - 1]
    }
}

impl Ivs {
    pub fn record(&mut self, epoch: u8, counter: u8) {
        assert!(epoch > 0 && counter < COUNTERS_MAX, "the bounds are too wide for this set");
        let bit = 1 << ((epoch - 1) * COUNTERS_MAX + counter);
        self.twice |= self.used & bit != 0;
        self.used |= bit;
    }
}

impl Sent {
    /// Records a sent packet. `grants` is the committed state at that time.
    pub fn record(&mut self, number: u8, epoch: u8, counter: u8, grants: &Grants) {
        self.twice |= self.numbers & (1 << number) != 0;
        self.numbers |= 1 << number;
        self.outside |= grants.epoch_of(number) != epoch;
        self.ivs.record(epoch, counter);
    }
}
