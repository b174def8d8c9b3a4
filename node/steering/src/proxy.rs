//! Proxy ARP and ND (RFC 1027; RFC 4861, 7.2.8) for leased addresses that lie in a subnet of the inside device. Hosts on
//! that link resolve such an address themselves, instead of sending to a router.
//!
//! | inside | the answer comes from | and names | when the tunnel moves |
//! |---|---|---|---|
//! | `shared-mac`, with a service address of the family | every node | the shared MAC address | nothing changes |
//! | otherwise | the tunnel's owner | its own MAC address | the new owner announces the address |
//!
//! An address that no client holds gets no answer. A node without a lease neither answers nor announces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;
use std::{fmt, future, io};

use ipsec::types::Segment;
use node_io::packet::{FRAME_LEN_MAX, Frames, PacketSocket};
use socket2::{Domain, Socket, Type};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::neighbour::{self, SenderMacs};
use super::responder::{ANNOUNCE_REPEATS, RETRY_INTERVAL};
use super::{Device, Entitled, Mode, Side};

/// At most `BURST_MAX` announcements are sent per `BURST_INTERVAL`, because switches limit the rate of broadcasts.
const BURST_MAX: usize = 64;
const BURST_INTERVAL: Duration = Duration::from_millis(10);

/// Multicast groups per socket. `net.core.optmem_max` limits them to about 350 at its lowest default.
const GROUPS_PER_SOCKET: usize = 256;

/// The leased addresses on the inside link, and the sockets that answer for them.
pub struct NeighbourProxy {
    inside: Side,
    devices: watch::Receiver<Vec<Device>>,
    entitled: Entitled,
    /// `None` while the inside device is missing or down.
    device: Option<Device>,
    /// For IPv4 and IPv6. Each is opened at the first such lease, so a node with routed pools has none.
    sockets: [Option<PacketSocket>; 2],
    groups: Groups,
    leased: BTreeMap<IpAddr, Segment>,
    owned: BTreeSet<Segment>,
    /// The pending announcements: the time at which each is due, the number sent before it, and the address.
    announcements: BTreeSet<(Instant, usize, IpAddr)>,
    next_burst: Instant,
}

impl NeighbourProxy {
    pub(super) fn new(
        inside: Side,
        devices: watch::Receiver<Vec<Device>>,
        entitled: Entitled,
    ) -> NeighbourProxy {
        NeighbourProxy {
            inside,
            devices,
            entitled,
            device: None,
            sockets: [None, None],
            groups: Groups::default(),
            leased: BTreeMap::new(),
            owned: BTreeSet::new(),
            announcements: BTreeSet::new(),
            next_burst: Instant::now(),
        }
    }

    /// Forgets all leases, and switches to the inside device that the reconciler has last found.
    pub fn reset(&mut self) {
        *self = NeighbourProxy::new(self.inside.clone(), self.devices.clone(), self.entitled.clone());
        self.device = self.find_device();
    }

    /// Returns whether hosts on the inside link resolve `ip` themselves.
    pub fn is_on_link(&self, ip: IpAddr) -> bool {
        self.device.iter().flat_map(|device| &device.subnets).any(|subnet| subnet.contains(ip))
    }

    /// Sets the segment of the IKE SA that holds an address on the link. `None` ends the answers for it.
    pub fn set_lease(&mut self, ip: IpAddr, segment: Option<Segment>) -> io::Result<()> {
        let Some(link) = self.device.as_ref().map(|device| device.link.index) else { return Ok(()) };
        let before = match segment {
            Some(segment) => self.leased.insert(ip, segment),
            None => self.leased.remove(&ip),
        };
        let socket = &mut self.sockets[usize::from(ip.is_ipv6())];
        if socket.is_none() && segment.is_some() {
            let frames = if ip.is_ipv6() { Frames::Neighbour } else { Frames::Arp };
            *socket = Some(PacketSocket::open(link, frames)?);
        }
        match (ip, before, segment) {
            (IpAddr::V6(ip), None, Some(_)) => self.groups.join(link, neighbour::solicited_node(ip))?,
            (IpAddr::V6(ip), Some(_), None) => self.groups.leave(link, neighbour::solicited_node(ip))?,
            _ => {}
        }
        let is_owned = |segment: Option<Segment>| segment.is_some_and(|it| self.owned.contains(&it));
        if is_owned(segment) && !is_owned(before) {
            self.announcements.insert((Instant::now(), 0, ip));
        }
        Ok(())
    }

    /// Sets the segments that this node serves, and announces the addresses that now resolve to it.
    pub fn set_owned(&mut self, owned: BTreeSet<Segment>) {
        let gained = &owned - &self.owned;
        self.owned = owned;
        if gained.is_empty() {
            return;
        }
        let now = Instant::now();
        for (&ip, segment) in &self.leased {
            if gained.contains(segment) && self.shared_mac(ip).is_none() {
                self.announcements.insert((now, 0, ip));
            }
        }
    }

