//! `Cluster`: this node's part in the cluster, as the rest of the gateway sees it.
//!
//! ```text
//!   open ─┬─> Vacant ──init──> Cluster ── propose, commit ──> the log ──> state, applied
//!         └──────────────────> Cluster ── fatal: the process ends
//! ```
//!
//! Any node may propose: a follower sends the command on to the leader and takes the outcome from its own apply.
//!
//! The one file that opens `Sealed` replies: after the change that they go with was committed and applied here (I3).
//! A proposal has three ends: its effect, a final refusal, or an unknown outcome. The last one is never taken for a
//! failure: the entry may still be committed by another leader (DESIGN 3). `barrier` makes it known.

pub(crate) mod bootstrap;
pub(crate) mod forward;
mod handler;
pub(crate) mod maintenance;
pub(crate) mod membership;
mod recovery;
mod start;
mod status;

pub(crate) use start::start;

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crypto::Secret;
use ipsec::mutants::Mutant;
use ipsec::record::{Change, Sealed};
use ipsec::types::{Incarnation, Millis};
use tokio::sync::{Semaphore, broadcast, watch};

use crate::blocking::aside;
use crate::continuity::{Integrity, Origin};
use crate::types::{ProposeError, RaftStatus, Role};

use crate::adapter::{Answer, Applied, Machine, Membership, Node, Proposal, Published};
use crate::metrics::Timings;
use crate::pki;
use crate::pki::PkiError;
use crate::progress::Progress;
use crate::state::{
    Authority, Command, CreateCluster, Effect, NewMember, NodeId, Outcome, Refusal, State, speaks,
};
use crate::store::credentials::{self, Kept};
use crate::store::identity::{DataDir, Identity, Phase};
use crate::store::seal::Vault;
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::store::{Engine, LogEngine, LogStore, Obituary, Peer, StoreError, Vote};
use crate::timing::Timing;
use crate::transport::{Attachment, Links, Reply, Request, Roll, Unproposed};

/// The id of a cluster's first member. Joins have higher log indices: 0 is Raft's first membership, 1 the entry of
/// the first leader.
pub const FOUNDER: NodeId = NodeId(1);

/// Proposals under way at a time; more wait.
pub const PROPOSALS_MAX: usize = 4096;

/// How long a snapshot and the purge behind it may take.
const COMPACTION_WITHIN: Duration = Duration::from_secs(60);

pub struct Options {
    pub data_dir: PathBuf,
    /// Where the storage key is, when not inside `data_dir`.
    pub storage_key_file: Option<PathBuf>,
    /// The directory for the high-water mark: outside `data_dir`, and kept while the kernel runs. `None`, for tests and
    /// benchmarks: a restored log is not detected.
    pub mark_dir: Option<PathBuf>,
    /// What a new log is begun in.
    pub engine: Engine,
    pub timing: Timing,
    pub links: Arc<dyn Links>,
}

/// What was found in `data_dir`.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a process has one, for a moment")]
pub enum Opened {
    /// No cluster has this node yet.
    Vacant(Vacant),
    Member(Cluster),
}

/// A node that belongs to no cluster. Holds the lock of its directory.
pub struct Vacant {
    pub(crate) options: Options,
    pub(crate) dir: DataDir,
    pub(crate) engine: Arc<dyn LogEngine>,
}

/// A handle; clones are of the same node. Its tasks run on the tokio runtime that opened it.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) inner: Arc<Inner>,
}

/// A handle that does not keep the node open.
#[derive(Clone)]
pub struct WeakCluster(Weak<Inner>);

pub(crate) struct Inner {
    pub(crate) identity: Identity,
    pub(crate) raft: Node,
    pub(crate) published: Arc<Published>,
    pub(crate) links: Arc<dyn Links>,
    pub(crate) timing: Timing,
    timings: Arc<Timings>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) progress: Progress,
    roll: watch::Sender<Roll>,
    pub(crate) log: Weak<dyn LogStore>,
    obituary: Obituary,
    proposals: Semaphore,
    authority: [u8; 32],
    pub(crate) vault: Arc<Vault>,
    /// Held until the end, so that no other process opens the directory.
    pub(crate) dir: DataDir,
}

