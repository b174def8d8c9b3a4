//! The file of the high-water mark: the last entry and the vote that this node has acknowledged since the kernel booted.
//!
//! The file is outside the data directory, so a restore does not roll it back. It is never synced: its name includes
//! the boot ID, and within one boot the page cache is exact.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::store::StoreError;
use crate::store::disk::RealDisk;
use crate::store::high_water::{HighWaterFile, HighWaterMark};
use crate::store::identity::Identity;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

#[derive(Debug)]
pub(super) struct MarkFile {
    /// `None` if this node cannot keep a mark.
    path: Option<PathBuf>,
    file: Option<HighWaterFile>,
}

impl MarkFile {
    /// Opens this node's mark file in `dir`, and returns the mark if it can be trusted.
    pub fn open(dir: &Path, identity: &Identity) -> (MarkFile, Option<HighWaterMark>) {
        let path = locate(dir, identity).inspect_err(|error| warn(dir, error)).ok();
        let file = path.as_deref().filter(|path| is_original(path));
        let file = file.and_then(|path| HighWaterFile::open(&RealDisk, path, false, dir).ok());
        let mark = file.as_ref().map(HighWaterFile::mark);
        (MarkFile { path, file }, mark)
    }

    /// Writes the mark. If that fails, removes the file, because an outdated mark would pass a restored log as intact.
    /// Returns an error only if the removal fails too.
    pub fn write(&mut self, mark: HighWaterMark) -> Result<(), StoreError> {
        let Some(path) = self.path.clone() else { return Ok(()) };
        let written = match &mut self.file {
            Some(file) => file.write(mark),
            None => self.remove().and_then(|()| {
                self.file.insert(HighWaterFile::open(&RealDisk, &path, true, &path)?).write(mark)
            }),
        };
        written.or_else(|error| {
            warn(&path, &error);
            self.remove()?;
            self.path = None;
            Ok(())
        })
    }

    pub fn remove(&mut self) -> Result<(), StoreError> {
        self.file = None;
        let Some(path) = self.path.as_deref().filter(|path| path.exists()) else { return Ok(()) };
        fs::remove_file(path).map_err(StoreError::io("remove", path))
    }
}

/// Returns the path for this boot, and removes the marks of earlier boots.
fn locate(dir: &Path, identity: &Identity) -> io::Result<PathBuf> {
    let prefix = format!("high-water-{}-{}-", identity.cluster, identity.node.0);
    let name = format!("{prefix}{}", fs::read_to_string(BOOT_ID)?.trim());
    fs::create_dir_all(dir)?;
    for entry in fs::read_dir(dir)? {
        let found = entry?.file_name();
        if found.to_string_lossy().starts_with(&prefix) && found != name.as_str() {
            fs::remove_file(dir.join(found))?;
        }
    }
    Ok(dir.join(name))
}

/// Returns whether the last change to the file was a write. tar, `cp -a` and rsync set the modification time
/// afterwards, which reveals a mark that was restored together with the data directory.
fn is_original(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|it| (it.mtime(), it.mtime_nsec()) == (it.ctime(), it.ctime_nsec()))
}

fn warn(path: &Path, error: &dyn std::error::Error) {
    tracing::warn!(
        path = %path.display(),
        %error,
        "cannot keep the high-water mark; the next start of this node will count as a reboot"
    );
}
