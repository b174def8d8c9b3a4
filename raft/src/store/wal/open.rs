//! Reading a write-ahead log at the start. No file is changed here, except that a new log is begun.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};

use super::frame::{Begin, Change, Digest, FRAME_LEN_MAX, Frame, GENESIS, SECTOR, VERSION, changes};
use super::index::Index;
use super::writer::{End, WalKeeper, begin_segment};
use super::{Content, Shelf, number_of, path_of};
use crate::metrics::Timings;
use crate::store::disk::{Disk, DiskFile};
use crate::store::engine::Opened;
use crate::store::error::StoreError;
use crate::store::record::Sealer;

/// Opens the log in `dir`, or begins one.
pub fn open(
    disk: Arc<dyn Disk>,
    dir: &Path,
    beginning: bool,
    sealer: Arc<Sealer>,
    timings: Arc<Timings>,
) -> Result<Opened, StoreError> {
    let reading = Reading { disk: &*disk, dir, folder: dir.join("log"), sealer: &sealer };
    let (content, end) = match reading.all()? {
        Some(found) => found,
        None if beginning => reading.begin()?,
        None => return Err(StoreError::damaged(dir, "no segment of the log is whole")),
    };
    let (bounds, first) = (content.index.bounds, content.index.first);
    let shelf = Arc::new(Shelf { dir: dir.to_owned(), sealer, content: RwLock::new(content) });
    let keeper = Box::new(WalKeeper::new(disk, shelf.clone(), timings, end));
    Ok(Opened { bounds, first, keeper, reader: shelf })
}

struct Reading<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    folder: PathBuf,
    sealer: &'a Sealer,
}

/// The frames of one segment.
struct Segment {
    number: u64,
    file: Arc<dyn DiskFile>,
    octets: Vec<u8>,
}

impl Reading<'_> {
    /// `None` when no segment has been begun.
    fn all(&self) -> Result<Option<(Content, End)>, StoreError> {
        let names = self.disk.list(&self.folder).map_err(StoreError::io("list", &self.folder))?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| number_of(name)).collect();
        numbers.sort_unstable();
        let mut segments = BTreeMap::new();
        let mut found: Option<(Index, End)> = None;
        for (place, &number) in numbers.iter().enumerate() {
            let segment = self.load(number)?;
            if place + 1 == numbers.len() && segment.is_unfinished() {
                // It was to be the next one, and nothing has been written behind its begin.
                break;
            }
            let (mut index, before) = match found {
                Some((_, end)) if end.segment + 1 == number && !end.is_clean => {
                    return Err(self.damaged(end.segment, "has a damaged end"));
                }
                Some((index, end)) if end.segment + 1 == number => (index, Some(end.digest)),
                // The first one, or one behind a gap: what is needed of older ones is found out at the end.
                _ => (self.oldest(&segment)?, None),
            };
            let end = self.follow(&segment, &mut index, before)?;
            segments.insert(number, segment.file);
            found = Some((index, end));
        }
        match found {
            None => Ok(None),
            Some((index, end)) if index.is_whole() => Ok(Some((Content { index, segments }, end))),
            Some((index, end)) => {
                let why =
                    format!("goes on behind entries that are missing, the first of them {}", index.first);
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
            return Err(self.damaged(number, "is longer than a segment gets"));
        }
        let mut octets = vec![0; size as usize];
        file.read_at(&mut octets, 0).map_err(failed)?;
        Ok(Segment { number, file: file.into(), octets })
    }

    /// What held when the oldest segment began.
    fn oldest(&self, segment: &Segment) -> Result<Index, StoreError> {
        let wrong = |why: &str| self.damaged(segment.number, why);
        let frame = Frame::read(&segment.octets).ok_or_else(|| wrong("has a damaged begin"))?;
        self.check_version(segment, &frame)?;
        match changes(frame.records).map_err(wrong)?.into_iter().next() {
            Some((Change::Begin(begin), _)) => Ok(Index::from_begin(&begin)),
            _ => Err(wrong("does not say whose it is")),
        }
    }

    /// Follows all frames of a segment to the end of the last one that is whole.
    fn follow(
        &self,
        segment: &Segment,
        index: &mut Index,
        mut before: Option<Digest>,
    ) -> Result<End, StoreError> {
        let wrong = |why: String| self.damaged(segment.number, &why);
        let (mut at, mut last) = (0, 0);
        while let Some(frame) = segment.octets.get(at..).and_then(Frame::read) {
            self.check_version(segment, &frame)?;
            if at == 0 {
                self.check_begin(segment, frame.records)?;
            }
            if before.is_some_and(|before| before != frame.before) {
                return Err(wrong(format!("does not go on at {at} where it ended before")));
            }
            index.follow(frame.records, segment.number, at as u64).map_err(wrong)?;
            before = Some(frame.digest);
            (last, at) = (at, at + frame.size);
        }
        if segment.has_frame_behind(at) {
            return Err(wrong(format!("is damaged at {at}, and goes on behind it")));
        }
        let digest = before.ok_or_else(|| wrong("has a damaged begin".into()))?;
        Ok(End {
            segment: segment.number,
            at: at as u64,
            digest,
            is_clean: at == segment.octets.len(),
            last_at: last as u64,
            last_frame: segment.octets[last..at.min(segment.octets.len())].to_vec(),
        })
    }

    fn check_version(&self, segment: &Segment, frame: &Frame<'_>) -> Result<(), StoreError> {
        if frame.version == VERSION {
            return Ok(());
        }
        let path = path_of(&self.folder, segment.number);
        Err(StoreError::Version { path, found: frame.version.into(), known: VERSION.into() })
    }

    fn check_begin(&self, segment: &Segment, records: &[u8]) -> Result<(), StoreError> {
        let wrong = |why: &str| self.damaged(segment.number, why);
        let Some((Change::Begin(begin), _)) = changes(records).map_err(wrong)?.into_iter().next() else {
            return Err(wrong("does not say whose it is"));
        };
        let (cluster, node) = (self.sealer.cluster, self.sealer.node);
        if (begin.cluster, begin.node) != (cluster, node) {
            return Err(StoreError::OtherCluster {
                dir: self.dir.to_owned(),
                found: format!("{}, node {}", begin.cluster, begin.node),
                wanted: format!("{cluster}, node {node}"),
            });
        }
        if begin.segment != segment.number {
            return Err(wrong("stands in another one's place"));
        }
        Ok(())
    }

    fn begin(&self) -> Result<(Content, End), StoreError> {
        let begin = Begin {
            cluster: self.sealer.cluster,
            node: self.sealer.node,
            segment: 1,
            bounds: Default::default(),
            first: 0,
        };
        let (file, end) = begin_segment(self.disk, &self.folder, &begin, &GENESIS)?;
        let index = Index::from_begin(&begin);
        Ok((Content { index, segments: BTreeMap::from([(1, file)]) }, end))
    }

    fn damaged(&self, segment: u64, why: &str) -> StoreError {
        StoreError::damaged(self.dir, format!("segment {segment} of the log {why}"))
    }
}

impl Segment {
    fn is_unfinished(&self) -> bool {
        Frame::read(&self.octets).is_none() && !self.has_frame_behind(0)
    }

    /// True when a whole frame lies anywhere behind the sector `at`. A frame is written when the one before it is on
    /// stable storage, so what is unreadable before it was once acknowledged.
    fn has_frame_behind(&self, at: usize) -> bool {
        let behind = self.octets.get(at + SECTOR..).unwrap_or_default();
        behind.chunks(SECTOR).enumerate().any(|(sector, _)| Frame::read(&behind[sector * SECTOR..]).is_some())
    }
}
