//! Outbound processing: seals inner packets from the TUN device directly into a send batch, or relays them to the node
//! that serves their SA.
//!
//! ```text
//!   (super-)packet ─ select ─> Child SA ─┬─ fits ───────────────> segments ─> seal ─> slot ─> one run, one send
//!                                        ├─ no sequence number ─> waits for the next block
//!                                        └─ too long ───────────> ICMP to the sender, or fragmented
//! ```
//!
//! The segments of a super-packet have equal sizes and one route, so they are sent in one call (UDP_SEGMENT).

use std::io;

use ipsec::datagram::Datagram;
use ipsec::esp::pmtu::{self, Fragments, TooLong};
use ipsec::esp::{ChildIndex, DropReason, Flow, Sealer, quotes_packet, tunnel};
use ipsec::mutants::Mutant;
use ipsec::policy::snat::is_alias;
use ipsec::record::Side;
use ipsec::types::{ChildSpi, Millis, Segment};
use ipsec::wire::Class;
use node_io::clock::Clock;
use node_io::{Fragmentation, Route, Segments};

use super::counters::LocalCounters;
use super::held::Forwarded;
use super::ports::{self, Port, PortKind};
use super::relay::Relay;
use super::relay::senders::RemotePort;
use super::tap::{Envelope, Taps};
use super::waiting::WaitQueues;
use super::worker::EventLoop;
use super::worker_core::WorkerCore;
use crate::lease::LeaseSnapshot;

/// An inner packet's flow, its segment, and whether every node may have it.
pub(super) type Located = (Flow, Option<Segment>, bool);

impl<C: Clock> EventLoop<C> {
    /// Processes one batch from the TUN device. Returns false if the device was empty.
    pub fn process_outbound(&mut self, now: Millis) -> io::Result<bool> {
        self.inside_intake.receive(now, &mut self.read, |batch| self.inside.receive(batch))?;
        let packets = self.read.len();
        // Without traps, a packet that its destination's only SA does not admit is dropped wherever it is processed.
        let exact = !self.core.traps.is_empty();
        let directory = self.directory.read();
        self.flows.clear();
        self.flows.extend((0..packets).map(|index| {
            let packet = self.read.packet(index);
            let flow = Flow::of(packet).map_err(|_| DropReason::Malformed)?;
            let datagram =
                if flow.is_fragment { self.core.table.fragments().resolve(None, &flow, now) } else { flow };
            let related = || directory.related_segment(packet, &datagram);
            let segment = if directory.is_error_for_mapped_site(&datagram) {
                // Any other SA would carry the quoted addresses untranslated.
                Some(related().ok_or(DropReason::NoPolicy)?)
            } else {
                directory.segment(&datagram, exact).or_else(related)
            };
            let foreign =
                segment.filter(|segment| self.core.shared_mac.inside && !self.core.serves(*segment));
            let seen_by_all = foreign.is_some_and(|segment| {
                directory.may_be_shared(&flow, segment, &self.core.transit.routes, self.inside_emptied_at)
            });
            Ok((flow, segment, seen_by_all))
        }));
        drop(directory);
        let EventLoop { core, read, flows, moderation, inside_intake, .. } = self;
        for (index, found) in flows.iter().enumerate() {
            let (Ok((flow, segment, seen_by_all)), Ok(mut packets)) = (found, read.segments(index)) else {
                core.stats.drops.count(found.err().unwrap_or(DropReason::Malformed));
                continue;
            };
            if let Some(segment) = segment {
                inside_intake.observe(now, *segment);
            }
            if packets.len() == 1 {
                moderation.count_single();
            }
            // `send` drops this node's own IKE and ESP. Behind a NAT, the owner would not recognise their source.
            let is_relayed = |segment: &Segment| !core.serves(*segment) && !core.table.is_own_packet(flow);
            let Some(segment) = segment.filter(is_relayed) else {
                core.send(now, flow, &mut packets);
                continue;
            };
            while let Some(packet) = packets.next() {
                core.pass_on_inner(segment, flow.tos, *seen_by_all, packet);
            }
        }
        Ok(packets > 0)
    }

    /// Writes this iteration's ICMP errors and replies to translated connections to the TUN device. An error counts as a packet
    /// from its tunnel, so it is relayed if another node's kernel tracks the flow.
    pub fn write_replies(&mut self) {
        if self.core.replies.octets.is_empty() {
            return;
        }
        let mut octets = std::mem::take(&mut self.core.replies.octets);
        for (from, error) in self.core.replies.errors.drain(..) {
            if !self.core.transit.defer_if_routed(from, &octets, &error) {
                self.coalescer.push(&octets, error);
            }
        }
        self.core.route_deferred(&octets, &mut self.coalescer);
        let has_lease = self.core.holds_lease();
        let replies = &mut self.core.replies;
        for range in replies.ranges.drain(..) {
            self.coalescer.push(&octets, range);
        }
        if has_lease {
            self.inside.send(&mut octets, &mut self.coalescer);
        } else {
            self.coalescer.clear();
        }
        octets.clear();
        replies.octets = octets;
        replies.in_iteration = 0;
    }
}

