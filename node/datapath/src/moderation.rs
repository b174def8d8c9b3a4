//! Lets a stream of protocol 50 packets accumulate, as a network card's interrupt moderation does.
//!
//! The kernel aggregates UDP datagrams, but delivers protocol 50 packet by packet. A worker that keeps up with such a
//! stream is woken for every few packets, and coalesces few TCP segments. A short pause before the next read restores
//! the batches. Light traffic is never delayed. Streams in UDP cause no pause, which would cost them more than it saves.

use std::time::Duration;

use ipsec::types::Millis;

use super::ports::PortKind;

/// The length of a pause. The kernel's timer slack adds up to 50 µs.
pub(super) const PAUSE: Duration = Duration::from_micros(150);

/// The packets within one millisecond from which traffic counts as a stream, and for how long.
const STREAM_PACKETS_MIN: u64 = 24;
const STREAM_MS: u64 = 2;

/// The batch from which a pause gains nothing. It does not exceed one read, which may have left packets behind.
const FULL_BATCH: u64 = node_io::RECV_SLOTS as u64;

/// If a pause gathers fewer packets, their sender probably waits for responses, and pauses are suspended.
const GATHERED_MIN: u64 = 3;
const SUSPENSION_MS: u64 = 2;

#[derive(Debug, Default)]
pub(super) struct Moderation {
    /// The packets read in this loop iteration, including those that were dropped.
    read: u64,
    /// The worker's count of processed packets after the last iteration.
    processed: u64,
    /// A millisecond, and the protocol 50 packets read in it.
    rate: (Millis, u64),
    stream_until: Millis,
    suspended_until: Millis,
    has_paused: bool,
}

impl Moderation {
    /// Counts the packets of one read from a socket, or from the TUN device if `port` is `None`.
    pub fn on_read(&mut self, now: Millis, port: Option<PortKind>, packets: usize) {
        self.read += packets as u64;
        if port == Some(PortKind::Esp) {
            let earlier = if self.rate.0 == now { self.rate.1 } else { 0 };
            self.rate = (now, earlier + packets as u64);
            if self.rate.1 >= STREAM_PACKETS_MIN {
                self.stream_until = now.after(STREAM_MS);
            }
        }
    }

    /// Returns whether to pause after a loop iteration. `processed` counts the packets of all iterations so far,
    /// including relayed ones and the segments of super-packets.
    pub fn should_pause(&mut self, now: Millis, processed: u64) -> bool {
        let batch = processed - std::mem::replace(&mut self.processed, processed);
        let batch = batch.max(std::mem::take(&mut self.read));
        if self.has_paused && batch < GATHERED_MIN {
            self.suspended_until = now.after(SUSPENSION_MS);
        }
        self.has_paused =
            (1..FULL_BATCH).contains(&batch) && (self.suspended_until..self.stream_until).contains(&now);
        self.has_paused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stream_of_protocol_50_in_small_batches_pauses() {
        let (esp, udp) = (Some(PortKind::Esp), Some(PortKind::NatT));
        let (mut moderation, mut total) = (Moderation::default(), 0);
        // The millisecond, the source, the packets read and processed, and whether a pause follows.
        for (now, port, read, processed, pauses, why) in [
            (1, udp, 30, 30, false, "UDP"),
            (2, esp, 20, 20, false, "light traffic"),
            (3, esp, 20, 20, false, "light traffic"),
            (3, esp, 4, 4, true, "a stream"),
            (4, esp, 10, 10, true, "the pause has gathered packets"),
            (4, esp, 32, 5, false, "a full read, although most packets were dropped"),
            (4, None, 1, 45, false, "a super-packet"),
            (4, esp, 1, 1, true, "the stream continues"),
            (4, esp, 1, 1, false, "the pause has gathered nothing"),
            (5, esp, 30, 30, false, "pauses are suspended"),
            (6, esp, 5, 5, true, "the suspension has ended"),
            (7, esp, 5, 5, false, "the stream has ended"),
        ] {
            total += processed;
            moderation.on_read(Millis(now), port, read);
            assert_eq!(moderation.should_pause(Millis(now), total), pauses, "{why}");
        }
    }
}
