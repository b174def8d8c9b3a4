//! The documents of `backup`, `restore` and `recover`.

use schemars::JsonSchema;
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
    pub users: u64,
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

/// The result of `recover`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Recovered {
    pub cluster: String,
    pub cluster_id: String,
    pub former_cluster_id: String,
    pub node: String,
    pub id: u64,
    /// The last entry of the old cluster that was kept. Any later one is lost.
    pub last_index: u64,
    pub config_revision: u64,
    /// The IKE SAs that were kept. They carry no traffic until they are rekeyed.
    pub ike_sas: u64,
    /// The nodes to power off.
    pub former_members: Vec<FormerMember>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FormerMember {
    pub name: String,
    pub address: String,
    /// It was reachable just before the recovery.
    pub responds: bool,
}
