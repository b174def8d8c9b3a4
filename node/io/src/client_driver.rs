//! Runs built-in clients (`ipsec::client`) on UDP sockets and a TUN device, for the demo and the testbed.
//!
//! ```text
//!   sockets ─┬─ IKE ──> by IKE SPI ──> Client::handle ──> replies
//!            └─ ESP ──> by ESP SPI ──> Client::open ──> TUN        TUN ──> the first client's `seal` ──> socket
//! ```
//!
//! ESP is UDP-encapsulated. No step for a packet or a timer visits all clients, so there may be hundreds of thousands.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Instant;

use crypto::rng::OsRng;
use ipsec::client::udp::{self, Incoming};
use ipsec::client::{Client, ClientCommand, Event, Output};
use ipsec::types::{ChildSpi, Millis, Spi};

use crate::clock::{Clock, SystemClock};
use crate::offload::Sum;
use crate::{
    Coalescer, InnerBatch, Inside, Outside, Poller, RecvBatch, Route, SendBatch, TunDevice, UdpSocket, Waker,
};

/// The poller token of the TUN device. A socket's token is its index.
const DEVICE: u32 = u32::MAX;

#[derive(Debug)]
pub struct Driver {
    /// IKE datagrams in both directions, including those that a client rejected.
    pub ike_messages: u64,
    /// IKE datagrams that a timer sent.
    pub retransmissions: u64,
    clients: Vec<Client>,
    by_spi: HashMap<Spi, usize>,
    /// Not a map, because each client draws its SPI alone: among 100,000, one collision is expected.
    by_child_spi: BTreeSet<(ChildSpi, usize)>,
    timers: BTreeSet<(Millis, usize)>,
    /// Each client's entry in `timers`.
    deadlines: Vec<Option<Millis>>,
    /// When each client last accepted an IKE message, and the longest time between two, in milliseconds.
    ike_silences: Vec<(Millis, u64)>,
    events: Vec<ClientEvent>,
    sockets: Vec<(SocketAddr, UdpSocket)>,
    device: Option<TunDevice>,
    poller: Poller,
    received: RecvBatch,
    read: InnerBatch,
    coalescer: Coalescer,
    sending: SendBatch,
    sealed: Vec<u8>,
}

#[derive(Debug)]
pub struct ClientEvent {
    /// The index in `Driver::clients`.
    pub client: usize,
    pub at: Instant,
    pub event: Event,
}

