//! Serializes the state as a stream of records.
//!
//! ```text
//!   header
//!   cluster  member*  rotation?  segment*  redirect*  api_token*  ike*  lease*  user*  configuration*  upload*   ┐ the digest
//!   certificate*  routes*  cookies  tombstone*  token*  audit*                                                   ┘ is over these
//!   end
//! ```
//!
//! Each record is a format version byte followed by a protobuf (tags are never reused). Tables appear in the order
//! above and are sorted, so equal states encode identically. `header` holds the applied index; `end` holds the record
//! count and the digest. The reader recomputes the digest from the decoded state, which detects truncated, corrupt,
//! skipped and unknown data. The store seals the records and writes the files.

use std::io::{self, Read, Write};

use crypto::Secret;
use ipsec::mutants::Mutant;
use ipsec::policy::{Identity, ManagedUser};
use ipsec::record::IkeRecord;
use ipsec::types::{ChildSpi, Epoch, Incarnation, Millis, Segment, Spi};
use prost::Message;

use super::State;
use super::codec::{self, DecodeError, FORMAT, Result, required, strip_format};
use super::config::Configuration;
use super::cookies::Cookies;
use super::digest::Digest;
use super::limits::{REVISION_RECORD_LEN_MAX, SNAPSHOT_RECORD_LEN_MAX};
use super::members::{Member, NodeId};
use super::pools::{Lease, LeaseStatus};
use super::segments::{Grant, Owner};
use super::tokens::{Token, TokenId};
use super::upload::{Part, Upload};
use super::users;
use super::version::{Cluster, supported_version, unsupported_version_message};
pub(super) use crate::proto::snapshot as pb;

/// The reason why a snapshot cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The records are truncated, out of order, or continue after the end record.
    #[error("the snapshot is truncated or out of order")]
    Incomplete,
    /// The state violates the named invariant.
    #[error("the snapshot has {0}")]
    Invalid(&'static str),
    /// The decoded state differs from the one that was written.
    #[error("the snapshot does not match its digest")]
    DigestMismatch,
    /// This binary does not support the snapshot's cluster version.
    #[error("{}", unsupported_version_message(*.0))]
    Version(u32),
}

impl State {
    /// Returns the snapshot records in order. They contain cleartext keys, so the caller must encrypt them.
    pub fn snapshot(&self) -> impl Iterator<Item = Vec<u8>> {
        let mut digest = Digest::default();
        let mut body = self.body();
        let mut records: u64 = 0;
        let mut ended = false;
        let mut header = encode_record(pb::Kind::Header(pb::Header { applied: self.applied }));
        let processes = self.stale.processes.iter().map(|process| process.0).collect();
        annotate(&mut header, pb::Stale { era: self.stale.era, processes, ..pb::Stale::default() });
        std::iter::once(header).chain(std::iter::from_fn(move || {
            if let Some((mut record, sa)) = body.next() {
                digest.add(&record);
                annotate(&mut record, sa.map(|sa| self.stale_of(sa)).unwrap_or_default());
                records += 1;
                return Some(record);
            }
            let end = pb::End { records, digest: std::mem::take(&mut digest).finish().to_vec() };
            (!std::mem::replace(&mut ended, true)).then(|| encode_record(pb::Kind::End(end)))
        }))
    }

    /// Writes the records, each prefixed with its length (four bytes, big-endian).
    pub fn encode_snapshot(&self, out: &mut dyn Write) -> io::Result<()> {
        for record in self.snapshot() {
            let len = u32::try_from(record.len()).map_err(|_| io::ErrorKind::InvalidData)?;
            out.write_all(&len.to_be_bytes())?;
            out.write_all(&record)?;
        }
        Ok(())
    }

    /// Reads what `encode_snapshot` wrote, up to its end record.
    pub fn decode_snapshot(input: &mut dyn Read) -> std::result::Result<State, SnapshotError> {
        let mut decoder = SnapshotDecoder::default();
        while !decoder.is_complete() {
            let mut len = [0; 4];
            input.read_exact(&mut len)?;
            let len = u32::from_be_bytes(len) as usize;
            if len > SNAPSHOT_RECORD_LEN_MAX {
                return Err(SnapshotError::Decode(DecodeError::Malformed("an oversized record")));
            }
            let mut record = vec![0; len];
            input.read_exact(&mut record)?;
            decoder.push(&record)?;
        }
        decoder.finish()
    }

