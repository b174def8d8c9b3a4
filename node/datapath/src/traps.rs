//! Traps: packets without an SA that initiate a connection (`start = "trap"`).
//!
//! ```text
//!   no SA ─> matching trap ─┬─ its segment is served here ─> queue, and notify the control side
//!                           └─ served elsewhere ───────────> relay to that node, which queues it
//!   Child SA installed ─> the matching queued packets are sent
//! ```
//!
//! Packets are queued like those that wait for sequence numbers: in order, and bounded in size and time.

use std::sync::Arc;

use ipsec::esp::selectors::Selectors;
use ipsec::esp::{DropReason, Flow};
use ipsec::policy::{Child, Connection, Gateway, Selector, Start};
use ipsec::types::{Millis, Segment};
use node_io::clock::Clock;

use super::outbound::Packets;
use super::relay::RelayDrop;
use super::waiting::WaitQueues;
use super::worker_core::WorkerCore;

/// Minimum interval between reports of the same trap to the control side.
const REPORT_INTERVAL_MS: u64 = 100;

/// A configured Child SA that is created on demand by a matching packet.
#[derive(Clone, Debug)]
pub struct Trap {
    pub connection: Arc<str>,
    /// The segment whose owner initiates the connection.
    pub segment: Segment,
    pub remote: Vec<Selector>,
    selectors: Selectors,
}

impl Trap {
    /// Returns all traps of a configuration, those with the lowest `priority` first.
    pub fn from_config(gateway: &Gateway) -> Vec<Trap> {
        let mut trapped = Vec::new();
        for connection in &gateway.connections {
            let children =
                connection.children.iter().filter(|child| connection.start_of(child) == Start::Trap);
            trapped.extend(children.map(|child| (connection, child)));
        }
        trapped.sort_by_key(|(_, child)| child.routing.priority);
        trapped.into_iter().map(|(connection, child)| Trap::new(gateway, connection, child)).collect()
    }

    fn new(gateway: &Gateway, connection: &Connection, child: &Child) -> Trap {
        let remote = connection.destinations(child, gateway.dialect);
        Trap {
            connection: connection.name.as_str().into(),
            segment: Segment::of_connection(&connection.name),
            selectors: Selectors::new(&child.local_selectors(connection.service_addresses(gateway)), &remote),
            remote,
        }
    }
}

/// The traps of the active configuration, identified by index, and their queued packets.
#[derive(Debug, Default)]
pub(super) struct Traps {
    /// Each trap with the time when it was last reported.
    all: Vec<(Trap, Option<Millis>)>,
    waiting: WaitQueues<usize>,
    /// Traps still to be reported to the control side.
    triggered: Vec<Trap>,
}

impl Traps {
    /// Replaces the traps. Returns the number of queued packets discarded.
    pub fn set(&mut self, all: Vec<Trap>) -> u64 {
        self.all = all.into_iter().map(|trap| (trap, None)).collect();
        self.clear()
    }

    pub fn clear(&mut self) -> u64 {
        self.waiting.clear()
    }

    pub fn expire(&mut self, now: Millis) -> u64 {
        self.waiting.expire(now)
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn is_idle(&self) -> bool {
        self.waiting.len() == 0
    }

    pub fn take_triggered(&mut self) -> Vec<Trap> {
        std::mem::take(&mut self.triggered)
    }

    fn find(&self, flow: &Flow) -> Option<usize> {
        self.all.iter().position(|(trap, _)| trap.selectors.admit_outbound(flow).is_ok())
    }

    fn trigger(&mut self, index: usize, now: Millis) {
        let (trap, reported_at) = &mut self.all[index];
        if reported_at.is_none_or(|reported_at| now.since(reported_at) >= REPORT_INTERVAL_MS) {
            *reported_at = Some(now);
            self.triggered.push(trap.clone());
        }
    }
}

impl<C: Clock> WorkerCore<C> {
    /// Queues or relays the packets of a flow without an SA. Returns false, leaving them untouched, if no trap matches.
    pub fn trap<P: Packets>(&mut self, now: Millis, flow: &Flow, packets: &mut P) -> bool {
        let Some(index) = self.traps.find(flow) else { return false };
        let segment = self.traps.all[index].0.segment;
        if !self.serves(segment) {
            // A relayed packet is not relayed again: it could loop between two nodes with different configurations.
            match packets.is_relayed() {
                true => self.stats.relay[RelayDrop::Hops as usize] += packets.remaining() as u64,
                false => {
                    while let Some(packet) = packets.next() {
                        self.relay_inner(segment, flow, packet);
                    }
                }
            }
            return true;
        }
        let mut lost = 0;
        while let Some(packet) = packets.next() {
            lost += u64::from(!self.traps.waiting.push(index, now, packet));
        }
        self.stats.drops.add(DropReason::NoPolicy, lost);
        self.traps.trigger(index, now);
        true
    }

    /// Sends the packets that waited for a Child SA to these networks.
    pub fn release_trapped(&mut self, remote: &[Selector], now: Millis) {
        if self.traps.is_idle() {
            return;
        }
        let overlaps = |own: &Selector| remote.iter().any(|other| own.intersect(other).is_some());
        for index in 0..self.traps.all.len() {
            if !self.traps.waiting.contains(index) || !self.traps.all[index].0.remote.iter().any(overlaps) {
                continue;
            }
            for packet in self.traps.waiting.take(index) {
                self.send_single(now, &packet, false);
            }
        }
    }
}