/// A packet that `Driver::poll` shows to its caller.
#[derive(Debug)]
pub enum Inbound<'a> {
    /// An ESP packet before it is opened, because the anti-replay check would hide a repeated number.
    Esp(&'a [u8]),
    /// An inner packet, with the index of the client that has opened it.
    Inner(usize, &'a [u8]),
}

impl Driver {
    /// Takes a socket for each local address that the clients use.
    pub fn new(sockets: Vec<UdpSocket>) -> io::Result<Driver> {
        let poller = Poller::new()?;
        let register = |(token, socket): (u32, UdpSocket)| {
            socket.fd().map_or(Ok(()), |fd| poller.add(fd, token))?;
            Ok((socket.local()?, socket))
        };
        Ok(Driver {
            ike_messages: 0,
            retransmissions: 0,
            clients: Vec::new(),
            by_spi: HashMap::new(),
            by_child_spi: BTreeSet::new(),
            timers: BTreeSet::new(),
            deadlines: Vec::new(),
            ike_silences: Vec::new(),
            events: Vec::new(),
            sockets: (0..).zip(sockets).map(register).collect::<io::Result<_>>()?,
            device: None,
            poller,
            received: RecvBatch::new(),
            read: InnerBatch::new(),
            coalescer: Coalescer::new(Default::default()),
            sending: SendBatch::new(),
            sealed: Vec::new(),
        })
    }

    /// Adds a new client and sends its first request.
    pub fn add(&mut self, client: Client, output: Output) {
        self.clients.push(client);
        self.deadlines.push(None);
        self.ike_silences.push((SystemClock.now(), 0));
        self.apply(self.clients.len() - 1, output);
    }

    pub fn clients(&self) -> &[Client] {
        &self.clients
    }

    /// Returns each client's longest time without an IKE message that had not ended at the last call, in milliseconds.
    pub fn take_ike_silences(&mut self) -> Vec<u64> {
        let now = SystemClock.now();
        self.ike_silences
            .iter_mut()
            .map(|(last, longest)| std::mem::take(longest).max(now.since(*last)))
            .collect()
    }

    /// Attaches the TUN device of the first client.
    pub fn attach(&mut self, device: TunDevice) -> io::Result<()> {
        device.fd().map_or(Ok(()), |fd| self.poller.add(fd, DEVICE))?;
        self.coalescer = Coalescer::new(device.offload());
        self.device = Some(device);
        Ok(())
    }

    pub fn waker(&self) -> Waker {
        self.poller.waker()
    }

    /// Passes a command to the client with this index. Returns false if it has no SA for the command.
    pub fn command(&mut self, client: usize, command: ClientCommand) -> bool {
        let (accepted, output) = self.clients[client].command(command, SystemClock.now(), &mut OsRng);
        self.apply(client, output);
        accepted
    }

    /// Sends an inner packet through the tunnel of the client with this index, if it has one.
    pub fn send_inner(&mut self, client: usize, packet: &[u8]) {
        let (local, peer) = self.clients[client].path();
        if self.clients[client].seal(packet, &mut self.sealed) {
            self.sending.push(Route { peer, tos: 0 }, &self.sealed);
            socket_at(&mut self.sockets, local).send(&mut self.sending);
        }
    }

    /// Waits for a packet, a timer, the waker or `timeout_ms`, and processes whatever is ready.
    pub fn poll(
        &mut self,
        timeout_ms: Option<u32>,
        mut observe: impl FnMut(Inbound<'_>),
    ) -> io::Result<Vec<ClientEvent>> {
        let due = self.timers.first().map(|&(at, _)| at);
        let due = due.map(|at| u32::try_from(at.since(SystemClock.now())).unwrap_or(u32::MAX).max(1));
        let pending = (!self.events.is_empty()).then_some(0);
        for &token in self.poller.wait([due, timeout_ms, pending].into_iter().flatten().min())?.tokens() {
            match token {
                DEVICE => self.process_outbound()?,
                socket => self.process_inbound(socket as usize, &mut observe)?,
            }
        }
        let now = SystemClock.now();
        let expired: Vec<usize> =
            self.timers.range(..=(now, usize::MAX)).map(|&(_, client)| client).collect();
        for client in expired {
            // Inbound ESP may have postponed a liveness check.
            let is_due = self.clients[client].is_due(now);
            let output =
                if is_due { self.clients[client].timeout(now, &mut OsRng) } else { Output::default() };
            self.retransmissions += output.datagrams.len() as u64;
            self.apply(client, output);
        }
        Ok(std::mem::take(&mut self.events))
    }

    fn process_inbound(&mut self, socket: usize, mut observe: impl FnMut(Inbound<'_>)) -> io::Result<()> {
        let (local, socket) = &mut self.sockets[socket];
        socket.receive(&mut self.received)?;
        let now = SystemClock.now();
        let mut messages = Vec::new();
        let (datagrams, arena) = self.received.parts();
        let start = arena.as_ptr().addr();
        for datagram in datagrams {
            match udp::decode(*local, datagram.peer, &arena[datagram.range()]) {
                Some(Incoming::Ike(message)) => messages.push(message),
                Some(Incoming::Esp(spi)) => {
                    observe(Inbound::Esp(&arena[datagram.range()]));
                    let mut candidates = self.by_child_spi.range((spi, 0)..=(spi, usize::MAX)).peekable();
                    while let Some(&(_, client)) = candidates.next() {
                        let payload = &mut arena[datagram.range()];
                        // A failed attempt destroys the packet.
                        let copy = candidates.peek().map(|_| payload.to_vec());
                        let Some(inner) = self.clients[client].open(payload, now) else {
                            copy.iter().for_each(|copy| payload.copy_from_slice(copy));
                            continue;
                        };
                        observe(Inbound::Inner(client, inner));
                        if client == 0 && !inner.is_empty() {
                            // The packet was opened in place, so its address gives its position in the arena.
                            let (at, len) = (inner.as_ptr().addr() - start, inner.len());
                            self.coalescer.push(arena, at..at + len);
                        }
                        break;
                    }
                }
                None => {}
            }
        }
        match &mut self.device {
            Some(device) => _ = device.send(self.received.arena(), &mut self.coalescer),
            None => self.coalescer.clear(),
        }
        for message in messages {
            self.ike_messages += 1;
            let client = udp::receiver_spi(&message).and_then(|spi| self.by_spi.get(&spi));
            let Some(&client) = client else { continue };
            // A rejected message, such as a replay, changes no state.
            if let Ok(output) = self.clients[client].handle(&message, now, &mut OsRng) {
                let (last, longest) = self.ike_silences[client];
                self.ike_silences[client] = (now, longest.max(now.since(last)));
                self.apply(client, output);
            }
        }
        Ok(())
    }

    fn process_outbound(&mut self) -> io::Result<()> {
        let Some(device) = &mut self.device else { return Ok(()) };
        let packets = device.receive(&mut self.read)?;
        let Some(first) = self.clients.first_mut() else { return Ok(()) };
        let (local, peer) = first.path();
        let (socket, route) = (socket_at(&mut self.sockets, local), Route { peer, tos: 0 });
        for index in 0..packets {
            let Ok(mut segments) = self.read.segments(index) else { continue };
            while let Some(packet) = segments.next() {
                if first.seal(packet, &mut self.sealed) && !self.sending.push(route, &self.sealed) {
                    socket.send(&mut self.sending);
                    self.sending.push(route, &self.sealed);
                }
            }
        }
        socket.send(&mut self.sending);
        Ok(())
    }

    /// Sends a client's datagrams, and records its events and its next timeout.
    fn apply(&mut self, client: usize, output: Output) {
        for datagram in output.datagrams {
            self.ike_messages += 1;
            self.by_spi.extend(udp::initiator_spi(&datagram).map(|spi| (spi, client)));
            self.sending.push(Route { peer: datagram.peer, tos: 0 }, &udp::encode(&datagram));
            // If the kernel rejects the datagram, the client's timer retransmits it.
            socket_at(&mut self.sockets, datagram.local).send(&mut self.sending);
        }
        let at = Instant::now();
        for event in output.events {
            match event {
                Event::IkeRekeyed { new, .. } => _ = self.by_spi.insert(new, client),
                Event::ChildUp { spi_in, .. } => _ = self.by_child_spi.insert((spi_in, client)),
                Event::ChildDown { spi_in } => _ = self.by_child_spi.remove(&(spi_in, client)),
                _ => {}
            }
            self.events.push(ClientEvent { client, at, event });
        }
        let deadline = self.clients[client].next_timeout();
        if let Some(old) = std::mem::replace(&mut self.deadlines[client], deadline) {
            self.timers.remove(&(old, client));
        }
        self.timers.extend(deadline.map(|at| (at, client)));
    }
}

/// Builds an IPv4 packet (RFC 791) of `len` bytes with a UDP datagram that has no checksum (RFC 768).
pub fn udp_packet(from: Ipv4Addr, to: SocketAddrV4, len: u16) -> Vec<u8> {
    const HEADER_LEN: u16 = 20;
    // Version and header length, total length, identification, Don't Fragment, time to live and protocol, checksum.
    let mut packet = [0x4500, len, 0, 0x4000, 0x4011, 0].map(u16::to_be_bytes).concat();
    packet.extend([from.octets(), to.ip().octets()].concat());
    let checksum = Sum::default().octets(&packet).checksum();
    packet[10..12].copy_from_slice(&checksum);
    packet.extend([49_152, to.port(), len - HEADER_LEN, 0].map(u16::to_be_bytes).concat());
    packet.resize(len.into(), 0);
    packet
}

fn socket_at(sockets: &mut [(SocketAddr, UdpSocket)], local: SocketAddr) -> &mut UdpSocket {
    let found = sockets.iter_mut().find(|(address, _)| *address == local);
    &mut found.expect("the driver has a socket for each address of its clients").1
}
