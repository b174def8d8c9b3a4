//! Proposes the worker's requests for blocks of sequence numbers, one entry at a time.

use ipsec::limits;
use raft::ProposeError;
use raft::state::{BlockRequest, Command, Reserve};
use raft::task::SpawnBoxed;

use super::SegmentActor;
use super::commits::{Completion, resolve_unknown};

/// Maximum Child SAs in one request for sequence numbers.
const RESERVE_BATCH_MAX: usize = 256;

const _: () = assert!(limits::CHILDREN_WITH_REKEYS_MAX <= RESERVE_BATCH_MAX);

impl SegmentActor {
    /// Queues a request for sequence numbers. The latest request for each direction wins.
    pub(super) fn queue_reservation(&mut self, wanted: BlockRequest) {
        let known = self.wanted.entry(wanted.child).or_insert(wanted);
        known.ike = wanted.ike;
        known.upto = known.upto.max(wanted.upto);
        if wanted.count > 0 {
            known.count = wanted.count;
        }
    }

    /// Proposes the queued requests in one entry. Later requests wait until it completes.
    pub(super) fn reserve(&mut self) {
        if self.reserving || self.wanted.is_empty() {
            return;
        }
        self.reserving = true;
        let children = self.wanted.drain().map(|(_, wanted)| wanted).take(RESERVE_BATCH_MAX).collect();
        let command = Command::Reserve(Reserve { guard: self.guard, children });
        let cluster = self.context.cluster.clone();
        self.commits.spawn_boxed(async move {
            // Whatever the outcome, the worker repeats any request that was not granted.
            match cluster.propose(command).await {
                Ok(_) => {}
                // A stalled log would grant every repetition in the end, and the next owner would skip them all.
                Err(ProposeError::Unknown) => resolve_unknown(&cluster).await,
                Err(error) => tracing::debug!(%error, "cannot reserve sequence numbers"),
            }
            Completion::Reserve
        });
    }
}
