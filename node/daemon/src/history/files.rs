//! The directory of the history: opening it, its key, and setting it aside after damage.
//!
//! ```text
//!   data_dir/history/          sled's files
//!                    key       the history key, sealed with a key that derives from the node's credentials
//!                    opening   one byte for each attempt to open the store that did not return
//!   data_dir/history.damaged/  the last store that was set aside
//! ```
//!
//! sled 0.34.7 can abort the process on a damaged file, by allocating what a corrupt length demands. `opening` keeps
//! that from repeating at every start.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use crypto::Secret;
use crypto::rng::{OsRng, Rng};
use crypto::sealing::StorageKey;

use super::store::{Store, StoreError, StoreResult};

const DIR: &str = "history";
const DAMAGED: &str = "history.damaged";
const KEY: &str = "key";
const OPENING: &str = "opening";
const KEY_CONTEXT: &[u8] = b"pontoon history key";

/// After this many attempts in a row that ended the process, the store counts as damaged.
const OPENINGS_MAX: u64 = 3;

/// The size of sled's page cache, in bytes.
const CACHE_LEN: u64 = 2 << 20;

/// The history leaves this much of the file system to the Raft log, or a quarter if that is less.
const RESERVE_BYTES: u64 = 512 << 20;

/// Opens or creates the store. `node_keys` are those of `Cluster::derive_keys`.
pub fn open(data_dir: &Path, node_keys: &[Secret]) -> StoreResult<Store> {
    let dir = data_dir.join(DIR);
    let attempts = fs::metadata(dir.join(OPENING)).map_or(0, |file| file.len());
    if attempts >= OPENINGS_MAX {
        return Err(StoreError::Damaged(format!("the process ended {attempts} times while opening it")));
    }
    let is_new = !dir.join(KEY).try_exists()?;
    if is_new && dir.exists() {
        if attempts == 0 {
            return Err(StoreError::Damaged("its key is missing".into()));
        }
        // Its creation was interrupted.
        fs::remove_dir_all(&dir)?;
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    OpenOptions::new().create(true).append(true).open(dir.join(OPENING))?.write_all(b".")?;
    let opened = open_files(&dir, node_keys, is_new);
    if opened.is_ok() || !is_new {
        fs::remove_file(dir.join(OPENING))?;
    }
    opened
}

fn open_files(dir: &Path, node_keys: &[Secret], is_new: bool) -> StoreResult<Store> {
    let node_keys: Vec<StorageKey> =
        node_keys.iter().filter_map(|key| StorageKey::from_bytes(key.as_bytes()).ok()).collect();
    let (key, is_sealed_with_newest) = if is_new {
        (Secret::from(OsRng.vec(StorageKey::LEN)), false)
    } else {
        let sealed = fs::read(dir.join(KEY))?;
        let mut opened = node_keys.iter().map(|key| key.open(KEY_CONTEXT, &sealed)).enumerate();
        let opened = opened.find_map(|(age, key)| Some((key.ok()?, age == 0)));
        opened.ok_or_else(|| StoreError::Damaged("its key cannot be decrypted".into()))?
    };
    // sled fails on a snapshot that a crash left incomplete.
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "generating") {
            fs::remove_file(path)?;
        }
    }
    let db = sled::Config::new().path(dir).flush_every_ms(None).cache_capacity(CACHE_LEN).open()?;
    let store = Store::new(db, &key, is_new)?;
    if let Some(newest) = node_keys.first().filter(|_| !is_sealed_with_newest) {
        File::open(dir.join("db"))?.sync_all()?;
        let sealed = newest.seal(KEY_CONTEXT, key.as_bytes(), &mut OsRng);
        raft::file::replace(&dir.join(KEY), &sealed, raft::file::SECRET)?;
    }
    Ok(store)
}

/// Renames the store, and deletes the one that was set aside before.
pub fn set_aside(data_dir: &Path) -> io::Result<()> {
    if data_dir.join(DIR).symlink_metadata().is_err() {
        return Ok(());
    }
    remove_path(&data_dir.join(DAMAGED))?;
    fs::rename(data_dir.join(DIR), data_dir.join(DAMAGED))
}

/// Returns the path of the store that was set aside, if there is one.
pub fn damaged(data_dir: &Path) -> Option<PathBuf> {
    Some(data_dir.join(DAMAGED)).filter(|path| path.exists())
}

/// Deletes the history, after this node has left its cluster.
pub fn remove(data_dir: &Path) {
    for path in [DIR, DAMAGED].map(|name| data_dir.join(name)) {
        if let Err(error) = remove_path(&path) {
            tracing::warn!(%error, dir = %path.display(), "cannot remove the session history");
        }
    }
}

/// Fails if the file system has less free space than the reserve.
pub fn check_space(data_dir: &Path) -> Result<(), String> {
    // A failing disk is reported by the next write.
    let Ok(stats) = rustix::fs::statvfs(data_dir) else { return Ok(()) };
    let [free, total] = [stats.f_bavail, stats.f_blocks].map(|blocks| blocks.saturating_mul(stats.f_frsize));
    let reserve = RESERVE_BYTES.min(total / 4);
    if free < reserve {
        return Err(format!("less than {} MiB are free in {}", reserve >> 20, data_dir.display()));
    }
    Ok(())
}

fn remove_path(path: &Path) -> io::Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
