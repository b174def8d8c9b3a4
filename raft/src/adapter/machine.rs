//! `RaftStateMachine` on `State`: applies commands, tells who waits, builds and installs snapshots.
//!
//! The state lives in memory; on disk it is the last snapshot and the log behind it. After each batch of entries the
//! new state is published first, then the proposers are answered: whoever has an answer finds its effect in the
//! published state.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use futures_util::{Stream, StreamExt};
use ipsec::types::Incarnation;
use openraft::entry::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft::{OptionalSend, RaftTypeConfig};
use tokio::sync::{broadcast, oneshot, watch};

use super::{
    Answer, OrLogId, OrSnapshotMeta, OrStoredMembership, Proposal, TypeConfig, log_id, members, meta,
    or_log_id, or_membership, or_meta,
};
use crate::blocking::aside;
use crate::continuity::era;
use crate::state::{Command, Outcome, Refusal, State, Touched, not_spoken, speaks};
use crate::store::snapshot::{Meta, SnapshotFile, Snapshots};
use crate::store::{LogId, Members, StoreError};

type OrSnapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// Batches of `Applied` that a slow reader may lag behind before it is told that it missed some.
const APPLIED_BACKLOG: usize = 4096;

/// Outcomes that are kept for who awaits one.
const AWAITED_MAX: usize = 4096;

/// What changed at an index. Refused commands change nothing and are not told.
#[derive(Clone, Debug, PartialEq)]
pub enum Applied {
    Command {
        index: u64,
        touched: Arc<[Touched]>,
    },
    /// The whole state came from a snapshot: read everything again.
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

/// Where the state machine shows what it has.
#[derive(Debug)]
pub struct Published {
    state: watch::Sender<Arc<State>>,
    applied: broadcast::Sender<Applied>,
    /// The last entry that is applied, be it a command or not.
    reached: watch::Sender<u64>,
    /// Changed when the replicated members do.
    members: watch::Sender<()>,
    awaited: Awaited,
    passing: Passing,
    /// Why this program cannot go on, and a newer one can.
    outgrown: watch::Sender<Option<StoreError>>,
    /// This process, from just before its start is proposed.
    pub(crate) process: OnceLock<Incarnation>,
    /// Set when a discontinuity follows the start of this process, or is due and needs a new process.
    pub(crate) superseded: watch::Sender<bool>,
}

/// Those who want the state as it is right after one entry, to compare it with another node's.
#[derive(Debug, Default)]
struct Passing {
    waiting: AtomicUsize,
    wanted: Mutex<Vec<(u64, oneshot::Sender<Arc<State>>)>>,
}

/// Outcomes that somebody here waits for who knows their index only later: proposals that another node commits.
#[derive(Debug, Default)]
struct Awaited {
    waiting: AtomicUsize,
    outcomes: Mutex<VecDeque<Outcome>>,
}

/// Says that outcomes are awaited, as long as it lives.
#[derive(Debug)]
pub struct Awaiting(Arc<Published>);

impl Published {
    pub fn new() -> Arc<Published> {
        let (state, _) = watch::channel(Arc::new(State::default()));
        let (applied, _) = broadcast::channel(APPLIED_BACKLOG);
        let (reached, members, awaited, passing, outgrown, process, superseded) = Default::default();
        Arc::new(Published {
            state,
            applied,
            reached,
            members,
            awaited,
            passing,
            outgrown,
            process,
            superseded,
        })
    }

    /// This node has met something that only a newer program knows, and must stop: the first one is told.
    pub fn outgrow(&self, why: &StoreError) {
        self.outgrown.send_if_modified(|known| {
            let news = known.is_none();
            known.get_or_insert_with(|| why.clone());
            news
        });
    }

    pub fn outgrown(&self) -> watch::Receiver<Option<StoreError>> {
        self.outgrown.subscribe()
    }

    pub fn members_changed(&self) -> watch::Receiver<()> {
        self.members.subscribe()
    }

    /// Waits until the entry at `index` is applied.
    pub async fn reached(&self, index: u64) {
        // The sender lives as long as this.
        let _ = self.reached.subscribe().wait_for(|reached| *reached >= index).await;
    }

    /// The state right after the entry at `index`; `None` when that is past. Dropped unsent when it turns out to be.
    pub fn state_at(&self, index: u64) -> Option<oneshot::Receiver<Arc<State>>> {
        let (sender, receiver) = oneshot::channel();
        let mut wanted = self.passing.wanted.lock().unwrap_or_else(PoisonError::into_inner);
        wanted.push((index, sender));
        self.passing.waiting.store(wanted.len(), Ordering::SeqCst);
        (*self.reached.borrow() < index).then_some(receiver)
    }

