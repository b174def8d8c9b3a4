//! Partial faults of the path from one machine to another: a filter drops one protocol, large frames, or a share of all.

use std::collections::VecDeque;

use raft::store::Payload;
use raft::transport::Request;

use super::links::{SimRequest, SimResponse};
use super::network::{Delivery, Host};

/// Frames with more payload than this are large. A TLS handshake has such frames in both directions.
pub const SMALL_LEN_MAX: usize = 600;

/// The shares of the frames that `Drops::Some` and `Drops::MostUdp` drop.
pub const LOSS_PER_MILLE: u64 = 300;
const MOST_PER_MILLE: u64 = 950;

/// The bytes of an entry besides its command.
const ENTRY_OVERHEAD: usize = 24;

/// What a filter drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drops {
    All,
    Udp,
    /// All segments, so that the connections of both machines fail.
    Tcp,
    /// The connections that the sender has dialled, as a firewall does that blocks the port.
    Dials,
    Large,
    /// Large segments after the handshake, as a router does that fragments datagrams and sends no ICMP.
    LargeTcp,
    Some,
    /// The same share, of large datagrams only, as a bad cable does.
    SomeLarge,
    /// Almost all datagrams.
    MostUdp,
}

impl Drops {
    pub const ALL: [Drops; 9] = [
        Drops::All,
        Drops::Udp,
        Drops::Tcp,
        Drops::Dials,
        Drops::Large,
        Drops::LargeTcp,
        Drops::Some,
        Drops::SomeLarge,
        Drops::MostUdp,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filter {
    pub from: Host,
    pub to: Host,
    /// `None` stands for both networks.
    pub network: Option<usize>,
    pub drops: Drops,
}

/// The filters that are in force.
#[derive(Debug, Default)]
pub struct Filters(pub Vec<Filter>);

impl Filters {
    /// Returns whether a filter on this path drops one of `kinds`.
    pub fn drop_any(&self, network: usize, from: Host, to: Host, kinds: &[Drops]) -> bool {
        self.0.iter().any(|it| {
            (it.from, it.to) == (from, to)
                && it.network.is_none_or(|it| it == network)
                && kinds.contains(&it.drops)
        })
    }

    /// Returns the share of such datagrams that is dropped.
    pub fn datagram_loss(&self, network: usize, from: Host, to: Host, len: usize) -> u64 {
        let (has, is_large) = (|kind| self.drop_any(network, from, to, &[kind]), len > SMALL_LEN_MAX);
        if has(Drops::All) || has(Drops::Udp) || is_large && has(Drops::Large) {
            1_000
        } else if has(Drops::MostUdp) {
            MOST_PER_MILLE
        } else if is_large && has(Drops::SomeLarge) {
            LOSS_PER_MILLE
        } else {
            0
        }
    }

    /// Returns whether no segment passes on the connection from `dialler` to `accepter`.
    pub fn block_connection(&self, network: usize, dialler: Host, accepter: Host) -> bool {
        self.drop_any(network, dialler, accepter, &[Drops::All, Drops::Tcp, Drops::Dials])
            || self.drop_any(network, accepter, dialler, &[Drops::All, Drops::Tcp])
    }

    pub fn block_handshake(&self, network: usize, dialler: Host, accepter: Host) -> bool {
        self.drop_any(network, dialler, accepter, &[Drops::Large])
            || self.drop_any(network, accepter, dialler, &[Drops::Large])
    }

    pub fn drop_large_segments(&self, network: usize, from: Host, to: Host) -> bool {
        self.drop_any(network, from, to, &[Drops::Large, Drops::LargeTcp])
    }
}

/// A lane whose large segment is retransmitted in vain, and the messages that wait behind it.
pub struct StalledLane {
    pub since: u64,
    /// The sender and the receiver of that segment.
    pub ends: (Host, Host),
    pub waiting: VecDeque<(Host, Delivery)>,
}

/// Returns whether a message needs a large segment.
pub fn is_large(message: &Delivery) -> bool {
    let len = match message {
        Delivery::Request { request: SimRequest::Raft(Request::Append(append)), .. } => {
            let len_of = |payload: &Payload| match payload {
                Payload::Command(octets) => octets.len(),
                Payload::Blank | Payload::Members(_) => 0,
            };
            append.entries.iter().map(|entry| ENTRY_OVERHEAD + len_of(&entry.payload)).sum()
        }
        Delivery::Request { request: SimRequest::Raft(Request::Propose(command)), .. } => command.len(),
        Delivery::Request { request: SimRequest::Echo(len), .. } => *len,
        Delivery::Request { request: SimRequest::Snapshot(..), .. } => usize::MAX,
        Delivery::Request { request: SimRequest::Node(payload), .. }
        | Delivery::Response { response: SimResponse::Node(payload), .. } => payload.len(),
        _ => 0,
    };
    len > SMALL_LEN_MAX
}
