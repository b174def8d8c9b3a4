//! The high-water mark: an independent record of how far the log was acknowledged.
//!
//! A log treats a damaged last record as a crash, and opens with fewer entries. To tell the two apart, the last log id and
//! the vote are also written to a separate file, after each flush and before anything is acknowledged:
//!
//! ```text
//!   flush of the log ──> high-water mark (pwrite) ──> acknowledge
//! ```
//!
//! The file is normally not synced. It is exact after a process crash; after a power loss it may be a few seconds old,
//! which is still a lower bound. Before a deliberate truncation, the mark is lowered *and* synced. Two slots are
//! written alternately, so a torn write leaves the other intact.

use std::io;
use std::path::{Path, PathBuf};

use super::disk::{Disk, DiskFile};
use super::error::StoreError;
use super::{LogId, Vote};

const MAGIC: &[u8; 8] = b"pontoonW";
const VERSION: u32 = 1;
/// magic 8, version 4, checksum 4, number 8, last 1 + 24, vote 1 + 17
const SLOT_LEN: usize = 67;
/// The distance between the slots, so that they never share a sector.
const SLOT_STRIDE: u64 = 4096;

/// The last acknowledged entry and vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HighWaterMark {
    pub last: Option<LogId>,
    pub vote: Option<Vote>,
}

#[derive(Debug)]
pub struct HighWaterFile {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    number: u64,
    mark: HighWaterMark,
}

impl HighWaterFile {
    /// Opens the file. If it does not exist and `may_create` is set, creates it with an empty mark.
    pub fn open(
        disk: &dyn Disk,
        path: &Path,
        may_create: bool,
        dir: &Path,
    ) -> Result<HighWaterFile, StoreError> {
        let file = disk.open(path, may_create).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                StoreError::damaged(dir, "the high-water mark file of the log is missing")
            }
            _ => StoreError::io("open", path)(error),
        })?;
        let mut high_water =
            HighWaterFile { file, path: path.to_owned(), number: 0, mark: HighWaterMark::default() };
        let slots = [high_water.read(0)?, high_water.read(1)?];
        match slots.into_iter().flatten().max_by_key(|(number, _)| *number) {
            Some((number, mark)) => {
                high_water.number = number;
                high_water.mark = mark;
            }
            None if !may_create => {
                return Err(StoreError::damaged(dir, "the high-water mark file of the log is unreadable"));
            }
            None => high_water.reset(HighWaterMark::default())?,
        }
        Ok(high_water)
    }

    pub fn mark(&self) -> HighWaterMark {
        self.mark
    }

    pub fn write(&mut self, mark: HighWaterMark) -> Result<(), StoreError> {
        if mark == self.mark && self.number > 0 { Ok(()) } else { self.put(mark) }
    }

    /// Durably sets the mark, even to a lower value. Writes both slots, so that a later torn write cannot expose an
    /// older mark.
    pub fn reset(&mut self, mark: HighWaterMark) -> Result<(), StoreError> {
        self.put(mark)?;
        self.put(mark)?;
        self.file.sync().map_err(StoreError::io("sync", &self.path))
    }

    fn put(&mut self, mark: HighWaterMark) -> Result<(), StoreError> {
        let number = self.number + 1;
        self.file
            .write_at(&encode(number, mark), (number % 2) * SLOT_STRIDE)
            .map_err(StoreError::io("write", &self.path))?;
        self.number = number;
        self.mark = mark;
        Ok(())
    }

    fn read(&self, slot: u64) -> Result<Option<(u64, HighWaterMark)>, StoreError> {
        let mut bytes = [0; SLOT_LEN];
        match self.file.read_at(&mut bytes, slot * SLOT_STRIDE) {
            Ok(()) => decode(&bytes, &self.path),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(StoreError::io("read", &self.path)(error)),
        }
    }
}

fn encode(number: u64, mark: HighWaterMark) -> [u8; SLOT_LEN] {
    let mut bytes = Vec::with_capacity(SLOT_LEN);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&VERSION.to_be_bytes());
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&number.to_be_bytes());
    let last = mark.last.unwrap_or_default();
    bytes.push(u8::from(mark.last.is_some()));
    for value in [last.term, last.node, last.index] {
        bytes.extend_from_slice(&value.to_be_bytes());
    }
    let vote = mark.vote.unwrap_or_default();
    bytes.push(u8::from(mark.vote.is_some()));
    for value in [vote.term, vote.node] {
        bytes.extend_from_slice(&value.to_be_bytes());
    }
    bytes.push(u8::from(vote.committed));
    let checksum = crc32c::crc32c(&bytes[16..]);
    bytes[12..16].copy_from_slice(&checksum.to_be_bytes());
    bytes.try_into().expect("the fields add up to SLOT_LEN")
}

/// Decodes a slot. Returns `None` if it was never written or is torn.
fn decode(bytes: &[u8; SLOT_LEN], path: &Path) -> Result<Option<(u64, HighWaterMark)>, StoreError> {
    let number_at = |at: usize| u64::from_be_bytes(std::array::from_fn(|octet| bytes[at + octet]));
    let short_at = |at: usize| u32::from_be_bytes(std::array::from_fn(|octet| bytes[at + octet]));
    if &bytes[..8] != MAGIC || crc32c::crc32c(&bytes[16..]) != short_at(12) {
        return Ok(None);
    }
    if short_at(8) != VERSION {
        return Err(StoreError::Version { path: path.to_owned(), found: short_at(8), known: VERSION });
    }
    let last =
        (bytes[24] == 1).then(|| LogId { term: number_at(25), node: number_at(33), index: number_at(41) });
    let vote = (bytes[49] == 1).then(|| Vote {
        term: number_at(50),
        node: number_at(58),
        committed: bytes[66] == 1,
    });
    Ok(Some((number_at(16), HighWaterMark { last, vote })))
}

#[cfg(test)]
mod tests {
    use super::super::disk::RealDisk;
    use super::*;

    fn open(path: &Path, may_create: bool) -> Result<HighWaterFile, StoreError> {
        HighWaterFile::open(&RealDisk, path, may_create, path.parent().unwrap())
    }

    fn mark_at(index: u64) -> HighWaterMark {
        HighWaterMark {
            last: Some(LogId { term: 3, node: 2, index }),
            vote: Some(Vote { term: 4, node: 1, committed: true }),
        }
    }

    #[test]
    fn latest_mark_is_read_and_torn_write_falls_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("witness");
        let mut high_water = open(&path, true).unwrap();
        assert_eq!(high_water.mark(), HighWaterMark::default());
        for index in 1..=5 {
            high_water.write(mark_at(index)).unwrap();
        }
        let number = high_water.number;
        assert_eq!(open(&path, false).unwrap().mark(), mark_at(5));
        high_water.file.write_at(b"torn", (number % 2) * SLOT_STRIDE + 30).unwrap();
        assert_eq!(open(&path, false).unwrap().mark(), mark_at(4));
        high_water.file.write_at(b"torn", ((number + 1) % 2) * SLOT_STRIDE + 30).unwrap();
        assert!(open(&path, false).unwrap_err().is_damage());
    }

    #[test]
    fn missing_file_is_damage() {
        let dir = tempfile::tempdir().unwrap();
        assert!(open(&dir.path().join("witness"), false).unwrap_err().is_damage());
    }
}
