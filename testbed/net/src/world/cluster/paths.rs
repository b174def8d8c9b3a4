//! A second path between the nodes: another device of each machine, in a subnet of its own on the link network.

use std::net::Ipv4Addr;

use testbed_support::netns::Netns;
use testbed_support::outcome::Result;

use super::{Cluster, Edge};
use crate::world::fabric::{Net, Port};

const SECOND_DEVICE: &str = "eth3";

/// One of the two paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkPath {
    First,
    Second,
}

impl LinkPath {
    pub fn address(self, edge: Edge) -> Ipv4Addr {
        match self {
            LinkPath::First => edge.link(),
            LinkPath::Second => Ipv4Addr::new(198, 19, 0, edge.host()),
        }
    }

    pub fn port(self, edge: Edge) -> Port {
        match self {
            LinkPath::First => edge.port(Net::Link),
            LinkPath::Second => Port::new(Net::Link, &format!("{edge}b")),
        }
    }
}

impl Cluster {
    /// Connects a machine to the second path, and returns its address there.
    pub(super) fn add_second_path(&mut self, edge: Edge, machine: &Netns) -> Result<Ipv4Addr> {
        let address = LinkPath::Second.address(edge);
        self.fabric.connect(&LinkPath::Second.port(edge), machine, SECOND_DEVICE)?;
        machine.address(SECOND_DEVICE, &format!("{address}/24"))?;
        machine.turn_offloads_off(&[SECOND_DEVICE])?;
        // A datagram with the source address of the other path must not arrive.
        for device in [super::LINK_DEVICE, SECOND_DEVICE] {
            machine.sysctl(&format!("net.ipv4.conf.{device}.rp_filter"), "1")?;
        }
        Ok(address)
    }

    /// Returns a machine's ports on the link network, one for each path.
    pub(super) fn link_ports(&self, edge: Edge) -> Vec<Port> {
        let second = self.second_path.then_some(LinkPath::Second);
        std::iter::once(LinkPath::First).chain(second).map(|path| path.port(edge)).collect()
    }

    /// Returns the pairs of ports through which `from` sends to `to`.
    pub(super) fn link_pairs(&self, from: Edge, to: Edge) -> Vec<(Port, Port)> {
        self.link_ports(from).into_iter().zip(self.link_ports(to)).collect()
    }

    /// Drops all traffic on one path until `heal`, as a failed switch does that keeps its carrier.
    pub fn cut_path(&self, path: LinkPath) -> Result {
        let pairs = self.edges().flat_map(|from| self.edges().map(move |to| (from, to)));
        let ports = pairs.filter(|(from, to)| from != to).map(|(from, to)| (path.port(from), path.port(to)));
        self.fabric.cut_paths(&ports.collect::<Vec<_>>())
    }
}
