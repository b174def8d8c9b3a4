//! Relays packets that arrived at the wrong node to their segment's owner, in sealed frames. The owner processes them
//! as if it had received them directly.
//!
//! ```text
//!   outer   socket ─> segment not served here ──────────┐                           ┌─> opened, or handed to IKE
//!   inner   device ─> the SA is served elsewhere ───────┴─> frame ─ link ─> frame ──┴─> sealed; sent directly to the client
//! ```
//!
//! The control side supplies, from the replicated log, each segment's owner and the SA of each inner address
//! (`WorkerCommand::Owners`, `WorkerCommand::RemoteSelectors`). A packet whose owner is unknown or whose hop limit is
//! reached is dropped and counted, never queued. Relaying changes no SA state on this node, such as a replay window or
//! peer address.

pub mod frame;
pub(super) mod inlet;
pub(super) mod receive;

use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use ipsec::esp::{DropReason, Flow, Routes};
use ipsec::policy::Selector;
use ipsec::types::{Epoch, Segment, Spi};
use raft::state::NodeId;

use super::outbound::Packets;
use super::worker::WorkerCore;
use crate::io::clock::Clock;
use crate::io::{Outside, Route, SendBatch};
use frame::{Header, RelayPayload};

pub use inlet::Inlet;

/// Mask that keeps DSCP and clears ECN between nodes. The client path's ECN mark is in the frame header (RFC 6040,
/// 4.1).
const DSCP: u8 = 0xfc;

/// A segment's owner according to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// `None` for this node.
    pub node: Option<NodeId>,
    pub epoch: Epoch,
}

/// Seals frames for other nodes. Each worker has its own instance.
pub trait Seal: Send {
    /// Returns the headroom and tailroom that sealing needs, in bytes.
    fn room(&self) -> (usize, usize);

    /// Seals `frame` in place, using its headroom and tailroom, and returns the destination address. Returns `None` if
    /// there is no session with that node.
    fn seal(&mut self, to: NodeId, frame: &mut [u8]) -> Option<SocketAddr>;

    /// Called after a batch is sent, to invalidate cached lookups.
    fn flushed(&mut self);
}

/// The sealer and send-only socket for relaying to other nodes.
pub struct RelayLink {
    pub seal: Box<dyn Seal>,
    pub outside: Box<dyn Outside>,
}

/// The reason why a packet was not relayed or a frame was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RelayDrop {
    /// There is no session with the owner.
    NoSession,
    /// The hop limit was reached.
    Hops,
    /// The frame's epoch is newer than this node's log, so its owner is unknown.
    Ahead,
    /// The frame is malformed or of an unknown kind.
    BadFrame,
    /// Every node received the packet, so its owner processes its own copy.
    SeenByAll,
    /// The packet was held for a migration that was abandoned or timed out, or the buffer was full.
    Held,
}

impl RelayDrop {
    pub const ALL: [RelayDrop; 6] = [
        RelayDrop::NoSession,
        RelayDrop::Hops,
        RelayDrop::Ahead,
        RelayDrop::BadFrame,
        RelayDrop::SeenByAll,
        RelayDrop::Held,
    ];

    /// Returns the metric label.
    pub fn label(self) -> &'static str {
        match self {
            RelayDrop::NoSession => "relay_no_session",
            RelayDrop::Hops => "relay_hops",
            RelayDrop::Ahead => "relay_ahead",
            RelayDrop::BadFrame => "relay_bad_frame",
            RelayDrop::SeenByAll => "seen_by_all",
            RelayDrop::Held => "held_in_vain",
        }
    }
}

/// A worker's relay state: segment owners, cluster-wide selectors and the link.
pub(super) struct Relay {
    owners: [Option<Owner>; Segment::COUNT],
    /// Maps the remote selectors of all IKE SAs in the cluster to their SPIs.
    routes: Routes<Spi>,
    selectors: HashMap<Spi, Vec<Selector>>,
    link: Option<RelayLink>,
    batch: SendBatch,
}

impl Relay {
    pub fn new() -> Relay {
        Relay {
            owners: [None; Segment::COUNT],
            routes: Routes::default(),
            selectors: HashMap::new(),
            link: None,
            batch: SendBatch::new(),
        }
    }

