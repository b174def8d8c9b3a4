//! A client of ours without a device (`ipsec::client`), for what strongSwan cannot be told to do: it holds messages back until
//! it is told to go on, loses some and sends others twice, or does not know the secret.
//!
//! ```text
//!   ipsec::client ─┬─ after `hold` ─> kept until `release`
//!                  └─ else ─> lost, once or twice, by its manners ─> UDP, to port 4500
//! ```
//!
//! It lives in the thread that made it, which must be in the client's namespace.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use crypto::Secret;
use crypto::rng::{OsRng, Rng as _, SeededRng};
use ipsec::client::{Client, Config, Order, Output, Retransmit};
use ipsec::datagram::Datagram;
use ipsec::spec::{NON_ESP_MARKER, PORT_NAT_T};
use ipsec::types::{Segment, Spi};
use ipsec::wire::{ExchangeType, Header};
use node::io::clock::{Clock, SystemClock};

use super::{CLIENT, SERVICE};
use crate::net::client::config;
use crate::support::outcome::{Context, Result};

/// A guest asks again soon, and for long: it is the gateway that is judged, not the guest's patience.
const RETRANSMIT: Retransmit = Retransmit { first_ms: 150, percent: 100, tries: 400 };

/// How often it looks whether it has what it waits for.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// What becomes of its messages, in percent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Manners {
    pub lost: u32,
    pub doubled: u32,
}

/// Messages of a guest by what became of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub sent: u64,
    pub lost: u64,
    pub doubled: u64,
    /// Requests that were sent again for want of an answer.
    pub repeated: u64,
}

#[derive(Debug)]
pub struct Guest {
    client: Client,
    socket: UdpSocket,
    local: SocketAddr,
    /// The SPI by which the gateway knows the first IKE SA, once it has told.
    gateway: Option<Spi>,
    held: Option<Vec<Vec<u8>>>,
    manners: Manners,
    dice: SeededRng,
    tally: Tally,
}

impl Guest {
    /// Begins to connect.
    pub fn begin(name: &str, secret: &str, manners: Manners, dice: SeededRng) -> Result<Guest> {
        let socket = UdpSocket::bind((CLIENT, 0)).context("a guest's socket")?;
        let local = socket.local_addr().context("a guest's address")?;
        let wanted = Config {
            local,
            local_nat_t: local,
            psk: Secret::from_slice(secret.as_bytes()),
            retransmit: RETRANSMIT,
            ..config(name)?
        };
        let (client, output) = Client::new(wanted, SystemClock.now(), &mut OsRng);
        let (gateway, held, tally) = (None, None, Tally::default());
        let mut guest = Guest { client, socket, local, gateway, held, manners, dice, tally };
        guest.absorb(output);
        Ok(guest)
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn tally(&self) -> Tally {
        self.tally
    }

    /// Where the gateway has put it, once it has told.
    pub fn segment(&self) -> Option<Segment> {
        self.gateway.map(Spi::segment)
    }

    /// From now on messages wait, those of IKE_SA_INIT excepted.
    pub fn hold(&mut self) {
        self.held.get_or_insert_default();
    }

    pub fn holds_one(&self) -> bool {
        self.held.as_ref().is_some_and(|held| !held.is_empty())
    }

    /// Sends what waits, in its order, and all that follows.
    pub fn release(&mut self) {
        for octets in self.held.take().unwrap_or_default() {
            self.send(&octets);
        }
    }

    /// False: there is nothing to do it with.
    pub fn order(&mut self, order: Order) -> bool {
        let (taken, output) = self.client.order(order, SystemClock.now(), &mut OsRng);
        self.absorb(output);
        taken
    }

    /// Goes on until it is so. False when it was not within `limit`, or cannot be any more since the client has ended.
    pub fn until(&mut self, limit: Duration, so: impl Fn(&Guest) -> bool) -> Result<bool> {
        let begun = Instant::now();
        while !so(self) {
            if begun.elapsed() >= limit || self.client.ended().is_some() {
                return Ok(false);
            }
            self.turn()?;
        }
        Ok(true)
    }

    /// Waits for a message or a timer, but not long, and does what there is to do.
    fn turn(&mut self) -> Result {
        let now = SystemClock.now();
        let due = self.client.next_timeout().map_or(LOOK_AGAIN, |due| Duration::from_millis(due.since(now)));
        self.socket.set_read_timeout(Some(due.clamp(Duration::from_millis(1), LOOK_AGAIN)))?;
        let mut buffer = [0; 4_096];
        if let Ok((len, from)) = self.socket.recv_from(&mut buffer)
            && let Some(octets) = buffer[..len].strip_prefix(&NON_ESP_MARKER)
        {
            let message = Datagram::new(self.local, from, octets.to_vec());
            // What the client does not take changes nothing.
            if let Ok(output) = self.client.handle(&message, SystemClock.now(), &mut OsRng) {
                self.absorb(output);
            }
        }
        let now = SystemClock.now();
        if self.client.next_timeout().is_some_and(|due| due <= now) {
            let output = self.client.timeout(now, &mut OsRng);
            self.tally.repeated += output.datagrams.len() as u64;
            self.absorb(output);
        }
        Ok(())
    }

    fn absorb(&mut self, output: Output) {
        for Datagram { octets, .. } in output.datagrams {
            let Some(header) = Header::peek(&octets) else { continue };
            if !header.spi_r.is_zero() {
                self.gateway.get_or_insert(header.spi_r);
            }
            let may_wait = header.exchange != ExchangeType::IKE_SA_INIT;
            if let Some(held) = self.held.as_mut().filter(|_| may_wait) {
                // A timer repeats what waits.
                if !held.contains(&octets) {
                    held.push(octets);
                }
                continue;
            }
            self.send(&octets);
        }
    }

    fn send(&mut self, octets: &[u8]) {
        let Manners { lost, doubled } = self.manners;
        let drawn = self.dice.u32() % 100;
        let times = match drawn {
            _ if drawn < lost => 0,
            _ if drawn < lost + doubled => 2,
            _ => 1,
        };
        self.tally.sent += times;
        self.tally.lost += u64::from(times == 0);
        self.tally.doubled += u64::from(times == 2);
        let datagram = [&NON_ESP_MARKER[..], octets].concat();
        for _ in 0..times {
            // What the kernel does not take, the client's timer sends again.
            let _ = self.socket.send_to(&datagram, (SERVICE, PORT_NAT_T));
        }
    }
}
