//! The control protocol between the CLI and the daemon: one JSON object per line, each with the protocol version.
//!
//! ```text
//!   > {"v":1,"call":{"sas":{"peer":"anna"}}}
//!   < {"v":1,"ok":{"sas":[…]}}            or   {"v":1,"fault":{"exit":"not-found","what":"…"}}
//!   > {"v":1,"call":{"sas_page":{"peer":null,"first_segment":0}}}
//!   < {"v":1,"ok":{"sas":[…],"next":3}}   repeated with `next` as the first segment, until it is null
//!   > {"v":1,"call":{"events":{"follow":true}}}
//!   < {"v":1,"event":{"at":"…","kind":"ike",…}}   repeated; then, without `follow`, {"v":1,"ok":null}
//!   > {"v":1,"call":{"restore_part":{"content":"…"}}}   repeated; then "restore" on the same connection
//! ```

use std::collections::BTreeMap;

use crypto::Secret;
use node_api::error::UserError;
use node_api::{Condition, IkeSa, SaRef, Vote};
use node_config::GatewaySource;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The protocol version. The daemon rejects requests with any other.
pub const VERSION: u32 = 1;
/// Maximum size of a request in bytes. Fits the largest configuration in hexadecimal.
pub const REQUEST_LEN_MAX: usize = 80 << 20;
/// Bytes of a backup in one `Call::RestorePart`.
pub const RESTORE_PART_LEN: usize = 2 << 20;
/// Maximum size of a reply in bytes. Fits a few hundred thousand SAs.
pub const REPLY_LEN_MAX: usize = 1 << 30;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    pub v: u32,
    pub call: Call,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Call {
    Status,
    Console,
    Members,
    Segments,
    Sas { peer: Option<String> },
    SasPage { peer: Option<String>, first_segment: u8 },
    Sessions { query: node_api::sessions::SessionQuery },
    Events { follow: bool },
    ClusterEvents { cursor: node_api::events::EventCursor },
    Log { change: node_api::log::LevelChange, all: bool },
    Capture(node_api::capture::CapturePoll),
    Init { name: String },
    CreateToken { ttl_ms: u64, uses: u32, role: Vote },
    Join { address: String, token: String },
    JoinProgress,
    Leave { deadline_ms: u64, accept_risk: Vec<String> },
    PromoteMember { node: String },
    RemoveMember { node: String, accept_risk: Vec<String> },
    ClusterVersion,
    ConfigShow { revision: Option<u64> },
    ConfigDiff { source: WireSource },
    ConfigApply { source: WireSource, comment: Option<String>, if_revision: Option<u64> },
    ConfigExport,
    ConfigHistory,
    ConfigRollback { revision: u64 },
    Pki(PkiCall),
    Profile(ProfileCall),
    Terminate { sa: SaRef },
    TerminateAll(node_api::SaSelection),
    User(super::users::UserCall),
    Rekey { sa: SaRef },
    Initiate { connection: String },
    Attempts { peer: Option<String> },
    Drain { node: Option<String>, deadline_ms: u64 },
    Undrain { node: Option<String> },
    Upgrade,
    MoveSegment { segment: u8, node: String },
    Wait { condition: Condition, timeout_ms: u64 },
    Backup { accept_risk: Vec<String> },
    RestorePart { content: HexSecret },
    Restore,
    Recover { accept_risk: Vec<String> },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Reply {
    pub v: u32,
    #[serde(flatten)]
    pub body: ReplyBody,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplyBody {
    Ok(Value),
    Fault(UserError),
    Event(Map<String, Value>),
}

/// A `Reply` with `ReplyBody::Ok`, whose document is not converted to a `Value`. That takes seconds for a large one.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Success<T> {
    pub v: u32,
    pub ok: T,
}

impl ReplyBody {
    /// Serializes the reply as one line, including the newline.
    pub fn to_line(self) -> Vec<u8> {
        let line = serde_json::to_vec(&Reply { v: VERSION, body: self });
        // Cannot fail: all map keys are strings and all values are representable in JSON.
        let mut line = line.expect("a reply serializes to JSON");
        line.push(b'\n');
        line
    }
}

/// The reply to `Call::SasPage`: the IKE SAs of some segments.
#[derive(Debug, Serialize, Deserialize)]
pub struct SasPage {
    pub sas: Vec<IkeSa>,
    /// The first segment of the next page, if there is one.
    pub next: Option<u8>,
}

/// The wire form of a `GatewaySource`, with file contents in hexadecimal.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WireSource {
    toml: String,
    files: BTreeMap<String, HexSecret>,
}

