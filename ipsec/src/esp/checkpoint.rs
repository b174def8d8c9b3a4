//! A replay checkpoint: the right edge of one Child SA's anti-replay window, as it is copied to other nodes and to disk.
//!
//! A copy can outlive its Child SA, and a later one may draw the same SPI. The old edge would block all of its packets, so a
//! checkpoint also names the generation.

use crate::record::ChildRecord;
use crate::types::{ChildSpi, EspSeq};

/// All sequence numbers of a Child SA up to `edge` count as received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    pub child: ChildSpi,
    pub generation: Generation,
    pub edge: EspSeq,
}

/// Tells apart the Child SAs that have had one SPI: the time of establishment, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(pub u32);

impl Checkpoint {
    /// Returns a checkpoint of a release before cluster version 6, which applies to any Child SA with this SPI.
    pub fn of_any_generation(child: ChildSpi, edge: EspSeq) -> Checkpoint {
        Checkpoint { child, generation: Generation::ANY, edge }
    }
}

impl Generation {
    pub const ANY: Generation = Generation(0);

    pub fn of(child: &ChildRecord) -> Generation {
        Generation((child.established_at.0 / 1_000) as u32)
    }

    /// Returns whether both may be those of the same Child SA.
    pub fn matches(self, other: Generation) -> bool {
        self == other || self == Generation::ANY || other == Generation::ANY
    }
}
