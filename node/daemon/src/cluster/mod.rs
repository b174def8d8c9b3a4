//! Communication between nodes outside Raft: RPC, datagrams, cluster time, statistics and draining.

pub mod applied;
pub mod drain;
pub mod member_watch;
pub mod mesh;
pub mod method;
pub mod propose;
pub mod recovery_claim;
pub mod removal;
pub mod replication;
pub mod rpc;
pub mod settings;
pub mod stats;
pub mod stranded;
pub mod time;
