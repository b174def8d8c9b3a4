//! Disk space that the log allocates ahead, so that it continues when another program fills the file system.
//!
//! ```text
//!   log/0000000000000008.wal     the last segment, allocated to its full length
//!   log/0000000000000009.new     spares: empty files with allocated blocks, each renamed when its segment begins
//!   log/000000000000000a.new
//! ```
//!
//! A spare never holds data, and no segment is reused, so recovery and earlier releases ignore the reserve. It is best
//! effort: without a spare, the segment is created as an ordinary file.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::{EXTENSION, number_of, path_of};
use crate::store::disk::Disk;

const SPARE_EXTENSION: &str = "new";

pub struct Reserve {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    /// The number of spares in a complete reserve.
    wanted: u64,
    /// The segments whose spares this process has allocated.
    allocated: BTreeSet<u64>,
}

impl Reserve {
    /// Describes a reserve of `len` bytes. Changes no file.
    pub fn new(disk: Arc<dyn Disk>, folder: PathBuf, len: u64) -> Reserve {
        Reserve { wanted: len / disk.file_len(), disk, folder, allocated: BTreeSet::new() }
    }

    /// Removes the spares that the log has passed or no longer wants, and allocates the rest of the segment `last`.
    /// Returns false if that failed and the log should continue in a spare.
    pub fn resume(&self, last: u64) -> bool {
        let number = |name: &String| number_of(&name.replace(&format!(".{SPARE_EXTENSION}"), EXTENSION));
        let names = self.disk.list(&self.folder).unwrap_or_default();
        let spares: Vec<u64> =
            names.iter().filter(|it| it.ends_with(SPARE_EXTENSION)).filter_map(number).collect();
        for &segment in spares.iter().filter(|it| !(last + 1..=last + self.wanted).contains(it)) {
            // If it stays, it only takes space.
            let _ = self.disk.remove(&self.spare(segment));
        }
        let allocate = || self.disk.open(&path_of(&self.folder, last), false)?.allocate(self.disk.file_len());
        self.wanted == 0 || allocate().is_ok() || !spares.contains(&(last + 1))
    }

    /// Gives the spare of `segment`, if there is one, the segment's name.
    pub fn take(&mut self, segment: u64) {
        self.allocated.remove(&segment);
        if self.wanted > 0 {
            // The caller creates a missing file, and reports a failing disk.
            let _ = self.disk.rename(&self.spare(segment), &path_of(&self.folder, segment));
        }
    }

    /// Allocates the first missing spare after the segment `last`. Returns false if none is missing or there is no room.
    pub fn grow(&mut self, last: u64) -> bool {
        let Some(segment) = (last + 1..=last + self.wanted).find(|it| !self.allocated.contains(it)) else {
            return false;
        };
        let len = self.disk.file_len();
        let allocate = || {
            // Snapshots and the session history need room too, so the reserve takes at most a third of it.
            if self.disk.free_len(&self.folder)? < (2 * (segment - last) + 1) * len {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.disk.open(&self.spare(segment), true)?.allocate(len)
        };
        let allocated =
            allocate().inspect_err(|error| tracing::debug!(%error, "cannot extend the log's reserve"));
        allocated.is_ok() && self.allocated.insert(segment)
    }

    /// The name has the length of a segment's, so that the rename needs no further room in the directory.
    fn spare(&self, segment: u64) -> PathBuf {
        path_of(&self.folder, segment).with_extension(SPARE_EXTENSION)
    }
}
