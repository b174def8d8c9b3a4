//! Combines this node's concurrent changes to IKE SAs into log entries, from cluster version 3.
//!
//! ```text
//!   commit ─> queue ─> one entry ─> each change gets its own result
//!               └─ fills while the previous entry is in flight, or while it holds only liveness checks
//! ```
//!
//! An entry costs far more than a change: messages, flushes and wake-ups on every node. No two changes of an entry name
//! the same IKE SA, so the states before and after the entry show what each of them did.
//!
//! `wait_of` has the waits of our own checks. A caller may allow a longer one, as for the response to a peer's check.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use ipsec::limits::LIVENESS_TICK_MS;
use ipsec::record::{Change, Purpose, Step};
use ipsec::types::Spi;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::cluster::{Cluster, PROPOSALS_MAX, WeakCluster};
use crate::state::limits::SA_BATCH_MAX;
use crate::state::{Command, NodeId, State};
use crate::types::ProposeError;

/// A batch takes no further change once it has this many bytes.
const BATCH_LEN_MAX: usize = 64 << 10;

/// The longest wait for the previous entry, which may have gone to a failed leader.
const PREVIOUS_WAIT_MAX: Duration = Duration::from_millis(15);

/// After an entry that several exchanges have shared, the queue fills for this multiple of its commit time, up to a limit.
/// Commits slow down when CPU time is short, so batches then grow.
const PAUSE_FACTOR: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_millis(8);

/// The time for which a liveness check waits for the others of its tick.
const LIVENESS_WAIT: Duration = Duration::from_millis(10);

/// The time for which the conclusion of a check waits. It then shares an entry with the checks of the next tick.
const CONCLUSION_WAIT: Duration = Duration::from_millis(LIVENESS_TICK_MS);

/// For this time after `hurry`, no change waits longer than `LIVENESS_WAIT`. Its task may not have queued it yet.
const HURRY_PERIOD: Duration = Duration::from_millis(50);

/// The number of unfinished changes from which the log counts as congested.
const CONGESTED_FROM: usize = 4 * SA_BATCH_MAX;

pub(super) struct Batcher {
    queue: Queue,
    slots: Semaphore,
}

/// The changes of a `Batcher` that have not been proposed.
#[derive(Clone, Default)]
pub(super) struct Queue(Arc<Shared>);

#[derive(Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    /// Notified when the next entry is due earlier, and at the close. Other changes wake no task.
    changed: Notify,
}

#[derive(Default)]
struct Waiting {
    /// Bounded by `Batcher::slots`.
    changes: VecDeque<Queued>,
    /// The time of the next entry, if there are changes.
    due: Option<Instant>,
    hurried_until: Option<Instant>,
    is_closed: bool,
}

struct Queued {
    encoded: Secret,
    spis: Vec<Spi>,
    is_urgent: bool,
    result: oneshot::Sender<Result<u64, ProposeError>>,
}

/// Returns the time for which a change of `node` may wait for others.
pub(super) fn wait_of(change: &Change, state: &State, node: NodeId) -> Duration {
    let is_checked = || {
        let request = state.record(change.spi).and_then(|record| record.outstanding.as_ref());
        request.is_some_and(|request| request.purpose == Purpose::Liveness)
    };
    match change.steps[..] {
        // With own addresses, an outstanding check would delay the peer's move after a takeover.
        [Step::Concluded { .. }] if is_checked() && !state.members().has_own_addresses(node) => {
            CONCLUSION_WAIT
        }
        [Step::Concluded { .. } | Step::Requested(_)] if change.is_window_only() => LIVENESS_WAIT,
        _ => Duration::ZERO,
    }
}

impl Batcher {
    pub fn new() -> (Batcher, Queue) {
        let queue = Queue::default();
        (Batcher { queue: queue.clone(), slots: Semaphore::new(PROPOSALS_MAX) }, queue)
    }

    /// Commits `change` after it has waited for others for up to `wait`, and returns the index of its entry.
    pub async fn commit(&self, change: Change, wait: Duration) -> Result<u64, ProposeError> {
        let stopped = || ProposeError::Fatal("the node is shutting down".into());
        let _slot = self.slots.acquire().await.map_err(|_| stopped())?;
        let (result, committed) = oneshot::channel();
        let (encoded, spis) = (change.encode().into(), change.spis());
        self.queue.push(Queued { encoded, spis, is_urgent: wait.is_zero(), result }, wait);
        committed.await.map_err(|_| stopped())?
    }

    /// Ends the wait of the queued changes.
    pub fn hurry(&self) {
        let (mut waiting, now) = (self.queue.lock(), Instant::now());
        waiting.hurried_until = Some(now + HURRY_PERIOD);
        self.queue.advance(waiting, now);
    }

    pub fn is_congested(&self) -> bool {
        PROPOSALS_MAX - self.slots.available_permits() >= CONGESTED_FROM
    }
}

impl Drop for Batcher {
    fn drop(&mut self) {
        self.queue.close();
    }
}

