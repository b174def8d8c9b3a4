//! A client of the gateway: our own initiator, `ipsec::client`, and a program behind it that sends notes and wants answers.
//!
//! It comes, rekeys, goes and comes again by the seed, and changes its address: every other one knows that and tells the gateway
//! (MOBIKE), the others have a NAT that does not tell them. What it was told that it has, it must keep: an end that it did not
//! ask for is a violation (I4). A discontinuity makes two exceptions:
//!
//! - The SA is *damaged*: the gateway has lost one of its exchanges, or the guest has moved while it is stale. The guest
//!   connects again if the SA stays silent, as a client with DPD does.
//! - The guest is in the middle of a rekey, which a stale SA does not answer. The gateway may then delete the SA.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crypto::Secret;
use crypto::cipher::{Cipher, Protection};
use crypto::kex::Group;
use crypto::prf::Prf;
use crypto::rng::OsRng;
use ipsec::client::{Client, Config, Dialect, End, Event, Order, Output, Retransmit};
use ipsec::datagram::Datagram;
use ipsec::policy::{EspProposal, Identity, IkeProposal, Network, Selector};
use ipsec::spec::NON_ESP_MARKER;
use ipsec::types::{Millis, Spi};
use ipsec::wire::{Class, Port, classify};

use super::checker;
use super::checker::{Invariant, Note};
use super::host::{IKE, NAT_T, SERVICE};
use super::profile::stretched;
use super::rng::Dice;

/// What the protected network is, and who answers there.
pub const SERVER: Ipv4Addr = Ipv4Addr::new(10, 10, 0, 5);

/// Guests wait long for an answer: it is the gateway that is judged, not their patience.
const RETRANSMIT: Retransmit = Retransmit { first_ms: 400, percent: 100, tries: 1_000 };

/// Who has no connection for so long begins anew, as a person would.
const BEGIN_ANEW_MS: u64 = 4_000;

/// How long a guest waits for answers on an SA that a restore has damaged.
const DEAD_PEER_MS: u64 = 3_000;

/// What a guest may do next, and how long it stays before.
const STAY_MS: (u64, u64) = (500, 8_000);

pub struct Guest {
    pub place: u64,
    pub address: SocketAddr,
    pub knows_secret: bool,
    client: Option<Client>,
    /// The gateway's SPI of the IKE SA that it was told of.
    has: Option<Spi>,
    /// When a restore damaged its SA, until an undamaged SA carries an answer.
    damaged_at: Option<u64>,
    begun_at: u64,
    next_act: u64,
    next_note: u64,
    pace_ms: u64,
    numbers: u64,
    leaving: bool,
    /// A rekey that it has started is not finished.
    rekeying: bool,
    pub answered_at: u64,
    pub answers: u64,
    pub connects: u64,
    /// Connections that it gave up or lost after a restore.
    pub forfeited: u64,
    dice: Dice,
}

/// Networks that a guest may be in.
const NETWORKS: usize = 4;

/// The address of a guest in one of them.
fn address(place: u64, network: usize) -> SocketAddr {
    (Ipv4Addr::new(203, 0, 113 + network as u8, 10 + place as u8), NAT_T).into()
}

/// Else the guest is behind a NAT that has another address now and then.
fn is_mobile(place: u64) -> bool {
    place.is_multiple_of(2)
}

/// Whose address this is, wherever he is now: what the judges know a guest by.
pub fn place_of(address: IpAddr) -> Option<u8> {
    match address {
        IpAddr::V4(ip) => ip.octets()[3].checked_sub(10),
        IpAddr::V6(_) => None,
    }
}

/// A datagram to the service address.
pub type ToGateway = (u16, Vec<u8>);

impl Guest {
    pub fn new(place: u64, knows_secret: bool, mut dice: Dice) -> Guest {
        let address = address(place, 0);
        let (pace_ms, next_act) = (stretched(dice.between(5, 60)), dice.between(0, 500));
        Guest {
            place,
            address,
            knows_secret,
            client: None,
            has: None,
            damaged_at: None,
            begun_at: 0,
            next_act,
            next_note: 0,
            pace_ms,
            numbers: 0,
            leaving: false,
            rekeying: false,
            answered_at: 0,
            answers: 0,
            connects: 0,
            forfeited: 0,
            dice,
        }
    }

    pub fn is_up(&self) -> bool {
        self.client.as_ref().is_some_and(Client::is_up)
    }

