//! The ARP and ND responder. One task per device and address family answers for the service addresses, announces them,
//! and detects conflicts with other hosts.
//!
//! ```text
//!   probe (200 ms apart, once or not at all) -> announce at 0, 50, 250 ms, 1 s, 3 s -> answer until dropped
//!                                                        └ before `start` returns
//! ```
//!
//! Each conflict is counted. It is logged and the address is defended at most every ten seconds (RFC 5227, 2.4 c): the
//! address is configured, so it is never given up, and the limit prevents an announcement storm.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use node_io::packet::{FRAME_LEN_MAX, Frames, PacketSocket};
use parking_lot::{Mutex, MutexGuard};
use socket2::{Domain, Socket, Type};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::conflicts::{CONFIRM_INTERVAL, Conflicts};
use super::neighbour::{self, Mac, SenderMacs};
use super::{Device, Entitled, Mode, PROBE_TIME, Probe, SteeringError};

const PROBES: u32 = 2;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const _: () = assert!(PROBE_INTERVAL.as_millis() * PROBES as u128 <= PROBE_TIME.as_millis());

/// Delays of the repeats after the first announcement, which a link that has just come up may lose.
pub(super) const ANNOUNCE_REPEATS: [Duration; 4] =
    [Duration::from_millis(50), Duration::from_millis(250), Duration::from_secs(1), Duration::from_secs(3)];

/// Timeout of the first announcement on a device.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(50);

const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// Delay after a receive error, which means that the device is down or deleted.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Counters of the responder tasks since `hold`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResponderStats {
    pub answered: u64,
    pub announced: u64,
    /// Frames in which another host claimed a service address.
    pub conflicts: u64,
}

/// The responder tasks of one mode, stopped on drop.
#[derive(Debug)]
pub(super) struct Responder {
    _tasks: JoinSet<()>,
    sockets: Vec<Arc<PacketSocket>>,
    counts: Arc<ResponderCounters>,
}

#[derive(Debug, Default)]
struct ResponderCounters {
    answered: AtomicU64,
    announced: AtomicU64,
    conflicts: AtomicU64,
    claims: Mutex<Conflicts>,
}

impl ResponderCounters {
    fn claims(&self) -> MutexGuard<'_, Conflicts> {
        self.claims.lock()
    }
}

impl Responder {
    /// Starts answering for the addresses of `devices`, which share one mode. Sends the first announcement before
    /// returning, on every device that accepts it.
    pub(super) async fn start<'a>(
        devices: impl Iterator<Item = &'a Device>,
        probe: Probe,
        entitled: &Entitled,
    ) -> Result<Responder, SteeringError> {
        let counts = Arc::new(ResponderCounters::default());
        let mut responders = Vec::new();
        for device in devices {
            for frames in [Frames::Arp, Frames::Neighbour] {
                let of_family = |ip: &IpAddr| ip.is_ipv4() == (frames == Frames::Arp);
                let ips: Vec<IpAddr> = device.ips.iter().copied().filter(of_family).collect();
                // A device with service addresses but no MAC address was rejected earlier.
                if let (false, Some(mac)) = (ips.is_empty(), device.link.mac) {
                    responders.push(DeviceResponder::open(device, mac, ips, frames, &counts, entitled)?);
                }
            }
        }
        if probe == Probe::Send {
            let until = Instant::now() + PROBE_TIME;
            let probes = responders.iter().map(|responder| responder.probe(until));
            for result in futures_util::future::join_all(probes).await {
                result?;
            }
        }
        // Announce only after all probes have succeeded.
        for responder in &responders {
            // If the device does not accept the frame, the scheduled repeats cover it.
            let _ = tokio::time::timeout(ANNOUNCE_TIMEOUT, responder.announce_all()).await;
        }
        let sockets = responders.iter().map(|responder| responder.socket.clone()).collect();
        let tasks = responders.into_iter().map(DeviceResponder::run).collect();
        Ok(Responder { _tasks: tasks, sockets, counts })
    }

    /// Returns false once one of the devices has been deleted.
    pub(super) fn is_bound(&self) -> bool {
        self.sockets.iter().all(|socket| socket.is_bound())
    }

    /// Describes the other hosts that keep claiming one of the addresses.
    pub(super) fn conflicts(&self) -> Vec<String> {
        self.counts.claims().describe(Instant::now())
    }

    pub(super) fn stats(&self) -> ResponderStats {
        ResponderStats {
            answered: self.counts.answered.load(Ordering::Relaxed),
            announced: self.counts.announced.load(Ordering::Relaxed),
            conflicts: self.counts.conflicts.load(Ordering::Relaxed),
        }
    }
}

