//! `Cluster`: the interface through which the rest of the gateway uses Raft.
//!
//! ```text
//!   open ─┬─> Uninitialized ──init──> Cluster ── propose, commit ──> the log ──> state, applied
//!         └─────────────────────────> Cluster ── fatal: the process exits
//! ```
//!
//! Any node may propose: a follower forwards the command to the leader and takes the outcome from its own apply.
//!
//! Only this module opens `Sealed` replies, and only after their change is committed and applied locally (I3). A
//! proposal ends with its effect, a final refusal, or an unknown outcome. An unknown outcome must not be treated as a
//! failure, because another leader may still commit the entry (`docs/internals/architecture.md`). `barrier` resolves it.

mod batch;
pub(crate) mod bootstrap;
mod files;
pub(crate) mod forward;
mod handler;
mod history;
pub(crate) mod maintenance;
pub(crate) mod membership;
mod recovery;
mod rotation;
mod stalled_leader;
mod start;
mod status;
mod storage_key;
pub(crate) mod successor;
mod transfer;

pub(crate) use start::start;
pub use storage_key::KeyStep;

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crypto::Secret;
use ipsec::mutants::Mutant;
use ipsec::record::{Change, Sealed};
use ipsec::types::{Incarnation, Millis};
use tokio::sync::{Mutex, Semaphore, SemaphorePermit, broadcast, watch};
use tokio::task::JoinSet;

use crate::blocking::run_blocking;
use crate::continuity::{Integrity, Origin};
use crate::types::{ProposeError, RaftStatus};

use crate::adapter::{Answer, Applied, MembershipWatch, Proposal, Published, RaftNode};
use crate::metrics::Timings;
use crate::pki;
use crate::pki::PkiError;
use crate::progress::Progress;
use crate::state::{
    Ca, Command, CreateCluster, Effect, NewMember, NodeId, Outcome, Refusal, State, supported_version,
};
use crate::store::credentials::{self, StoredCredentials};
use crate::store::identity::{DataDir, Identity, Phase};
use crate::store::seal::Keyring;
use crate::store::seed::Seed;
use crate::store::snapshot::Snapshots;
use crate::store::{Engine, LogEngine, LogOptions, LogStore, Peer, StopReason, StoreError};
use crate::timing::Timing;
use crate::transport::{Attachment, Links, MemberMap, ProposalFailure, Reply, Request};

/// The id of a cluster's first member. Joins have higher log indices: entry 0 is Raft's initial membership, and entry 1
/// is the first leader's no-op.
pub const FOUNDER: NodeId = NodeId(1);

/// The limit on in-flight proposals; further ones wait.
pub const PROPOSALS_MAX: usize = 4096;

/// The timeout for a snapshot, and for the purge that follows it.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Options {
    pub data_dir: PathBuf,
    /// The storage key file, if it is not inside `data_dir`.
    pub storage_key_file: Option<PathBuf>,
    /// The directory for the high-water mark: outside `data_dir`, and kept while the kernel runs. `None`, for tests and
    /// benchmarks: a restored log is not detected.
    pub mark_dir: Option<PathBuf>,
    /// The engine for a newly created log.
    pub engine: Engine,
    pub timing: Timing,
    pub links: Arc<dyn Links>,
}

/// The result of opening `data_dir`.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "each process creates one, briefly")]
pub enum Opened {
    /// The node does not belong to a cluster yet.
    Uninitialized(Uninitialized),
    Member(Cluster),
}

/// A node that belongs to no cluster. Holds the lock of its directory.
pub struct Uninitialized {
    pub(crate) options: Options,
    pub(crate) dir: DataDir,
    pub(crate) engine: Arc<dyn LogEngine>,
}

/// A handle to this node's Raft instance; clones share it. Its tasks run on the tokio runtime that opened it.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) inner: Arc<Inner>,
}

/// A handle that does not keep the node open.
#[derive(Clone)]
pub struct WeakCluster(Weak<Inner>);

