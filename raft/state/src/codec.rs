//! Encoding of commands, in the log and between nodes.
//!
//! ```text
//!   | format version (1 octet) | protobuf of `pb::Command` |
//! ```
//!
//! Protobuf decoders skip unknown fields, and a node that skipped a command or a field would silently diverge. The
//! format version therefore precedes the protobuf, and an unknown version, command or field is an error that stops the
//! node. The encoding is canonical, so unknown fields are detected by re-encoding and comparing.
//!
//! `proto/command.proto` defines the messages.

use std::collections::BTreeMap;

use crypto::Secret;
use ipsec::mutants::in_order;
use ipsec::policy::IdKind;
use ipsec::record::{self, Change, Guard};
use ipsec::types::{ChildSpi, Epoch, EspSeq, Incarnation, Millis, Segment, Spi};
use prost::Message;

use super::blocks::{BlockRequest, Reserve};
use super::ca::{Ca, KeyHash};
use super::command::{AddMember, Command, CreateCluster};
use super::config::Configure;
use super::cookies::RotateCookieSecret;
use super::members::{Draining, NewMember, NodeId, ProcessStart, Suffrage, Unfence, VotersAt};
use super::segments::{Assign, Cause, Owner, SegmentState, SetStandby, Takeover};
use super::tokens::{CreateToken, TokenId, TokenProof, TokenUse};
use super::upload::Part;
use super::version::ClusterId;
#[cfg(feature = "next-version")]
use super::version::{LATEST_VERSION, supported_version};
use crate::proto::command as pb;

/// The format version that this binary writes; currently the only one.
pub(super) const FORMAT: u8 = 1;

/// The reason why bytes are not a command of a supported version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// Unknown format version: written by a newer binary, or corrupt.
    Format(Option<u8>),
    Malformed(&'static str),
    /// Contains a command or field that this binary does not support.
    Unknown,
    Record(record::DecodeError),
}

pub(super) type Result<T> = std::result::Result<T, DecodeError>;

impl Command {
    pub fn encode(&self) -> Vec<u8> {
        Command::encode_kind(self.into())
    }

    /// Returns the encoding of the `SaBatch` of these encoded changes.
    pub fn encode_batch<'a>(changes: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
        Command::encode_kind(pb::Kind::SaBatch(pb::SaBatch {
            changes: changes.map(<[u8]>::to_vec).collect(),
        }))
    }

    fn encode_kind(kind: pb::Kind) -> Vec<u8> {
        let message = pb::Command { kind: Some(kind) };
        let mut bytes = Vec::with_capacity(1 + message.encoded_len());
        bytes.push(FORMAT);
        message.encode_raw(&mut bytes);
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Command> {
        let message = strip_format(bytes)?;
        let message = pb::Command::decode(message).map_err(|_| DecodeError::Malformed("a command"))?;
        let command: Command = message.kind.ok_or(DecodeError::Unknown)?.try_into()?;
        if command.encode() == bytes { Ok(command) } else { Err(DecodeError::Unknown) }
    }
}

pub(super) fn strip_format(bytes: &[u8]) -> Result<&[u8]> {
    match bytes.split_first() {
        Some((&FORMAT, message)) => Ok(message),
        other => Err(DecodeError::Format(other.map(|(&format, _)| format))),
    }
}

