//! What a command may conclude from its proposer's clock about tokens and certificates.
//!
//! That clock can be years ahead. A refusal ends when it is corrected, but a removed entry does not return.

use super::State;

/// The first cluster version with `Expiry::Reversible`.
const REVERSIBLE_FROM: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    /// An entry that has expired by one command's clock may be removed, and need not be revoked.
    Final,
    /// An expired entry may become valid again, so it stays until its place is needed.
    Reversible,
}

impl Expiry {
    /// Returns the keys to remove from a table that has `excess` entries too many. `expired` has the expiry time and the
    /// key of each expired entry. The earliest go first, because that order is the same by any clock.
    pub fn removable<K: Ord>(self, expired: impl Iterator<Item = (u64, K)>, excess: usize) -> Vec<K> {
        let mut expired = Vec::from_iter(expired);
        if self == Expiry::Reversible && excess < expired.len() {
            expired.select_nth_unstable(excess);
            expired.truncate(excess);
        }
        expired.into_iter().map(|(_, key)| key).collect()
    }
}

impl State {
    pub(super) fn expiry(&self) -> Expiry {
        let is_reversible = self.cluster.as_ref().is_some_and(|cluster| cluster.version >= REVERSIBLE_FROM);
        if is_reversible { Expiry::Reversible } else { Expiry::Final }
    }
}
