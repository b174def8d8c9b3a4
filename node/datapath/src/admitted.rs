//! Mode `shared-mac`: tells a packet that every node received from one that only this node has.
//!
//! The kernel passes frames to the shared address only for the segments that this node admits. A packet of any other
//! segment has entered another way, and must be relayed. Packets that passed just before a segment was withdrawn may
//! still be queued, so a segment counts as admitted a little longer.

use ipsec::types::{Millis, Segment};

/// The longest time that a packet is expected to wait in a kernel queue.
const QUEUED_MS: u64 = 250;

/// For each segment, the time until which its packets may have come by the shared address. Initially all may have.
#[derive(Debug)]
pub(super) struct Admitted([Millis; Segment::COUNT]);

impl Default for Admitted {
    fn default() -> Admitted {
        Admitted([Millis(u64::MAX); Segment::COUNT])
    }
}

impl Admitted {
    /// Records the segments that the kernel's filter passes from `now` on.
    pub fn set(&mut self, passes: impl Fn(Segment) -> bool, now: Millis) {
        for (segment, until) in Segment::all().zip(&mut self.0) {
            *until = if passes(segment) { Millis(u64::MAX) } else { now.after(QUEUED_MS).min(*until) };
        }
    }

    pub fn contains(&self, segment: Segment, now: Millis) -> bool {
        now < self.0[usize::from(segment.0)]
    }
}
