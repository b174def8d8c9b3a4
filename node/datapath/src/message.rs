//! The commands and reports exchanged between the control side and a worker.

use std::net::IpAddr;
use std::sync::{Arc, Weak};

use ipsec::datagram::Datagram;
use ipsec::esp::{Checkpoint, Event, Install, MigratedChild};
use ipsec::record::{Block, Path};
use ipsec::types::{ChildSpi, Epoch, Segment, Spi};
use raft_state::NodeId;
use tokio::sync::oneshot;

use super::backlog::InheritedSas;
use super::held::{DigestKey, Forwarded};
use super::relay::{Owner, RelayLink};
use super::tap::Tap;
use super::trace::{Awaited, Injection};
use super::transit::TunnelRoutes;
use super::traps::{Trap, Triggered};

/// A command for a worker. Stale commands, such as those for a deleted Child SA or an old epoch, are ignored: the log
/// has advanced, and later commands bring the worker up to date.
#[derive(Debug)]
pub enum WorkerCommand {
    /// Serve the segment, which is assigned to this incarnation with this epoch.
    Serve { segment: Segment, epoch: Epoch },
    /// Install the SAs that the segment had when it was served, each before it is first needed.
    Inherit { segment: Segment, sas: Arc<dyn InheritedSas> },
    /// Stop serving the segment, and delete its Child SAs and keys.
    Unserve { segment: Segment },
    /// Install a new Child SA, or update one whose record changed.
    Install(Box<Install>),
    /// Use a newly committed block of sequence numbers for a Child SA.
    Grant { child: ChildSpi, block: Block },
    /// Remove a deleted Child SA.
    Remove { child: ChildSpi },
    /// Buffer early packets for the Child SA, if any, that the outstanding request on this IKE SA proposes.
    Expect { ike: Spi, child: Option<ChildSpi> },
    /// Update the path of an IKE SA whose peer has changed address.
    Moved { ike: Spi, path: Path },
    /// Allow sending on a Child SA that the peer is known to use, although nothing has been received on it yet.
    Confirm { child: ChildSpi },
    /// Apply a replay checkpoint of the previous owner.
    RaiseEdge(Checkpoint),
    /// Lower the path MTU to a peer, including outer headers.
    PathMtu { ike: Spi, octets: usize },
    /// Set the MTU of the TUN device, in bytes.
    DeviceMtu(usize),
    /// Send IKE messages, after the preceding commands have taken effect.
    Send(Vec<Datagram>),
    /// Send a NAT keepalive on each path.
    Keepalive(Vec<Path>),
    /// Set the link for relaying to other nodes.
    Link(Box<dyn RelayLink>),
    /// Update the owners of these segments; `None` means unowned.
    Owners(Vec<(Segment, Option<Owner>)>),
    /// Set the source addresses whose packets another node sends, each with that node. Needs cluster version 3.
    Senders(Vec<(IpAddr, NodeId)>),
    /// Set the destinations for which decrypted packets may be relayed. Needs cluster version 4.
    TunnelRoutes(TunnelRoutes),
    /// Relay no IKE_SA_INIT request while this node owns a segment.
    KeepInitialRequests,
    /// Start a migration to this node: hold the segment's packets until `Release`.
    Open { segment: Segment, epoch: Epoch, opened: oneshot::Sender<()> },
    /// Process the held packets, except those that the previous owner forwarded. Sent once the segment is served and
    /// its Child SAs are installed.
    Release { segment: Segment, forwarded: Forwarded },
    /// Abandon the migration.
    Abandon { segment: Segment },
    /// Start a migration from this node: record the forwarded inner packets, if the next owner receives them too.
    Watch { segment: Segment, key: DigestKey, watched: oneshot::Sender<()> },
    /// Stop sending and receiving for the segment, and relay its further packets to `next`.
    Close { segment: Segment, next: Owner, closed: oneshot::Sender<ClosedSegment> },
    /// Reply when executed, which shows that the worker's loop is running.
    Ping(oneshot::Sender<()>),
    /// Reply once all packets received so far are processed or handed off, on the sides in mode `shared-mac`.
    CatchUp(oneshot::Sender<()>),
    /// Set the traps that initiate a connection for packets without an SA.
    Traps(Vec<Trap>),
    /// Replaces the children whose packets without an SA are reported, but not queued.
    Narrowed(Vec<Trap>),
    /// Start copying a peer's packets for a capture.
    Tap(Box<Tap>),
    /// Remove the tap of this capture.
    Untap { id: u64 },
    /// Consume the replies to a probe of `pontoon trace`.
    AwaitReply(Weak<Awaited>),
    /// Send such a probe.
    Inject(Box<Injection>),
}

impl WorkerCommand {
    /// Returns whether this node starts or stops serving a segment.
    pub(super) fn changes_owner(&self) -> bool {
        matches!(
            self,
            WorkerCommand::Serve { .. } | WorkerCommand::Unserve { .. } | WorkerCommand::Close { .. }
        )
    }

    /// Returns whether all packets received so far must be processed first, in mode `shared-mac`. Before `Close`, the
    /// next owner has dropped its copies of them. Before `Release`, the previous owner may have forwarded its copies.
    pub(super) fn needs_catch_up(&self) -> bool {
        match self {
            WorkerCommand::Close { .. } | WorkerCommand::CatchUp(_) => true,
            WorkerCommand::Release { forwarded, .. } => !forwarded.digests.is_empty(),
            _ => false,
        }
    }
}

/// The datapath state that the next owner of a segment needs.
#[derive(Debug, Default)]
pub struct ClosedSegment {
    pub children: Vec<MigratedChild>,
    pub forwarded: Forwarded,
}

/// A message from a worker to the control side.
#[derive(Debug)]
pub enum WorkerReport {
    /// Received IKE messages, those of existing IKE SAs first.
    Ike(Vec<Datagram>),
    /// ESP events of this loop iteration; see `ipsec::esp::Event`.
    Events(Vec<Event>),
    /// Packets have arrived for these SPIs, which have no SA here. This may omit some.
    UnknownSpis(Vec<ChildSpi>),
    /// Packets are waiting for these traps' connections.
    TrapsTriggered(Vec<Triggered>),
    /// A socket or the TUN device failed and the worker has exited. Fatal to the process.
    Failed(String),
}
