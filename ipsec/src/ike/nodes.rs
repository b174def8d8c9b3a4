//! The public addresses of a cluster in which each node has its own (`steering = "own"`).

use std::net::IpAddr;

use crypto::hash::sha256;

use crate::record::IkeRecord;
use crate::record::codec::ip_octets;

use super::Context;

/// An address at which peers reach one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddress {
    pub ip: IpAddr,
    pub state: NodeState,
}

/// Whether peers can use a node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    Serving,
    /// The node still relays packets, but its peers are to leave.
    Draining,
    /// Like `Draining`, but the node's network has failed, so a redirect may be lost.
    CutOff,
    Down,
}

/// The addresses of all nodes. Empty if the nodes share their addresses.
#[derive(Default, PartialEq)]
pub(super) struct Nodes(Vec<NodeAddress>);

impl Nodes {
    pub fn of(ctx: &Context<'_>) -> Nodes {
        Nodes(ctx.view.node_addresses())
    }

    pub fn share_addresses(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the state of a local address. A shared one is always served, and that of a former member never.
    pub fn state(&self, ip: IpAddr) -> NodeState {
        let unlisted = if self.share_addresses() { NodeState::Serving } else { NodeState::Down };
        self.0.iter().find(|node| node.ip == ip).map_or(unlisted, |node| node.state)
    }

    pub fn serving(&self) -> Vec<IpAddr> {
        self.0.iter().filter(|node| node.state == NodeState::Serving).map(|node| node.ip).collect()
    }

    /// Returns true if a peer that has the list with this digest needs no other. The list of all members qualifies, so
    /// that a node's failure causes no exchange with the peers of the other nodes.
    pub fn is_current(&self, announced: u32) -> bool {
        let all: Vec<IpAddr> = self.0.iter().map(|node| node.ip).collect();
        self.share_addresses() || announced == digest(&all) || announced == digest(&self.serving())
    }

    /// Returns the address of this node that should replace the local address of `record`, if that is another node's.
    pub fn destination(&self, record: &IkeRecord, ctx: &Context<'_>) -> Option<IpAddr> {
        let (local, own) = (record.ike_path().local.ip(), &ctx.gateway.addresses);
        if self.share_addresses() || own.contains(&local) {
            return None;
        }
        let connection = ctx.gateway.connection(&record.connection)?;
        let mut usable =
            own.iter().filter(|ip| ip.is_ipv4() == local.is_ipv4() && connection.is_served_at(**ip));
        usable
            .find(|ip| self.state(**ip) == NodeState::Serving || self.state(local) == NodeState::Down)
            .copied()
    }

    /// Returns true if `record` loses its local address, and only a new IKE SA from this node can restore the tunnel.
    pub fn strands(&self, record: &IkeRecord, ctx: &Context<'_>) -> bool {
        let is_lost = match self.state(record.path.local.ip()) {
            NodeState::Serving => false,
            NodeState::Draining => !record.peer_supports.redirect,
            NodeState::CutOff | NodeState::Down => true,
        };
        is_lost && record.mobility.is_none() && self.destination(record, ctx).is_some()
    }
}

/// Returns the value of `Mobility::announced` for a list of addresses. It is never zero.
pub(super) fn digest(addresses: &[IpAddr]) -> u32 {
    let bytes: Vec<u8> = addresses.iter().flat_map(|&ip| ip_octets(ip)).collect();
    let [a, b, c, d, ..] = sha256(&[&bytes]);
    u32::from_be_bytes([a, b, c, d]).max(1)
}
