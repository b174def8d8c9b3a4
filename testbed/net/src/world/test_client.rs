//! An IKE test client without a TUN device (`ipsec::client`), for behaviour that strongSwan does not offer: holding
//! messages back, dropping or duplicating them, and using a wrong secret.
//!
//! ```text
//!   ipsec::client ─┬─ after `hold` ─> queued until `release`
//!                  └─ else ─> dropped, sent or duplicated, per `SendFaults` ─> UDP, to port 4500
//! ```
//!
//! It runs on the thread that created it, which must be in the client's namespace.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crypto::Secret;
use crypto::certificate::TrustStore;
use crypto::rng::{OsRng, Rng as _, SeededRng};
use ipsec::client::udp::{self, Incoming};
use ipsec::client::{Certificates, Client, ClientCommand, Config, Output, Retransmit, Supplicant};
use ipsec::datagram::Datagram;
use ipsec::types::{Segment, Spi};
use ipsec::wire::{ExchangeType, Header};
use node_io::clock::{Clock, SystemClock};
use testbed_support::outcome::{Context, Result};

use super::CLIENT;
use super::pontoon::PSK;
use crate::client::config;

/// Retransmit quickly and for a long time, so that a client timeout does not decide a test of the gateway.
const RETRANSMIT: Retransmit = Retransmit { first_ms: 150, percent: 100, tries: 400 };

/// Interval for rechecking an awaited condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The percentages of outgoing messages to drop and to duplicate.
#[derive(Clone, Copy, Debug, Default)]
pub struct SendFaults {
    pub lost: u32,
    pub duplicated: u32,
}

/// Counters of a test client's outgoing messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SendCounters {
    pub sent: u64,
    pub lost: u64,
    pub duplicated: u64,
    /// Requests retransmitted for lack of a response.
    pub retransmitted: u64,
}

#[derive(Debug)]
pub struct TestClient {
    client: Client,
    socket: UdpSocket,
    local: SocketAddr,
    /// The responder SPI of the first IKE SA, once known.
    gateway: Option<Spi>,
    held: Option<Vec<Datagram>>,
    faults: SendFaults,
    rng: SeededRng,
    counters: SendCounters,
}

impl TestClient {
    /// Starts connecting.
    pub fn connect(name: &str, secret: &str, faults: SendFaults, rng: SeededRng) -> Result<TestClient> {
        TestClient::start(name, secret, Certificates::default(), RETRANSMIT, faults, rng)
    }

    /// Logs in with the pre-shared key and a real client's retransmission schedule. Returns `None` if the gateway refuses
    /// or `limit` elapses.
    pub fn log_in(name: &str, limit: Duration) -> Result<Option<TestClient>> {
        let (faults, rng) = (SendFaults::default(), SeededRng::new(0));
        let mut started =
            TestClient::start(name, PSK, Certificates::default(), Retransmit::default(), faults, rng)?;
        Ok(started.run_until(limit, |started| started.client.is_up())?.then_some(started))
    }

    /// Starts connecting with EAP to a gateway whose certificate is from `ca`, in PEM.
    pub fn connect_with_eap(ca: &str, supplicant: Arc<dyn Supplicant>) -> Result<TestClient> {
        let mut trust_store = TrustStore::default();
        trust_store.add(ca.as_bytes()).ok().context("cannot read the CA")?;
        let epoch_s = SystemClock.utc().since(SystemClock.now()) / 1_000;
        let certificates = Certificates { own: None, trust_store: Some(Arc::new(trust_store)), epoch_s };
        let mut started = TestClient::start(
            "device",
            "",
            certificates,
            RETRANSMIT,
            SendFaults::default(),
            SeededRng::new(0),
        )?;
        started.client.log_in_through(supplicant);
        Ok(started)
    }

