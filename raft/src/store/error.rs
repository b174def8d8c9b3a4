//! Errors that stop the store, and a hint for each.
//!
//! There are three kinds, each with its own remedy:
//!
//! - Environment (a full disk, a lock, a key file): fix the cause and restart.
//! - Damage (the data on disk differs from what was written): the directory is never used again, and the node rejoins
//!   under a new id.
//! - Data from a newer version: run that version.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot {doing} {}: {source}", path.display())]
    Io { doing: &'static str, path: PathBuf, source: Arc<io::Error> },

    /// An engine error that is neither an I/O error nor damage.
    #[error("the log store failed to {doing}: {why}")]
    Engine { doing: &'static str, why: String },

    #[error("{} is in use by {holder}", dir.display())]
    InUse { dir: PathBuf, holder: String },

    /// Data on disk is corrupt or missing.
    #[error("{} is damaged: {what}", dir.display())]
    Damaged { dir: PathBuf, what: String },

    /// The log does not continue the snapshot, as in a copy that was made during a purge.
    #[error("{} is damaged: {what}", dir.display())]
    Gap { dir: PathBuf, what: String },

    /// An earlier start found damage.
    #[error("{} is quarantined: {what}", dir.display())]
    Quarantined { dir: PathBuf, what: String },

    /// A member has founded a new cluster in place of this directory's.
    #[error("the cluster of {} was replaced by `pontoon recover` on {by}", dir.display())]
    Replaced { dir: PathBuf, by: String },

    #[error("the storage key {} does not match {}", key_file.display(), dir.display())]
    WrongKey { key_file: PathBuf, dir: PathBuf },

    #[error("the storage key {} is missing, and {} is sealed with it", key_file.display(), dir.display())]
    KeyMissing { key_file: PathBuf, dir: PathBuf },

    #[error("the storage key {} {why}", key_file.display())]
    KeyUnusable { key_file: PathBuf, why: String },

    #[error("{} has format {found}, but this version supports only up to {known}", path.display())]
    Version { path: PathBuf, found: u32, known: u32 },

    /// This binary does not support a log entry, a snapshot, or the cluster version.
    #[error("this program is too old for its cluster: {why}")]
    SoftwareTooOld { why: String },

    #[error("{} belongs to cluster {found}, not to {wanted}", dir.display())]
    OtherCluster { dir: PathBuf, found: String, wanted: String },

    /// An earlier operation failed.
    #[error("the log store stopped after an earlier error: {0}")]
    Stopped(Arc<StoreError>),
}

impl StoreError {
    pub(crate) fn io(doing: &'static str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> StoreError {
        let path = path.as_ref().to_owned();
        move |source| StoreError::Io { doing, path, source: Arc::new(source) }
    }

    pub(crate) fn damaged(dir: &Path, what: impl Into<String>) -> StoreError {
        StoreError::Damaged { dir: dir.to_owned(), what: what.into() }
    }

    /// Returns whether the directory must never be used again under its node id.
    pub fn is_damage(&self) -> bool {
        matches!(self, StoreError::Damaged { .. } | StoreError::Gap { .. } | StoreError::Quarantined { .. })
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        let is_full = |kind| matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        matches!(self, StoreError::Io { source, .. } if is_full(source.kind()))
    }

    /// Returns the hint for the `try` line of an error message.
    pub fn remedy(&self) -> String {
        match self {
            StoreError::Io { source, .. } => match source.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::FileTooLarge | io::ErrorKind::QuotaExceeded => {
                    "free some space and restart; no acknowledged data is lost".into()
                }
                io::ErrorKind::PermissionDenied => {
                    "give the user that runs pontoon access to this path".into()
                }
                _ => "check the disk, then restart, which loses no acknowledged data; if a file in data_dir stays \
                      unreadable, move data_dir away and rejoin the cluster"
                    .into(),
            },
            StoreError::Engine { .. } => "restart; if the error recurs, check the disk".into(),
            StoreError::InUse { .. } => "stop the other process, or give this one its own data_dir".into(),
            StoreError::Damaged { dir, .. }
            | StoreError::Gap { dir, .. }
            | StoreError::Quarantined { dir, .. } => format!(
                "move {} away, start with an empty directory and rejoin the cluster: the node gets a \
                 new id, and the old id is never reused",
                dir.display()
            ),
            StoreError::Replaced { dir, by } => {
                format!("move {} away, start the daemon, and join {by} with a new token", dir.display())
            }
            StoreError::WrongKey { .. } => {
                "configure the key file that this data_dir was created with".into()
            }
            StoreError::KeyMissing { .. } => {
                "restore the key file, or start with an empty data_dir and rejoin the cluster".into()
            }
            StoreError::KeyUnusable { .. } => {
                "the file must contain a key as written by pontoon and have mode 0600".into()
            }
            StoreError::SoftwareTooOld { .. } => {
                "start the newer version of pontoon that ran here before; no data on this node is lost".into()
            }
            StoreError::Version { .. } => "use the version of pontoon that wrote it, or a newer one".into(),
            StoreError::OtherCluster { .. } => "give each cluster its own data_dir".into(),
            StoreError::Stopped(earlier) => earlier.remedy(),
        }
    }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> io::Error {
        match &error {
            StoreError::Io { source, .. } => io::Error::new(source.kind(), error),
            _ => io::Error::other(error),
        }
    }
}
