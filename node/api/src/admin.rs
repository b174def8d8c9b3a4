//! The documents of `pontoon api` and `pontoon audit`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Unanswered;

/// Each role includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum ApiRole {
    Viewer,
    Operator,
    Admin,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApiToken {
    pub name: String,
    pub role: ApiRole,
    pub created_at: String,
    pub expires_at: String,
    pub expired: bool,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ApiTokens {
    pub tokens: Vec<ApiToken>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ApiTokenCreated {
    pub name: String,
    pub role: ApiRole,
    pub expires_at: String,
    /// The secret. The cluster keeps only its hash.
    pub token: String,
    /// These nodes may refuse the token until they have caught up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<Unanswered>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ApiTokenRevoked {
    pub name: String,
    /// These nodes may accept the token for a viewer's calls until they have caught up.
    pub unanswered: Vec<Unanswered>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ApiCa {
    pub pem: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AuditRecords {
    /// Oldest first.
    pub records: Vec<AuditRecord>,
    /// A majority has confirmed that no newer record is committed.
    pub confirmed: bool,
    /// Set once the trail has reached its limit: records before this time may have been dropped.
    pub complete_since: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AuditRecord {
    pub at: String,
    /// Also in the lines of the daemon's log.
    pub id: String,
    /// The node that received the call.
    pub node: String,
    /// `uid:NUMBER` on the control socket, or `token:NAME`.
    pub caller: String,
    /// The address of an HTTPS client.
    pub address: Option<String>,
    pub call: String,
    pub arguments: BTreeMap<String, String>,
    /// The name of the exit code, such as `done`. It is `unknown` while the call runs, or if its node failed meanwhile.
    pub outcome: String,
    pub error: Option<String>,
    /// False while only this node has the record or its outcome.
    pub replicated: bool,
}
