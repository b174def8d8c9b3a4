//! The SAs and processes that predate the last discontinuity (`docs/internals/discontinuities.md`).
//!
//! Their counters and replay windows may have advanced in a history that the log has lost. This table is derived from
//! the terms of the log entries, not from a command, and is excluded from the digest, so version 1 nodes without it
//! compute the same state.

use std::sync::Arc;

use imbl::OrdSet;
use ipsec::record::{Change, IkeRecord, Step};
use ipsec::types::{ChildSpi, Incarnation, Spi};

use super::State;
use super::sas::Sas;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stale {
    pub(super) era: u64,
    pub(super) processes: OrdSet<Incarnation>,
    pub(super) ike: OrdSet<Spi>,
    pub(super) children: OrdSet<ChildSpi>,
    /// The members of `ike` whose last request was made in this era.
    pub(super) requested: OrdSet<Spi>,
}

impl Stale {
    /// Returns the era of the last applied entry; zero before the first discontinuity.
    pub fn era(&self) -> u64 {
        self.era
    }

    /// Returns whether the process started before the last discontinuity.
    pub fn has_process(&self, incarnation: Incarnation) -> bool {
        self.processes.contains(&incarnation)
    }

    /// Returns whether the keys of the IKE SA predate the last discontinuity.
    pub fn has_ike(&self, spi: Spi) -> bool {
        self.ike.contains(&spi)
    }

    /// Like `has_ike`, for the Child SA with this inbound SPI, even after a new IKE SA has inherited it.
    pub fn has_child(&self, spi_in: ChildSpi) -> bool {
        self.children.contains(&spi_in)
    }

    /// Returns whether the last request on a stale IKE SA was made after the discontinuity. No lost history has a
    /// response to it, so any owner may conclude it.
    pub fn has_requested(&self, spi: Spi) -> bool {
        self.requested.contains(&spi)
    }

    /// Returns the total number of stale IKE SAs and Child SAs.
    pub fn len(&self) -> usize {
        self.ike.len() + self.children.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn add(&mut self, record: &IkeRecord) {
        self.ike.insert(record.spi);
        self.requested.remove(&record.spi);
        self.children.extend(record.children.iter().map(|child| child.spi_in));
    }

    /// Updates the table after `change` wrote the records `written`, of which `before` has the earlier versions. Removes
    /// deleted SAs, and adds those that a stale process wrote, because their keys may come from a half-open SA that the
    /// lost history also completed.
    pub(super) fn update(
        &mut self,
        change: &Change,
        written: &[Spi],
        before: &[Arc<IkeRecord>],
        after: &Sas,
    ) {
        for child in before.iter().flat_map(|record| &record.children) {
            if after.ike_of(child.spi_in).is_none() {
                self.children.remove(&child.spi_in);
            }
        }
        for &spi in written {
            match after.get(spi) {
                None => {
                    self.ike.remove(&spi);
                    self.requested.remove(&spi);
                }
                Some(record) if self.has_process(change.guard.incarnation) => {
                    // Skip superseded SAs of other segments: their owners still have valid counters.
                    if spi.segment() == change.guard.segment {
                        self.add(record);
                    }
                }
                Some(_) => {
                    let is_request = |step: &Step| matches!(step, Step::Requested(_));
                    if spi == change.spi && self.has_ike(spi) && change.steps.iter().any(is_request) {
                        self.requested.insert(spi);
                    }
                }
            }
        }
    }
}

impl State {
    pub fn stale(&self) -> &Stale {
        &self.stale
    }

    /// Sets the era; must be called before each entry with the era of its term. Returns true if the era changed, which
    /// marks a discontinuity.
    pub fn enter_era(&mut self, era: u64) -> bool {
        if era == self.stale.era {
            return false;
        }
        let processes = self.members.iter().map(|member| member.incarnation).collect();
        let mut stale = Stale { era, processes, ..Stale::default() };
        self.sas.iter().for_each(|record| stale.add(record));
        self.stale = stale;
        true
    }
}