    fn start(
        name: &str,
        secret: &str,
        certificates: Certificates,
        retransmit: Retransmit,
        faults: SendFaults,
        rng: SeededRng,
    ) -> Result<TestClient> {
        let socket = UdpSocket::bind((CLIENT, 0)).context("bind the test client's socket")?;
        let local = socket.local_addr().context("read the test client's address")?;
        let wanted = Config {
            local,
            local_nat_t: local,
            psk: Secret::from_slice(secret.as_bytes()),
            retransmit,
            ..config(name)?
        };
        let (client, output) = Client::with_certificates(wanted, certificates, SystemClock.now(), &mut OsRng);
        let (gateway, held, counters) = (None, None, SendCounters::default());
        let mut test_client = TestClient { client, socket, local, gateway, held, faults, rng, counters };
        test_client.process_output(output);
        Ok(test_client)
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn counters(&self) -> SendCounters {
        self.counters
    }

    /// Returns the segment of the first IKE SA, once known.
    pub fn segment(&self) -> Option<Segment> {
        self.gateway.map(Spi::segment)
    }

    /// Queues all further messages except IKE_SA_INIT.
    pub fn hold(&mut self) {
        self.held.get_or_insert_default();
    }

    pub fn has_held_message(&self) -> bool {
        self.held.as_ref().is_some_and(|held| !held.is_empty())
    }

    /// Sends the queued messages in order and stops queueing.
    pub fn release(&mut self) {
        for datagram in self.held.take().unwrap_or_default() {
            self.send(&datagram);
        }
    }

    /// Passes a command to the client. Returns `false` if the client has no SA for it.
    pub fn command(&mut self, command: ClientCommand) -> bool {
        let (accepted, output) = self.client.command(command, SystemClock.now(), &mut OsRng);
        self.process_output(output);
        accepted
    }

    /// Runs the client until `condition` holds. Returns `false` if `limit` elapses or the client ends first.
    pub fn run_until(&mut self, limit: Duration, condition: impl Fn(&TestClient) -> bool) -> Result<bool> {
        let start = Instant::now();
        while !condition(self) {
            if start.elapsed() >= limit || self.client.ended().is_some() {
                return Ok(false);
            }
            self.poll()?;
        }
        Ok(true)
    }

    /// Waits briefly for a message or a timer, and processes it.
    fn poll(&mut self) -> Result {
        let now = SystemClock.now();
        let due =
            self.client.next_timeout().map_or(POLL_INTERVAL, |due| Duration::from_millis(due.since(now)));
        self.socket.set_read_timeout(Some(due.clamp(Duration::from_millis(1), POLL_INTERVAL)))?;
        let mut buffer = [0; 4_096];
        if let Ok((len, from)) = self.socket.recv_from(&mut buffer)
            && let Some(Incoming::Ike(message)) = udp::decode(self.local, from, &buffer[..len])
        {
            // A message that the client rejects has no effect.
            if let Ok(output) = self.client.handle(&message, SystemClock.now(), &mut OsRng) {
                self.process_output(output);
            }
        }
        let now = SystemClock.now();
        if self.client.is_due(now) {
            let output = self.client.timeout(now, &mut OsRng);
            self.counters.retransmitted += output.datagrams.len() as u64;
            self.process_output(output);
        }
        Ok(())
    }

    fn process_output(&mut self, output: Output) {
        for datagram in output.datagrams {
            let Some(header) = Header::peek(&datagram.octets) else { continue };
            if !header.spi_r.is_zero() {
                self.gateway.get_or_insert(header.spi_r);
            }
            let may_wait = header.exchange != ExchangeType::IKE_SA_INIT;
            if let Some(held) = self.held.as_mut().filter(|_| may_wait) {
                // Do not queue retransmissions of a held message.
                if !held.contains(&datagram) {
                    held.push(datagram);
                }
                continue;
            }
            self.send(&datagram);
        }
    }

    fn send(&mut self, datagram: &Datagram) {
        let SendFaults { lost, duplicated } = self.faults;
        let drawn = self.rng.u32() % 100;
        let times = match drawn {
            _ if drawn < lost => 0,
            _ if drawn < lost + duplicated => 2,
            _ => 1,
        };
        self.counters.sent += times;
        self.counters.lost += u64::from(times == 0);
        self.counters.duplicated += u64::from(times == 2);
        for _ in 0..times {
            // If the send fails, the client's timer retransmits.
            let _ = self.socket.send_to(&udp::encode(datagram), datagram.peer);
        }
    }
}
