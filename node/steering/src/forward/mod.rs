//! Forwarding in the kernel: at device ingress, a packet of another node's segment gets that node's MAC address as its
//! destination and leaves through the same device. The owner receives it as if the neighbour had sent it there.
//!
//! ```text
//!   outside   ESP to a service address ─ top byte of the SPI ──┐
//!                                                              ├─> segment ─> owner's MAC ─> transmitted
//!   inside    destination ─ longest prefix of an SA ───────────┘
//!   anything else, or a lookup that fails ─> up the stack, where the workers process or relay it
//! ```
//!
//! A takeover or a move changes only the maps from segment to MAC address, in one transaction. Stale entries are safe:
//! a frame is moved and never copied, and a node relays what it receives for a segment that it does not serve.
//!
//! A rewritten frame has no hop limit, so a frame from a member's MAC address is never forwarded again.
//!
//! | file | purpose |
//! |---|---|
//! | `ports` | the devices that take part |
//! | `rules` | the nftables table |
//! | `prefixes` | the segment of each inner prefix |
//! | `senders` | the addresses from which ESP in UDP is forwarded |
//! | `peers` | the probes that prove a node's MAC address |
//! | `keepalive` | the extension of forwarding from another thread |

mod keepalive;
mod peers;
mod ports;
mod prefixes;
mod rules;
mod senders;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipsec::types::{Segment, Spi};
pub use keepalive::Keepalive;
use node_datapath::destinations::Destination;
use node_io::nftables::{Change, Count, Element, Table};
use node_io::packet::{Frames, PacketSocket, TEST_ETHERTYPE};
pub use peers::{PROBE_INTERVAL, Peers, Probe};
pub use ports::{Ingress, PerSide, Port, PortWatch};
use prefixes::Prefixes;
use senders::Senders;

pub use super::neighbour::Mac;

/// The loopback device has this index in every network namespace.
const LOOPBACK: u32 = 1;

/// The other members, as the kernel needs to know them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Neighbours {
    /// The addresses whose frames are never forwarded, and whose probes are answered.
    pub members: BTreeSet<Mac>,
    /// The proven address of each segment's owner. Packets of the other segments go up the stack.
    pub owners: PerSide<BTreeMap<Segment, Mac>>,
}

/// What the table needs of an IKE SA. One without either value is removed.
#[derive(Clone, Debug)]
pub struct Tunnel {
    pub spi: Spi,
    /// The peer's outer address, if it may send ESP in UDP.
    pub sender: Option<IpAddr>,
    pub destinations: Vec<Destination>,
}

/// The nftables table and a copy of its contents. After an error the contents are unknown, and `install` must be called
/// again. The kernel removes the table when this value is dropped or the process ends.
#[derive(Debug)]
pub struct Forwarder {
    table: Table,
    socket: Arc<PacketSocket>,
    tun: String,
    expiry: Duration,
    ports: PerSide<Option<Port>>,
    neighbours: Neighbours,
    prefixes: Prefixes,
    senders: Senders,
    /// The kernel's description of the chains and rules when they were last written.
    description: Vec<Vec<u8>>,
    counted: PerSide<Count>,
}

impl Forwarder {
    /// Opens the sockets, and changes nothing yet. Forwarding ends `expiry` after the last `refresh`.
    pub fn open(tun: &str, expiry: Duration) -> io::Result<Forwarder> {
        Ok(Forwarder {
            table: Table::netdev(rules::TABLE)?,
            socket: Arc::new(PacketSocket::open(0, Frames::TestEthertype)?),
            tun: tun.to_owned(),
            expiry,
            ports: PerSide::default(),
            neighbours: Neighbours::default(),
            prefixes: Prefixes::default(),
            senders: Senders::default(),
            description: Vec::new(),
            counted: PerSide::default(),
        })
    }

    /// Returns the ports of the installed table.
    pub fn ports(&self) -> &PerSide<Option<Port>> {
        &self.ports
    }

    pub fn is_installed(&self) -> bool {
        self.ports.iter().next().is_some()
    }

    /// Replaces the table by one for these ports, without neighbours or SAs.
    pub fn install(&mut self, ports: PerSide<Option<Port>>) -> io::Result<()> {
        self.forget();
        self.table.replace(&rules::table(&ports, &self.tun, self.expiry))?;
        self.ports = ports;
        self.description = self.describe()?;
        Ok(())
    }

