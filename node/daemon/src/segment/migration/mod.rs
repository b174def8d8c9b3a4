//! Planned moves: migrates segments from a live owner to another node without losing or duplicating packets (CL-13).
//!
//! ```text
//!   leader or admin command         owner (source)                    next owner (target)
//!      Give ────────────────────────> Open ───────────────────────────> holds the segments' packets
//!                                     closes: stops sending and receiving;
//!                                       forwards late packets ~~~~~~~~~> held
//!                                     Take: windows, counters, IKE ────> stores them for the next epoch
//!                                     Assign ──> the log ──────────────> starts from records and migrated state,
//!      done <───────────────────────  applied                            then releases the held packets
//! ```
//!
//! **An owner that has sent its state never serves that epoch again**, because any leader may commit the Assign late.
//! If the outcome is unknown or the move failed, the owner assigns the segment to itself in the next epoch, so that a
//! late Assign is rejected. Migrated state is therefore exact for the following epoch, however that epoch starts. This
//! includes the case where the owner crashes during the move and the target takes over as its standby.
//!
//! | failure | result |
//! |---|---|
//! | the log stalls, or the target does not follow it, rejects Open or times out | no change: the owner continues in its epoch |
//! | the target crashes later, or the Assign is rejected | the owner assigns to itself and continues in the next epoch |
//! | a segment's actor has failed | the segment moves without migrated state |
//! | the owner crashes | normal takeover, with the migrated state if it was sent |
//! | the leader changes | the owner drives the move, and sends its Assign to the new leader |
//!
//! | file | purpose |
//! |---|---|
//! | `source`, `target` | the two sides of a move |
//! | `scheduler` | starts moves on the leader |
//! | `state` | stores migrated state |
//! | `wire` | RPC messages |

mod scheduler;
mod source;
mod state;
mod target;
pub mod wire;

use std::sync::Arc;
use std::time::Duration;

use ipsec::types::{Epoch, Incarnation, Segment};
use node_datapath::DatapathHandle;
use node_steering::filter_handle::FilterHandle;
use raft::Cluster;
use raft::state::{Cause, NodeId};
pub use scheduler::{CountLock, MoveScheduler};
pub use state::{MigratedSegment, MigrationStore};
use tokio::sync::Mutex;
use tokio::time::Instant;
use wire::{MigrateRequest, MigrateResponse};

use super::NodeContext;
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::cluster::time::ClusterClock;
use crate::failover::monitor::PeerMonitor;
use crate::runtime::actor::Mailbox;
use crate::segment::supervisor::SupervisorRequest;
use crate::snat::SourceNat;

/// Segments per non-urgent move: few enough to keep each segment's pause short, enough to share the cost of a commit.
pub const MOVE_BATCH_MAX: usize = 16;

/// Timeout for one step of a move on the other node: a round trip plus a few milliseconds of work.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for an owner to move one batch.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);

/// Requests that `from` move `segments` to `to` as one batch. Returns once `from` has applied the assignment, or with
/// the reason for failure.
pub async fn request_move(
    rpc: &Rpc,
    from: NodeId,
    to: NodeId,
    segments: &[(Segment, Epoch)],
    cause: Cause,
) -> Result<(), String> {
    call(rpc, from, &MigrateRequest::give(segments, to, cause), TRANSFER_TIMEOUT).await.map(drop)
}

/// Sends a migration request. Returns the incarnation of the process that executed it.
async fn call(
    rpc: &Rpc,
    node: NodeId,
    request: &MigrateRequest,
    timeout: Duration,
) -> Result<Option<Incarnation>, String> {
    let answer = rpc.call(node, method::MIGRATE, request, timeout).await;
    answer.map_err(|error| error.to_string())?.result()
}

/// This node's endpoint for planned moves. Clones share state.
#[derive(Clone, Debug)]
pub struct Migrator {
    cluster: Cluster,
    rpc: Rpc,
    worker: DatapathHandle,
    supervisor: Mailbox<SupervisorRequest>,
    migration_store: MigrationStore,
    filter: FilterHandle,
    snat: SourceNat,
    monitor: PeerMonitor,
    cluster_clock: ClusterClock,
    /// Allows one outgoing batch at a time, which bounds the forwarded packets and the transferred state.
    /// Holds the target of the last one, and when it ended.
    transfer_lock: Arc<Mutex<Option<(NodeId, Instant)>>>,
}

impl Migrator {
    /// Registers the RPC handler. Call only after this process's incarnation has been applied locally.
    pub fn new(ctx: &NodeContext, supervisor: Mailbox<SupervisorRequest>, filter: FilterHandle) -> Migrator {
        let NodeContext { cluster, rpc, worker, migration_store, cluster_clock, .. } = ctx.clone();
        let by = cluster.state().members().get(cluster.node()).map(|me| me.incarnation.0);
        let migrator = Migrator {
            cluster,
            rpc,
            worker,
            supervisor,
            migration_store,
            filter,
            snat: ctx.snat.clone(),
            monitor: ctx.monitor.clone(),
            cluster_clock,
            transfer_lock: Arc::default(),
        };
        let handler = migrator.clone();
        migrator.rpc.register(method::MIGRATE, move |from, request: MigrateRequest| {
            let migrator = handler.clone();
            async move {
                MigrateResponse { by, ..MigrateResponse::of(migrator.handle_request(from, request).await) }
            }
        });
        migrator
    }

    async fn handle_request(&self, from: NodeId, request: MigrateRequest) -> Result<(), String> {
        if self.cluster.state().members().is_witness(self.cluster.node()) {
            return Err("a witness takes no part in moves".into());
        }
        let unreadable = || "malformed request".to_owned();
        match request.kind.ok_or_else(unreadable)? {
            wire::Kind::Give(give) => {
                let segments = give.segments.as_ref().and_then(wire::Segments::read);
                let cause = wire::cause(give.cause);
                let (Some(segments), Some(cause)) = (segments, cause) else { return Err(unreadable()) };
                // Spawned so that the move completes even if the caller stops waiting.
                let migrator = self.clone();
                let given =
                    raft::task::spawn(
                        async move { migrator.transfer(NodeId(give.to), segments, cause).await },
                    );
                given.await.map_err(|error| error.to_string())?
            }
            wire::Kind::Open(segments) => self.open(from, &segments.read().ok_or_else(unreadable)?).await,
            wire::Kind::Take(take) => self.store_state(from, take),
            wire::Kind::Abandon(segments) => {
                self.abandon(&segments.read().ok_or_else(unreadable)?).await;
                Ok(())
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