/// Announces the node's own addresses on `device`, on the schedule of the service addresses. In mode `external` routers
/// send to these addresses, and by default Linux does not announce a new Ethernet address.
pub(super) async fn announce_own(device: Device) {
    let Some(mac) = device.link.mac else { return };
    let start = Instant::now();
    let announce = async {
        let socket = PacketSocket::open(device.link.index, Frames::Arp)?;
        for after in [Duration::ZERO].into_iter().chain(ANNOUNCE_REPEATS) {
            sleep_until(start + after).await;
            for ip in &device.own {
                socket.send(&neighbour::announcement(SenderMacs { own: mac, advertised: mac }, *ip)).await?;
            }
        }
        io::Result::Ok(())
    };
    if let Err(error) = announce.await {
        tracing::warn!(device = device.link.name, %error, "cannot announce the addresses of this node");
    }
}

/// Joins the solicited-node group of `ip` on a device for the lifetime of the returned socket. The kernel then sends MLD
/// reports and answers queries, without which a snooping switch forwards no solicitations (RFC 4861, 7.2.1).
fn join_solicited_node(link: u32, ip: Ipv6Addr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
    socket.join_multicast_v6(&neighbour::solicited_node(ip), link)?;
    Ok(socket)
}

/// The responder for one address family on one device.
struct DeviceResponder {
    socket: Arc<PacketSocket>,
    _memberships: Vec<Socket>,
    device: String,
    mode: Mode,
    mac: Mac,
    ips: Vec<IpAddr>,
    counts: Arc<ResponderCounters>,
    entitled: Entitled,
    defended: Option<Instant>,
    /// The node's own addresses on the device.
    own: Vec<IpAddr>,
    query_at: Instant,
}

impl DeviceResponder {
    fn open(
        device: &Device,
        mac: Mac,
        ips: Vec<IpAddr>,
        frames: Frames,
        counts: &Arc<ResponderCounters>,
        entitled: &Entitled,
    ) -> Result<DeviceResponder, SteeringError> {
        let failed = |source| {
            SteeringError::packet(format!("answer for the service address on {}", device.link.name), source)
        };
        let socket = Arc::new(PacketSocket::open(device.link.index, frames).map_err(failed)?);
        let mut memberships = Vec::new();
        for ip in &ips {
            if let IpAddr::V6(ip) = ip {
                memberships.push(join_solicited_node(device.link.index, *ip).map_err(failed)?);
            }
        }
        if device.mode == Mode::SharedMac {
            // The device accepts frames to the shared MAC address while this socket is open.
            for ip in &ips {
                socket.join(neighbour::shared_mac(*ip)).map_err(failed)?;
            }
        }
        let (device, mode, own) = (device.link.name.clone(), device.mode, device.own.clone());
        Ok(DeviceResponder {
            socket,
            _memberships: memberships,
            device,
            mode,
            mac,
            ips,
            counts: counts.clone(),
            entitled: entitled.clone(),
            defended: None,
            own,
            query_at: Instant::now() + CONFIRM_INTERVAL,
        })
    }

