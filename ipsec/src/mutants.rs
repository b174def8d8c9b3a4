//! Faults that a test build can inject, one at a time, to check that the tests detect them.
//!
//! Requires the feature `mutants`; `PONTOON_MUTANT` selects a fault by number. Without the feature, `is_injected` is false at
//! compile time and the faults are not in the binary. `testbed/src/mutants.rs` lists the test that must detect
//! each one.

/// Whether this build contains the mutants.
pub const COMPILED_IN: bool = cfg!(feature = "mutants");

/// An injectable fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A new owner continues with the previous owner's sequence numbers.
    OldBlock = 1,
    /// A command's epoch is checked when it is proposed, not when it is applied.
    OldEpoch,
    /// Log entries are acknowledged before they are on disk.
    EarlyFlush,
    /// Votes are acknowledged before they are on disk.
    LostVote,
    /// A lease starts when the acknowledgement arrives, not when the probe was sent.
    LateLease,
    /// A response is sent before its change is committed.
    EarlyReply,
    /// A lost response is sealed again with a different IV.
    OtherReply,
    /// A new owner starts with an empty replay window.
    EmptyWindow,
    /// A snapshot omits deletions.
    LostDelete,
    /// The log is purged before the snapshot that covers its entries is installed.
    EarlyPurge,
    /// A node that lost its disk rejoins under its old ID.
    OldNode,
    /// The state is written in hash map order, which differs between nodes.
    AnyOrder,
    /// A pre-vote succeeds without asking the other nodes.
    NoPreVote,
    /// A packet that matches no SA is sent in cleartext.
    InClear,
    /// The median of the acknowledgements is taken without sorting them.
    Unsorted,
    /// A leader that has lost contact with all other nodes keeps asserting its leadership.
    NeverAside,
}

impl Mutant {
    /// Returns whether this fault is injected.
    #[cfg(feature = "mutants")]
    pub fn is_injected(self) -> bool {
        static INJECTED: std::sync::LazyLock<Option<usize>> =
            std::sync::LazyLock::new(|| std::env::var("PONTOON_MUTANT").ok()?.parse().ok());
        *INJECTED == Some(self as usize)
    }

    /// Returns false: this build has no mutants.
    #[cfg(not(feature = "mutants"))]
    pub const fn is_injected(self) -> bool {
        false
    }
}

/// Returns the items unchanged, or in hash map order with `Mutant::AnyOrder`.
pub fn in_order<T>(items: Vec<T>) -> Vec<T> {
    if Mutant::AnyOrder.is_injected() {
        let hashed: std::collections::HashMap<usize, T> = items.into_iter().enumerate().collect();
        return hashed.into_values().collect();
    }
    items
}
