//! Applies changes to IKE SAs, alone or as a batch that shares one log entry.
//!
//! The changes of a batch may belong to any segments. They are applied in order, and each is fenced by its own guard and
//! revision. All checks precede the first write, so a refused change leaves no trace and needs no copy of the state.

use ipsec::record::{self, Change};
use ipsec::types::Spi;

use super::limits::SA_BATCH_MAX;
use super::{Command, Effect, Outcome, Refusal, State, Touched};

/// The first cluster version with `Command::SaBatch`.
pub(super) const SA_BATCH_VERSION: u32 = 3;

impl State {
    /// Returns whether the cluster version supports `Command::SaBatch`.
    pub fn supports_batches(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.version >= SA_BATCH_VERSION)
    }

    /// Adds the written records to `touched`, each as `kind`.
    pub(super) fn change_sa(
        &mut self,
        change: &Change,
        kind: fn(Spi) -> Touched,
        touched: &mut Vec<Touched>,
    ) -> Result<(), Refusal> {
        self.segments.check_guard(&change.guard, &self.members)?;
        let is_stale = self.stale.has_process(change.guard.incarnation) || self.stale.has_ike(change.spi);
        if change.is_window_only() && !is_stale && self.sas.apply_to_window(&self.leases, change)? {
            touched.push(kind(change.spi));
        } else {
            touched.extend(self.change_records(change)?.into_iter().map(kind));
        }
        Ok(())
    }

    /// Applies a change whose guard was checked. Returns the SPIs of the written records.
    pub(super) fn change_records(&mut self, change: &Change) -> Result<Vec<Spi>, Refusal> {
        // Otherwise, replaying the initial exchanges could re-establish a deleted SA.
        //= CL-20
        if change.created_spis().any(|spi| self.tombstones.get(spi).is_some()) {
            return Err(record::Refusal::SpiTaken.into());
        }
        change.steps.iter().try_for_each(|step| self.check_login(step, change.at))?;
        let affects_stale = !self.stale.is_empty() || self.stale.has_process(change.guard.incarnation);
        let before = affects_stale
            .then(|| Vec::from_iter(change.spis().into_iter().filter_map(|spi| self.sas.get(spi).cloned())));
        let sizes = self.sizes();
        let written = self.sas.apply(&mut self.leases, self.applied, sizes, change)?;
        if let Some(before) = before {
            self.stale.update(change, &written, &before, &self.sas);
        }
        for &ended in written.iter().filter(|&&spi| self.sas.get(spi).is_none()) {
            self.tombstones.add(self.applied, change.tombstone(ended));
        }
        change.steps.iter().for_each(|step| self.record_login(step, change.at));
        Ok(written)
    }

    pub(super) fn change_sas(&mut self, changes: &[Change]) -> Result<(Effect, Vec<Touched>), Refusal> {
        if changes.len() > SA_BATCH_MAX {
            return Err(Refusal::TooLarge);
        }
        let (mut results, mut touched) = (Vec::with_capacity(changes.len()), Vec::new());
        for change in changes {
            let kind = if change.is_window_only() { Touched::Request } else { Touched::Ike };
            results.push(self.change_sa(change, kind, &mut touched));
        }
        Ok((Effect::Batch(results), touched))
    }
}

impl Command {
    /// Returns the changes to IKE SAs in this command, each with whether it took effect in `outcome`.
    pub fn changes<'a>(&'a self, outcome: &'a Outcome) -> impl Iterator<Item = (&'a Change, bool)> {
        let changes: &[Change] = match self {
            Command::Sa(change) => std::slice::from_ref(change),
            Command::SaBatch(changes) => changes,
            _ => &[],
        };
        changes.iter().enumerate().map(|(position, change)| (change, outcome.of_change(position).is_ok()))
    }
}

impl Outcome {
    /// Returns the result of the command's change at `position`.
    pub fn of_change(&self, position: usize) -> Result<(), Refusal> {
        match &self.result {
            Ok(Effect::Batch(results)) => results[position],
            Ok(_) => Ok(()),
            Err(refusal) => Err(*refusal),
        }
    }
}
