//! What a node's session history needs from Raft: the applied transitions, and a key for its files.

use crypto::Secret;
use crypto::prf::Prf;

use crate::adapter::Journal;
use crate::cluster::Cluster;
use crate::store::{StoreError, credentials};

impl Cluster {
    /// Returns the session transitions since this process opened its log. Only the first call succeeds. Dropping the
    /// result stops their collection.
    pub fn take_journal(&self) -> Option<Journal> {
        self.inner.published.journal.take_reader()
    }

    /// Derives keys for `purpose` from this node's private keys. The first is for sealing, and no rotation changes it.
    ///
    /// They are as secret as the storage key, which seals the credentials, but they outlive its rotation. Reads a file.
    pub fn derive_keys(&self, purpose: &str) -> Result<Vec<Secret>, StoreError> {
        let stored = credentials::load(&self.inner.dir, &self.inner.keyring)?;
        let all = std::iter::once(&stored.credentials).chain(&stored.former).map(|it| &it.key);
        Ok(stored
            .first_key
            .iter()
            .chain(all)
            .map(|key| Prf::HmacSha256.prf(key.as_bytes(), &[purpose.as_bytes()]))
            .collect())
    }
}
