//! The running node: actors around the IKE engine and the replicated log, and their wiring.
//!
//! ```text
//!   daemon ─ member ─┬─ supervisor ── segment actors (one per owned segment) ── ipsec::ike
//!                    ├─ placement ── migration ── rpc ~~~~> other nodes
//!                    ├─ lease                                │
//!                    ├─ raft::Cluster <── commits ───────────┤
//!                    └─ steering, host                       │
//!   dispatch <── reports ── datapath (threads) <── commands ─┘
//!   control, observe: interfaces for administrators and scripts
//! ```
//!
//! `docs/internals/architecture.md` lists the modules in import order.
//!
//! | actor | mailbox | when full | on exit |
//! |---|---|---|---|
//! | dispatch | 1,024 reports | the worker drops and counts IKE messages | the process exits |
//! | segment, one per owned segment | 512 messages | datagrams are dropped and counted; other senders wait | restarts with a new epoch |
//! | supervisor, placement, takeover, election, steering, filter_sync, owner_sync, carrier, watchdog, health | the log's broadcast | rereads the whole state | the process exits |
//! | crl | none | | the process exits |
//! | worker (thread) | 1,024 batches of commands | senders wait | the process exits |
//!
//! This crate does not depend on IKE's wire format.
mod api_certificate;
mod audit;
#[cfg(test)]
#[allow(dead_code, reason = "these tests use a part of the test CA")]
#[path = "../../../testbed/net/src/ca.rs"]
mod ca;
pub mod cluster;
pub mod commands;
pub mod daemon;
#[cfg(any(test, fuzzing))]
#[path = "../../fuzz/entry.rs"]
pub mod entry;
mod failover;
#[cfg(test)]
#[path = "../../../crypto/tests/common/golden.rs"]
mod golden;
mod history;
mod overview;
mod proto;
mod radius;
mod revocation;
mod runtime;
pub mod segment;
mod snat;
mod tasks;
#[cfg(test)]
mod test_support;

pub use crate::failover::checks;

pub use api_certificate::problem as api_certificate_problem;
