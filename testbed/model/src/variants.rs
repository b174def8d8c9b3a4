//! The rules of the protocol, and the property that fails without each.
//!
//! A model is correct with all rules. A variant disables one, and must then violate the property listed with it: a rule
//! that can be disabled without effect is either unnecessary or not modelled.

use super::rotation::{CA_SECRET, CONNECTED};
use super::takeover::SILENT;
use super::{moves, numbers, records, recover, restore, takeover};

/// One rule of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    // Leases and takeovers.
    LeaseFromSending,
    LeaseFromMajority,
    LeaderWaits,
    GranterNamed,
    OwnerNamed,
    ExitNamesIncarnation,
    GenerationNamed,
    NewestFenceStays,
    FenceOutlivesAssign,
    UptimeBoundsAckAge,
    OwnFenceIgnored,
    OwnerAppliedLosses,
    CommittedFirst,
    ClosedStaysClosed,
    // Leases of variable length.
    GrantReportsPromise,
    LongestPromiseKept,
    RestartAssumesCeiling,
    ExpiryNeverEarlier,
    ProbeEndsWithSession,
    // Packets that wait during a lapse.
    LossDiscardsQueue,
    OwnerChangeEmptiesQueue,
    // Voter changes.
    VotersInClaim,
    VotersAcknowledge,
    VotersGrantFence,
    VotersSettled,
    VotersNamed,
    LeaseFromEachSet,
    FencesFromEachSet,
    FreshId,
    AppliedBeforeVoters,
    // Planned moves.
    HeldUntilOwned,
    TrackedBeforeOpened,
    OpenedBeforeClosed,
    CloseEndsEpoch,
    StateBoundToEpoch,
    // Sequence numbers and records.
    Blocks,
    IncarnationInGrant,
    EpochAtApply,
    OneDecisionAccepted,
    ReplyAfterCommit,
    // Restored disks.
    MarkOutsideDisk,
    VoteFromMark,
    LeadershipEndsAtStart,
    CandidateJoined,
    CandidateIntact,
    VoterJoined,
    RequestReachesMark,
    FollowerJoined,
    LeaderConfirmed,
    MarkFromLeader,
    EraUnique,
    RequestEndsWithLink,
    DivergedLogWiped,
    // Recovery from a lost majority.
    RecoveredSasStale,
    StaleIvsRandom,
    VersionRaised,
    NewClusterId,
    SeedBeforeDeletion,
    SeedFromWholeLog,
    NoticeOnDisk,
    // Key rotation.
    TokensVoided,
    PinBeforeSecrets,
    AllConfirm,
    OtherLinksClosed,
    HandshakesEnded,
    DialledKeysPinned,
    PinsOnDisk,
    ReplayedPhasesIgnored,
    ReplayedKeysIgnored,
    TrustBeforeSwitch,
    SwitchBeforeRetire,
    // The size of a first block.
    SizeByVersion,
    SizeFromEntry,
}

/// The protocol without one rule.
#[derive(Clone, Copy, Debug)]
pub struct Variant {
    pub without: Rule,
    /// The behaviour without the rule.
    pub instead: &'static str,
    /// The property that fails.
    pub breaks: &'static str,
}

const fn variant(without: Rule, instead: &'static str, breaks: &'static str) -> Variant {
    Variant { without, instead, breaks }
}

