//! `RaftStateMachine` on `State`: applies commands, notifies waiters, and builds and installs snapshots.
//!
//! The state is kept in memory; on disk it consists of the last snapshot and the log after it. After each batch of
//! entries, the new state is published before the proposers get their responses, so a proposer always finds its effect
//! in the published state.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::{Stream, StreamExt};
use ipsec::record::{Change, Step};
use openraft::OptionalSend;
use openraft::entry::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};

use super::journal::JournalEntry;
use super::published::{Applied, Published};
use super::{
    Answer, OrLogId, OrSnapshotMeta, OrStoredMembership, Proposal, TypeConfig, log_id, members, meta,
    or_entry, or_log_id, or_membership, or_meta,
};
use crate::blocking::run_in_background;
use crate::continuity::era;
use crate::state::{Command, Outcome, Refusal, Sas, State, supported_version, unsupported_version_message};
use crate::store::snapshot::{Meta, SnapshotFile, Snapshots};
use crate::store::{LogId, LogStore, Members, StoreError};

type OrSnapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;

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

#[derive(Debug)]
pub struct StateMachine {
    state: State,
    last: Option<LogId>,
    members: Members,
    members_at: Option<LogId>,
    snapshots: Arc<Snapshots>,
    pub(super) published: Arc<Published>,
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
        self.published.members_index.store(self.members_at.map_or(0, |id| id.index), Ordering::Relaxed);
        self.published.set_state(self.state.clone());
        self.published.journal.allow_for(self.state.sas().len());
        std::mem::take(&mut self.unpublished)
            .into_iter()
            .for_each(|entry| self.published.journal.push(entry));
        self.published.notify(outcomes, self.last.map_or(0, |last| last.index));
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
