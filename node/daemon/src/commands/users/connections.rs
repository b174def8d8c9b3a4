//! What the configuration means for a user: the addresses that can be fixed, and the connections that admit the name.

use std::net::IpAddr;

use ipsec::policy::{Auth, Connection, Gateway, UserName};
use node_api::error::UserError;
use node_control::ControlResult;

/// The connections of a configuration that use EAP-MSCHAPv2.
pub(super) struct PasswordConnections<'a> {
    gateway: &'a Gateway,
    connections: Vec<&'a Connection>,
}

impl<'a> PasswordConnections<'a> {
    pub fn of(gateway: &'a Gateway) -> PasswordConnections<'a> {
        let connections =
            gateway.connections.iter().filter(|it| matches!(it.remote_auth, Auth::Eap)).collect();
        PasswordConnections { gateway, connections }
    }

    /// Returns true if a connection that admits the user can lease `address`.
    pub fn lease(&self, name: &UserName, address: IpAddr) -> bool {
        self.connections.iter().any(|it| self.gateway.can_lease(it, address) && it.admits_user(name))
    }

    /// Validates new fixed addresses, and returns them in the order in which they are stored.
    pub fn check(&self, name: &UserName, mut addresses: Vec<IpAddr>) -> ControlResult<Vec<IpAddr>> {
        addresses.sort();
        if !matches!(addresses[..], [] | [_] | [IpAddr::V4(_), IpAddr::V6(_)]) {
            return Err(UserError::usage("a user has at most one fixed IPv4 and one fixed IPv6 address"));
        }
        let Some(address) = addresses.iter().find(|&&address| !self.lease(name, address)) else {
            return Ok(addresses);
        };
        let own = self.connections.iter().filter(|connection| connection.admits_user(name));
        let pools = own.flat_map(|connection| self.gateway.pools_of(connection));
        let ranges = pools.flat_map(|pool| pool.leasable(address.is_ipv4()));
        let mut ranges: Vec<String> =
            ranges.map(|range| format!("{} to {}", range.first, range.last)).collect();
        ranges.sort();
        ranges.dedup();
        let why = match ranges.is_empty() {
            true => {
                "no eap-mschapv2 connection that admits the user has a pool of this address family".to_owned()
            }
            false => format!("the user's connections lease {}", ranges.join(", ")),
        };
        Err(UserError::usage(format!("{address} is not in a pool of {name}; nothing was changed"))
            .why(why)
            .hint("pontoon config show"))
    }

    pub fn admit(&self, name: &UserName) -> bool {
        self.connections.iter().any(|connection| connection.admits_user(name))
    }
}

/// Returns the names of [`Gateway::other_ways_in`], each with a description of the credential.
pub(in crate::commands) fn other_ways_in<'a>(gateway: &'a Gateway, name: &str) -> Vec<(&'a str, String)> {
    let credential = |connection: &Connection| match &connection.remote_auth {
        Auth::Psk => "a pre-shared key of [secrets]".to_owned(),
        Auth::Radius(radius) => {
            let groups = connection.criteria.groups.join(" or ");
            let class = if groups.is_empty() { "" } else { " that has the Class " };
            format!("an account on the servers of [radius.{}]{class}{groups}", radius.name)
        }
        _ => "a certificate or key that the cluster did not issue".to_owned(),
    };
    gateway.other_ways_in(name).into_iter().map(|it| (it.name.as_str(), credential(it))).collect()
}
