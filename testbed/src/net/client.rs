//! The built-in initiator as a load generator: many concurrent clients, or one client with a TUN device that carries
//! traffic.
//!
//! All clients of a pool share one UDP socket and send to port 4500 from the first message, as RFC 7296, 2.23 allows.
//! They are identified by the initiator's SPI. They pretend to be behind a NAT, so ESP is UDP-encapsulated.
//!
//! ```text
//!   4500 ─┬─ IKE ──> by SPI ──> Client::handle ──> replies
//!         └─ ESP ──> the first client's `open` ──> TUN        TUN ──> its `seal` ──> 4500
//! ```

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crypto::Secret;
use crypto::cipher::{Cipher, Protection};
use crypto::kex::Group;
use crypto::prf::Prf;
use crypto::rng::OsRng;
use ipsec::client::{Certificates, Client, ClientCommand, Config, Dialect, Event, Output, Retransmit, User};
use ipsec::datagram::Datagram;
use ipsec::policy::{EspProposal, Identity, IkeProposal, Network, Selector};
use ipsec::spec::{NON_ESP_MARKER, PORT_NAT_T};
use ipsec::types::Spi;
use ipsec::wire::{Class, Header, Port, classify};
use node::io::clock::{Clock, SystemClock};
use node::io::{
    Coalescer, InnerBatch, Inside, Outside, Poller, RecvBatch, Route, SendBatch, TunDevice, TunOptions,
    UdpSocket, Waker,
};

use crate::ensure;
use crate::net::world::netns::Netns;
use crate::net::world::pontoon::PSK;
use crate::net::world::{CLIENT, NET, SERVER, SERVICE, World};
use crate::support::outcome::{Context, Result};

/// The suites of all benchmarks, for every contender.
pub const IKE: &str = "aes128gcm16-prfsha256-x25519";
pub const ESP: &str = "aes128gcm16";

const SOCKET: u32 = 0;
const DEVICE: u32 = 1;
const DEVICE_NAME: &str = "bench0";
/// The MTU that strongSwan's libipsec uses.
const MTU: u16 = 1_400;
/// Timeout for connecting or disconnecting a whole pool.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The credentials of a pool's clients. The default is the pre-shared key.
#[derive(Clone, Debug, Default)]
pub struct ClientCredentials {
    /// The identity of all clients, if a certificate or password requires one. Otherwise each has its own.
    pub name: Option<String>,
    pub certificates: Certificates,
    pub user: Option<User>,
}

/// Clients that share a socket.
pub struct ClientPool {
    credentials: ClientCredentials,
    members: Vec<Member>,
    by_spi: HashMap<Spi, usize>,
    /// Indexes of the members that are connecting or disconnecting, whose timers are polled.
    busy: Vec<usize>,
    /// Number of retransmitted requests.
    retransmissions: u64,
    socket: UdpSocket,
    device: Option<TunDevice>,
    poller: Poller,
    received: RecvBatch,
    read: InnerBatch,
    coalescer: Coalescer,
    sending: SendBatch,
    sealed: Vec<u8>,
}

struct Member {
    client: Client,
    started: Instant,
    /// Time from the first request to the final IKE_AUTH response.
    took: Option<Duration>,
}

/// The results of `ClientPool::connect`.
#[derive(Clone, Debug)]
pub struct ConnectStats {
    /// Each client's time from IKE_SA_INIT to the IKE_AUTH response.
    pub took_ms: Vec<f64>,
    pub elapsed: Duration,
    pub retransmissions: u64,
}

impl ClientPool {
    /// Creates a pool that uses the pre-shared key. Call it inside the client's namespace.
    pub fn open() -> Result<ClientPool> {
        ClientPool::with_credentials(ClientCredentials::default())
    }

    /// Like `open`, with other credentials.
    pub fn with_credentials(credentials: ClientCredentials) -> Result<ClientPool> {
        let socket = UdpSocket::open(local()).context("the client's socket")?;
        let poller = Poller::new()?;
        socket.fd().map_or(Ok(()), |fd| poller.add(fd, SOCKET))?;
        Ok(ClientPool {
            credentials,
            members: Vec::new(),
            by_spi: HashMap::new(),
            busy: Vec::new(),
            retransmissions: 0,
            socket,
            device: None,
            poller,
            received: RecvBatch::new(),
            read: InnerBatch::new(),
            coalescer: Coalescer::new(Default::default()),
            sending: SendBatch::new(),
            sealed: Vec::new(),
        })
    }

    /// Connects `count` more clients, `concurrency` at a time. Returns when all are established.
    pub fn connect(&mut self, count: usize, concurrency: usize) -> Result<ConnectStats> {
        let (started, first) = (Instant::now(), self.members.len());
        let repeated_before = self.retransmissions;
        loop {
            while self.members.len() < first + count && self.busy.len() < concurrency {
                self.start_client()?;
            }
            if self.busy.is_empty() {
                break;
            }
            ensure!(started.elapsed() < TIMEOUT, "{} clients did not connect", self.busy.len());
            self.poll(None)?;
        }
        let elapsed = started.elapsed();
        let took = self.members[first..].iter().filter_map(|member| member.took);
        Ok(ConnectStats {
            took_ms: took.map(|took| took.as_secs_f64() * 1e3).collect(),
            elapsed,
            retransmissions: self.retransmissions - repeated_before,
        })
    }

