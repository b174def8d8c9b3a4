//! The protocol between the demo and its subprocesses: one JSON object per line, with commands on the subprocess's
//! stdin and reports on its stdout. Each report is a `Result`, so a subprocess can send an error instead of any report.
//!
//! ```text
//!   subprocess                             demo
//!   ready  (has a network namespace)  -->
//!                                     <--  begin  (its veth pair exists)
//!   up, listening                     -->
//!                                     <--  download / release
//!   progress, resumed, done           -->
//! ```
//!
//! A machine reports `ready`, receives `begin`, `start` and `kill`, and reports when its node starts or exits.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::ledger::WireReport;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToMachine {
    /// The links exist: configure addresses and sysctls for the node with index `place`.
    Begin { place: u8 },
    /// Start the node that `node.toml` describes.
    Start { node_toml: PathBuf },
    /// Kill the node with SIGKILL.
    Kill,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FromMachine {
    Ready,
    Cabled,
    Started {
        pid: u32,
    },
    /// The node exited, on command or otherwise.
    Ended,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToClient {
    /// Connect to the gateway.
    Begin {
        psk: String,
    },
    Download {
        bytes: u64,
    },
    /// Connect further clients, which keep sending traffic.
    AddVisitors {
        psk: String,
    },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FromClient {
    Ready,
    /// The tunnel carries traffic.
    Up(Up),
    /// Bytes of the file received so far.
    Progress(u64),
    Resumed(Resumed),
    Done(Done),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Up {
    /// Time from the IKE_SA_INIT request to the IKE_AUTH response.
    pub took_ms: f64,
    pub inner: Ipv4Addr,
    /// The client's SPI, then the gateway's.
    pub ike_spis: (u64, u64),
    pub child_spis: (u32, u32),
}

/// The start of a new epoch: another process has resumed the tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Resumed {
    /// Time without a packet from the gateway before the first packet of the new epoch.
    pub silence_ms: f64,
    pub epoch: u32,
    /// The last sequence number of the old epoch, and the first of the new one.
    pub last: u32,
    pub first: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Done {
    pub bytes: u64,
    pub sha256: String,
    pub seconds: f64,
    /// The longest stall of the download: the gap plus TCP's retransmission delay.
    pub stood_still_ms: f64,
    /// Number of unanswered probes.
    pub probes_lost: u64,
    /// Descriptions of the changes to the SA since it came up. Should be empty.
    pub changes: Vec<String>,
    /// The SPIs at the end of the download.
    pub ike_spis: Vec<(u64, u64)>,
    pub child_spis: Vec<(u32, u32)>,
    pub wire: WireReport,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToServer {
    /// Serve the file, but pause at offset `hold` until `Release`.
    Begin {
        bytes: u64,
        seed: u64,
        hold: u64,
    },
    Release,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FromServer {
    Ready,
    Listening,
    /// The whole file, with this hash, was written to the socket.
    Sent {
        sha256: String,
    },
}
