//! The JSON documents of the web console and of `pontoon console` (docs/operate/console.md).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Health, IkeSa, Member, SegmentRow, Status};

/// The result of `pontoon console`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ConsoleLink {
    pub node: String,
    /// Contains the token if this node requires it.
    pub url: String,
    pub token: String,
    pub token_required: bool,
    /// The file that holds the token. `None` if the token is the cluster's own.
    pub token_file: Option<String>,
}

/// The state of the cluster as one node sees it. Building it reads no SA.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Snapshot {
    pub headline: String,
    /// Without state digests.
    pub status: Status,
    pub members: Vec<Member>,
    pub segments: Vec<SegmentRow>,
    pub health: Vec<NodeHealth>,
    pub sample: Sample,
}

/// The raised health codes of one node.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeHealth {
    pub node: String,
    /// `None` if the node does not respond, or runs an older release.
    pub codes: Option<Vec<Health>>,
}

/// One point of the charts.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Sample {
    /// Milliseconds since 1970, by this node's clock.
    pub at_ms: u64,
    pub nodes: Vec<NodeSample>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeSample {
    pub name: String,
    pub up: bool,
    pub segments: u32,
    pub ike_sas: u64,
    /// Inner traffic of both directions in the last five seconds. `None` if the node does not report it.
    pub bytes_per_s: Option<u64>,
}

/// Past samples, oldest first.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Samples {
    pub samples: Vec<Sample>,
}

/// One page of the tunnel list.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Tunnels {
    /// The number of IKE SAs that match, on all pages.
    pub matching: u64,
    pub sas: Vec<IkeSa>,
    /// The owners that did not report counters. Their tunnels show zero.
    pub uncounted: Vec<String>,
}
