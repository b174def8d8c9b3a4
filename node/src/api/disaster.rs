//! The documents of `backup`, `restore` and `recover`.

use serde::{Deserialize, Serialize};

/// The origin and the content of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    pub cluster: String,
    pub cluster_id: String,
    pub created_at: String,
    /// The log index of the state that was copied.
    pub index: u64,
    /// The active revision; zero if there is none.
    pub config_revision: u64,
    pub revisions: u64,
    pub leases: u64,
}

/// The result of `backup`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackedUp {
    pub file: String,
    pub bytes: u64,
    /// A majority has confirmed that the backup has every committed change.
    pub confirmed: bool,
    pub backup: BackupInfo,
}

/// The result of `restore`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    pub cluster: String,
    pub node: String,
    pub id: u64,
    pub backup: BackupInfo,
}
