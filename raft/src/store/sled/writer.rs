//! The reader and writer of the sled engine.
//!
//! Purged entries are deleted in small steps while the writer is idle, because a batch of 50,000 deletions would delay
//! commits.

use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use prost::Message;
use sled::Batch;

use super::open::{VerifiedLog, engine_error};
use super::pieces::{
    Assembler, COMMITTED, Digest, ENTRIES_END, End, GENESIS, Linked, PURGED, TAIL, VOTE, encode, entry_key,
    frame,
};
use crate::metrics::Timings;
use crate::store::engine::{EngineReader, EngineWriter, HardState};
use crate::store::error::StoreError;
use crate::store::record::{RECORD_LEN_MAX, Sealer};
use crate::store::{Entry, LogId};

/// The number of purged keys deleted in one step.
const GARBAGE_STEP: usize = 256;

/// The state that the reader and the writer share.
#[derive(Clone, Debug)]
pub struct SledLog {
    pub db: sled::Db,
    pub dir: PathBuf,
    pub sealer: Arc<Sealer>,
}

#[derive(Debug)]
pub struct SledReader(pub SledLog);

pub struct SledWriter {
    log: SledLog,
    /// A descriptor of sled's file. An fsync on any descriptor flushes the file's dirty pages and size.
    sync: File,
    timings: Arc<Timings>,
    purged: Option<End>,
    last: Option<End>,
    hard_state: HardState,
}

impl EngineReader for SledReader {
    fn read(&self, range: Range<u64>) -> Result<Vec<Entry>, StoreError> {
        let SledLog { db, dir, sealer } = &self.0;
        let damaged = |why: String| StoreError::damaged(dir, why);
        let mut entries = Vec::with_capacity((range.end - range.start) as usize);
        let mut assembler = Assembler::default();
        for pair in db.range(entry_key(range.start)..entry_key(range.end)) {
            let (key, value) = pair.map_err(|error| engine_error(dir, "read the log", error))?;
            if let Some(Linked { record, .. }) = assembler.add(&key, &value).map_err(damaged)? {
                let index = record.id.index;
                entries.push(sealer.open(&record).map_err(|why| damaged(format!("entry {index}: {why}")))?);
            }
        }
        assembler.finish().map_err(damaged)?;
        Ok(entries)
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        let size = self.0.db.size_on_disk();
        size.map_err(|error| StoreError::Engine { doing: "measure the log", why: error.to_string() })
    }
}

impl SledWriter {
    pub fn new(log: SledLog, sync: File, timings: Arc<Timings>, found: &VerifiedLog) -> SledWriter {
        let hard_state = HardState { vote: found.bounds.vote, committed: found.bounds.committed };
        SledWriter { log, sync, timings, purged: found.purged, last: found.last, hard_state }
    }

    /// Writes `batch` to stable storage.
    fn commit(&mut self, batch: Batch) -> Result<(), StoreError> {
        let SledLog { db, dir, .. } = &self.log;
        let failed = |error| engine_error(dir, "write the log", error);
        db.apply_batch(batch).map_err(failed)?;
        let started = Instant::now();
        db.flush().map_err(failed)?;
        self.sync.sync_data().map_err(StoreError::io("sync", dir.join("log").join(super::FILE)))?;
        self.timings.fsync.record(started.elapsed());
        Ok(())
    }

    fn end_at(&self, id: LogId) -> Result<End, StoreError> {
        if let Some(end) = [self.last, self.purged].into_iter().flatten().find(|end| end.id == id) {
            return Ok(end);
        }
        match (self.record_at(id.index)?, self.record_at(id.index + 1)?) {
            (Some(found), _) if found.record.id == id => Ok(End { id, digest: found.digest }),
            // The log starts directly after `id`.
            (None, Some(next)) => Ok(End { id, digest: next.before }),
            (found, _) => {
                let found = found.map_or("nothing".into(), |found| format!("entry {}", found.record.id));
                let what = format!("expected entry {id}, found {found}");
                Err(StoreError::damaged(&self.log.dir, what))
            }
        }
    }

