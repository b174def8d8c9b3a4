//! A worker's sockets, looked up by local address and protocol.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use ipsec::record::Path;
use ipsec::wire;
use node_io::{Outside, SendBatch};

use super::intake::{Intake, OuterMeta};

/// The protocols that a socket carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// UDP 500: IKE.
    Ike,
    /// UDP 4500: IKE after the non-ESP marker, ESP, and keepalives.
    NatT,
    /// IP protocol 50.
    Esp,
}

impl PortKind {
    /// Returns the UDP port, or 0.
    pub(super) fn number(self) -> u16 {
        match self {
            PortKind::Ike => ipsec::spec::PORT_IKE,
            PortKind::NatT => ipsec::spec::PORT_NAT_T,
            PortKind::Esp => 0,
        }
    }
}

/// A socket with its local address and its pending send batch.
pub struct Port {
    /// The address that peers see. The port number applies only to UDP.
    pub local: SocketAddr,
    /// The address of the socket. It differs from `local` behind a 1:1 NAT.
    pub(super) bound: IpAddr,
    pub carries: PortKind,
    pub(super) outside: Box<dyn Outside>,
    pub(super) batch: SendBatch,
    pub(super) intake: Intake<OuterMeta>,
}

impl Port {
    pub fn new(local: SocketAddr, carries: PortKind, outside: Box<dyn Outside>) -> Port {
        Port { local, bound: local.ip(), carries, outside, batch: SendBatch::new(), intake: Intake::new() }
    }

    pub fn bound_to(self, bound: IpAddr) -> Port {
        Port { bound, ..self }
    }
}

/// Returns the addresses that the packets of these ports have, on this host and beyond a NAT.
pub(super) fn addresses(ports: &[Port]) -> impl Iterator<Item = IpAddr> {
    ports.iter().flat_map(|port| [port.local.ip(), port.bound])
}

/// Classifies a datagram received on a port of this kind.
pub(super) fn classify(carries: PortKind, datagram: &[u8]) -> wire::Class {
    match carries {
        PortKind::Ike => wire::classify(wire::Port::Ike, datagram),
        PortKind::NatT => wire::classify(wire::Port::NatT, datagram),
        PortKind::Esp => wire::classify_esp(datagram),
    }
}

/// Returns the port with this service address and kind.
pub(super) fn find(ports: &[Port], local: IpAddr, carries: PortKind) -> Option<&Port> {
    ports.iter().find(|port| port.carries == carries && port.local.ip() == local)
}

/// Returns the index of the port that sends the ESP packets of `path`.
pub(super) fn for_esp(ports: &[Port], path: &Path) -> Option<usize> {
    ports.iter().position(|port| match port.carries {
        PortKind::NatT => path.encapsulates() && port.local == path.local,
        PortKind::Esp => !path.encapsulates() && port.local.ip() == path.local.ip(),
        PortKind::Ike => false,
    })
}

/// Returns the index of the port that sends IKE messages from `local`.
pub(super) fn for_ike(ports: &[Port], local: SocketAddr) -> Option<usize> {
    ports.iter().position(|port| port.carries != PortKind::Esp && port.local == local)
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Port({} {:?})", self.local, self.carries)
    }
}
