//! `RaftStateMachine` on `State`: applies commands, notifies waiters, and builds and installs snapshots.
//!
//! The state is kept in memory; on disk it consists of the last snapshot and the log after it. After each batch of
//! entries, the new state is published before the proposers get their responses, so a proposer always finds its effect
//! in the published state.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use futures_util::{Stream, StreamExt};
use ipsec::record::{Change, Step};
use ipsec::types::{Incarnation, Spi};
use openraft::OptionalSend;
use openraft::entry::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use tokio::sync::{broadcast, oneshot, watch};

use super::journal::{JournalEntry, JournalWriter};
use super::receipts::Receipts;
use super::{
    Answer, OrLogId, OrSnapshotMeta, OrStoredMembership, Proposal, TypeConfig, log_id, members, meta,
    or_entry, or_log_id, or_membership, or_meta,
};
use crate::blocking::run_in_background;
use crate::continuity::era;
use crate::state::{
    Command, Outcome, Refusal, Sas, State, Touched, supported_version, unsupported_version_message,
};
use crate::store::snapshot::{Meta, SnapshotFile, Snapshots};
use crate::store::{LogId, LogStore, Members, StoreError};

type OrSnapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// The number of `Applied` notifications that a slow reader may lag by before it gets a lag error.
const APPLIED_BACKLOG: usize = 4096;

/// The number of outcomes retained for forwarded proposals.
const AWAITED_MAX: usize = 4096;

/// The number of entries that `replay` reads at a time.
const REPLAY_STEP: u64 = 1024;

/// The pause between attempts to write a snapshot on a full disk.
const SNAPSHOT_RETRY: std::time::Duration = std::time::Duration::from_secs(10);

/// A liveness check counts towards the next snapshot with this fraction of its bytes, because it is replayed that much
/// faster than other changes.
const CHECK_WEIGHT_DIVISOR: usize = 4;

/// The usual size of a change in a batch, without the messages in it.
const CHANGE_OVERHEAD: usize = 38;

/// The largest such change of a liveness check. An empty INFORMATIONAL message has at most 96 bytes.
const CHECK_LEN_MAX: usize = CHANGE_OVERHEAD + 128;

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
        let mut requests = self.state_waiters.requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests.push((index, sender));
        self.state_waiters.waiting.store(requests.len(), Ordering::SeqCst);
        (*self.reached.borrow() < index).then_some(receiver)
    }

    /// Notifies the waiters that `state` is the result of applying the entry at `index`.
    fn notify_state_waiters(&self, index: u64, state: &State) {
        if self.state_waiters.waiting.load(Ordering::SeqCst) == 0 {
            return;
        }
        let mut requests = self.state_waiters.requests.lock().unwrap_or_else(PoisonError::into_inner);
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

    fn keep_awaited<'a>(&self, outcomes: impl Iterator<Item = &'a Outcome>) {
        if self.awaited.waiting.load(Ordering::SeqCst) == 0 {
            return;
        }
        let mut kept = self.awaited.outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        kept.extend(outcomes.cloned());
        let surplus = kept.len().saturating_sub(AWAITED_MAX);
        kept.drain(..surplus);
    }

    /// Has the next change to this IKE SA reported, even if it is a `Touched::Request`.
    pub fn report_next_change(&self, spi: Spi) {
        self.unresolved.lock().unwrap_or_else(PoisonError::into_inner).insert(spi);
    }

    fn notification(&self, outcome: &Outcome) -> Option<Applied> {
        let mut unresolved = self.unresolved.lock().unwrap_or_else(PoisonError::into_inner);
        let is_reported = |touched: &Touched| match touched {
            Touched::Request(spi) => unresolved.remove(spi),
            Touched::Ike(spi) => {
                unresolved.remove(spi);
                true
            }
            _ => true,
        };
        let touched: Vec<Touched> = outcome.touched.iter().copied().filter(is_reported).collect();
        (!touched.is_empty()).then(|| Applied::Command { index: outcome.index, touched: touched.into() })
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
        let kept = self.0.awaited.outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        let position = kept.binary_search_by_key(&index, |outcome| outcome.index).ok()?;
        Some(kept[position].clone())
    }
}

impl Drop for OutcomeGuard {
    fn drop(&mut self) {
        let mut kept = self.0.awaited.outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        if self.0.awaited.waiting.fetch_sub(1, Ordering::SeqCst) == 1 {
            kept.clear();
        }
    }
}

#[derive(Debug)]
pub struct StateMachine {
    state: State,
    last: Option<LogId>,
    members: Members,
    members_at: Option<LogId>,
    snapshots: Arc<Snapshots>,
    published: Arc<Published>,
    /// The journal entries that wait for the state to be published.
    unpublished: Vec<JournalEntry>,
    /// Ends a postponed snapshot when it is dropped, because the node may have left its cluster.
    running: tokio::sync::watch::Sender<()>,
}

