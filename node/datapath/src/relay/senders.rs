//! Sends outer packets through the node that has their source address, for networks that filter source addresses.
//!
//! ```text
//!   owner: seal ─> frame ─ link ─> the node of the address: socket ─> peer
//! ```
//!
//! Both nodes need their lease. The owner chooses DF. If the sending kernel refuses a packet with DF, no router reports
//! the path MTU, so the sending node does.

use std::net::{IpAddr, SocketAddr};

use ipsec::datagram::Datagram;
use ipsec::esp::DropReason;
use ipsec::record::Side;
use ipsec::types::{Millis, Segment};
use ipsec::wire::Class;
use node_io::clock::Clock;
use node_io::{Fragmentation, Route};
use raft_state::NodeId;

use super::frame::{HOPS_MAX, Header, RelayPayload, emit_fragmentation, parse_fragmentation};
use super::{PACKET_LEN_MAX, Relay, RelayDrop};
use crate::counters::LocalCounters;
use crate::ports::PortKind;
use crate::tap::Envelope;
use crate::worker_core::{IKE_TOS, WorkerCore};

/// The minimum interval between a worker's reports of refusals. Each costs a search of the IKE SAs of one peer address.
const REFUSAL_INTERVAL_MS: u64 = 10;

/// A socket of another node, and how it is to send a datagram.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemotePort {
    node: NodeId,
    hops: u8,
    pub local: SocketAddr,
    pub carries: PortKind,
    fragmentation: Fragmentation,
}

impl RemotePort {
    pub fn with(self, fragmentation: Fragmentation) -> RemotePort {
        RemotePort { fragmentation, ..self }
    }
}

impl Relay {
    /// Returns the socket for packets from `local`, if another node must send them.
    pub fn remote_port(&self, local: SocketAddr, carries: PortKind) -> Option<RemotePort> {
        let &(_, node) = self.senders.iter().find(|(ip, _)| *ip == local.ip())?;
        Some(RemotePort { node, hops: HOPS_MAX, local, carries, fragmentation: Fragmentation::Allowed })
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
        let epoch = emit_fragmentation(port.fragmentation);
        let header = Header { payload, hops: port.hops, tos, segment: Segment(0), epoch };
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
        now: Millis,
        local: IpAddr,
        carries: PortKind,
        peer: SocketAddr,
        header: &Header,
        datagram: &[u8],
    ) {
        let route = Route { peer, tos: header.tos };
        let fragmentation = parse_fragmentation(header.epoch);
        if let Some(port) = self.relay.remote_port(SocketAddr::new(local, 0), carries) {
            return match header.hops {
                0 | 1 => self.stats.count_relay(RelayDrop::Hops),
                hops => {
                    self.send_through(RemotePort { hops: hops - 1, fragmentation, ..port }, route, datagram)
                }
            };
        }
        let found = self.ports.iter().position(|port| port.carries == carries && port.local.ip() == local);
        let Some(index) = found else { return self.stats.drops.count(DropReason::NoSocket) };
        if self.ports[index].batch.slot(datagram.len()).is_none() {
            self.flush_port(index);
        }
        let batch = &mut self.ports[index].batch;
        let Some(slot) = batch.slot(datagram.len()).filter(|slot| !slot.is_empty()) else {
            return self.stats.count_relay(RelayDrop::BadFrame);
        };
        slot.copy_from_slice(datagram);
        batch.commit_with(route, datagram.len(), fragmentation);
        self.stats.relayed += 1;
        if now.since(self.relay.refusal_reported_at) >= REFUSAL_INTERVAL_MS
            && let Some(mtu) = batch.take_refusal(peer)
        {
            self.report_refusal(now, local, peer, mtu);
        }
    }

    /// Reports this kernel's path MTU to the owners of the IKE SAs between `local` and `peer`.
    #[cold]
    fn report_refusal(&mut self, now: Millis, local: IpAddr, peer: SocketAddr, mtu: usize) {
        self.relay.refusal_reported_at = now;
        let Some(known) = self.relay.known.load_full() else { return };
        for record in known.state.sas().of_peer_address(peer.ip()) {
            if (record.path.local.ip(), record.path.peer) == (local, peer) {
                self.update_path_mtu(record.spi, mtu, now);
            }
        }
    }
}
