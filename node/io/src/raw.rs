//! Raw sockets at the service address for ESP without UDP: IP protocol 50 (RFC 4303, 3.1).
//!
//! The kernel reassembles fragments before delivery. It has no ESP state here, so it does not respond to these packets
//! itself. Protocol 50 has no segmentation offload: each datagram is one message, with many messages per call.

use std::net::{IpAddr, SocketAddr};

use super::Outside;
use super::mmsg::Kind;
use super::socket::{Bound, OpenError};

/// Binds a protocol 50 socket to `local`. Ports in routes are ignored. The address need not be assigned to a device yet,
/// except for IPv4 before Linux 5.17.
pub fn open_esp(local: IpAddr) -> Result<impl Outside, OpenError> {
    Bound::open(Kind::Esp, SocketAddr::new(local, 0))
}
