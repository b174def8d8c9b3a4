//! Reads a write-ahead log at startup. Modifies no files, except to create a new log.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;

use super::frame::{
    Change, Digest, FRAME_LEN_MAX, Frame, GENESIS, SECTOR, SegmentHeader, VERSION, changes, is_cut_short,
};
use super::index::Index;
use super::writer::{End, WalWriter, create_segment};
use super::{Content, WalState, number_of, path_of};
use crate::metrics::Timings;
use crate::store::disk::{Disk, DiskFile};
use crate::store::engine::Opened;
use crate::store::error::StoreError;
use crate::store::record::Sealer;

/// Opens the log in `dir`, or creates it.
pub fn open(
    disk: Arc<dyn Disk>,
    dir: &Path,
    may_create: bool,
    reserve_len: u64,
    sealer: Arc<Sealer>,
    timings: Arc<Timings>,
) -> Result<Opened, StoreError> {
    let recovery = Recovery { disk: &*disk, dir, folder: dir.join("log"), sealer: &sealer };
    let (content, end) = match recovery.read_all()? {
        Some(found) => found,
        None if may_create => recovery.create_log()?,
        None => return Err(StoreError::damaged(dir, "the log has no complete segment")),
    };
    let (bounds, first) = (content.index.bounds, content.index.first);
    let wal = Arc::new(WalState { dir: dir.to_owned(), sealer, content: RwLock::new(content) });
    let has_intact_end = !end.has_invalid_tail;
    let engine_writer = Box::new(WalWriter::new(disk, wal.clone(), timings, end, reserve_len));
    Ok(Opened { bounds, first, has_intact_end, engine_writer, reader: wal })
}

struct Recovery<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    folder: PathBuf,
    sealer: &'a Sealer,
}

/// The frames of one segment.
struct Segment {
    number: u64,
    file: Arc<dyn DiskFile>,
    bytes: Vec<u8>,
}

