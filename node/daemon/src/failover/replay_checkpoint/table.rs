//! The checkpoints that this node knows, with a list of the changed ones for each reader.

use std::collections::HashMap;
use std::sync::mpsc::Receiver;

use ipsec::types::{ChildSpi, EspSeq, Segment};
use node_io::clock::{Clock, SystemClock};
use raft::state::ChildSet;

/// A consumer of changed checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    /// Sends this node's own checkpoints to the standbys.
    Standby,
    /// Sends checkpoints to the other nodes.
    Broadcast,
    File,
    /// Reports the bytes of active sessions to the history.
    Metering,
}

const READERS: usize = 4;

/// A Child SA is active for this many seconds after its checkpoint has advanced.
const ACTIVE_S: u16 = 10;

/// The readers of checkpoints that come from other nodes.
pub(super) const RECEIVED: &[Reader] = &[Reader::Broadcast, Reader::File];

impl Reader {
    /// Returns how often the reader gets each change. Datagrams may be lost, so they are sent twice.
    fn repeats(self) -> u8 {
        if matches!(self, Reader::File | Reader::Metering) { 1 } else { 2 }
    }
}

#[derive(Debug)]
pub(super) struct Table {
    segments: Vec<HashMap<ChildSpi, Entry>>,
    /// For each reader, the Child SAs that it is due to get.
    changed: [Vec<ChildSpi>; READERS],
    /// Removed since the file reader's last call.
    removed: Vec<ChildSpi>,
    /// Added since the last cleanup, possibly for Child SAs that no longer exist.
    unverified: Vec<ChildSpi>,
    /// The Child SAs at the last cleanup.
    verified: ChildSet,
    /// Checkpoints from other nodes that arrived while the table was locked.
    deferred: Receiver<Vec<(ChildSpi, EspSeq)>>,
}

#[derive(Debug, Default)]
struct Entry {
    edge: EspSeq,
    /// When `edge` last advanced; see `wrapping_seconds`.
    raised_s: u16,
    /// How many more times each reader gets the checkpoint.
    due: [u8; READERS],
}

impl Table {
    pub fn new(deferred: Receiver<Vec<(ChildSpi, EspSeq)>>) -> Table {
        Table {
            segments: Segment::all().map(|_| HashMap::new()).collect(),
            changed: Default::default(),
            removed: Vec::new(),
            unverified: Vec::new(),
            verified: ChildSet::default(),
            deferred,
        }
    }

    pub fn merge_deferred(&mut self) {
        while let Ok(received) = self.deferred.try_recv() {
            received.into_iter().for_each(|(child, edge)| self.raise(child, edge, RECEIVED));
        }
    }

    pub fn get(&self, child: ChildSpi) -> Option<EspSeq> {
        self.segments[usize::from(child.segment().0)].get(&child).map(|entry| entry.edge)
    }

    pub fn is_active(&self, child: ChildSpi) -> bool {
        let entry = self.segments[usize::from(child.segment().0)].get(&child);
        entry.is_some_and(|entry| wrapping_seconds().wrapping_sub(entry.raised_s) < ACTIVE_S)
    }

    pub fn len(&self) -> usize {
        self.segments.iter().map(HashMap::len).sum()
    }

    pub fn of_segment(&self, segment: Segment) -> Vec<(ChildSpi, EspSeq)> {
        let entries = &self.segments[usize::from(segment.0)];
        entries.iter().map(|(&child, entry)| (child, entry.edge)).collect()
    }

    /// Raises a checkpoint, and lists it for `readers` if it has advanced.
    pub fn raise(&mut self, child: ChildSpi, edge: EspSeq, readers: &[Reader]) {
        if edge == EspSeq(0) {
            return;
        }
        let entry = self.segments[usize::from(child.segment().0)].entry(child).or_insert_with(|| {
            self.unverified.push(child);
            Entry::default()
        });
        if edge <= entry.edge {
            return;
        }
        entry.edge = edge;
        entry.raised_s = wrapping_seconds();
        for &reader in readers {
            if std::mem::replace(&mut entry.due[reader as usize], reader.repeats()) == 0 {
                self.changed[reader as usize].push(child);
            }
        }
    }

    pub fn has_unwritten(&self) -> bool {
        !self.removed.is_empty() || !self.changed[Reader::File as usize].is_empty()
    }

    /// Returns the checkpoints that `reader` is due to get. The file also gets the removed ones, as zero.
    pub fn take_changed(&mut self, reader: Reader) -> Vec<(ChildSpi, EspSeq)> {
        let mut changed = Vec::new();
        if reader == Reader::File {
            changed.extend(self.removed.drain(..).map(|child| (child, EspSeq(0))));
        }
        self.changed[reader as usize].retain(|child| {
            let entry = self.segments[usize::from(child.segment().0)].get_mut(child);
            let Some(entry) = entry.filter(|entry| entry.due[reader as usize] > 0) else { return false };
            changed.push((*child, entry.edge));
            entry.due[reader as usize] -= 1;
            entry.due[reader as usize] > 0
        });
        changed
    }

    pub fn remove(&mut self, child: ChildSpi) {
        if self.segments[usize::from(child.segment().0)].remove(&child).is_some() {
            self.removed.push(child);
        }
    }

    /// Returns the Child SAs of the last cleanup and the entries added since, and records `children` for the next one.
    pub fn begin_cleanup(&mut self, children: ChildSet) -> (ChildSet, Vec<ChildSpi>) {
        (std::mem::replace(&mut self.verified, children), std::mem::take(&mut self.unverified))
    }
}

/// Returns the monotonic time in a form that fits into the padding of an `Entry`.
fn wrapping_seconds() -> u16 {
    (SystemClock.now().0 / 1_000) as u16
}
