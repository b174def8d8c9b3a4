//! Terminates IKE SAs on administrator or RADIUS request, session timeout, a configuration change (`unadmitted`), or
//! when the peer's certificate is revoked, expired or no longer trusted.
//!
//! A peer can block our Delete by leaving an earlier request unanswered. So the children are removed at once, and the
//! Delete follows when the window allows it.

use crypto::certificate::Distrust;

use crate::limits::DISTRUSTED_AT_ONCE;
use crate::record::{IkeRecord, Phase, Step, Why};

use super::informational::crossed_heir;
use super::{Context, Endpoint, Verdict};

impl Endpoint {
    /// Ends them, a few at a time. True: there may be more.
    //= RV-5
    pub fn check_certificates(&mut self, ctx: &mut Context<'_>) -> bool {
        let mut ended = 0;
        for (spi, sa) in self.sas.iter_mut().filter(|(_, sa)| sa.timers.close.is_none()) {
            let Some(why) = ctx.view.record(*spi).and_then(|record| why_it_ends(&record, ctx)) else {
                continue;
            };
            sa.timers.close(why);
            sa.wake();
            ended += 1;
            if ended == DISTRUSTED_AT_ONCE {
                return true;
            }
        }
        false
    }

    /// Of an IKE SA with an unanswered request of ours, which holds back the Delete.
    pub(super) fn cut_off(&mut self, record: &IkeRecord, ctx: &Context<'_>) -> Option<Verdict> {
        let sa = self.sas.get_mut(&record.spi)?;
        let over = || sa.timers.session.is_some_and(|end| end <= ctx.now).then_some(Why::Expired);
        let why = sa.timers.close.or_else(over).filter(|_| record.phase == Phase::Established)?;
        sa.busy = true;
        // The IKE SA that the peer's own rekey has made meanwhile would be left to him.
        if let Some(heir) = crossed_heir(record).and_then(|heir| self.sas.get_mut(&heir)) {
            heir.timers.close(why);
            heir.wake();
        }
        Some(self.commit(record, closing(record, why), Vec::new(), Vec::new(), ctx))
    }
}

/// What begins the end of an IKE SA.
pub(super) fn closing(record: &IkeRecord, why: Why) -> Vec<Step> {
    let gone = record.children.iter().map(|child| Step::RemoveChild { spi_in: child.spi_in, why });
    gone.chain([Step::SetPhase(Phase::Closing { why })]).collect()
}

/// Why a peer has to go. `None`: it has come in another way, its connection asks for no certificates now, or all is
/// well.
fn why_it_ends(record: &IkeRecord, ctx: &Context<'_>) -> Option<Why> {
    let path = record.certified.as_ref().filter(|_| record.phase == Phase::Established)?;
    let authorities = ctx.gateway.connection(&record.connection)?.remote_auth.authorities()?;
    authorities.still_hold(path, ctx.utc.0 / 1_000).err().map(|distrust| match distrust {
        Distrust::Revoked => Why::Revoked,
        _ => Why::Distrusted,
    })
}
