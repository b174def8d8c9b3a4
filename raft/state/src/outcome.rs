//! The outcome of a command: its effect or the reason for its refusal, and the parts of the state that it touched.
//!
//! Every node computes the same outcome at the same index. The proposer uses it as its result, and the actors use
//! `touched` to decide what to reread.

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
    /// The cluster name, version or CA.
    Cluster,
    Members,
    /// The segment's grant. A new epoch also changes all its records, because each Child SA gets a new block.
    Segment(Segment),
    /// An IKE SA record that was created, changed or deleted, or whose learned routes have changed.
    Ike(Spi),
    /// An IKE SA record in which a batch changed only the `Window`. That concerns only its owner.
    Request(Spi),
    /// An IKE SA record in which only sequence numbers were reserved or claimed. That concerns only its owner.
    Blocks(Spi),
    Users,
    Configuration,
    Certificates,
    /// The learned routes.
    Routes,
    Redirects,
    Audit,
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
    /// The result of each change of a batch.
    Batch(Vec<Result<(), Refusal>>),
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    /// An SA change or another guarded command was refused.
    #[error("{0}")]
    Record(record::Refusal),
    /// `CreateCluster` has not been applied yet.
    #[error("the cluster is not initialized")]
    NoCluster,
    #[error("the cluster already exists")]
    AlreadyCreated,
    #[error("a name must be 1 to 64 printable characters without spaces")]
    BadName,
    #[error("an address must be 1 to 256 printable characters without spaces")]
    BadAddress,
    #[error("another member has that name")]
    NameTaken,
    #[error("the cluster has reached its member limit")]
    TooManyMembers,
    #[error("the last member cannot be removed")]
    LastMember,
    /// No voter would remain.
    #[error("the last voter cannot be removed or demoted")]
    LastVoter,
    /// All remaining voters would be witnesses.
    #[error("the last gateway cannot be removed, demoted or replaced by a witness")]
    LastGateway,
    /// The owner or standby would be a witness.
    #[error("a witness cannot be an owner or a standby")]
    Witness,
    /// Another member has that key.
    #[error("another member has that key")]
    KeyTaken,
    #[error("the token is unknown to the cluster")]
    TokenUnknown,
    #[error("the token has expired")]
    TokenExpired,
    #[error("the token is used up")]
    TokenUsedUp,
    /// The token has no uses, no lifetime, or a duplicate id.
    #[error("a token needs at least one use, a lifetime and a unique id")]
    BadToken,
    #[error("too many tokens; wait until some expire")]
    TooManyTokens,
    #[error("no node can join until the key rotation has ended; `pontoon status` shows what it waits for")]
    Rotating,
    #[error("the key rotation is in another phase")]
    RotationChanged,
    #[error("no such member")]
    UnknownNode,
    /// The incarnation is zero, belongs to another node, or appears in a grant.
    #[error("the incarnation is zero or was used before")]
    BadIncarnation,
    /// Another process of the node has started since the proposal.
    #[error("the node has restarted as process {current}")]
    IncarnationChanged { current: Incarnation },
    /// The given incarnation is not the node's running process.
    #[error("another process of that node is running")]
    NotRunning,
    /// The node's segments must be reassigned first.
    #[error("the node still owns segments")]
    OwnsSegments,
    #[error("the node's software does not support cluster version {needs}")]
    SoftwareTooOld { needs: u32 },
    /// The node was unfenced since the proposal.
    #[error("the node was unfenced; its fence generation is now {current}")]
    FenceGenerationChanged { current: u64 },
    /// The granting node has restarted, or is the fenced node itself.
    #[error("node {node} has restarted and lost its fence grant")]
    FenceGrantLost { node: NodeId },
    /// The list of granters is not sorted.
    #[error("the list of fence granters is not sorted")]
    BadGranters,
    /// The voters have changed since the fence grants were counted.
    #[error("the set of voters has changed")]
    VotersChanged,
    /// The list of segments is empty or not sorted.
    #[error("the segment list is empty or not sorted")]
    BadSegments,
    /// The segment was reassigned since the proposal.
    #[error("segment {segment} has advanced to epoch {current}")]
    EpochChanged { segment: Segment, current: Epoch },
    /// 2^24 epochs are used up.
    #[error("segment {segment} has exhausted its epochs")]
    EpochsExhausted { segment: Segment },
    /// The segment's state does not allow the command.
    #[error("the state of segment {segment} does not allow this change")]
    WrongSegmentState { segment: Segment },
    /// The standby is the owner itself.
    #[error("the standby is the owner")]
    StandbyIsOwner,
    #[error("the configuration has changed to revision {current}")]
    ConfigurationChanged { current: u64 },
    /// The name is empty or too long, or there are two fixed addresses of one family.
    #[error("a user has an invalid name, addresses or groups")]
    BadUser,
    #[error("the user already exists")]
    UserExists,
    #[error("no such user")]
    UnknownUser,
    #[error("the cluster has reached its user limit")]
    TooManyUsers,
    /// The address is the fixed address of another user.
    #[error("{address} is the fixed address of another user")]
    AddressFixed { address: IpAddr },
    /// An established IKE SA of another peer holds the address.
    #[error("{address} is leased to another peer")]
    AddressLeased { address: IpAddr },
    #[error("the size limit is exceeded")]
    TooLarge,
    /// Another configuration has replaced the earlier parts of this one.
    #[error("another configuration was applied at the same time")]
    UploadReplaced,
    #[error("the cookie secret has changed to version {current}")]
    CookieSecretChanged { current: u32 },
    #[error("the cookie secret must be a new 32-byte value")]
    BadCookieSecret,
    #[error("the cluster is already at version {current}")]
    VersionNotHigher { current: u32 },
    #[error("node {node} does not support that version")]
    VersionNotSupported { node: NodeId },
    /// The command requires a later cluster version.
    #[error("requires cluster version {needs}; the current version is {current}")]
    VersionTooLow { needs: u32, current: u32 },
}

impl From<record::Refusal> for Refusal {
    fn from(refusal: record::Refusal) -> Self {
        Refusal::Record(refusal)
    }
}
