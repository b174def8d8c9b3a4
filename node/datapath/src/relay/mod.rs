//! Passes packets that arrived at the wrong node or worker to the one that serves their segment, which processes them as
//! if it had received them directly.
//!
//! ```text
//!   outer   socket ─> segment not served here ──────────┐                           ┌─> opened, or handed to IKE
//!   inner   device ─> the SA is served elsewhere ───────┴─> frame ─ link ─> frame ──┴─> sealed; sent directly to the client
//! ```
//!
//! A packet for another worker's segment is first handed off to that worker (`inlet`), which alone decides whether to
//! process, hold or relay it. A planned move therefore involves one worker on each node.
//!
//! The control side supplies, from the replicated log, each segment's owner and the SA of each inner address
//! (`owner_sync`). A packet whose owner is unknown or whose hop limit is reached is dropped and counted, never queued.
//! Relaying changes no SA state on this node, such as a replay window or peer address.

pub mod budget;
pub mod frame;
pub(super) mod inlet;
pub(super) mod receive;
pub(super) mod senders;

use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::{fmt, io};

use budget::{Budget, Screened, SharedKnown};
use frame::{HANDED_OFF, Header, RelayPayload};
pub use inlet::{Frames, Inlet};
use ipsec::datagram::Datagram;
use ipsec::esp::{DropReason, Flow};
use ipsec::types::{Epoch, Millis, Segment, Spi};
use ipsec::wire::Class;
use node_io::clock::Clock;
use node_io::{Drops, RecvBatch};
use raft_state::NodeId;

use super::ports;
use super::worker_core::WorkerCore;

/// The longest packet that is relayed: with its header and sealing, it still fits one UDP datagram.
const PACKET_LEN_MAX: usize = 65_400;

/// The ECN bits of the TOS byte.
const ECN: u8 = 0b11;

/// A segment's owner according to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// `None` for this node.
    pub node: Option<NodeId>,
    pub epoch: Epoch,
}

/// One worker's connection to the other nodes.
pub trait RelayLink: Send + fmt::Debug {
    /// Queues a frame for `to`. Returns false if there is no session with that node.
    fn queue(&mut self, to: NodeId, header: &Header, packet: &[u8]) -> bool;

    /// Returns whether the queued frames must be sent before the next is queued.
    fn is_full(&self) -> bool;

    /// Seals and sends the queued frames.
    fn flush(&mut self);

    /// Discards the queued frames and returns their number.
    fn discard(&mut self) -> usize;

    /// Reads one batch into `buffer` and appends its frames to `frames`. Returns false if nothing was pending.
    fn receive(&mut self, buffer: &mut RecvBatch, frames: &mut Frames) -> io::Result<bool>;

    /// Returns the descriptors to poll before `receive`; none if all frames arrive through the inlet.
    fn fds(&self) -> Vec<BorrowedFd<'_>>;

    /// Returns the drop counters of the link's sockets.
    fn drops(&self) -> Drops;
}

ipsec::labelled! {
    /// The reason why a packet was not relayed or a frame was not accepted.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    #[repr(u8)]
    pub enum RelayDrop {
        /// There is no session with the owner.
        NoSession = "relay_no_session",
        /// The hop limit was reached.
        Hops = "relay_hops",
        /// The frame's epoch is newer than this node's log, so its owner is unknown.
        Ahead = "relay_ahead",
        /// The frame is malformed or of an unknown kind.
        BadFrame = "relay_bad_frame",
        /// Every node received the packet, so its owner processes its own copy.
        SeenByAll = "seen_by_all",
        /// The packet was held for a migration that was abandoned or timed out, or the buffer was full.
        Held = "held_in_vain",
        /// The packet belongs to no known SA, and its sender has used up the `budget`.
        Budget = "relay_budget",
    }
    /// Returns the metric label.
    pub fn label;
}

/// A worker's relay state: segment owners, the link to other nodes and the queues to other workers.
pub(super) struct Relay {
    owners: [Option<Owner>; Segment::COUNT],
    /// The source addresses from which another node sends; see `senders`.
    pub senders: Vec<(IpAddr, NodeId)>,
    /// Initial requests go to any segment of this node, instead of the segment of their hash.
    pub keeps_initial: bool,
    pub link: Option<Box<dyn RelayLink>>,
    /// The link's descriptor is not in the poller yet.
    pub link_changed: bool,
    /// The index of this worker.
    index: usize,
    workers: Inlet,
    budget: Budget,
    known: SharedKnown,
    /// When an owner was last told of a refusal by this node's kernel; see `senders`.
    refusal_reported_at: Millis,
}