impl From<&Command> for pb::Kind {
    fn from(command: &Command) -> Self {
        match command {
            Command::CreateCluster(it) => pb::Kind::CreateCluster(pb::CreateCluster {
                name: it.name.clone(),
                id: it.id.0.to_vec(),
                founder: it.founder.0,
                founder_member: Some((&it.founder_member).into()),
                at: it.at.0,
                founder_key: it.founder_key.0.to_vec(),
                ca: Some((&it.ca).into()),
            }),
            Command::AddMember(it) => pb::Kind::AddMember(it.into()),
            Command::AddWitness(it) => pb::Kind::AddWitness(it.into()),
            Command::Incarnate { node, expected, start } => pb::Kind::Incarnate(pb::Incarnate {
                node: node.0,
                incarnation: start.incarnation.0,
                address: start.address.clone(),
                public_addresses: start.public.iter().map(ToString::to_string).collect(),
                software: start.software.clone(),
                max_version: start.max_version,
                at: start.at.0,
                expected: expected.0,
            }),
            Command::RemoveMember { node } => pb::Kind::RemoveMember(node.0),
            Command::Assign(it) => pb::Kind::Assign(pb::Assign {
                segments: segment_epochs(&it.segments),
                to: it.to.0,
                incarnation: it.incarnation.0,
                standby: it.standby.map(|node| node.0),
                cause: it.cause as u32,
                at: it.at.0,
                takeover: it.takeover.as_ref().map(Into::into),
            }),
            Command::SetStandby(it) => pb::Kind::SetStandby(pb::SetStandby {
                segments: segment_epochs(&it.segments),
                standby: it.standby.map(|node| node.0),
            }),
            Command::SetCutOff { node, incarnation, cut_off } => pb::Kind::SetCutOff(pb::SetCutOff {
                node: node.0,
                incarnation: incarnation.0,
                cut_off: *cut_off,
            }),
            Command::SetDraining { node, draining } => {
                pb::Kind::SetDraining(pb::SetDraining { node: node.0, draining: *draining as u32 })
            }
            Command::Unfence(it) => {
                pb::Kind::Unfence(pb::Unfence { node: it.node.0, fence_generation: it.fence_generation })
            }
            Command::Sa(change) => pb::Kind::Sa(change.encode()),
            Command::SaBatch(changes) => {
                pb::Kind::SaBatch(pb::SaBatch { changes: changes.iter().map(Change::encode).collect() })
            }
            Command::CreateApiToken(it) => pb::Kind::CreateApiToken(it.clone()),
            Command::RevokeApiToken(it) => pb::Kind::RevokeApiToken(it.clone()),
            Command::Audit(it) => pb::Kind::Audit(it.clone()),
            Command::Redirect(it) => pb::Kind::Redirect(it.into()),
            Command::EndRedirects => pb::Kind::EndRedirects(true),
            Command::Terminate(it) => pb::Kind::Terminate(it.into()),
            Command::ChangeUser(it) => pb::Kind::ChangeUser(it.into()),
            Command::ChangeUsers(all) => pb::Kind::ChangeUsers(crate::proto::users::ChangeUsers {
                changes: all.iter().map(Into::into).collect(),
            }),
            Command::Reserve(it) => pb::Kind::Reserve(pb::Reserve {
                segment: it.guard.segment.0.into(),
                epoch: it.guard.epoch.0,
                incarnation: it.guard.incarnation.0,
                children: it
                    .children
                    .iter()
                    .map(|it| pb::BlockRequest {
                        ike: it.ike.0,
                        child: it.child.0,
                        count: it.count,
                        upto: it.upto.0,
                    })
                    .collect(),
            }),
            Command::Configure(it) => pb::Kind::Configure(pb::Configure {
                expected_revision: it.expected_revision,
                toml: it.toml.clone(),
                files: files(&it.files),
                comment: it.comment.clone(),
                at: it.at.0,
                by: it.by.clone(),
            }),
            Command::ConfigurePart(it) => pb::Kind::ConfigurePart(it.into()),
            Command::MarkCompared(ca) => pb::Kind::MarkCompared(ca.to_vec()),
            Command::RecordCertificates(it) => pb::Kind::RecordCertificates(it.into()),
            Command::LearnRoutes(it) => pb::Kind::LearnRoutes(it.into()),
            Command::ForgetRoutes(it) => pb::Kind::ForgetRoutes(it.clone()),
            Command::RotateCookieSecret(it) => pb::Kind::RotateCookieSecret(pb::RotateCookieSecret {
                expected_version: it.expected_version,
                secret: it.secret.as_bytes().to_vec(),
                at: it.at.0,
            }),
            Command::Rotate(it) => pb::Kind::Rotate(it.into()),
            Command::SetClusterVersion(version) => pb::Kind::SetClusterVersion(*version),
            Command::CreateToken(it) => pb::Kind::CreateToken(pb::CreateToken {
                id: it.id.0,
                proof: it.proof.0.to_vec(),
                role: it.role as u32,
                uses: it.uses,
                expires_at: it.expires_at.0,
                at: it.at.0,
            }),
            Command::SetSuffrage { node, suffrage } => {
                pb::Kind::SetSuffrage(pb::SetSuffrage { node: node.0, suffrage: *suffrage as u32 })
            }
            #[cfg(feature = "next-version")]
            Command::SweepTokens(at) => pb::Kind::SweepTokens(at.0),
        }
    }
}

