//! Terminates IKE SAs on administrator or RADIUS request, session timeout, a configuration change (`unadmitted`), or
//! when the peer's certificate is revoked, expired or no longer trusted (`certificate_checks`).
//!
//! A peer can block our Delete by leaving an earlier request unanswered. So the Child SAs are removed at once, and the
//! Delete follows when the window allows it.

use crate::record::{CloseReason, IkeRecord, Phase, Step};

use super::informational::colliding_ike_sa;
use super::{Action, Context, Endpoint};

impl Endpoint {
    /// Removes the Child SAs of a terminated or expired IKE SA whose Delete is blocked by an outstanding request.
    pub(super) fn close_while_outstanding(
        &mut self,
        record: &IkeRecord,
        ctx: &Context<'_>,
    ) -> Option<Action> {
        let sa = self.sas.get_mut(&record.spi)?;
        let why = sa.timers.close_reason(ctx.now).filter(|_| record.phase == Phase::Established)?;
        sa.busy = true;
        // Also close the IKE SA created by the peer's simultaneous rekey, or the peer would keep it.
        if let Some(new_sa) = colliding_ike_sa(record).and_then(|new_sa| self.sas.get_mut(&new_sa)) {
            new_sa.timers.close(why);
            new_sa.wake();
        }
        Some(self.commit(record, closing_steps(record, why), Vec::new(), Vec::new(), ctx))
    }
}

/// Returns the steps that remove all Child SAs and put the IKE SA into `Closing`.
pub(super) fn closing_steps(record: &IkeRecord, why: CloseReason) -> Vec<Step> {
    let gone = record.children.iter().map(|child| Step::RemoveChild { spi_in: child.spi_in, why });
    gone.chain([Step::SetPhase(Phase::Closing { why })]).collect()
}
