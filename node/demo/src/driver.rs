//! Runs built-in clients (`ipsec::client`) on UDP sockets and a TUN device, for the demo and the testbed's benchmarks.
//!
//! ```text
//!   sockets ─┬─ IKE ──> by initiator SPI ──> Client::handle ──> replies
//!            └─ ESP ──> the first client's `open` ──> TUN        TUN ──> its `seal` ──> socket
//! ```
//!
//! ESP is UDP-encapsulated. Only the first client receives traffic.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::time::Instant;

use crypto::rng::OsRng;
use ipsec::client::udp::{self, Incoming};
use ipsec::client::{Client, ClientCommand, Event, Output};
use ipsec::types::Spi;
use node_io::clock::{Clock, SystemClock};
use node_io::{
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
    /// The clients with a running timer, so that idle ones cost nothing.
    timers: BTreeSet<usize>,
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
            timers: BTreeSet::new(),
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
        self.apply(self.clients.len() - 1, output);
    }

    pub fn clients(&self) -> &[Client] {
        &self.clients
    }

    /// Removes all clients without notifying the gateway.
    pub fn clear(&mut self) {
        self.clients.clear();
        self.by_spi.clear();
        self.timers.clear();
        self.events.clear();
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

    /// Waits for a packet, a timer, the waker or `timeout_ms`, and processes whatever is ready. `on_esp` sees each ESP
    /// packet before it is opened, because the anti-replay check would hide a repeated number.
    pub fn poll(
        &mut self,
        timeout_ms: Option<u32>,
        mut on_esp: impl FnMut(&[u8]),
    ) -> io::Result<Vec<ClientEvent>> {
        let due = self.timers.iter().filter_map(|&client| self.clients[client].next_timeout()).min();
        let due = due.map(|at| u32::try_from(at.since(SystemClock.now())).unwrap_or(u32::MAX).max(1));
        let pending = (!self.events.is_empty()).then_some(0);
        for &token in self.poller.wait([due, timeout_ms, pending].into_iter().flatten().min())?.tokens() {
            match token {
                DEVICE => self.process_outbound()?,
                socket => self.process_inbound(socket as usize, &mut on_esp)?,
            }
        }
        let now = SystemClock.now();
        for client in self.timers.clone() {
            if self.clients[client].is_due(now) {
                let output = self.clients[client].timeout(now, &mut OsRng);
                self.retransmissions += output.datagrams.len() as u64;
                self.apply(client, output);
            }
        }
        Ok(std::mem::take(&mut self.events))
    }

    fn process_inbound(&mut self, socket: usize, mut on_esp: impl FnMut(&[u8])) -> io::Result<()> {
        let (local, socket) = &mut self.sockets[socket];
        socket.receive(&mut self.received)?;
        let Some(first) = self.clients.first_mut() else { return Ok(()) };
        let now = SystemClock.now();
        let mut messages = Vec::new();
        let (datagrams, arena) = self.received.parts();
        let start = arena.as_ptr().addr();
        for datagram in datagrams {
            let payload = &mut arena[datagram.range()];
            match udp::decode(*local, datagram.peer, payload) {
                Some(Incoming::Ike(message)) => messages.push(message),
                Some(Incoming::Esp) => {
                    on_esp(payload);
                    if let Some(inner) = first.open(payload, now).filter(|inner| !inner.is_empty()) {
                        // The packet was opened in place, so its address gives its position in the arena.
                        let (at, len) = (inner.as_ptr().addr() - start, inner.len());
                        self.coalescer.push(arena, at..at + len);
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
            // The SPI is unknown after the gateway has rekeyed the IKE SA, which only the first client follows.
            let client = udp::initiator_spi(&message).and_then(|spi| self.by_spi.get(&spi));
            let client = client.copied().unwrap_or(0);
            // A rejected message, such as a replay, changes no state.
            if let Ok(output) = self.clients[client].handle(&message, now, &mut OsRng) {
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

    /// Sends a client's datagrams, and records its events and whether its timer runs.
    fn apply(&mut self, client: usize, output: Output) {
        for datagram in output.datagrams {
            self.ike_messages += 1;
            self.by_spi.extend(udp::initiator_spi(&datagram).map(|spi| (spi, client)));
            self.sending.push(Route { peer: datagram.peer, tos: 0 }, &udp::encode(&datagram));
            // If the kernel rejects the datagram, the client's timer retransmits it.
            socket_at(&mut self.sockets, datagram.local).send(&mut self.sending);
        }
        let at = Instant::now();
        self.events.extend(output.events.into_iter().map(|event| ClientEvent { client, at, event }));
        match self.clients[client].next_timeout() {
            Some(_) => self.timers.insert(client),
            None => self.timers.remove(&client),
        };
    }
}

fn socket_at(sockets: &mut [(SocketAddr, UdpSocket)], local: SocketAddr) -> &mut UdpSocket {
    let found = sockets.iter_mut().find(|(address, _)| *address == local);
    &mut found.expect("the driver has a socket for each address of its clients").1
}
