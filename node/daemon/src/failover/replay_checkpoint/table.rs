//! The checkpoints that this node knows, with a list of the changed ones for each reader.

use std::collections::{HashMap, VecDeque};
use std::sync::mpsc::Receiver;

use ipsec::esp::hash::NumberHasher;
use ipsec::esp::{Checkpoint, Generation};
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

/// An index into `Table::entries`. The readers' lists hold these, so that a reader needs no lookup.
type Slot = u32;

#[derive(Debug)]
pub(super) struct Table {
    segments: Vec<HashMap<ChildSpi, Slot, NumberHasher>>,
    entries: Vec<Entry>,
    /// The slots of removed entries, oldest first.
    free: VecDeque<Slot>,
    /// For each reader, the entries that it is due to get.
    changed: [Vec<Slot>; READERS],
    /// Removed since the file reader's last call.
    removed: Vec<ChildSpi>,
    /// Added since the last cleanup, possibly for Child SAs that no longer exist.
    unverified: Vec<ChildSpi>,
    /// The Child SAs at the last cleanup.
    verified: ChildSet,
    /// Checkpoints from other nodes that arrived while the table was locked.
    deferred: Receiver<Vec<Checkpoint>>,
}

#[derive(Debug)]
struct Entry {
    /// Its edge is zero in a free slot.
    checkpoint: Checkpoint,
    /// When the edge last advanced; see `wrapping_seconds`.
    raised_s: u16,
    /// How many more times each reader gets the checkpoint. Above zero exactly while the slot is on the reader's list.
    due: [u8; READERS],
}

impl Table {
    pub fn new(deferred: Receiver<Vec<Checkpoint>>) -> Table {
        Table {
            segments: Segment::all().map(|_| HashMap::default()).collect(),
            entries: Vec::new(),
            free: VecDeque::new(),
            changed: Default::default(),
            removed: Vec::new(),
            unverified: Vec::new(),
            verified: ChildSet::default(),
            deferred,
        }
    }

    pub fn merge_deferred(&mut self) {
        while let Ok(received) = self.deferred.try_recv() {
            self.raise(received.into_iter(), RECEIVED);
        }
    }

    pub fn get(&self, child: ChildSpi) -> Option<Checkpoint> {
        self.entry(child).map(|entry| entry.checkpoint)
    }

    pub fn is_active(&self, child: ChildSpi) -> bool {
        self.entry(child).is_some_and(|entry| wrapping_seconds().wrapping_sub(entry.raised_s) < ACTIVE_S)
    }

    fn entry(&self, child: ChildSpi) -> Option<&Entry> {
        let slot = self.segments[usize::from(child.segment().0)].get(&child)?;
        Some(&self.entries[*slot as usize])
    }

    pub fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    pub fn of_segment(&self, segment: Segment) -> Vec<Checkpoint> {
        let slots = &self.segments[usize::from(segment.0)];
        slots.values().map(|&slot| self.entries[slot as usize].checkpoint).collect()
    }

    /// Like `of_segment`, for those that have advanced in the last `age_s` seconds. Also returns the number of all.
    pub fn recent_of_segment(&self, segment: Segment, age_s: u16) -> (Vec<Checkpoint>, usize) {
        let (slots, now_s) = (&self.segments[usize::from(segment.0)], wrapping_seconds());
        let entries = slots.values().map(|&slot| &self.entries[slot as usize]);
        let recent = entries.filter(|entry| now_s.wrapping_sub(entry.raised_s) <= age_s);
        (recent.map(|entry| entry.checkpoint).collect(), slots.len())
    }

    #[cfg(test)]
    pub fn age_all(&mut self, seconds: u16) {
        self.entries.iter_mut().for_each(|entry| entry.raised_s = entry.raised_s.wrapping_sub(seconds));
    }

    /// Raises checkpoints, and lists those that have advanced for `readers`.
    pub fn raise(&mut self, edges: impl Iterator<Item = Checkpoint>, readers: &[Reader]) {
        let now_s = wrapping_seconds();
        for new in edges.filter(|it| it.edge > EspSeq(0)) {
            let child = new.child;
            let known = self.segments[usize::from(child.segment().0)].get(&child).copied();
            let slot = known.unwrap_or_else(|| self.add(child));
            let entry = &mut self.entries[slot as usize];
            let merged = merge(entry.checkpoint, new);
            if merged == entry.checkpoint {
                continue;
            }
            (entry.checkpoint, entry.raised_s) = (merged, now_s);
            for &reader in readers {
                if std::mem::replace(&mut entry.due[reader as usize], reader.repeats()) == 0 {
                    self.changed[reader as usize].push(slot);
                }
            }
        }
    }

    fn add(&mut self, child: ChildSpi) -> Slot {
        // A slot that is still on a list would pass the new checkpoint to readers for which it is not meant.
        let is_unlisted = |slot: &mut Slot| self.entries[*slot as usize].due == [0; READERS];
        let slot = self.free.pop_front_if(is_unlisted).unwrap_or_else(|| {
            self.entries.push(Entry { checkpoint: empty(child), raised_s: 0, due: [0; READERS] });
            (self.entries.len() - 1) as Slot
        });
        self.entries[slot as usize].checkpoint = empty(child);
        self.segments[usize::from(child.segment().0)].insert(child, slot);
        self.unverified.push(child);
        slot
    }

    pub fn has_unwritten(&self) -> bool {
        !self.removed.is_empty() || !self.changed[Reader::File as usize].is_empty()
    }

    /// Returns the checkpoints that `reader` is due to get. The file also gets the removed ones, as zero.
    pub fn take_changed(&mut self, reader: Reader) -> Vec<Checkpoint> {
        let mut changed = Vec::with_capacity(self.changed[reader as usize].len());
        if reader == Reader::File {
            changed.extend(self.removed.drain(..).map(empty));
        }
        self.changed[reader as usize].retain(|&slot| {
            let Entry { checkpoint, due, .. } = &mut self.entries[slot as usize];
            if checkpoint.edge > EspSeq(0) {
                changed.push(*checkpoint);
            }
            due[reader as usize] -= 1;
            due[reader as usize] > 0
        });
        changed
    }

    pub fn remove(&mut self, child: ChildSpi) {
        if let Some(slot) = self.segments[usize::from(child.segment().0)].remove(&child) {
            self.entries[slot as usize].checkpoint = empty(child);
            self.free.push_back(slot);
            self.removed.push(child);
        }
    }

    /// Returns the Child SAs of the last cleanup and the entries added since, and records `children` for the next one.
    pub fn begin_cleanup(&mut self, children: ChildSet) -> (ChildSet, Vec<ChildSpi>) {
        (std::mem::replace(&mut self.verified, children), std::mem::take(&mut self.unverified))
    }
}

/// Combines two checkpoints of one SPI. That of a later Child SA replaces the other, whatever their edges.
fn merge(known: Checkpoint, new: Checkpoint) -> Checkpoint {
    let later = if new.generation > known.generation { new } else { known };
    if known.generation.matches(new.generation) {
        Checkpoint { edge: known.edge.max(new.edge), ..later }
    } else {
        later
    }
}

fn empty(child: ChildSpi) -> Checkpoint {
    Checkpoint { child, generation: Generation::ANY, edge: EspSeq(0) }
}

/// Returns the monotonic time in a form that fits into the padding of an `Entry`.
fn wrapping_seconds() -> u16 {
    (SystemClock.now().0 / 1_000) as u16
}
