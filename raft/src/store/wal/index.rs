//! The log state that results from the records, and the location of each entry.
//!
//! The same code applies records at startup and after each write, so a restart recovers exactly the state of the
//! running log.

use std::collections::VecDeque;
use std::ops::Range;

use super::frame::{Change, SegmentHeader, Span, changes};
use crate::store::{Bounds, LogId};

/// The location of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    pub id: LogId,
    pub segment: u64,
    pub at: u64,
    pub len: usize,
}

#[derive(Debug, Default)]
pub struct Index {
    pub bounds: Bounds,
    /// The index of the first entry, or the index that it would have.
    pub first: u64,
    /// The locations of consecutive entries up to the last. During recovery, those in deleted segments are absent.
    locations: VecDeque<Location>,
}

impl Index {
    /// Creates the index from the header of the oldest segment.
    pub fn from_header(header: &SegmentHeader) -> Index {
        Index { bounds: header.bounds, first: header.first, locations: VecDeque::new() }
    }

    /// Applies the records of the frame at offset `at` in `segment`. The error describes the inconsistency.
    pub fn apply(&mut self, records: &[u8], segment: u64, at: u64) -> Result<(), String> {
        for (change, Span { at: within, len }) in changes(records)? {
            match change {
                Change::Entry(id) => {
                    self.append(Location { id, segment, at: at + within as u64, len })?;
                }
                Change::Vote(vote) => self.bounds.vote = Some(vote),
                Change::Committed(id) => self.bounds.committed = id,
                Change::Truncate(after) => self.truncate(after),
                Change::Purge(upto) => self.purge(upto),
                Change::Begin(header) => {
                    if (header.bounds, header.first) != (self.bounds, self.first) {
                        return Err("does not continue the previous segment".into());
                    }
                }
            }
        }
        Ok(())
    }

    fn append(&mut self, location: Location) -> Result<(), String> {
        match self.bounds.last {
            Some(last) if location.id.index != last.index + 1 || location.id <= last => {
                return Err(format!("has entry {} after {last}", location.id));
            }
            Some(_) => {}
            None => self.first = location.id.index,
        }
        self.bounds.last = Some(location.id);
        self.locations.push_back(location);
        Ok(())
    }

    fn truncate(&mut self, after: Option<LogId>) {
        let kept = after.map(|id| id.index);
        while self.locations.back().is_some_and(|location| Some(location.id.index) > kept) {
            self.locations.pop_back();
        }
        self.bounds.last = after;
    }

    fn purge(&mut self, upto: LogId) {
        while self.locations.front().is_some_and(|location| location.id.index <= upto.index) {
            self.locations.pop_front();
        }
        self.first = upto.index + 1;
        self.bounds.purged = Some(upto);
        if self.bounds.last.is_none_or(|last| last.index < upto.index) {
            self.bounds.last = Some(upto);
        }
    }

    /// Returns whether no entry is missing.
    pub fn is_complete(&self) -> bool {
        let end = self.bounds.last.map_or(self.first, |last| last.index + 1);
        match self.locations.front() {
            Some(front) => front.id.index == self.first,
            None => end <= self.first,
        }
    }

    pub fn locations(&self, range: Range<u64>) -> impl Iterator<Item = &Location> {
        let front = self.locations.front().map_or(0, |location| location.id.index);
        let at = |index: u64| (index.saturating_sub(front) as usize).min(self.locations.len());
        self.locations.range(at(range.start)..at(range.end).max(at(range.start)))
    }

    /// Returns the id of the entry at the index of `id`, if it differs from `id`.
    pub fn conflicting_id(&self, id: LogId) -> Option<LogId> {
        self.locations(id.index..id.index + 1).map(|location| location.id).find(|found| *found != id)
    }

    /// Returns the oldest segment with an entry that is still needed.
    pub fn oldest_segment(&self) -> Option<u64> {
        self.locations.front().map(|location| location.segment)
    }
}
