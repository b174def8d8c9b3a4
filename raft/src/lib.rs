//! The replicated state, the log that carries it, and the links between nodes.
//!
//! ```text
//!   handle    Cluster: open, init, propose, commit, state, applied       what the node uses
//!   begin     how a vacant node becomes a member
//!   continuity   detects a restored disk, and starts a new era when a majority has one
//!   forward   a proposal on its way to whoever leads
//!   state     what is replicated: pure, deterministic; knows no openraft, no tokio, no time
//!   store     what is on disk: log, votes, snapshots, identity, storage key
//!   glue      openraft, between the three; no other file names it
//!   links     the links between nodes: mutual TLS
//!   join      how a node gets in           votes     who votes follows from who is a member
//!   timing    Raft's times by profile          timings   how long commits and flushes take
//!   progress  how far this node is with its start and with catching up
//!   upkeep    snapshots, and new generations of the storage key
//! ```
//!
//! Of IPsec this crate knows the records and their types, not the protocol.
#![forbid(unsafe_code)]

mod adapter;
mod blocking;
pub mod cluster;
pub mod continuity;
#[cfg(any(test, fuzzing))]
#[path = "../fuzz/entry.rs"]
pub mod entry;
#[cfg(test)]
#[path = "../../crypto/tests/common/golden.rs"]
mod golden;
pub mod join;
pub mod metrics;
pub mod pki;
mod progress;
pub mod state;
pub mod store;
pub mod timing;
pub mod transport;
mod types;

pub use adapter::Applied;
pub use cluster::bootstrap::Admission;
pub use cluster::{Cluster, Committed, Fatal, OpenError, Opened, Options, Vacant, WeakCluster};
pub use progress::SnapshotProgress;
pub use types::{ProposeError, RaftStatus, Role};

/// Whether this build can speak the unreleased next cluster version: see [`state::speaks`].
pub const NEXT_VERSION_COMPILED_IN: bool = cfg!(feature = "next-version");