    fn stale_of(&self, sa: &IkeRecord) -> pb::Stale {
        let children = sa.children.iter().map(|child| child.spi_in);
        pb::Stale {
            ike: self.stale.has_ike(sa.spi).then_some(sa.spi.0),
            children: children.filter(|child| self.stale.has_child(*child)).map(|child| child.0).collect(),
            requested: self.stale.has_requested(sa.spi),
            ..pb::Stale::default()
        }
    }

    /// Returns the records that the digest covers, each with the IKE SA that it encodes, if any.
    fn body(&self) -> impl Iterator<Item = (Vec<u8>, Option<&IkeRecord>)> {
        let plain = |record: Vec<u8>| (record, None);
        let sas = self.sas.iter().map(|it| (encode_sa(it), Some(&**it)));
        let history = self.configurations.history().flat_map(|it| encode_revision(it));
        let upload = self.configurations.upload.parts().map(|it| encode_upload(&it.value));
        let rest = self
            .leases
            .iter()
            .map(encode_lease)
            .chain(self.users.after(None).map(encode_user))
            .chain(history)
            .chain(upload)
            .chain(self.after_configurations());
        self.before_sas().map(plain).chain(sas).chain(rest.map(plain))
    }

    pub(super) fn before_sas(&self) -> impl Iterator<Item = Vec<u8>> {
        let cluster = self.cluster.iter().map(|it| pb::Kind::Cluster(it.into()));
        let members = self.members.iter().map(|it| pb::Kind::Member(it.into()));
        let members = members.chain(self.rotation.record().map(pb::Kind::Rotation));
        let segments = self.segments.assigned().map(|it| pb::Kind::Segment(it.into()));
        let redirects = self.redirects.records().map(pb::Kind::Redirect);
        let api_tokens = self.api_tokens().iter().cloned().map(pb::Kind::ApiToken);
        let cas = self.compared_cas.iter().map(|ca| pb::Kind::ComparedCa(ca.to_vec()));
        cluster
            .chain(members)
            .chain(segments)
            .chain(redirects)
            .chain(api_tokens)
            .chain(cas)
            .map(encode_record)
    }

    pub(super) fn after_configurations(&self) -> impl Iterator<Item = Vec<u8>> {
        let certificates = self.certificates.iter().map(|it| pb::Kind::Certificate(it.into()));
        let cookies = std::iter::once_with(|| pb::Kind::Cookies((&self.cookies).into()));
        let tombstones = self.tombstones.iter().filter(|_| !Mutant::LostDelete.is_injected());
        let tombstones = tombstones.map(|it| pb::Kind::Tombstone(it.into()));
        let tokens = self.tokens.iter().map(|it| pb::Kind::Token(it.into()));
        let routes = self.learned.records().map(pb::Kind::Routes);
        let audit = self.audit.iter().cloned().map(pb::Kind::Audit);
        certificates
            .chain(routes)
            .chain(cookies)
            .chain(tombstones)
            .chain(tokens)
            .chain(audit)
            .map(encode_record)
    }
}

/// An incremental decoder for snapshot records.
#[derive(Debug, Default)]
pub struct SnapshotDecoder {
    state: State,
    records: u64,
    position: Position,
    /// The parts of the revision that is being read.
    revision: Upload,
    digest: [u8; 32],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Position {
    #[default]
    Start,
    Body,
    End,
}

impl SnapshotDecoder {
    pub fn is_complete(&self) -> bool {
        self.position == Position::End
    }