    /// Deletes all SAs. Returns when the gateway has responded.
    pub fn disconnect(&mut self) -> Result {
        const CONCURRENCY: usize = 64;
        let started = Instant::now();
        let mut waiting = 0..self.members.len();
        loop {
            while self.busy.len() < CONCURRENCY
                && let Some(at) = waiting.next()
            {
                let (_, output) =
                    self.members[at].client.command(ClientCommand::Delete, SystemClock.now(), &mut OsRng);
                self.busy.push(at);
                self.handle_output(at, output)?;
            }
            self.busy.retain(|&at| self.members[at].client.ended().is_none());
            if self.busy.is_empty() && waiting.is_empty() {
                self.members.clear();
                self.by_spi.clear();
                return Ok(());
            }
            ensure!(started.elapsed() < TIMEOUT, "{} clients did not disconnect", self.busy.len());
            self.poll(None)?;
        }
    }

    fn start_client(&mut self) -> Result {
        let at = self.members.len();
        let started = Instant::now();
        let ClientCredentials { name, certificates, user } = self.credentials.clone();
        let config = config(&name.unwrap_or_else(|| format!("client{at}")))?;
        let (mut client, output) =
            Client::with_certificates(config, certificates, SystemClock.now(), &mut OsRng);
        user.into_iter().for_each(|user| client.log_in_as(user));
        self.members.push(Member { client, started, took: None });
        self.busy.push(at);
        self.handle_output(at, output)
    }

    /// Creates a TUN device for the first member.
    fn attach(&mut self) -> Result {
        let device = TunDevice::open(&TunOptions::new(DEVICE_NAME, MTU)).context("the client's TUN")?;
        device.fd().map_or(Ok(()), |fd| self.poller.add(fd, DEVICE))?;
        self.coalescer = Coalescer::new(device.offload());
        self.device = Some(device);
        Ok(())
    }

    /// Waits for a packet, a timer, the waker or `timeout_ms`, and handles what is ready.
    fn poll(&mut self, timeout_ms: Option<u32>) -> Result {
        let now = SystemClock.now();
        let due = self.busy.iter().filter_map(|&at| self.members[at].client.next_timeout()).min();
        let due = due.map(|at| u32::try_from(at.since(now)).unwrap_or(u32::MAX).max(1));
        let ready = self.poller.wait(due.into_iter().chain(timeout_ms).min())?;
        for &token in ready.tokens() {
            match token {
                DEVICE => self.handle_outbound()?,
                _ => self.handle_inbound()?,
            }
        }
        let now = SystemClock.now();
        for at in self.busy.clone() {
            if self.members[at].client.next_timeout().is_some_and(|due| due <= now) {
                let output = self.members[at].client.timeout(now, &mut OsRng);
                self.retransmissions += output.datagrams.len() as u64;
                self.handle_output(at, output)?;
            }
        }
        Ok(())
    }

    fn handle_inbound(&mut self) -> Result {
        self.socket.receive(&mut self.received)?;
        let now = SystemClock.now();
        let mut messages = Vec::new();
        let (datagrams, arena) = self.received.parts();
        for datagram in datagrams {
            let range = datagram.range();
            match classify(Port::NatT, &arena[range.clone()]) {
                Class::Esp { .. } => {
                    let Some(member) = self.members.first_mut() else { continue };
                    let packet = &mut arena[range.clone()];
                    let start = packet.as_ptr().addr();
                    let inner = member.client.open(packet, now);
                    // Offset of the inner packet within the arena.
                    if let Some((at, len)) = inner.map(|inner| (inner.as_ptr().addr() - start, inner.len()))
                        && len > 0
                    {
                        let at = range.start + at;
                        self.coalescer.push(arena, at..at + len);
                    }
                }
                Class::Ike { at } => {
                    let octets = arena[range.start + at..range.end].to_vec();
                    messages.push(Datagram::new(local(), datagram.peer, octets));
                }
                Class::Keepalive | Class::Drop(_) => {}
            }
        }
        match &mut self.device {
            Some(device) => {
                device.send(self.received.arena(), &mut self.coalescer);
            }
            None => self.coalescer.clear(),
        }
        for message in messages {
            let spi = Header::peek(&message.octets).map(|header| header.spi_i);
            let Some(&at) = spi.and_then(|spi| self.by_spi.get(&spi)) else { continue };
            // Ignore messages that the client rejects.
            if let Ok(output) = self.members[at].client.handle(&message, now, &mut OsRng) {
                self.handle_output(at, output)?;
            }
        }
        Ok(())
    }