impl TryFrom<pb::Kind> for Command {
    type Error = DecodeError;
    fn try_from(kind: pb::Kind) -> Result<Self> {
        Ok(match kind {
            pb::Kind::CreateCluster(it) => Command::CreateCluster(CreateCluster {
                name: it.name,
                id: cluster_id(&it.id)?,
                founder: NodeId(it.founder),
                founder_member: required(it.founder_member, "a founder")?.into(),
                at: Millis(it.at),
                founder_key: key_hash(&it.founder_key)?,
                ca: required(it.ca, "a CA")?.into(),
            }),
            pb::Kind::AddMember(it) => Command::AddMember(it.try_into()?),
            pb::Kind::AddWitness(it) => Command::AddWitness(it.try_into()?),
            pb::Kind::Incarnate(it) => Command::Incarnate {
                node: NodeId(it.node),
                expected: Incarnation(it.expected),
                start: ProcessStart {
                    public: ip_addresses(&it.public_addresses)?,
                    incarnation: Incarnation(it.incarnation),
                    address: it.address,
                    software: it.software,
                    max_version: it.max_version,
                    at: Millis(it.at),
                },
            },
            pb::Kind::RemoveMember(node) => Command::RemoveMember { node: NodeId(node) },
            pb::Kind::Assign(it) => Command::Assign(Assign {
                segments: segments(it.segments)?,
                to: NodeId(it.to),
                incarnation: Incarnation(it.incarnation),
                standby: it.standby.map(NodeId),
                cause: cause(it.cause)?,
                at: Millis(it.at),
                takeover: it.takeover.map(Into::into),
            }),
            pb::Kind::SetStandby(it) => Command::SetStandby(SetStandby {
                segments: segments(it.segments)?,
                standby: it.standby.map(NodeId),
            }),
            pb::Kind::SetCutOff(it) => Command::SetCutOff {
                node: NodeId(it.node),
                incarnation: Incarnation(it.incarnation),
                cut_off: it.cut_off,
            },
            pb::Kind::SetDraining(it) => {
                Command::SetDraining { node: NodeId(it.node), draining: draining(it.draining)? }
            }
            pb::Kind::Unfence(it) => {
                Command::Unfence(Unfence { node: NodeId(it.node), fence_generation: it.fence_generation })
            }
            pb::Kind::Sa(change) => Command::Sa(Change::decode(&change)?),
            pb::Kind::SaBatch(it) => {
                let changes =
                    it.changes.iter().map(|change| Change::decode(change).map_err(DecodeError::Record));
                Command::SaBatch(changes.collect::<Result<_>>()?)
            }
            pb::Kind::CreateApiToken(it) => Command::CreateApiToken(it),
            pb::Kind::RevokeApiToken(it) => Command::RevokeApiToken(it),
            pb::Kind::Audit(it) => Command::Audit(it),
            pb::Kind::Redirect(it) => Command::Redirect(it.try_into()?),
            pb::Kind::EndRedirects(_) => Command::EndRedirects,
            pb::Kind::Terminate(it) => Command::Terminate(it.try_into()?),
            pb::Kind::ChangeUser(it) => Command::ChangeUser(it.try_into()?),
            pb::Kind::ChangeUsers(it) => {
                Command::ChangeUsers(it.changes.into_iter().map(TryInto::try_into).collect::<Result<_>>()?)
            }
            pb::Kind::Reserve(it) => Command::Reserve(Reserve {
                guard: Guard {
                    segment: segment(it.segment)?,
                    epoch: Epoch(it.epoch),
                    incarnation: Incarnation(it.incarnation),
                },
                children: it
                    .children
                    .into_iter()
                    .map(|it| BlockRequest {
                        ike: Spi(it.ike),
                        child: ChildSpi(it.child),
                        count: it.count,
                        upto: EspSeq(it.upto),
                    })
                    .collect(),
            }),
            pb::Kind::Configure(it) => Command::Configure(Configure {
                expected_revision: it.expected_revision,
                toml: it.toml,
                files: secrets(it.files),
                comment: it.comment,
                at: Millis(it.at),
                by: it.by,
            }),
            pb::Kind::ConfigurePart(it) => Command::ConfigurePart(it.into()),
            pb::Kind::MarkCompared(ca) => {
                Command::MarkCompared(ca.try_into().map_err(|_| DecodeError::Malformed("a CA's ID"))?)
            }
            pb::Kind::RecordCertificates(it) => Command::RecordCertificates(it.try_into()?),
            pb::Kind::LearnRoutes(it) => Command::LearnRoutes(it.try_into()?),
            pb::Kind::ForgetRoutes(it) => Command::ForgetRoutes(it),
            pb::Kind::RotateCookieSecret(it) => Command::RotateCookieSecret(RotateCookieSecret {
                expected_version: it.expected_version,
                secret: Secret::from(it.secret),
                at: Millis(it.at),
            }),
            pb::Kind::Rotate(it) => Command::Rotate(it.try_into()?),
            pb::Kind::SetClusterVersion(version) => Command::SetClusterVersion(version),
            pb::Kind::CreateToken(it) => Command::CreateToken(CreateToken {
                id: TokenId(it.id),
                proof: token_proof(&it.proof)?,
                role: suffrage(it.role)?,
                uses: it.uses,
                expires_at: Millis(it.expires_at),
                at: Millis(it.at),
            }),
            pb::Kind::SetSuffrage(it) => {
                Command::SetSuffrage { node: NodeId(it.node), suffrage: suffrage(it.suffrage)? }
            }
            #[cfg(feature = "next-version")]
            pb::Kind::SweepTokens(at) if supported_version() > LATEST_VERSION => {
                Command::SweepTokens(Millis(at))
            }
            pb::Kind::SweepTokens(_) => return Err(DecodeError::Unknown),
        })
    }
}

