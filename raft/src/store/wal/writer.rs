//! Writing the write-ahead log: a frame for each flush, a new segment when one is full, and none that is not needed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use ipsec::mutants::Mutant;

use super::frame::{Begin, Builder, Change, Digest};
use super::{Shelf, path_of};
use crate::metrics::Timings;
use crate::store::disk::{Disk, DiskFile};
use crate::store::engine::{Keeper, Marks};
use crate::store::error::StoreError;
use crate::store::record::RECORD_LEN_MAX;
use crate::store::{Entry, LogId};

/// Where the log ends.
#[derive(Debug)]
pub struct End {
    pub segment: u64,
    /// Behind the last frame.
    pub at: u64,
    pub digest: Digest,
    /// Nothing lies behind it.
    pub is_clean: bool,
    /// The last frame, and where it begins.
    pub last_frame: Vec<u8>,
    pub last_at: u64,
}

pub struct WalKeeper {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    shelf: Arc<Shelf>,
    timings: Arc<Timings>,
    end: End,
}

impl WalKeeper {
    pub fn new(disk: Arc<dyn Disk>, shelf: Arc<Shelf>, timings: Arc<Timings>, end: End) -> WalKeeper {
        WalKeeper { disk, folder: shelf.dir.join("log"), shelf, timings, end }
    }

    /// A frame to go behind the last one, in a new segment when the last one is full.
    fn frame(&mut self) -> Result<Builder, StoreError> {
        if self.end.at >= self.disk.file_len() {
            let begin = {
                let index = &self.shelf.content().index;
                let sealer = &self.shelf.sealer;
                let (cluster, node) = (sealer.cluster, sealer.node);
                let segment = self.end.segment + 1;
                Begin { cluster, node, segment, bounds: index.bounds, first: index.first }
            };
            let (file, end) = begin_segment(&*self.disk, &self.folder, &begin, &self.end.digest)?;
            self.shelf.change().segments.insert(begin.segment, file);
            self.end = end;
        }
        Ok(Builder::new(&self.end.digest))
    }

    /// The frame is on stable storage when this returns, and readers see what it says.
    fn commit(&mut self, frame: Builder) -> Result<(), StoreError> {
        if frame.is_empty() {
            return Ok(());
        }
        let (octets, records, digest) = frame.finish();
        let file = self.file()?;
        let path = || path_of(&self.folder, self.end.segment);
        let begun = Instant::now();
        file.write_at(&octets, self.end.at).map_err(|error| StoreError::io("write", path())(error))?;
        if !Mutant::EarlyFlush.lives() {
            file.sync().map_err(|error| StoreError::io("sync", path())(error))?;
        }
        self.timings.fsync.record(begun.elapsed());
        let followed = self.shelf.change().index.follow(&octets[records], self.end.segment, self.end.at);
        followed.map_err(|why| self.failed(format!("the frame just written {why}")))?;
        self.end.at += octets.len() as u64;
        self.end.digest = digest;
        Ok(())
    }

    fn file(&self) -> Result<Arc<dyn DiskFile>, StoreError> {
        let held = self.shelf.content().segments.get(&self.end.segment).cloned();
        held.ok_or_else(|| self.failed("its last segment is not open".into()))
    }

    /// Removes segments from the front. It is no matter which of them come back after a loss of power.
    fn remove_unneeded(&mut self) -> Result<(), StoreError> {
        let unneeded: Vec<u64> = {
            let content = self.shelf.content();
            let needed = content.index.oldest_segment().unwrap_or(self.end.segment);
            content.segments.range(..needed).map(|(number, _)| *number).collect()
        };
        for number in unneeded {
            let path = path_of(&self.folder, number);
            self.disk.remove(&path).map_err(StoreError::io("remove", path))?;
            self.shelf.change().segments.remove(&number);
        }
        Ok(())
    }

    /// What is removed must be known by the same id, where the log has it.
    fn check(&self, id: LogId) -> Result<(), StoreError> {
        match self.shelf.content().index.other_than(id) {
            None => Ok(()),
            Some(found) => Err(self.failed(format!("entry {id} was asked for, and entry {found} is there"))),
        }
    }

    fn failed(&self, why: String) -> StoreError {
        StoreError::Engine { doing: "write the log", why }
    }
}

impl Keeper for WalKeeper {
    fn settle(&mut self) -> Result<(), StoreError> {
        let file = self.file()?;
        let written = file
            .write_at(&self.end.last_frame, self.end.last_at)
            .and_then(|()| if self.end.is_clean { Ok(()) } else { file.set_size(self.end.at) })
            .and_then(|()| file.sync());
        written.map_err(|error| StoreError::io("write", path_of(&self.folder, self.end.segment))(error))?;
        self.end.last_frame = Vec::new();
        self.disk.sync_dir(&self.folder).map_err(StoreError::io("sync the directory", &self.folder))?;
        self.remove_unneeded()
    }

    /// One frame, unless the entries are too many for one. Then the vote is in the first and what is committed in the last.
    fn write(&mut self, entries: &[&Entry], marks: Marks) -> Result<(), StoreError> {
        let known = self.shelf.content().index.bounds;
        let mut frame = self.frame()?;
        if let Some(vote) = marks.vote.filter(|_| marks.vote != known.vote && !Mutant::LostVote.lives()) {
            frame.change(&Change::Vote(vote));
        }
        for entry in entries {
            let record = self.shelf.sealer.seal(entry).map_err(|length| {
                self.failed(format!("an entry of {length} octets is longer than {RECORD_LEN_MAX}"))
            })?;
            if !frame.has_room(&record) {
                self.commit(frame)?;
                frame = self.frame()?;
            }
            frame.entry(&record);
        }
        if marks.committed != known.committed {
            frame.change(&Change::Committed(marks.committed));
        }
        self.commit(frame)
    }

    fn truncate(&mut self, after: Option<LogId>) -> Result<(), StoreError> {
        after.map_or(Ok(()), |id| self.check(id))?;
        let mut frame = self.frame()?;
        frame.change(&Change::Truncate(after));
        self.commit(frame)
    }

    fn purge(&mut self, upto: LogId) -> Result<(), StoreError> {
        self.check(upto)?;
        let mut frame = self.frame()?;
        frame.change(&Change::Purge(upto));
        self.commit(frame)?;
        self.remove_unneeded()
    }
}

/// Makes a segment of which only the begin is written. It is durable, and so is its name. What an earlier try has left under
/// that name goes.
pub fn begin_segment(
    disk: &dyn Disk,
    folder: &Path,
    begin: &Begin,
    before: &Digest,
) -> Result<(Arc<dyn DiskFile>, End), StoreError> {
    let mut frame = Builder::new(before);
    frame.change(&Change::Begin(begin.clone()));
    let (octets, _, digest) = frame.finish();
    let path = path_of(folder, begin.segment);
    let write = || {
        let file = disk.open(&path, true)?;
        file.set_size(0)?;
        file.write_at(&octets, 0)?;
        file.sync()?;
        disk.sync_dir(folder)?;
        Ok(file)
    };
    let file = write().map_err(StoreError::io("begin", &path))?;
    let at = octets.len() as u64;
    let end = End { segment: begin.segment, at, digest, is_clean: true, last_frame: octets, last_at: 0 };
    Ok((file.into(), end))
}