    pub fn push(&mut self, record: &[u8]) -> std::result::Result<(), SnapshotError> {
        let message = strip_format(record)?;
        let message = pb::Record::decode(message).map_err(|_| DecodeError::Malformed("a snapshot record"))?;
        if let Some(pb::Stale { era, processes, ike, children, requested }) = message.stale {
            let stale = &mut self.state.stale;
            stale.era = stale.era.max(era);
            stale.processes.extend(processes.into_iter().map(Incarnation));
            stale.ike.extend(ike.map(Spi));
            stale.requested.extend(ike.filter(|_| requested).map(Spi));
            stale.children.extend(children.into_iter().map(ChildSpi));
        }
        match (self.position, message.kind.ok_or(DecodeError::Unknown)?) {
            (Position::Start, pb::Kind::Header(header)) => {
                self.state.applied = header.applied;
                self.position = Position::Body;
            }
            (Position::Body, pb::Kind::End(end)) => {
                if end.records != self.records {
                    return Err(SnapshotError::Incomplete);
                }
                self.digest = end.digest.try_into().map_err(|_| DecodeError::Malformed("a digest"))?;
                self.position = Position::End;
            }
            (Position::Body, kind) => {
                self.records += 1;
                self.restore(kind)?;
            }
            (Position::Start | Position::End, _) => return Err(SnapshotError::Incomplete),
        }
        Ok(())
    }

    pub fn finish(self) -> std::result::Result<State, SnapshotError> {
        if self.position != Position::End {
            return Err(SnapshotError::Incomplete);
        }
        self.state.check().map_err(SnapshotError::Invalid)?;
        if self.state.digest() != self.digest {
            return Err(SnapshotError::DigestMismatch);
        }
        Ok(self.state)
    }

