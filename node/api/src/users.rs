//! The documents of `user`, and of `terminate --peer` and `--connection`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Unanswered;

/// A managed user, without the password.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct User {
    pub name: String,
    /// The fixed inner addresses.
    pub addresses: Vec<IpAddr>,
    /// Those of `addresses` that no connection of this user can lease.
    pub unusable_addresses: Vec<IpAddr>,
    /// The established IKE SAs.
    pub tunnels: u64,
    pub added_at: String,
    pub password_set_at: String,
    #[serde(default)]
    pub groups: Vec<String>,
    #[serde(default)]
    pub state: UserState,
    pub expires_at: Option<String>,
    /// `None` if the user has not logged in at cluster version 3 or later.
    pub last_login_at: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum UserState {
    #[default]
    Active,
    Disabled,
    Expired,
}

/// New settings of a user, which need cluster version 3. An absent one keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UserSettings {
    pub groups: Option<Vec<String>>,
    pub disabled: Option<bool>,
    pub expires: Option<Expiry>,
}

impl UserSettings {
    pub fn is_empty(&self) -> bool {
        *self == UserSettings::default()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Expiry {
    Never,
    /// Unix milliseconds.
    AtMs(u64),
}

/// The result of `user list`, in the order of the names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    pub users: Vec<User>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum UserAction {
    Add,
    Update,
    Remove,
}

/// The result of a command that changes one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UserChanged {
    pub action: UserAction,
    /// The user after the change, or before the removal.
    pub user: User,
    /// The user before an update or the removal.
    pub previous: Option<User>,
    /// The serial numbers of the certificates that a removal has revoked.
    pub revoked: Option<Vec<String>>,
    pub password_changed: bool,
    pub previous_addresses: Vec<IpAddr>,
    /// The IKE SAs that the change has closed.
    pub closed: u64,
    pub index: u64,
    pub notices: Vec<String>,
    /// The nodes that apply the change when they return.
    pub unanswered: Vec<Unanswered>,
    /// The password, if `--generate` has chosen it. The CLI sets it; the daemon never has a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
}

/// The result of `user import`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UsersImported {
    pub added: Vec<String>,
    pub updated: Vec<String>,
    /// The IKE SAs that the import has closed.
    pub closed: u64,
    pub index: u64,
    pub notices: Vec<String>,
    pub unanswered: Vec<Unanswered>,
    /// The passwords that `--generate` has chosen, by user. The CLI sets them.
    pub passwords: BTreeMap<String, String>,
}

/// The identities of connected peers that resemble a text, best first. Empty if one equals it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SimilarPeers {
    pub peers: Vec<String>,
}

impl SimilarPeers {
    pub fn question(&self) -> Option<String> {
        let quoted: Vec<String> = self.peers.iter().map(|peer| crate::output::shell_quoted(peer)).collect();
        (!quoted.is_empty()).then(|| format!("did you mean {}?", quoted.join(" or ")))
    }
}

/// The IKE SAs that `terminate` closes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SaSelection {
    Peer(String),
    Connection(String),
}

/// The result of `terminate --peer` and `--connection`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Terminated {
    #[serde(flatten)]
    pub selection: SaSelection,
    /// The IKE SAs that were closed, each with all its Child SAs.
    pub closed: u64,
    /// The log index of the last change.
    pub index: u64,
    /// The nodes that apply the change when they return.
    pub unanswered: Vec<Unanswered>,
}
