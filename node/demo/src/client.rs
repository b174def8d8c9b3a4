//! The client subprocess: connects, downloads through the tunnel, and reports its observations.
//!
//! It sends a small probe to the server's echo service every 5 ms. The gateway therefore always has traffic to send,
//! and the measured gap reflects the tunnel outage rather than TCP's retransmission timer.

use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use crypto::cipher::Cipher;
use crypto::rng::OsRng;
use ipsec::client::{Client, Config, Event};
use ipsec::policy::{Identity, Network};
use node_api::error::UserError;
use node_io::client_driver::{ClientEvent, Driver, Inbound};
use node_io::clock::{Clock, SystemClock};
use node_io::{OpenError, TunDevice, TunOptions, Waker};
use node_steering as steering;

use super::ledger::{IntervalSet, WireRecorder, WireReport};
use super::net::{CLIENT, NET, Net, OUTSIDE_DEVICE, SERVICE, Via};
use super::part;
use super::protocol::{Done, FromClient, ToClient, Up};
use super::server::{self, ECHO, HTTP};
use super::transfer::{self, Fetched};

pub const CLIENT_ID: &str = "anna@example.org";
pub const GATEWAY_ID: &str = "gw.example.org";

const DEVICE: &str = "tunnel0";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// A probe that is not echoed within this time counts as lost.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of progress reports per download.
const PROGRESS_REPORTS: u64 = 128;

/// Runs the client until the demo ends.
pub fn run() -> Result<(), UserError> {
    server::unshare_network()?;
    part::send_report(&FromClient::Ready);
    let Some(ToClient::Begin { psk }) = part::next_command()? else { return Ok(()) };
    server::block_on(async { Net::configure(&[(OUTSIDE_DEVICE, CLIENT)]).await.map(drop) })?;
    let (driver, up) = bring_up(config(&psk))?;
    let probes = Probes::start(up.inner)?;
    part::send_report(&FromClient::Up(up));
    Connected::new(driver, probes).run()
}

/// Returns the demo client's configuration with this pre-shared key.
pub fn config(psk: &str) -> Config {
    let remote = Network { address: NET.0.into(), prefix: NET.1 };
    let config =
        Config::new(CLIENT.into(), SERVICE.into(), CLIENT_ID, psk.as_bytes(), Cipher::AesGcm256, remote);
    Config { gateway_id: Some(Identity::parse(GATEWAY_ID)), ..config }
}

/// Establishes the IKE SA and its Child SA, then creates the TUN device.
fn bring_up(config: Config) -> Result<(Driver, Up), UserError> {
    let socket = |local| {
        node_io::UdpSocket::open(local)
            .map_err(|error| UserError::failed(format!("demo client: {error}")).why(error.help))
    };
    let mut driver =
        Driver::new(vec![socket(config.local)?, socket(config.local_nat_t)?]).map_err(io_error)?;
    let (client, output) = Client::new(config, SystemClock.now(), &mut OsRng);
    driver.add(client, output);
    let started = Instant::now();
    let (mut ike, mut child) = (None, None);
    while ike.is_none() || child.is_none() {
        let left = CONNECT_TIMEOUT.saturating_sub(started.elapsed());
        if left.is_zero() {
            let why = format!("no response within {} s", CONNECT_TIMEOUT.as_secs());
            return Err(UserError::failed("the client cannot connect").why(why));
        }
        for ClientEvent { event, .. } in
            driver.poll(Some(left.as_millis() as u32 + 1), |_| {}).map_err(io_error)?
        {
            match event {
                Event::Up { spi, gateway_spi, addresses, .. } => {
                    ike = Some(((spi.0, gateway_spi.0), addresses))
                }
                Event::ChildUp { spi_in, spi_out, .. } => child = Some((spi_in.0, spi_out.0)),
                Event::Refused { .. } | Event::Down(_) => {
                    return Err(
                        UserError::failed("the gateway rejected the client").why(format!("{event:?}"))
                    );
                }
                _ => {}
            }
        }
    }
    let took_ms = started.elapsed().as_secs_f64() * 1e3;
    let none = || UserError::failed("the gateway assigned no IPv4 address");
    let (ike_spis, addresses) = ike.ok_or_else(none)?;
    let inner = addresses.iter().find_map(|address| match address {
        IpAddr::V4(ip) => Some(*ip),
        IpAddr::V6(_) => None,
    });
    let (inner, child_spis) = inner.zip(child).ok_or_else(none)?;
    driver.attach(device(inner)?).map_err(io_error)?;
    // The summary counts only the messages after the tunnel came up.
    driver.ike_messages = 0;
    Ok((driver, Up { took_ms, inner, ike_spis, child_spis }))
}