pub const OF_TAKEOVER: [Variant; 15] = [
    variant(Rule::LeaseFromSending, "the lease is counted from the receipt of the acknowledgement", SILENT),
    variant(Rule::LeaseFromMajority, "the lease comes from the leader: a stale one extends it", SILENT),
    variant(
        Rule::LeaseFromMajority,
        "the lease comes from the leader: an election interrupts it",
        takeover::NOT_SILENCED,
    ),
    variant(Rule::LeaderWaits, "the leader does not wait after the fence grants", SILENT),
    variant(Rule::GranterNamed, "Assign does not name the granting voters' incarnations", SILENT),
    variant(Rule::OwnerNamed, "Assign does not name the fenced incarnation", SILENT),
    variant(
        Rule::ExitNamesIncarnation,
        "a node that was seen to exit counts as down after its restart",
        SILENT,
    ),
    variant(
        Rule::GenerationNamed,
        "Assign does not name the fence generation: an unfence does not stop it",
        SILENT,
    ),
    variant(Rule::NewestFenceStays, "a late request replaces a newer fence", SILENT),
    variant(Rule::FenceOutlivesAssign, "a fence ends when an Assign is applied", SILENT),
    variant(Rule::UptimeBoundsAckAge, "a restarted voter reports that it never acknowledged", SILENT),
    variant(Rule::OwnFenceIgnored, "the owner's own fence grant counts", SILENT),
    variant(Rule::OwnerAppliedLosses, "an owner that has not applied a loss is acknowledged", SILENT),
    variant(Rule::CommittedFirst, "a voter acknowledges before its incarnation is committed", SILENT),
    variant(Rule::ClosedStaysClosed, "a segment closed for a move is reopened", SILENT),
];

pub const OF_PROMISES: [Variant; 5] = [
    variant(Rule::GrantReportsPromise, "the leader waits for the profile's lease", SILENT),
    variant(Rule::LongestPromiseKept, "a voter remembers only the last probe", SILENT),
    variant(Rule::RestartAssumesCeiling, "a restarted voter assumes the profile's lease", SILENT),
    variant(Rule::ExpiryNeverEarlier, "the owner shortens its request at once", SILENT),
    variant(Rule::ProbeEndsWithSession, "a restarted voter accepts a probe to its predecessor", SILENT),
];

pub const OF_LAPSES: [Variant; 2] = [
    variant(Rule::LossDiscardsQueue, "regaining the lease releases the queue", moves::ONCE),
    variant(Rule::OwnerChangeEmptiesQueue, "the queue outlasts the gain of a segment", moves::ONCE),
];

pub const OF_MEMBERSHIP: [Variant; 9] = [
    variant(Rule::VotersInClaim, "a voter acknowledges an owner that uses an older membership", SILENT),
    variant(Rule::VotersAcknowledge, "an acknowledgement from a former voter counts", SILENT),
    variant(Rule::VotersGrantFence, "a fence grant from a former voter counts", SILENT),
    variant(Rule::VotersSettled, "the leader does not wait after a change of voters", SILENT),
    variant(Rule::VotersNamed, "Assign does not name the voters whose fence grants were counted", SILENT),
    variant(Rule::LeaseFromEachSet, "a majority of the old voters is enough for a lease", SILENT),
    variant(Rule::FencesFromEachSet, "fence grants from a majority of the old voters are enough", SILENT),
    variant(
        Rule::FreshId,
        "a node that returns under an old name keeps the ID but has lost its fence",
        SILENT,
    ),
    variant(Rule::AppliedBeforeVoters, "an owner uses the new voters before it applies its loss", SILENT),
];

pub const OF_MOVES: [Variant; 3] = [
    variant(Rule::HeldUntilOwned, "the target forwards before the source has closed", moves::ONCE),
    variant(Rule::CloseEndsEpoch, "an owner keeps serving after it has sent its replay state", moves::ONCE),
    variant(Rule::StateBoundToEpoch, "migrated state is used for whichever epoch starts next", moves::ONCE),
];

/// Variants for a packet that arrives once, at all nodes.
pub const OF_MOVES_BROADCAST: [Variant; 2] = [
    variant(
        Rule::TrackedBeforeOpened,
        "the source starts recording packets after the target opens",
        moves::ONCE,
    ),
    variant(Rule::OpenedBeforeClosed, "the source closes before the target has opened", moves::NOT_LOST),
];

pub const OF_OWNERSHIP: [Variant; 5] = [
    variant(Rule::Blocks, "no blocks: the new owner starts at last seen + skip", numbers::NUMBERS_ONCE),
    variant(Rule::IncarnationInGrant, "a grant names epoch and node, not the incarnation", numbers::IVS_ONCE),
    variant(Rule::EpochAtApply, "the epoch is checked only when proposed", numbers::IVS_ONCE),
    variant(Rule::OneDecisionAccepted, "two decisions on one revision are accepted", records::ONE_ACCEPTED),
    variant(Rule::ReplyAfterCommit, "a reply is sent before its commit", records::REPLY_COMMITTED),
];

