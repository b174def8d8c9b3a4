//! Puts the probes of `pontoon trace` into the packet path, and takes their replies out of it.
//!
//! ```text
//!   for a host on our side:     probe ─> selectors, access ─> TUN ··· TUN ─> reply
//!   for one behind the peer:    probe ─> select, seal ─> ESP ··· ESP ─> open ─> reply
//! ```
//!
//! Without a trace, a packet pays one branch. With one, it is compared with each awaited probe, and a reply is copied.

mod probe;

use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};

use ipsec::esp::{DropReason, Flow};
use ipsec::types::{ChildSpi, Millis};
use node_io::clock::Clock;
use node_io::{Coalescer, Offload};
pub use probe::{Probe, Reply};
use tokio::sync::oneshot;

use super::outbound::{Packets, SinglePacket};
use super::worker_core::WorkerCore;

/// A probe whose replies the workers consume for as long as this value exists.
#[derive(Debug)]
pub struct Awaited {
    pub probe: Probe,
    /// The first of them.
    pub reply: OnceLock<Vec<u8>>,
}

/// A packet for the worker of `child`.
#[derive(Debug)]
pub struct Injection {
    pub child: ChildSpi,
    pub packet: Vec<u8>,
    /// For a packet into the tunnel, the peer's answer, which the access rules must admit.
    pub answer: Option<Vec<u8>>,
    /// Receives the MTU of the tunnel, or the reason why the packet was dropped.
    pub done: oneshot::Sender<Result<usize, DropReason>>,
}

#[derive(Debug, Default)]
pub(super) struct Traces(Vec<Weak<Awaited>>);

impl Traces {
    pub fn add(&mut self, awaited: Weak<Awaited>) {
        self.0.retain(|it| it.strong_count() > 0);
        self.0.push(awaited);
    }

    /// Returns whether `packet` is the reply to a probe, and must go no further.
    #[inline]
    pub fn consumes(&mut self, packet: &[u8]) -> bool {
        !self.0.is_empty() && self.take_reply(packet)
    }

    #[inline]
    pub fn may_consume(&mut self, destination: IpAddr) -> bool {
        !self.0.is_empty() && self.live().any(|it| it.probe.source == destination)
    }

    #[cold]
    fn take_reply(&mut self, packet: &[u8]) -> bool {
        let found = self.live().find(|it| it.probe.reply_in(packet).is_some());
        found.inspect(|it| _ = it.reply.get_or_init(|| packet.to_vec())).is_some()
    }

    #[cold]
    fn live(&mut self) -> impl Iterator<Item = Arc<Awaited>> {
        self.0.retain(|it| it.strong_count() > 0);
        self.0.iter().filter_map(Weak::upgrade)
    }
}

impl<C: Clock> WorkerCore<C> {
    /// Like `send_unwatched`, for packets among which there may be a reply.
    #[cold]
    pub(super) fn send_watched(&mut self, now: Millis, flow: &Flow, packets: &mut impl Packets) {
        let is_relayed = packets.is_relayed();
        while let Some(packet) = packets.next() {
            if !self.traces.consumes(packet) {
                self.send_unwatched(now, flow, &mut SinglePacket { packet: Some(packet), is_relayed });
            }
        }
    }

    pub(super) fn inject(&mut self, now: Millis, injection: Injection) {
        let Injection { child, packet, answer, done } = injection;
        // The caller may have stopped waiting.
        let _ = done.send(self.try_inject(now, child, packet, answer));
    }

    fn try_inject(
        &mut self,
        now: Millis,
        child: ChildSpi,
        mut packet: Vec<u8>,
        answer: Option<Vec<u8>>,
    ) -> Result<usize, DropReason> {
        if !self.holds_lease() {
            return Err(DropReason::NoLease);
        }
        if let Some(mut answer) = answer {
            let mtu = self.table.accept_probe(now, child, &mut answer)?;
            let flow = Flow::of(&packet).map_err(|_| DropReason::Malformed)?;
            self.install_for_destination(flow.destination, now);
            let selected = self.table.select_within_ike_sa(&flow, child);
            self.send_selected(
                now,
                Ok(selected?),
                &flow,
                &flow,
                &mut SinglePacket { packet: Some(&packet), is_relayed: false },
            );
            return Ok(mtu);
        }
        let mtu = self.table.accept_probe(now, child, &mut packet)?;
        let mut for_own_kernel = Coalescer::new(Offload::default());
        let is_deferred = self.transit.defer(now, child.segment(), &packet, &(0..packet.len()));
        self.route_deferred(&packet, &mut for_own_kernel);
        if !is_deferred || !for_own_kernel.is_empty() {
            self.replies.push(&packet);
        }
        Ok(mtu)
    }
}
