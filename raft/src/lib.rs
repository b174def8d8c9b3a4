//! The Raft log of the replicated state, and the links between nodes. `state` is the crate in `raft/state`.
//!
//! Each module may import only those listed above it; `testbed/tests/repository/tidy/imports.rs` enforces the order.
//!
//! ```text
//!   proto       the protobuf messages, generated from `proto/*.proto`
//!   metrics     latency histograms of commits and flushes
//!   progress    this node's progress in starting and catching up
//!   pki         the cluster CA and node certificates
//!   store       data on disk: log, votes, snapshots, identity, storage key
//!   types       plain types shared by transport, adapter and cluster
//!   transport   the links between nodes, over mutual TLS
//!   continuity  detects a restored disk, and starts a new era when a majority has one
//!   adapter     connects openraft to state, store and transport; no other module refers to openraft
//!   cluster     Cluster: open, init, propose, commit, state, applied; membership changes and maintenance
//!   join        the protocol by which a node joins a cluster
//! ```
//!
//! This crate depends on IPsec's records and types, but not on the protocol logic.
#![forbid(unsafe_code)]

// For `standalone`, which other crates also include.
#[cfg(test)]
extern crate self as raft;

mod adapter;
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
mod proto;
#[cfg(test)]
#[path = "../tests/it/common/standalone.rs"]
mod standalone;
pub mod store;
#[cfg(test)]
mod test_support;
pub mod transport;
mod types;

pub use adapter::{Applied, Journal, JournalEntry, Probes, Receipt};
pub use cluster::bootstrap::Admission;
pub use cluster::successor::Successor;
pub use cluster::{
    Cluster, Committed, Fatal, KeyStep, OpenError, Opened, Options, Uninitialized, WeakCluster,
};
pub use progress::SnapshotProgress;
pub use raft_base::{blocking, file, task, timing};
pub use raft_state as state;
pub use types::{LogActivity, ProposeError, RaftStatus, Role};