const fn repeats_number(without: Rule, instead: &'static str) -> Variant {
    variant(without, instead, restore::NUMBERS_ONCE)
}

pub const OF_RESTORE: [Variant; 13] = [
    repeats_number(Rule::MarkOutsideDisk, "the mark is restored with the disk"),
    repeats_number(Rule::VoteFromMark, "a restored node forgets the vote in its mark"),
    repeats_number(Rule::LeadershipEndsAtStart, "a restored leader keeps leading"),
    repeats_number(Rule::CandidateJoined, "a node campaigns in an era that it has not joined"),
    repeats_number(Rule::CandidateIntact, "a node campaigns while its log ends before its mark"),
    repeats_number(Rule::VoterJoined, "a node votes in an era that it has not joined"),
    repeats_number(Rule::RequestReachesMark, "a voter compares a vote request with its log but not its mark"),
    repeats_number(Rule::FollowerJoined, "a node acknowledges a leader of an era that it has not joined"),
    repeats_number(Rule::LeaderConfirmed, "a node joins a leader that no majority has confirmed"),
    repeats_number(Rule::MarkFromLeader, "a joining node takes its own last entry as its mark"),
    repeats_number(Rule::EraUnique, "an era is founded twice"),
    repeats_number(
        Rule::RequestEndsWithLink,
        "a founding vote request is delivered after the voter's reboot",
    ),
    variant(
        Rule::DivergedLogWiped,
        "a node truncates applied entries that a new era has lost",
        restore::APPLIED_STAYS,
    ),
];

pub const OF_RECOVER: [Variant; 7] = [
    variant(Rule::RecoveredSasStale, "a recovered cluster continues the child SAs", numbers::NUMBERS_ONCE),
    variant(Rule::StaleIvsRandom, "a recovered cluster derives IKE IVs from its epochs", numbers::IVS_ONCE),
    variant(Rule::VersionRaised, "a recovered cluster stays at version 1", numbers::NUMBERS_ONCE),
    variant(Rule::NewClusterId, "a recovered cluster keeps the id and the CA", recover::ONE_CLUSTER),
    variant(Rule::SeedBeforeDeletion, "the log is deleted before the seed is written", recover::STATE_KEPT),
    variant(Rule::SeedFromWholeLog, "the seed has only the applied entries", recover::STATE_KEPT),
    variant(Rule::NoticeOnDisk, "a restart forgets the notice", recover::STAYS_STOPPED),
];

pub const OF_ROTATION: [Variant; 11] = [
    variant(Rule::TokensVoided, "join tokens stay valid", CA_SECRET),
    variant(Rule::PinBeforeSecrets, "the new CA is created before the keys are pinned", CA_SECRET),
    variant(Rule::AllConfirm, "a phase does not wait for a member that is down", CA_SECRET),
    variant(Rule::OtherLinksClosed, "pins apply only to new links", CA_SECRET),
    variant(Rule::HandshakesEnded, "a handshake outlasts the CA that verified it", CA_SECRET),
    variant(Rule::DialledKeysPinned, "only the accepting side checks the pins", CA_SECRET),
    variant(Rule::PinsOnDisk, "a restart forgets the pins", CA_SECRET),
    variant(Rule::ReplayedPhasesIgnored, "a member enforces the phases that it replays", CA_SECRET),
    variant(Rule::ReplayedKeysIgnored, "a member demands the keys of a replayed state", CONNECTED),
    variant(Rule::TrustBeforeSwitch, "new certificates are presented at once", CONNECTED),
    variant(Rule::SwitchBeforeRetire, "a member drops the old CA when it switches", CONNECTED),
];

pub const OF_UPGRADE: [Variant; 2] = [
    variant(Rule::SizeByVersion, "a new program uses the larger block at once", numbers::NUMBERS_ONCE),
    variant(Rule::SizeFromEntry, "the size is decided when the record is read", numbers::NUMBERS_ONCE),
];
