//! The established IKE SAs of one segment, ordered by their next deadline, so that no event has to visit all of them.
//!
//! Mutable access may change a deadline. It therefore takes the SA out of the order until the next call of `due`.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{Millis, Spi};

use super::sa::Sa;

#[derive(Default)]
pub(super) struct SaTable {
    sas: BTreeMap<Spi, Box<Sa>>,
    /// The deadlines of the SAs that are neither busy nor in `changed`.
    deadlines: BTreeSet<(Millis, Spi)>,
    changed: BTreeSet<Spi>,
}

impl SaTable {
    pub fn get(&self, spi: &Spi) -> Option<&Sa> {
        self.sas.get(spi).map(Box::as_ref)
    }

    pub fn get_mut(&mut self, spi: &Spi) -> Option<&mut Sa> {
        let sa = self.sas.get_mut(spi)?;
        if self.changed.insert(*spi) {
            self.deadlines.remove(&(sa.next_timeout(), *spi));
        }
        Some(sa)
    }

    pub fn contains_key(&self, spi: &Spi) -> bool {
        self.sas.contains_key(spi)
    }

    pub fn len(&self) -> usize {
        self.sas.len()
    }

    pub fn insert(&mut self, spi: Spi, sa: Sa) {
        self.remove(&spi);
        self.sas.insert(spi, Box::new(sa));
        self.changed.insert(spi);
    }

    pub fn remove(&mut self, spi: &Spi) {
        if let Some(sa) = self.sas.remove(spi) {
            self.deadlines.remove(&(sa.next_timeout(), *spi));
            self.changed.remove(spi);
        }
    }

    /// Returns the SAs that are not busy and whose deadline has passed, in SPI order.
    pub fn due(&mut self, now: Millis) -> Vec<Spi> {
        for spi in std::mem::take(&mut self.changed) {
            let deadline = self.deadline(spi);
            self.deadlines.extend(deadline.map(|at| (at, spi)));
        }
        let mut due: Vec<Spi> = self.deadlines.range(..=(now, Spi(u64::MAX))).map(|&(_, spi)| spi).collect();
        due.sort_unstable();
        due
    }

    /// Returns the earliest deadline of an SA that is not busy.
    pub fn next_deadline(&self) -> Option<Millis> {
        let changed = self.changed.iter().filter_map(|&spi| self.deadline(spi));
        changed.chain(self.deadlines.first().map(|&(at, _)| at)).min()
    }

    fn deadline(&self, spi: Spi) -> Option<Millis> {
        self.get(&spi).filter(|sa| !sa.busy).map(Sa::next_timeout)
    }
}
