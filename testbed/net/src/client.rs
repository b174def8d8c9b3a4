//! The built-in initiator as a load generator: many concurrent clients, or one client with a TUN device that carries
//! traffic.
//!
//! The clients send to port 4500 from the first message, as RFC 7296, 2.23 allows. They pretend to be behind a NAT, so
//! ESP is UDP-encapsulated. A `Driver` runs them.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crypto::cipher::Cipher;
use crypto::rng::OsRng;
use ipsec::client::{Certificates, Client, ClientCommand, Config, Event, User};
use ipsec::policy::{Identity, Network};
use ipsec::spec::PORT_NAT_T;
use ipsec::types::Segment;
use node_io::client_driver::{ClientEvent, Driver};
use node_io::clock::{Clock, SystemClock};
use node_io::{TunDevice, TunOptions, UdpSocket};
use testbed_support::ensure;
use testbed_support::netns::{Netns, Repeater};
use testbed_support::outcome::{Context, Result};

use crate::world::pontoon::PSK;
use crate::world::{CLIENT, NET, SERVER, SERVICE, World};

/// The suites of all benchmarks, for every contender.
pub const IKE: &str = "aes128gcm16-prfsha256-x25519";
pub const ESP: &str = "aes128gcm16";

const DEVICE_NAME: &str = "bench0";
/// The MTU that strongSwan's libipsec uses.
const MTU: u16 = 1_400;
/// Timeout for disconnecting a whole pool.
const TIMEOUT: Duration = Duration::from_secs(120);
/// `connect` fails if no set-up completes for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest wait for a packet before a timeout or a request to stop is noticed.
pub(crate) const TICK_MS: u32 = 10;

/// The credentials of a pool's clients. The default is the pre-shared key.
#[derive(Clone, Debug, Default)]
pub struct ClientCredentials {
    /// The identity of all clients, if a certificate or password requires one. Otherwise each has its own.
    pub name: Option<String>,
    pub certificates: Certificates,
    pub user: Option<User>,
}

/// Clients in one namespace.
pub struct ClientPool {
    credentials: ClientCredentials,
    /// The addresses of the sockets, which the clients use in turn.
    locals: Vec<SocketAddr>,
    /// The number in the identity of the first client.
    pub(crate) first_number: usize,
    pub(crate) driver: Driver,
    /// The segment and the index of each client that has connected.
    pub(crate) segments: Vec<(Segment, usize)>,
    checks: Option<Checks>,
}

/// The liveness checks that the clients send in turn.
struct Checks {
    interval: Duration,
    counted_until: Instant,
    /// The checks that were due by then, and have not been sent.
    due: f64,
    last_client: usize,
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
    /// Creates a pool that uses the pre-shared key.
    pub fn open(namespace: &Netns) -> Result<ClientPool> {
        ClientPool::with_credentials(namespace, ClientCredentials::default(), 1)
    }

    /// Like `open`, with other credentials for `count` clients.
    ///
    /// Clients with one identity get a port each, because a login replaces the SA of the same identity, address and port.
    /// Other clients share one socket.
    pub fn with_credentials(
        namespace: &Netns,
        credentials: ClientCredentials,
        count: usize,
    ) -> Result<ClientPool> {
        let sockets = if credentials.name.is_some() { count } else { 1 };
        let locals: Vec<SocketAddr> =
            (PORT_NAT_T..).take(sockets).map(|port| (CLIENT, port).into()).collect();
        let opened = locals.clone().into_iter();
        let open = move || opened.map(UdpSocket::open).collect::<std::result::Result<_, _>>();
        let driver = Driver::new(namespace.within(open)?.context("the clients' sockets")?)?;
        Ok(ClientPool { credentials, locals, first_number: 0, driver, segments: Vec::new(), checks: None })
    }

    /// From now on, `send_checks` sends a liveness check of each client in each `interval`.
    pub(crate) fn check_every(&mut self, interval: Duration) {
        self.checks = Some(Checks { interval, counted_until: Instant::now(), due: 0.0, last_client: 0 });
    }