    fn restore(&mut self, kind: pb::Kind) -> std::result::Result<(), SnapshotError> {
        let state = &mut self.state;
        let restored = match kind {
            pb::Kind::Header(_) | pb::Kind::End(_) => return Err(SnapshotError::Incomplete),
            pb::Kind::Cluster(it) => {
                // Report the version before a later record fails with a less helpful error.
                if it.version > supported_version() {
                    return Err(SnapshotError::Version(it.version));
                }
                match state.cluster.replace(it.try_into()?) {
                    None => Ok(()),
                    Some(_) => Err("two clusters"),
                }
            }
            pb::Kind::Rotation(it) => {
                state.rotation = std::sync::Arc::new(it.try_into()?);
                Ok(())
            }
            pb::Kind::Member(it) => state.members.restore(it.try_into()?),
            pb::Kind::Token(it) => state.tokens.restore(it.try_into()?),
            pb::Kind::Segment(it) => {
                let (segment, grant) = it.try_into()?;
                state.segments.restore(segment, grant)
            }
            pb::Kind::Ike(it) => {
                // Unlike the decoded record, its clone has no spare capacity in any list.
                state.sas.restore(IkeRecord::decode(&it).map_err(DecodeError::from)?.clone())
            }
            pb::Kind::Lease(it) => state.leases.restore(it.try_into()?),
            pb::Kind::User(it) => state.users.insert(users::decode_user(it)?).map_err(|_| "an invalid user"),
            pb::Kind::Configuration(it) => state.configurations.restore(it.into()),
            pb::Kind::ConfigurationPart(it) => match self.revision.push(&it.into()) {
                Ok(None) => Ok(()),
                Ok(Some(whole)) => match pb::Configuration::decode(whole.as_bytes()) {
                    Ok(it) => state.configurations.restore(it.into()),
                    Err(_) => Err("a malformed revision"),
                },
                Err(_) => Err("parts of a revision that do not fit together"),
            },
            pb::Kind::UploadPart(it) => match state.configurations.upload.push(&it.into()) {
                Ok(None) => Ok(()),
                Ok(Some(_)) | Err(_) => Err("parts that are not those of an unfinished upload"),
            },
            pb::Kind::Certificate(it) => state.certificates.restore(it),
            pb::Kind::ComparedCa(it) => {
                it.try_into().map(|ca| _ = state.mark_compared(ca)).map_err(|_| "an invalid ID of a CA")
            }
            pb::Kind::ApiToken(it) => state.api_tokens.insert(it).map_err(|_| "an invalid API token"),
            pb::Kind::Audit(it) => state.audit.record(it).map_err(|_| "an invalid audit record"),
            pb::Kind::Redirect(it) => state.redirects.restore(it),
            pb::Kind::Routes(it) => state.learned.restore(it),
            pb::Kind::Cookies(it) => {
                state.cookies = it.into();
                Ok(())
            }
            pb::Kind::Tombstone(it) => state.tombstones.restore(it.index, it.into()),
        };
        restored.map_err(SnapshotError::Invalid)
    }
}

/// Encodes a revision as one record, or in parts if it exceeds what cluster version 1 can store.
pub(super) fn encode_revision(configuration: &Configuration) -> Vec<Vec<u8>> {
    let message = pb::Configuration::from(configuration);
    if message.encoded_len() <= REVISION_RECORD_LEN_MAX {
        return vec![encode_record(pb::Kind::Configuration(message))];
    }
    let whole = Secret::from(message.encode_to_vec());
    let parts = Part::split(configuration.revision, whole.as_bytes());
    parts.map(|part| encode_record(pb::Kind::ConfigurationPart((&part).into()))).collect()
}

pub(super) fn encode_upload(part: &Part) -> Vec<u8> {
    encode_record(pb::Kind::UploadPart(part.into()))
}

pub(super) fn encode_sa(record: &IkeRecord) -> Vec<u8> {
    encode_record(pb::Kind::Ike(record.encode()))
}

pub(super) fn encode_lease(lease: &Lease) -> Vec<u8> {
    encode_record(pb::Kind::Lease(lease.into()))
}

pub(super) fn encode_user(user: &ManagedUser) -> Vec<u8> {
    encode_record(pb::Kind::User(users::encode_user(user)))
}

pub(super) fn encode_record(kind: pb::Kind) -> Vec<u8> {
    let message = pb::Record { kind: Some(kind), stale: None };
    let mut octets = Vec::with_capacity(1 + message.encoded_len());
    octets.push(FORMAT);
    message.encode_raw(&mut octets);
    octets
}

/// Adds a field to an encoded record: concatenated protobuf messages are merged when they are read.
fn annotate(record: &mut Vec<u8>, stale: pb::Stale) {
    if stale != pb::Stale::default() {
        pb::Record { kind: None, stale: Some(stale) }.encode_raw(record);
    }
}

impl From<&Cluster> for pb::Cluster {
    fn from(it: &Cluster) -> Self {
        let created_at = it.created_at.0;
        pb::Cluster {
            name: it.name.clone(),
            id: it.id.0.to_vec(),
            created_at,
            version: it.version,
            ca: Some((&it.ca).into()),
        }
    }
}

impl TryFrom<pb::Cluster> for Cluster {
    type Error = DecodeError;
    fn try_from(it: pb::Cluster) -> Result<Self> {
        let id = codec::cluster_id(&it.id)?;
        let ca = required(it.ca, "a CA")?.into();
        Ok(Cluster { name: it.name, id, created_at: Millis(it.created_at), version: it.version, ca })
    }
}

impl From<&Member> for pb::Member {
    fn from(it: &Member) -> Self {
        pb::Member {
            id: it.id.0,
            name: it.name.clone(),
            address: it.address.clone(),
            public_addresses: it.public.iter().map(ToString::to_string).collect(),
            software: it.software.clone(),
            max_version: it.max_version,
            incarnation: it.incarnation.0,
            joined_at: it.joined_at.0,
            started_at: it.started_at.0,
            draining: it.draining as u32,
            fence_generation: it.fence_generation,
            deposed_at: it.deposed_at,
            key: it.key.0.to_vec(),
            suffrage: it.suffrage as u32,
            replaces: it.replaces.map(|node| node.0),
            cut_off: it.cut_off,
            witness: it.witness,
        }
    }
}

impl TryFrom<pb::Member> for Member {
    type Error = DecodeError;
    fn try_from(it: pb::Member) -> Result<Self> {
        Ok(Member {
            id: NodeId(it.id),
            name: it.name,
            address: it.address,
            public: codec::ip_addresses(&it.public_addresses)?,
            software: it.software,
            max_version: it.max_version,
            incarnation: Incarnation(it.incarnation),
            joined_at: Millis(it.joined_at),
            started_at: Millis(it.started_at),
            draining: codec::draining(it.draining)?,
            fence_generation: it.fence_generation,
            deposed_at: it.deposed_at,
            key: codec::key_hash(&it.key)?,
            suffrage: codec::suffrage(it.suffrage)?,
            replaces: it.replaces.map(NodeId),
            cut_off: it.cut_off,
            witness: it.witness,
        })
    }
}

impl From<&Token> for pb::Token {
    fn from(it: &Token) -> Self {
        pb::Token {
            id: it.id.0,
            proof: it.proof.0.to_vec(),
            role: it.role as u32,
            uses_left: it.uses_left,
            created_at: it.created_at.0,
            expires_at: it.expires_at.0,
        }
    }
}

impl TryFrom<pb::Token> for Token {
    type Error = DecodeError;
    fn try_from(it: pb::Token) -> Result<Self> {
        Ok(Token {
            id: TokenId(it.id),
            proof: codec::token_proof(&it.proof)?,
            role: codec::suffrage(it.role)?,
            uses_left: it.uses_left,
            created_at: Millis(it.created_at),
            expires_at: Millis(it.expires_at),
        })
    }
}

impl From<(Segment, Grant)> for pb::Segment {
    fn from((segment, grant): (Segment, Grant)) -> Self {
        let owner = |it: Owner| pb::Owner { node: it.node.0, incarnation: it.incarnation.0 };
        pb::Segment {
            segment: segment.0.into(),
            state: grant.state as u32,
            owner: grant.owner.map(owner),
            standby: grant.standby.map(|node| node.0),
            epoch: grant.epoch.0,
            cause: grant.cause as u32,
            since: grant.since.0,
            silent_ms: grant.silent_ms,
        }
    }
}

impl TryFrom<pb::Segment> for (Segment, Grant) {
    type Error = DecodeError;
    fn try_from(it: pb::Segment) -> Result<Self> {
        let owner = |it: pb::Owner| Owner { node: NodeId(it.node), incarnation: Incarnation(it.incarnation) };
        let grant = Grant {
            state: codec::segment_state(it.state)?,
            owner: it.owner.map(owner),
            standby: it.standby.map(NodeId),
            epoch: Epoch(it.epoch),
            cause: codec::cause(it.cause)?,
            since: Millis(it.since),
            silent_ms: it.silent_ms,
        };
        Ok((codec::segment(it.segment)?, grant))
    }
}

impl From<&Lease> for pb::Lease {
    fn from(it: &Lease) -> Self {
        let address = match it.address {
            std::net::IpAddr::V4(ip) => ip.octets().to_vec(),
            std::net::IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let (held_by, released) = match it.status {
            LeaseStatus::Held(spi) => (spi.0, 0),
            LeaseStatus::Released(index) => (0, index),
        };
        pb::Lease { address, peer_kind: it.peer.kind as u32, peer: it.peer.data.clone(), held_by, released }
    }
}

impl TryFrom<pb::Lease> for Lease {
    type Error = DecodeError;
    fn try_from(it: pb::Lease) -> Result<Self> {
        let address = match (<[u8; 4]>::try_from(&it.address[..]), <[u8; 16]>::try_from(&it.address[..])) {
            (Ok(v4), _) => v4.into(),
            (_, Ok(v6)) => v6.into(),
            _ => return Err(DecodeError::Malformed("an address")),
        };
        let kind = codec::id_kind(it.peer_kind)?;
        let status = if it.held_by == 0 {
            LeaseStatus::Released(it.released)
        } else {
            LeaseStatus::Held(Spi(it.held_by))
        };
        Ok(Lease { address, peer: Identity { kind, data: it.peer }, status })
    }
}

impl From<&Configuration> for pb::Configuration {
    fn from(it: &Configuration) -> Self {
        pb::Configuration {
            revision: it.revision,
            toml: it.toml.clone(),
            files: codec::files(&it.files),
            comment: it.comment.clone(),
            at: it.at.0,
            by: it.by.clone(),
        }
    }
}

impl From<pb::Configuration> for Configuration {
    fn from(it: pb::Configuration) -> Self {
        Configuration {
            revision: it.revision,
            toml: it.toml,
            files: codec::secrets(it.files),
            comment: it.comment,
            at: Millis(it.at),
            by: it.by,
        }
    }
}

impl From<&Cookies> for pb::Cookies {
    fn from(it: &Cookies) -> Self {
        let secret = |secret: &Secret| secret.as_bytes().to_vec();
        pb::Cookies {
            version: it.version,
            current: it.current.as_ref().map(secret),
            previous: it.previous.as_ref().map(secret),
            rotated_at: it.rotated_at.0,
        }
    }
}

impl From<pb::Cookies> for Cookies {
    fn from(it: pb::Cookies) -> Self {
        Cookies {
            version: it.version,
            current: it.current.map(Secret::from),
            previous: it.previous.map(Secret::from),
            rotated_at: Millis(it.rotated_at),
        }
    }
}
