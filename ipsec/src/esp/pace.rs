//! Paces claims of inbound sequence numbers, and sizes them to last a given time at the recent rate.

use crate::types::Millis;

/// The request state of an SA. The rate is measured from the counter value at an earlier request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Pace {
    /// The time of the pending request, if any.
    requested_at: Option<Millis>,
    sample: Option<(Millis, u64)>,
}

impl Pace {
    /// Returns how many numbers `duration_ms` needs at the rate since the last sample, or `None` before the first
    /// request.
    pub fn estimate(&self, duration_ms: u64, now: Millis, number: u64) -> Option<u64> {
        let (at, sampled) = self.sample?;
        let elapsed = now.since(at).max(1);
        Some(number.saturating_sub(sampled).saturating_mul(duration_ms) / elapsed)
    }

    /// Records a request and returns true, unless a pending one is younger than `retry_ms`.
    pub fn try_request(&mut self, retry_ms: u64, now: Millis, number: u64) -> bool {
        if self.requested_at.is_some_and(|requested_at| now.since(requested_at) < retry_ms) {
            return false;
        }
        self.requested_at = Some(now);
        if self.sample.is_none_or(|(at, _)| now.since(at) >= retry_ms) {
            self.sample = Some((now, number));
        }
        true
    }

    pub fn clear_pending(&mut self) {
        self.requested_at = None;
    }
}
