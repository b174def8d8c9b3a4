//! The request and the document of `pontoon trace` (docs/operate/troubleshooting.md).

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The error of the call `trace` for a peer that needs `trace_site`. Clients compare it: never change it.
pub const IS_SITE: &str = "this peer is a site, whose trace needs the role admin";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TraceRequest {
    /// An identity, an inner or outer address, or a connection.
    pub peer: String,
    pub host: IpAddr,
    /// The port for a TCP SYN. Without it, the probe is an echo request.
    pub port: Option<u16>,
    /// The probe's source, within the selectors of a Child SA.
    pub from: Option<IpAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Trace {
    /// Up to the first that has failed.
    pub steps: Vec<Step>,
    /// Whether the host has sent an echo reply or a SYN-ACK.
    pub replied: bool,
    pub cause: Option<Cause>,
    pub fix: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Step {
    /// `tunnel`, `selectors`, `access`, `forwarded`, `sent`, `reply`, `return` or `size`.
    pub step: String,
    pub ok: bool,
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    NoTunnel,
    ChildMissing,
    OutsideSelectors,
    Denied,
    Dropped,
    Firewall,
    NoRoute,
    NoNeighbour,
    Unreachable,
    PortClosed,
    HostSilent,
    NoRouteBack,
    NoEsp,
    OtherTunnel,
    SmallPacketsOnly,
}
