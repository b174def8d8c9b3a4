//! What the state machine publishes to the rest of the node: the state, notifications of its changes, and outcomes.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use ipsec::types::{Incarnation, Spi};
use parking_lot::Mutex;
use tokio::sync::{broadcast, oneshot, watch};

use super::journal::JournalWriter;
use super::receipts::Receipts;
use crate::state::{Outcome, State, Touched};
use crate::store::StoreError;

/// The number of `Applied` notifications that a slow reader may lag by before it gets a lag error.
const APPLIED_BACKLOG: usize = 4096;

/// The number of outcomes retained for forwarded proposals.
const AWAITED_MAX: usize = 4096;

/// A notification of the changes at an index. Refused commands change nothing and are not reported. Neither is a
/// `Touched::Request` whose proposer gets the outcome.
#[derive(Clone, Debug, PartialEq)]
pub enum Applied {
    Command {
        index: u64,
        touched: Arc<[Touched]>,
    },
    /// The state was replaced by a snapshot; readers must reread everything.
    Snapshot {
        index: u64,
    },
}

impl Applied {
    fn touches_members(&self) -> bool {
        match self {
            Applied::Command { touched, .. } => touched.contains(&Touched::Members),
            Applied::Snapshot { .. } => true,
        }
    }
}

/// The state and the notifications that the state machine publishes.
#[derive(Debug)]
pub struct Published {
    state: watch::Sender<Arc<State>>,
    applied: broadcast::Sender<Applied>,
    /// The index of the last applied entry of any kind.
    reached: watch::Sender<u64>,
    /// Signalled when the replicated members change.
    members: watch::Sender<()>,
    awaited: RetainedOutcomes,
    state_waiters: StateWaiters,
    /// Set when this binary must stop because it has encountered data from a newer version.
    too_old: watch::Sender<Option<StoreError>>,
    /// The incarnation of this process, set just before its start is proposed.
    pub(crate) process: OnceLock<Incarnation>,
    /// Set when a discontinuity follows the start of this process, or is due and needs a new process.
    pub(crate) superseded: watch::Sender<bool>,
    pub(crate) journal: JournalWriter,
    pub(crate) receipts: Receipts,
    /// The IKE SAs for which a change to the window may take effect after its proposal has ended.
    unresolved: Mutex<BTreeSet<Spi>>,
    /// The weighted size of the batches that were applied since they last caused a snapshot.
    pub(crate) batch_bytes: AtomicUsize,
    pub(crate) is_snapshot_postponed: AtomicBool,
    /// The index of the last applied change of Raft's membership. It is never older than the published state.
    pub(crate) members_index: AtomicU64,
}

/// Callers that wait for the state directly after a given entry, to compare it with another node's.
#[derive(Debug, Default)]
struct StateWaiters {
    waiting: AtomicUsize,
    requests: Mutex<Vec<(u64, oneshot::Sender<Arc<State>>)>>,
}

/// Recent outcomes, retained for forwarded proposals whose index is not known until the leader responds.
#[derive(Debug, Default)]
struct RetainedOutcomes {
    waiting: AtomicUsize,
    outcomes: Mutex<VecDeque<Outcome>>,
}

/// A guard that keeps outcomes retained while it exists.
#[derive(Debug)]
pub struct OutcomeGuard(Arc<Published>);

impl Published {
    pub fn new() -> Arc<Published> {
        let (state, _) = watch::channel(Arc::new(State::default()));
        let (applied, _) = broadcast::channel(APPLIED_BACKLOG);
        let (reached, members, awaited, state_waiters, too_old, process, superseded) = Default::default();
        Arc::new(Published {
            state,
            applied,
            reached,
            members,
            awaited,
            state_waiters,
            too_old,
            process,
            superseded,
            journal: JournalWriter::default(),
            receipts: Receipts::default(),
            unresolved: Mutex::default(),
            batch_bytes: AtomicUsize::new(0),
            is_snapshot_postponed: AtomicBool::new(false),
            members_index: AtomicU64::new(0),
        })
    }

    /// Records that this node must stop because it has encountered data from a newer version. Keeps only the first
    /// error.
    pub fn set_too_old(&self, why: &StoreError) {
        self.too_old.send_if_modified(|known| {
            let changed = known.is_none();
            known.get_or_insert_with(|| why.clone());
            changed
        });
    }

    pub fn too_old(&self) -> watch::Receiver<Option<StoreError>> {
        self.too_old.subscribe()
    }

    pub fn members_changed(&self) -> watch::Receiver<()> {
        self.members.subscribe()
    }

    /// Waits until the entry at `index` is applied.
    pub async fn reached(&self, index: u64) {
        // The sender lives as long as `self`.
        let _ = self.reached.subscribe().wait_for(|reached| *reached >= index).await;
    }

