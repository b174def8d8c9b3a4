//! Checks that an address gives no rights unless the peer has proven it (I15). No peer can prove a spoofed one.

use std::net::SocketAddr;

use ipsec::policy::Connection;
use ipsec::record::IkeRecord;

use crate::config::is_spoofed;
use crate::report::require;

/// Checks a record after a commit.
pub fn check(connection: &Connection, record: &IkeRecord) {
    let spi = record.spi;
    for address in [record.path.peer, record.ike_path().peer] {
        let is_admitted = connection.remote_address.accepts(address.ip());
        require(
            is_admitted,
            "I15: a peer stays within `remote.address`",
            format_args!("{spi} is at {address}"),
        );
    }
    for selector in record.children.iter().flat_map(|child| &child.remote_ts) {
        let is_forged = is_spoofed(SocketAddr::new(selector.start, 0));
        require(!is_forged, "I15: only a proven address is a selector", format_args!("{spi} has {selector}"));
        let is_outer = selector.start == record.path.peer.ip() && !connection.pools.is_empty();
        require(
            !is_outer,
            "I15: with a pool, only a lease is a selector",
            format_args!("{spi} has {selector}"),
        );
    }
}
