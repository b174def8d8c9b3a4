//! Processes frames from other nodes and workers. Outer packets are handled like those from the local sockets, and
//! inner packets like those from the local TUN device.

use std::io;

use ipsec::esp::{Arrival, DropReason, Flow, Origin};
use ipsec::record::Side;
use ipsec::types::Millis;
use ipsec::wire::Class;
use node_io::clock::Clock;

use super::frame::{HANDED_OFF, Header, RelayPayload};
use super::inlet::Frames;
use super::{RelayDrop, frame};
use crate::ports::PortKind;
use crate::tap::Envelope;
use crate::worker::EventLoop;
use crate::{inbound, ports};

impl<C: Clock> EventLoop<C> {
    /// Processes one batch of frames from the link. Returns false if it was empty.
    pub fn process_link(&mut self, now: Millis) -> io::Result<bool> {
        let Some(link) = &mut self.core.relay.link else { return Ok(false) };
        let mut frames = std::mem::take(&mut self.frames);
        let received = link.receive(&mut self.received, &mut frames)?;
        self.process_frames(now, &mut frames);
        frames.clear();
        self.frames = frames;
        Ok(received)
    }

    /// Processes one batch of the frames that the mesh thread and other workers have queued. Without `takes_new`, it
    /// comes only from those that were read ahead.
    pub fn process_inlet(&mut self, now: Millis, takes_new: bool) -> io::Result<()> {
        let mut frames = std::mem::take(&mut self.frames);
        self.inlet_intake.receive(now, &mut frames, |frames| {
            if takes_new && let Some(taken) = self.outlet.take() {
                self.outlet.recycle(std::mem::replace(frames, taken));
            }
            Ok(frames.ranges.len())
        })?;
        self.process_frames(now, &mut frames);
        frames.clear();
        self.frames = frames;
        Ok(())
    }

    /// Processes released held and early packets. Must run before newer packets are read, to preserve order.
    pub fn process_released(&mut self, now: Millis) {
        let held = self.core.held.take_released();
        for mut frames in held.into_iter().chain(self.core.early.take_released()) {
            self.process_frames(now, &mut frames);
        }
    }

    fn process_frames(&mut self, now: Millis, frames: &mut Frames) {
        self.arrivals.clear();
        let mut pending: Option<Origin> = None;
        for index in 0..frames.ranges.len() {
            let Some((origin, arrival)) = self.process_frame(now, frames, index) else { continue };
            if let Some(before) = pending.replace(origin).filter(|before| *before != origin) {
                self.open(now, before, &mut frames.octets);
                self.arrivals.clear();
            }
            self.arrivals.push(arrival);
        }
        if let Some(origin) = pending {
            self.open(now, origin, &mut frames.octets);
        }
        inbound::write(&mut self.core, &mut *self.inside, &mut self.coalescer, &mut frames.octets);
    }

    /// Processes one frame. An ESP packet is returned for the caller to open in a batch, and a decrypted one is left in
    /// the coalescer.
    fn process_frame(&mut self, now: Millis, frames: &Frames, index: usize) -> Option<(Origin, Arrival)> {
        let core = &mut self.core;
        let range = frames.ranges[index].clone();
        let Some(header) = Header::parse(&frames.octets[range.clone()]) else {
            core.stats.count_relay(RelayDrop::BadFrame);
            return None;
        };
        let range = range.start + header.emitted_len()..range.end;
        let packet = &frames.octets[range.clone()];
        let handed_off = header.hops == HANDED_OFF;
        match core.table.served(header.segment) {
            // Any worker can send it.
            _ if matches!(header.payload, RelayPayload::Outgoing { .. }) => {}
            // The sending node has a different number of workers.
            None if core.relay.is_other_workers(header.segment) => {
                core.relay.workers.push(&frames.octets[frames.ranges[index].clone()]);
                return None;
            }
            // An outer packet is handed off because it was part of an aggregate, which the owner may have filtered out.
            None if handed_off => {
                let seen_by_all = core.shared_mac.inside && header.payload == RelayPayload::Inner;
                core.pass_on(header.segment, header.payload, header.tos, seen_by_all, packet);
                return None;
            }
            None if core.held.is_open(header.segment) => {
                if !core.held.hold_frame(&header, &frames.octets[frames.ranges[index].clone()]) {
                    core.stats.count_relay(RelayDrop::Held);
                }
                return None;
            }
            None => {
                core.relay_frame(header, packet);
                return None;
            }
            // The segment has a newer owner that this node's log does not show yet.
            Some(epoch) if epoch < header.epoch => {
                core.stats.count_relay(RelayDrop::Ahead);
                return None;
            }
            Some(_) => {}
        }
        let (carries, peer, local) = match header.payload {
            RelayPayload::Outer { carries, peer, local } => (carries, peer, local),
            RelayPayload::Outgoing { carries, peer, local } => {
                core.send_for_owner(now, local, carries, peer, &header, packet);
                return None;
            }
            RelayPayload::Inner => {
                core.send_single(now, packet, !handed_off);
                return None;
            }
            RelayPayload::Decrypted => {
                match Flow::of(packet) {
                    Ok(_) => self.coalescer.push(&frames.octets, range),
                    Err(_) => core.stats.count_relay(RelayDrop::BadFrame),
                }
                return None;
            }
            RelayPayload::PathMtu => {
                match frame::parse_path_mtu(packet) {
                    Some((ike, octets)) => core.table.lower_path_mtu(ike, octets, now),
                    None => core.stats.count_relay(RelayDrop::BadFrame),
                }
                return None;
            }
        };
        let remote = || Some(core.relay.remote_port((local, carries.number()).into(), carries)?.local);
        let Some(local) = ports::find(&core.ports, local, carries).map(|port| port.local).or_else(remote)
        else {
            core.stats.drops.count(DropReason::NoSocket);
            return None;
        };
        let class = ports::classify(carries, packet);
        if let Class::Esp { spi } = class
            && core.early.is_expected(spi)
        {
            core.buffer_early(spi, now, header.payload, header.tos, packet);
            return None;
        }
        let envelope = || Envelope { sender: Side::Peer, carries, local, peer, tos: header.tos };
        core.taps.offer(now, class, packet, envelope);
        match class {
            Class::Esp { .. } => {
                let origin = Origin { local, udp: carries == PortKind::NatT };
                Some((origin, Arrival { range, peer, tos: header.tos }))
            }
            class => {
                self.inbox.accept(class, local, peer, packet, &mut core.stats);
                None
            }
        }
    }
}