/// The reply to `Call::ConfigExport`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExportContent {
    pub revision: u64,
    /// A majority has confirmed that there is no newer revision.
    pub confirmed: bool,
    pub source: WireSource,
}

/// The arguments of `pontoon profile`; see `profile::Request`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProfileCall {
    pub user: String,
    pub client: node_api::profile::ClientKind,
    pub connection: Option<String>,
    pub server: Option<String>,
    /// PEM.
    pub ca: Option<HexSecret>,
    pub password: Option<HexSecret>,
    pub without_certificate: bool,
}

/// The reply to `Call::Profile`; see `profile::Written`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ProfileReply {
    pub settings: node_api::profile::ProfileSettings,
    pub content: HexSecret,
    pub key: Option<HexSecret>,
    pub passphrase: Option<HexSecret>,
}

/// The reply to `Call::Backup`.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupContent {
    /// An encoded `raft_state::Backup`, not encrypted.
    pub content: HexSecret,
    /// A majority has confirmed that it has every committed change.
    pub confirmed: bool,
}

/// The calls of `pontoon pki`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PkiCall {
    /// With `confirmed`, the reply includes every committed change, and needs a quorum.
    List {
        name: Option<String>,
        confirmed: bool,
    },
    Issue {
        request: node_api::CertificateRequest,
    },
    /// Adds records, and takes over their revocations.
    Record {
        certificates: Vec<node_api::CertificateRecord>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PkiReply {
    Listed(node_api::ClusterCertificates),
    /// `pem` has the certificate, the CA's certificates and the key; see `crypto::container::Contents::open`.
    Issued {
        record: node_api::CertificateRecord,
        pem: HexSecret,
    },
    Recorded,
}

/// Secret bytes, in hexadecimal on the wire.
#[derive(Debug)]
pub struct HexSecret(pub Secret);

impl From<GatewaySource> for WireSource {
    fn from(source: GatewaySource) -> WireSource {
        let files = source.files.into_iter().map(|(name, octets)| (name, HexSecret(octets))).collect();
        WireSource { toml: source.toml, files }
    }
}

impl From<WireSource> for GatewaySource {
    fn from(source: WireSource) -> GatewaySource {
        let files = source.files.into_iter().map(|(name, octets)| (name, octets.0)).collect();
        GatewaySource { toml: source.toml, files }
    }
}

impl Serialize for HexSecret {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(self.0.as_bytes()))
    }
}

impl<'de> Deserialize<'de> for HexSecret {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<HexSecret, D::Error> {
        let octets = hex::decode(String::deserialize(deserializer)?);
        let invalid = |_| serde::de::Error::custom("file contents must be hexadecimal");
        octets.map(|octets| HexSecret(Secret::from(octets))).map_err(invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_serialize_to_documented_format() {
        let line = |call: Call| serde_json::to_string(&Request { v: VERSION, call }).unwrap();
        assert_eq!(line(Call::Status), r#"{"v":1,"call":"status"}"#);
        assert_eq!(line(Call::Sas { peer: Some("a".into()) }), r#"{"v":1,"call":{"sas":{"peer":"a"}}}"#);
        let sa = "00112233aabbccdd".parse().unwrap();
        assert_eq!(line(Call::Rekey { sa }), r#"{"v":1,"call":{"rekey":{"sa":"00112233aabbccdd"}}}"#);
    }

    #[test]
    fn success_is_a_reply_and_no_fault_is_a_success() {
        let line = serde_json::to_string(&Success { v: VERSION, ok: [1] }).unwrap() + "\n";
        assert_eq!(line.as_bytes(), ReplyBody::Ok(serde_json::json!([1])).to_line());
        let fault = ReplyBody::Fault(UserError::failed("no")).to_line();
        assert!(serde_json::from_slice::<Success<Option<u8>>>(&fault).is_err());
    }

    #[test]
    fn source_round_trips() {
        let files = [("a".to_owned(), Secret::from_slice(&[0, 1, 0xff, b'\n']))];
        let source = GatewaySource { toml: "version = 1\n".into(), files: files.into() };
        let json = serde_json::to_string(&WireSource::from(source.clone())).unwrap();
        assert!(json.contains("0001ff0a"));
        let back: WireSource = serde_json::from_str(&json).unwrap();
        assert_eq!(GatewaySource::from(back), source);
        for broken in ["0", "zz", "ää", "+1"] {
            let json = format!(r#"{{"toml":"","files":{{"a":"{broken}"}}}}"#);
            assert!(serde_json::from_str::<WireSource>(&json).is_err(), "{broken}");
        }
    }
}
