//! An IKE datagram as the engine sees it: two endpoints and the message.
//!
//! The message starts at the IKE header. The non-ESP marker of port 4500 (RFC 3948, 2.2) belongs to the transport: the
//! socket layer strips and adds it according to the local port.

use std::net::SocketAddr;

use crate::wire;

/// One IKE message between `local` and `peer`, in either direction.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Datagram {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    /// From the IKE header on.
    pub octets: Vec<u8>,
}

impl Datagram {
    pub fn new(local: SocketAddr, peer: SocketAddr, octets: Vec<u8>) -> Datagram {
        Datagram { local, peer, octets }
    }

    /// Returns a datagram addressed to this one's sender.
    pub fn reply(&self, octets: Vec<u8>) -> Datagram {
        Datagram { local: self.local, peer: self.peer, octets }
    }

    /// Returns this datagram as the other end sees it.
    pub fn reversed(&self) -> Datagram {
        Datagram { local: self.peer, peer: self.local, octets: self.octets.clone() }
    }

    /// Like `reply`, with one datagram for each concatenated fragment in `octets`.
    pub fn replies(&self, octets: &[u8]) -> Vec<Datagram> {
        Datagram::split(self.local, self.peer, octets)
    }

    /// Returns one datagram for each message in `octets`.
    pub fn split(local: SocketAddr, peer: SocketAddr, octets: &[u8]) -> Vec<Datagram> {
        wire::split_messages(octets).map(|message| Datagram::new(local, peer, message.to_vec())).collect()
    }
}

/// Prints only the length, because messages are long and mostly ciphertext.
impl std::fmt::Debug for Datagram {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Datagram({} <-> {}, {} octets)", self.local, self.peer, self.octets.len())
    }
}