    /// Sends the checks that are due. Call it at every poll: the responses to a large burst overflow the clients' one socket.
    pub(crate) fn send_checks(&mut self) {
        let (Some(checks), count) = (&mut self.checks, self.segments.len()) else { return };
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut checks.counted_until, now);
        checks.due += elapsed.div_duration_f64(checks.interval) * count as f64;
        while checks.due >= 1.0 && count > 0 {
            checks.due -= 1.0;
            checks.last_client = (checks.last_client + 1) % count;
            self.driver.command(checks.last_client, ClientCommand::Liveness);
        }
    }

    /// Connects `count` more clients, `concurrency` at a time. Returns when all are established.
    pub fn connect(&mut self, count: usize, concurrency: usize) -> Result<ConnectStats> {
        let (started, first) = (Instant::now(), self.driver.clients().len());
        self.driver.retransmissions = 0;
        // For each new client, when it started and how long it took.
        let mut times: Vec<(Instant, Option<Duration>)> = Vec::new();
        let (mut connecting, mut progress) = (0, started);
        loop {
            while times.len() < count && connecting < concurrency {
                times.push((Instant::now(), None));
                connecting += 1;
                self.start_client()?;
            }
            if connecting == 0 {
                break;
            }
            ensure!(progress.elapsed() < STALL_TIMEOUT, "set-ups stalled at {} tunnels", self.segments.len());
            self.send_checks();
            for ClientEvent { client, at, event } in self.driver.poll(Some(TICK_MS), |_| {})? {
                let Some((since, took @ None)) = client.checked_sub(first).map(|new| &mut times[new]) else {
                    continue;
                };
                match event {
                    Event::Up { gateway_spi, addresses, .. } => {
                        ensure!(
                            addresses.first().is_some_and(IpAddr::is_ipv4),
                            "client {client} got no IPv4 address"
                        );
                        self.segments.push((gateway_spi.segment(), client));
                        (*took, connecting, progress) = (Some(at - *since), connecting - 1, at);
                    }
                    Event::Down(end) => return Err(format!("a client failed to connect: {end:?}").into()),
                    _ => {}
                }
            }
        }
        Ok(ConnectStats {
            elapsed: started.elapsed(),
            took_ms: times.iter().filter_map(|(_, took)| Some(took.as_ref()?.as_secs_f64() * 1e3)).collect(),
            retransmissions: self.driver.retransmissions,
        })
    }

    /// Deletes the SAs of all clients but the first `kept`. Returns when the gateway has responded.
    pub fn disconnect(&mut self, kept: usize) -> Result {
        const CONCURRENCY: usize = 64;
        let started = Instant::now();
        let (mut waiting, mut deleting) = (kept..self.driver.clients().len(), Vec::new());
        loop {
            deleting.retain(|&client: &usize| self.driver.clients()[client].ended().is_none());
            while deleting.len() < CONCURRENCY
                && let Some(client) = waiting.next()
            {
                deleting.extend(self.driver.command(client, ClientCommand::Delete).then_some(client));
            }
            if deleting.is_empty() {
                return Ok(());
            }
            ensure!(started.elapsed() < TIMEOUT, "{} clients did not disconnect", deleting.len());
            self.driver.poll(Some(TICK_MS), |_| {})?;
        }
    }

    fn start_client(&mut self) -> Result {
        let ClientCredentials { name, certificates, user } = self.credentials.clone();
        let number = self.first_number + self.driver.clients().len();
        let config = config(&name.unwrap_or_else(|| format!("client{number}")))?;
        let local = self.locals[number % self.locals.len()];
        let config = Config { local, local_nat_t: local, ..config };
        let (mut client, output) =
            Client::with_certificates(config, certificates, SystemClock.now(), &mut OsRng);
        user.into_iter().for_each(|user| client.log_in_as(user));
        self.driver.add(client, output);
        Ok(())
    }
}

/// A built-in client with a TUN device in the client's namespace. A thread runs it until it is dropped.
pub struct Tunnel {
    pub inner: IpAddr,
    _thread: Repeater,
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
        let mut pool = ClientPool::open(client)?;
        pool.connect(1, 1)?;
        let mut driver = pool.driver;
        let device = client.within(|| TunDevice::open(&TunOptions::new(DEVICE_NAME, MTU)))?;
        driver.attach(device.context("the client's TUN")?)?;
        let inner = driver.clients()[0].addresses()[0];
        client.address(DEVICE_NAME, &format!("{inner}/32"))?;
        client.ip(&format!("route add {NET} dev {DEVICE_NAME}"))?;
        // An I/O error shows as lost traffic.
        Ok(Tunnel {
            inner,
            _thread: Repeater::start(client, move || drop(driver.poll(Some(TICK_MS), |_| {})))?,
        })
    }
}

/// Returns the built-in client's configuration, which other test clients also use.
pub fn config(name: &str) -> Result<Config> {
    let (address, prefix) = NET.split_once('/').context(NET)?;
    let network = Network { address: address.parse().context(NET)?, prefix: prefix.parse().context(NET)? };
    let config = Config::new(CLIENT.into(), SERVICE.into(), name, PSK.as_bytes(), Cipher::AesGcm128, network);
    let gateway_id = Some(Identity::parse("gw"));
    Ok(Config { local: config.local_nat_t, gateway: config.gateway_nat_t, gateway_id, ..config })
}
