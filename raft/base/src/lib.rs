//! What the lower crates of `node` share with `raft`. As a separate crate, it lets them compile without openraft.

pub mod blocking;
pub mod file;
mod refusal;
pub mod task;
pub mod timing;

pub use refusal::LinkRefusal;

/// A storage engine. It is chosen when a log is created and never changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Engine {
    /// pontoon's segmented write-ahead log.
    #[default]
    Wal,
    /// sled 0.34.7. Its file may be corrupt after a power loss.
    Sled,
}