    pub fn set_link(&mut self, link: RelayLink) {
        self.batch.clear();
        self.link = Some(link);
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

    /// Replaces the remote selectors of an IKE SA. An empty list removes the SA.
    pub fn set_remote_selectors(&mut self, ike: Spi, remote: Vec<Selector>) {
        for selector in self.selectors.remove(&ike).unwrap_or_default() {
            self.routes.remove(&selector, ike);
        }
        for selector in &remote {
            self.routes.insert(selector, ike);
        }
        if !remote.is_empty() {
            self.selectors.insert(ike, remote);
        }
    }

    /// Returns the segment of the newest SA among the longest-prefix matches for `destination`. Returns `None` if there
    /// is no match or one of them is served here.
    pub fn remote_segment(&self, destination: IpAddr, is_here: impl Fn(Segment) -> bool) -> Option<Segment> {
        if self.routes.is_empty() {
            return None;
        }
        let candidates = self.routes.candidates(destination).next()?;
        let here = candidates.iter().any(|spi| is_here(spi.segment()));
        candidates.last().filter(|_| !here).map(|spi| spi.segment())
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

    /// Relays a client's packet for a segment that is not served here.
    pub fn relay_outer(&mut self, segment: Segment, payload: RelayPayload, tos: u8, packet: &[u8]) {
        self.relay_packet(segment, payload, tos, frame::HOPS_MAX, packet);
    }

    /// Relays the inner packets of a flow whose SA is served by another node.
    pub fn relay_inner<P: Packets>(&mut self, segment: Segment, flow: &Flow, packets: &mut P) {
        while let Some(packet) = packets.next() {
            self.relay_packet(segment, RelayPayload::Inner, flow.tos, frame::HOPS_MAX, packet);
        }
    }

    /// Applies a path MTU update, or relays it to the node that serves the IKE SA.
    pub fn update_path_mtu(&mut self, ike: Spi, octets: usize) {
        if self.serves(ike.segment()) {
            self.table.set_path_mtu(ike, octets);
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
        match header.hops.min(frame::HOPS_MAX).checked_sub(1) {
            None | Some(0) => self.stats.count_relay(RelayDrop::Hops),
            Some(hops) => self.relay_packet(header.segment, header.payload, header.tos, hops, packet),
        }
    }

    fn relay_packet(&mut self, segment: Segment, payload: RelayPayload, tos: u8, hops: u8, packet: &[u8]) {
        match self.seal_for_owner(segment, payload, tos, hops, packet) {
            Ok(()) => self.stats.relayed += 1,
            Err(RelayError::Owner(reason)) => self.stats.drops.count(reason),
            Err(RelayError::Relay(reason)) => self.stats.count_relay(reason),
        }
    }

    fn seal_for_owner(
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
        let Some(link) = &self.relay.link else { return Err(RelayError::Relay(RelayDrop::NoSession)) };
        let header = Header { payload, hops, tos, segment, epoch: owner.epoch };
        let (headroom, tailroom) = link.seal.room();
        let len = headroom + header.emitted_len() + packet.len() + tailroom;
        if self.relay.batch.slot(len).is_none() {
            self.flush_relay();
        }
        let Relay { batch, link: Some(link), .. } = &mut self.relay else {
            return Err(RelayError::Relay(RelayDrop::NoSession));
        };
        let frame = batch.slot(len).ok_or(RelayError::Owner(DropReason::TooBig))?;
        let content = &mut frame[headroom..len - tailroom];
        header.emit(content);
        content[header.emitted_len()..].copy_from_slice(packet);
        let peer = link.seal.seal(node, frame).ok_or(RelayError::Relay(RelayDrop::NoSession))?;
        batch.commit(Route { peer, tos: tos & DSCP }, len);
        Ok(())
    }

    /// Sends the queued relay frames, or drops them as stale if the lease has expired.
    pub fn flush_relay(&mut self) {
        let has_lease = self.holds_lease();
        let Relay { batch, link, .. } = &mut self.relay;
        match link {
            Some(link) if has_lease && !batch.is_empty() => {
                link.outside.send(batch);
                link.seal.flushed();
            }
            _ => {
                self.stats.drops.add(DropReason::NoLease, batch.len() as u64);
                batch.clear();
            }
        }
    }
}

impl fmt::Debug for RelayLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RelayLink")
    }
}
