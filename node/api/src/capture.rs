//! The documents of `pontoon capture`: the polls with which the command fetches packets, and its summary.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Unanswered;

/// Starts or continues a capture on every gateway, and fetches what they have captured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CapturePoll {
    pub capture: Capture,
    /// Stop capturing, and return the rest.
    pub stop: bool,
    /// The number of the last batch that arrived, by node name.
    pub received: BTreeMap<String, u64>,
}

/// One node's part of a `CapturePoll`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePoll {
    pub capture: Capture,
    pub stop: bool,
    pub received: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Capture {
    /// Random, chosen by the command.
    pub id: u64,
    /// An identity or an outer address.
    pub peer: String,
    pub keys: bool,
}

/// The reply to a `CapturePoll`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Captured {
    /// By node name.
    pub batches: BTreeMap<String, Batch>,
    pub unanswered: Vec<Unanswered>,
}

/// What a node has captured since its previous batch. The node repeats a batch until a poll names its number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Batch {
    pub number: u64,
    /// The capture has just started on this node.
    pub first: bool,
    /// Further packets are waiting.
    pub more: bool,
    pub packets: Vec<CapturedPacket>,
    /// The peer's packets that did not fit into the buffer.
    pub dropped: u64,
    /// IKE messages that were discarded before their peer was known.
    pub unattributed: u64,
    /// The identities of the SAs to which the packets belong.
    pub identities: Vec<String>,
    pub keys: Vec<KeyRow>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CapturedPacket {
    /// Microseconds since the Unix epoch, by the node's clock.
    pub at_us: u64,
    pub outbound: bool,
    /// From the IP header on. Base64 in JSON.
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    #[schemars(with = "String")]
    pub octets: Vec<u8>,
}

/// A line of one of Wireshark's key tables.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct KeyRow {
    pub table: KeyTable,
    pub line: String,
    /// The algorithm, if Wireshark 4.0 does not know it. The line is then a comment.
    pub unsupported: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum KeyTable {
    Ike,
    Esp,
}

/// The result of `capture`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaptureSummary {
    pub peer: String,
    pub file: String,
    pub packets: u64,
    pub dropped: u64,
    pub unattributed: u64,
    pub identities: Vec<String>,
    pub nodes: Vec<NodeCapture>,
    /// The Wireshark configuration directory with the keys, if they were requested.
    pub keys_directory: Option<String>,
    /// Algorithms that Wireshark 4.0 cannot decrypt.
    pub unsupported: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCapture {
    pub node: String,
    pub packets: u64,
    pub dropped: u64,
    /// Why packets of this node may be missing although they are not counted in `dropped`.
    pub interrupted: Option<String>,
}

impl fmt::Debug for KeyRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyRow({:?})", self.table)
    }
}

fn to_base64<S: Serializer>(octets: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(octets))
}

fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}