impl Relay {
    pub fn new(index: usize, workers: Inlet, known: SharedKnown) -> Relay {
        Relay {
            budget: Budget::new(known.clone(), workers.worker_count()),
            known,
            refusal_reported_at: Millis(0),
            owners: [None; Segment::COUNT],
            senders: Vec::new(),
            keeps_initial: false,
            link: None,
            link_changed: false,
            index,
            workers,
        }
    }

    pub fn set_link(&mut self, link: Box<dyn RelayLink>) {
        (self.link, self.link_changed) = (Some(link), true);
    }

    /// Returns whether another worker of this node is responsible for `segment`.
    pub fn is_other_workers(&self, segment: Segment) -> bool {
        self.workers.worker_of(segment) != self.index
    }

    /// Returns whether the log assigns `segment` to another node.
    pub fn is_other_nodes(&self, segment: Segment) -> bool {
        self.owner(segment).is_some_and(|owner| owner.node.is_some())
    }

    /// Sets a segment's owner, unless its epoch is older than the known one: the log still names this node while a
    /// segment that was closed here is migrating to its next owner.
    pub fn set_owner(&mut self, segment: Segment, owner: Option<Owner>) {
        let known = &mut self.owners[usize::from(segment.0)];
        let is_old = known.zip(owner).is_some_and(|(known, owner)| owner.epoch < known.epoch);
        if !is_old {
            *known = owner;
        }
    }

    /// Returns whether this node handles the IKE `message` in a segment of its own choice.
    pub fn keeps(&self, message: &[u8]) -> bool {
        self.keeps_initial
            && ipsec::ike::is_initial_request(message)
            && self.owners.iter().flatten().any(|owner| owner.node.is_none())
    }

    fn owner(&self, segment: Segment) -> Option<Owner> {
        self.owners[usize::from(segment.0)]
    }
}

/// The reason why a packet could not be relayed.
enum RelayError {
    Owner(DropReason),
    Relay(RelayDrop),
}

impl<C: Clock> WorkerCore<C> {
    //= CL-18
    pub fn serves(&self, segment: Segment) -> bool {
        self.table.served(segment).is_some()
    }

    /// Passes on a packet that this node received directly, for a segment that this worker does not serve. With
    /// `seen_by_all`, the owner has received its own copy.
    pub fn pass_on(
        &mut self,
        segment: Segment,
        payload: RelayPayload,
        tos: u8,
        seen_by_all: bool,
        packet: &[u8],
    ) {
        if self.held.is_open(segment) {
            self.hold(segment, payload, tos, packet);
        } else if seen_by_all && !self.relay.is_other_workers(segment) {
            self.stats.count_relay(RelayDrop::SeenByAll);
        } else {
            self.relay_packet(segment, payload, tos, frame::HOPS_MAX, packet);
        }
    }

    /// Like `pass_on`, for a packet from the TUN device.
    pub fn pass_on_inner(&mut self, segment: Segment, tos: u8, seen_by_all: bool, packet: &[u8]) {
        let payload = RelayPayload::Inner;
        if seen_by_all || !self.shared_mac.inside || !self.relay.is_other_workers(segment) {
            return self.pass_on(segment, payload, tos, seen_by_all, packet);
        }
        // The other worker takes a handed-off packet for one that every node has seen, so this one goes as a relayed
        // frame. The additional hop is the one between the workers.
        let header = Header { payload, hops: frame::HOPS_MAX + 1, tos, segment, epoch: Epoch(0) };
        self.stats.handed_off += 1;
        self.relay.workers.push_packet(&header, packet);
    }

    /// Relays an inner packet to the owner of `segment`.
    pub fn relay_inner(&mut self, segment: Segment, flow: &Flow, packet: &[u8]) {
        self.relay_packet(segment, RelayPayload::Inner, flow.tos, frame::HOPS_MAX, packet);
    }