impl<C: Clock> WorkerCore<C> {
    /// Sends the packets of one flow.
    pub fn send<P: Packets>(&mut self, now: Millis, flow: &Flow, packets: &mut P) {
        if self.traces.may_consume(flow.destination) {
            self.send_watched(now, flow, packets)
        } else {
            self.send_unwatched(now, flow, packets)
        }
    }

    /// Like `send`, for packets that are no reply to a trace.
    pub(super) fn send_unwatched<P: Packets>(&mut self, now: Millis, flow: &Flow, packets: &mut P) {
        if is_alias(flow.destination) {
            // A reply to a translated connection, which only this node's kernel can match.
            while let Some(packet) = packets.next() {
                self.replies.push(packet);
            }
            return;
        }
        self.install_for_destination(flow.destination, now);
        if flow.is_fragment {
            return self.send_fragment(now, flow, packets);
        }
        let selected = self.table.select(flow);
        if quotes_packet(flow) {
            return self.send_icmp_error(now, selected, flow, packets);
        }
        self.send_selected(now, selected, flow, flow, packets)
    }

    /// Sends the packets on the selected Child SA. Without one, they go to a trap that matches `datagram`, which differs
    /// from `flow` only in the ports of a fragment.
    pub fn send_selected<P: Packets>(
        &mut self,
        now: Millis,
        selected: Result<ChildIndex, DropReason>,
        flow: &Flow,
        datagram: &Flow,
        packets: &mut P,
    ) {
        if let Err(reason) = selected.and_then(|index| self.try_send(now, index, flow, packets)) {
            if reason == DropReason::NoPolicy && self.trap(now, datagram, packets) {
                return;
            }
            self.stats.drops.add(reason, packets.remaining() as u64);
            if Mutant::InClear.is_injected()
                && let Some(packet) = packets.next()
            {
                let to = std::net::SocketAddr::new(flow.destination, 0);
                self.send_ike(now, &Datagram::new(self.ports[0].local, to, packet.to_vec()));
            }
        }
    }

    /// Like `send`, for one packet that is not parsed yet.
    pub fn send_single(&mut self, now: Millis, packet: &[u8], is_relayed: bool) {
        match Flow::of(packet) {
            Ok(flow) => self.send(now, &flow, &mut SinglePacket { packet: Some(packet), is_relayed }),
            Err(_) => self.stats.drops.count(DropReason::Malformed),
        }
    }

    /// Sends the packets that waited for sequence numbers of `child`.
    pub fn resume(&mut self, child: ChildSpi, now: Millis) {
        if !self.waiting.contains(child) {
            return;
        }
        for packet in self.waiting.take(child) {
            self.send_single(now, &packet, false);
        }
    }

    /// Seals and queues the packets. On error, the caller counts the remaining packets as dropped.
    fn try_send<P: Packets>(
        &mut self,
        now: Millis,
        index: ChildIndex,
        flow: &Flow,
        packets: &mut P,
    ) -> Result<(), DropReason> {
        let mut sealer = self.table.sealer(index, now)?;
        let child = sealer.child().spi_in();
        let carries = if sealer.path().encapsulates() { PortKind::NatT } else { PortKind::Esp };
        let remote = self.relay.remote_port(sealer.path().local, carries);
        let port_index =
            ports::for_esp(&self.ports, sealer.path()).or(remote.map(|_| 0)).ok_or(DropReason::NoSocket)?;
        if let Some(mtu) = self.ports[port_index].batch.take_refusal(sealer.path().peer) {
            sealer.lower_path_mtu(mtu);
        }
        let mut sender = FlowSender {
            port: &mut self.ports[port_index],
            remote: remote.map(|port| (port, &mut self.relay)),
            route: Route { peer: sealer.path().peer, tos: tunnel::outer_tos(flow.tos) },
            inner_df: flow.dont_fragment,
            stats: &mut self.stats,
            taps: &mut self.taps,
            now,
            clock: &self.clock,
            lease: &self.lease,
            forwarded: self.watched.get_mut(child.segment()),
        };
        let mtu = sealer.child().inner_mtu();
        let mut must_fragment = false;
        if packets.longest() > mtu {
            match pmtu::too_long(flow, packets.longest()) {
                TooLong::SendIcmp => {
                    if let Some(packet) = packets.next() {
                        self.replies.too_big(now, (child.segment(), sender.route.peer), packet, flow, mtu);
                        sender.stats.drops.count(DropReason::TooBig);
                    }
                    return Err(DropReason::TooBig);
                }
                TooLong::Fragment => must_fragment = true,
                TooLong::FragmentOuter => {}
            }
        }
        let mut parked = self.waiting.contains(child);
        while let Some(packet) = packets.next() {
            let outcome = if parked {
                Err(DropReason::Block)
            } else if must_fragment {
                sender.seal_fragments(&mut sealer, packet, mtu)
            } else {
                sender.seal(&mut sealer, packet)
            };
            match outcome {
                Ok(()) => sender.record_forwarded(packet),
                Err(DropReason::Block) => {
                    parked = true;
                    sender.park(&mut self.waiting, child, now, packet);
                }
                Err(reason) => sender.stats.drops.count(reason),
            }
        }
        Ok(())
    }
}

