//! The part of the state that a backup holds: the configuration history with its secrets, the users, and the address leases.
//!
//! ```text
//!   "pontoonB" | format version (4) | protobuf (backup.proto)
//! ```
//!
//! A backup has no SA, no member and no key of the cluster's CA. The caller encrypts it.

use crypto::Secret;
use ipsec::types::Millis;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::State;
use super::audit::AuditTrail;
use super::certificates::Certificates;
use super::codec::{DecodeError, cluster_id};
use super::command::CreateCluster;
use super::config::Configurations;
use super::learned::LearnedRoutes;
use super::limits::RELEASED_MAX;
use super::outcome::Refusal;
use super::pools::{Lease, LeaseStatus, Leases};
use super::redirects::Redirects;
use super::users::{Users, decode_user, encode_user};
use super::version::{ClusterId, check_name, supported_version};
use crate::proto::backup as pb;

const MAGIC: &[u8; 8] = b"pontoonB";
const FORMAT: u32 = 1;

/// The size limit of an encoded backup, in bytes. A full history of the largest configurations has 96 MiB.
pub const BACKUP_LEN_MAX: usize = 256 << 20;

/// The bytes of memory that a decoded record takes, and each string or message in it, besides their content.
const RECORD_MEMORY: u64 = 512;
const FIELD_MEMORY: u64 = 128;
/// The limit of `Backup::memory`, in bytes.
const MEMORY_MAX: u64 = 3 << 30;

/// The start of the year 10000, which RFC 3339 cannot express.
const TIME_END_MS: u64 = 253_402_300_800_000;

/// A copy of the state at one log index, without SAs.
#[derive(Clone, Debug)]
pub struct Backup {
    pub cluster_name: String,
    pub cluster_id: ClusterId,
    pub cluster_version: u32,
    /// UTC.
    pub created_at: Millis,
    pub index: u64,
    pub configurations: Configurations,
    pub certificates: Certificates,
    pub learned: LearnedRoutes,
    pub redirects: Redirects,
    pub audit: AuditTrail,
    pub users: Users,
    /// Least recently used first, each with the status `Released(0)`.
    pub leases: Vec<Lease>,
}

/// The reason why bytes are not a backup that this binary can restore.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("the content is not a backup of pontoon")]
    NotABackup,
    #[error("the backup has format {0}, but this release reads only format {FORMAT}")]
    Format(u32),
    #[error("the backup is of a cluster at version {0}, which this release does not support")]
    ClusterVersion(u32),
    #[error("the backup has data that this release does not know")]
    UnknownField,
    #[error("the backup is invalid: {0}")]
    Invalid(String),
}

impl BackupError {
    /// Returns whether a later release can read the backup.
    pub fn is_newer(&self) -> bool {
        matches!(self, BackupError::Format(_) | BackupError::ClusterVersion(_) | BackupError::UnknownField)
    }
}

impl Backup {
    /// Copies `state` at the UTC time `at`. Returns `None` if it has no cluster yet.
    pub fn of(state: &State, at: Millis) -> Option<Backup> {
        let cluster = state.cluster()?;
        let mut leases: Vec<Lease> = state.leases.iter().cloned().collect();
        leases.sort_by_key(Lease::recency);
        leases.iter_mut().for_each(|lease| lease.status = LeaseStatus::Released(0));
        Some(Backup {
            cluster_name: cluster.name.clone(),
            cluster_id: cluster.id,
            cluster_version: cluster.version,
            created_at: at,
            index: state.applied,
            users: state.users.clone(),
            configurations: state.configurations.clone(),
            certificates: state.certificates.clone(),
            learned: state.learned.clone(),
            redirects: state.redirects.clone(),
            audit: state.audit.clone(),
            leases,
        })
    }

    pub fn encode(&self) -> Secret {
        let message = pb::Backup {
            cluster_name: self.cluster_name.clone(),
            cluster_id: self.cluster_id.0.to_vec(),
            cluster_version: self.cluster_version,
            created_at: self.created_at.0,
            index: self.index,
            users: self.users.after(None).map(encode_user).collect(),
            configurations: self.configurations.history().map(|it| (&**it).into()).collect(),
            certificates: self.certificates.iter().map(Into::into).collect(),
            routes: self.learned.records().collect(),
            redirects: self.redirects.records().collect(),
            audit: self.audit.iter().cloned().collect(),
            leases: self.leases.iter().map(Into::into).collect(),
        };
        let mut bytes = [&MAGIC[..], &FORMAT.to_be_bytes()].concat();
        bytes.reserve(message.encoded_len());
        message.encode_raw(&mut bytes);
        Secret::from(bytes)
    }

    /// Estimates the bytes of memory that `decode` needs, without allocating. The length alone is no bound: an empty
    /// record is encoded in two bytes.
    pub fn memory(bytes: &[u8]) -> Result<usize, BackupError> {
        let add = |sum: u64, record| {
            Some(sum + RECORD_MEMORY + FIELD_MEMORY * delimited(record).count() as u64)
                .filter(|sum| *sum <= MEMORY_MAX)
        };
        let sum = delimited(body(bytes)?).try_fold(2 * bytes.len() as u64, add);
        sum.map(|sum| sum as usize).ok_or_else(|| invalid("it has more records than a cluster can hold"))
    }

