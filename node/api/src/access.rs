//! The documents about access rules (docs/clients/access.md). Networks are written like traffic selectors.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What one peer may reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Access {
    pub user: String,
    /// False if the peer has no tunnel, so that its connections and groups are derived from its name.
    pub connected: bool,
    /// The destination that was asked for. Only the grants that include it are then listed.
    pub destination: Option<String>,
    /// Whether any connection allows `destination`.
    pub allowed: Option<bool>,
    pub connections: Vec<ConnectionAccess>,
    pub notices: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConnectionAccess {
    pub connection: String,
    /// Those of the peer's groups that the configuration names.
    pub groups: Vec<String>,
    pub grants: Vec<AccessGrant>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AccessGrant {
    /// `None` on a connection with `access = "all"`.
    pub rule: Option<String>,
    /// `to` or `from`.
    pub direction: String,
    pub network: String,
}

/// The peers for which a new configuration has the same effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AccessChange {
    /// Each is `group NAME`, `ids PATTERN`, `connection NAME`, `user NAME` or `peer IDENTITY`.
    pub who: Vec<String>,
    /// Each is `to NETWORK` or `from NETWORK`, and is gained or lost wholly or in part.
    pub gains: Vec<String>,
    pub loses: Vec<String>,
}

/// The packets of one tunnel that the access rules have denied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeniedTraffic {
    pub peer_id: String,
    pub connection: String,
    pub packets: u64,
    /// The last few of each Child SA, newest first.
    pub destinations: Vec<String>,
}