    /// Fails if another host has one of the addresses or is probing for it.
    async fn probe(&self, until: Instant) -> Result<(), SteeringError> {
        let failed = |source| {
            SteeringError::packet(format!("probe for the service address on {}", self.device), source)
        };
        for turn in 0..PROBES {
            for ip in &self.ips {
                self.socket.send(&neighbour::probe(self.mac, *ip)).await.map_err(failed)?;
            }
            let turn_ends = if turn + 1 == PROBES { until } else { Instant::now() + PROBE_INTERVAL };
            let mut frame = [0; FRAME_LEN_MAX];
            while let Ok(received) = timeout_at(turn_ends, self.socket.receive(&mut frame)).await {
                let parsed = neighbour::parse_frame(&frame[..received.map_err(failed)?]);
                let prober = parsed
                    .request
                    .filter(|request| request.sender.is_none())
                    .map(|request| (request.target, request.sender_mac));
                if let Some((ip, by)) =
                    [parsed.claim, prober].into_iter().flatten().find(|it| self.is_conflict(*it))
                {
                    return Err(SteeringError::AddressTaken { ip, device: self.device.clone(), by });
                }
            }
        }
        Ok(())
    }

    async fn run(mut self) {
        let start = Instant::now();
        let mut announcements = ANNOUNCE_REPEATS.into_iter().peekable();
        let mut frame = [0; FRAME_LEN_MAX];
        loop {
            let announce_at = announcements.peek().map(|after| start + *after);
            tokio::select! {
                received = self.socket.receive(&mut frame) => match received {
                    Ok(len) => self.handle_frame(&frame[..len]).await,
                    Err(error) => {
                        tracing::debug!(device = self.device, %error, "cannot receive ARP or ND requests");
                        sleep(RETRY_INTERVAL).await;
                    }
                },
                () = sleep_until(self.query_at) => self.query_all().await,
                () = sleep_until(announce_at.unwrap_or(start)), if announce_at.is_some() => {
                    announcements.next();
                    self.announce_all().await;
                }
            }
        }
    }

    async fn handle_frame(&mut self, frame: &[u8]) {
        let parsed = neighbour::parse_frame(frame);
        if let Some(claim) = parsed.claim.filter(|claim| self.is_conflict(*claim)) {
            self.defend(claim).await;
        }
        if let Some(question) = parsed.request.filter(|request| self.ips.contains(&request.target))
            && question.sender_mac != self.mac
            && (self.entitled)()
            && let Some(answer) = neighbour::build_reply(self.sender_macs(question.target), question)
        {
            let result = self.socket.send(&answer).await;
            self.count(result, |counts| &counts.answered);
        }
    }

    fn sender_macs(&self, ip: IpAddr) -> SenderMacs {
        let advertised = match self.mode {
            Mode::SharedMac => neighbour::shared_mac(ip),
            Mode::Announce | Mode::External | Mode::Own => self.mac,
        };
        SenderMacs { own: self.mac, advertised }
    }

    async fn defend(&mut self, (ip, by): (IpAddr, Mac)) {
        self.counts.conflicts.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        self.counts.claims().record(ip, by, &self.device, now);
        self.query_at = self.query_at.min(now + CONFIRM_INTERVAL);
        if self.defended.is_none_or(|last| now >= last + DEFEND_INTERVAL) {
            self.defended = Some(now);
            tracing::warn!(%ip, device = self.device, ?by, "another host claims the service address");
            self.announce(ip).await;
        }
    }

    /// Asks the link for each address. `handle_frame` treats a reply as a claim.
    async fn query_all(&mut self) {
        self.query_at = self.counts.claims().next_query(Instant::now());
        for ip in &self.ips {
            let Some(query) = neighbour::query(self.mac, &self.own, *ip) else { continue };
            if (self.entitled)() {
                // The reconciler reports a device that is down.
                let _ = self.socket.send(&query).await;
            }
        }
    }

    async fn announce_all(&self) {
        for ip in &self.ips {
            self.announce(*ip).await;
        }
    }

    async fn announce(&self, ip: IpAddr) {
        if !(self.entitled)() {
            return;
        }
        let result = self.socket.send(&neighbour::announcement(self.sender_macs(ip), ip)).await;
        self.count(result, |counts| &counts.announced);
    }

    fn is_conflict(&self, (ip, mac): (IpAddr, Mac)) -> bool {
        mac != self.mac && self.ips.contains(&ip)
    }

    fn count(&self, sent: io::Result<()>, which: fn(&ResponderCounters) -> &AtomicU64) {
        match sent {
            Ok(()) => {
                which(&self.counts).fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => tracing::debug!(device = self.device, %error, "cannot send ARP or ND frame"),
        }
    }
}
