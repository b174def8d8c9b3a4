//! Finds the segment that serves an inner packet, among all IKE SAs of the cluster.
//!
//! The choice follows `ipsec::esp::Table::select`: the longest remote prefix, then the newest Child SA whose selectors
//! admit the packet. It is therefore the same on every node and worker, wherever the SAs are served.
//!
//! All workers share one directory, because a copy for each would multiply the memory per tunnel. A worker takes the
//! read lock once per batch, for the lookups only.

use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use ipsec::esp::{Flow, Routes, selectors};
use ipsec::policy::Selector;
use ipsec::record::{ChildPhase, ChildRecord};
use ipsec::types::{Millis, Segment, Spi};

/// A handle to the directory. Clones share their state.
#[derive(Clone, Default)]
pub struct Directory(Arc<RwLock<Index>>);

#[derive(Default)]
pub(super) struct Index {
    routes: Routes<Spi>,
    sas: HashMap<Spi, Box<[Child]>>,
}

/// The parts of a Child SA that decide which packets it carries.
#[derive(PartialEq)]
struct Child {
    /// The local selectors, followed by the remote ones.
    selectors: Box<[Selector]>,
    local_len: usize,
    established_at: Millis,
}

impl Directory {
    /// Replaces the Child SAs of IKE SAs; an empty list removes the IKE SA. Workers wait for the changes to be entered,
    /// so pass a few hundred SAs at most.
    pub fn update<'a>(&self, sas: impl IntoIterator<Item = (Spi, &'a [ChildRecord])>) {
        let index = self.read();
        let changed: Vec<(Spi, Box<[Child]>)> = sas
            .into_iter()
            .map(|(spi, children)| (spi, children.iter().filter_map(Child::of).collect::<Box<[Child]>>()))
            .filter(|(spi, children)| index.children(*spi) != &children[..])
            .collect();
        drop(index);
        if !changed.is_empty() {
            let mut index = self.0.write().unwrap_or_else(PoisonError::into_inner);
            changed.into_iter().for_each(|(spi, children)| index.set(spi, children));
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
    /// returned without reading its selectors: its owner checks the selectors in any case.
    pub fn segment(&self, flow: &Flow, exact: bool) -> Option<Segment> {
        let mut levels = self.routes.candidates(flow.destination);
        if let (false, Some([only]), None) = (exact, levels.next(), levels.next()) {
            return Some(only.segment());
        }
        let carries = |child: &&Child| {
            let (local, remote) = child.selectors.split_at(child.local_len);
            selectors::admit_outbound(local, remote, flow)
        };
        let newest = |&spi: &Spi| {
            Some((self.children(spi).iter().filter(carries).map(|child| child.established_at).max()?, spi))
        };
        let (_, spi) =
            self.routes.candidates(flow.destination).find_map(|sas| sas.iter().filter_map(newest).max())?;
        Some(spi.segment())
    }

    fn children(&self, spi: Spi) -> &[Child] {
        self.sas.get(&spi).map_or(&[], |children| children)
    }

    fn set(&mut self, spi: Spi, children: Box<[Child]>) {
        let before = self.sas.remove(&spi).unwrap_or_default();
        before.iter().flat_map(Child::remote).for_each(|selector| self.routes.remove(selector, spi));
        children.iter().flat_map(Child::remote).for_each(|selector| self.routes.insert(selector, spi));
        if !children.is_empty() {
            self.sas.insert(spi, children);
        }
    }
}

impl Child {
    /// Returns `None` for a Child SA that is being deleted, on which nothing is sent.
    fn of(record: &ChildRecord) -> Option<Child> {
        (!matches!(record.phase, ChildPhase::Closing { .. })).then(|| Child {
            selectors: [&record.local_ts[..], &record.remote_ts].concat().into(),
            local_len: record.local_ts.len(),
            established_at: record.established_at,
        })
    }

    fn remote(&self) -> &[Selector] {
        &self.selectors[self.local_len..]
    }
}

impl std::fmt::Debug for Directory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Directory")
    }
}
