//! Ends SAs although the peer does not cooperate (I14).
//!
//! A peer can block our Delete by leaving an earlier request unanswered, and can restart that request's retransmissions.
//! So the traffic stops at the deadline, and the Delete follows when the window allows it. `CLOSING_MS` later, the IKE SA
//! is removed in any case.

use crate::record::{ChildPhase, ChildRecord, CloseReason, IkeRecord, Phase, Step};

use super::timer::Timers;
use super::{Action, Context, Endpoint, Event};

impl Endpoint {
    /// Closes an IKE SA or its Child SAs if they are terminated or expired, and an outstanding request blocks the Delete.
    pub(super) fn close_while_outstanding(
        &mut self,
        record: &IkeRecord,
        ctx: &Context<'_>,
    ) -> Option<Action> {
        let sa = self.sas.get_mut(&record.spi).filter(|_| record.phase == Phase::Established)?;
        sa.timers.idle.sample(record, ctx);
        let Some(why) = sa.timers.end_reason(ctx.now) else { return self.stop_children(record, ctx) };
        sa.busy = true;
        // Also close the IKE SA created by the peer's simultaneous rekey, or the peer would keep it.
        if let Some(new_sa) = record.colliding_ike_sa().and_then(|new_sa| self.sas.get_mut(&new_sa)) {
            new_sa.timers.close(why);
            new_sa.wake();
        }
        Some(self.commit(record, closing_steps(record, why), Vec::new(), Vec::new(), ctx))
    }

    fn stop_children(&mut self, record: &IkeRecord, ctx: &Context<'_>) -> Option<Action> {
        let sa = self.sas.get_mut(&record.spi)?;
        let (mut steps, mut events) = (Vec::new(), Vec::new());
        for child in &record.children {
            let Some(why) = stop_reason(&sa.timers, child, ctx) else { continue };
            match child.phase {
                // A rekeyed Child SA receives while its Delete is outstanding, so only its removal stops it.
                ChildPhase::Closing { why } => {
                    steps.push(Step::RemoveChild { spi_in: child.spi_in, why });
                    events.push(Event::ChildDown { ike: record.into(), child: child.into(), why });
                }
                _ => steps
                    .push(Step::SetChildPhase { spi_in: child.spi_in, phase: ChildPhase::Closing { why } }),
            }
        }
        if steps.is_empty() {
            return None;
        }
        sa.busy = true;
        Some(self.commit(record, steps, Vec::new(), events, ctx))
    }
}

/// Returns why `child` must stop now.
fn stop_reason(timers: &Timers, child: &ChildRecord, ctx: &Context<'_>) -> Option<CloseReason> {
    if timers.terminates(child.spi_in) {
        return Some(CloseReason::Terminated);
    }
    (timers.children.get(&child.spi_in)?.expiry? <= ctx.now).then_some(CloseReason::Expired)
}

/// Returns the steps that remove all Child SAs and put the IKE SA into `Closing`.
pub(super) fn closing_steps(record: &IkeRecord, why: CloseReason) -> Vec<Step> {
    let gone = record.children.iter().map(|child| Step::RemoveChild { spi_in: child.spi_in, why });
    gone.chain([Step::SetPhase(Phase::Closing { why })]).collect()
}
