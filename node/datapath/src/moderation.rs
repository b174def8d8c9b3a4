//! Lets a stream of single packets accumulate, as a network card's interrupt moderation does.
//!
//! The kernel aggregates neither protocol 50, nor datagrams without a checksum, nor the packets of different tunnels. A
//! worker that keeps up with them is woken for every few, which costs more than they do, and coalesces few TCP segments.
//! A short pause before the next read restores the batches. Light traffic and aggregates cause no pause.

use std::time::Duration;

use ipsec::types::Millis;

/// The length of a pause. The kernel's timer slack adds up to 50 µs.
pub(super) const PAUSE: Duration = Duration::from_micros(350);

/// Traffic is a stream if this many packets arrive singly within a window, unless aggregates bring far more.
const STREAM_PACKETS_MIN: u64 = 40;
const WINDOW_MS: u64 = 4;
const PACKETS_PER_SINGLE_MAX: u64 = 8;

/// The batch from which a pause gains nothing.
const FULL_BATCH: u64 = 64;

/// If several pauses in a row gather fewer packets, their sender probably waits for responses, and pauses are suspended.
const GATHERED_MIN: u64 = 3;
const FUTILE_PAUSES_MAX: u32 = 3;
const SUSPENSION_MS: u64 = 16;

#[derive(Debug, Default)]
pub(super) struct Moderation {
    /// The worker's count of processed packets after the last iteration.
    processed: u64,
    /// The start of the window, and its single and processed packets.
    window: Millis,
    singles: u64,
    packets: u64,
    /// Whether the previous window had a stream.
    is_stream: bool,
    suspended_until: Millis,
    futile_pauses: u32,
    has_paused: bool,
}

impl Moderation {
    /// Counts a packet that was not part of an aggregate or super-packet.
    pub fn count_single(&mut self) {
        self.singles += 1;
    }

    /// Returns whether to pause after a loop iteration. `processed` counts the packets of all iterations so far,
    /// including relayed ones and the segments of super-packets.
    pub fn should_pause(&mut self, now: Millis, processed: u64, has_work: bool) -> bool {
        let batch = processed - std::mem::replace(&mut self.processed, processed);
        self.packets += batch;
        let elapsed = now.since(self.window);
        if elapsed >= WINDOW_MS {
            self.is_stream = self.singles * WINDOW_MS / elapsed >= STREAM_PACKETS_MIN
                && self.packets <= self.singles * PACKETS_PER_SINGLE_MAX;
            (self.window, self.singles, self.packets) = (now, 0, 0);
        }
        if self.has_paused {
            self.futile_pauses = if batch < GATHERED_MIN { self.futile_pauses + 1 } else { 0 };
        }
        if self.futile_pauses == FUTILE_PAUSES_MAX {
            (self.futile_pauses, self.suspended_until) = (0, now.after(SUSPENSION_MS));
        }
        self.has_paused =
            self.is_stream && !has_work && (1..FULL_BATCH).contains(&batch) && now >= self.suspended_until;
        self.has_paused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stream_of_single_packets_in_small_batches_pauses() {
        let (mut moderation, mut total) = (Moderation::default(), 0);
        // The millisecond, the single and the processed packets, whether work is left, and whether a pause follows.
        for (now, singles, processed, has_work, pauses, why) in [
            (4, 39, 39, false, false, "light traffic"),
            (5, 0, 900, false, false, "aggregates"),
            (8, 40, 40, false, false, "acknowledgements of aggregates"),
            (12, 40, 40, false, true, "a stream"),
            (12, 32, 5, true, false, "a full read, although most packets were dropped"),
            (12, 0, 90, false, false, "a full batch"),
            (13, 9, 9, false, true, "the stream continues"),
            (13, 1, 1, false, true, "one futile pause"),
            (14, 1, 1, false, true, "two futile pauses"),
            (14, 1, 1, false, false, "three futile pauses"),
            (29, 200, 9, false, false, "pauses are suspended"),
            (30, 50, 50, false, true, "the suspension has ended"),
            (99, 5, 5, false, false, "the stream has ended"),
        ] {
            total += processed;
            (0..singles).for_each(|_| moderation.count_single());
            assert_eq!(moderation.should_pause(Millis(now), total, has_work), pauses, "{why}");
        }
    }
}
