//! Inbound processing: opens ESP into the TUN device, passes IKE to the control side, and relays packets of other
//! nodes' segments.
//!
//! An IKE flood must not starve ESP, and a flood of new initiators must not starve existing IKE SAs. Messages with a
//! responder SPI therefore go first, and initial requests get a small share of each loop iteration and of the queue.
//! The excess is dropped and counted; legitimate initiators retransmit.

use std::io;
use std::net::SocketAddr;

use ipsec::datagram::Datagram;
use ipsec::esp::{Arrival, DropReason, Origin};
use ipsec::ike;
use ipsec::record::Side;
use ipsec::types::{Millis, Segment};
use ipsec::wire::Class;
use node_io::clock::Clock;
use node_io::{Coalescer, Inside};
use tokio::sync::mpsc;

use super::counters::LocalCounters;
use super::intake::Outer;
use super::message::WorkerReport;
use super::ports::{self, PortKind};
use super::relay::frame::RelayPayload;
use super::tap::Envelope;
use super::worker::EventLoop;
use super::worker_core::WorkerCore;

/// Maximum messages of existing IKE SAs reported per loop iteration.
const KNOWN_PER_ITERATION: usize = 128;

/// Maximum initial requests reported per loop iteration.
const INITIAL_PER_ITERATION: usize = 32;

/// The IKE messages received in one loop iteration.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    known: Vec<Datagram>,
    initial: Vec<Datagram>,
}

impl<C: Clock> EventLoop<C> {
    /// Processes one batch from the socket at `index`. Returns false if the socket was empty.
    pub fn process_inbound(&mut self, index: usize, now: Millis) -> io::Result<bool> {
        let core = &mut self.core;
        let port = &mut core.ports[index];
        let mut batch = Outer(&mut self.received, port.carries);
        port.intake.receive(now, &mut batch, |batch| port.outside.receive(batch.0))?;
        if self.received.is_empty() {
            return Ok(false);
        }
        let (local, carries) = (port.local, port.carries);
        let (datagrams, arena) = self.received.parts();
        self.arrivals.clear();
        for datagram in datagrams {
            let octets = &arena[datagram.range()];
            let class = ports::classify(carries, octets);
            if let Class::Esp { spi } = class {
                core.ports[index].intake.observe(now, spi.segment());
                if !datagram.aggregated {
                    self.moderation.count_single();
                }
            }
            let (peer, tos) = (datagram.peer, datagram.tos);
            let payload = || RelayPayload::Outer { carries, peer, local: local.ip() };
            let segment = match class {
                Class::Esp { spi } => Some(spi.segment()),
                Class::Ike { at } if core.relay.keeps(&octets[at..]) => None,
                Class::Ike { at } => ike::segment_of(datagram.peer, &octets[at..]),
                Class::Keepalive | Class::Drop(_) => None,
            };
            if let Some(segment) = segment.filter(|segment| !core.serves(*segment)) {
                // The socket filter checks only the first packet of an aggregate, so the owner may not have received
                // the others.
                let seen_by_all =
                    core.shared_mac.outside && !datagram.aggregated && core.admitted.contains(segment, now);
                core.pass_on(segment, payload(), tos, seen_by_all, octets);
                continue;
            }
            if let Class::Esp { spi } = class
                && core.early.is_expected(spi)
            {
                core.buffer_early(spi, now, payload(), tos, octets);
                continue;
            }
            let envelope = || Envelope { sender: Side::Peer, carries, local, peer, tos };
            core.taps.offer(now, class, octets, envelope);
            match class {
                Class::Esp { .. } => self.arrivals.push(Arrival { range: datagram.range(), peer, tos }),
                class => self.inbox.accept(class, local, peer, octets, &mut core.stats),
            }
        }
        self.open_received(now, Origin { local, udp: carries == PortKind::NatT });
        Ok(true)
    }

    fn open_received(&mut self, now: Millis, origin: Origin) {
        let EventLoop { core, inside, received, arrivals, coalescer, .. } = self;
        open(core, &mut **inside, coalescer, now, origin, received.arena(), arrivals);
    }

    /// Opens the pending arrivals in `arena` and writes the inner packets to the TUN device.
    pub fn open(&mut self, now: Millis, origin: Origin, arena: &mut [u8]) {
        let EventLoop { core, inside, arrivals, coalescer, .. } = self;
        open(core, &mut **inside, coalescer, now, origin, arena, arrivals);
    }
}

