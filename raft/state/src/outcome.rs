//! The outcome of a command: its effect or the reason for its refusal, and the parts of the state that it touched.
//!
//! Every node computes the same outcome at the same index. The proposer uses it as its result, and the actors use
//! `touched` to decide what to reread.

use std::fmt;
use std::net::IpAddr;

use ipsec::record::{self, Block};
use ipsec::types::{ChildSpi, Epoch, Incarnation, Segment, Spi};

use super::members::NodeId;

#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    pub index: u64,
    /// Sorted, without duplicates. Empty after a refusal.
    pub touched: Vec<Touched>,
    pub result: Result<Effect, Refusal>,
}

/// A part of the state that has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Touched {
    /// The cluster name or version.
    Cluster,
    Members,
    /// The segment's grant. A new epoch also changes all its records, because each Child SA gets a new block.
    Segment(Segment),
    /// An IKE SA record that was created, changed or deleted.
    Ike(Spi),
    Users,
    Configuration,
    Certificates,
    Cookies,
    Tokens,
}

/// The effect of an accepted command.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    Done,
    /// The command is idempotent and had already taken effect.
    Unchanged,
    /// The id of the new member.
    Joined(NodeId),
    /// The new epoch of each segment.
    Assigned(Vec<(Segment, Epoch)>),
    Reserved(Reserved),
    /// The number of IKE SAs that were closed.
    Closed(u64),
    /// The new revision of the configuration.
    Configured(u64),
    /// The new version of the cookie secret.
    CookieSecret(u32),
}

/// The result of a `Reserve`: the current block of each Child SA, and the Child SAs that were skipped.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reserved {
    pub granted: Vec<(ChildSpi, Block)>,
    /// Child SAs that no longer exist or have no sequence numbers left.
    pub skipped: Vec<(ChildSpi, record::Refusal)>,
}

/// The reason why a command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// An SA change or another guarded command was refused.
    Record(record::Refusal),
    /// `CreateCluster` has not been applied yet.
    NoCluster,
    AlreadyCreated,
    BadName,
    BadAddress,
    NameTaken,
    TooManyMembers,
    LastMember,
    /// No voter would remain.
    LastVoter,
    /// All remaining voters would be witnesses.
    LastGateway,
    /// The owner or standby would be a witness.
    Witness,
    /// Another member has that key.
    KeyTaken,
    TokenUnknown,
    TokenExpired,
    TokenUsedUp,
    /// The token has no uses, no lifetime, or a duplicate id.
    BadToken,
    TooManyTokens,
    UnknownNode,
    /// The incarnation is zero, belongs to another node, or appears in a grant.
    BadIncarnation,
    /// Another process of the node has started since the proposal.
    IncarnationChanged {
        current: Incarnation,
    },
    /// The given incarnation is not the node's running process.
    NotRunning,
    /// The node's segments must be reassigned first.
    OwnsSegments,
    SoftwareTooOld {
        needs: u32,
    },
    /// The node was unfenced since the proposal.
    FenceGenerationChanged {
        current: u64,
    },
    /// The granting node has restarted, or is the fenced node itself.
    FenceGrantLost {
        node: NodeId,
    },
    /// The list of granters is not sorted.
    BadGranters,
    /// The voters have changed since the fence grants were counted.
    VotersChanged,
    /// The list of segments is empty or not sorted.
    BadSegments,
    /// The segment was reassigned since the proposal.
    EpochChanged {
        segment: Segment,
        current: Epoch,
    },
    /// 2^24 epochs are used up.
    EpochsExhausted {
        segment: Segment,
    },
    /// The segment's state does not allow the command.
    WrongSegmentState {
        segment: Segment,
    },
    /// The standby is the owner itself.
    StandbyIsOwner,
    ConfigurationChanged {
        current: u64,
    },
    /// The name is empty or too long, or there are two fixed addresses of one family.
    BadUser,
    UserExists,
    UnknownUser,
    TooManyUsers,
    /// The address is the fixed address of another user.
    AddressFixed {
        address: IpAddr,
    },
    /// An established IKE SA of another peer holds the address.
    AddressLeased {
        address: IpAddr,
    },
    TooLarge,
    /// Another configuration has replaced the earlier parts of this one.
    UploadReplaced,
    CookieSecretChanged {
        current: u32,
    },
    BadCookieSecret,
    VersionNotHigher {
        current: u32,
    },
    VersionNotSupported {
        node: NodeId,
    },
    /// The command requires a later cluster version.
    VersionTooLow {
        needs: u32,
        current: u32,
    },
}

