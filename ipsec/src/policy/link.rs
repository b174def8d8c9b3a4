//! The link addresses of a child, between which routing daemons peer, and the source of its learned routes.

use std::net::IpAddr;

use super::{Child, Connection, Gateway, Network};

/// A child's `link` and `learn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The subnet of `local`. A `remote` outside it is reached by a host route.
    pub network: Network,
    pub local: IpAddr,
    pub remote: IpAddr,
    pub learn: Option<Learn>,
}

/// The kernel table from which the routes through `Link::remote` are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Learn {
    pub table: u8,
    pub max_routes: usize,
    /// Whether a default route is accepted, and a summary that covers the cluster's own networks.
    pub accepts_default: bool,
}

impl Link {
    /// Returns the remote address if it lies outside the subnet.
    pub fn distant_peer(&self) -> Option<IpAddr> {
        (!self.network.contains(self.remote)).then_some(self.remote)
    }
}

impl Gateway {
    /// Iterates over the children that have a link. Visits every connection.
    pub fn links(&self) -> impl Iterator<Item = (&Connection, &Child, &Link)> {
        self.connections.iter().flat_map(|connection| {
            connection
                .children
                .iter()
                .filter_map(move |child| Some((connection, child, child.link.as_deref()?)))
        })
    }
}

impl Network {
    /// Returns true if one of the networks contains the other.
    pub fn overlaps(&self, other: &Network) -> bool {
        self.contains(other.address) || other.contains(self.address)
    }
}
