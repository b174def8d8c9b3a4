//! A load generator for hundreds of thousands of tunnels that stay up, answer the gateway and carry echoes.
//!
//! All clients share one UDP socket and one thread, and have no TUN device: `echo` builds their inner packets. No step
//! for a packet or timer visits all clients.

mod echo;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::mpsc::{self, TryRecvError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crypto::rng::OsRng;
use echo::Watch;
pub use echo::{WATCH_INTERVAL, WATCHED};
use ipsec::client::{Client, Event, Output};
use ipsec::datagram::Datagram;
use ipsec::spec::{NON_ESP_MARKER, PORT_NAT_T};
use ipsec::types::{ChildSpi, Millis, Segment, Spi};
use ipsec::wire::{Class, Header, Port, classify};
use node_io::clock::{Clock, SystemClock};
use node_io::{Outside, Poller, RecvBatch, Route, SendBatch, UdpSocket};
use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

use super::client::config;
use super::world::netns::Netns;
use super::world::{CLIENT, SERVICE};

/// Set-ups in progress at a time.
pub const CONCURRENCY: usize = 64;
/// `connect` fails if no set-up completes for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest wait for a packet, and so the resolution of the clients' timers.
const TICK_MS: u32 = 10;

const LOCAL: SocketAddr = SocketAddr::new(IpAddr::V4(CLIENT), PORT_NAT_T);
const GATEWAY: SocketAddr = SocketAddr::new(IpAddr::V4(SERVICE), PORT_NAT_T);

type Job = Box<dyn FnOnce(&mut Clients) + Send>;

/// A handle to the clients' thread, which serves them until it is dropped.
pub struct Population {
    jobs: Option<mpsc::Sender<Job>>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Population {
    /// Starts the thread in `namespace`, without clients.
    pub fn start(namespace: &Netns) -> Result<Population> {
        let socket = namespace.within(|| UdpSocket::open(LOCAL))?.context("the clients' socket")?;
        let poller = Poller::new()?;
        poller.add(socket.fd().context("the socket has no descriptor")?, 0)?;
        let (jobs, queue) = mpsc::channel::<Job>();
        let thread = namespace.spawn(move || {
            let mut clients = Clients::new(socket, poller);
            loop {
                match queue.try_recv() {
                    Ok(job) => job(&mut clients),
                    Err(TryRecvError::Disconnected) => return,
                    Err(TryRecvError::Empty) => {
                        if let Err(stop) = clients.poll(TICK_MS) {
                            return eprintln!("the load generator failed: {stop}");
                        }
                    }
                }
            }
        })?;
        Ok(Population { jobs: Some(jobs), thread: Some(thread) })
    }

    /// Runs `job` on the clients' thread and returns its result.
    pub fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Clients) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, result) = mpsc::channel();
        let job: Job = Box::new(move |clients| drop(sender.send(job(clients))));
        let sent = self.jobs.as_ref().and_then(|jobs| jobs.send(job).ok());
        sent.and_then(|()| result.recv().ok()).context("the load generator has ended")?
    }
}

impl Drop for Population {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The clients and their socket.
pub struct Clients {
    members: Vec<Member>,
    /// Indexes into `members`, by the client's own IKE SPI.
    by_ike_spi: HashMap<Spi, usize>,
    /// Not a map, because each client draws its SPI alone: among 100,000, one collision is expected.
    by_child_spi: BTreeSet<(ChildSpi, usize)>,
    /// Entries may be outdated; the client's own timeout decides.
    timers: BinaryHeap<Reverse<(Millis, usize)>>,
    established: usize,
    /// The number of echo replies so far.
    replies: u64,
    watch: Option<Watch>,
    socket: UdpSocket,
    poller: Poller,
    received: RecvBatch,
    sending: SendBatch,
}

struct Member {
    client: Client,
    /// The inner address and the segment, once the tunnel is established.
    tunnel: Option<(Ipv4Addr, Segment)>,
    last_reply: Option<Instant>,
}

impl Clients {
    fn new(socket: UdpSocket, poller: Poller) -> Clients {
        Clients {
            members: Vec::new(),
            by_ike_spi: HashMap::new(),
            by_child_spi: BTreeSet::new(),
            timers: BinaryHeap::new(),
            established: 0,
            replies: 0,
            watch: None,
            socket,
            poller,
            received: RecvBatch::new(),
            sending: SendBatch::new(),
        }
    }