impl From<record::Refusal> for Refusal {
    fn from(refusal: record::Refusal) -> Self {
        Refusal::Record(refusal)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::Record(refusal) => return refusal.fmt(f),
            Refusal::SoftwareTooOld { needs } => {
                return write!(f, "the node's software does not support cluster version {needs}");
            }
            Refusal::EpochChanged { segment, current } => {
                return write!(f, "segment {segment} has advanced to epoch {current}");
            }
            Refusal::EpochsExhausted { segment } => {
                return write!(f, "segment {segment} has exhausted its epochs");
            }
            Refusal::WrongSegmentState { segment } => {
                return write!(f, "the state of segment {segment} does not allow this change");
            }
            Refusal::ConfigurationChanged { current } => {
                return write!(f, "the configuration has changed to revision {current}");
            }
            Refusal::CookieSecretChanged { current } => {
                return write!(f, "the cookie secret has changed to version {current}");
            }
            Refusal::IncarnationChanged { current } => {
                return write!(f, "the node has restarted as process {current}");
            }
            Refusal::FenceGenerationChanged { current } => {
                return write!(f, "the node was unfenced; its fence generation is now {current}");
            }
            Refusal::FenceGrantLost { node } => {
                return write!(f, "node {node} has restarted and lost its fence grant");
            }
            Refusal::VersionNotHigher { current } => {
                return write!(f, "the cluster is already at version {current}");
            }
            Refusal::VersionNotSupported { node } => {
                return write!(f, "node {node} does not support that version");
            }
            Refusal::VersionTooLow { needs, current } => {
                return write!(f, "requires cluster version {needs}; the current version is {current}");
            }
            Refusal::AddressFixed { address } => {
                return write!(f, "{address} is the fixed address of another user");
            }
            Refusal::AddressLeased { address } => return write!(f, "{address} is leased to another peer"),
            Refusal::BadUser => "a user needs a name, and has at most one fixed address of each family",
            Refusal::UserExists => "the user already exists",
            Refusal::UnknownUser => "no such user",
            Refusal::TooManyUsers => "the cluster has reached its user limit",
            Refusal::NoCluster => "the cluster is not initialized",
            Refusal::AlreadyCreated => "the cluster already exists",
            Refusal::BadName => "a name must be 1 to 64 printable characters without spaces",
            Refusal::BadAddress => "an address must be 1 to 256 printable characters without spaces",
            Refusal::NameTaken => "another member has that name",
            Refusal::TooManyMembers => "the cluster has reached its member limit",
            Refusal::LastMember => "the last member cannot be removed",
            Refusal::LastVoter => "the last voter cannot be removed or demoted",
            Refusal::LastGateway => "the last gateway cannot be removed, demoted or replaced by a witness",
            Refusal::Witness => "a witness cannot be an owner or a standby",
            Refusal::KeyTaken => "another member has that key",
            Refusal::TokenUnknown => "the token is unknown to the cluster",
            Refusal::TokenExpired => "the token has expired",
            Refusal::TokenUsedUp => "the token is used up",
            Refusal::BadToken => "a token needs at least one use, a lifetime and a unique id",
            Refusal::TooManyTokens => "too many tokens; wait until some expire",
            Refusal::UnknownNode => "no such member",
            Refusal::BadIncarnation => "the incarnation is zero or was used before",
            Refusal::NotRunning => "another process of that node is running",
            Refusal::OwnsSegments => "the node still owns segments",
            Refusal::BadSegments => "the segment list is empty or not sorted",
            Refusal::BadGranters => "the list of fence granters is not sorted",
            Refusal::VotersChanged => "the set of voters has changed",
            Refusal::StandbyIsOwner => "the standby is the owner",
            Refusal::UploadReplaced => "another configuration was applied at the same time",
            Refusal::TooLarge => "the size limit is exceeded",
            Refusal::BadCookieSecret => "the cookie secret must be a new 32-byte value",
        })
    }
}

impl std::error::Error for Refusal {}
