//! UDP datagrams in one direction at a fixed rate, through any number of tunnels.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use node_io::{Outside, RecvBatch, Route, SendBatch, UdpSocket};
use testbed_net::fixtures::peered::Peered;
use testbed_support::netns::{Netns, Repeater};
use testbed_support::outcome::{Context, Result};

/// The discard service (RFC 863).
const PORT: u16 = 9;
const HEADERS_LEN: usize = 28;
/// A sender that is further behind its schedule skips datagrams.
const LAG_MAX: Duration = Duration::from_millis(4);

#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The length of each IP packet.
    pub len: usize,
    pub per_second: u32,
    /// The datagrams that are sent as one aggregate.
    pub burst: u32,
}

impl Load {
    /// Sends between the server and each of `sources` in turn, until the result is dropped.
    pub fn start(
        self,
        host: &Netns,
        server: &Netns,
        sources: &[Ipv4Addr],
        download: bool,
    ) -> Result<Repeater> {
        let destinations: Vec<_> = sources.iter().copied().map(Peered::destination).collect();
        let (sender, from, to) = match download {
            true => (server, destinations, sources.to_vec()),
            false => (host, sources.to_vec(), destinations),
        };
        let open = |address: Ipv4Addr| UdpSocket::open_sender(address.into()).context(address);
        let mut sockets = sender.within(move || from.into_iter().map(open).collect::<Result<Vec<_>>>())??;
        let (mut batch, payload) = (SendBatch::new(), vec![0; self.len - HEADERS_LEN]);
        let interval = Duration::from_secs(1) * self.burst / self.per_second;
        let (mut due, mut turn, count) = (Instant::now(), 0, sockets.len());
        Repeater::start(sender, move || {
            let now = Instant::now();
            std::thread::sleep(due.saturating_duration_since(now));
            let route = Route { peer: SocketAddr::from((to[turn % to.len()], PORT)), tos: 0 };
            for _ in 0..self.burst {
                batch.push(route, &payload);
            }
            sockets[turn % count].send(&mut batch);
            (due, turn) = (due.max(now - LAG_MAX) + interval, turn + 1);
        })
    }
}

/// Counts the datagrams that arrive at any address of a namespace.
pub struct Sink {
    received: Arc<AtomicU64>,
    _thread: Repeater,
}

impl Sink {
    pub fn open(namespace: &Netns) -> Result<Sink> {
        let mut socket =
            namespace.within(|| UdpSocket::open((Ipv4Addr::UNSPECIFIED, PORT).into()))?.context("sink")?;
        let (received, mut batch) = (Arc::<AtomicU64>::default(), RecvBatch::new());
        let counter = received.clone();
        let _thread = Repeater::start(namespace, move || match socket.receive(&mut batch).unwrap_or(0) {
            0 => std::thread::sleep(Duration::from_millis(2)),
            count => _ = counter.fetch_add(count as u64, Relaxed),
        })?;
        Ok(Sink { received, _thread })
    }

    /// Waits for `time`, and returns the number of datagrams that arrived meanwhile.
    pub fn datagrams_during(&self, time: Duration) -> u64 {
        let before = self.received.load(Relaxed);
        std::thread::sleep(time);
        self.received.load(Relaxed) - before
    }
}