    fn record_at(&self, index: u64) -> Result<Option<Linked>, StoreError> {
        let SledLog { db, dir, .. } = &self.log;
        let mut assembler = Assembler::default();
        for pair in db.range(entry_key(index)..entry_key(index + 1)) {
            let (key, value) = pair.map_err(|error| engine_error(dir, "read the log", error))?;
            let complete = assembler.add(&key, &value).map_err(|why| StoreError::damaged(dir, why))?;
            if complete.is_some() {
                return Ok(complete);
            }
        }
        Ok(None)
    }
}

impl EngineWriter for SledWriter {
    /// Does nothing: sled recovers when it is opened.
    fn finish_recovery(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn write(&mut self, entries: &[&Entry], hard_state: HardState) -> Result<(), StoreError> {
        let mut batch = Batch::default();
        let mut last = self.last;
        for entry in entries {
            let before: Digest = last.map_or(GENESIS, |last| last.digest);
            let put = |key: [u8; 11], value| batch.insert(&key, value);
            let digest = encode(&self.log.sealer, &before, entry, put).map_err(|length| {
                let why = format!("an entry of {length} bytes exceeds the limit of {RECORD_LEN_MAX}");
                StoreError::Engine { doing: "write the log", why }
            })?;
            last = Some(End { id: entry.id, digest });
        }
        if let Some(last) = last.filter(|_| last != self.last) {
            batch.insert(TAIL, last.encode());
        }
        if let Some(vote) = hard_state.vote.filter(|_| hard_state.vote != self.hard_state.vote) {
            batch.insert(VOTE, frame(b'V', &[&vote.encode_to_vec()]));
        }
        if let Some(id) = hard_state.committed.filter(|_| hard_state.committed != self.hard_state.committed) {
            batch.insert(COMMITTED, frame(b'C', &[&id.encode_to_vec()]));
        }
        self.commit(batch)?;
        self.last = last;
        self.hard_state = hard_state;
        Ok(())
    }

    /// Deletes from the tail backwards.
    fn truncate(&mut self, after: Option<LogId>) -> Result<(), StoreError> {
        let end = after.map(|id| self.end_at(id)).transpose()?;
        let mut batch = Batch::default();
        let first = after.map_or(0, |id| id.index + 1);
        for key in self.log.db.range(entry_key(first)..ENTRIES_END).keys().rev() {
            batch.remove(key.map_err(|error| engine_error(&self.log.dir, "truncate the log", error))?);
        }
        match end {
            Some(end) => batch.insert(TAIL, end.encode()),
            None => batch.remove(TAIL),
        }
        self.commit(batch)?;
        self.last = end;
        Ok(())
    }

    /// Writes the purge marker. Entries up to it are ignored from now on and deleted later.
    fn purge(&mut self, upto: LogId) -> Result<(), StoreError> {
        let beyond = self.last.is_none_or(|last| last.id.index < upto.index);
        let end = if beyond { End::from_snapshot(upto) } else { self.end_at(upto)? };
        let mut batch = Batch::default();
        batch.insert(PURGED, end.encode());
        if beyond {
            batch.insert(TAIL, end.encode());
        }
        self.commit(batch)?;
        self.purged = Some(end);
        if beyond {
            self.last = Some(end);
        }
        Ok(())
    }

    fn maintain(&mut self) -> Result<bool, StoreError> {
        let SledLog { db, dir, .. } = &self.log;
        let end = self.purged.map_or(0, |purged| purged.id.index + 1);
        let mut batch = Batch::default();
        let mut count = 0;
        for key in db.range(entry_key(0)..entry_key(end)).keys().take(GARBAGE_STEP) {
            batch.remove(key.map_err(|error| engine_error(dir, "delete old entries", error))?);
            count += 1;
        }
        // No flush is needed: if the deletion is lost, it is repeated after the next start.
        db.apply_batch(batch).map_err(|error| engine_error(dir, "delete old entries", error))?;
        Ok(count == GARBAGE_STEP)
    }
}