    /// The entry at `index` is applied to `state`.
    fn pass(&self, index: u64, state: &State) {
        if self.passing.waiting.load(Ordering::SeqCst) == 0 {
            return;
        }
        let mut wanted = self.passing.wanted.lock().unwrap_or_else(PoisonError::into_inner);
        for (at, sender) in wanted.extract_if(.., |(at, _)| *at <= index) {
            if at == index {
                // Whoever does not wait any more needs no answer.
                let _ = sender.send(Arc::new(state.clone()));
            }
        }
        self.passing.waiting.store(wanted.len(), Ordering::SeqCst);
    }

    /// To be called before the proposal is sent.
    pub fn await_outcomes(self: &Arc<Self>) -> Awaiting {
        self.awaited.waiting.fetch_add(1, Ordering::SeqCst);
        Awaiting(self.clone())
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

    pub fn state(&self) -> Arc<State> {
        self.state.borrow().clone()
    }

    pub fn applied(&self) -> broadcast::Receiver<Applied> {
        self.applied.subscribe()
    }
}

impl Awaiting {
    /// What came of the command at `index`, which is applied. `None`: it came with a snapshot, or is too long ago.
    pub fn outcome(&self, index: u64) -> Option<Outcome> {
        let kept = self.0.awaited.outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        let place = kept.binary_search_by_key(&index, |outcome| outcome.index).ok()?;
        Some(kept[place].clone())
    }
}

impl Drop for Awaiting {
    fn drop(&mut self) {
        let mut kept = self.0.awaited.outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        if self.0.awaited.waiting.fetch_sub(1, Ordering::SeqCst) == 1 {
            kept.clear();
        }
    }
}

#[derive(Debug)]
pub struct Machine {
    state: State,
    last: Option<LogId>,
    members: Members,
    members_at: Option<LogId>,
    snapshots: Arc<Snapshots>,
    published: Arc<Published>,
}

/// A view of the state that later entries do not change.
#[derive(Debug)]
pub struct Builder {
    state: State,
    meta: Meta,
    snapshots: Arc<Snapshots>,
}

impl Machine {
    /// Starts with the newest snapshot. The log behind it is applied by openraft.
    pub fn open(snapshots: Arc<Snapshots>, published: Arc<Published>) -> Result<Machine, StoreError> {
        let (state, meta) = match snapshots.latest()? {
            Some(file) => (file.state()?, file.meta),
            None => (State::default(), Meta::default()),
        };
        let Meta { last, members, members_at } = meta;
        let mut machine = Machine { state, last, members, members_at, snapshots, published };
        machine.enter_era();
        machine.publish(std::iter::empty());
        Ok(machine)
    }

    /// The last entry that is applied.
    pub fn last(&self) -> Option<LogId> {
        self.last
    }

