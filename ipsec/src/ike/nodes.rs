//! The addresses at which peers reach the gateway, above all if each node has its own (`steering = "own"`).

use std::net::IpAddr;

use crypto::hash::sha256;

use crate::policy::{Connection, Gateway};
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

#[derive(Default, PartialEq)]
pub(super) struct Nodes {
    /// The addresses of all nodes. Empty if the nodes share their addresses.
    all: Vec<NodeAddress>,
    /// The service addresses of this node. Empty until it has a configuration.
    here: Vec<IpAddr>,
}

impl Nodes {
    pub fn of(ctx: &Context<'_>) -> Nodes {
        Nodes { all: ctx.view.node_addresses(), here: ctx.gateway.addresses.clone() }
    }

    pub fn share_addresses(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns true if a local address is no longer configured: a node has left, or has restarted with another one.
    pub fn is_gone(&self, ip: IpAddr) -> bool {
        if self.share_addresses() {
            !self.here.is_empty() && !self.here.contains(&ip)
        } else {
            self.all.iter().all(|node| node.ip != ip)
        }
    }

    /// Returns the state of a local address. A shared one is served until it is gone.
    pub fn state(&self, ip: IpAddr) -> NodeState {
        let unlisted = if self.is_gone(ip) { NodeState::Down } else { NodeState::Serving };
        self.all.iter().find(|node| node.ip == ip).map_or(unlisted, |node| node.state)
    }

    /// Returns the addresses to announce to a MOBIKE peer of `connection`.
    pub fn offered(&self, connection: &Connection, gateway: &Gateway) -> Vec<IpAddr> {
        if self.share_addresses() { connection.service_addresses(gateway).to_vec() } else { self.serving() }
    }

    pub fn serving(&self) -> Vec<IpAddr> {
        self.all.iter().filter(|node| node.state == NodeState::Serving).map(|node| node.ip).collect()
    }

    /// Returns true if a peer that has the list with this digest needs no other. The list of all members qualifies, so
    /// that a node's failure causes no exchange with the peers of the other nodes.
    pub fn is_current(&self, announced: u32) -> bool {
        let all: Vec<IpAddr> = self.all.iter().map(|node| node.ip).collect();
        self.share_addresses() || announced == digest(&all) || announced == digest(&self.serving())
    }

    /// Returns the address of this node that should replace the local address of `record`, if that is not its own.
    pub fn destination(&self, record: &IkeRecord, ctx: &Context<'_>) -> Option<IpAddr> {
        let local = record.ike_path().local.ip();
        if self.here.contains(&local) {
            return None;
        }
        let connection = ctx.gateway.connection(&record.connection)?;
        let mut usable =
            self.here.iter().filter(|ip| ip.is_ipv4() == local.is_ipv4() && connection.is_served_at(**ip));
        usable
            .find(|ip| self.state(**ip) == NodeState::Serving || self.state(local) == NodeState::Down)
            .copied()
    }

    /// Returns true if `record` loses a node's own address, and only a new IKE SA from this node can restore the tunnel.
    pub fn strands(&self, record: &IkeRecord, ctx: &Context<'_>) -> bool {
        let is_lost = match self.state(record.path.local.ip()) {
            NodeState::Serving => false,
            NodeState::Draining => !record.peer_supports.redirect,
            NodeState::CutOff | NodeState::Down => true,
        };
        is_lost
            && !self.share_addresses()
            && record.mobility.is_none()
            && self.destination(record, ctx).is_some()
    }
}

/// Returns the value of `Mobility::announced` for a list of addresses. It is never zero.
pub(super) fn digest(addresses: &[IpAddr]) -> u32 {
    let bytes: Vec<u8> = addresses.iter().flat_map(|&ip| ip_octets(ip)).collect();
    let [a, b, c, d, ..] = sha256(&[&bytes]);
    u32::from_be_bytes([a, b, c, d]).max(1)
}