pub(crate) struct Inner {
    pub(crate) identity: Identity,
    pub(crate) raft: RaftNode,
    pub(crate) published: Arc<Published>,
    pub(crate) links: Arc<dyn Links>,
    pub(crate) timing: Timing,
    /// See `Cluster::set_stall_patience`.
    stall_patience: parking_lot::Mutex<Duration>,
    timings: Arc<Timings>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) progress: Progress,
    membership: watch::Sender<MemberMap>,
    pub(crate) log: Weak<dyn LogStore>,
    stop_reason: StopReason,
    proposals: Semaphore,
    batcher: batch::Batcher,
    /// The background tasks. Each keeps the node open while it is at work, so `shutdown` must end them.
    tasks: Mutex<JoinSet<()>>,
    ca_fingerprint: parking_lot::Mutex<[u8; 32]>,
    /// The newest generation of the storage key; `None` after a failure to begin one. Held while the key or the credentials change.
    generation: Mutex<Option<storage_key::Generation>>,
    /// A leader of this cluster whose join this node's history lacks.
    reverted: watch::Sender<Option<NodeId>>,
    pub(crate) keyring: Arc<Keyring>,
    /// Held for the node's lifetime, so that no other process opens the directory.
    pub(crate) dir: DataDir,
}

/// A command that was committed and accepted.
#[derive(Clone, Debug, PartialEq)]
pub struct Committed {
    /// The command's log index.
    pub index: u64,
    pub effect: Effect,
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot start Raft: {0}")]
    Raft(String),
    #[error("cannot create the cluster: {0}")]
    Create(#[from] ProposeError),
    #[error(transparent)]
    Pki(#[from] PkiError),
}

/// Returns the error of the state or the log for which Raft has stopped. openraft keeps only its text.
fn stop_cause(published: &Published, log: &StopReason) -> Option<StoreError> {
    published.too_old().borrow().clone().or_else(|| log.cause())
}

/// Applies a change to a state without a log, as the command at `index`, and opens its replies. For benchmarks that
/// exclude disks and links.
pub fn commit_without_log<T>(
    state: &mut State,
    index: u64,
    change: Change,
    replies: Sealed<T>,
) -> Result<T, Refusal> {
    state.apply(index, &Command::Sa(change)).result.map(|_| replies.open())
}

/// The reason why a node has stopped permanently.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Fatal {
    #[error(transparent)]
    Store(StoreError),
    #[error("{0}")]
    Raft(String),
    /// Not a failure: the node continues in a new process.
    #[error("{0}")]
    Restart(&'static str),
}

impl Cluster {
    /// Opens `data_dir` and, if the node belongs to a cluster, starts Raft. Quarantines the directory if it is damaged.
    pub async fn open(options: Options) -> Result<Opened, OpenError> {
        let engine = Arc::new(LogOptions { engine: options.engine, reserve_len: 0 });
        Cluster::open_on(options, engine).await
    }

    /// Like `open`, with a custom log engine.
    pub async fn open_on(options: Options, engine: Arc<dyn LogEngine>) -> Result<Opened, OpenError> {
        let dir = DataDir::acquire(&options.data_dir, options.storage_key_file.as_deref())?;
        Cluster::open_in(options, engine, dir).await
    }

    async fn open_in(
        options: Options,
        engine: Arc<dyn LogEngine>,
        dir: DataDir,
    ) -> Result<Opened, OpenError> {
        let installed = run_blocking(move || Seed::install(&dir).map(|is_new| (dir, is_new))).await;
        let (dir, is_new) = installed.map_err(|error| OpenError::Raft(error.to_string()))??;
        let origin = if is_new { Origin::New } else { Origin::Disk };
        match dir.identity().map_err(|error| dir.quarantine(error))? {
            None => Ok(Opened::Uninitialized(Uninitialized { options, dir, engine })),
            Some((identity, keyring)) => {
                start(&options, &engine, dir, identity, keyring, origin).await.map(Opened::Member)
            }
        }
    }

    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// Returns the fingerprint of the CA that this node trusts.
    pub fn ca_fingerprint(&self) -> [u8; 32] {
        *self.inner.ca_fingerprint.lock()
    }

    pub fn node(&self) -> NodeId {
        self.inner.identity.node
    }

    /// Returns the locally applied state. Later entries do not change the returned value.
    pub fn state(&self) -> Arc<State> {
        self.inner.published.state()
    }

    /// Subscribes to applied changes. A reader that lags too far gets an error and must reread the whole state.
    pub fn applied(&self) -> broadcast::Receiver<Applied> {
        self.inner.published.applied()
    }

    /// Proposes a command and waits until it is applied locally.
    pub async fn propose(&self, command: Command) -> Result<Committed, ProposeError> {
        let outcome = self.outcome(command).await?;
        match outcome.result {
            Ok(effect) => Ok(Committed { index: outcome.index, effect }),
            Err(refusal) => Err(ProposeError::Refused(refusal)),
        }
    }

    /// Commits a change to an IKE SA, and returns its log index and the opened replies. On any error, the replies are
    /// dropped unopened.
    pub async fn commit<T>(&self, change: Change, replies: Sealed<T>) -> Result<(u64, T), ProposeError> {
        self.commit_within(change, replies, Duration::ZERO).await
    }

    /// Like `commit`, but the change may wait for `patience` to share an entry with others.
    pub async fn commit_within<T>(
        &self,
        change: Change,
        replies: Sealed<T>,
        patience: Duration,
    ) -> Result<(u64, T), ProposeError> {
        if Mutant::EarlyReply.is_injected() {
            return Ok((0, replies.open()));
        }
        let wait = Some(self.state())
            .filter(|state| state.supports_batches())
            .map(|state| batch::wait_of(&change, &state, self.node()).max(patience));
        let Some(wait) = wait else {
            return Ok((Box::pin(self.propose(Command::Sa(change))).await?.index, replies.open()));
        };
        let unreported = change.is_window_only().then_some(change.spi);
        let result = self.inner.batcher.commit(change, wait).await;
        if let (Err(ProposeError::Unknown), Some(spi)) = (&result, unreported) {
            self.inner.published.report_next_change(spi);
        }
        Ok((result?, replies.open()))
    }

    /// Proposes the liveness checks that wait for others, because further work waits for one of them.
    pub fn hurry(&self) {
        self.inner.batcher.hurry();
    }

    /// Returns true while so many of this node's changes wait for the log that optional ones should be postponed.
    pub fn is_congested(&self) -> bool {
        self.inner.batcher.is_congested()
    }

    /// Returns a receipt for `change`, which does not depend on the outcome of `commit`. Call it before proposing.
    pub fn receipt(&self, change: &Change) -> crate::adapter::Receipt {
        self.inner.published.receipts.subscribe(change)
    }

    /// Waits until everything committed before the call is applied locally. The state then shows the result of a
    /// proposal whose outcome was unknown, unless that proposal is still in transit to a leader. In that case it may
    /// yet take effect, and a later change to the same revision is refused.
    pub async fn barrier(&self) -> Result<(), ProposeError> {
        forward::barrier(&self.inner).await
    }

    /// Returns a watch on the members known to this node and their addresses.
    pub fn membership(&self) -> watch::Receiver<MemberMap> {
        self.inner.membership.subscribe()
    }

    pub fn downgrade(&self) -> WeakCluster {
        WeakCluster(Arc::downgrade(&self.inner))
    }

    /// Waits until this node has applied everything that it may have applied before its last start. Until then, `state`
    /// may be older than it once was. This needs a leader, and thus a majority; with `None`, it waits indefinitely.
    pub async fn recovered(&self, timeout: impl Into<Option<Duration>>) -> Result<(), ProposeError> {
        self.inner.raft.recovered(timeout.into()).await.map_err(|error| self.inner.explain(error))
    }

    /// Commits `CreateCluster` if necessary. This is the second half of `Uninitialized::init`, which a founder repeats
    /// if it was stopped in between. Does nothing on other nodes.
    pub async fn finish_init(&self, me: NewMember, at: Millis) -> Result<(), OpenError> {
        let StoredCredentials { credentials, ca_key, .. } =
            credentials::load(&self.inner.dir, &self.inner.keyring)?;
        let Some(key) = ca_key else { return Ok(()) };
        let Identity { cluster, cluster_name, node, .. } = self.identity();
        let create = CreateCluster {
            name: cluster_name.clone(),
            id: *cluster,
            founder: *node,
            founder_member: me,
            founder_key: credentials.subject()?.key,
            ca: Ca { certificate: credentials.ca_certificate.clone(), key },
            at,
        };
        match self.propose(Command::CreateCluster(create)).await {
            Ok(_) | Err(ProposeError::Refused(Refusal::AlreadyCreated)) => {}
            Err(error) => return Err(error.into()),
        }
        // A new cluster starts at its founder's version. The command is refused if an older node joined first.
        if self.state().cluster().is_some_and(|cluster| cluster.version < supported_version()) {
            match self.propose(Command::SetClusterVersion(supported_version())).await {
                Ok(_) | Err(ProposeError::Refused(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // From now on, the CA key exists only in the replicated state.
        let stored = StoredCredentials::new(credentials);
        Ok(credentials::save(&self.inner.dir, &self.inner.keyring, &stored)?)
    }

    /// Deletes this node's cluster data after `shutdown`. The node becomes uninitialized and keeps its storage key.
    pub fn erase(&self) -> Result<(), StoreError> {
        self.inner.raft.continuity().remove_mark()?;
        self.inner.dir.leave()
    }

    /// Returns whether this node's log is known to contain everything that the node acknowledged.
    pub fn integrity(&self) -> Integrity {
        self.inner.raft.continuity().integrity()
    }

    /// Sets the time by which a stalled commit must outlast the usual wait before it leads to a new era.
    pub fn set_stall_patience(&self, patience: Duration) {
        *self.inner.stall_patience.lock() = patience;
    }

    /// Sets the incarnation of this process, before its start is proposed. If a discontinuity follows that start,
    /// `fatal` requests a restart.
    pub fn set_incarnation(&self, incarnation: Incarnation) {
        self.inner.published.process.get_or_init(|| incarnation);
    }

    pub fn status(&self) -> RaftStatus {
        self.inner.raft.status()
    }

    /// Lets the probes between the nodes extend Raft's timeouts.
    pub fn follow_probes(&self, probes: Box<dyn crate::adapter::Probes>) {
        self.inner.raft.follow_probes(probes);
    }

    /// Starts an election with a pre-vote. Has no effect during a leader's lease, or shortly after this node voted for
    /// another candidate.
    pub async fn campaign(&self) -> Result<(), String> {
        self.inner.raft.campaign().await
    }

    /// Campaigns as if `leader` had transferred leadership, ignoring its lease. Use it when the leader's process is
    /// known to be gone, or a majority finds it silent. A mistake costs an election but does not affect Raft's safety.
    pub async fn replace_leader(&self, leader: NodeId) -> Result<(), String> {
        self.inner.raft.replace_leader(leader).await
    }

    /// Returns the latency histograms of flushes and commits since the start.
    pub fn timings(&self) -> Arc<Timings> {
        self.inner.timings.clone()
    }

    /// Takes a snapshot of the applied state, and purges all but the last `keep` entries that it covers.
    pub async fn compact(&self, keep: u64) -> Result<(), ProposeError> {
        let Some(applied) = self.status().applied else { return Ok(()) };
        self.inner.raft.snapshot().await?;
        self.inner.raft.snapshot_covers(applied, COMPACTION_TIMEOUT).await?;
        match applied.checked_sub(keep) {
            Some(upto) => self.inner.raft.purge(upto, COMPACTION_TIMEOUT).await,
            None => Ok(()),
        }
    }

    /// Serves a request from another node.
    pub async fn serve(&self, request: Request) -> Result<Reply, String> {
        let index = match request {
            Request::Propose(bytes) => {
                // A command that cannot be decoded must not enter the log, because every node would stop at it.
                Command::decode(bytes.as_bytes()).map_err(|error| error.to_string())?;
                self.propose_local(Proposal(bytes)).await.map(|outcome| outcome.index)
            }
            Request::Barrier => self.inner.write_blank().await,
            // The leader promotes a learner only after it has compared digests.
            Request::Digest(_) if !self.is_started() => {
                return Err("the node has not finished starting".into());
            }
            Request::Digest(_) if !self.inner.raft.is_connected() => {
                return Err("the node's links to the voters are not proven".into());
            }
            Request::Digest(index) => return Ok(Reply::Digest(self.digest_at(index).await)),
            request => return self.inner.raft.serve(request).await,
        };
        Ok(Reply::Proposed(match index {
            Ok(index) => Ok(index),
            Err(ProposeError::NotLeader(leader)) => Err(ProposalFailure::NotLeader(leader)),
            Err(_) => Err(ProposalFailure::Unknown),
        }))
    }

    /// Resolves when this node has stopped permanently. The process must then exit, or its peers would consider it
    /// alive.
    pub async fn fatal(&self) -> Fatal {
        let mut too_old = self.inner.published.too_old();
        let mut superseded = self.inner.published.superseded.subscribe();
        let continuity = self.inner.raft.continuity();
        let why = tokio::select! {
            () = continuity.diverged() => {
                return match continuity.remove_mark().and_then(|()| self.inner.dir.mark_diverged()) {
                    Ok(()) => Fatal::Restart("the log has entries that the cluster lost in a restore"),
                    Err(error) => Fatal::Store(error),
                };
            }
            _ = superseded.wait_for(|superseded| *superseded) => {
                return Fatal::Restart("the process started before a discontinuity");
            }
            why = self.inner.raft.fatal() => why,
            // The sender lives as long as `self`.
            _ = too_old.wait_for(Option::is_some) => String::new(),
        };
        self.store_error().map_or(Fatal::Raft(why), Fatal::Store)
    }

    /// Returns the error of the log or the state that stops Raft, if there is one.
    pub fn store_error(&self) -> Option<StoreError> {
        self.inner.cause()
    }

    /// Stops Raft and waits until everything is on disk. The directory is unlocked when the last clone is dropped.
    pub async fn shutdown(&self) {
        self.inner.links.detach();
        self.inner.raft.shutdown().await;
        self.inner.tasks.lock().await.shutdown().await;
        // openraft's tasks release the log shortly after its core has stopped.
        while self.inner.log.strong_count() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    async fn outcome(&self, command: Command) -> Result<Outcome, ProposeError> {
        // The version never decreases, so a command that is supported now is supported at any later index.
        self.state().check_supported(&command).map_err(ProposeError::Refused)?;
        self.propose_encoded(command.encode()).await
    }

    async fn propose_encoded(&self, command: Vec<u8>) -> Result<Outcome, ProposeError> {
        let started = Instant::now();
        let proposal = Proposal(Arc::new(Secret::from(command)));
        let outcome = forward::propose(self, proposal).await?;
        self.inner.timings.commit.record(started.elapsed());
        Ok(outcome)
    }

    /// Proposes to this node's own log.
    pub(crate) async fn propose_local(&self, proposal: Proposal) -> Result<Outcome, ProposeError> {
        let _slot = self.inner.proposal_slot().await?;
        // A timeout does not withdraw the proposal, which may already be in the log.
        let write = self.inner.raft.write(proposal);
        match tokio::time::timeout(self.inner.timing.proposal, write).await {
            Err(_) => Err(ProposeError::Unknown),
            Ok(Ok(Answer(Some(outcome)))) => Ok(outcome),
            Ok(Ok(Answer(None))) => unreachable!("a command has an outcome"),
            Ok(Err(error)) => Err(self.inner.explain(error)),
        }
    }
}

impl Inner {
    /// Waits until this node may add an entry to its own log.
    async fn proposal_slot(&self) -> Result<SemaphorePermit<'_>, ProposeError> {
        self.proposals.acquire().await.map_err(|_| ProposeError::Fatal("the node is shutting down".into()))
    }

    async fn write_blank(&self) -> Result<u64, ProposeError> {
        let _slot = self.proposal_slot().await?;
        self.raft.write_blank().await
    }

    /// Returns the reason why this node has stopped, if it is more specific than openraft's.
    fn cause(&self) -> Option<StoreError> {
        stop_cause(&self.published, &self.stop_reason)
    }

    fn explain(&self, error: ProposeError) -> ProposeError {
        match error {
            ProposeError::Fatal(why) => ProposeError::Fatal(self.cause().map_or(why, |it| it.to_string())),
            error => error,
        }
    }
}

impl WeakCluster {
    pub fn upgrade(&self) -> Option<Cluster> {
        self.0.upgrade().map(|inner| Cluster { inner })
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("identity", &self.inner.identity).finish_non_exhaustive()
    }
}

impl fmt::Debug for WeakCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WeakCluster")
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("data_dir", &self.data_dir)
            .field("storage_key_file", &self.storage_key_file)
            .field("engine", &self.engine)
            .field("timing", &self.timing)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Uninitialized {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Uninitialized").field("dir", &self.dir).finish_non_exhaustive()
    }
}