impl Queue {
    /// Proposes the queued changes until the node is closed.
    pub async fn run(self, cluster: WeakCluster) {
        // If the runtime drops this task, no caller may wait for it.
        let _closer = Closer(self.clone());
        while self.until_due().await {
            let (batch, is_complete) = self.fill();
            let Some(cluster) = cluster.upgrade() else { return };
            let (started, is_shared) = (Instant::now(), batch.iter().filter(|it| it.is_urgent).count() > 1);
            let _ = timeout(PREVIOUS_WAIT_MAX, crate::task::spawn(propose(cluster, batch))).await;
            if is_shared && is_complete {
                sleep((started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
            }
        }
    }

    fn push(&self, queued: Queued, wait: Duration) {
        let mut waiting = self.lock();
        if !waiting.is_closed {
            waiting.changes.push_back(queued);
            let now = Instant::now();
            let wait = match waiting.hurried_until {
                _ if waiting.changes.len() >= SA_BATCH_MAX => Duration::ZERO,
                Some(until) if now < until => wait.min(LIVENESS_WAIT),
                _ => wait,
            };
            self.advance(waiting, now + wait);
        }
    }

    /// Makes the next entry due by `due`, if there are changes for one.
    fn advance(&self, mut waiting: MutexGuard<'_, Waiting>, due: Instant) {
        if !waiting.changes.is_empty() && waiting.due.is_none_or(|known| due < known) {
            waiting.due = Some(due);
            drop(waiting);
            self.0.changed.notify_one();
        }
    }

    /// Waits until the next entry is due. Returns false once the queue is closed.
    async fn until_due(&self) -> bool {
        loop {
            let next = Some(self.lock()).filter(|waiting| !waiting.is_closed).map(|waiting| waiting.due);
            match next {
                None => return false,
                Some(None) => self.0.changed.notified().await,
                Some(Some(due)) if due <= Instant::now() => return true,
                Some(Some(due)) => drop(timeout_at(due, self.0.changed.notified()).await),
            }
        }
    }

    /// Takes the next batch. Also returns whether it has all the queued changes.
    fn fill(&self) -> (Vec<Queued>, bool) {
        let (mut waiting, mut named, mut len) = (self.lock(), BTreeSet::new(), 0);
        let fits = |next: &&Queued| {
            let fits = len < BATCH_LEN_MAX && next.spis.iter().all(|&spi| named.insert(spi));
            len += next.encoded.len();
            fits
        };
        let count = waiting.changes.iter().take(SA_BATCH_MAX).take_while(fits).count();
        let batch = waiting.changes.drain(..count).collect();
        // The rest is due at once.
        waiting.due = waiting.due.filter(|_| !waiting.changes.is_empty());
        (batch, waiting.changes.is_empty())
    }

    fn close(&self) {
        *self.lock() = Waiting { is_closed: true, ..Waiting::default() };
        self.0.changed.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.0.waiting.lock()
    }
}

/// Closes a queue when it is dropped, which fails the queued and all later changes.
struct Closer(Queue);

impl Drop for Closer {
    fn drop(&mut self) {
        self.0.close();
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
    use futures_util::FutureExt;

    use super::*;

    fn push(queue: &Queue, spi: u64, len: usize, wait: Duration) {
        let (encoded, result) = (vec![0; len].into(), oneshot::channel().0);
        queue.push(Queued { encoded, spis: vec![Spi(spi)], is_urgent: wait.is_zero(), result }, wait);
    }

    #[test]
    fn batch_ends_at_its_limits_and_before_a_repeated_sa() {
        for (len, distinct_sas, expected) in
            [(1, 1_000, SA_BATCH_MAX), (BATCH_LEN_MAX / 2, 1_000, 2), (1, 5, 5)]
        {
            let queue = Queue::default();
            for n in 0..=SA_BATCH_MAX {
                push(&queue, n as u64 % distinct_sas, if n < 2 { len } else { 1 }, Duration::ZERO);
            }
            let (batch, is_complete) = queue.fill();
            assert_eq!((batch.len(), is_complete), (expected, false));
            assert_eq!(queue.fill().0[0].spis, [Spi(expected as u64 % distinct_sas)]);
        }
    }

    #[tokio::test]
    async fn wait_ends_with_an_urgent_change_a_full_batch_or_a_hurry() {
        const LONG: Duration = Duration::from_secs(3_600);
        let endings: [fn(&Batcher); 3] = [
            |batcher| push(&batcher.queue, 1, 1, Duration::ZERO),
            |batcher| (1..SA_BATCH_MAX as u64).for_each(|spi| push(&batcher.queue, spi, 1, LONG)),
            Batcher::hurry,
        ];
        let (batcher, queue) = Batcher::new();
        for end in endings {
            push(&queue, 0, 1, LONG);
            assert_eq!(queue.until_due().now_or_never(), None);
            end(&batcher);
            assert_eq!(queue.until_due().now_or_never(), Some(true));
            assert!(queue.fill().1, "the entry takes the waiting change along");
        }
        *queue.lock().hurried_until.as_mut().unwrap() += LONG;
        push(&queue, 0, 1, LONG);
        assert!(queue.lock().due <= Some(Instant::now() + LIVENESS_WAIT), "a change that follows a hurry");
        drop(batcher);
        assert!(!queue.until_due().await);
    }
}