    fn handle_outbound(&mut self) -> Result {
        let (Some(device), Some(member)) = (&mut self.device, self.members.first_mut()) else {
            return Ok(());
        };
        let packets = device.receive(&mut self.read)?;
        let route = Route { peer: gateway(), tos: 0 };
        for index in 0..packets {
            let Ok(mut segments) = self.read.segments(index) else { continue };
            while let Some(packet) = segments.next() {
                if member.client.seal(packet, &mut self.sealed) && !self.sending.push(route, &self.sealed) {
                    self.socket.send(&mut self.sending);
                    self.sending.push(route, &self.sealed);
                }
            }
        }
        self.socket.send(&mut self.sending);
        Ok(())
    }

    /// Sends a client's datagrams, and records when it is established.
    fn handle_output(&mut self, at: usize, output: Output) -> Result {
        for Datagram { peer, octets, .. } in output.datagrams {
            if let Some(header) = Header::peek(&octets) {
                self.by_spi.insert(header.spi_i, at);
            }
            self.sending.push(Route { peer, tos: 0 }, &[&NON_ESP_MARKER[..], &octets].concat());
            // If the kernel drops the datagram, the client's timer retransmits it.
            self.socket.send(&mut self.sending);
        }
        for event in output.events {
            match event {
                Event::Up { .. } => {
                    let member = &mut self.members[at];
                    member.took = Some(member.started.elapsed());
                    self.busy.retain(|&busy| busy != at);
                }
                Event::Down(end) if self.members[at].took.is_none() => {
                    return Err(format!("a client failed to connect: {end:?}").into());
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// A built-in client with a TUN device in the client's namespace. A thread runs it until it is dropped.
pub struct Tunnel {
    pub inner: IpAddr,
    stop: Arc<AtomicBool>,
    waker: Waker,
    thread: Option<JoinHandle<Result<Result>>>,
}

impl Tunnel {
    /// Connects to the gateway of `world` and pings the server through it.
    pub fn up(world: &World) -> Result<Tunnel> {
        let tunnel = Tunnel::open(&world.client)?;
        world.ping(SERVER.into(), 3)?;
        Ok(tunnel)
    }

    /// Connects to the gateway from the namespace `client`.
    pub fn open(client: &Netns) -> Result<Tunnel> {
        let stop = Arc::new(AtomicBool::new(false));
        let (sender, receiver) = mpsc::channel();
        let seen = stop.clone();
        let thread = client.spawn(move || -> Result {
            let mut pool = ClientPool::open()?;
            pool.connect(1, 1)?;
            pool.attach()?;
            let inner = pool.members[0].client.addresses().iter().copied().find(IpAddr::is_ipv4);
            // The caller may have stopped waiting.
            let _ = sender.send((inner, pool.poller.waker()));
            while !seen.load(Ordering::Relaxed) {
                pool.poll(None)?;
            }
            Ok(())
        })?;
        let Ok((inner, waker)) = receiver.recv() else {
            let ended = thread.join().map_err(|_| "the client panicked")?;
            return Err(ended?.err().unwrap_or_else(|| "the client ended".into()));
        };
        let tunnel = Tunnel {
            inner: inner.context("the gateway leased no IPv4 address")?,
            stop,
            waker,
            thread: Some(thread),
        };
        client.address(DEVICE_NAME, &format!("{}/32", tunnel.inner))?;
        client.ip(&format!("route add {NET} dev {DEVICE_NAME}"))?;
        Ok(tunnel)
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.waker.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn local() -> SocketAddr {
    SocketAddr::new(CLIENT.into(), PORT_NAT_T)
}

fn gateway() -> SocketAddr {
    SocketAddr::new(SERVICE.into(), PORT_NAT_T)
}

/// Returns the built-in client's configuration, which other test clients also use.
pub(crate) fn config(name: &str) -> Result<Config> {
    let protection = Protection::new(Cipher::AesGcm128, None).context("AES-128-GCM")?;
    let (address, prefix) = NET.split_once('/').context(NET)?;
    let network = Network { address: address.parse().context(NET)?, prefix: prefix.parse().context(NET)? };
    Ok(Config {
        local: local(),
        gateway: gateway(),
        local_nat_t: local(),
        gateway_nat_t: gateway(),
        local_id: Identity::parse(name),
        gateway_id: Some(Identity::parse("gw")),
        psk: Secret::from_slice(PSK.as_bytes()),
        ppk: None,
        ike: vec![IkeProposal::new(protection, Prf::HmacSha256, Group::Curve25519)],
        esp: vec![EspProposal::new(protection, None, Some(false))],
        ask_ip4: true,
        ask_ip6: false,
        local_ts: Vec::new(),
        remote_ts: vec![Selector::network(network)],
        encapsulate: true,
        initial_contact: false,
        retransmit: Retransmit::default(),
        dpd_ms: 0,
        dialect: Dialect::default(),
    })
}
