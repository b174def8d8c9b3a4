//! Sends outer packets through the node that has their source address, for networks that filter source addresses.
//!
//! ```text
//!   owner: seal ─> frame ─ link ─> the node of the address: socket ─> peer
//! ```
//!
//! Both nodes need their lease. The packets leave without DF, because the owner cannot learn that the other node's
//! kernel has refused one.

use std::net::{IpAddr, SocketAddr};

use ipsec::datagram::Datagram;
use ipsec::esp::DropReason;
use ipsec::record::Side;
use ipsec::types::{Epoch, Millis, Segment};
use ipsec::wire::Class;
use node_io::Route;
use node_io::clock::Clock;
use raft_state::NodeId;

use super::frame::{HOPS_MAX, Header, RelayPayload};
use super::{PACKET_LEN_MAX, Relay, RelayDrop};
use crate::counters::LocalCounters;
use crate::ports::PortKind;
use crate::tap::Envelope;
use crate::worker_core::{IKE_TOS, WorkerCore};

/// A socket of another node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemotePort {
    node: NodeId,
    hops: u8,
    pub local: SocketAddr,
    pub carries: PortKind,
}

impl Relay {
    /// Returns the socket for packets from `local`, if another node must send them.
    pub fn remote_port(&self, local: SocketAddr, carries: PortKind) -> Option<RemotePort> {
        let &(_, node) = self.senders.iter().find(|(ip, _)| *ip == local.ip())?;
        Some(RemotePort { node, hops: HOPS_MAX, local, carries })
    }

    /// Queues a complete datagram for `port`, or counts its drop. Calls `has_lease` before it sends a full queue.
    pub fn send_through(
        &mut self,
        port: RemotePort,
        Route { peer, tos }: Route,
        datagram: &[u8],
        stats: &mut LocalCounters,
        has_lease: impl FnOnce() -> bool,
    ) {
        let Some(link) = &mut self.link else { return stats.count_relay(RelayDrop::NoSession) };
        if datagram.len() > PACKET_LEN_MAX {
            return stats.drops.count(DropReason::TooBig);
        }
        if link.is_full() {
            match has_lease() {
                true => link.flush(),
                false => stats.drops.add(DropReason::NoLease, link.discard() as u64),
            }
        }
        let payload = RelayPayload::Outgoing { carries: port.carries, peer, local: port.local.ip() };
        let header = Header { payload, hops: port.hops, tos, segment: Segment(0), epoch: Epoch(0) };
        match link.queue(port.node, &header, datagram) {
            true => stats.relayed += 1,
            false => stats.count_relay(RelayDrop::NoSession),
        }
    }
}

impl<C: Clock> WorkerCore<C> {
    /// Like `Relay::send_through`, with this worker's counters and lease.
    pub fn send_through(&mut self, port: RemotePort, route: Route, datagram: &[u8]) {
        self.relay
            .send_through(port, route, datagram, &mut self.stats, || self.lease.holds(self.clock.now()));
    }

    /// Like `send_through`, for an IKE message without its non-ESP marker.
    pub fn send_ike_through(&mut self, port: RemotePort, now: Millis, datagram: &Datagram) {
        let (RemotePort { local, carries, .. }, peer, tos) = (port, datagram.peer, IKE_TOS);
        let marker: &[u8] = if carries == PortKind::NatT { &ipsec::spec::NON_ESP_MARKER } else { &[] };
        let marked = [marker, &datagram.octets[..]].concat();
        let envelope = || Envelope { sender: Side::Us, carries, local, peer, tos };
        self.taps.offer(now, Class::Ike { at: marker.len() }, &marked, envelope);
        self.send_through(port, Route { peer, tos }, &marked);
    }

    /// Sends a datagram that another node has sealed. After a detour, it goes on to the node that has `local`.
    pub fn send_for_owner(
        &mut self,
        local: IpAddr,
        carries: PortKind,
        route: Route,
        hops: u8,
        datagram: &[u8],
    ) {
        if let Some(port) = self.relay.remote_port(SocketAddr::new(local, 0), carries) {
            return match hops {
                0 | 1 => self.stats.count_relay(RelayDrop::Hops),
                _ => self.send_through(RemotePort { hops: hops - 1, ..port }, route, datagram),
            };
        }
        let found = self.ports.iter().position(|port| port.carries == carries && port.local.ip() == local);
        let Some(index) = found else { return self.stats.drops.count(DropReason::NoSocket) };
        if self.ports[index].batch.slot(datagram.len()).is_none() {
            self.flush_port(index);
        }
        match self.ports[index].batch.push(route, datagram) {
            true => self.stats.relayed += 1,
            false => self.stats.count_relay(RelayDrop::BadFrame),
        }
    }
}
