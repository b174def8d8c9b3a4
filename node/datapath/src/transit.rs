//! Makes both directions of a flow between two tunnels cross one node's kernel, so that its connection tracking and NAT
//! see the whole flow.
//!
//! ```text
//!   client's owner                          site's owner
//!   ESP ─> open ── relayed, decrypted ────> TUN ─> kernel ─> TUN ─> seal ─> ESP
//!   ESP <─ seal <── relayed ─────────────── TUN <─ kernel <─ TUN <─ open <─ ESP
//! ```
//!
//! A packet is relayed once, as it would be after the first node's kernel. `Index::tracking_segment` chooses the node.
//! Other packets cost one search in `TunnelRoutes`, and take no lock.
//!
//! A peer with redundant tunnels may answer through another than the one that this cluster sends into. Such flows do
//! cross two kernels. A sample of each segment's packets detects them, for the health code `asymmetric-routing`.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use ipsec::esp::Flow;
use ipsec::types::{Millis, Segment};
use node_io::Coalescer;
use node_io::clock::Clock;

use super::directory::Directory;
use super::relay::frame::RelayPayload;
use super::worker_core::WorkerCore;

/// The interval between the packets of a segment that are checked for an asymmetric route.
const SAMPLE_INTERVAL_MS: u64 = 100;

/// The destinations to which the kernel forwards packets through the TUN device: disjoint ranges in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TunnelRoutes(pub Arc<[(IpAddr, IpAddr)]>);

/// The source and destination of the latest sampled packet whose replies another node sends.
#[derive(Debug, Default)]
pub struct AsymmetricFlow(Mutex<Option<(IpAddr, IpAddr)>>);

/// A worker's decrypted packets that need a lookup in the directory.
pub(super) struct Transit {
    pub routes: TunnelRoutes,
    directory: Directory,
    /// The packets to `routes`, each with the segment that it came from, and after the lookup with that of its kernel.
    deferred: Vec<(Segment, Range<usize>)>,
    samples: Vec<(Segment, Flow)>,
    next_sample: [Millis; Segment::COUNT],
    asymmetric: Arc<AsymmetricFlow>,
}

impl TunnelRoutes {
    fn contains(&self, ip: IpAddr) -> bool {
        self.0.get(self.0.partition_point(|(_, last)| *last < ip)).is_some_and(|(first, _)| *first <= ip)
    }

    /// Returns true if a packet from `source` can have come out of a tunnel. Without routes, any packet can.
    pub fn may_lead_to(&self, source: IpAddr) -> bool {
        self.0.is_empty() || self.contains(source)
    }
}

impl AsymmetricFlow {
    pub fn take(&self) -> Option<(IpAddr, IpAddr)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Transit {
    pub fn new(directory: Directory, asymmetric: Arc<AsymmetricFlow>) -> Transit {
        Transit {
            routes: TunnelRoutes::default(),
            directory,
            deferred: Vec::new(),
            samples: Vec::new(),
            next_sample: [Millis(0); Segment::COUNT],
            asymmetric,
        }
    }

    /// Takes the decrypted packet at `inner` if it may go into another tunnel. `WorkerCore::route_deferred` must follow.
    #[inline]
    pub fn defer(&mut self, now: Millis, from: Segment, arena: &[u8], inner: &Range<usize>) -> bool {
        let packet = &arena[inner.clone()];
        let next_sample = &mut self.next_sample[usize::from(from.0)];
        if *next_sample <= now {
            *next_sample = now.after(SAMPLE_INTERVAL_MS);
            let sample = Flow::of(packet).ok().filter(|flow| self.routes.contains(flow.source));
            self.samples.extend(sample.map(|flow| (from, flow)));
        }
        self.defer_if_routed(from, arena, inner)
    }

    /// Like `defer`, for a packet that says nothing about the peer's routes.
    #[inline]
    pub fn defer_if_routed(&mut self, from: Segment, arena: &[u8], inner: &Range<usize>) -> bool {
        let is_routed = destination(&arena[inner.clone()]).is_some_and(|ip| self.routes.contains(ip));
        if is_routed {
            self.deferred.push((from, inner.clone()));
        }
        is_routed
    }
}

impl<C: Clock> WorkerCore<C> {
    /// Relays the deferred packets that another node's kernel must see, and adds the others to `coalescer`.
    pub fn route_deferred(&mut self, arena: &[u8], coalescer: &mut Coalescer) {
        let Transit { directory, deferred, samples, asymmetric, .. } = &mut self.transit;
        if deferred.is_empty() && samples.is_empty() {
            return;
        }
        let directory = directory.read();
        for (segment, inner) in deferred.iter_mut() {
            let packet = &arena[inner.clone()];
            if let Ok(flow) = Flow::of(packet) {
                *segment = directory.tracking_segment(packet, &flow, *segment);
            }
        }
        for (from, flow) in samples.drain(..) {
            let back = directory.segment(&flow.reversed(), true);
            if back.is_some_and(|back| back != from && self.relay.is_other_nodes(back)) {
                // At most once for each sample, so the lock is not taken per packet.
                *asymmetric.0.lock().unwrap_or_else(PoisonError::into_inner) =
                    Some((flow.source, flow.destination));
            }
        }
        drop(directory);
        let mut deferred = std::mem::take(deferred);
        for (segment, inner) in deferred.drain(..) {
            if !self.serves(segment) && self.relay.is_other_nodes(segment) {
                let packet = &arena[inner];
                let tos = Flow::of(packet).map_or(0, |flow| flow.tos);
                self.pass_on(segment, RelayPayload::Decrypted, tos, false, packet);
            } else {
                coalescer.push(arena, inner);
            }
        }
        self.transit.deferred = deferred;
    }
}

fn destination(packet: &[u8]) -> Option<IpAddr> {
    match packet.first()? >> 4 {
        4 => packet.get(16..)?.first_chunk::<4>().copied().map(IpAddr::from),
        _ => packet.get(24..)?.first_chunk::<16>().copied().map(IpAddr::from),
    }
}
