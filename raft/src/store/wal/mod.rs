//! The Raft log as an append-only write-ahead log: every change is a new record, and written data is never modified.
//!
//! ```text
//!   log/0000000000000007.wal   begin | entries | vote | entries | truncate | …        one frame per flush (`frame`)
//!   log/0000000000000008.wal   begin | entries, vote | purge | …                      continues the previous segment
//! ```
//!
//! - **Append, vote, truncate and purge** are records. One write and one `fdatasync` make a group of records durable
//!   atomically. The next group is written only afterwards, so only the last frame can be incomplete.
//! - **At startup**, all frames are read, their checksums and digest chain are verified, and their records are replayed
//!   (`index`). An incomplete frame at the end of the last segment was never acknowledged and is discarded. Damage
//!   elsewhere, or in a frame that the high-water mark covers, leads to quarantine and a new node id.
//! - **A purge** removes whole segments from the front once none of their entries is needed. Each segment starts with
//!   the log's metadata, so older segments are needed only for their entries.
//! - **A full disk** does not stop the log while its `reserve` lasts.
//! - **An error** is final (`store::writer`). The kernel may mark a page clean after a failed write, so the next start
//!   rewrites the last frame before relying on it.

pub(crate) mod frame;
mod index;
mod open;
mod reserve;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::Entry;
use super::disk::DiskFile;
use super::engine::EngineReader;
use super::error::StoreError;
use super::record::{Record, Sealer};
use index::{Index, Location};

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

/// The state that the writer updates and readers consult.
#[derive(Debug)]
struct WalState {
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

impl WalState {
    /// A panic during a change stops the log, so partial state is never used.
    fn content(&self) -> RwLockReadGuard<'_, Content> {
        self.content.read()
    }

    fn content_mut(&self) -> RwLockWriteGuard<'_, Content> {
        self.content.write()
    }

    fn read_one(&self, location: &Location, file: &dyn DiskFile) -> Result<Entry, StoreError> {
        let path = || path_of(&self.dir.join("log"), location.segment);
        let mut bytes = vec![0; location.len];
        file.read_at(&mut bytes, location.at).map_err(|error| StoreError::io("read", path())(error))?;
        let damaged = |why: String| StoreError::damaged(&self.dir, format!("entry {} {why}", location.id));
        let record = Record::decode(&bytes).map_err(|why| damaged(why.into()))?;
        if record.id != location.id {
            return Err(damaged(format!("was replaced by entry {}", record.id)));
        }
        self.sealer.open(&record).map_err(|why| damaged(format!("is unreadable: {why}")))
    }
}

impl EngineReader for WalState {
    fn read(&self, range: Range<u64>) -> Result<Vec<Entry>, StoreError> {
        // A segment that is removed concurrently stays readable through its open handle.
        let locations: Vec<(Location, Arc<dyn DiskFile>)> = {
            let content = self.content();
            let held = |location: &Location| {
                content.segments.get(&location.segment).map(|file| (*location, file.clone()))
            };
            content.index.locations(range).filter_map(held).collect()
        };
        locations.iter().map(|(location, file)| self.read_one(location, &**file)).collect()
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        let content = self.content();
        let sizes = content.segments.values().map(|file| file.size());
        sizes.sum::<Result<u64, _>>().map_err(StoreError::io("measure", self.dir.join("log")))
    }
}
