//! The SAs that the client or a node reports. The checkers of I4, I5 and I9 compare these views.

use std::net::IpAddr;

/// One IKE SA with its Child SAs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sa {
    /// The initiator's and the responder's SPI.
    pub ike: (u64, u64),
    /// The SPIs of the Child SAs, as they appear in the gateway's packets.
    pub children: Vec<u32>,
    pub peer: String,
    /// Inner addresses of the client.
    pub inner: Vec<IpAddr>,
}

/// A list of SAs and its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub source: String,
    pub sas: Vec<Sa>,
}

impl View {
    pub fn new(source: impl std::fmt::Display, sas: Vec<Sa>) -> View {
        View { source: source.to_string(), sas }
    }
}

#[cfg(test)]
pub mod made {
    use super::*;

    pub fn sa(ike: u64, child: u32, peer: &str, inner: [u8; 4]) -> Sa {
        Sa { ike: (ike, ike + 1), children: vec![child], peer: peer.into(), inner: vec![inner.into()] }
    }
}