    /// Removes the table, if it exists.
    pub fn remove(&mut self) -> io::Result<()> {
        self.forget();
        match self.table.delete() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn forget(&mut self) {
        (self.ports, self.neighbours, self.prefixes, self.senders, self.counted) = Default::default();
    }

    /// Returns false if the kernel has changed the table, as it does when a device is deleted.
    pub fn is_intact(&mut self) -> bool {
        self.describe().is_ok_and(|found| found == self.description)
    }

    fn describe(&mut self) -> io::Result<Vec<Vec<u8>>> {
        let chains: Vec<&str> = self.ports.iter().map(|(side, _)| side.name()).collect();
        self.table.describe(&chains)
    }

    /// Lets the kernel forward for another `expiry`. A rule restarts the timeout when it sees this frame. A netlink
    /// transaction would do the same, but each one writes an audit record and restarts every `nft list` on the host.
    pub fn refresh(&self) -> io::Result<()> {
        send_refresh(&self.socket)
    }

    /// Replaces the members and owners in one transaction, whose size does not depend on the number of SAs.
    pub fn set_neighbours(&mut self, next: Neighbours) -> io::Result<()> {
        let macs =
            |macs: &BTreeSet<Mac>, except| macs.difference(except).copied().map(Element::key).collect();
        let mut changes = vec![
            Change::Take { set: rules::MEMBERS, elements: macs(&self.neighbours.members, &next.members) },
            Change::Put { set: rules::MEMBERS, elements: macs(&next.members, &self.neighbours.members) },
        ];
        for (side, _) in self.ports.iter() {
            let (set, before, after) =
                (rules::owners(side), &self.neighbours.owners[side], &next.owners[side]);
            let (mut removed, mut added) = (Vec::new(), Vec::new());
            for segment in Segment::all().filter(|segment| before.get(segment) != after.get(segment)) {
                let key = rules::segment_key(segment);
                removed.extend(before.get(&segment).map(|_| Element::key(key)));
                added.extend(after.get(&segment).map(|mac| Element::entry(key, *mac)));
            }
            changes.extend([Change::Take { set, elements: removed }, Change::Put { set, elements: added }]);
        }
        self.table.commit(&changes)?;
        self.neighbours = next;
        Ok(())
    }

    /// Replaces these IKE SAs, and writes only the prefixes and addresses that change.
    pub fn set_tunnels(&mut self, tunnels: Vec<Tunnel>) -> io::Result<()> {
        let (mut changes, lengths_before) = (Vec::new(), self.prefixes.network_lengths());
        if self.ports[Ingress::Outside].is_some() {
            changes = rules::sender_changes(&self.senders.set(tunnels.iter().map(|it| (it.spi, it.sender))));
        }
        if self.ports[Ingress::Inside].is_some() {
            let destinations = tunnels.into_iter().map(|it| (it.spi, it.destinations));
            changes.extend(rules::prefix_changes(&self.prefixes.set(destinations)));
        }
        let lengths = self.prefixes.network_lengths();
        if lengths == lengths_before {
            return self.table.commit(&changes);
        }
        changes.extend(rules::prefix_lookups(&lengths));
        self.table.commit(&changes)?;
        self.description = self.describe()?;
        Ok(())
    }

    /// Returns the IKE SAs that are in the table.
    pub fn sas(&self) -> BTreeSet<Spi> {
        self.prefixes.sas().chain(self.senders.sas()).collect()
    }

    /// Returns the packets that the kernel has forwarded on a side since the last call.
    pub fn take_count(&mut self, side: Ingress) -> io::Result<Count> {
        if self.ports[side].is_none() {
            return Ok(Count::default());
        }
        let now = self.table.count(side.name())?;
        let before = std::mem::replace(&mut self.counted[side], now);
        Ok(Count {
            packets: now.packets.saturating_sub(before.packets),
            bytes: now.bytes.saturating_sub(before.bytes),
        })
    }

    /// Sends a probe, unless its side has no port. The other node's kernel returns it to `replies`.
    pub fn send_probe(&self, probe: Probe) -> io::Result<()> {
        let Some(port) = &self.ports[probe.side] else { return Ok(()) };
        self.socket.send_on(port.index, &probe.frame(port))
    }

    /// Returns the socket that receives the frames for `Probe::parse_reply`.
    pub fn replies(&self) -> Arc<PacketSocket> {
        self.socket.clone()
    }
}

/// Returns the content of the table for these ports, with the rules that a network of each family adds.
pub(crate) fn content_with_networks(
    ports: &PerSide<Option<Port>>,
    tun: &str,
    expiry: Duration,
) -> Vec<Change> {
    let mut content = rules::table(ports, tun, expiry);
    if ports[Ingress::Inside].is_some() {
        content.extend(rules::prefix_lookups(
            &[false, true].map(|is_ipv6| prefixes::Length { is_ipv6, bits: 24 }).into(),
        ));
    }
    content
}

fn send_refresh(socket: &PacketSocket) -> io::Result<()> {
    let mut frame = [0; peers::FRAME_LEN_MIN];
    frame[12..14].copy_from_slice(&TEST_ETHERTYPE.to_be_bytes());
    socket.send_on(LOOPBACK, &frame)
}
