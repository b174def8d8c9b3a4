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
use node_api::IkeSa;
use node_api::error::UserError;
use node_config::GatewaySource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{Call, Response};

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
pub struct RequestLine {
    pub v: u32,
    pub call: Call,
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
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Success<T> {
    pub v: u32,
    pub ok: T,
}

/// Serializes a `Success` as one line, including the newline.
pub(crate) fn success_line(response: &Response) -> serde_json::Result<Vec<u8>> {
    let mut line = format!(r#"{{"v":{VERSION},"ok":"#).into_bytes();
    response.write_json(&mut line)?;
    line.extend_from_slice(b"}\n");
    Ok(line)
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
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SasPage {
    pub sas: Vec<IkeSa>,
    /// The first segment of the next page, if there is one.
    pub next: Option<u8>,
}

/// The wire form of a `GatewaySource`, with file contents in hexadecimal.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WireSource {
    toml: String,
    files: BTreeMap<String, HexSecret>,
}

/// The reply to `Call::ConfigExport`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExportContent {
    pub revision: u64,
    /// A majority has confirmed that there is no newer revision.
    pub confirmed: bool,
    pub source: WireSource,
}

/// The reply to `Call::Profile`; see `profile::Written`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ProfileReply {
    pub settings: node_api::profile::ProfileSettings,
    pub content: HexSecret,
    pub key: Option<HexSecret>,
    pub passphrase: Option<HexSecret>,
}

/// The reply to `Call::Backup`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct BackupContent {
    /// An encoded `raft_state::Backup`, not encrypted.
    pub content: HexSecret,
    /// A majority has confirmed that it has every committed change.
    pub confirmed: bool,
}

/// The reply to `call::ListUsers`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct UsersPage {
    pub users: Vec<node_api::User>,
    /// The value of `after` for the next page, if there is one.
    pub next: Option<String>,
}

/// One user of `call::ImportUsers`, with the fields of `call::ChangeUser`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportedUser {
    pub name: String,
    pub password_hash: Option<HexSecret>,
    /// Use `password_hash` only if the user is new.
    #[serde(default)]
    pub keep_password: bool,
    pub addresses: Option<Vec<std::net::IpAddr>>,
    #[serde(default)]
    pub settings: node_api::UserSettings,
    /// Only spaces have separated some of the groups, which may instead be the words of one name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub groups_split_at_spaces: bool,
}

/// The reply to `call::ListCertificates`.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ListReply {
    pub listed: node_api::ClusterCertificates,
}

/// The reply to `call::IssueCertificate`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum IssueReply {
    /// `pem` has the certificate, the CA's certificates and the key; see `crypto::container::Contents::open`.
    Issued { record: node_api::CertificateRecord, pem: HexSecret },
}

/// The reply to `call::RecordCertificates` and `call::MarkCompared`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RecordReply {
    Recorded,
}

/// The reply to `call::ConfirmRecords`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConfirmReply {
    pub unanswered: Vec<node_api::Unanswered>,
}

/// Secret bytes, in hexadecimal on the wire.
#[derive(Clone, Debug, JsonSchema)]
#[schemars(with = "String")]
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
        let line = |call: Call| serde_json::to_string(&RequestLine { v: VERSION, call }).unwrap();
        assert_eq!(line(Call::Status), r#"{"v":1,"call":"status"}"#);
    }

    #[test]
    fn success_is_a_reply_and_no_fault_is_a_success() {
        let line = success_line(&(Box::new([1]) as Response)).unwrap();
        assert_eq!(line, ReplyBody::Ok(serde_json::json!([1])).to_line());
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