    /// Applies a path MTU update, or relays it to the node that serves the IKE SA.
    pub fn update_path_mtu(&mut self, ike: Spi, octets: usize, now: Millis) {
        if self.serves(ike.segment()) {
            self.table.lower_path_mtu(ike, octets, now);
        } else {
            let content = frame::emit_path_mtu(ike, octets);
            self.relay_packet(ike.segment(), RelayPayload::PathMtu, 0, frame::HOPS_MAX, &content);
        }
    }

    /// Relays a received frame again. Its segment is not served here because the owner has changed, and either the
    /// sender or this node does not know yet.
    pub fn relay_frame(&mut self, header: Header, packet: &[u8]) {
        if self.relay.owner(header.segment).is_none_or(|owner| owner.epoch < header.epoch) {
            return self.stats.count_relay(RelayDrop::Ahead);
        }
        match header.hops.checked_sub(1) {
            None | Some(0) => self.stats.count_relay(RelayDrop::Hops),
            Some(hops) => self.relay_packet(header.segment, header.payload, header.tos, hops, packet),
        }
    }

    fn relay_packet(&mut self, segment: Segment, payload: RelayPayload, tos: u8, hops: u8, packet: &[u8]) {
        if self.relay.is_other_workers(segment) {
            let header = Header { payload, hops: HANDED_OFF, tos, segment, epoch: Epoch(0) };
            self.stats.handed_off += 1;
            return self.relay.workers.push_packet(&header, packet);
        }
        let tos = match hops {
            frame::HOPS_MAX => self.screen(payload, tos, packet),
            // The first node has screened it.
            _ => Some(tos),
        };
        let Some(tos) = tos else { return self.stats.count_relay(RelayDrop::Budget) };
        match self.queue_for_owner(segment, payload, tos, hops, packet) {
            Ok(()) => self.stats.relayed += 1,
            Err(RelayError::Owner(reason)) => self.stats.drops.count(reason),
            Err(RelayError::Relay(reason)) => self.stats.count_relay(reason),
        }
    }

    /// Returns the TOS with which to relay a packet, or `None` if it exceeds the budget.
    fn screen(&mut self, payload: RelayPayload, tos: u8, packet: &[u8]) -> Option<u8> {
        let RelayPayload::Outer { carries, peer, local } = payload else { return Some(tos) };
        let budget = &mut self.relay.budget;
        let screened = match ports::classify(carries, packet) {
            Class::Esp { spi } => budget.esp(spi, peer.ip(), packet.len(), || self.clock.now()),
            Class::Ike { at } => budget.ike(peer, &packet[at..], self.clock.now()),
            Class::Keepalive | Class::Drop(_) => Screened::BestEffort,
        };
        match screened {
            Screened::Relay => return Some(tos),
            Screened::BestEffort => return Some(tos & ECN),
            Screened::Answer(response) => {
                let response = Datagram::new((local, carries.number()).into(), peer, response);
                self.send_ike(self.clock.now(), &response);
            }
            Screened::Drop => {}
        }
        None
    }

    fn queue_for_owner(
        &mut self,
        segment: Segment,
        payload: RelayPayload,
        tos: u8,
        hops: u8,
        packet: &[u8],
    ) -> Result<(), RelayError> {
        // A segment that is assigned to this node but not yet served counts as unowned.
        let owner = self.relay.owner(segment).ok_or(RelayError::Owner(DropReason::NotOwner))?;
        let node = owner.node.ok_or(RelayError::Owner(DropReason::NotOwner))?;
        if packet.len() > PACKET_LEN_MAX {
            return Err(RelayError::Owner(DropReason::TooBig));
        }
        if self.relay.link.as_ref().is_some_and(|link| link.is_full()) {
            self.flush_relay();
        }
        let header = Header { payload, hops, tos, segment, epoch: owner.epoch };
        let queued = self.relay.link.as_mut().is_some_and(|link| link.queue(node, &header, packet));
        if queued { Ok(()) } else { Err(RelayError::Relay(RelayDrop::NoSession)) }
    }

    /// Sends the frames queued for other workers and nodes, or drops them as stale if the lease has expired.
    pub fn flush_relay(&mut self) {
        let has_lease = self.holds_lease();
        let Relay { link, workers, .. } = &mut self.relay;
        if has_lease {
            workers.flush();
            link.iter_mut().for_each(|link| link.flush());
        } else {
            let stale = workers.discard() + link.as_mut().map_or(0, |link| link.discard());
            self.stats.drops.add(DropReason::NoLease, stale as u64);
        }
    }
}
