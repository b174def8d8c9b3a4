//! Sends traffic that needs no credentials at a steady rate, from the client's namespace.
//!
//! A `Flood` sends spoofed IKE_SA_INIT requests for a fixed time. A `Flooder` sends any kind of `Traffic` in the
//! background, while a test observes the gateway. Replies to spoofed addresses end at the client, which does not forward.

mod packets;

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipsec::spec::{NON_ESP_MARKER, PORT_IKE, PORT_NAT_T};
use node_io::{Outside, Route, SendBatch};
pub use packets::KeyExchange;
use parking_lot::Mutex;
use socket2::{Domain, Protocol, Socket, Type};
use testbed_support::exec::{self, Daemon};
use testbed_support::netns::{Netns, Repeater};
use testbed_support::outcome::{Context, Result};

use super::cluster::CLUSTER_PORT;
use super::content::Content;
use super::test_client::TestClient;

/// The source of floods from one host: a second address of the client's machine.
const HOST: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 66);
/// The /16 prefix of a `Flooder`'s spoofed addresses.
const SPOOFED: [u8; 2] = [203, 0];
const SEED: u64 = 0xf100d;
/// The pause of a sender that is ahead of its schedule.
const PAUSE: Duration = Duration::from_millis(1);
/// The junk datagrams that are sent as one aggregate. A sender of single datagrams is slower than their receiver.
const JUNK_BURST: u32 = 64;
/// The join connections that `Traffic::IdleJoins` tries to hold.
pub const IDLE_JOINS: u64 = 16;

/// The parameters of a flood of spoofed IKE_SA_INIT requests.
#[derive(Clone, Copy, Debug)]
pub struct Flood {
    pub to: Ipv4Addr,
    /// The /16 prefix of the source addresses. Hosts and ports are random.
    pub from: [u8; 2],
    pub per_second: u32,
    pub duration: Duration,
}

impl Flood {
    /// Sends from the calling thread's namespace. Returns the number of packets sent.
    pub fn run(self) -> Result<u64> {
        let mut send = spoofing(self.from, self.to, packets::spoofed_init)?;
        let (start, mut counts) = (Instant::now(), FloodCounts::default());
        while start.elapsed() < self.duration {
            for _ in counts.packets..due(start, self.per_second) {
                send(&mut counts);
            }
            std::thread::sleep(PAUSE);
        }
        Ok(counts.packets)
    }
}

/// What a `Flooder` sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// IKE_SA_INIT requests from spoofed addresses.
    SpoofedInit,
    /// IKE_SA_INIT requests from one host, which returns cookies and never sends IKE_AUTH.
    Init(KeyExchange),
    /// The header of an established IKE SA's latest request, from another address than its peer's.
    BareHeader,
    /// Large IKE_AUTH requests with random SPIs and DSCP CS6, from spoofed addresses.
    UnknownSpi,
    /// Random datagrams of several sizes and kinds, to a node's cluster port.
    Junk,
    /// TLS connections for joins that send no request, to a node's cluster port. Closed ones are replaced.
    IdleJoins,
}

impl Traffic {
    /// Returns the highest rate of calls to the `Sender`.
    fn per_second(self) -> u32 {
        match self {
            Traffic::IdleJoins => 10,
            Traffic::Init(KeyExchange::InvalidModp4096 | KeyExchange::Modp4096) | Traffic::BareHeader => {
                1_000
            }
            Traffic::Init(KeyExchange::X25519) => 2_000,
            Traffic::SpoofedInit => 10_000,
            Traffic::UnknownSpi => 20_000,
            Traffic::Junk => 4_000_000 / JUNK_BURST,
        }
    }

    /// Opens the sockets in the calling thread's namespace.
    fn sender(self, to: Ipv4Addr) -> Result<Sender> {
        match self {
            Traffic::SpoofedInit => spoofing(SPOOFED, to, packets::spoofed_init),
            Traffic::Init(key) => returning_cookies(to, key),
            Traffic::BareHeader => bare_headers(to),
            Traffic::UnknownSpi => spoofing(SPOOFED, to, packets::spoofed_unknown_spi),
            Traffic::Junk => junk(to),
            Traffic::IdleJoins => idle_joins(to),
        }
    }
}

/// The totals of a flood.
#[derive(Clone, Copy, Debug, Default)]
pub struct FloodCounts {
    /// The packets sent, or the connections opened.
    pub packets: u64,
    /// The UDP payload sent and received, in bytes. Counted only for IKE from one host.
    pub bytes_sent: u64,
    pub bytes_returned: u64,
}

/// A flood in the background, which ends on drop.
#[derive(Debug)]
pub struct Flooder {
    counts: Arc<Mutex<FloodCounts>>,
    _thread: Repeater,
}

