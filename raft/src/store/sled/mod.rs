//! The Raft log in sled 0.34.7. Using sled safely requires nine rules:
//!
//! 1. One process, one `Db`, and no background flush: the `data_dir` lock and `flush_every_ms(None)`.
//! 2. sled's `flush` is not an fsync, so `fdatasync` on a separate descriptor precedes each acknowledgement.
//! 3. Values stay below 4 KiB: longer entries are split (`pieces`), and snapshots are separate files.
//! 4. Each value has a checksum, and each entry holds the digest of its predecessor. `open` verifies both.
//! 5. Truncation deletes from the tail; a purge writes its marker first and deletes later.
//! 6. Errors are final: nothing is retried on this descriptor (`writer`).
//! 7. Leftovers of an interrupted sled snapshot are removed. On damage, sled's snapshots are set aside and the open is
//!    retried once before the directory is quarantined.
//! 8. A log with another format, cluster or node, or with a broken chain, is refused.
//! 9. `disk_bytes` reports the size.
//!
//! One risk remains: after a power loss, sled's file may be corrupt, and the node must rejoin under a new id
//! (`raft/tests/it/power_cut.rs`).

mod open;
pub(super) mod pieces;
mod writer;

pub(super) use open::open;

/// sled's main file, whose presence identifies a sled log.
pub(super) const FILE: &str = "db";
