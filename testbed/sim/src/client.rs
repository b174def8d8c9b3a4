//! A simulated client: the built-in initiator, `ipsec::client`, and an application that sends probes and expects
//! replies.
//!
//! Driven by the seed, it connects, rekeys, disconnects, reconnects and changes its address. Every second client
//! announces the change (MOBIKE); the others are behind a NAT that rebinds without notice. An established SA must
//! survive: a deletion that the client did not request is a violation (I4). A discontinuity allows two exceptions:
//!
//! - The SA is *damaged*: the gateway has lost one of its exchanges, or the client has moved while it is stale. The
//!   client reconnects if the SA stays unresponsive, as a client with DPD does.
//! - The client is in the middle of a rekey, which a stale SA does not answer. The gateway may then delete the SA.
//!
//! With own addresses, a drain also deletes the SAs that faults have kept at the node's address until its deadline.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crypto::cipher::Cipher;
use crypto::rng::OsRng;
use ipsec::client::udp::{self, Incoming};
use ipsec::client::{Client, ClientCommand, Config, EndReason, Event, Output, Retransmit};
use ipsec::policy::Network;
use ipsec::types::{Millis, Spi};

use super::checker::{Invariant, Probe, SharedChecker};
use super::host::{NAT_T, SERVICE};
use super::profile::scaled;
use super::rng::SimRng;

/// The echo server in the protected network.
pub const SERVER: Ipv4Addr = Ipv4Addr::new(10, 10, 0, 5);

/// Clients retransmit almost indefinitely, so that a client timeout never causes a violation.
const RETRANSMIT: Retransmit = Retransmit { first_ms: 400, percent: 100, tries: 1_000 };

/// Time after which a client that has not connected starts over.
const CONNECT_TIMEOUT_MS: u64 = 4_000;

/// How long a client waits for replies on an SA that a restore has damaged.
const DEAD_PEER_MS: u64 = 3_000;

/// The time between two probes of a quiet client.
const QUIET_PACE_MS: u64 = 2_500;

/// Range of the time between a client's actions.
const ACTION_INTERVAL_MS: (u64, u64) = (500, 8_000);

pub struct SimClient {
    pub index: u64,
    pub address: SocketAddr,
    pub has_psk: bool,
    /// It sends so seldom that the gateway checks its liveness.
    pub is_quiet: bool,
    /// It sends no probes, so that its replies can be counted.
    pub is_mute: bool,
    /// It still uses the own address of a leaving node whose drain has reached its deadline.
    pub is_stranded: bool,
    /// What it dials instead of the service address; see `own`.
    pub node_addresses: Vec<IpAddr>,
    client: Option<Client>,
    /// The gateway's SPI of the IKE SA that the gateway has confirmed.
    established_spi: Option<Spi>,
    /// When a restore damaged its SA, until an undamaged SA carries an answer.
    damaged_at: Option<u64>,
    started_at: u64,
    next_action: u64,
    next_probe: u64,
    pace_ms: u64,
    pub probes_sent: u64,
    leaving: bool,
    /// A rekey that it initiated is in progress.
    rekeying: bool,
    pub answered_at: u64,
    pub answers: u64,
    pub connects: u64,
    /// Connections that it abandoned or lost after a restore.
    pub forfeited: u64,
    rng: SimRng,
}

/// Number of networks that a client moves between.
const NETWORKS: usize = 4;

/// Returns a client's address in one of those networks.
fn address(index: u64, network: usize) -> SocketAddr {
    (Ipv4Addr::new(203, 0, 113 + network as u8, 10 + index as u8), NAT_T).into()
}

/// Returns whether the client uses MOBIKE. Otherwise it is behind a NAT that occasionally changes its address.
fn is_mobile(index: u64) -> bool {
    index.is_multiple_of(2)
}