    pub fn decode(bytes: &[u8]) -> Result<Backup, BackupError> {
        Backup::memory(bytes)?;
        let body = body(bytes)?;
        let message = pb::Backup::decode(body).map_err(invalid)?;
        if message.cluster_version > supported_version() {
            return Err(BackupError::ClusterVersion(message.cluster_version));
        }
        if message.encoded_len() != body.len() {
            return Err(BackupError::UnknownField);
        }
        check_name(&message.cluster_name).map_err(invalid)?;
        if message
            .configurations
            .iter()
            .map(|it| it.at)
            .chain([message.created_at])
            .any(|at| at >= TIME_END_MS)
        {
            return Err(invalid("a time after 9999"));
        }
        let mut users = Users::default();
        for user in message.users {
            if user.added_at.max(user.password_set_at) >= TIME_END_MS {
                return Err(invalid("a time after 9999"));
            }
            users.insert(decode_user(user).map_err(invalid)?).map_err(invalid)?;
        }
        let mut configurations = Configurations::default();
        for configuration in message.configurations {
            configurations.restore(configuration.into()).map_err(invalid)?;
        }
        configurations.check().map_err(invalid)?;
        let mut certificates = Certificates::default();
        message.certificates.into_iter().try_for_each(|it| certificates.restore(it)).map_err(invalid)?;
        let mut redirects = Redirects::default();
        message.redirects.into_iter().try_for_each(|it| redirects.restore(it)).map_err(invalid)?;
        let mut audit = AuditTrail::default();
        message.audit.into_iter().try_for_each(|it| audit.record(it)).map_err(invalid)?;
        let mut learned = LearnedRoutes::default();
        message.routes.into_iter().try_for_each(|it| learned.restore(it)).map_err(invalid)?;
        let leases: Result<Vec<Lease>, DecodeError> =
            message.leases.into_iter().map(Lease::try_from).collect();
        let backup = Backup {
            cluster_name: message.cluster_name,
            cluster_id: cluster_id(&message.cluster_id).map_err(invalid)?,
            cluster_version: message.cluster_version,
            created_at: Millis(message.created_at),
            index: message.index,
            certificates,
            learned,
            redirects,
            audit,
            users,
            configurations,
            leases: leases.map_err(invalid)?,
        };
        backup.released_leases().map_err(invalid)?;
        Ok(backup)
    }

    /// Returns the most recent leases that a state can remember, released at the log indices 1, 2, ...
    fn released_leases(&self) -> Result<Leases, &'static str> {
        let mut leases = Leases::default();
        let kept = &self.leases[self.leases.len().saturating_sub(RELEASED_MAX)..];
        for (index, lease) in (1..).zip(kept) {
            leases.restore(Lease { status: LeaseStatus::Released(index), ..lease.clone() })?;
        }
        Ok(leases)
    }
}

impl State {
    /// Returns the first state of the cluster `create`, with the content of `backup`.
    pub fn from_backup(backup: &Backup, create: &CreateCluster) -> Result<State, Refusal> {
        let leases = backup.released_leases().map_err(|_| ipsec::record::Refusal::AddressTaken)?;
        let index = create.founder.0 + 1 + leases.iter().count() as u64;
        Ok(State {
            leases,
            users: backup.users.clone(),
            configurations: backup.configurations.clone(),
            certificates: backup.certificates.clone(),
            learned: backup.learned.clone(),
            redirects: backup.redirects.clone(),
            audit: backup.audit.clone(),
            ..State::founded(create, index)?
        })
    }

    /// Returns a state at log index `index` that has only the cluster `create`, at the version of its founder.
    pub(super) fn founded(create: &CreateCluster, index: u64) -> Result<State, Refusal> {
        let mut state = State { applied: index, ..State::default() };
        state.create(create)?;
        if let Some(cluster) = &mut state.cluster {
            cluster.version = create.founder_member.max_version;
        }
        Ok(state)
    }
}

/// Returns the protobuf message of a backup.
fn body(bytes: &[u8]) -> Result<&[u8], BackupError> {
    let rest = bytes.strip_prefix(MAGIC).ok_or(BackupError::NotABackup)?;
    let (format, body) = rest.split_first_chunk().ok_or(BackupError::NotABackup)?;
    match u32::from_be_bytes(*format) {
        FORMAT => Ok(body),
        other => Err(BackupError::Format(other)),
    }
}

/// Returns the contents of the length-delimited fields of a message, up to its first error.
fn delimited(mut message: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (tag, kind) = decode_key(&mut message).ok()?;
            if kind == WireType::LengthDelimited {
                let len = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return message.split_off(..len);
            }
            skip_field(kind, tag, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}

fn invalid(why: impl ToString) -> BackupError {
    BackupError::Invalid(why.to_string())
}
