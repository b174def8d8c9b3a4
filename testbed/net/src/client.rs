//! The built-in initiator as a load generator: many concurrent clients, or one client with a TUN device that carries
//! traffic.
//!
//! All clients of a pool share one UDP socket and send to port 4500 from the first message, as RFC 7296, 2.23 allows.
//! They pretend to be behind a NAT, so ESP is UDP-encapsulated. The demo's `Driver` runs them.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crypto::cipher::Cipher;
use crypto::rng::OsRng;
use ipsec::client::{Certificates, Client, ClientCommand, Config, Event, User};
use ipsec::policy::{Identity, Network};
use ipsec::spec::PORT_NAT_T;
use node_demo::driver::{ClientEvent, Driver};
use node_io::clock::{Clock, SystemClock};
use node_io::{TunDevice, TunOptions, UdpSocket, Waker};
use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

use crate::world::netns::Netns;
use crate::world::pontoon::PSK;
use crate::world::{CLIENT, NET, SERVER, SERVICE, World};

/// The suites of all benchmarks, for every contender.
pub const IKE: &str = "aes128gcm16-prfsha256-x25519";
pub const ESP: &str = "aes128gcm16";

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
    driver: Driver,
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
        let socket = UdpSocket::open((CLIENT, PORT_NAT_T).into()).context("the client's socket")?;
        Ok(ClientPool { credentials, driver: Driver::new(vec![socket])? })
    }

    /// Connects `count` more clients, `concurrency` at a time. Returns when all are established.
    pub fn connect(&mut self, count: usize, concurrency: usize) -> Result<ConnectStats> {
        let (started, first) = (Instant::now(), self.driver.clients().len());
        self.driver.retransmissions = 0;
        // For each new client, when it started and how long it took.
        let mut times: Vec<(Instant, Option<Duration>)> = Vec::new();
        let mut connecting = 0;
        loop {
            while times.len() < count && connecting < concurrency {
                times.push((Instant::now(), None));
                connecting += 1;
                self.start_client()?;
            }
            if connecting == 0 {
                break;
            }
            ensure!(started.elapsed() < TIMEOUT, "{connecting} clients did not connect");
            for ClientEvent { client, at, event } in self.driver.poll(None, |_| {})? {
                let Some((since, took @ None)) = client.checked_sub(first).map(|new| &mut times[new]) else {
                    continue;
                };
                match event {
                    Event::Up { .. } => (*took, connecting) = (Some(at - *since), connecting - 1),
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

    /// Deletes all SAs. Returns when the gateway has responded.
    pub fn disconnect(&mut self) -> Result {
        const CONCURRENCY: usize = 64;
        let started = Instant::now();
        let (mut waiting, mut deleting) = (0..self.driver.clients().len(), Vec::new());
        loop {
            deleting.retain(|&client: &usize| self.driver.clients()[client].ended().is_none());
            while deleting.len() < CONCURRENCY
                && let Some(client) = waiting.next()
            {
                deleting.extend(self.driver.command(client, ClientCommand::Delete).then_some(client));
            }
            if deleting.is_empty() {
                self.driver.clear();
                return Ok(());
            }
            ensure!(started.elapsed() < TIMEOUT, "{} clients did not disconnect", deleting.len());
            self.driver.poll(None, |_| {})?;
        }
    }

    fn start_client(&mut self) -> Result {
        let ClientCredentials { name, certificates, user } = self.credentials.clone();
        let config = config(&name.unwrap_or_else(|| format!("client{}", self.driver.clients().len())))?;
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
            let mut driver = pool.driver;
            driver
                .attach(TunDevice::open(&TunOptions::new(DEVICE_NAME, MTU)).context("the client's TUN")?)?;
            let inner = driver.clients()[0].addresses().iter().copied().find(IpAddr::is_ipv4);
            // The caller may have stopped waiting.
            let _ = sender.send((inner, driver.waker()));
            while !seen.load(Ordering::Relaxed) {
                driver.poll(None, |_| {})?;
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

/// Returns the built-in client's configuration, which other test clients also use.
pub fn config(name: &str) -> Result<Config> {
    let (address, prefix) = NET.split_once('/').context(NET)?;
    let network = Network { address: address.parse().context(NET)?, prefix: prefix.parse().context(NET)? };
    let config = Config::new(CLIENT.into(), SERVICE.into(), name, PSK.as_bytes(), Cipher::AesGcm128, network);
    let gateway_id = Some(Identity::parse("gw"));
    Ok(Config { local: config.local_nat_t, gateway: config.gateway_nat_t, gateway_id, ..config })
}