/// Returns the index of the client with this address in any network. The checker identifies clients by it.
pub fn client_index(address: IpAddr) -> Option<u8> {
    match address {
        IpAddr::V4(ip) => ip.octets()[3].checked_sub(10),
        IpAddr::V6(_) => None,
    }
}

/// A datagram to the gateway.
pub type ToGateway = (SocketAddr, Vec<u8>);

impl SimClient {
    pub fn new(index: u64, has_psk: bool, mut rng: SimRng) -> SimClient {
        let address = address(index, 0);
        let (pace_ms, next_action) = (scaled(rng.between(5, 60)), rng.between(0, 500));
        SimClient {
            index,
            address,
            has_psk,
            is_quiet: false,
            is_mute: false,
            is_stranded: false,
            node_addresses: Vec::new(),
            client: None,
            established_spi: None,
            damaged_at: None,
            started_at: 0,
            next_action,
            next_probe: 0,
            pace_ms,
            probes_sent: 0,
            leaving: false,
            rekeying: false,
            answered_at: 0,
            answers: 0,
            connects: 0,
            forfeited: 0,
            rng,
        }
    }

    pub fn is_filtered(&self) -> bool {
        !self.node_addresses.is_empty() && super::own::is_filtered(self.index)
    }

    pub fn gateway(&self) -> Option<IpAddr> {
        Some(self.client.as_ref()?.path().1.ip())
    }

    pub fn is_up(&self) -> bool {
        self.client.as_ref().is_some_and(Client::is_up)
    }

    /// Abandons the connection without a Delete, and logs in again.
    pub fn start_over(&mut self, now: u64) {
        self.forget_connection();
        self.next_action = now;
    }

    pub fn is_rekeying(&self) -> bool {
        self.rekeying
    }

    /// Starts to rekey the newest child, if there is one.
    pub fn rekey(&mut self, now: u64, checker: &SharedChecker, out: &mut Vec<ToGateway>) {
        let Some(client) = self.client.as_mut().filter(|client| client.is_up()) else { return };
        let Some(child) = client.children().last().map(|child| child.spi_in) else { return };
        let (accepted, output) = client.command(ClientCommand::RekeyChild(child), Millis(now), &mut OsRng);
        self.rekeying |= accepted;
        self.handle_output(now, output, checker, out);
    }

    /// Returns the gateway's SPIs of the IKE SA that must still exist, and of its replacements.
    pub fn required_spis(&self) -> Vec<Spi> {
        if self.leaving || self.damaged_at.is_some() { Vec::new() } else { self.spis().collect() }
    }

    fn spis(&self) -> impl Iterator<Item = Spi> {
        let all = self.client.iter().flat_map(|client| client.ike_keys()).map(|(_, gateway, _, _)| gateway);
        all.skip_while(|spi| Some(*spi) != self.established_spi)
    }

    fn is_damaged(&self, checker: &SharedChecker) -> bool {
        self.spis().any(|spi| checker.lock().is_damaged(spi, self.address.ip()))
    }

    fn forget_connection(&mut self) {
        self.forfeited += u64::from(self.damaged_at.take().is_some() && !self.leaving);
        (self.client, self.established_spi, self.leaving, self.rekeying) = (None, None, false, false);
    }

    pub fn step(&mut self, now: u64, settled: bool, checker: &SharedChecker, out: &mut Vec<ToGateway>) {
        if self.is_damaged(checker) {
            self.damaged_at.get_or_insert(now);
        }
        let watched_since =
            self.damaged_at.or((self.is_filtered() && self.is_up()).then_some(self.started_at));
        if watched_since.is_some_and(|at| now >= at.max(self.answered_at) + scaled(DEAD_PEER_MS)) {
            self.start_over(now);
        }
        if now >= self.next_action {
            self.act(now, settled, checker, out);
        }
        let Some(client) = &mut self.client else { return };
        self.rekeying &= client.next_timeout().is_some();
        if client.is_due(Millis(now)) {
            let output = client.timeout(Millis(now), &mut OsRng);
            self.handle_output(now, output, checker, out);
        }
        if now >= self.next_probe && !self.is_mute {
            self.next_probe = now + if self.is_quiet && !settled { QUIET_PACE_MS } else { self.pace_ms };
            self.send_probe(out);
        }
    }

