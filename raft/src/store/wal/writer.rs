//! The writer of the write-ahead log: writes one frame per flush, starts a new segment when one is full, and deletes
//! obsolete segments.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use ipsec::mutants::Mutant;

use super::frame::{Builder, Change, Digest, SECTOR, SegmentHeader};
use super::reserve::Reserve;
use super::{WalState, path_of};
use crate::metrics::Timings;
use crate::store::disk::{Disk, DiskFile};
use crate::store::engine::{EngineWriter, HardState};
use crate::store::error::StoreError;
use crate::store::record::RECORD_LEN_MAX;
use crate::store::{Entry, LogId};

/// An upper bound of what sealing and framing add to the weight of an entry, in bytes.
const RECORD_OVERHEAD_MAX: usize = 64;

/// The end of the log.
#[derive(Debug)]
pub struct End {
    pub segment: u64,
    /// The offset after the last frame.
    pub at: u64,
    pub digest: Digest,
    /// Whether the file ends exactly at `at`.
    pub is_clean: bool,
    /// Whether data follows that is neither a frame nor the start of one.
    pub has_invalid_tail: bool,
    /// The last frame and its offset.
    pub last_frame: Vec<u8>,
    pub last_at: u64,
}

pub struct WalWriter {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    wal: Arc<WalState>,
    timings: Arc<Timings>,
    end: End,
    reserve: Reserve,
    has_new_segment: bool,
}

impl WalWriter {
    pub fn new(
        disk: Arc<dyn Disk>,
        wal: Arc<WalState>,
        timings: Arc<Timings>,
        end: End,
        reserve_len: u64,
    ) -> WalWriter {
        let folder = wal.dir.join("log");
        let reserve = Reserve::new(disk.clone(), folder.clone(), reserve_len);
        WalWriter { disk, folder, wal, timings, end, reserve, has_new_segment: false }
    }

    /// Starts the frame for `len` bytes of entries, in a new segment if they may exceed the allocated length of the last.
    fn frame(&mut self, len: usize) -> Result<Builder, StoreError> {
        if self.end.at + (len + SECTOR) as u64 > self.disk.file_len() && self.end.at > SECTOR as u64 {
            self.next_segment()?;
        }
        Ok(Builder::new(&self.end.digest))
    }

    fn next_segment(&mut self) -> Result<(), StoreError> {
        let header = {
            let index = &self.wal.content().index;
            let sealer = &self.wal.sealer;
            let (cluster, node) = (sealer.cluster, sealer.node);
            let segment = self.end.segment + 1;
            SegmentHeader { cluster, node, segment, bounds: index.bounds, first: index.first }
        };
        self.reserve.take(header.segment);
        let (file, end) = create_segment(&*self.disk, &self.folder, &header, &self.end.digest)?;
        self.wal.content_mut().segments.insert(header.segment, file);
        (self.end, self.has_new_segment) = (end, true);
        Ok(())
    }

    /// Writes the frame to stable storage and makes its records visible to readers.
    fn commit(&mut self, frame: Builder) -> Result<(), StoreError> {
        if frame.is_empty() {
            return Ok(());
        }
        let (bytes, records, digest) = frame.finish();
        let file = self.file()?;
        let path = || path_of(&self.folder, self.end.segment);
        let started = Instant::now();
        file.write_at(&bytes, self.end.at).map_err(|error| StoreError::io("write", path())(error))?;
        if !Mutant::EarlyFlush.is_injected() {
            file.sync().map_err(|error| StoreError::io("sync", path())(error))?;
        }
        self.timings.fsync.record(started.elapsed());
        let applied = self.wal.content_mut().index.apply(&bytes[records], self.end.segment, self.end.at);
        applied.map_err(|why| self.failed(format!("the frame just written {why}")))?;
        self.end.at += bytes.len() as u64;
        self.end.digest = digest;
        Ok(())
    }

    fn file(&self) -> Result<Arc<dyn DiskFile>, StoreError> {
        let held = self.wal.content().segments.get(&self.end.segment).cloned();
        held.ok_or_else(|| self.failed("the last segment is not open".into()))
    }

    /// Removes obsolete segments from the front. It is harmless if any of them reappear after a power loss.
    fn remove_unneeded(&mut self) -> Result<(), StoreError> {
        let unneeded: Vec<u64> = {
            let content = self.wal.content();
            let needed = content.index.oldest_segment().unwrap_or(self.end.segment);
            content.segments.range(..needed).map(|(number, _)| *number).collect()
        };
        for number in unneeded {
            let path = path_of(&self.folder, number);
            self.disk.remove(&path).map_err(StoreError::io("remove", path))?;
            self.wal.content_mut().segments.remove(&number);
        }
        Ok(())
    }

