//! The calls of `pontoon user`. The CLI hashes the password, so only the hash reaches the daemon.

use std::net::IpAddr;

use node_api::{User, UserAction};
use serde::{Deserialize, Serialize};

use super::wire::HexSecret;

/// The value of `--accept-risk` that lets a fixed address be taken from the peer that has leased it.
pub const CLOSE_TUNNEL: &str = "close-tunnel";

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum UserCall {
    /// Returns the [`UsersPage`] that follows the name `after`, or the first one.
    List { after: Option<String> },
    /// Returns one [`User`], or fails with `NotFound`.
    Show { name: String },
    /// Returns `api::UserChanged`.
    Change(UserRequest),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserRequest {
    pub action: UserAction,
    pub name: String,
    /// The NT hash. `None` keeps the password.
    pub password_hash: Option<HexSecret>,
    /// `None` keeps the fixed addresses.
    pub addresses: Option<Vec<IpAddr>>,
    pub accept_risk: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct UsersPage {
    pub users: Vec<User>,
    /// The value of `after` for the next page, if there is one.
    pub next: Option<String>,
}