    /// Connects, or performs a random action on the connection.
    fn act(&mut self, now: u64, settled: bool, checker: &SharedChecker, out: &mut Vec<ToGateway>) {
        let (min, max) = ACTION_INTERVAL_MS;
        self.next_action = if settled { now + 100 } else { now + scaled(self.rng.between(min, max)) };
        let Some(client) = &mut self.client else {
            let gateway = match self.node_addresses.len() {
                0 => SERVICE.into(),
                count => self.node_addresses[self.rng.index(count)],
            };
            let config = Config {
                follows_redirects: self.is_filtered(),
                ..config(self.index, self.address, gateway, self.has_psk)
            };
            let (mut client, output) = Client::new(config, Millis(now), &mut OsRng);
            if is_mobile(self.index) {
                client.announce_mobike();
            }
            (self.client, self.started_at) = (Some(client), now);
            self.next_action = now + scaled(CONNECT_TIMEOUT_MS);
            return self.handle_output(now, output, checker, out);
        };
        if !client.is_up() {
            if now >= self.started_at + scaled(CONNECT_TIMEOUT_MS) {
                self.start_over(now);
            }
            return;
        }
        if settled || self.leaving {
            return;
        }
        let child = client.children().last().map(|child| child.spi_in);
        let chosen = self.rng.index(10);
        if chosen == 7 {
            self.address = address(self.index, self.rng.index(NETWORKS));
        }
        let command = match (chosen, child) {
            (0..=2, Some(child)) => ClientCommand::RekeyChild(child),
            (3..=4, _) => ClientCommand::RekeyIke,
            (5, _) => ClientCommand::Liveness,
            (6, _) => ClientCommand::Delete,
            (7, _) if is_mobile(self.index) => ClientCommand::Move(self.address),
            _ => return,
        };
        let (accepted, output) = client.command(command, Millis(now), &mut OsRng);
        self.rekeying |=
            accepted && matches!(command, ClientCommand::RekeyChild(_) | ClientCommand::RekeyIke);
        self.leaving |= accepted && command == ClientCommand::Delete;
        self.handle_output(now, output, checker, out);
    }

    fn send_probe(&mut self, out: &mut Vec<ToGateway>) {
        let Some(client) = self.client.as_mut().filter(|client| client.is_up()) else { return };
        let Some(&IpAddr::V4(from)) = client.addresses().first() else { return };
        self.probes_sent += 1;
        let probe = Probe { from, to: SERVER, client: self.index, number: self.probes_sent };
        let mut packet = Vec::new();
        if client.seal(&probe.packet(), &mut packet) {
            out.push((client.path().1, packet));
        }
    }

    /// Handles a datagram from the gateway.
    pub fn receive(
        &mut self,
        now: u64,
        from: SocketAddr,
        mut payload: Vec<u8>,
        checker: &SharedChecker,
        out: &mut Vec<ToGateway>,
    ) {
        if self.is_filtered() && self.gateway() != Some(from.ip()) {
            return;
        }
        let Some(client) = &mut self.client else { return };
        match udp::decode((self.address.ip(), from.port()).into(), from, &payload) {
            Some(Incoming::Ike(message)) => {
                if let Ok(output) = client.handle(&message, Millis(now), &mut OsRng) {
                    self.handle_output(now, output, checker, out);
                }
            }
            Some(Incoming::Esp(_)) => {
                let addresses = client.addresses().to_vec();
                let Some(inner) = client.open(&mut payload, Millis(now)) else { return };
                match Probe::read(inner) {
                    Some(probe) if probe.client == self.index && addresses.contains(&probe.to.into()) => {
                        (self.answered_at, self.answers) = (now, self.answers + 1);
                        self.damaged_at = self.damaged_at.filter(|_| self.is_damaged(checker));
                    }
                    _ => checker.lock().report(
                        Invariant::I8,
                        format!("client {} received another client's packet", self.index),
                    ),
                }
            }
            None => {}
        }
    }

