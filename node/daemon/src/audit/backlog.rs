//! The file `audit` in the data directory: records that wait for a cluster, a quorum or cluster version 3.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message as _;
use raft::ProposeError;
use raft::blocking::run_blocking;
use raft::state::{AuditBacklog, AuditRecord, Command};
use tokio::sync::{Mutex, Notify};

use super::has_trail;
use crate::cluster::member_watch::MemberWatch;

const FILE: &str = "audit";
/// Maximum number of records. The file is rewritten for each.
const RECORDS_MAX: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct Backlog {
    data_dir: PathBuf,
    /// Oldest first.
    records: Mutex<Vec<AuditRecord>>,
    added: Notify,
}

impl Backlog {
    pub fn open(data_dir: &Path) -> Backlog {
        let read = std::fs::read(data_dir.join(FILE)).and_then(|bytes| Ok(AuditBacklog::decode(&bytes[..])?));
        if let Some(error) = read.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(%error, "cannot read the audit records that were not committed");
        }
        let records = Mutex::new(read.unwrap_or_default().records);
        Backlog { data_dir: data_dir.to_owned(), records, added: Notify::new() }
    }

    pub async fn records(&self) -> Vec<AuditRecord> {
        self.records.lock().await.clone()
    }

    /// Adds a record or replaces its earlier form, and returns when it is on disk.
    pub async fn add(&self, record: AuditRecord) {
        let mut records = self.records.lock().await;
        records.retain(|known| known.key() != record.key());
        records.push(record);
        if records.len() > RECORDS_MAX {
            // A token's calls fail without a quorum, and must not displace those that took effect.
            let oldest = records.iter().position(|record| record.address.is_some()).unwrap_or(0);
            let id = format!("{:016x}", records.remove(oldest).id);
            tracing::warn!(id, "audit record dropped: {RECORDS_MAX} others are waiting to be committed");
        }
        self.save(&records).await;
        self.added.notify_one();
    }

    /// Drops the records of a former membership.
    pub async fn clear(&self) {
        self.records.lock().await.clear();
        self.save(&[]).await;
    }

    /// Commits the records as soon as that is possible. Runs until dropped.
    pub async fn run(&self, member: MemberWatch) {
        loop {
            let Some(record) = self.records.lock().await.first().cloned() else {
                self.added.notified().await;
                continue;
            };
            if let Some(cluster) = member.get().filter(|cluster| cluster.is_started() && has_trail(cluster))
                && let Ok(_) | Err(ProposeError::Refused(_)) =
                    cluster.propose(Command::Audit(record.clone())).await
            {
                let mut records = self.records.lock().await;
                records.retain(|known| *known != record);
                self.save(&records).await;
            } else {
                let _ = tokio::time::timeout(RETRY_INTERVAL, self.added.notified()).await;
            }
        }
    }

    /// A failure stops no call, because a backup must be possible with a failing disk. The log has the record too.
    async fn save(&self, records: &[AuditRecord]) {
        let (dir, bytes) =
            (self.data_dir.clone(), AuditBacklog { records: records.to_vec() }.encode_to_vec());
        let write = move || match bytes.is_empty() {
            true => std::fs::remove_file(dir.join(FILE)),
            false => raft::file::replace(&dir.join(FILE), &bytes, raft::file::SECRET),
        };
        if let Ok(Err(error)) = run_blocking(write).await
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot store the audit records that are not committed yet");
        }
    }
}