fn io_error(error: io::Error) -> UserError {
    UserError::failed("I/O error on the client's socket or TUN device").why(error)
}

/// Creates the TUN device with the inner address and a route to the protected network.
fn device(inner: Ipv4Addr) -> Result<TunDevice, UserError> {
    let device = TunDevice::open(&TunOptions::new(DEVICE, steering::MTU_DEFAULT as u16));
    let device = device
        .map_err(|error: OpenError| UserError::failed(format!("demo client: {error}")).hint(error.help))?;
    server::block_on(async {
        let net = Net::open()?;
        net.add_address(DEVICE, inner, 32).await?;
        let index = net.index(DEVICE).await?;
        net.add_route(NET, Via::Device(index)).await
    })?;
    Ok(device)
}

/// A stream of numbered probes that runs until the process exits.
#[derive(Clone, Debug, Default)]
struct Probes {
    sent: Arc<AtomicU64>,
    answered: Arc<AtomicU64>,
    paused: Arc<AtomicBool>,
}

impl Probes {
    fn start(inner: Ipv4Addr) -> Result<Probes, UserError> {
        let failed = |error| UserError::failed("the client cannot probe the tunnel").why(error);
        let socket = Arc::new(UdpSocket::bind((inner, 0)).map_err(failed)?);
        socket.connect(ECHO).map_err(failed)?;
        let probes = Probes::default();
        let (sending, sender) = (socket.clone(), probes.clone());
        std::thread::spawn(move || {
            loop {
                if !sender.paused.load(Ordering::Relaxed) {
                    let number = sender.sent.fetch_add(1, Ordering::Relaxed);
                    // A probe that cannot be sent counts as lost.
                    let _ = sending.send(&number.to_be_bytes());
                }
                std::thread::sleep(PROBE_INTERVAL);
            }
        });
        let answered = probes.answered.clone();
        std::thread::spawn(move || {
            let (mut seen, mut datagram) = (IntervalSet::default(), [0; 8]);
            loop {
                if let Ok(8) = socket.recv(&mut datagram)
                    && seen.insert(u64::from_be_bytes(datagram))
                {
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        Ok(probes)
    }

    /// Returns the number of unanswered probes, after waiting for those in flight.
    fn lost(&self) -> u64 {
        self.paused.store(true, Ordering::Relaxed);
        let until = Instant::now() + PROBE_TIMEOUT;
        let lost = loop {
            std::thread::sleep(PROBE_INTERVAL);
            let sent = self.sent.load(Ordering::Relaxed);
            let lost = sent.saturating_sub(self.answered.load(Ordering::Relaxed));
            if lost == 0 || Instant::now() >= until {
                break lost;
            }
        };
        self.paused.store(false, Ordering::Relaxed);
        lost
    }
}

/// The result of the download and the number of probes lost so far.
type DownloadOutcome = (io::Result<Fetched>, u64);

/// The client after its tunnel is established.
struct Connected {
    driver: Driver,
    wire: WireRecorder,
    probes: Probes,
    commands: Receiver<ToClient>,
    ended: (Sender<DownloadOutcome>, Receiver<DownloadOutcome>),
    arrived: Arc<AtomicU64>,
    /// During a download: the bytes between progress reports, and the byte count last reported.
    progress: Option<(u64, u64)>,
    changes: Vec<String>,
}

impl Connected {
    fn new(driver: Driver, probes: Probes) -> Connected {
        let (sender, commands) = mpsc::channel();
        let waker = driver.waker();
        std::thread::spawn(move || forward_commands(&sender, &waker));
        let arrived = Arc::new(AtomicU64::new(0));
        let (wire, ended) = (WireRecorder::default(), mpsc::channel());
        Connected { driver, wire, probes, commands, ended, arrived, progress: None, changes: Vec::new() }
    }

    fn run(mut self) -> Result<(), UserError> {
        loop {
            // The clock is read once per batch.
            let mut arrived = None;
            let events = self.driver.poll(None, |inbound| {
                if let Inbound::Esp(packet) = inbound
                    && let Some(resumed) =
                        self.wire.record_esp(packet, *arrived.get_or_insert_with(Instant::now))
                {
                    part::send_report(&FromClient::Resumed(resumed));
                }
            });
            for ClientEvent { event, .. } in events.map_err(io_error)? {
                match event {
                    Event::Alive | Event::Redirected(_) => {}
                    Event::Down(end) => {
                        return Err(UserError::failed("the tunnel went down").why(format!("{end:?}")));
                    }
                    event => self.changes.push(format!("{event:?}")),
                }
            }
            while let Ok(command) = self.commands.try_recv() {
                match command {
                    ToClient::Download { bytes } => self.download(bytes),
                    ToClient::AddVisitors { psk } => drop(std::thread::spawn(move || {
                        if let Err(error) = super::visitors::run(&psk) {
                            part::send_failure(&error);
                        }
                    })),
                    ToClient::Begin { .. } => {}
                }
            }
            self.report_progress();
            if let Ok((fetched, probes_lost)) = self.ended.1.try_recv() {
                self.progress = None;
                let fetched = fetched.map_err(|error| UserError::failed("the download failed").why(error))?;
                part::send_report(&FromClient::Done(self.done(fetched, probes_lost)));
            }
        }
    }

    fn download(&mut self, bytes: u64) {
        self.progress = Some(((bytes / PROGRESS_REPORTS).max(1), 0));
        part::send_report(&FromClient::Progress(0));
        let (arrived, ended, waker) = (self.arrived.clone(), self.ended.0.clone(), self.driver.waker());
        let probes = self.probes.clone();
        std::thread::spawn(move || {
            let fetched = transfer::fetch(HTTP, &arrived);
            // The receiver is gone only when the process is exiting.
            let _ = ended.send((fetched, probes.lost()));
            waker.wake();
        });
    }

    fn report_progress(&mut self) {
        let Some((step, reported)) = &mut self.progress else { return };
        let arrived = self.arrived.load(Ordering::Relaxed);
        if arrived >= *reported + *step {
            *reported = arrived;
            part::send_report(&FromClient::Progress(arrived));
        }
    }

    fn done(&self, fetched: Fetched, probes_lost: u64) -> Done {
        let client = &self.driver.clients()[0];
        Done {
            bytes: fetched.bytes,
            sha256: fetched.sha256,
            seconds: fetched.took.as_secs_f64(),
            stood_still_ms: fetched.longest_stall.as_secs_f64() * 1e3,
            probes_lost,
            changes: self.changes.clone(),
            ike_spis: client.ike_keys().map(|(ours, theirs, ..)| (ours.0, theirs.0)).collect(),
            child_spis: client.children().iter().map(|child| (child.spi_in.0, child.spi_out.0)).collect(),
            wire: WireReport { ike_messages: self.driver.ike_messages, ..self.wire.report() },
        }
    }
}

/// Forwards commands from stdin, and exits the process at end of file.
fn forward_commands(commands: &Sender<ToClient>, waker: &Waker) {
    loop {
        match part::next_command() {
            Ok(Some(command)) => match commands.send(command) {
                Ok(()) => waker.wake(),
                Err(_) => std::process::exit(0),
            },
            Ok(None) => std::process::exit(0),
            Err(error) => {
                part::send_failure(&error);
                std::process::exit(1);
            }
        }
    }
}