    /// Checks that the entry at the index of `id`, if there is one, has that id.
    fn check(&self, id: LogId) -> Result<(), StoreError> {
        match self.wal.content().index.conflicting_id(id) {
            None => Ok(()),
            Some(found) => Err(self.failed(format!("expected entry {id}, found entry {found}"))),
        }
    }

    fn failed(&self, why: String) -> StoreError {
        StoreError::Engine { doing: "write the log", why }
    }
}

impl EngineWriter for WalWriter {
    fn finish_recovery(&mut self) -> Result<(), StoreError> {
        let file = self.file()?;
        let written = file
            .write_at(&self.end.last_frame, self.end.last_at)
            .and_then(|()| if self.end.is_clean { Ok(()) } else { file.set_size(self.end.at) })
            .and_then(|()| file.sync());
        written.map_err(|error| StoreError::io("write", path_of(&self.folder, self.end.segment))(error))?;
        self.end.last_frame = Vec::new();
        self.disk.sync_dir(&self.folder).map_err(StoreError::io("sync the directory", &self.folder))?;
        if !self.reserve.resume(self.end.segment) {
            self.next_segment()?;
        }
        self.remove_unneeded()
    }

    fn maintain(&mut self) -> Result<bool, StoreError> {
        Ok(self.reserve.grow(self.end.segment))
    }

    fn take_maintenance_due(&mut self) -> bool {
        std::mem::take(&mut self.has_new_segment)
    }

    /// Writes one frame if the entries fit. Otherwise the vote is in the first frame and the committed id in the last.
    fn write(&mut self, entries: &[&Entry], hard_state: HardState) -> Result<(), StoreError> {
        let known = self.wal.content().index.bounds;
        let len = entries.iter().map(|entry| entry.weight() + RECORD_OVERHEAD_MAX).sum();
        let mut frame = self.frame(len)?;
        if let Some(vote) =
            hard_state.vote.filter(|_| hard_state.vote != known.vote && !Mutant::LostVote.is_injected())
        {
            frame.change(&Change::Vote(vote));
        }
        for entry in entries {
            let record = self.wal.sealer.seal(entry).map_err(|length| {
                self.failed(format!("an entry of {length} bytes exceeds the limit of {RECORD_LEN_MAX}"))
            })?;
            if !frame.has_room(&record) {
                self.commit(frame)?;
                frame = self.frame(len)?;
            }
            frame.entry(&record);
        }
        if hard_state.committed != known.committed {
            frame.change(&Change::Committed(hard_state.committed));
        }
        self.commit(frame)
    }

    fn truncate(&mut self, after: Option<LogId>) -> Result<(), StoreError> {
        after.map_or(Ok(()), |id| self.check(id))?;
        let mut frame = self.frame(0)?;
        frame.change(&Change::Truncate(after));
        self.commit(frame)
    }

    fn purge(&mut self, upto: LogId) -> Result<(), StoreError> {
        self.check(upto)?;
        let mut frame = self.frame(0)?;
        frame.change(&Change::Purge(upto));
        self.commit(frame)?;
        self.remove_unneeded()
    }
}

/// Durably creates a segment that holds only its header, overwriting any file left by an earlier attempt.
pub fn create_segment(
    disk: &dyn Disk,
    folder: &Path,
    header: &SegmentHeader,
    before: &Digest,
) -> Result<(Arc<dyn DiskFile>, End), StoreError> {
    let mut frame = Builder::new(before);
    frame.change(&Change::Begin(header.clone()));
    let (bytes, _, digest) = frame.finish();
    let path = path_of(folder, header.segment);
    let write = || {
        let file = disk.open(&path, true)?;
        // Truncation would also free the blocks of an empty spare.
        if file.size()? > 0 {
            file.set_size(0)?;
        }
        file.write_at(&bytes, 0)?;
        file.sync()?;
        disk.sync_dir(folder)?;
        Ok(file)
    };
    let file = write().map_err(StoreError::io("create", &path))?;
    let at = bytes.len() as u64;
    let end = End {
        segment: header.segment,
        at,
        digest,
        is_clean: true,
        has_invalid_tail: false,
        last_frame: bytes,
        last_at: 0,
    };
    Ok((file.into(), end))
}