/// A command that counted.
#[derive(Clone, Debug, PartialEq)]
pub struct Committed {
    /// Its place in the log.
    pub index: u64,
    pub effect: Effect,
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("Raft does not start: {0}")]
    Raft(String),
    #[error("the cluster cannot be made: {0}")]
    Found(#[from] ProposeError),
    #[error(transparent)]
    Pki(#[from] PkiError),
}

/// Applies a change to a state that has no log, as the command at `index`, and opens the replies that go with it: for who
/// measures what is decided, without disks and links.
pub fn commit_alone<T>(
    state: &mut State,
    index: u64,
    change: Change,
    replies: Sealed<T>,
) -> Result<T, Refusal> {
    state.apply(index, &Command::Sa(change)).result.map(|_| replies.open())
}

/// Why a node has stopped for good.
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
    /// Opens `data_dir` and starts this node's part in Raft, when it belongs to a cluster. Damage puts the directory
    /// into quarantine.
    pub async fn open(options: Options) -> Result<Opened, OpenError> {
        let engine = Arc::new(options.engine);
        Cluster::open_on(options, engine).await
    }

    /// As `open`, with the log on another engine.
    pub async fn open_on(options: Options, engine: Arc<dyn LogEngine>) -> Result<Opened, OpenError> {
        let dir = DataDir::take(&options.data_dir, options.storage_key_file.as_deref())?;
        match dir.identity().map_err(|error| dir.quarantine(error))? {
            None => Ok(Opened::Vacant(Vacant { options, dir, engine })),
            Some((identity, vault)) => {
                start(&options, &engine, dir, identity, vault, Origin::Disk).await.map(Opened::Member)
            }
        }
    }

    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// The fingerprint of the authority that this node trusts.
    pub fn authority(&self) -> [u8; 32] {
        self.inner.authority
    }

    pub fn node(&self) -> NodeId {
        self.inner.identity.node
    }

    /// What is applied here. A value of its own: later entries do not change it.
    pub fn state(&self) -> Arc<State> {
        self.inner.published.state()
    }

    /// What is applied from now on. A reader that lags too far is told so and reads the whole state again.
    pub fn applied(&self) -> broadcast::Receiver<Applied> {
        self.inner.published.applied()
    }

    /// Proposes a command and waits until it is applied here.
    pub async fn propose(&self, command: Command) -> Result<Committed, ProposeError> {
        let outcome = self.outcome(command).await?;
        match outcome.result {
            Ok(effect) => Ok(Committed { index: outcome.index, effect }),
            Err(refusal) => Err(ProposeError::Refused(refusal)),
        }
    }

    /// Commits a change to an IKE SA and opens the replies that go with it. Returns its log index too. On any error they are
    /// dropped unopened.
    pub async fn commit<T>(&self, change: Change, replies: Sealed<T>) -> Result<(u64, T), ProposeError> {
        if Mutant::EarlyReply.lives() {
            return Ok((0, replies.open()));
        }
        let committed = self.propose(Command::Sa(change)).await?;
        Ok((committed.index, replies.open()))
    }

    /// Waits until all that was committed before is applied here. Afterwards the state tells what became of a proposal
    /// whose outcome was unknown, unless it is still on its way to a leader: it may count yet, and then whatever is
    /// decided anew on the same revision does not.
    pub async fn barrier(&self) -> Result<(), ProposeError> {
        forward::barrier(&self.inner).await
    }

    /// Who belongs to the cluster as far as this node knows, and where each one is.
    pub fn roll(&self) -> watch::Receiver<Roll> {
        self.inner.roll.subscribe()
    }

    pub fn downgrade(&self) -> WeakCluster {
        WeakCluster(Arc::downgrade(&self.inner))
    }

    /// Waits until this node has applied all that it may have applied before its last start. Before that, `state` may
    /// be older than what it once was. This needs a leader, and so a majority; with `None` it waits indefinitely.
    pub async fn recovered(&self, within: impl Into<Option<Duration>>) -> Result<(), ProposeError> {
        self.inner.raft.recovered(within.into()).await.map_err(|error| self.inner.explain(error))
    }

    /// Makes the cluster in the replicated state, when it is not there yet: the second half of `Vacant::init`, for a
    /// founder that was stopped between the two. Others have nothing to do here.
    pub async fn found(&self, me: NewMember, at: Millis) -> Result<(), OpenError> {
        let Kept { credentials, authority_key } = credentials::load(&self.inner.dir, &self.inner.vault)?;
        let Some(key) = authority_key else { return Ok(()) };
        let Identity { cluster, cluster_name, node, .. } = self.identity();
        let create = CreateCluster {
            name: cluster_name.clone(),
            id: *cluster,
            founder: *node,
            founder_as: me,
            founder_key: credentials.subject()?.key,
            authority: Authority { certificate: credentials.authority.clone(), key },
            at,
        };
        match self.propose(Command::CreateCluster(create)).await {
            Ok(_) | Err(ProposeError::Refused(Refusal::AlreadyCreated)) => {}
            Err(error) => return Err(error.into()),
        }
        // A new cluster has all that its founder has; refused when an older node was quicker to join.
        if self.state().cluster().is_some_and(|cluster| cluster.version < speaks()) {
            match self.propose(Command::SetClusterVersion(speaks())).await {
                Ok(_) | Err(ProposeError::Refused(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // From now on the authority's key is in the replicated state and nowhere else.
        let kept = Kept { credentials, authority_key: None };
        Ok(credentials::save(&self.inner.dir, &self.inner.vault, &kept)?)
    }

    /// Clears away what this node has of its cluster, after `shutdown`: it is vacant again, under the same storage key.
    pub fn forget(&self) -> Result<(), StoreError> {
        self.inner.raft.continuity().remove_mark()?;
        self.inner.dir.leave()
    }

    /// Whether this node's log is known to have all that the node acknowledged.
    pub fn integrity(&self) -> Integrity {
        self.inner.raft.continuity().integrity()
    }

    /// Names this process, before its start is proposed. If a discontinuity follows that start, `fatal` asks for a restart.
    pub fn run_as(&self, incarnation: Incarnation) {
        self.inner.published.process.get_or_init(|| incarnation);
    }

    pub fn status(&self) -> RaftStatus {
        self.inner.raft.status()
    }

    /// Campaigns now, if a majority would have it. Nothing happens while the lease of a leader runs, nor while this node
    /// backs another candidate.
    pub async fn campaign(&self) -> Result<(), String> {
        self.inner.raft.campaign().await
    }

    /// Campaigns now in the place of `leader`, as if it had handed over: its lease counts for nothing. For who knows that
    /// its process is gone; where that is wrong it costs an election, and nothing that Raft promises.
    pub async fn succeed(&self, leader: NodeId) -> Result<(), String> {
        self.inner.raft.succeed(leader).await
    }

    /// Lets `to`, a voter that has all of the log, lead instead of this node, without an election timeout. Returns when
    /// this node has stopped to lead, or after a proposal's time: then it still does.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ProposeError> {
        self.inner.raft.transfer_leader(to).await?;
        let led = async {
            while self.status().role == Role::Leader {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(self.inner.timing.proposal, led).await.map_err(|_| ProposeError::Unknown)
    }

    /// How long flushes and commits took since the start.
    pub fn timings(&self) -> Arc<Timings> {
        self.inner.timings.clone()
    }

    /// Octets of the log on disk.
    pub fn log_octets(&self) -> Option<u64> {
        self.inner.log.upgrade().and_then(|log| log.disk_octets())
    }

    /// Takes a snapshot of what is applied now, and removes the entries that lie more than `keep` behind it.
    pub async fn compact(&self, keep: u64) -> Result<(), ProposeError> {
        let Some(applied) = self.status().applied else { return Ok(()) };
        self.inner.raft.snapshot().await?;
        self.inner.raft.snapshot_covers(applied, COMPACTION_WITHIN).await?;
        match applied.checked_sub(keep) {
            Some(upto) => self.inner.raft.purge(upto, COMPACTION_WITHIN).await,
            None => Ok(()),
        }
    }

    /// Answers a request that came over a link.
    pub async fn serve(&self, request: Request) -> Result<Reply, String> {
        let index = match request {
            Request::Propose(octets) => {
                // What cannot be read must not get into the log: every node would stop at it.
                Command::decode(octets.as_bytes()).map_err(|error| error.to_string())?;
                self.here(Proposal(octets)).await.map(|outcome| outcome.index)
            }
            Request::Barrier => self.inner.raft.write_blank().await,
            // The leader promotes a learner only after it has compared digests.
            Request::Digest(_) if !self.is_started() => {
                return Err("the node has not finished starting".into());
            }
            Request::Digest(index) => return Ok(Reply::Digest(self.digest_at(index).await)),
            request => return self.inner.raft.serve(request).await,
        };
        Ok(Reply::Proposed(match index {
            Ok(index) => Ok(index),
            Err(ProposeError::NotLeader(leader)) => Err(Unproposed::NotLeader(leader)),
            Err(_) => Err(Unproposed::Unknown),
        }))
    }

    /// Installs a snapshot that the leader of `vote` sent; the vote of this node afterwards.
    pub async fn install_snapshot(&self, vote: Vote, snapshot: SnapshotFile) -> Result<Vote, String> {
        self.inner.raft.install_snapshot(vote, snapshot).await
    }

    /// Resolves when this node has stopped for good: the process must end, since its peers would take it for alive.
    pub async fn fatal(&self) -> Fatal {
        let mut outgrown = self.inner.published.outgrown();
        let mut superseded = self.inner.published.superseded.subscribe();
        let continuity = self.inner.raft.continuity();
        let why = tokio::select! {
            () = continuity.diverged() => {
                return match continuity.remove_mark().and_then(|()| self.inner.dir.condemn_log()) {
                    Ok(()) => Fatal::Restart("the log has entries that the cluster lost in a restore"),
                    Err(error) => Fatal::Store(error),
                };
            }
            _ = superseded.wait_for(|superseded| *superseded) => {
                return Fatal::Restart("the process started before a discontinuity");
            }
            why = self.inner.raft.fatal() => why,
            // The sender lives as long as this.
            _ = outgrown.wait_for(Option::is_some) => String::new(),
        };
        self.inner.cause().map_or(Fatal::Raft(why), Fatal::Store)
    }

    /// Stops, and returns when all is on disk. The directory is free for another process when the last clone is gone.
    pub async fn shutdown(&self) {
        self.inner.links.detach();
        self.inner.raft.shutdown().await;
        // The tasks of openraft let go of the log a moment after its core has ended.
        while self.inner.log.strong_count() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    async fn outcome(&self, command: Command) -> Result<Outcome, ProposeError> {
        // Where a version is in force, it is so for all that follows in the log.
        self.state().check_begun(&command).map_err(ProposeError::Refused)?;
        let begun = Instant::now();
        let proposal = Proposal(Arc::new(Secret::from(command.encode())));
        let outcome = forward::propose(self, proposal).await?;
        self.inner.timings.commit.record(begun.elapsed());
        Ok(outcome)
    }

    /// Proposes to this node's own log.
    pub(crate) async fn here(&self, proposal: Proposal) -> Result<Outcome, ProposeError> {
        let Ok(_slot) = self.inner.proposals.acquire().await else {
            return Err(ProposeError::Fatal("it is being stopped".into()));
        };
        // A proposal that is given up is not taken back: it may be in the log already.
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
    /// Why this node has stopped, when it knows better than openraft.
    fn cause(&self) -> Option<StoreError> {
        self.published.outgrown().borrow().clone().or_else(|| self.obituary.cause())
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

impl fmt::Debug for Vacant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Vacant").field("dir", &self.dir).finish_non_exhaustive()
    }
}
