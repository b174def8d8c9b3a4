//! The Raft log in sled 0.34.7, under the nine rules of its review.
//!
//! 1. One process, one `Db`, no background flush: the lock of `data_dir`, `flush_every_ms(None)`.
//! 2. sled's `flush` is no fsync, so `fdatasync` on a descriptor of our own follows, then the acknowledgement.
//! 3. Values stay below 4 KiB: longer entries are cut up (`pieces`). Snapshots are files of their own.
//! 4. Each value has a checksum, each entry the digest of the one before; all of it is verified at the start (`open`).
//! 5. Truncation deletes from the tail; a purge writes its mark first and deletes behind it.
//! 6. An error is final: nothing is tried again on this descriptor (`keeper`).
//! 7. Leftovers of an interrupted sled snapshot are removed; on damage sled's snapshots are set aside and opening is
//!    tried once more; then it is quarantine.
//! 8. Another format, another cluster or node, a broken chain: refused.
//! 9. `octets` tells the size, for a metric.
//!
//! What no rule of ours mends: after a loss of power sled may find its own file corrupt, and the node has to come back under
//! a new id (`raft/tests/power_cut.rs`).

mod open;
pub(super) mod pieces;
mod writer;

pub(super) use open::open;

/// sled's main file: where it is, the log is sled's.
pub(super) const FILE: &str = "db";
