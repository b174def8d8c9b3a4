//! A node's on-disk state, and the interface of the Raft log.
//!
//! ```text
//!   data_dir/
//!     lock          held while a process uses the directory
//!     identity      cluster id, node id, and a check value for the storage key     identity
//!     storage.key   seals everything below; mode 0600; may be stored elsewhere     seal
//!     credentials   the node's key and certificates, sealed                        credentials
//!     joining       the key that an uninitialized node uses to join                credentials
//!     log/          the Raft log, with the vote and the committed id               log, in wal or sled
//!     witness       high-water mark of acknowledged writes, outside the log        high_water
//!     snapshots/    the replicated state as of one log id, one file each           snapshot
//!     seed          exists until a restored or recovered cluster is installed      seed
//!     left          exists while the data of a departed member is being deleted    identity
//!     diverged      exists until the log of a lost history has been deleted        identity
//!     replaced      exists after another node has recovered the cluster            identity
//!     quarantine    exists after damage: why the directory must not be used again  identity
//!     salvage       exists until the readable part of the data has been opened     cluster::files
//! ```
//!
//! `LogStore` is the interface that Raft needs (append, vote, truncate, purge, read). `DiskLog` implements it on one of
//! two engines (`engine`). All data is stored in this crate's own messages (`codec`), never in openraft's types, so
//! upgrading openraft does not change the on-disk format.

pub mod codec;
pub mod credentials;
pub mod disk;
mod engine;
mod error;
#[cfg(test)]
mod golden;
pub(crate) mod high_water;
pub mod identity;
mod log;
mod record;
pub mod seal;
pub(crate) mod seed;
mod sled;
pub mod snapshot;
mod tail;
pub(crate) mod wal;
mod writer;

pub use crate::proto::store::{LogId, Vote};
pub use engine::Engine;
pub use error::StoreError;
pub use log::{DiskLog, LogOptions, StopReason};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use crypto::Secret;

use crate::metrics::Timings;
use crate::state::VotersAt;
use identity::{DataDir, Identity};
use seal::Keyring;

impl LogId {
    /// Converts the id of a membership entry to the type that the replicated state uses.
    pub fn voters_at(self) -> VotersAt {
        let LogId { term, node, index } = self;
        VotersAt { term, node, index }
    }
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    pub id: LogId,
    pub payload: Payload,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Payload {
    /// The no-op entry that a new leader writes first.
    Blank,
    /// An encoded command. It contains keys, so it is wiped when the last reference is dropped.
    Command(Arc<Secret>),
    /// A change of the voters and learners.
    Members(Members),
}

/// The voters and learners. More than one set of voters is a joint configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    pub voters: Vec<BTreeSet<u64>>,
    /// All members, learners included.
    pub nodes: BTreeMap<u64, Peer>,
}

/// The name and address of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Peer {
    pub name: String,
    /// One address for each path, in the form of `state::addresses`.
    pub address: String,
}

/// The metadata of a log, available without reading entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The last entry that was removed because a snapshot covers it.
    pub purged: Option<LogId>,
    /// The last entry, or `purged` when there is none.
    pub last: Option<LogId>,
    pub vote: Option<Vote>,
    /// The last entry known to be committed. On disk it may lag, but never exceeds the last entry.
    pub committed: Option<LogId>,
}

/// A callback that runs once, when an operation is on stable storage or has failed permanently.
pub type Completion = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// The log of one node.
///
/// Operations are visible to readers when the call returns. They reach the disk, and `done` is called, in call order.
/// After an error, every later operation fails: the contents of the disk are unknown until a restart, because a retried
/// fsync may report success for lost pages.
pub trait LogStore: Send + Sync + 'static {
    fn bounds(&self) -> Bounds;

    /// Returns the existing entries of `range`, in order and without gaps. Omits entries that were purged or truncated
    /// concurrently.
    fn read(&self, range: Range<u64>) -> Result<Vec<Entry>, StoreError>;

    /// Appends entries, which must be non-empty and directly follow the last entry.
    fn append(&self, entries: Vec<Entry>, done: Completion);

    fn save_vote(&self, vote: Vote, done: Completion);

    /// Records the committed id. It is written with a later operation and causes no flush of its own.
    fn save_committed(&self, committed: Option<LogId>);

    /// Removes all entries after `after`, or all entries if `None`.
    fn truncate(&self, after: Option<LogId>, done: Completion);

    /// Removes the entries up to and including `upto`, which a snapshot covers. `upto` may be beyond the last entry.
    fn purge(&self, upto: LogId, done: Completion);

    /// Returns a handle to the error that stopped this log. The handle outlives the log.
    fn stop_reason(&self) -> StopReason;

    /// Returns the size of the log on disk in bytes, if known.
    fn disk_bytes(&self) -> Option<u64>;
}

/// A factory for a node's log. The simulation provides one without a disk.
pub trait LogEngine: Send + Sync + 'static {
    /// Opens the log in `dir`. The caller must handle damage with `DataDir::quarantine`.
    fn open(
        &self,
        dir: &DataDir,
        identity: &Identity,
        keyring: Arc<Keyring>,
        timings: Arc<Timings>,
    ) -> Result<Arc<dyn LogStore>, StoreError>;
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (term {}, node {})", self.index, self.term, self.node)
    }
}

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.committed { "elected" } else { "asked" };
        write!(f, "term {}, node {}, {kind}", self.term, self.node)
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.address)
    }
}

impl Entry {
    /// Returns the approximate memory use of the entry, in bytes.
    pub(crate) fn weight(&self) -> usize {
        const OVERHEAD: usize = 96;
        OVERHEAD
            + match &self.payload {
                Payload::Blank => 0,
                Payload::Command(octets) => octets.len(),
                Payload::Members(members) => 64 * members.nodes.len(),
            }
    }
}
