//! The node: actors around the IKE engine and the replicated log, the datapath, sockets, configuration, and the
//! `pontoon` command line.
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
//! Each module may import only those listed above it; `testbed/tests/tidy/imports.rs` enforces the order.
//!
//! ```text
//!   proto     the protobuf messages, generated from `proto/*.proto`
//!   error     user-facing errors and exit codes
//!   runtime   tokio runtimes, actors, mailboxes
//!   io        sockets, TUN, netlink, offloads; all unsafe code
//!   api       the JSON documents of the control API
//!   output    printing of results and errors
//!   pki       the CA for gateway and user certificates
//!   config    parsing, validation, the active configuration
//!   observe   events, metrics, health codes
//!   profile   configuration files for VPN clients
//!   datapath  the packet worker threads and the lease that they check
//!   control   the control socket, the HTTP server and the web console
//!   cluster   RPC and datagrams between nodes, cluster time, drain
//!   steering  service addresses, ARP and ND, routes, the kernel filter
//!   failover  heartbeats, failure detection, fencing, takeover, placement
//!   radius    the RADIUS client and dynamic authorization
//!   history   the session history, in sled
//!   segment   one IKE actor per owned segment; dispatch, supervision, migration
//!   crl       download and distribution of CRLs
//!   daemon    start-up and wiring, background `tasks`, administrative `commands`
//!   demo      `pontoon demo`
//!   bench     `pontoon bench`
//!   cli       the command line, one file per command
//! ```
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
#[cfg(test)]
#[allow(dead_code, reason = "these tests use a part of the test CA")]
#[path = "../../../testbed/net/src/ca.rs"]
mod ca;
pub mod cluster;
pub mod daemon;
#[cfg(any(test, fuzzing))]
#[path = "../../fuzz/entry.rs"]
pub mod entry;
pub mod failover;
#[cfg(test)]
#[path = "../../../crypto/tests/common/golden.rs"]
mod golden;
pub mod history;
pub mod proto;
pub mod radius;
pub mod revocation;
pub mod runtime;
pub mod segment;
#[cfg(test)]
mod test_support;
