//! Commands that change the replicated state. Each command is one log entry.
//!
//! The proposer records all nondeterministic input (time, randomness, order) in the command. A command that depends on
//! the state that its proposer saw carries a precondition (a guard, or an expected epoch, revision or version), and is
//! refused if the precondition no longer holds.
//!
//! The log encoding is in `codec`.

use ipsec::record::Change;
use ipsec::types::{Incarnation, Millis};

use super::blocks::Reserve;
use super::ca::{Ca, KeyHash};
use super::certificates::RecordCertificates;
use super::config::Configure;
use super::cookies::RotateCookieSecret;
use super::learned::LearnRoutes;
use super::members::{Draining, NewMember, NodeId, ProcessStart, Suffrage, Unfence};
use super::redirects::Redirect;
use super::rotation::Rotate;
use super::segments::{Assign, SetStandby};
use super::terminate::Terminate;
use super::tokens::{CreateToken, TokenUse};
use super::upload::Part;
use super::users::{ChangeUser, USER_SETTINGS_VERSION, UserSettings};
use super::version::ClusterId;
use crate::proto::admin::{ApiToken, AuditRecord};

#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// The first command in the log.
    CreateCluster(CreateCluster),
    /// Adds a member, whose id is this command's log index. Idempotent for the same key.
    AddMember(AddMember),
    /// Like `AddMember`, for a member that never owns segments.
    AddWitness(AddMember),
    /// Records the start of a member's process. `expected` is the previous incarnation, so that a delayed copy of an
    /// older start cannot depose a newer process.
    Incarnate {
        node: NodeId,
        expected: Incarnation,
        start: ProcessStart,
    },
    /// Removes a member, which must own no segments.
    RemoveMember {
        node: NodeId,
    },
    Assign(Assign),
    SetStandby(SetStandby),
    /// Records whether an outside or inside device of the node has lost its carrier.
    SetCutOff {
        node: NodeId,
        incarnation: Incarnation,
        cut_off: bool,
    },
    SetDraining {
        node: NodeId,
        draining: Draining,
    },
    Unfence(Unfence),
    /// A change to an IKE SA.
    Sa(Change),
    /// Changes to IKE SAs of any segments, each of which is accepted or refused separately.
    SaBatch(Vec<Change>),
    Terminate(Terminate),
    CreateApiToken(ApiToken),
    /// Removes the API token of this name.
    RevokeApiToken(String),
    /// Adds a record to the audit trail, or adds its outcome. Idempotent.
    Audit(AuditRecord),
    Redirect(Redirect),
    EndRedirects,
    ChangeUser(ChangeUser),
    /// Changes that take effect together or not at all.
    ChangeUsers(Vec<ChangeUser>),
    Reserve(Reserve),
    Configure(Configure),
    /// A part of a large `Configure`; see [`Configure::commands`].
    ConfigurePart(Part),
    RecordCertificates(RecordCertificates),
    /// States that the cluster has all records of the directory of the CA with this ID. Idempotent.
    MarkCompared([u8; 32]),
    LearnRoutes(LearnRoutes),
    /// Removes the withdrawn prefixes of the named connection.
    ForgetRoutes(String),
    RotateCookieSecret(RotateCookieSecret),
    Rotate(Rotate),
    SetClusterVersion(u32),
    CreateToken(CreateToken),
    /// Sets whether the member should vote. The Raft leader then changes the membership to match.
    SetSuffrage {
        node: NodeId,
        suffrage: Suffrage,
    },
    /// Removes the tokens that are no longer valid at the given time (UTC).
    #[cfg(feature = "next-version")]
    SweepTokens(Millis),
}

/// The command that `init` proposes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateCluster {
    pub name: String,
    pub id: ClusterId,
    /// The first member. It is part of Raft's initial membership, so its id is below this command's index.
    pub founder: NodeId,
    pub founder_member: NewMember,
    pub founder_key: KeyHash,
    pub ca: Ca,
    /// UTC.
    pub at: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddMember {
    pub member: NewMember,
    /// The hash of the key in the member's certificate.
    pub key: KeyHash,
    pub token: TokenUse,
    /// A permanently lost member of the same name, which is removed in the same step.
    pub replaces: Option<NodeId>,
    /// UTC.
    pub at: Millis,
}

impl Command {
    /// Returns the first cluster version that supports this command. Proposing it earlier would stop older nodes.
    pub fn min_version(&self) -> u32 {
        match self {
            #[cfg(feature = "next-version")]
            Command::SweepTokens(_) => super::LATEST_VERSION + 1,
            Command::RecordCertificates(_) => 2,
            Command::MarkCompared(_) => 6,
            Command::LearnRoutes(_) | Command::ForgetRoutes(_) => 3,
            Command::CreateApiToken(_) | Command::RevokeApiToken(_) | Command::Audit(_) => 3,
            Command::Redirect(_) | Command::EndRedirects => 3,
            Command::ChangeUsers(_) => USER_SETTINGS_VERSION,
            Command::ChangeUser(change) if change.settings != UserSettings::default() => {
                USER_SETTINGS_VERSION
            }
            Command::Terminate(_) | Command::ChangeUser(_) => 2,
            Command::Rotate(_) => 3,
            Command::SaBatch(_) => super::changes::SA_BATCH_VERSION,
            Command::AddMember(add) => super::addresses::min_version(&add.member.address),
            Command::Incarnate { start, .. } if !start.public.is_empty() => 3,
            Command::Incarnate { start, .. } => super::addresses::min_version(&start.address),
            Command::AddWitness(_) | Command::ConfigurePart(_) => 2,
            _ => 1,
        }
    }

    /// Returns the command's name for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Command::CreateCluster(_) => "create-cluster",
            Command::AddMember(_) => "add-member",
            Command::AddWitness(_) => "add-witness",
            Command::Incarnate { .. } => "incarnate",
            Command::RemoveMember { .. } => "remove-member",
            Command::Assign(_) => "assign",
            Command::SetStandby(_) => "set-standby",
            Command::SetCutOff { .. } => "set-cut-off",
            Command::SetDraining { .. } => "set-draining",
            Command::Unfence(_) => "pardon",
            Command::Sa(_) => "sa",
            Command::SaBatch(_) => "sa-batch",
            Command::Terminate(_) => "terminate",
            Command::CreateApiToken(_) => "create-api-token",
            Command::RevokeApiToken(_) => "revoke-api-token",
            Command::Audit(_) => "audit",
            Command::Redirect(_) => "redirect",
            Command::EndRedirects => "end-redirects",
            Command::ChangeUser(_) => "change-user",
            Command::ChangeUsers(_) => "change-users",
            Command::Reserve(_) => "reserve",
            Command::Configure(_) => "configure",
            Command::ConfigurePart(_) => "configure-part",
            Command::RecordCertificates(_) => "record-certificates",
            Command::MarkCompared(_) => "mark-compared",
            Command::LearnRoutes(_) => "learn-routes",
            Command::ForgetRoutes(_) => "forget-routes",
            Command::RotateCookieSecret(_) => "rotate-cookie-secret",
            Command::Rotate(_) => "rotate",
            Command::SetClusterVersion(_) => "set-cluster-version",
            Command::CreateToken(_) => "create-token",
            Command::SetSuffrage { .. } => "set-suffrage",
            #[cfg(feature = "next-version")]
            Command::SweepTokens(_) => "sweep-tokens",
        }
    }
}