    /// Connects clients until there are `total`. Fails if the gateway refuses one or does not answer it.
    pub fn connect(&mut self, total: usize) -> Result {
        let mut progress = (self.established, Instant::now());
        while self.established < total {
            while self.members.len() < total.min(self.established + CONCURRENCY) {
                let at = self.members.len();
                let (client, output) =
                    Client::new(config(&format!("client{at}"))?, SystemClock.now(), &mut OsRng);
                self.members.push(Member { client, tunnel: None, last_reply: None });
                self.handle_output(at, output)?;
            }
            self.poll(TICK_MS)?;
            if self.established > progress.0 {
                progress = (self.established, Instant::now());
            }
            ensure!(progress.1.elapsed() < STALL_TIMEOUT, "set-ups stalled at {} tunnels", self.established);
        }
        Ok(())
    }

    /// Waits up to `timeout_ms` for packets, and handles them and the timers that are due.
    fn poll(&mut self, timeout_ms: u32) -> Result {
        let until_probes = self.send_probes();
        if !self.poller.wait(Some(timeout_ms.min(until_probes)))?.tokens().is_empty() {
            self.receive()?;
        }
        let now = SystemClock.now();
        while let Some(&Reverse((due, at))) = self.timers.peek()
            && due < now
        {
            self.timers.pop();
            if self.members[at].client.next_timeout().is_some_and(|due| due <= now) {
                let output = self.members[at].client.timeout(now, &mut OsRng);
                self.handle_output(at, output)?;
            }
        }
        Ok(())
    }

    fn receive(&mut self) -> Result {
        self.socket.receive(&mut self.received)?;
        let (datagrams, arena) = self.received.parts();
        let packets: Vec<Vec<u8>> = datagrams.iter().map(|one| arena[one.range()].to_vec()).collect();
        for packet in packets {
            match classify(Port::NatT, &packet) {
                Class::Esp { spi } => self.handle_esp(spi, &packet),
                Class::Ike { at } => self.handle_ike(Datagram::new(LOCAL, GATEWAY, packet[at..].to_vec()))?,
                Class::Keepalive | Class::Drop(_) => {}
            }
        }
        Ok(())
    }

    fn handle_ike(&mut self, message: Datagram) -> Result {
        // The gateway is the initiator of an IKE SA that it has rekeyed.
        let own_spi = |header: Header| if header.initiator { header.spi_r } else { header.spi_i };
        let spi = Header::peek(&message.octets).map(own_spi);
        let Some(&at) = spi.and_then(|spi| self.by_ike_spi.get(&spi)) else { return Ok(()) };
        match self.members[at].client.handle(&message, SystemClock.now(), &mut OsRng) {
            Ok(output) => self.handle_output(at, output),
            // A duplicate or a probe outside the window leaves the client unchanged.
            Err(_) => Ok(()),
        }
    }

    fn handle_output(&mut self, at: usize, output: Output) -> Result {
        for Datagram { octets, .. } in output.datagrams {
            if let Some(header) = Header::peek(&octets).filter(|header| header.initiator) {
                self.by_ike_spi.insert(header.spi_i, at);
            }
            self.send(&[&NON_ESP_MARKER[..], &octets].concat());
        }
        let member = &mut self.members[at];
        self.timers.extend(member.client.next_timeout().map(|due| Reverse((due, at))));
        for event in output.events {
            match event {
                Event::Up { gateway_spi, addresses, .. } => {
                    let Some(&IpAddr::V4(inner)) = addresses.first() else {
                        return Err(format!("client {at} got no IPv4 address").into());
                    };
                    member.tunnel = Some((inner, gateway_spi.segment()));
                    self.established += 1;
                }
                Event::IkeRekeyed { new, .. } => drop(self.by_ike_spi.insert(new, at)),
                Event::ChildUp { spi_in, .. } => drop(self.by_child_spi.insert((spi_in, at))),
                Event::ChildDown { spi_in } => drop(self.by_child_spi.remove(&(spi_in, at))),
                Event::Down(reason) if member.tunnel.is_none() => {
                    return Err(format!("client {at} failed to connect: {reason:?}").into());
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends each datagram alone, because the packets of separate hosts would not arrive as one GSO packet. A failed
    /// send counts as a loss.
    fn send(&mut self, datagram: &[u8]) {
        self.sending.push(Route { peer: GATEWAY, tos: 0 }, datagram);
        self.socket.send(&mut self.sending);
    }
}