    fn handle_output(&mut self, now: u64, output: Output, checker: &SharedChecker, out: &mut Vec<ToGateway>) {
        out.extend(output.datagrams.iter().map(|datagram| (datagram.peer, udp::encode(datagram))));
        for event in output.events {
            let is_stale = self.established_spi.is_some_and(|spi| checker.lock().is_stale(spi));
            match event {
                Event::Up { gateway_spi, .. } => {
                    (self.established_spi, self.answered_at) = (Some(gateway_spi), now);
                    self.connects += 1;
                    if !self.has_psk {
                        checker.lock().report(
                            Invariant::I11,
                            format!("client {} was admitted without the PSK", self.index),
                        );
                    }
                }
                // The gateway rekeys a stale SA, and has the new one only when the response arrives. That includes an SA
                // whose IKE_AUTH response the client has never received.
                Event::IkeRekeyed { .. } if self.established_spi.is_some() && !is_stale => {
                    let newest = self.client.as_ref().and_then(|client| client.ike_keys().last());
                    self.established_spi = newest.map(|(_, gateway, _, _)| gateway);
                }
                Event::Redirected(_) => {
                    (self.established_spi, self.damaged_at, self.started_at) = (None, None, now);
                    (self.leaving, self.rekeying) = (false, false);
                }
                Event::Down(end) => {
                    if is_stale && self.rekeying && end == EndReason::GatewayDeleted {
                        self.damaged_at = Some(now);
                    }
                    let expected = self.leaving
                        || end == EndReason::WeDeleted
                        || self.is_filtered() && end == EndReason::TooManyRounds
                        || end == EndReason::GatewayDeleted && self.is_stranded
                        || self.established_spi.is_none();
                    if !expected && self.damaged_at.is_none() {
                        checker.lock().report(
                            Invariant::I4,
                            format!("client {} has lost its IKE SA: {end:?}", self.index),
                        );
                    }
                    self.forget_connection();
                    self.next_action = now + self.rng.between(50, 1_000);
                }
                _ => {}
            }
        }
        // The gateway has rekeyed the IKE SA and deleted the old one.
        if self.established_spi.is_some() && self.spis().next().is_none() {
            let newest = self.client.as_ref().and_then(|client| client.ike_keys().last());
            self.established_spi = newest.map(|(_, gateway, _, _)| gateway).or(self.established_spi);
        }
    }
}

pub fn config(index: u64, address: SocketAddr, gateway: IpAddr, has_psk: bool) -> Config {
    let id = format!("guest-{index}@example.org");
    let psk = if has_psk { SECRET } else { b"a guess that is not right" };
    let remote = Network { address: Ipv4Addr::new(10, 10, 0, 0).into(), prefix: 24 };
    let config = Config::new(address.ip(), gateway, &id, psk, Cipher::AesGcm128, remote);
    Config { retransmit: RETRANSMIT, ..config }
}

pub const SECRET: &[u8] = b"correct horse battery staple";

/// The gateway configuration of the simulation.
pub const GATEWAY_TOML: &str = r#"
version = 1
[pools.guests]
addresses = "10.99.0.0/24"
[connections.guests]
local  = { id = "gw.example.org", auth = "psk" }
remote = { id = "*", auth = "psk" }
ike    = ["aes128gcm16-prfsha256-x25519"]
pool   = "guests"
dpd    = "0s"
[connections.guests.children.net]
local_ts = ["10.10.0.0/24"]
esp      = ["aes128gcm16"]
[secrets.guests]
ids = ["*"]
psk = "correct horse battery staple"
"#;
