//! Paces long transfers in bursts. Unpaced TCP fills the queue of a slow link, where probes and heartbeats then wait until
//! leases lapse and elections start.
//!
//! A ping after each burst waits behind it in that queue, and so measures how long the burst occupied the link. A snapshot
//! has its pings between its pieces. A long frame cannot be interrupted, so `Pacer` pings on the urgent lane.
//!
//! Each burst costs a round trip, so only snapshots and committed entries are paced: no commit or request waits for those.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use super::Lane;
use super::lanes::Lanes;
use super::wire::Wire;

/// Bytes in one piece, which is also the smallest burst.
pub const PIECE_LEN: usize = 8 * 1024;

/// Pieces in the largest burst.
const BURST_MAX: u32 = 512;

/// Pieces in a burst of appends before the link is measured.
const FIRST_BURST: u32 = 2;

/// The time after which a measured burst size is forgotten, because the link may have become slower.
const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(60);

/// Scales a burst of `pieces` that occupied the link for `took` towards `target`. It at most doubles.
pub fn next_burst(pieces: u32, took: Duration, target: Duration) -> u32 {
    let scaled = f64::from(pieces) * target.div_duration_f64(took.max(target / 2));
    (scaled as u32).clamp(1, BURST_MAX)
}

/// Writes the frames of the append lane to one member.
pub struct Pacer<'a> {
    lanes: &'a Lanes,
    wire: &'a Wire,
    /// The pieces in a burst, and when that was measured.
    measured: Option<(u32, Instant)>,
}

impl<'a> Pacer<'a> {
    pub fn new(lanes: &'a Lanes, wire: &'a Wire) -> Pacer<'a> {
        Pacer { lanes, wire, measured: None }
    }

    /// Writes bursts from the start of `bytes`, and returns the rest, which needs no pacing. Without a connection on the
    /// urgent lane, that is all of them.
    pub async fn write_bursts<'b>(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        mut bytes: &'b [u8],
    ) -> io::Result<&'b [u8]> {
        let recent = self.measured.filter(|(_, at)| at.elapsed() < MEASUREMENT_LIFETIME);
        let mut pieces = recent.map_or(FIRST_BURST, |(pieces, _)| pieces);
        if !self.wire.is_catching_up() || bytes.len() <= pieces as usize * PIECE_LEN {
            return Ok(bytes);
        }
        let Some(latency) = self.round_trip().await else { return Ok(bytes) };
        while let Some((burst, rest)) = bytes.split_at_checked(pieces as usize * PIECE_LEN) {
            let started = Instant::now();
            stream.write_all(burst).await?;
            stream.flush().await?;
            bytes = rest;
            if self.round_trip().await.is_none() {
                break;
            }
            pieces = next_burst(pieces, started.elapsed().saturating_sub(latency), self.wire.burst_time());
            self.measured = Some((pieces, Instant::now()));
        }
        Ok(bytes)
    }

    async fn round_trip(&self) -> Option<Duration> {
        let started = Instant::now();
        self.lanes.open_wire(Lane::Urgent)?.round_trip().await.ok()?;
        Some(started.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_follows_link_rate() {
        let ms = Duration::from_millis;
        for (pieces, took, next) in
            [(1, 0, 2), (8, 10, 16), (8, 40, 10), (8, 50, 8), (8, 200, 2), (1, 9_000, 1), (400, 1, BURST_MAX)]
        {
            assert_eq!(next_burst(pieces, ms(took), ms(50)), next, "{pieces} pieces in {took} ms");
        }
    }
}