/// A lending iterator over the packets of one flow.
pub(super) trait Packets {
    fn next(&mut self) -> Option<&[u8]>;
    fn longest(&self) -> usize;
    /// Returns the number of remaining packets.
    fn remaining(&self) -> usize;
    /// Returns whether another node relayed the packets to this one.
    fn is_relayed(&self) -> bool {
        false
    }
}

impl Packets for Segments<'_> {
    fn next(&mut self) -> Option<&[u8]> {
        Segments::next(self).map(|segment| &*segment)
    }

    fn longest(&self) -> usize {
        Segments::longest(self)
    }

    fn remaining(&self) -> usize {
        self.len()
    }
}

pub(super) struct SinglePacket<'a> {
    pub packet: Option<&'a [u8]>,
    /// The packet was relayed from another node.
    pub is_relayed: bool,
}

impl Packets for SinglePacket<'_> {
    fn next(&mut self) -> Option<&[u8]> {
        self.packet.take()
    }

    fn longest(&self) -> usize {
        self.packet.map_or(0, <[u8]>::len)
    }

    fn remaining(&self) -> usize {
        usize::from(self.packet.is_some())
    }

    fn is_relayed(&self) -> bool {
        self.is_relayed
    }
}

/// The output port and route for the packets of one flow.
struct FlowSender<'a, C> {
    port: &'a mut Port,
    /// Set if another node sends the packets. `port` then only supplies a buffer.
    remote: Option<(RemotePort, &'a mut Relay)>,
    route: Route,
    /// The DF bit of the inner packets.
    inner_df: bool,
    stats: &'a mut LocalCounters,
    taps: &'a mut Taps,
    now: Millis,
    clock: &'a C,
    lease: &'a LeaseSnapshot,
    /// The record of forwarded packets, if the segment is about to migrate.
    forwarded: Option<&'a mut Forwarded>,
}

impl<C: Clock> FlowSender<'_, C> {
    fn seal(&mut self, sealer: &mut Sealer<'_>, packet: &[u8]) -> Result<(), DropReason> {
        let room = sealer.sealed_len(packet.len());
        if self.port.batch.slot(room).is_none() {
            self.flush();
        }
        let Route { peer, tos } = self.route;
        let (carries, local) = match &self.remote {
            Some((port, _)) => (port.carries, port.local),
            None => (self.port.carries, self.port.local),
        };
        let slot = self.port.batch.slot(room).ok_or(DropReason::TooBig)?;
        let len = sealer.seal(packet, slot)?;
        let envelope = || Envelope { sender: Side::Us, carries, local, peer, tos };
        self.taps.offer(self.now, Class::Esp { spi: sealer.child().spi_in() }, &slot[..len], envelope);
        let fragmentation = if sealer.child().exceeds_reported_mtu(packet.len()) {
            Fragmentation::Required
        } else if sealer.outer_df(len, packet.len(), self.inner_df) {
            Fragmentation::Forbidden
        } else {
            Fragmentation::Allowed
        };
        if let Some((port, relay)) = &mut self.remote {
            relay.send_through(port.with(fragmentation), self.route, &slot[..len], self.stats, || {
                self.lease.holds(self.clock.now())
            });
        } else {
            self.port.batch.commit_with(self.route, len, fragmentation);
        }
        self.stats.packets_out += 1;
        self.stats.octets_out += packet.len() as u64;
        self.stats.traffic.count(sealer.child().spi_in().segment(), packet.len());
        Ok(())
    }

    /// Fragments an oversized packet and seals the fragments. If the packet is parked midway, its first fragments are sent twice.
    //= ES-20
    #[cold]
    fn seal_fragments(
        &mut self,
        sealer: &mut Sealer<'_>,
        packet: &[u8],
        mtu: usize,
    ) -> Result<(), DropReason> {
        let mut fragment = [0; 2_048];
        let mut fragments = Fragments::new(packet, mtu.min(fragment.len())).ok_or(DropReason::TooBig)?;
        while let Some(len) = fragments.next_into(&mut fragment) {
            self.seal(sealer, &fragment[..len])?;
        }
        Ok(())
    }

    fn record_forwarded(&mut self, packet: &[u8]) {
        if let Some(forwarded) = &mut self.forwarded {
            forwarded.record(packet);
        }
    }

    fn park(&mut self, waiting: &mut WaitQueues<ChildSpi>, child: ChildSpi, now: Millis, packet: &[u8]) {
        if waiting.push(child, now, packet) {
            self.stats.block_waits += 1;
        } else {
            self.stats.drops.count(DropReason::Block);
        }
    }

    fn flush(&mut self) {
        if self.lease.holds(self.clock.now()) {
            self.port.outside.send(&mut self.port.batch);
        } else {
            self.stats.drops.add(DropReason::NoLease, self.port.batch.len() as u64);
            self.port.batch.clear();
        }
    }
}