/// A snapshot builder, holding a copy of the state that later entries do not change.
#[derive(Debug)]
pub struct Builder {
    state: State,
    meta: Meta,
    snapshots: Arc<Snapshots>,
    published: Arc<Published>,
    running: tokio::sync::watch::Receiver<()>,
}

impl StateMachine {
    /// Loads the newest snapshot. openraft applies the log entries after it.
    pub fn open(snapshots: Arc<Snapshots>, published: Arc<Published>) -> Result<StateMachine, StoreError> {
        let (state, meta) = match snapshots.latest()? {
            Some(file) => (file.state()?, file.meta),
            None => (State::default(), Meta::default()),
        };
        let Meta { last, members, members_at } = meta;
        let unpublished = vec![JournalEntry::Skipped { index: last.map_or(0, |last| last.index) }];
        let mut machine = StateMachine {
            state,
            last,
            members,
            members_at,
            snapshots,
            published,
            unpublished,
            running: Default::default(),
        };
        machine.enter_era();
        machine.publish(std::iter::empty());
        Ok(machine)
    }

    /// Returns the state after all entries of `log`, committed or not, and the last of them. Publishes nothing.
    pub fn replay(
        snapshots: Arc<Snapshots>,
        log: &dyn LogStore,
    ) -> Result<(State, Option<LogId>), StoreError> {
        let failed = |why: String| StoreError::Engine { doing: "replay the log", why };
        let mut machine = StateMachine::open(snapshots, Published::new())?;
        drop(machine.published.journal.take_reader());
        let next = |machine: &StateMachine| machine.last.map_or(0, |last| last.index + 1);
        let end = log.bounds().last.map_or(0, |last| last.index + 1);
        while next(&machine) < end {
            let first = next(&machine);
            let entries = log.read(first..end.min(first + REPLAY_STEP))?;
            if entries.first().is_none_or(|entry| entry.id.index != first || Some(entry.id) < machine.last) {
                return Err(failed("it has changed meanwhile".into()));
            }
            for entry in entries {
                let id = entry.id;
                let payload = or_entry(entry).map_err(failed)?.payload;
                machine.apply_one(id, payload).map_err(|error| failed(error.to_string()))?;
            }
        }
        Ok((machine.state, machine.last))
    }

    /// Returns the last applied entry.
    pub fn last(&self) -> Option<LogId> {
        self.last
    }

    fn apply_one(
        &mut self,
        id: LogId,
        payload: EntryPayload<Proposal, super::OrMembership>,
    ) -> io::Result<Answer> {
        self.last = Some(id);
        self.enter_era();
        match payload {
            EntryPayload::Blank => Ok(Answer(None)),
            EntryPayload::Normal(Proposal(bytes)) => {
                // An entry that this version cannot decode must not be skipped, or the replicas would diverge.
                let command = Command::decode(bytes.as_bytes())
                    .map_err(|error| self.fail_too_old(format!("cannot decode log entry {id}: {error}")))?;
                // Checked here because `State` does not track Raft's membership.
                let voters = self.members_at.map(LogId::voters_at);
                let before = self.state.sas().clone();
                let apply = || match &command {
                    Command::Assign(assign) if assign.has_stale_voters(voters) => {
                        self.state.refuse(id.index, Refusal::VotersChanged)
                    }
                    command => self.state.apply(id.index, command),
                };
                let outcome = catch_unwind(AssertUnwindSafe(apply)).map_err(|_| {
                    io::Error::other(format!("entry {id} violated an invariant of the state"))
                })?;
                self.note_transitions(&before, &command, &outcome);
                for (change, is_accepted) in command.changes(&outcome) {
                    self.published.receipts.complete(change, is_accepted.then_some(id.index));
                }
                if let Command::SaBatch(changes) = &command {
                    self.published.batch_bytes.fetch_add(weight(changes, bytes.len()), Ordering::Relaxed);
                }
                match self.state.cluster() {
                    Some(cluster) if cluster.version > supported_version() => {
                        Err(self.fail_too_old(unsupported_version_message(cluster.version)))
                    }
                    _ => Ok(Answer(Some(outcome))),
                }
            }
            EntryPayload::Membership(membership) => {
                self.members = members(&membership);
                self.members_at = Some(id);
                Ok(Answer(None))
            }
        }
    }

