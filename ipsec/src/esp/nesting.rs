//! Keeps the gateway's own IKE and ESP packets out of its tunnels.
//!
//! A packet that reached our sockets through a tunnel would make its inner source the peer's outer address. The ESP packets
//! to that address would enter the tunnel again, without end. The tunnels of other hosts inside ours are not affected.

use std::net::IpAddr;

use super::flow::{Flow, Ports, protocol};
use crate::spec::{PORT_IKE, PORT_NAT_T};

/// The addresses of the gateway's sockets.
#[derive(Debug, Default)]
pub(super) struct OwnAddresses(Vec<IpAddr>);

impl OwnAddresses {
    pub fn new(addresses: impl IntoIterator<Item = IpAddr>) -> OwnAddresses {
        let mut addresses = Vec::from_iter(addresses);
        addresses.sort_unstable();
        addresses.dedup();
        OwnAddresses(addresses)
    }

    /// Returns true if one of the sockets has sent this inner packet.
    #[inline]
    pub fn has_sent(&self, flow: &Flow) -> bool {
        is_from_ipsec(flow) && self.0.contains(&flow.source)
    }

    /// Returns true if one of the sockets would receive this inner packet, or another node's at the address `local`.
    #[inline]
    pub fn would_receive(&self, flow: &Flow, local: IpAddr) -> bool {
        is_from_ipsec(&flow.reversed()) && (flow.destination == local || self.0.contains(&flow.destination))
    }
}

#[inline]
fn is_from_ipsec(flow: &Flow) -> bool {
    match flow.protocol {
        protocol::UDP => matches!(flow.ports, Ports::Visible { source: PORT_IKE | PORT_NAT_T, .. }),
        other => other == protocol::ESP,
    }
}
