//! The counters of the installed Child SAs, as other threads find them: by SPI, or by a replay window that advanced.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use ipsec::esp::{AdvancedEdges, ChildStats};
use ipsec::types::{ChildSpi, Segment};
use tokio::sync::Notify;

use super::message::WorkerCommand;

/// The counters of all segments. Each segment has its own map, so that releasing one visits no other.
#[derive(Debug)]
pub(super) struct ChildStatsMap(Vec<ArcSwap<SegmentStats>>);

/// The counters of one segment's Child SAs, until the segment is released.
#[derive(Debug, Default)]
pub struct SegmentStats(Mutex<HashMap<ChildSpi, Arc<ChildStats>>>);

/// One worker's Child SAs whose replay window has advanced.
#[derive(Debug, Default)]
pub(super) struct EdgeList {
    list: Mutex<AdvancedEdges>,
    /// Notified when entries are added.
    pub added: Notify,
}

impl Default for ChildStatsMap {
    fn default() -> Self {
        ChildStatsMap(Segment::all().map(|_| ArcSwap::default()).collect())
    }
}

impl ChildStatsMap {
    pub fn segment(&self, segment: Segment) -> Arc<SegmentStats> {
        self.0[usize::from(segment.0)].load_full()
    }

    /// Drops the counters of the Child SAs that `commands` remove.
    pub fn forget(&self, commands: &[WorkerCommand]) {
        for command in commands {
            match command {
                WorkerCommand::Remove { child } => drop(self.segment(child.segment()).lock().remove(child)),
                WorkerCommand::Unserve { segment } | WorkerCommand::Close { segment, .. } => {
                    self.0[usize::from(segment.0)].store(Arc::default());
                }
                _ => {}
            }
        }
    }
}

impl SegmentStats {
    pub fn get(&self, child: ChildSpi) -> Option<Arc<ChildStats>> {
        self.lock().get(&child).cloned()
    }

    pub fn get_or_create(&self, child: ChildSpi) -> Arc<ChildStats> {
        self.lock().entry(child).or_default().clone()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ChildSpi, Arc<ChildStats>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EdgeList {
    /// Moves the entries of `advanced` here. A Child SA is listed again only after `take`, so a worker does not lock
    /// for every packet, and the list is bounded by the number of Child SAs.
    pub fn append(&self, advanced: &mut AdvancedEdges) {
        if !advanced.is_empty() {
            self.list.lock().unwrap_or_else(PoisonError::into_inner).append(advanced);
            self.added.notify_one();
        }
    }

    pub fn take(&self) -> AdvancedEdges {
        std::mem::take(&mut self.list.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