    /// The IKE SA that this guest must still have, and its replacements, by the gateway's SPIs.
    pub fn must_have(&self) -> Vec<Spi> {
        if self.leaving || self.damaged_at.is_some() { Vec::new() } else { self.spis().collect() }
    }

    fn spis(&self) -> impl Iterator<Item = Spi> {
        let all = self.client.iter().flat_map(|client| client.ike_keys()).map(|(_, gateway, _, _)| gateway);
        all.skip_while(|spi| Some(*spi) != self.has)
    }

    fn is_damaged(&self, judge: &checker::Shared) -> bool {
        self.spis().any(|spi| judge.lock().is_damaged(spi, self.address.ip()))
    }

    fn forget_connection(&mut self) {
        self.forfeited += u64::from(self.damaged_at.take().is_some() && !self.leaving);
        (self.client, self.has, self.leaving, self.rekeying) = (None, None, false, false);
    }

    pub fn step(&mut self, now: u64, settled: bool, judge: &checker::Shared, out: &mut Vec<ToGateway>) {
        if self.is_damaged(judge) {
            self.damaged_at.get_or_insert(now);
        }
        if self.damaged_at.is_some_and(|at| now >= at.max(self.answered_at) + stretched(DEAD_PEER_MS)) {
            self.forget_connection();
            self.next_act = now;
        }
        if now >= self.next_act {
            self.act(now, settled, judge, out);
        }
        let Some(client) = &mut self.client else { return };
        self.rekeying &= client.next_timeout().is_some();
        if client.next_timeout().is_some_and(|at| at.0 <= now) {
            let output = client.timeout(Millis(now), &mut OsRng);
            self.absorb(now, output, judge, out);
        }
        if now >= self.next_note {
            self.next_note = now + self.pace_ms;
            self.write(out);
        }
    }

    /// Connects, or does something with the connection.
    fn act(&mut self, now: u64, settled: bool, judge: &checker::Shared, out: &mut Vec<ToGateway>) {
        let (least, most) = STAY_MS;
        self.next_act = if settled { now + 100 } else { now + stretched(self.dice.between(least, most)) };
        let Some(client) = &mut self.client else {
            let config = config(self.place, self.address, self.knows_secret);
            let (mut client, output) = Client::new(config, Millis(now), &mut OsRng);
            if is_mobile(self.place) {
                client.announce_mobike();
            }
            (self.client, self.begun_at) = (Some(client), now);
            self.next_act = now + stretched(BEGIN_ANEW_MS);
            return self.absorb(now, output, judge, out);
        };
        if !client.is_up() {
            if now >= self.begun_at + stretched(BEGIN_ANEW_MS) {
                self.forget_connection();
                self.next_act = now;
            }
            return;
        }
        if settled || self.leaving {
            return;
        }
        let child = client.children().last().map(|child| child.spi_in);
        let chosen = self.dice.index(10);
        if chosen == 7 {
            self.address = address(self.place, self.dice.index(NETWORKS));
        }
        let order = match (chosen, child) {
            (0..=2, Some(child)) => Order::RekeyChild(child),
            (3..=4, _) => Order::RekeyIke,
            (5, _) => Order::Liveness,
            (6, _) => Order::Delete,
            (7, _) if is_mobile(self.place) => Order::Move(self.address),
            _ => return,
        };
        let (taken, output) = client.order(order, Millis(now), &mut OsRng);
        self.rekeying |= taken && matches!(order, Order::RekeyChild(_) | Order::RekeyIke);
        self.leaving |= taken && order == Order::Delete;
        self.absorb(now, output, judge, out);
    }

    fn write(&mut self, out: &mut Vec<ToGateway>) {
        let Some(client) = self.client.as_mut().filter(|client| client.is_up()) else { return };
        let Some(&IpAddr::V4(from)) = client.addresses().first() else { return };
        self.numbers += 1;
        let note = Note { from, to: SERVER, guest: self.place, number: self.numbers };
        let mut packet = Vec::new();
        if client.seal(&note.packet(), &mut packet) {
            out.push((NAT_T, packet));
        }
    }

