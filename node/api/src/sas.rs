//! The JSON documents that describe IKE SAs and Child SAs.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipsec::types::{ChildSpi, Spi};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Sas {
    pub sas: Vec<IkeSa>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct IkeSa {
    #[serde(with = "hex_spi")]
    #[schemars(with = "String")]
    pub spi_i: Spi,
    #[serde(with = "hex_spi")]
    #[schemars(with = "String")]
    pub spi_r: Spi,
    pub connection: String,
    pub peer_id: String,
    pub peer_address: SocketAddr,
    pub segment: u8,
    pub owner: Option<String>,
    pub epoch: u32,
    pub state: SaState,
    /// In swanctl syntax: `aes256gcm16-prfsha384-ecp384`.
    pub suite: String,
    pub age_s: u64,
    /// Time until the gateway rekeys the SA, which is negative once that is due; `None` if it never does.
    pub rekey_in_s: Option<i64>,
    pub message_ids: MessageIds,
    pub inner_addresses: Vec<IpAddr>,
    /// The side that initiated or last rekeyed the SA. Older daemons omit this field.
    #[serde(default)]
    pub initiator: Side,
    pub children: Vec<ChildSa>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    Us,
    #[default]
    Peer,
}

/// The next request message ID of each side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MessageIds {
    pub ours: u32,
    pub theirs: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SaState {
    /// The gateway initiated the SA, and the peer has not answered IKE_AUTH yet.
    Connecting,
    Established,
    /// Replaced by a newer SA and awaiting deletion.
    Rekeyed,
    /// The gateway's Delete is in progress.
    Closing,
    /// It predates a discontinuity, and carries no traffic until it is rekeyed.
    Stale,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ChildSa {
    pub name: String,
    #[serde(with = "hex_child_spi")]
    #[schemars(with = "String")]
    pub spi_in: ChildSpi,
    #[serde(with = "hex_child_spi")]
    #[schemars(with = "String")]
    pub spi_out: ChildSpi,
    pub suite: String,
    pub encap: Encap,
    pub state: SaState,
    pub local_ts: Vec<String>,
    pub remote_ts: Vec<String>,
    /// The addresses that `local_ts` has on our side. Omitted without a mapping, like `remote_map`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub local_map: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remote_map: Vec<String>,
    pub packets_in: u64,
    pub packets_out: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// The next outbound ESP sequence number.
    pub next_number: u64,
    /// The highest sequence number reserved in the log.
    pub reserved: u64,
    /// Drop counts, keyed by the `reason` labels of `pontoon_esp_dropped_packets_total`.
    pub drops: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Encap {
    /// ESP in UDP, port 4500 (RFC 3948).
    Udp,
    /// IP protocol 50 (RFC 4303).
    Esp,
}

/// The argument of `terminate` and `rekey`: either IKE SPI (16 digits) or a Child SA's inbound SPI (8 digits).
#[derive(Clone, Copy, Debug, PartialEq, Eq, JsonSchema)]
#[schemars(with = "String")]
pub enum SaRef {
    Ike(Spi),
    Child(ChildSpi),
}

impl FromStr for SaRef {
    type Err = String;

    fn from_str(text: &str) -> Result<SaRef, String> {
        let digits = text.strip_prefix("0x").unwrap_or(text);
        let invalid =
            || format!("{text:?} is not an SPI: an IKE SPI has 16 hex digits, a Child SA SPI has 8");
        if !digits.bytes().all(|c| c.is_ascii_hexdigit()) {
            return Err(invalid());
        }
        match digits.len() {
            16 => Ok(SaRef::Ike(Spi(u64::from_str_radix(digits, 16).map_err(|_| invalid())?))),
            8 => Ok(SaRef::Child(ChildSpi(u32::from_str_radix(digits, 16).map_err(|_| invalid())?))),
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for SaRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SaRef::Ike(spi) => spi.fmt(f),
            SaRef::Child(spi) => spi.fmt(f),
        }
    }
}

impl Serialize for SaRef {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for SaRef {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<SaRef, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// The result of `terminate` and `rekey`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SaActionResult {
    pub spi: SaRef,
    pub connection: String,
    pub peer_id: String,
    /// The node that executes the command.
    pub owner: Option<String>,
    /// The log index at which the command was committed.
    pub index: u64,
}

/// The result of `initiate`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Initiated {
    pub connection: String,
    pub peer_id: String,
    /// The local SPI.
    #[serde(with = "hex_spi")]
    #[schemars(with = "String")]
    pub spi: Spi,
    /// The node that serves the SA.
    pub owner: Option<String>,
    /// False if the connection and all its children were already up.
    pub initiated: bool,
    /// The pairs of networks of which its Child SAs carry only a part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unserved: Vec<String>,
}

mod hex_spi {
    use super::{Deserialize, Spi};

    pub fn serialize<S: serde::Serializer>(spi: &Spi, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(spi)
    }

    pub fn deserialize<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Spi, D::Error> {
        let text = String::deserialize(deserializer)?;
        u64::from_str_radix(&text, 16).map(Spi).map_err(serde::de::Error::custom)
    }
}

mod hex_child_spi {
    use super::{ChildSpi, Deserialize};

    pub fn serialize<S: serde::Serializer>(spi: &ChildSpi, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(spi)
    }

    pub fn deserialize<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<ChildSpi, D::Error> {
        let text = String::deserialize(deserializer)?;
        u32::from_str_radix(&text, 16).map(ChildSpi).map_err(serde::de::Error::custom)
    }
}
