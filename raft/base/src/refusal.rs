//! The reasons for which a node refuses a link, with their metric labels.

/// The reason why a connection was refused or closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LinkRefusal {
    /// This node is not a member yet.
    Uninitialized,
    /// Too many handshakes or joins at once.
    Busy,
    /// The peer does not use TLS, has no certificate from the cluster CA, or timed out.
    Handshake,
    /// The peer offers no supported ALPN protocol.
    Protocol,
    /// The peer's `Hello` is invalid or has an unsupported version.
    Greeting,
    OtherCluster,
    /// The peer's id differs from its certificate, or it meant to dial another node.
    OtherNode,
    /// The peer was removed or is not yet known.
    NotMember,
    /// The certificate is valid, but the member joined with another key.
    OtherKey,
    /// The peer sent an oversized or malformed frame.
    Frame,
    /// The peer's binary does not support the cluster version.
    TooOld,
}

impl LinkRefusal {
    pub const ALL: [LinkRefusal; 11] = [
        LinkRefusal::Uninitialized,
        LinkRefusal::Busy,
        LinkRefusal::Handshake,
        LinkRefusal::Protocol,
        LinkRefusal::Greeting,
        LinkRefusal::OtherCluster,
        LinkRefusal::OtherNode,
        LinkRefusal::NotMember,
        LinkRefusal::OtherKey,
        LinkRefusal::Frame,
        LinkRefusal::TooOld,
    ];

    /// Returns the metric label.
    pub fn label(self) -> &'static str {
        match self {
            LinkRefusal::Uninitialized => "vacant",
            LinkRefusal::Busy => "busy",
            LinkRefusal::Handshake => "handshake",
            LinkRefusal::Protocol => "protocol",
            LinkRefusal::Greeting => "greeting",
            LinkRefusal::OtherCluster => "other-cluster",
            LinkRefusal::OtherNode => "other-node",
            LinkRefusal::NotMember => "not-member",
            LinkRefusal::OtherKey => "other-key",
            LinkRefusal::Frame => "frame",
            LinkRefusal::TooOld => "too-old",
        }
    }
}
