//! Finds the segment that serves an inner packet, among all IKE SAs of the cluster.
//!
//! The choice follows `ipsec::esp::Table::select`: the longest remote prefix, then the newest Child SA whose selectors
//! admit the packet. It is therefore the same on every node and worker, wherever the SAs are served.
//!
//! All workers share one directory, and it shares the records with the replicated state, because a copy for each worker
//! would multiply the memory per tunnel. A worker takes the read lock once per batch, for the lookups only.

use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use ipsec::esp::{Flow, Routes, selectors};
use ipsec::policy::Selector;
use ipsec::record::{ChildPhase, ChildRecord, IkeRecord};
use ipsec::types::{Segment, Spi};

/// An IKE SA, as far as the directory needs it.
pub trait Children: Send + Sync {
    fn children(&self) -> &[ChildRecord];
}

impl Children for IkeRecord {
    fn children(&self) -> &[ChildRecord] {
        &self.children
    }
}

/// A handle to the directory. Clones share their state.
#[derive(Clone, Default)]
pub struct Directory(Arc<RwLock<Index>>);

#[derive(Default)]
pub(super) struct Index {
    routes: Routes<Spi>,
    sas: HashMap<Spi, Arc<dyn Children>>,
}

impl Directory {
    /// Adds, replaces or, for `None`, removes IKE SAs. Workers wait meanwhile, so pass a few hundred at most.
    pub fn update<T: Children + 'static>(&self, sas: impl IntoIterator<Item = (Spi, Option<Arc<T>>)>) {
        let mut index = self.0.write().unwrap_or_else(PoisonError::into_inner);
        for (spi, sa) in sas {
            index.set(spi, sa.map(|sa| sa as Arc<dyn Children>));
        }
    }

    /// Returns the SPIs of all IKE SAs in the directory.
    pub fn spis(&self) -> Vec<Spi> {
        self.read().sas.keys().copied().collect()
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Index {
    /// Returns the segment of the SA that carries `flow`. Unless `exact` is set, the only SA for a destination is
    /// returned without reading its record: its owner checks the selectors in any case.
    pub fn segment(&self, flow: &Flow, exact: bool) -> Option<Segment> {
        let mut levels = self.routes.candidates(flow.destination);
        if let (false, Some([only]), None) = (exact, levels.next(), levels.next()) {
            return Some(only.segment());
        }
        let carries = |child: &&ChildRecord| {
            !matches!(child.phase, ChildPhase::Closing { .. })
                && selectors::admit_outbound(&child.local_ts, &child.remote_ts, flow)
        };
        let newest = |spi: &Spi| {
            let children = self.sas.get(spi)?.children().iter().filter(carries);
            Some((children.map(|child| child.established_at).max()?, *spi))
        };
        let (_, spi) =
            self.routes.candidates(flow.destination).find_map(|sas| sas.iter().filter_map(newest).max())?;
        Some(spi.segment())
    }

    fn set(&mut self, spi: Spi, sa: Option<Arc<dyn Children>>) {
        let before = match sa.clone() {
            Some(sa) => self.sas.insert(spi, sa),
            None => self.sas.remove(&spi),
        };
        if !remote(&before).eq(remote(&sa)) {
            remote(&before).for_each(|selector| self.routes.remove(selector, spi));
            remote(&sa).for_each(|selector| self.routes.insert(selector, spi));
        }
    }
}

fn remote(sa: &Option<Arc<dyn Children>>) -> impl Iterator<Item = &Selector> {
    sa.iter().flat_map(|sa| sa.children()).flat_map(|child| &child.remote_ts)
}

impl std::fmt::Debug for Directory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Directory")
    }
}
