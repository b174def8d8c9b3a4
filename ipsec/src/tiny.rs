//! Tiny limits for cluster tests, so that they are reached in moments instead of hours. Blocks have 8 to 64 sequence
//! numbers, and a snapshot is taken every 200 entries.
//!
//! Requires the feature `tiny`, and `PONTOON_TINY` or a call to `turn_on`. Without the feature, `is_on` is false at
//! compile time. All nodes of a cluster must use the same setting, because the block size affects the replicated state.

/// Whether this build can use tiny sizes.
pub const COMPILED_IN: bool = cfg!(feature = "tiny");

#[cfg(feature = "tiny")]
static ON: std::sync::OnceLock<bool> = std::sync::OnceLock::new();

/// Returns whether tiny sizes are enabled in this process.
#[cfg(feature = "tiny")]
pub fn is_on() -> bool {
    *ON.get_or_init(|| std::env::var_os("PONTOON_TINY").is_some())
}

/// Returns false: this build has no tiny sizes.
#[cfg(not(feature = "tiny"))]
pub const fn is_on() -> bool {
    false
}

/// Enables tiny sizes. Panics if a normal size has already been read.
#[cfg(feature = "tiny")]
pub fn turn_on() {
    assert!(*ON.get_or_init(|| true), "sizes cannot change while a process runs");
}
