//! Inbound sequence numbers with `replay = "strict"`, where no packet may be accepted twice. A number is accepted only
//! after it has been claimed in the log for the accepting epoch (CL-14).
//!
//! ```text
//!   claim   floor ........ highest received ....... half ....... ceiling
//!            │ the window decides     │                └ claim more   └ beyond: dropped until a claim is committed
//!            └ a new epoch starts at the ceiling of the old one
//! ```

use super::pace::Pace;
use crate::limits::{CLAIMS, FIRST_CLAIM, LARGEST_CLAIM};
use crate::rate::Bucket;
use crate::record::Claimed;
use crate::types::{EspSeq, Millis};

/// The target duration of a claim at the peer's rate. Up to this much of the peer's traffic is lost after a crash.
const CLAIM_DURATION_MS: u64 = 200;

/// The retry interval for an unanswered claim.
const RETRY_INTERVAL_MS: u64 = 50;

/// The sequence numbers that one inbound SA may accept in one epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Claim {
    floor: EspSeq,
    ceiling: EspSeq,
    stranded: bool,
    pace: Pace,
    requests: Bucket,
}

impl Claim {
    /// Creates an empty claim, which accepts nothing.
    pub fn new() -> Claim {
        Claim::default()
    }

    /// Applies a committed claim of the served epoch. Claims may be duplicated, delayed or reordered.
    pub fn raise(&mut self, claimed: Claimed) {
        self.floor = self.floor.max(claimed.floor);
        if claimed.ceiling > self.ceiling {
            self.ceiling = claimed.ceiling;
            self.pace.clear_pending();
        }
    }

    pub fn covers(&self, number: EspSeq) -> bool {
        number <= self.ceiling
    }

    /// Returns whether `number` shows, for the first time, that the peer is stranded below the floor, where its packets
    /// are dropped as replays. `edge` is the right edge of the window.
    pub fn is_newly_stranded(&self, number: EspSeq, edge: EspSeq) -> bool {
        number <= self.floor && edge == self.floor && !self.stranded
    }

    pub fn note_stranded(&mut self) {
        self.stranded = true;
    }

    /// Returns the ceiling to claim after receiving `number`, or `None` while less than half is used or a claim is
    /// pending.
    pub fn poll_request(&mut self, number: EspSeq, now: Millis) -> Option<EspSeq> {
        let wanted = self.pace.estimate(CLAIM_DURATION_MS, now, number.0).unwrap_or(FIRST_CLAIM);
        let wanted = wanted.clamp(FIRST_CLAIM, LARGEST_CLAIM);
        let left = self.ceiling.0.saturating_sub(number.0);
        let is_due = left * 2 <= wanted && self.requests.room_at(CLAIMS) <= now;
        if !is_due || !self.pace.try_request(RETRY_INTERVAL_MS, now, number.0) {
            return None;
        }
        self.requests.charge(CLAIMS, 1, now);
        Some(EspSeq(number.0.saturating_add(wanted)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn upto(ceiling: u64) -> Claimed {
        Claimed { ceiling: EspSeq(ceiling), ..Claimed::FIRST }
    }

    #[test]
    fn claim_starts_empty_and_never_shrinks() {
        let mut claim = Claim::new();
        assert!(!claim.covers(EspSeq(1)));
        claim.raise(upto(16));
        assert!(claim.covers(EspSeq(16)) && !claim.covers(EspSeq(17)));
        claim.raise(upto(9));
        assert!(claim.covers(EspSeq(16)), "a late claim is ignored");
    }

    //= test CL-14
    #[test]
    fn claim_is_requested_at_half_and_retried() {
        let mut claim = Claim::new();
        claim.raise(upto(16));
        assert_eq!(claim.poll_request(EspSeq(7), Millis(1)), None, "more than half is left");
        assert_eq!(claim.poll_request(EspSeq(8), Millis(1)), Some(EspSeq(24)));
        assert_eq!(claim.poll_request(EspSeq(12), Millis(2)), None, "a claim is pending");
        assert_eq!(claim.poll_request(EspSeq(9), Millis(51)), Some(EspSeq(25)), "the claim is retried");
    }

    #[test]
    fn claim_size_follows_peer_packet_rate() {
        let mut claim = Claim::new();
        claim.raise(upto(16));
        let (mut number, mut requests) = (0, 0);
        // 20 numbers a millisecond; each claim takes three milliseconds.
        let mut pending = None;
        for ms in 1..=1_000 {
            if let Some((_, ceiling)) = pending.take_if(|(at, _)| *at <= ms) {
                claim.raise(upto(ceiling));
            }
            for _ in 0..20 {
                number += 1;
                if let Some(EspSeq(ceiling)) = claim.poll_request(EspSeq(number), Millis(ms)) {
                    assert!(ceiling - number <= 4_400, "{} ahead at {ms} ms", ceiling - number);
                    (pending, requests) = (Some((ms + 3, ceiling)), requests + 1);
                }
                assert!(ms < 20 || claim.covers(EspSeq(number)), "number {number} at {ms} ms is not covered");
            }
        }
        assert!(requests < 20, "{requests} log entries in one second");
    }
}
