//! Combines this node's concurrent changes to IKE SAs into log entries, from cluster version 3.
//!
//! ```text
//!   commit ─> queue ─> one entry ─> each change gets its own result
//!               └─ fills while the previous entry is in flight, or while it holds only liveness checks
//! ```
//!
//! An entry costs far more than a change: messages, flushes and wake-ups on every node. No two changes of an entry name
//! the same IKE SA, so the states before and after the entry show what each of them did.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use ipsec::record::Change;
use ipsec::types::Spi;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, PROPOSALS_MAX, WeakCluster};
use crate::state::Command;
use crate::state::limits::SA_BATCH_MAX;
use crate::types::ProposeError;

/// A batch takes no further change once it has this many bytes.
const BATCH_LEN_MAX: usize = 64 << 10;

/// The longest wait for the previous entry, which may have gone to a failed leader.
const PREVIOUS_WAIT_MAX: Duration = Duration::from_millis(15);

/// After an entry that several exchanges have shared, the queue fills for this multiple of its commit time, up to a limit.
/// Commits slow down when CPU time is short, so batches then grow.
const PAUSE_FACTOR: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_millis(8);

/// The time for which a liveness check waits for others.
const LIVENESS_WAIT: Duration = Duration::from_millis(10);

/// The number of unfinished changes from which the log counts as congested.
const CONGESTED_FROM: usize = 4 * SA_BATCH_MAX;

pub(super) struct Batcher {
    /// Bounded by `slots`.
    queue: mpsc::UnboundedSender<Queued>,
    slots: Semaphore,
    /// Notified of each change that must not wait for others.
    urgent: Arc<Notify>,
}

/// The receiving end of a `Batcher`.
pub(super) struct Queue {
    changes: mpsc::UnboundedReceiver<Queued>,
    urgent: Arc<Notify>,
}

struct Queued {
    encoded: Secret,
    spis: Vec<Spi>,
    is_urgent: bool,
    result: oneshot::Sender<Result<u64, ProposeError>>,
}

impl Batcher {
    pub fn new() -> (Batcher, Queue) {
        let ((queue, changes), urgent) = (mpsc::unbounded_channel(), Arc::<Notify>::default());
        (
            Batcher { queue, slots: Semaphore::new(PROPOSALS_MAX), urgent: urgent.clone() },
            Queue { changes, urgent },
        )
    }

    /// Commits `change`, and returns the index of its entry.
    pub async fn commit(&self, change: Change) -> Result<u64, ProposeError> {
        let stopped = || ProposeError::Fatal("the node is shutting down".into());
        let _slot = self.slots.acquire().await.map_err(|_| stopped())?;
        let ((result, committed), is_urgent) = (oneshot::channel(), !change.is_liveness());
        let queued = Queued { encoded: change.encode().into(), spis: change.spis(), is_urgent, result };
        self.queue.send(queued).map_err(|_| stopped())?;
        if is_urgent {
            self.urgent.notify_one();
        }
        committed.await.map_err(|_| stopped())?
    }

    pub fn is_congested(&self) -> bool {
        PROPOSALS_MAX - self.slots.available_permits() >= CONGESTED_FROM
    }
}

impl Queue {
    /// Proposes the queued changes until the node is closed.
    pub async fn run(mut self, cluster: WeakCluster) {
        let mut next = self.changes.recv().await;
        while let Some(first) = next {
            if !first.is_urgent && self.changes.len() < SA_BATCH_MAX {
                let _ = timeout(LIVENESS_WAIT, self.urgent.notified()).await;
            }
            let (batch, left_over) = self.fill(first);
            let Some(cluster) = cluster.upgrade() else { return };
            let (started, is_shared) = (Instant::now(), batch.iter().filter(|it| it.is_urgent).count() > 1);
            let _ = timeout(PREVIOUS_WAIT_MAX, crate::task::spawn(propose(cluster, batch))).await;
            if is_shared && left_over.is_none() {
                sleep((started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
            }
            next = if left_over.is_some() { left_over } else { self.changes.recv().await };
        }
    }

    /// Returns the batch that starts with `first`, and the first change that does not fit into it.
    fn fill(&mut self, first: Queued) -> (Vec<Queued>, Option<Queued>) {
        let (mut len, mut named) = (first.encoded.len(), BTreeSet::from_iter(first.spis.iter().copied()));
        let mut batch = vec![first];
        while let Ok(next) = self.changes.try_recv() {
            let is_full = batch.len() == SA_BATCH_MAX || len >= BATCH_LEN_MAX;
            if is_full || !next.spis.iter().all(|&spi| named.insert(spi)) {
                return (batch, Some(next));
            }
            len += next.encoded.len();
            batch.push(next);
        }
        (batch, None)
    }
}

async fn propose(cluster: Cluster, mut batch: Vec<Queued>) {
    let command = Command::encode_batch(batch.iter().map(|queued| queued.encoded.as_bytes()));
    let abandoned = async {
        for queued in &mut batch {
            queued.result.closed().await;
        }
    };
    // This task must not keep the node open longer than the callers do.
    let outcome = tokio::select! {
        biased;
        () = abandoned => return,
        outcome = cluster.propose_encoded(command) => outcome,
    };
    drop(cluster);
    for (position, queued) in batch.into_iter().enumerate() {
        // The segment may have changed its owner.
        let _ = queued.result.send(match &outcome {
            Ok(outcome) => outcome.of_change(position).map(|()| outcome.index).map_err(ProposeError::Refused),
            Err(error) => Err(error.clone()),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_ends_at_its_limits_and_before_a_repeated_sa() {
        for (len, distinct_sas, expected) in
            [(1, 1_000, SA_BATCH_MAX), (BATCH_LEN_MAX / 2, 1_000, 2), (1, 5, 5)]
        {
            let (batcher, mut queue) = Batcher::new();
            let queued = |n: usize| Queued {
                encoded: vec![0; if n < 2 { len } else { 1 }].into(),
                spis: vec![Spi(n as u64 % distinct_sas)],
                is_urgent: true,
                result: oneshot::channel().0,
            };
            (1..=SA_BATCH_MAX).for_each(|n| batcher.queue.send(queued(n)).unwrap());
            let (batch, left_over) = queue.fill(queued(0));
            assert_eq!((batch.len(), left_over.unwrap().spis), (expected, queued(expected).spis));
        }
    }
}
