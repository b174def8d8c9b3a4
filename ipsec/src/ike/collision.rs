//! Follows the IKE SA that the peer creates in a rekey collision, until it has won or lost (RFC 7296, 2.8.2).
//!
//! ```text
//!   our rekey is outstanding ─> the peer's rekey ─> undecided ─┬─ it inherits the Child SAs
//!                                                              └─ the collision ends otherwise ─> Replaced
//! ```
//!
//! The peer must delete the IKE SA that has lost. If that SA stayed established, a peer that does not would have a second
//! login, outside `unique` and its RADIUS session. The loser is marked by a commit of its own, which a takeover can
//! prevent. It then counts as a further login of its identity.

use std::collections::BTreeMap;

use crate::record::{IkeRecord, Phase, Step};
use crate::types::Spi;

use super::{Action, Context, Endpoint};

/// The undecided collisions of one segment, by the IKE SA that is being rekeyed.
#[derive(Default)]
pub(super) struct Collisions(BTreeMap<Spi, Collision>);

struct Collision {
    theirs: Spi,
    /// The pending change lets `theirs` inherit.
    inherits: bool,
}

impl Collisions {
    /// Notes the steps that are now pending for `old`: none after a refusal.
    pub fn note_pending(&mut self, old: Spi, steps: &[Step]) {
        if let Some(collision) = self.0.get_mut(&old) {
            let theirs = collision.theirs;
            collision.inherits =
                steps.iter().any(|step| matches!(step, Step::Inherit { by } if *by == theirs));
        }
    }
}

impl Endpoint {
    /// Follows the record of `old`, which is `None` once it is removed.
    pub(super) fn track_collision(&mut self, old: Spi, record: Option<&IkeRecord>) {
        let undecided =
            record.filter(|record| record.phase == Phase::Established).and_then(IkeRecord::colliding_ike_sa);
        if self.collisions.0.get(&old).map(|known| known.theirs) == undecided {
            return;
        }
        if let Some(Collision { theirs, inherits: false }) = self.collisions.0.remove(&old)
            && let Some(loser) = self.sas.get_mut(&theirs)
        {
            loser.timers.has_lost = true;
            loser.wake();
        }
        self.collisions.0.extend(undecided.map(|theirs| (old, Collision { theirs, inherits: false })));
    }

    /// Returns true if the peer has created this IKE SA in a collision, and it has not won. It must create no SA.
    pub(super) fn is_provisional(&self, spi: Spi) -> bool {
        self.collisions.0.values().any(|collision| collision.theirs == spi)
            || self.sas.get(&spi).is_some_and(|sa| sa.timers.has_lost)
    }

    /// Marks an IKE SA that has lost as replaced, so that it is deleted if the peer does not delete it.
    pub(super) fn retire_loser(&mut self, record: &IkeRecord, ctx: &Context<'_>) -> Option<Action> {
        let sa = self.sas.get_mut(&record.spi).filter(|sa| sa.timers.has_lost)?;
        let is_unused = record.children.is_empty() && record.inner_addresses.is_empty();
        // An IKE SA that is to be closed gets its Delete at once.
        if record.phase != Phase::Established || !is_unused || sa.timers.close.is_some() {
            sa.timers.has_lost = false;
            return None;
        }
        sa.busy = true;
        let replaced = Phase::Replaced { successor: Spi(0) };
        Some(self.commit(record, vec![Step::SetPhase(replaced)], Vec::new(), Vec::new(), ctx))
    }
}
