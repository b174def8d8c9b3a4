//! The Raft log as a write-ahead log of our own: what happens to the log is added at its end, and nothing is ever changed.
//!
//! ```text
//!   log/0000000000000007.wal   begin | entries | vote | entries | truncate | …        a frame a flush (`frame`)
//!   log/0000000000000008.wal   begin | entries, vote | purge | …                      goes on where the one before ended
//! ```
//!
//! - **Append, vote, truncate, purge** are records. One write and one `fdatasync` make a group of them durable, whole or
//!   not at all; the next group is written only after that. So of all frames only the last one can be unfinished.
//! - **At a start** all frames are read, each checksum and the chain of digests verified, and their records followed
//!   (`index`). An unfinished frame at the end of the last segment was never acknowledged, and goes. Damage anywhere else,
//!   a missing entry, or less than the witness knows of is an error: quarantine, and a new node id.
//! - **A purge** removes whole segments from the front once none of their entries is needed. Each begins with all that
//!   held then, so one that is gone is missed only for its entries.
//! - **An error** is final (`writer`). Since the system may call a page clean that it failed to write, the last frame is
//!   written once more at the next start, before anything counts on it.

pub(crate) mod frame;
mod index;
mod open;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::Entry;
use super::disk::DiskFile;
use super::engine::Reader;
use super::error::StoreError;
use super::record::{Record, Sealer};
use index::{Index, Place};

pub(super) use open::open;

const EXTENSION: &str = ".wal";

pub(super) fn is_segment(name: &str) -> bool {
    number_of(name).is_some()
}

fn number_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(EXTENSION).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

fn path_of(folder: &Path, segment: u64) -> PathBuf {
    folder.join(format!("{segment:016x}{EXTENSION}"))
}

/// What the writer keeps up to date and readers look at.
#[derive(Debug)]
struct Shelf {
    /// `data_dir`, for errors.
    dir: PathBuf,
    sealer: Arc<Sealer>,
    content: RwLock<Content>,
}

#[derive(Debug)]
struct Content {
    index: Index,
    segments: BTreeMap<u64, Arc<dyn DiskFile>>,
}

impl Shelf {
    /// Never left half-changed: whoever panics while changing it stops the log.
    fn content(&self) -> RwLockReadGuard<'_, Content> {
        self.content.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self) -> RwLockWriteGuard<'_, Content> {
        self.content.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_one(&self, place: &Place, file: &dyn DiskFile) -> Result<Entry, StoreError> {
        let path = || path_of(&self.dir.join("log"), place.segment);
        let mut octets = vec![0; place.len];
        file.read_at(&mut octets, place.at).map_err(|error| StoreError::io("read", path())(error))?;
        let damaged = |why: String| StoreError::damaged(&self.dir, format!("entry {} {why}", place.id));
        let record = Record::decode(&octets).map_err(|why| damaged(why.into()))?;
        if record.id != place.id {
            return Err(damaged(format!("has become entry {}", record.id)));
        }
        self.sealer.open(&record).map_err(|why| damaged(format!("does not open: {why}")))
    }
}

impl Reader for Shelf {
    fn read(&self, range: Range<u64>) -> Result<Vec<Entry>, StoreError> {
        // A segment that is removed meanwhile can be read as long as it is held.
        let places: Vec<(Place, Arc<dyn DiskFile>)> = {
            let content = self.content();
            let held =
                |place: &Place| content.segments.get(&place.segment).map(|file| (*place, file.clone()));
            content.index.places(range).filter_map(held).collect()
        };
        places.iter().map(|(place, file)| self.read_one(place, &**file)).collect()
    }

    fn octets(&self) -> Result<u64, StoreError> {
        let content = self.content();
        let sizes = content.segments.values().map(|file| file.size());
        sizes.sum::<Result<u64, _>>().map_err(StoreError::io("measure", self.dir.join("log")))
    }
}