impl Flooder {
    /// Starts sending from the namespace `client`, for at most `limit`. `to` is the service address, or for `Junk` and
    /// `IdleJoins` a node's address on the link network; see `Cluster::start_exposed`.
    pub fn start(client: &Netns, traffic: Traffic, to: Ipv4Addr, limit: Duration) -> Result<Flooder> {
        client.ip(&format!("address replace {HOST}/24 dev eth0"))?;
        let mut send = client.within(move || traffic.sender(to))??;
        let published = Arc::<Mutex<FloodCounts>>::default();
        let (shared, mut counts) = (published.clone(), FloodCounts::default());
        let (start, mut calls) = (Instant::now(), 0);
        let _thread = Repeater::start(client, move || {
            if start.elapsed() >= limit || calls >= due(start, traffic.per_second()) {
                return std::thread::sleep(PAUSE);
            }
            send(&mut counts);
            calls += 1;
            *shared.lock() = counts;
        })?;
        Ok(Flooder { counts: published, _thread })
    }

    pub fn counts(&self) -> FloodCounts {
        *self.counts.lock()
    }
}

/// Sends the next part of a flood and counts it. It ignores errors: a full queue drops packets, as a network would.
type Sender = Box<dyn FnMut(&mut FloodCounts) + Send>;

fn due(start: Instant, per_second: u32) -> u64 {
    (start.elapsed().as_secs_f64() * f64::from(per_second)) as u64
}

fn spoofing(
    from: [u8; 2],
    to: Ipv4Addr,
    build: fn([u8; 2], Ipv4Addr, &mut Content) -> Vec<u8>,
) -> Result<Sender> {
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(255))).context("raw socket")?;
    let (address, mut random) = (SocketAddr::from((to, 0)).into(), Content::new(SEED));
    Ok(Box::new(move |counts| {
        let _ = socket.send_to(&build(from, to, &mut random), &address);
        counts.packets += 1;
    }))
}

fn returning_cookies(to: Ipv4Addr, key: KeyExchange) -> Result<Sender> {
    let (host, mut random) = (HostSocket::open(to, PORT_IKE)?, Content::new(SEED));
    Ok(Box::new(move |counts| {
        host.send(&packets::ike_sa_init(packets::random_spi(&mut random), key, None), counts);
        while let Some(response) = host.receive(counts) {
            if let Some((spi, cookie)) = packets::requested_cookie(&response) {
                host.send(&packets::ike_sa_init(spi, key, Some(&cookie)), counts);
            }
        }
    }))
}

/// Establishes an IKE SA from the client's first address, and repeats the header of its IKE_AUTH request.
fn bare_headers(to: Ipv4Addr) -> Result<Sender> {
    let victim = TestClient::log_in("observed", Duration::from_secs(20))?.context("the login failed")?;
    let (spi_i, spi_r, ..) = victim.client().ike_keys().next().context("the client has no IKE SA")?;
    let datagram = [&NON_ESP_MARKER[..], &packets::ike_auth(spi_i, spi_r, &[])].concat();
    let host = HostSocket::open(to, PORT_NAT_T)?;
    Ok(Box::new(move |counts| {
        host.send(&datagram, counts);
        while host.receive(counts).is_some() {}
    }))
}

fn junk(to: Ipv4Addr) -> Result<Sender> {
    let mut socket = node_io::UdpSocket::open_sender(Ipv4Addr::UNSPECIFIED.into()).context("socket")?;
    let route = Route { peer: (to, CLUSTER_PORT).into(), tos: 0 };
    let (mut batch, mut random) = (SendBatch::new(), Content::new(SEED));
    Ok(Box::new(move |counts| {
        let datagram = packets::junk(&mut random);
        for _ in 0..JUNK_BURST {
            batch.push(route, &datagram);
        }
        counts.packets += socket.send(&mut batch) as u64;
    }))
}

fn idle_joins(to: Ipv4Addr) -> Result<Sender> {
    exec::require("openssl")?;
    let mut clients: Vec<Daemon> = Vec::new();
    Ok(Box::new(move |counts| {
        clients.retain(|client| !client.has_exited());
        if clients.len() as u64 >= IDLE_JOINS {
            return;
        }
        // The process inherits this thread's namespace. With `-quiet`, it stays connected at the end of its input.
        let mut command = Command::new("openssl");
        command.args(["s_client", "-quiet", "-alpn", "pontoon-join/1"]);
        // Loading the system's CAs would take most of its CPU time.
        command.args(["-no-CAfile", "-connect"]);
        if let Ok(client) = Daemon::start(command.arg(format!("{to}:{CLUSTER_PORT}")), "/dev/null".as_ref()) {
            clients.push(client);
            counts.packets += 1;
        }
    }))
}

/// A non-blocking socket at `HOST` that counts its traffic.
struct HostSocket(UdpSocket);

impl HostSocket {
    fn open(to: Ipv4Addr, port: u16) -> Result<HostSocket> {
        let socket = UdpSocket::bind((HOST, 0)).context(HOST)?;
        socket.connect((to, port))?;
        socket.set_nonblocking(true)?;
        Ok(HostSocket(socket))
    }

    fn send(&self, datagram: &[u8], counts: &mut FloodCounts) {
        if let Ok(len) = self.0.send(datagram) {
            counts.packets += 1;
            counts.bytes_sent += len as u64;
        }
    }

    fn receive(&self, counts: &mut FloodCounts) -> Option<Vec<u8>> {
        let mut buffer = [0; 2_048];
        let len = self.0.recv(&mut buffer).ok()?;
        counts.bytes_returned += len as u64;
        Some(buffer[..len].to_vec())
    }
}
