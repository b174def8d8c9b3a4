//! The results of the commands that change the membership.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{SnapshotProgress, Vote};

/// The result of `token create`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TokenCreated {
    pub token: String,
    pub uses: u32,
    /// The role of nodes that join with this token.
    pub role: Vote,
    /// RFC 3339.
    pub expires_at: String,
    /// The address of the node that created the token, for use with `join`.
    pub address: String,
}

/// The result of `join`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Joined {
    pub cluster: String,
    pub node: String,
    pub id: u64,
    /// False if the node was already a member.
    pub joined: bool,
    /// The keys of `node.toml` in which a member differs from the cluster, each with both values.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The progress of a joining node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct JoinProgress {
    pub applied: Option<u64>,
    pub vote: Option<Vote>,
    /// True once the node has its intended role.
    pub caught_up: bool,
    /// Number of committed entries not yet applied; `None` until the leader has contacted the node.
    pub behind: Option<u64>,
    /// Progress of the snapshot that the node is receiving.
    pub snapshot: Option<SnapshotProgress>,
    /// The link that keeps the node from completing the join, with its protocol, port and direction.
    #[serde(default)]
    pub blocked: Option<String>,
}

/// The result of `members promote`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Promoted {
    pub node: String,
    pub id: u64,
    /// False if the node was already a voter.
    pub promoted: bool,
    pub voters: u32,
    /// Number of voter failures that the cluster now tolerates.
    pub spare: u32,
}

/// The result of `members remove`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Removed {
    pub node: String,
    pub id: u64,
}

/// The result of `rotate` and of `members remove --compromised`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Rotated {
    /// The number of times that this cluster has replaced its CA.
    pub generation: u64,
    /// The members that hold the new secrets.
    pub members: Vec<String>,
    pub removed: Option<Removed>,
    /// After a compromise, the time by which every earlier SA has ended. RFC 3339.
    pub sas_replaced_by: Option<String>,
    pub to_change: Vec<SecretToChange>,
}

/// Secrets of one kind that only the administrator can replace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SecretToChange {
    pub kind: String,
    pub text: String,
    /// Their sections in `gateway.toml`, if they have any.
    pub names: Vec<String>,
}

/// The result of `leave`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Left {
    pub node: String,
    /// The cluster that the node left; `None` if it was not a member.
    pub cluster: Option<String>,
    /// Number of remaining voters; 0 if unknown because the node had already been removed.
    pub voters: u32,
    /// Number of voter failures that the remaining cluster tolerates.
    pub spare: u32,
}
