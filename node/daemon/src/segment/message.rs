//! The messages of a segment's actor.

use ipsec::datagram::Datagram;
use ipsec::ike::{Notice, SaCommand};
use ipsec::types::{ChildSpi, Spi};
use node_datapath::traps::Triggered;
use raft::state::{BlockRequest, NodeId};
use tokio::sync::oneshot;

use super::migration::wire::Part;

#[derive(Debug)]
pub enum Message {
    Datagrams(Vec<Datagram>),
    /// A record of this segment has changed or was removed.
    Touched(Spi),
    /// Any record may have changed.
    TouchedAll,
    /// The worker needs sequence numbers to send or to accept.
    NeedNumbers(Vec<BlockRequest>),
    /// These Child SAs, whose accounting sessions were idle, carry packets again.
    Active(Vec<ChildSpi>),
    /// The addresses of an ESP packet that are not those of its path.
    PeerMoved {
        ike: Spi,
        local: std::net::SocketAddr,
        peer: std::net::SocketAddr,
    },
    /// The SPI and the source of a sampled ESP packet for which the worker has no SA.
    UnknownSpi(ChildSpi, std::net::IpAddr),
    /// The peers of these IKE SAs send packets on stale Child SAs.
    PeersWaiting(Vec<Spi>),
    Command(SaCommand, Option<oneshot::Sender<bool>>),
    /// An administrator's request to initiate a connection of this segment.
    Start {
        connection: String,
        answer: oneshot::Sender<bool>,
    },
    /// A packet for a connection of this segment has no SA.
    Unserved(Box<Triggered>),
    Notice(Box<Notice>),
    /// Closes the segment for a planned move to another node. This is the actor's last message.
    Close {
        to: NodeId,
        answer: oneshot::Sender<Part>,
    },
    Reconfigured,
    /// The rules of `pontoon redirect` have changed.
    RedirectsChanged,
    /// The learned routes have changed.
    RoutesChanged,
    /// The own addresses of the nodes, or their states, have changed.
    AddressesChanged,
    /// Requests the keys of a half-open SA, for `capture --keys`.
    HandshakeKeys(Spi, oneshot::Sender<Option<ipsec::ike::HandshakeKeys>>),
    /// Rechecks the peers' certificates. The response is `true` if more remain to be handled.
    CheckCertificates(oneshot::Sender<bool>),
    /// Has those of these IKE SAs reported to the history whose bytes have grown.
    ReportBytes(Vec<Spi>),
    ReadBytes(Vec<Spi>, oneshot::Sender<Vec<(Spi, crate::proto::SessionBytes)>>),
    /// Requests the milliseconds for which the peers of these IKE SAs have been silent.
    ReadSilence(Vec<Spi>, oneshot::Sender<Vec<(Spi, u64)>>),
    /// Makes the actor panic, for tests.
    #[cfg(test)]
    Panic,
}