    /// Returns a receiver for the state directly after the entry at `index`, or `None` if that entry is already
    /// applied. The sender is dropped if the index is skipped.
    pub fn state_at(&self, index: u64) -> Option<oneshot::Receiver<Arc<State>>> {
        let (sender, receiver) = oneshot::channel();
        let mut requests = self.state_waiters.requests.lock();
        requests.retain(|(_, sender)| !sender.is_closed());
        requests.push((index, sender));
        self.state_waiters.waiting.store(requests.len(), Ordering::SeqCst);
        (*self.reached.borrow() < index).then_some(receiver)
    }

    /// Notifies the waiters that `state` is the result of applying the entry at `index`.
    pub(super) fn notify_state_waiters(&self, index: u64, state: &State) {
        if self.state_waiters.waiting.load(Ordering::SeqCst) == 0 {
            return;
        }
        let mut requests = self.state_waiters.requests.lock();
        for (at, sender) in requests.extract_if(.., |(at, _)| *at <= index) {
            if at == index {
                // The receiver may have stopped waiting.
                let _ = sender.send(Arc::new(state.clone()));
            }
        }
        self.state_waiters.waiting.store(requests.len(), Ordering::SeqCst);
    }

    /// Starts retaining outcomes. Must be called before the proposal is sent.
    pub fn await_outcomes(self: &Arc<Self>) -> OutcomeGuard {
        self.awaited.waiting.fetch_add(1, Ordering::SeqCst);
        OutcomeGuard(self.clone())
    }

    pub(super) fn keep_awaited<'a>(&self, outcomes: impl Iterator<Item = &'a Outcome>) {
        if self.awaited.waiting.load(Ordering::SeqCst) == 0 {
            return;
        }
        let mut kept = self.awaited.outcomes.lock();
        kept.extend(outcomes.cloned());
        let surplus = kept.len().saturating_sub(AWAITED_MAX);
        kept.drain(..surplus);
    }

    /// Has the next change to this IKE SA reported, even if it is a `Touched::Request`.
    pub fn report_next_change(&self, spi: Spi) {
        self.unresolved.lock().insert(spi);
    }

    pub(super) fn notification(&self, outcome: &Outcome) -> Option<Applied> {
        let mut unresolved = self.unresolved.lock();
        let is_reported = |touched: &Touched| match touched {
            Touched::Request(spi) => unresolved.remove(spi),
            Touched::Ike(spi) | Touched::Blocks(spi) => {
                unresolved.remove(spi);
                true
            }
            _ => true,
        };
        let touched: Vec<Touched> = outcome.touched.iter().copied().filter(is_reported).collect();
        (!touched.is_empty()).then(|| Applied::Command { index: outcome.index, touched: touched.into() })
    }

    pub(super) fn set_state(&self, state: State) {
        self.state.send_replace(Arc::new(state));
    }

    /// Notifies the subscribers of `outcomes`, and then those that wait for an index up to `reached`.
    pub(super) fn notify(&self, outcomes: impl Iterator<Item = Applied>, reached: u64) {
        for applied in outcomes {
            if applied.touches_members() {
                self.members.send_replace(());
            }
            // Sending fails only if there is no subscriber.
            drop(self.applied.send(applied));
        }
        self.reached.send_replace(reached);
    }

    pub fn state(&self) -> Arc<State> {
        self.state.borrow().clone()
    }

    pub fn applied(&self) -> broadcast::Receiver<Applied> {
        self.applied.subscribe()
    }
}

impl OutcomeGuard {
    /// Returns the outcome of the applied command at `index`, or `None` if it arrived in a snapshot or was evicted.
    pub fn outcome(&self, index: u64) -> Option<Outcome> {
        let kept = self.0.awaited.outcomes.lock();
        let position = kept.binary_search_by_key(&index, |outcome| outcome.index).ok()?;
        Some(kept[position].clone())
    }
}

impl Drop for OutcomeGuard {
    fn drop(&mut self) {
        let mut kept = self.0.awaited.outcomes.lock();
        if self.0.awaited.waiting.fetch_sub(1, Ordering::SeqCst) == 1 {
            kept.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_to_a_window_is_reported_only_after_an_unknown_outcome() {
        let (published, [a, b]) = (Published::new(), [Spi(1), Spi(2)]);
        let reported = |touched: &[Touched]| {
            let outcome =
                Outcome { index: 1, touched: touched.into(), result: Ok(crate::state::Effect::Done) };
            match published.notification(&outcome)? {
                Applied::Command { touched, .. } => Some(touched.to_vec()),
                Applied::Snapshot { .. } => unreachable!(),
            }
        };
        let checks = [Touched::Request(a), Touched::Request(b)];
        assert_eq!(reported(&checks), None);
        published.report_next_change(b);
        assert_eq!(reported(&checks), Some(vec![Touched::Request(b)]));
        published.report_next_change(a);
        assert_eq!(reported(&[Touched::Ike(a), Touched::Request(b)]), Some(vec![Touched::Ike(a)]));
        assert_eq!(reported(&checks), None);
    }
}