impl From<&AddMember> for pb::AddMember {
    fn from(it: &AddMember) -> Self {
        pb::AddMember {
            member: Some((&it.member).into()),
            at: it.at.0,
            key: it.key.0.to_vec(),
            token: it.token.id.0,
            token_proof: it.token.proof.0.to_vec(),
            replaces: it.replaces.map(|node| node.0),
        }
    }
}

impl TryFrom<pb::AddMember> for AddMember {
    type Error = DecodeError;
    fn try_from(it: pb::AddMember) -> Result<Self> {
        Ok(AddMember {
            member: required(it.member, "a member")?.into(),
            at: Millis(it.at),
            key: key_hash(&it.key)?,
            token: TokenUse { id: TokenId(it.token), proof: token_proof(&it.token_proof)? },
            replaces: it.replaces.map(NodeId),
        })
    }
}

impl From<&Takeover> for pb::Takeover {
    fn from(it: &Takeover) -> Self {
        let granter = |&(node, incarnation): &(NodeId, Incarnation)| pb::Granter {
            node: node.0,
            incarnation: incarnation.0,
        };
        pb::Takeover {
            node: it.from.node.0,
            incarnation: it.from.incarnation.0,
            fence_generation: it.fence_generation,
            granters: it.granters.iter().map(granter).collect(),
            silent_ms: it.silent_ms,
            voters: it.voters.map(|VotersAt { term, node, index }| pb::VotersAt { term, node, index }),
        }
    }
}

impl From<pb::Takeover> for Takeover {
    fn from(it: pb::Takeover) -> Self {
        let granter = |it: pb::Granter| (NodeId(it.node), Incarnation(it.incarnation));
        Takeover {
            from: Owner { node: NodeId(it.node), incarnation: Incarnation(it.incarnation) },
            fence_generation: it.fence_generation,
            granters: it.granters.into_iter().map(granter).collect(),
            silent_ms: it.silent_ms,
            voters: it.voters.map(|pb::VotersAt { term, node, index }| VotersAt { term, node, index }),
        }
    }
}

impl From<&NewMember> for pb::NewMember {
    fn from(it: &NewMember) -> Self {
        pb::NewMember {
            name: it.name.clone(),
            address: it.address.clone(),
            software: it.software.clone(),
            max_version: it.max_version,
        }
    }
}

impl From<pb::NewMember> for NewMember {
    fn from(it: pb::NewMember) -> Self {
        NewMember { name: it.name, address: it.address, software: it.software, max_version: it.max_version }
    }
}

impl From<&Ca> for pb::Ca {
    fn from(it: &Ca) -> Self {
        pb::Ca { certificate: it.certificate.clone(), key: it.key.as_bytes().to_vec() }
    }
}

impl From<pb::Ca> for Ca {
    fn from(it: pb::Ca) -> Self {
        Ca { certificate: it.certificate, key: Secret::from(it.key) }
    }
}

pub(super) fn required<T>(field: Option<T>, what: &'static str) -> Result<T> {
    field.ok_or(DecodeError::Malformed(what))
}

pub(super) fn cluster_id(bytes: &[u8]) -> Result<ClusterId> {
    bytes.try_into().map(ClusterId).map_err(|_| DecodeError::Malformed("a cluster id"))
}

pub(super) fn key_hash(bytes: &[u8]) -> Result<KeyHash> {
    bytes.try_into().map(KeyHash).map_err(|_| DecodeError::Malformed("a key hash"))
}

