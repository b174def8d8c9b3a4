//! The node: actors around the IKE engine and the replicated log, packet workers, sockets, configuration, and the
//! `pontoon` command line.
//!
//! ```text
//!   daemon ─ member ─┬─ roster ── segment (one for each owned) ── ipsec::ike
//!                    ├─ placement ── moves ── asks ~~~~> other nodes
//!                    ├─ lease                            │
//!                    ├─ raft::Cluster <── commits ───────┤
//!                    └─ steer, host                      │
//!   router <── reports ── datapath (threads) <── orders ─┘
//!   control, observe: what people and scripts see
//! ```
//!
//! | actor | mailbox | when it is full | its end |
//! |---|---|---|---|
//! | router | 1,024 reports | the worker drops IKE messages, counted | ends the process |
//! | segment, one for each owned | 512 messages | datagrams are dropped, counted; all else waits | a new epoch, then a new actor |
//! | roster, placement, takeover, succession, steering, sieve, whereabouts, carrier, watchdog, watchman | the log's broadcast | reads the whole state again | ends the process |
//! | revocations | none | | ends the process |
//! | worker (thread) | 1,024 batches of orders | who orders waits | ends the process |
//!
//! This crate does not know how IKE bytes are laid out.
pub mod api;
pub mod bench;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod control;
pub mod crl;
pub mod daemon;
pub mod datapath;
pub mod demo;
#[cfg(any(test, fuzzing))]
#[path = "../fuzz/entry.rs"]
pub mod entry;
pub mod error;
pub mod failover;
#[cfg(test)]
#[path = "../../crypto/tests/common/golden.rs"]
mod golden;
pub mod io;
pub mod observe;
pub mod output;
pub mod radius;
pub mod runtime;
pub mod segment;
pub mod steering;
#[cfg(test)]
mod test_support;