    /// Notes for the journal what a command has done to the sessions. `before` are the SAs that it was applied to.
    fn note_transitions(&mut self, before: &Sas, command: &Command, outcome: &Outcome) {
        if outcome.result.is_err() || !self.published.journal.is_read() {
            return;
        }
        for (change, _) in command.changes(outcome).filter(|&(_, is_accepted)| is_accepted) {
            let entry =
                |transition| JournalEntry::Applied { index: outcome.index, at: change.at, transition };
            self.unpublished.extend(self.state.transitions(before, change).into_iter().map(entry));
        }
        let (at, transitions) = match command {
            Command::Terminate(terminate) => (terminate.at, self.state.closures(&outcome.touched)),
            Command::ChangeUser(change) => (change.at, self.state.closures(&outcome.touched)),
            Command::ChangeUsers(all) if !all.is_empty() => {
                (all[0].at, self.state.closures(&outcome.touched))
            }
            Command::Assign(assign) => {
                (assign.at, assign.segments.iter().filter_map(|&(it, _)| self.state.assignment(it)).collect())
            }
            _ => return,
        };
        let entry = |transition| JournalEntry::Applied { index: outcome.index, at, transition };
        self.unpublished.extend(transitions.into_iter().map(entry));
    }

    /// Applies the discontinuity if the last entry is in a new era. A snapshot from an older release has no era, so all
    /// of its SAs count as stale.
    fn enter_era(&mut self) {
        let era = self.last.map_or(0, |last| era(last.term));
        if self.state.enter_era(era) {
            tracing::info!(era, stale_sas = self.state.stale().len(), "discontinuity in the log");
        }
    }

    /// Returns whether this process started in an earlier era than the state's. A snapshot may come from a history that
    /// does not contain the process.
    fn is_superseded(&self) -> bool {
        let (before, stale) = (self.published.state(), self.state.stale());
        let started = |process| before.members().iter().any(|member| member.incarnation == process);
        let process = self.published.process.get().filter(|_| before.stale().era() != stale.era());
        process.is_some_and(|&process| stale.has_process(process) || started(process))
    }

    fn fail_too_old(&self, why: String) -> io::Error {
        let error = StoreError::SoftwareTooOld { why };
        self.published.set_too_old(&error);
        error.into()
    }

