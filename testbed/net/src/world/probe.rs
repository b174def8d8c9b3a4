//! Sends numbered datagrams to the echo service at a fixed rate and records the replies. This measures outages, loss
//! and duplication as a client sees them, independently of TCP timers.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use testbed_support::ensure;
use testbed_support::netns::{Netns, Repeater};
use testbed_support::outcome::{Context, Result};
use testbed_support::parallel::parallel_map;

use super::{SERVER, echo, eventually};

/// Time after which a reply counts as lost.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// One client's stream of probe datagrams, which runs until dropped.
#[derive(Debug)]
pub struct EchoProbe {
    replies: Arc<Mutex<Replies>>,
    sent: Arc<AtomicU64>,
    pausing: Arc<AtomicBool>,
    _sender: Repeater,
    _receiver: Repeater,
}

#[derive(Debug, Default)]
struct Replies {
    at: Vec<Instant>,
    /// The number of replies for each sequence number.
    times: HashMap<u64, u32>,
}

/// The totals of a probe stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeCounts {
    pub sent: u64,
    pub lost: u64,
    /// Replies beyond the first for each datagram.
    pub duplicated: u64,
}

impl ProbeCounts {
    /// Returns the totals of several streams, which pause at the same time.
    pub fn each(probes: &[EchoProbe]) -> Vec<ProbeCounts> {
        parallel_map(probes.len(), probes.iter(), EchoProbe::count)
    }

    /// Returns the sum over several streams.
    pub fn all(probes: &[EchoProbe]) -> ProbeCounts {
        let each = ProbeCounts::each(probes);
        let sum = |count: fn(&ProbeCounts) -> u64| each.iter().map(count).sum();
        ProbeCounts { sent: sum(|it| it.sent), lost: sum(|it| it.lost), duplicated: sum(|it| it.duplicated) }
    }
}

impl EchoProbe {
    /// Starts sending from the inner address `from` to the server, one datagram per `interval`.
    pub fn start(client: &Netns, from: IpAddr, interval: Duration) -> Result<EchoProbe> {
        EchoProbe::with_len(client, from, interval, size_of::<u64>())
    }

    /// Starts one probe for each of `addresses`.
    pub fn start_all(client: &Netns, addresses: &[IpAddr], interval: Duration) -> Result<Vec<EchoProbe>> {
        addresses.iter().map(|&from| EchoProbe::start(client, from, interval)).collect()
    }

    /// Like `start`, but pads each datagram's 8-byte number to a payload of `len` bytes.
    pub fn with_len(client: &Netns, from: IpAddr, interval: Duration, len: usize) -> Result<EchoProbe> {
        let mut payload = vec![0; len];
        let socket = Arc::new(bound(client, SocketAddr::new(from, 0))?);
        let (replies, sent) = (Arc::new(Mutex::new(Replies::default())), Arc::new(AtomicU64::new(0)));
        let pausing = Arc::new(AtomicBool::new(false));
        let (sending, number, paused) = (socket.clone(), sent.clone(), pausing.clone());
        let mut next = Instant::now();
        let _sender = Repeater::start(client, move || {
            if !paused.load(Ordering::Relaxed) {
                let number = number.fetch_add(1, Ordering::Relaxed);
                payload[..8].copy_from_slice(&number.to_be_bytes());
                // A failed send counts as a loss.
                let _ = sending.send_to(&payload, (SERVER, echo::PORT));
            }
            next = (next + interval).max(Instant::now());
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        })?;
        let seen = replies.clone();
        let mut buffer = [0; 8];
        let _receiver = Repeater::start(client, move || {
            if socket.recv_from(&mut buffer).is_ok() {
                let mut replies = seen.lock();
                replies.at.push(Instant::now());
                *replies.times.entry(u64::from_be_bytes(buffer)).or_default() += 1;
            }
        })?;
        Ok(EchoProbe { replies, sent, pausing, _sender, _receiver })
    }

    /// Waits until `count` replies have arrived after `since`.
    pub fn wait_for(&self, since: Instant, count: usize, timeout: Duration) -> Result {
        eventually(timeout, || {
            let replies = self.replies.lock();
            let received = replies.at.len() - replies.at.partition_point(|&at| at < since);
            ensure!(received >= count, "only {received} replies within {} s", timeout.as_secs());
            Ok(())
        })
    }

    /// Returns the longest gap between replies after `since`, starting from the last reply before it.
    pub fn longest_silence(&self, since: Instant) -> Duration {
        let replies = self.replies.lock();
        let first = replies.at.partition_point(|&at| at < since).saturating_sub(1);
        replies.at[first..].windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }

    /// Returns the delay from `after` to the next reply.
    pub fn next_reply(&self, after: Instant) -> Option<Duration> {
        let replies = self.replies.lock();
        Some(*replies.at.get(replies.at.partition_point(|&at| at < after))? - after)
    }

    /// Returns the totals so far. Pauses sending while it waits for replies in flight.
    pub fn count(&self) -> ProbeCounts {
        self.pausing.store(true, Ordering::Relaxed);
        let until = Instant::now() + REPLY_TIMEOUT;
        let counted = loop {
            std::thread::sleep(Duration::from_millis(20));
            let sent = self.sent.load(Ordering::Relaxed);
            let replies = self.replies.lock();
            let counted = ProbeCounts {
                sent,
                lost: sent.saturating_sub(replies.times.len() as u64),
                duplicated: replies.times.values().map(|&times| u64::from(times) - 1).sum(),
            };
            if counted.lost == 0 || Instant::now() >= until {
                break counted;
            }
        };
        self.pausing.store(false, Ordering::Relaxed);
        counted
    }

    /// Returns the number of the next datagram.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Returns the sequence numbers without a reply, as ranges.
    pub fn lost(&self) -> Vec<(u64, u64)> {
        let sent = self.sent.load(Ordering::Relaxed);
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        let replies = self.replies.lock();
        for number in (0..sent).filter(|number| !replies.times.contains_key(number)) {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == number => *last = number,
                _ => ranges.push((number, number)),
            }
        }
        ranges
    }
}

/// Binds a socket in the namespace. Reads time out, so that a thread can notice a stop request.
fn bound(namespace: &Netns, local: SocketAddr) -> Result<UdpSocket> {
    namespace.within(move || -> Result<UdpSocket> {
        let socket = UdpSocket::bind(local).context(local)?;
        socket.set_read_timeout(Some(Duration::from_millis(50)))?;
        Ok(socket)
    })?
}
