//! The query and the result of `pontoon sessions`.

use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Unanswered;

/// The end of a period that has none: the last time that RFC 3339 can express, in Unix milliseconds.
pub const NO_END: u64 = 253_402_300_799_999;

/// Selects the sessions that meet all given conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SessionQuery {
    /// The whole identity, in any case.
    pub peer: Option<String>,
    /// An inner or an outer address.
    pub address: Option<IpAddr>,
    /// Makes `address` one of `snat`, and selects the sessions whose block had this port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The session was open at some time from the first value until before the second, in Unix milliseconds.
    pub during_ms: Option<(u64, u64)>,
    /// A page may have fewer sessions, even if more follow.
    pub limit: u32,
    /// `SessionsPage::next` of the previous page.
    pub before: Option<(u64, u64)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SessionsPage {
    pub found: Sessions,
    pub next: Option<(u64, u64)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Sessions {
    /// Latest start first.
    pub sessions: Vec<Session>,
    /// The limit was reached, and earlier sessions may match.
    pub more: bool,
    /// The period that `--at`, `--since` or `--until` selected.
    pub at: Option<Period>,
    /// The periods in which sessions may be missing from all answers, if they overlap `at`.
    pub gaps: Vec<Period>,
    /// The gateways whose history is not part of the result.
    pub unanswered: Vec<Unanswered>,
    /// The gateways that have not finished copying the history from the others.
    pub copying: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Period {
    /// `None`: all time before `to`.
    pub from: Option<String>,
    pub to: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Session {
    /// The gateway's SPI of the session's first known IKE SA.
    pub id: String,
    pub peer_id: String,
    pub connection: String,
    /// In the order of their first use, each with the port that it had then.
    pub outer_addresses: Vec<SocketAddr>,
    /// The peer used more outer addresses than a record holds.
    pub outer_addresses_omitted: bool,
    pub inner_addresses: Vec<IpAddr>,
    pub start: String,
    /// If false, the session began at `start` or earlier.
    pub start_exact: bool,
    /// `None` while the session is open.
    pub end: Option<String>,
    /// If false, the session is open, or ended at `end` or earlier.
    pub end_exact: bool,
    pub duration_s: u64,
    pub reason: Option<String>,
    /// Received from the peer. `None` if no owner has reported any.
    pub bytes_in: Option<u64>,
    pub bytes_out: Option<u64>,
    /// If false, the bytes are lower bounds.
    pub bytes_exact: bool,
    pub nodes: Vec<String>,
}
