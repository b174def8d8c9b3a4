//! The leader's side of planned moves: requests the moves in the placement plan, one batch per owner at a time.
//!
//! The only state is the busy owners and the failures. The plan is recomputed from the cluster state after each batch, so an
//! outdated plan is never continued.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raft::state::{Cause, NodeId};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{MOVE_BATCH_MAX, Migrator, request_move};
use crate::failover::placement::SegmentMove;

/// Delay before retrying an owner whose move failed, since the cause may persist.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The time for which an owner's other targets are preferred after a failed move.
const AVOID_TARGET_FOR: Duration = Duration::from_secs(10);

/// Held by the leader during an exchange of two segments (`failover::balance`). The segment counts are uneven between
/// its two moves, so a plan computed without this lock must not be used to even them out.
pub type CountLock = Arc<Mutex<()>>;

#[derive(Debug)]
pub struct MoveScheduler {
    migrator: Migrator,
    running: JoinSet<(NodeId, NodeId, Cause, Result<(), String>)>,
    /// Owners with a move in progress (`None`), or in backoff until the given time.
    busy: BTreeMap<NodeId, Option<Instant>>,
    /// The last failure, by owner and target.
    failures: BTreeMap<(NodeId, NodeId), Failure>,
}

#[derive(Debug)]
struct Failure {
    at: Instant,
    /// False for a first failure of balancing. It may have no other target, and a change of paths fails one move.
    avoids_target: bool,
}

impl MoveScheduler {
    pub fn new(migrator: Migrator) -> MoveScheduler {
        MoveScheduler { migrator, running: JoinSet::new(), busy: BTreeMap::new(), failures: BTreeMap::new() }
    }

    /// Returns the owners and targets of the moves that have failed recently.
    pub fn failed_moves(&mut self) -> BTreeSet<(NodeId, NodeId)> {
        self.failures.retain(|_, failure| failure.at.elapsed() < 2 * AVOID_TARGET_FOR);
        let is_avoided = |failure: &Failure| failure.avoids_target && failure.at.elapsed() < AVOID_TARGET_FOR;
        self.failures.iter().filter(|(_, failure)| is_avoided(failure)).map(|(ends, _)| *ends).collect()
    }

    /// Starts one batch for each owner that is not busy. Skips moves that only even out counts, unless the plan was
    /// computed under the `CountLock`.
    pub fn start(&mut self, mut shifts: Vec<SegmentMove>, has_count_lock: bool) {
        let now = Instant::now();
        self.busy.retain(|_, until| until.is_none_or(|until| until > now));
        // The target that failed last is tried last.
        shifts.sort_by_key(|shift| self.failures.get(&(shift.from, shift.to)).map(|failure| failure.at));
        for shift in shifts {
            if self.busy.contains_key(&shift.from) || (shift.cause == Cause::Rebalanced && !has_count_lock) {
                continue;
            }
            self.busy.insert(shift.from, None);
            let rpc = self.migrator.rpc.clone();
            let limit = if shift.urgent { shift.segments.len() } else { MOVE_BATCH_MAX };
            let batch: Vec<_> = shift.segments.into_iter().take(limit).collect();
            self.running.spawn(async move {
                let result = request_move(&rpc, shift.from, shift.to, &batch, shift.cause).await;
                (shift.from, shift.to, shift.cause, result)
            });
        }
    }

    /// Waits for a batch to succeed or fail. Never completes while none is running.
    pub async fn next_completion(&mut self) {
        let Some(ended) = self.running.join_next().await else { return std::future::pending().await };
        match ended {
            Ok((from, to, _, Ok(()))) => {
                self.failures.remove(&(from, to));
                self.busy.remove(&from);
            }
            Ok((from, to, cause, Err(why))) => {
                let avoids_target = cause != Cause::Rebalanced || self.failures.contains_key(&(from, to));
                self.failures.insert((from, to), Failure { at: Instant::now(), avoids_target });
                tracing::info!(%from, %to, why, "planned move failed; segments keep their owner for now");
                self.busy.insert(from, Some(Instant::now() + RETRY_DELAY));
            }
            Err(error) => tracing::error!(%error, "planned move task failed"),
        }
    }
}