impl Recovery<'_> {
    /// Reads all segments. Returns `None` if there is no complete one.
    fn read_all(&self) -> Result<Option<(Content, End)>, StoreError> {
        let names = self.disk.list(&self.folder).map_err(StoreError::io("list", &self.folder))?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| number_of(name)).collect();
        numbers.sort_unstable();
        let mut segments = BTreeMap::new();
        let mut found: Option<(Index, End)> = None;
        for (position, &number) in numbers.iter().enumerate() {
            let segment = self.load(number)?;
            if position + 1 == numbers.len() && segment.is_unfinished() {
                // The creation of this segment was interrupted before its header was complete.
                if let Some((_, end)) = &mut found {
                    end.has_invalid_tail |= !is_cut_short(&segment.bytes);
                }
                break;
            }
            let (mut index, before) = match found {
                Some((_, end)) if end.segment + 1 == number && !end.is_clean => {
                    return Err(self.damaged(end.segment, "has a damaged end"));
                }
                Some((index, end)) if end.segment + 1 == number => (index, Some(end.digest)),
                // The first segment, or one after a gap. Missing entries are detected at the end.
                _ => (self.initial_index(&segment)?, None),
            };
            let end = self.replay(&segment, &mut index, before)?;
            segments.insert(number, segment.file);
            found = Some((index, end));
        }
        match found {
            None => Ok(None),
            Some((index, end)) if index.is_complete() => Ok(Some((Content { index, segments }, end))),
            Some((index, end)) => {
                let why = format!("follows missing entries, starting with {}", index.first);
                Err(self.damaged(end.segment, &why))
            }
        }
    }

    fn load(&self, number: u64) -> Result<Segment, StoreError> {
        let path = path_of(&self.folder, number);
        let failed = |error: io::Error| StoreError::io("read", &path)(error);
        let file = self.disk.open(&path, false).map_err(failed)?;
        let size = file.size().map_err(failed)?;
        if size > self.disk.file_len() + (FRAME_LEN_MAX + 2 * SECTOR) as u64 {
            return Err(self.damaged(number, "exceeds the maximum segment size"));
        }
        let mut bytes = vec![0; size as usize];
        file.read_at(&mut bytes, 0).map_err(failed)?;
        Ok(Segment { number, file: file.into(), bytes })
    }

    /// Creates the index from the header of the oldest segment.
    fn initial_index(&self, segment: &Segment) -> Result<Index, StoreError> {
        let wrong = |why: &str| self.damaged(segment.number, why);
        let frame = Frame::read(&segment.bytes).ok_or_else(|| wrong("has a damaged header"))?;
        self.check_version(segment, &frame)?;
        match changes(frame.records).map_err(wrong)?.into_iter().next() {
            Some((Change::Begin(header), _)) => Ok(Index::from_header(&header)),
            _ => Err(wrong("has no header")),
        }
    }

    /// Replays the frames of a segment, up to the last complete one.
    fn replay(
        &self,
        segment: &Segment,
        index: &mut Index,
        mut before: Option<Digest>,
    ) -> Result<End, StoreError> {
        let wrong = |why: String| self.damaged(segment.number, &why);
        let (mut at, mut last) = (0, 0);
        while let Some(frame) = segment.bytes.get(at..).and_then(Frame::read) {
            self.check_version(segment, &frame)?;
            if at == 0 {
                self.check_header(segment, frame.records)?;
            }
            if before.is_some_and(|before| before != frame.before) {
                return Err(wrong(format!("has a broken digest chain at offset {at}")));
            }
            index.apply(frame.records, segment.number, at as u64).map_err(wrong)?;
            before = Some(frame.digest);
            (last, at) = (at, at + frame.size);
        }
        if segment.has_frame_after(at) {
            return Err(wrong(format!("is damaged at offset {at}, with valid frames after it")));
        }
        let digest = before.ok_or_else(|| wrong("has a damaged header".into()))?;
        Ok(End {
            segment: segment.number,
            at: at as u64,
            digest,
            is_clean: at == segment.bytes.len(),
            has_invalid_tail: !is_cut_short(segment.bytes.get(at..).unwrap_or_default()),
            last_at: last as u64,
            last_frame: segment.bytes[last..at.min(segment.bytes.len())].to_vec(),
        })
    }

    fn check_version(&self, segment: &Segment, frame: &Frame<'_>) -> Result<(), StoreError> {
        if frame.version == VERSION {
            return Ok(());
        }
        let path = path_of(&self.folder, segment.number);
        Err(StoreError::Version { path, found: frame.version.into(), known: VERSION.into() })
    }

    fn check_header(&self, segment: &Segment, records: &[u8]) -> Result<(), StoreError> {
        let wrong = |why: &str| self.damaged(segment.number, why);
        let Some((Change::Begin(header), _)) = changes(records).map_err(wrong)?.into_iter().next() else {
            return Err(wrong("has no header"));
        };
        let (cluster, node) = (self.sealer.cluster, self.sealer.node);
        if (header.cluster, header.node) != (cluster, node) {
            return Err(StoreError::OtherCluster {
                dir: self.dir.to_owned(),
                found: format!("{}, node {}", header.cluster, header.node),
                wanted: format!("{cluster}, node {node}"),
            });
        }
        if header.segment != segment.number {
            return Err(wrong("has the header of another segment"));
        }
        Ok(())
    }

    fn create_log(&self) -> Result<(Content, End), StoreError> {
        let header = SegmentHeader {
            cluster: self.sealer.cluster,
            node: self.sealer.node,
            segment: 1,
            bounds: Default::default(),
            first: 0,
        };
        let (file, end) = create_segment(self.disk, &self.folder, &header, &GENESIS)?;
        let index = Index::from_header(&header);
        Ok((Content { index, segments: BTreeMap::from([(1, file)]) }, end))
    }

    fn damaged(&self, segment: u64, why: &str) -> StoreError {
        StoreError::damaged(self.dir, format!("segment {segment} of the log {why}"))
    }
}

impl Segment {
    fn is_unfinished(&self) -> bool {
        Frame::read(&self.bytes).is_none() && !self.has_frame_after(0)
    }

    /// Returns whether a complete frame follows the sector at `at`. A frame is written only once its predecessor is on
    /// stable storage, so unreadable data before it was acknowledged.
    fn has_frame_after(&self, at: usize) -> bool {
        let rest = self.bytes.get(at + SECTOR..).unwrap_or_default();
        rest.chunks(SECTOR).enumerate().any(|(sector, _)| Frame::read(&rest[sector * SECTOR..]).is_some())
    }
}