    /// Answers and announces until the inside device changes. The caller must then `reset` the proxy and set all leases
    /// again. Cancellation loses nothing.
    pub async fn serve(&mut self) {
        loop {
            let due = self.announcements.first().map(|(at, ..)| self.next_burst.max(*at));
            tokio::select! {
                frame = receive(&self.sockets[0]) => self.answer(&frame),
                frame = receive(&self.sockets[1]) => self.answer(&frame),
                () = sleep_until(due.unwrap_or(self.next_burst)), if due.is_some() => self.announce_due(),
                Ok(()) = self.devices.changed() => {
                    if self.find_device() != self.device || !self.sockets.iter().flatten().all(PacketSocket::is_bound) {
                        return;
                    }
                }
            }
        }
    }

    fn find_device(&self) -> Option<Device> {
        let is_inside = |it: &&Device| it.link.name == self.inside.device && it.mode == self.inside.mode;
        self.devices.borrow().iter().find(is_inside).filter(|device| device.link.mac.is_some()).cloned()
    }

    fn shared_mac(&self, ip: IpAddr) -> Option<neighbour::Mac> {
        let service = self.inside.addresses.iter().find(|service| service.ip.is_ipv6() == ip.is_ipv6())?;
        (self.inside.mode == Mode::SharedMac).then(|| neighbour::shared_mac(service.ip))
    }

    /// Returns the addresses with which this node answers for `ip`, or `None` if it does not answer.
    fn sender_macs(&self, ip: IpAddr) -> Option<SenderMacs> {
        let (segment, own) = (self.leased.get(&ip)?, self.device.as_ref()?.link.mac?);
        let advertised = self.shared_mac(ip).or(self.owned.contains(segment).then_some(own))?;
        Some(SenderMacs { own, advertised })
    }

    fn answer(&self, frame: &[u8]) {
        if let Some(request) = neighbour::parse_frame(frame).request
            && let Some(macs) = self.sender_macs(request.target)
            && (self.entitled)()
            && let Some(reply) = neighbour::build_reply(macs, request)
        {
            self.send(request.target, &reply);
        }
    }

    /// Sends one burst. Without a lease the announcements wait, so that neighbours do not keep the previous owner.
    fn announce_due(&mut self) {
        let now = Instant::now();
        self.next_burst = now + BURST_INTERVAL;
        if !(self.entitled)() {
            return;
        }
        for _ in 0..BURST_MAX {
            let Some(&(at, sent, ip)) = self.announcements.first().filter(|(at, ..)| *at <= now) else {
                break;
            };
            self.announcements.remove(&(at, sent, ip));
            let Some(macs) = self.sender_macs(ip) else { continue };
            self.send(ip, &neighbour::announcement(macs, ip));
            if let Some(delay) = ANNOUNCE_REPEATS.get(sent) {
                self.announcements.insert((now + *delay, sent + 1, ip));
            }
        }
    }

    /// A frame that cannot be sent is not kept: requests and announcements are repeated.
    fn send(&self, ip: IpAddr, frame: &[u8]) {
        if let (Some(device), Some(socket)) = (&self.device, &self.sockets[usize::from(ip.is_ipv6())])
            && let Err(error) = socket.send_on(device.link.index, frame)
        {
            tracing::debug!(device = device.link.name, %error, "cannot send ARP or ND frame");
        }
    }
}

impl fmt::Debug for NeighbourProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NeighbourProxy({})", self.inside.device)
    }
}

/// Waits for a frame. Never returns without a socket.
async fn receive(socket: &Option<PacketSocket>) -> Vec<u8> {
    let Some(socket) = socket else { return future::pending().await };
    let mut frame = [0; FRAME_LEN_MAX];
    loop {
        match socket.receive(&mut frame).await {
            Ok(len) => return frame[..len].to_vec(),
            // The device is down or deleted, which the reconciler reports.
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Memberships in solicited-node groups, without which neither the device nor a snooping switch passes solicitations.
#[derive(Default)]
struct Groups {
    /// Each socket with the number of its memberships.
    sockets: Vec<(Socket, usize)>,
    /// By group: the index of its socket, and the number of leased addresses that map to it.
    joined: BTreeMap<Ipv6Addr, (usize, usize)>,
}

impl Groups {
    fn join(&mut self, link: u32, group: Ipv6Addr) -> io::Result<()> {
        if let Some((_, addresses)) = self.joined.get_mut(&group) {
            *addresses += 1;
            return Ok(());
        }
        let free = self.sockets.iter().position(|(_, groups)| *groups < GROUPS_PER_SOCKET);
        let index = free.unwrap_or(self.sockets.len());
        if free.is_none() {
            self.sockets.push((Socket::new(Domain::IPV6, Type::DGRAM, None)?, 0));
        }
        let (socket, groups) = &mut self.sockets[index];
        socket.join_multicast_v6(&group, link)?;
        *groups += 1;
        self.joined.insert(group, (index, 1));
        Ok(())
    }

    fn leave(&mut self, link: u32, group: Ipv6Addr) -> io::Result<()> {
        let Some((index, addresses)) = self.joined.remove(&group) else { return Ok(()) };
        if addresses > 1 {
            self.joined.insert(group, (index, addresses - 1));
            return Ok(());
        }
        let (socket, groups) = &mut self.sockets[index];
        *groups -= 1;
        socket.leave_multicast_v6(&group, link)
    }
}
