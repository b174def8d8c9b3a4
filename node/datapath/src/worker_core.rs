//! The state that a worker's inbound and outbound paths share, and its writes to the outside sockets.

use ipsec::datagram::Datagram;
use ipsec::esp::{DropReason, Table};
use ipsec::record::{Path, Side};
use ipsec::types::{ChildSpi, Millis, Segment};
use ipsec::wire::Class;
use node_io::Route;
use node_io::clock::Clock;

use super::admitted::Admitted;
use super::backlog::Backlog;
use super::counters::LocalCounters;
use super::early::EarlyPackets;
use super::handle::SharedMacSides;
use super::held::{ForwardedLog, HeldPackets};
use super::ports::{self, Port, PortKind};
use super::relay::frame::RelayPayload;
use super::relay::{Relay, RelayDrop};
use super::replies::Replies;
use super::tap::{Envelope, Taps};
use super::trace::Traces;
use super::transit::Transit;
use super::traps::Traps;
use super::waiting::WaitQueues;
use crate::lease::LeaseSnapshot;

/// DSCP CS6, "internetwork control", for IKE (RFC 4594, 3.1).
pub(super) const IKE_TOS: u8 = 0xc0;

/// The worker state that both directions share.
pub(super) struct WorkerCore<C> {
    pub table: Table,
    pub backlog: Backlog,
    pub ports: Vec<Port>,
    pub waiting: WaitQueues<ChildSpi>,
    pub traps: Traps,
    pub taps: Taps,
    pub traces: Traces,
    pub stats: LocalCounters,
    pub replies: Replies,
    pub relay: Relay,
    pub transit: Transit,
    pub held: HeldPackets,
    pub early: EarlyPackets,
    pub watched: ForwardedLog,
    pub shared_mac: SharedMacSides,
    /// The segments whose outer packets the socket filters pass if they come by the shared MAC address.
    pub admitted: Admitted,
    /// The socket filters need updating. Initially true, so that a worker without segments receives nothing.
    pub served_changed: bool,
    pub clock: C,
    /// Nothing is written without a valid lease.
    pub lease: LeaseSnapshot,
}

impl<C: Clock> WorkerCore<C> {
    /// Holds a packet for a segment that is migrating to this node.
    pub fn hold(&mut self, segment: Segment, payload: RelayPayload, tos: u8, packet: &[u8]) {
        if !self.held.hold(segment, payload, tos, packet) {
            self.stats.count_relay(RelayDrop::Held);
        }
    }

    pub(super) fn send_ike(&mut self, now: Millis, datagram: &Datagram) {
        let kind =
            if datagram.local.port() == PortKind::Ike.number() { PortKind::Ike } else { PortKind::NatT };
        if let Some(port) = self.relay.remote_port(datagram.local, kind) {
            return self.send_ike_through(port, now, datagram);
        }
        let Some(index) = ports::for_ike(&self.ports, datagram.local) else {
            return self.stats.drops.count(DropReason::NoSocket);
        };
        let marker: &[u8] = match self.ports[index].carries {
            PortKind::NatT => &ipsec::spec::NON_ESP_MARKER,
            _ => &[],
        };
        let len = marker.len() + datagram.octets.len();
        if self.ports[index].batch.slot(len).is_none() {
            self.flush_port(index);
        }
        let port = &mut self.ports[index];
        let (carries, local, peer) = (port.carries, port.local, datagram.peer);
        let Some(slot) = port.batch.slot(len) else { return self.stats.drops.count(DropReason::TooBig) };
        slot[..marker.len()].copy_from_slice(marker);
        slot[marker.len()..].copy_from_slice(&datagram.octets);
        let envelope = || Envelope { sender: Side::Us, carries, local, peer, tos: IKE_TOS };
        self.taps.offer(now, Class::Ike { at: marker.len() }, slot, envelope);
        port.batch.commit(Route { peer: datagram.peer, tos: IKE_TOS }, len);
    }

    pub(super) fn send_keepalive(&mut self, path: &Path) {
        let keepalive = [ipsec::spec::NAT_KEEPALIVE];
        if let Some(port) = self.relay.remote_port(path.local, PortKind::NatT) {
            return self.send_through(port, Route { peer: path.peer, tos: 0 }, &keepalive);
        }
        let Some(index) = ports::for_esp(&self.ports, path) else {
            return self.stats.drops.count(DropReason::NoSocket);
        };
        if self.ports[index].batch.slot(keepalive.len()).is_none() {
            self.flush_port(index);
        }
        self.ports[index].batch.push(Route { peer: path.peer, tos: 0 }, &keepalive);
    }

    /// Sends the pending batch of every port.
    pub fn flush(&mut self) {
        for index in 0..self.ports.len() {
            self.flush_port(index);
        }
    }

    /// Sends one port's pending batch, or drops it if the lease is not valid now.
    //= CL-18
    pub fn flush_port(&mut self, index: usize) {
        if self.ports[index].batch.is_empty() {
            return;
        }
        let has_lease = self.holds_lease();
        let port = &mut self.ports[index];
        if has_lease {
            port.outside.send(&mut port.batch);
        } else {
            self.stats.drops.add(DropReason::NoLease, port.batch.len() as u64);
            port.batch.clear();
        }
    }

    pub fn holds_lease(&self) -> bool {
        self.lease.holds(self.clock.now())
    }
}