    fn publish(&mut self, outcomes: impl Iterator<Item = Applied>) {
        if self.is_superseded() {
            self.published.superseded.send_replace(true);
        }
        self.published.state.send_replace(Arc::new(self.state.clone()));
        self.published.journal.allow_for(self.state.sas().len());
        std::mem::take(&mut self.unpublished)
            .into_iter()
            .for_each(|entry| self.published.journal.push(entry));
        for applied in outcomes {
            if applied.touches_members() {
                self.published.members.send_replace(());
            }
            // Sending fails only if there is no subscriber.
            drop(self.published.applied.send(applied));
        }
        self.published.reached.send_replace(self.last.map_or(0, |last| last.index));
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<OrLogId>, OrStoredMembership), io::Error> {
        let membership = or_membership(self.members.clone()).map_err(io::Error::other)?;
        let stored = OrStoredMembership::new(self.members_at.map(or_log_id), membership);
        Ok((self.last.map(or_log_id), stored))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut answers = Vec::new();
        let mut failed = None;
        while let Some(item) = entries.next().await {
            let applied = item.and_then(|(entry, responder)| {
                let id = log_id(&entry.log_id);
                let answer = self.apply_one(id, entry.payload)?;
                self.published.notify_state_waiters(id.index, &self.state);
                Ok((answer, responder))
            });
            match applied {
                Ok(applied) => answers.push(applied),
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            }
        }
        self.published.keep_awaited(answers.iter().filter_map(|(answer, _)| answer.0.as_ref()));
        let published = self.published.clone();
        self.publish(answers.iter().filter_map(|(answer, _)| published.notification(answer.0.as_ref()?)));
        for (answer, responder) in answers {
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        failed.map_or(Ok(()), Err)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.published.journal.push(JournalEntry::Reached { index: self.last.map_or(0, |last| last.index) });
        Builder {
            state: self.state.clone(),
            meta: Meta { last: self.last, members: self.members.clone(), members_at: self.members_at },
            snapshots: self.snapshots.clone(),
            published: self.published.clone(),
            running: self.running.subscribe(),
        }
    }

    async fn install_snapshot(
        &mut self,
        or: &OrSnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        let meta = meta(or);
        if meta != snapshot.meta {
            return Err(io::Error::other("the snapshot's metadata differs from the announced metadata"));
        }
        let snapshots = self.snapshots.clone();
        let install = move || {
            let state = snapshot.state()?;
            snapshots.adopt(&snapshot)?;
            Ok::<_, io::Error>(state)
        };
        self.state = run_in_background(install).await.map_err(io::Error::other)??;
        self.last = meta.last;
        self.members = meta.members;
        self.members_at = meta.members_at;
        self.enter_era();
        let index = self.last.map_or(0, |last| last.index);
        tracing::info!(index, "installed a snapshot");
        self.unpublished.push(JournalEntry::Skipped { index });
        self.publish(std::iter::once(Applied::Snapshot { index }));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<OrSnapshot>, io::Error> {
        let Some(file) = self.snapshots.latest()? else { return Ok(None) };
        Ok(Some(Snapshot { meta: or_meta(&file.meta).map_err(io::Error::other)?, snapshot: file }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFile;

    /// Waits while the disk is full, because any error stops openraft. The log is not purged meanwhile.
    async fn build_snapshot(&mut self) -> Result<OrSnapshot, io::Error> {
        let file = loop {
            let (state, meta, snapshots) = (self.state.clone(), self.meta.clone(), self.snapshots.clone());
            let write = move || snapshots.create(meta, |out| state.encode_snapshot(out));
            match run_in_background(write).await.map_err(io::Error::other)? {
                Err(error) if error.is_disk_full() => tracing::warn!(%error, "postponing the snapshot"),
                written => break written?,
            }
            self.published.is_snapshot_postponed.store(true, Ordering::Relaxed);
            if tokio::time::timeout(SNAPSHOT_RETRY, self.running.changed()).await.is_ok() {
                return Err(io::Error::other("Raft has stopped"));
            }
        };
        self.published.is_snapshot_postponed.store(false, Ordering::Relaxed);
        Ok(Snapshot { meta: or_meta(&file.meta).map_err(io::Error::other)?, snapshot: file })
    }
}

/// Returns the bytes with which a batch of `len` bytes counts towards the next snapshot.
fn weight(changes: &[Change], len: usize) -> usize {
    let len_of = |change: &Change| match &change.steps[..] {
        [Step::Requested(request)] => CHANGE_OVERHEAD + request.octets.len(),
        [Step::Responded { octets, .. }] => CHANGE_OVERHEAD + octets.len(),
        _ => CHANGE_OVERHEAD,
    };
    let lengths = changes.iter().filter(|change| change.is_window_only()).map(len_of);
    let checks = lengths.filter(|len| *len <= CHECK_LEN_MAX).sum::<usize>().min(len);
    len - checks + checks / CHECK_WEIGHT_DIVISOR
}

#[cfg(test)]
mod tests {
    use ipsec::types::{Epoch, Incarnation, Millis, Segment};

    use super::*;
    use crate::state::{Assign, Cause, NodeId, Owner, Takeover, VotersAt};
    use crate::store::Peer;
    use crate::store::identity::Phase;
    use crate::test_support::{identity, open_machine, temp_data_dir};

    const RUN: Incarnation = Incarnation(7);

    fn takeover(voters: Option<VotersAt>) -> Command {
        let from = Owner { node: NodeId(1), incarnation: RUN };
        let granters = vec![(NodeId(2), RUN)];
        Command::Assign(Assign {
            segments: vec![(Segment(7), Epoch(1))],
            to: NodeId(2),
            incarnation: RUN,
            standby: None,
            cause: Cause::NodeSilent,
            at: Millis(1),
            takeover: Some(Takeover { from, fence_generation: 0, granters, voters, silent_ms: 1 }),
        })
    }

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

    /// Without a cluster, `State` refuses everything with `NoCluster`, which shows that the command reached it.
    #[test]
    fn fence_grants_must_match_current_voters() {
        let (_dir, data_dir) = temp_data_dir();
        let mut machine = open_machine(&data_dir, &identity(1, Phase::Founding), Published::new());

        let id = |index: u64| LogId { term: 2, node: 1, index };
        let voters = |ids: &[u64]| {
            let nodes = ids.iter().map(|&id| (id, Peer::default())).collect();
            let members = Members { voters: vec![ids.iter().copied().collect()], nodes };
            EntryPayload::Membership(or_membership(members).unwrap())
        };
        let (old, new) = (id(1).voters_at(), id(2).voters_at());
        machine.apply_one(id(1), voters(&[1, 2, 3])).unwrap();
        machine.apply_one(id(2), voters(&[1, 3, 4])).unwrap();
        let mut refused = |index: u64, command: Command| {
            let proposal = Proposal(Arc::new(command.encode().into()));
            let answer = machine.apply_one(id(index), EntryPayload::Normal(proposal)).unwrap();
            answer.0.unwrap().result.unwrap_err()
        };
        for (index, named, refusal) in [
            (3, Some(old), Refusal::VotersChanged),
            (4, Some(VotersAt { term: 1, ..new }), Refusal::VotersChanged),
            (5, Some(new), Refusal::NoCluster),
            (6, None, Refusal::NoCluster),
        ] {
            assert_eq!(refused(index, takeover(named)), refusal, "{named:?}");
        }
        assert_eq!(machine.state.applied(), 6);
    }
}