pub(super) fn token_proof(bytes: &[u8]) -> Result<TokenProof> {
    bytes.try_into().map(TokenProof).map_err(|_| DecodeError::Malformed("a token proof"))
}

pub(super) fn suffrage(number: u32) -> Result<Suffrage> {
    let found = [Suffrage::Voter, Suffrage::Learner].into_iter().find(|&it| it as u32 == number);
    found.ok_or(DecodeError::Malformed("an unknown suffrage"))
}

pub(super) fn id_kind(number: u32) -> Result<IdKind> {
    const ALL: [IdKind; 6] =
        [IdKind::Ipv4, IdKind::Fqdn, IdKind::Rfc822, IdKind::Ipv6, IdKind::Dn, IdKind::KeyId];
    required(ALL.into_iter().find(|&kind| kind as u32 == number), "an unknown identity type")
}

pub(super) fn segment(number: u32) -> Result<Segment> {
    u8::try_from(number).map(Segment).map_err(|_| DecodeError::Malformed("a segment"))
}

fn segment_epochs(segments: &[(Segment, Epoch)]) -> Vec<pb::SegmentEpoch> {
    segments
        .iter()
        .map(|(segment, epoch)| pb::SegmentEpoch { segment: segment.0.into(), epoch: epoch.0 })
        .collect()
}

fn segments(segments: Vec<pb::SegmentEpoch>) -> Result<Vec<(Segment, Epoch)>> {
    segments.into_iter().map(|it| Ok((segment(it.segment)?, Epoch(it.epoch)))).collect()
}

impl From<&Part> for pb::Part {
    fn from(it: &Part) -> Self {
        pb::Part {
            upload: it.upload,
            offset: it.offset,
            total: it.total,
            octets: it.bytes.as_bytes().to_vec(),
        }
    }
}

impl From<pb::Part> for Part {
    fn from(it: pb::Part) -> Self {
        Part { upload: it.upload, offset: it.offset, total: it.total, bytes: Secret::from(it.octets) }
    }
}

pub(super) fn files(files: &BTreeMap<String, Secret>) -> Vec<pb::File> {
    let file = |(name, bytes): (&String, &Secret)| pb::File {
        name: name.clone(),
        octets: bytes.as_bytes().to_vec(),
    };
    in_order(files.iter().map(file).collect())
}

pub(super) fn secrets(files: Vec<pb::File>) -> BTreeMap<String, Secret> {
    files.into_iter().map(|file| (file.name, Secret::from(file.octets))).collect()
}

pub(super) fn cause(number: u32) -> Result<Cause> {
    const ALL: [Cause; 7] = [
        Cause::Created,
        Cause::Restarted,
        Cause::ActorFailed,
        Cause::NodeSilent,
        Cause::Drained,
        Cause::Rebalanced,
        Cause::Moved,
    ];
    let found = ALL.into_iter().find(|&cause| cause as u32 == number);
    found.ok_or(DecodeError::Malformed("an unknown cause"))
}

pub(super) fn segment_state(number: u32) -> Result<SegmentState> {
    const ALL: [SegmentState; 3] = [SegmentState::Unassigned, SegmentState::Owned, SegmentState::Orphaned];
    let found = ALL.into_iter().find(|&state| state as u32 == number);
    found.ok_or(DecodeError::Malformed("an unknown segment state"))
}

pub(super) fn draining(number: u32) -> Result<Draining> {
    const ALL: [Draining; 3] = [Draining::No, Draining::UntilStart, Draining::UntilUndrain];
    let found = ALL.into_iter().find(|&draining| draining as u32 == number);
    found.ok_or(DecodeError::Malformed("an unknown drain mode"))
}

pub(super) fn ip_addresses(texts: &[String]) -> Result<Vec<std::net::IpAddr>> {
    texts
        .iter()
        .map(|text| text.parse().map_err(|_| DecodeError::Malformed("an invalid IP address")))
        .collect()
}

impl From<record::DecodeError> for DecodeError {
    fn from(error: record::DecodeError) -> Self {
        DecodeError::Record(error)
    }
}

impl std::fmt::Display for DecodeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DecodeError::Format(Some(format)) => {
                write!(f, "unsupported format {format}; expected {FORMAT}")
            }
            DecodeError::Format(None) => f.write_str("cannot decode: empty input"),
            DecodeError::Malformed(what) => write!(f, "cannot decode: {what}"),
            DecodeError::Unknown => f.write_str("contains fields that this version does not support"),
            DecodeError::Record(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for DecodeError {}
