//! The policy for RADIUS users: the servers, and the identity of a user whose name is not verified.

use std::net::SocketAddr;

use crypto::Secret;

use super::{Auth, Connection, Dialect, Gateway, IdKind, Identity};
use crate::radius::RestrictionPolicy;
use crate::wire::EapType;

/// The prefix of an unverified name. It is stored in records: never change it.
const UNVERIFIED: &str = "unverified:";

/// One `[radius.NAME]`: RADIUS servers that authenticate the users of connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Radius {
    pub name: String,
    /// In the order in which they are tried.
    pub servers: Vec<SocketAddr>,
    /// The secret that the servers share with all nodes.
    pub secret: Secret,
    /// Response timeout per server.
    pub timeout_ms: u64,
    /// Enables accounting, on the authentication port plus one.
    pub accounting: bool,
    /// Allows the servers to disconnect sessions that they authorized, or change their timeouts (RFC 5176).
    pub requests: bool,
    /// Admits users of EAP methods that derive no key, such as EAP-GTC and EAP-MD5 (RFC 7296, 2.16).
    pub keyless_eap: bool,
    /// The admitted EAP methods, in order of preference. Empty admits all.
    pub methods: Vec<EapType>,
    /// The name in an Access-Accept is the authenticated one, with every method.
    pub names_verified: bool,
    pub restrictions: RestrictionPolicy,
}

impl Identity {
    /// Returns the identity of a user who only claims this name. It differs from that of the name's owner, so the two
    /// share no lease and no history, and every list and log shows the mark.
    pub fn unverified(&self) -> Identity {
        Identity { kind: IdKind::Fqdn, data: format!("{UNVERIFIED}{self}").into_bytes() }
    }
}

impl Connection {
    /// Returns true if `peer` is a RADIUS user whose name is not verified. Different users may share such a name.
    pub(crate) fn is_unverified(&self, peer: &Identity) -> bool {
        matches!(self.remote_auth, Auth::Radius(_)) && peer.data.starts_with(UNVERIFIED.as_bytes())
    }
}

impl Gateway {
    /// Returns true if this revision trusts the names from its RADIUS servers only because it predates `names_verified`.
    pub fn trusts_all_radius_names(&self) -> bool {
        self.dialect < Dialect::V3 && !self.radius.is_empty()
    }
}
