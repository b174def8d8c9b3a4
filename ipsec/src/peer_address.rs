//! Decides where a peer is: the address to which we send, and the address that gives it rights (I15).
//!
//! A peer can put any source on an authentic packet, and so can a host on its path. The `Path` of a record follows such a
//! source behind a NAT, so it only says where to send. Only a `ProvenAddress` becomes a traffic selector. A connection
//! that has such selectors follows only other ports, so that no record needs a second address.
//!
//! | the authentic input has another source | without MOBIKE | with MOBIKE (RFC 4555, 3.8) |
//! |---|---|---|
//! | ESP, behind a NAT | the path follows | the path of ESP follows |
//! | a request, behind a NAT | the path follows | the path of ESP follows another port |
//! | either, from an address that would need proof or is not admitted | the path stays, and a request is dropped | the path stays |
//! | either, without a NAT | the path stays | the path stays |
//! | either, on port 4500 after an update on port 500 | | a return routability check |
//! | an address update | | a return routability check (`ike::mobike`) |

use std::net::{IpAddr, SocketAddr};

use crate::policy::{Connection, Gateway};
use crate::record::{IkeRecord, Mobility, Path};
use crate::spec::{PORT_IKE, PORT_NAT_T};

/// An outer address at which the peer has shown that it receives packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProvenAddress(IpAddr);

/// Where the path of an SA follows the peer's authentic packets (RFC 7296, 2.23).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Following {
    Never,
    /// To any port, but not to every address.
    Restricted,
    Anywhere,
}

/// An authentic packet or request that is no replay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Input {
    pub kind: InputKind,
    pub local: SocketAddr,
    pub peer: SocketAddr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputKind {
    /// ESP in UDP.
    Packet,
    /// An IKE request without an address update.
    Request,
}

/// What the addresses of an `Input` change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Stay,
    /// This becomes the record's `path`.
    Follow(Path),
    /// This becomes the record's `mobility`, which starts a return routability check.
    Check(Mobility),
    /// The request gets no response. Otherwise the peer would keep a tunnel whose packets we send elsewhere.
    Refuse,
}

impl ProvenAddress {
    /// Returns the peer's address on the path of an IKE SA, if the connection makes it a selector. IKE_AUTH must then have kept the address of
    /// IKE_SA_INIT, and only a return routability check changes it.
    pub fn of(connection: &Connection, path: Path) -> Option<ProvenAddress> {
        connection.selects_outer_addresses().then(|| ProvenAddress(path.peer.ip().to_canonical()))
    }

    /// Returns the address, unless routing it into a tunnel of `connection` would take the traffic of another host.
    pub fn as_selector(self, connection: &Connection, gateway: &Gateway) -> Option<IpAddr> {
        let ProvenAddress(address) = self;
        let is_listed = connection.remote_address.hosts().any(|host| host == address);
        let is_taken = || gateway.routes_elsewhere(address, &connection.name) || gateway.protects(address);
        (is_listed || !is_taken()).then_some(address)
    }
}

impl Following {
    /// A NAT of our own makes no difference. RFC 7296 advises its host to follow nothing, because one forged source would
    /// end the SA. But a 1:1 NAT does not change, so the peer still reaches us, and its next packet corrects the path.
    pub fn of(connection: &Connection, record: &IkeRecord) -> Following {
        if !record.path.peer_behind_nat {
            Following::Never
        } else if is_restricted(connection, record) || connection.selects_outer_addresses() {
            Following::Restricted
        } else {
            Following::Anywhere
        }
    }

    /// Returns true if a packet worker, which does not know the connection, may follow a packet itself.
    pub(crate) fn needs_no_decision(self, from: SocketAddr, to: SocketAddr) -> bool {
        match self {
            Following::Never => false,
            Following::Restricted => from.ip() == to.ip(),
            Following::Anywhere => true,
        }
    }
}

/// Decides what an input changes about the paths of `record`.
//= IK-99
//= CL-34
pub(crate) fn judge(connection: &Connection, record: &IkeRecord, input: Input) -> Verdict {
    let Input { kind, local, peer } = input;
    let path = record.path;
    // Such input has passed through the tunnel, to an address of another node that this one does not know.
    let is_nested = peer.ip() != path.peer.ip() && record.inner_addresses.contains(&peer.ip());
    let is_admitted = admits(connection, record, peer.ip()) && !is_nested;
    if let Some(mobility) = record.mobility.filter(|it| is_admitted && has_left_port_500(it.path, local)) {
        let path = Path { local, peer, ..mobility.path };
        return Verdict::Check(Mobility { path, unverified: Some(record.next_request), ..mobility });
    }
    if (local, peer) == (path.local, path.peer) || Following::of(connection, record) == Following::Never {
        return Verdict::Stay;
    }
    let needs_proof = peer.ip() != path.peer.ip() && connection.selects_outer_addresses();
    let may_follow = is_admitted && !needs_proof;
    let follows = match (kind, record.mobility) {
        (InputKind::Packet, _) => local == path.local && path.encapsulates(),
        (InputKind::Request, None) if !may_follow => return Verdict::Refuse,
        (InputKind::Request, None) => true,
        // From another address, the peer may only be testing a path.
        (InputKind::Request, Some(_)) => local == path.local && peer.ip() == path.peer.ip(),
    };
    if follows && may_follow { Verdict::Follow(Path { local, peer, ..path }) } else { Verdict::Stay }
}

/// Returns true if the peer of an established IKE SA may be at `address`.
pub(crate) fn admits(connection: &Connection, record: &IkeRecord, address: IpAddr) -> bool {
    !is_restricted(connection, record) || connection.remote_address.keeps(address)
}

fn is_restricted(connection: &Connection, record: &IkeRecord) -> bool {
    !connection.remote_address.is_any() && !connection.criteria.roams && !record.peer_supports.redirect_target
}

/// Returns true if a peer that has detected a NAT on port 500 continues on port 4500. Android sends no update for that.
fn has_left_port_500(announced: Path, local: SocketAddr) -> bool {
    let has_nat = announced.peer_behind_nat || announced.we_behind_nat;
    has_nat
        && announced.local.port() == PORT_IKE
        && local == SocketAddr::new(announced.local.ip(), PORT_NAT_T)
}