    fn apply_one(
        &mut self,
        id: LogId,
        payload: EntryPayload<Proposal, u64, crate::store::Peer>,
    ) -> io::Result<Answer> {
        self.last = Some(id);
        self.enter_era();
        match payload {
            EntryPayload::Blank => Ok(Answer(None)),
            EntryPayload::Normal(Proposal(octets)) => {
                // An entry that this version cannot read must not be skipped: the states would differ from here on.
                let command = Command::decode(octets.as_bytes()).map_err(|error| {
                    self.outgrown(format!("entry {id} of the log cannot be read: {error}"))
                })?;
                // Membership is Raft's, so `State` cannot know.
                let voters = self.members_at.map(LogId::voters_at);
                let apply = || match &command {
                    Command::Assign(assign) if assign.is_by_other_voters(voters) => {
                        self.state.refuse(id.index, Refusal::VotersChanged)
                    }
                    command => self.state.apply(id.index, command),
                };
                let outcome = catch_unwind(AssertUnwindSafe(apply))
                    .map_err(|_| io::Error::other(format!("entry {id} broke an invariant of the state")))?;
                match self.state.cluster() {
                    Some(cluster) if cluster.version > speaks() => {
                        Err(self.outgrown(not_spoken(cluster.version)))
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

    /// Applies the discontinuity if the last entry is of a new era. A snapshot of an older release has no era, so all of its SAs
    /// count as stale.
    fn enter_era(&mut self) {
        let era = self.last.map_or(0, |last| era(last.term));
        if self.state.enter_era(era) {
            tracing::info!(era, stale_sas = self.state.stale().len(), "discontinuity in the log");
        }
    }

    /// Whether this process started in an earlier era than the state's. A snapshot may come from a history that never knew it.
    fn is_superseded(&self) -> bool {
        let (before, stale) = (self.published.state(), self.state.stale());
        let started = |process| before.members().iter().any(|member| member.incarnation == process);
        let process = self.published.process.get().filter(|_| before.stale().era() != stale.era());
        process.is_some_and(|&process| stale.has_process(process) || started(process))
    }

    fn outgrown(&self, why: String) -> io::Error {
        let error = StoreError::Outgrown { why };
        self.published.outgrow(&error);
        error.into()
    }

    fn publish(&self, outcomes: impl Iterator<Item = Applied>) {
        if self.is_superseded() {
            self.published.superseded.send_replace(true);
        }
        self.published.state.send_replace(Arc::new(self.state.clone()));
        for applied in outcomes {
            if applied.touches_members() {
                self.published.members.send_replace(());
            }
            // An error means that nobody listens.
            drop(self.published.applied.send(applied));
        }
        self.published.reached.send_replace(self.last.map_or(0, |last| last.index));
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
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
                self.published.pass(id.index, &self.state);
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
        self.publish(answers.iter().filter_map(|(answer, _)| news(answer.0.as_ref()?)));
        for (answer, responder) in answers {
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        failed.map_or(Ok(()), Err)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            state: self.state.clone(),
            meta: Meta { last: self.last, members: self.members.clone(), members_at: self.members_at },
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        or: &OrSnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        let meta = meta(or);
        if meta != snapshot.meta {
            return Err(io::Error::other("the snapshot is of another log id than it was announced for"));
        }
        let snapshots = self.snapshots.clone();
        let take = move || {
            let state = snapshot.state()?;
            snapshots.adopt(&snapshot)?;
            Ok::<_, io::Error>(state)
        };
        self.state = aside(take).await.map_err(io::Error::other)??;
        self.last = meta.last;
        self.members = meta.members;
        self.members_at = meta.members_at;
        self.enter_era();
        let index = self.last.map_or(0, |last| last.index);
        tracing::info!(index, "the state is taken over from a snapshot");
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

    async fn build_snapshot(&mut self) -> Result<OrSnapshot, io::Error> {
        let (state, meta, snapshots) = (self.state.clone(), self.meta.clone(), self.snapshots.clone());
        let write = move || snapshots.create(meta, |out| state.encode_snapshot(out));
        let file = aside(write).await.map_err(io::Error::other)??;
        Ok(Snapshot { meta: or_meta(&file.meta).map_err(io::Error::other)?, snapshot: file })
    }
}

fn news(outcome: &Outcome) -> Option<Applied> {
    let touched = outcome.result.is_ok() && !outcome.touched.is_empty();
    touched.then(|| Applied::Command { index: outcome.index, touched: outcome.touched.as_slice().into() })
}

const _: fn() = || {
    fn is_type_config<C: RaftTypeConfig>() {}
    is_type_config::<TypeConfig>();
};

#[cfg(test)]
mod tests {
    use ipsec::types::{Epoch, Incarnation, Millis, Segment};

    use super::*;
    use crate::state::{Assign, Cause, ClusterId, NodeId, Owner, Takeover, VotersAt};
    use crate::store::Peer;
    use crate::store::identity::{DataDir, Identity, Phase};

    const RUN: Incarnation = Incarnation(7);

    fn takeover(voters: Option<VotersAt>) -> Command {
        let from = Owner { node: NodeId(1), incarnation: RUN };
        let promisers = vec![(NodeId(2), RUN)];
        Command::Assign(Assign {
            segments: vec![(Segment(7), Epoch(1))],
            to: NodeId(2),
            incarnation: RUN,
            standby: None,
            cause: Cause::NodeSilent,
            at: Millis(1),
            takeover: Some(Takeover { from, standing: 0, promisers, voters, silent_ms: 1 }),
        })
    }

    /// Without a cluster the state refuses everything, for its own reason: so it was asked.
    #[test]
    fn promises_count_only_by_the_voters_of_their_place_in_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let held = DataDir::take(dir.path(), None).unwrap();
        let identity = Identity {
            cluster: ClusterId([1; 16]),
            cluster_name: "c1".into(),
            node: NodeId(1),
            me: Peer::default(),
            phase: Phase::Founding,
        };
        let vault = Arc::new(held.bind(&identity).unwrap());
        let snapshots = Snapshots::open(&held.file("snapshots"), &identity, vault).unwrap();
        let mut machine = Machine::open(Arc::new(snapshots), Published::new()).unwrap();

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
