//! Paces long transfers in bursts. Unpaced TCP fills the queue of a slow link, where probes and heartbeats then wait until
//! leases lapse and elections start.
//!
//! A ping after each burst waits behind it in that queue, and so measures how long the burst occupied the link. A snapshot
//! has its pings between its pieces. A long frame cannot be interrupted, so `Pacer` pings on the urgent lane.
//!
//! Each burst costs round trips, so only snapshots and committed entries are paced. A commit waits for them only if it needs
//! the member that is catching up, and a follower's proposal only until that follower has applied it.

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

/// A frame of up to this many bytes is written at once on any link, so that a follower that is only a little behind waits for no ping.
const UNPACED_LEN_MAX: usize = 32 * 1024;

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
    bursts: Bursts,
}

impl<'a> Pacer<'a> {
    pub fn new(lanes: &'a Lanes, wire: &'a Wire) -> Pacer<'a> {
        Pacer { lanes, wire, bursts: Bursts { target: wire.burst_time(), measured: None } }
    }

    /// Writes bursts from the start of `bytes`, and returns the rest, which needs no pacing. Without a connection on the
    /// urgent lane, that is all of them.
    pub async fn write_bursts<'b>(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        bytes: &'b [u8],
    ) -> io::Result<&'b [u8]> {
        if !self.wire.is_catching_up() {
            return Ok(bytes);
        }
        let lanes = self.lanes;
        let ping = || async move {
            let started = Instant::now();
            lanes.open_wire(Lane::Urgent)?.round_trip().await.ok()?;
            Some(started.elapsed())
        };
        self.bursts.write(stream, bytes, ping).await
    }
}

/// The burst size of one link.
struct Bursts {
    /// The time for which one burst may occupy the link.
    target: Duration,
    /// The pieces in a burst, and when that was measured.
    measured: Option<(u32, Instant)>,
}

impl Bursts {
    /// Writes bursts until the rest of `bytes` is shorter than a burst or `ping` fails, and returns that rest. `ping` returns its round trip.
    async fn write<'b, Pong: Future<Output = Option<Duration>>>(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        mut bytes: &'b [u8],
        ping: impl Fn() -> Pong,
    ) -> io::Result<&'b [u8]> {
        if bytes.len() <= UNPACED_LEN_MAX {
            return Ok(bytes);
        }
        loop {
            let recent = self.measured.filter(|(_, at)| at.elapsed() < MEASUREMENT_LIFETIME);
            let pieces = recent.map_or(1, |(pieces, _)| pieces);
            let Some((burst, rest)) = bytes.split_at_checked(pieces as usize * PIECE_LEN) else { break };
            // A pause inflates one measurement of the latency. Reused, it would hide the time of all later bursts.
            let Some(latency) = ping().await else { break };

            let started = Instant::now();
            stream.write_all(burst).await?;
            stream.flush().await?;
            bytes = rest;
            let writing = started.elapsed();
            let Some(round_trip) = ping().await else { break };
            let took = (writing + round_trip).saturating_sub(latency);
            self.measured = Some((next_burst(pieces, took, self.target), Instant::now()));
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::io::AsyncReadExt;

    use super::*;

    const TARGET: Duration = Duration::from_millis(25);
    const FRAME_LEN: usize = 1 << 20;

    /// Paces one frame through a link with `bytes_per_ms`, whose n-th ping has the latency `latency_ms(n)`. Returns the
    /// longest time for which a burst occupied the link, and the length of the rest.
    async fn pace(bytes_per_ms: usize, latency_ms: impl Fn(usize) -> Option<u64>) -> (Duration, usize) {
        let (mut stream, queue) = tokio::io::duplex(FRAME_LEN);
        let (queue, occupied) = (tokio::sync::Mutex::new(queue), RefCell::new(Vec::new()));
        let ping = || async {
            let (mut queue, mut burst) = (queue.lock().await, Vec::with_capacity(FRAME_LEN));
            let _ = tokio::time::timeout(Duration::ZERO, queue.read_buf(&mut burst)).await;
            let latency = Duration::from_millis(latency_ms(occupied.borrow().len())?);
            let waited = Duration::from_millis((burst.len() / bytes_per_ms) as u64);
            occupied.borrow_mut().push(waited);
            Some(waited + latency)
        };
        let frame = vec![0; FRAME_LEN];
        let rest = Bursts { target: TARGET, measured: None }.write(&mut stream, &frame, ping).await.unwrap();
        (occupied.take().into_iter().max().unwrap_or_default(), rest.len())
    }

    #[tokio::test]
    async fn bursts_fit_slow_link_whatever_its_latency() {
        let latencies: [fn(usize) -> u64; 3] = [|_| 1, |_| 150, |ping| if ping == 0 { 900 } else { 1 }];
        for (case, latency) in latencies.into_iter().enumerate() {
            let (longest, rest) = pace(625, |ping| Some(latency(ping))).await;
            // One wrong measurement at most doubles the next burst.
            assert!(longest <= 2 * TARGET, "case {case}: {longest:?}");
            assert!(rest / 625 <= TARGET.as_millis() as usize, "case {case}: {rest}");
        }
    }

    #[tokio::test]
    async fn bursts_grow_on_fast_link() {
        let (longest, _) = pace(100_000, |_| Some(150)).await;
        assert!(longest >= Duration::from_millis(1), "no burst had 100,000 bytes");
    }

    #[tokio::test]
    async fn failed_ping_ends_pacing() {
        for (pongs, written) in [(0, 0), (1, PIECE_LEN), (2, PIECE_LEN)] {
            let (_, rest) = pace(625, |ping| (ping < pongs).then_some(1)).await;
            assert_eq!(rest, FRAME_LEN - written, "{pongs} pongs");
        }
    }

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