fn open<C: Clock>(
    core: &mut WorkerCore<C>,
    inside: &mut dyn Inside,
    coalescer: &mut Coalescer,
    now: Millis,
    origin: Origin,
    arena: &mut [u8],
    arrivals: &[Arrival],
) {
    if arrivals.is_empty() {
        return;
    }
    core.install_for_arrivals(arena, arrivals, now);
    let WorkerCore { stats, transit, traces, .. } = core;
    let mut unopened = arrivals.iter();
    core.table.open(now, origin, arena, arrivals, &mut |arena, inner| {
        // Packets are opened in order and in place, and the first byte of an ESP packet is its segment.
        let arrival = unopened.find(|arrival| arrival.range.contains(&inner.start));
        let segment = Segment(arrival.map_or(0, |arrival| arena[arrival.range.start]));
        stats.count_opened(segment, inner.len());
        if !traces.consumes(&arena[inner.clone()]) && !transit.defer(now, segment, arena, &inner) {
            coalescer.push(arena, inner);
        }
    });
    core.route_deferred(arena, coalescer);
    write(core, inside, coalescer, arena);
    for (segment, mut fragment) in core.table.take_released() {
        let whole = 0..fragment.len();
        core.stats.count_opened(segment, fragment.len());
        if !core.transit.defer(now, segment, &fragment, &whole) {
            coalescer.push(&fragment, whole);
        }
        core.route_deferred(&fragment, coalescer);
        write(core, inside, coalescer, &mut fragment);
    }
}

/// Writes the coalescer's packets, which are in `arena`, to the TUN device.
pub(super) fn write<C: Clock>(
    core: &mut WorkerCore<C>,
    inside: &mut dyn Inside,
    coalescer: &mut Coalescer,
    arena: &mut [u8],
) {
    if coalescer.is_empty() {
        return;
    }
    // Check the lease immediately before writing.
    if core.holds_lease() {
        inside.send(arena, coalescer);
    } else {
        core.stats.drops.add(DropReason::NoLease, coalescer.len() as u64);
        coalescer.clear();
    }
}

impl Inbox {
    /// Queues an IKE message, or counts the drop of any other non-ESP datagram.
    pub fn accept(
        &mut self,
        class: Class,
        local: SocketAddr,
        peer: SocketAddr,
        octets: &[u8],
        stats: &mut LocalCounters,
    ) {
        match class {
            Class::Ike { at } => {
                if !self.push(local, peer, &octets[at..]) {
                    stats.drops.count(DropReason::IkeOverload);
                }
            }
            //= CL-36
            Class::Keepalive => stats.drops.count(DropReason::Keepalive),
            Class::Drop(reason) => stats.count_wire(reason),
            Class::Esp { .. } => {}
        }
    }

    /// Copies an IKE message, starting at its header. Returns false if this iteration's limit for its kind is reached.
    fn push(&mut self, local: SocketAddr, peer: SocketAddr, octets: &[u8]) -> bool {
        let is_initial = octets.get(8..16).is_none_or(|spi_r| spi_r == [0; 8]);
        let (list, limit) = if is_initial {
            (&mut self.initial, INITIAL_PER_ITERATION)
        } else {
            (&mut self.known, KNOWN_PER_ITERATION)
        };
        let fits = list.len() < limit;
        if fits {
            list.push(Datagram::new(local, peer, octets.to_vec()));
        }
        fits
    }

    /// Takes the messages that the report queue has room for. Initial requests leave half of the queue free for other
    /// messages, and all IKE messages leave an eighth free for events.
    pub fn take(
        &mut self,
        reports: &mpsc::Sender<WorkerReport>,
        stats: &mut LocalCounters,
    ) -> Option<Vec<Datagram>> {
        if self.known.is_empty() && self.initial.is_empty() {
            return None;
        }
        let (room, limit) = (reports.capacity(), reports.max_capacity());
        let mut drop_all = |list: &mut Vec<Datagram>| {
            stats.drops.add(DropReason::IkeOverload, list.len() as u64);
            list.clear();
        };
        if room < limit / 2 {
            drop_all(&mut self.initial);
        }
        if room < limit / 8 {
            drop_all(&mut self.known);
        }
        let mut batch = std::mem::take(&mut self.known);
        batch.append(&mut self.initial);
        (!batch.is_empty()).then_some(batch)
    }
}
