//! The documents of `user`, and of `terminate --peer` and `--connection`.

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

/// The result of `user add`, `passwd` and `remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UserChanged {
    pub action: UserAction,
    /// The user after the change, or before the removal.
    pub user: User,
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