    /// A datagram from the service address.
    pub fn receive(
        &mut self,
        now: u64,
        port: u16,
        mut octets: Vec<u8>,
        judge: &checker::Shared,
        out: &mut Vec<ToGateway>,
    ) {
        let Some(client) = &mut self.client else { return };
        let class = classify(if port == NAT_T { Port::NatT } else { Port::Ike }, &octets);
        match class {
            Class::Ike { at } => {
                let local = SocketAddr::new(self.address.ip(), port);
                let message = Datagram::new(local, (SERVICE, port).into(), octets.split_off(at));
                if let Ok(output) = client.handle(&message, Millis(now), &mut OsRng) {
                    self.absorb(now, output, judge, out);
                }
            }
            Class::Esp { .. } => {
                let addresses = client.addresses().to_vec();
                let Some(inner) = client.open(&mut octets, Millis(now)) else { return };
                match Note::read(inner) {
                    Some(note) if note.guest == self.place && addresses.contains(&note.to.into()) => {
                        (self.answered_at, self.answers) = (now, self.answers + 1);
                        self.damaged_at = self.damaged_at.filter(|_| self.is_damaged(judge));
                    }
                    _ => judge
                        .lock()
                        .object(Invariant::I8, format!("client {} gets what is not its own", self.place)),
                }
            }
            Class::Keepalive | Class::Drop(_) => {}
        }
    }

    fn absorb(&mut self, now: u64, output: Output, judge: &checker::Shared, out: &mut Vec<ToGateway>) {
        for Datagram { local, octets, .. } in output.datagrams {
            match local.port() {
                NAT_T => out.push((NAT_T, [&NON_ESP_MARKER[..], &octets].concat())),
                _ => out.push((IKE, octets)),
            }
        }
        for event in output.events {
            let is_stale = self.has.is_some_and(|spi| judge.lock().is_stale(spi));
            match event {
                Event::Up { gateway_spi, .. } => {
                    (self.has, self.answered_at) = (Some(gateway_spi), now);
                    self.connects += 1;
                    if !self.knows_secret {
                        judge.lock().object(Invariant::I11, format!("stranger {} is let in", self.place));
                    }
                }
                // The gateway rekeys a stale SA, and has the new one only when the response arrives.
                Event::IkeRekeyed { .. } if !is_stale => {
                    let newest = self.client.as_ref().and_then(|client| client.ike_keys().last());
                    self.has = newest.map(|(_, gateway, _, _)| gateway);
                }
                Event::Down(end) => {
                    if is_stale && self.rekeying && end == End::GatewayDeleted {
                        self.damaged_at = Some(now);
                    }
                    let expected = self.leaving || end == End::WeDeleted || self.has.is_none();
                    if !expected && self.damaged_at.is_none() {
                        judge.lock().object(
                            Invariant::I4,
                            format!("client {} has lost its IKE SA: {end:?}", self.place),
                        );
                    }
                    self.forget_connection();
                    self.next_act = now + self.dice.between(50, 1_000);
                }
                _ => {}
            }
        }
        // The gateway has rekeyed the IKE SA and deleted the old one.
        if self.has.is_some() && self.spis().next().is_none() {
            let newest = self.client.as_ref().and_then(|client| client.ike_keys().last());
            self.has = newest.map(|(_, gateway, _, _)| gateway).or(self.has);
        }
    }
}

fn config(place: u64, address: SocketAddr, knows_secret: bool) -> Config {
    let at = |ip: IpAddr, port| SocketAddr::new(ip, port);
    let protection = |cipher| Protection::new(cipher, None);
    let network = Network { address: Ipv4Addr::new(10, 10, 0, 0).into(), prefix: 24 };
    Config {
        local: at(address.ip(), IKE),
        gateway: (SERVICE, IKE).into(),
        local_nat_t: at(address.ip(), NAT_T),
        gateway_nat_t: (SERVICE, NAT_T).into(),
        local_id: Identity::parse(&format!("guest-{place}@example.org")),
        gateway_id: None,
        psk: Secret::from_slice(if knows_secret { SECRET } else { b"a guess that is not right" }),
        ppk: None,
        ike: protection(Cipher::AesGcm128)
            .map(|protection| IkeProposal::new(protection, Prf::HmacSha256, Group::Curve25519))
            .into_iter()
            .collect(),
        esp: protection(Cipher::AesGcm128)
            .map(|protection| EspProposal::new(protection, None, Some(false)))
            .into_iter()
            .collect(),
        ask_ip4: true,
        ask_ip6: false,
        local_ts: Vec::new(),
        remote_ts: vec![Selector::network(network)],
        encapsulate: true,
        initial_contact: false,
        retransmit: RETRANSMIT,
        dpd_ms: 0,
        dialect: Dialect::default(),
    }
}

pub const SECRET: &[u8] = b"correct horse battery staple";

/// What the gateway is told of its guests.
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
