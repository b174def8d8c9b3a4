//! Rechecks the certificates of connected peers, and closes the IKE SAs of those that are no longer valid.
//!
//! An SA is due when its record has changed, when its certificate expires and when its OCSP status should be renewed.
//! All SAs are due after a change of the configuration or of the revocations, and after the clock was set back.

use std::collections::{BTreeMap, BTreeSet};

use crypto::certificate::ChainError;

use crate::limits::TERMINATE_BATCH_MAX;
use crate::record::{CloseReason, IkeRecord, Phase};
use crate::types::Spi;

use super::{Context, Endpoint};

/// The established IKE SAs of one segment whose peers have a certificate. Times are in Unix seconds.
#[derive(Default)]
pub(super) struct CertificateChecks {
    due: BTreeMap<Spi, u64>,
    order: BTreeSet<(u64, Spi)>,
    /// The revision of the configuration and the generation of its revocations, as of the last check.
    checked_against: (u64, u64),
    checked_at: u64,
}

/// IKE SAs that one call checks. A call that takes a second counts as a hang.
const CHECK_BATCH_MAX: usize = 256;

/// The largest backward step of the clock by which the scheduled checks may be late.
const CLOCK_STEP_S_MAX: u64 = 60;

impl Endpoint {
    /// Checks the certificates that are due, and closes up to `TERMINATE_BATCH_MAX` IKE SAs. Returns true if there may
    /// be more.
    //= RV-5
    pub fn check_certificates(&mut self, ctx: &mut Context<'_>) -> bool {
        let (checks, now) = (&mut self.certificates, ctx.certificate_time().0 / 1_000);
        checks.follow((ctx.gateway.revision, ctx.gateway.revocations.generation()), now);
        let (mut checked, mut closed) = (0, 0);
        while closed < TERMINATE_BATCH_MAX
            && checked < CHECK_BATCH_MAX
            && let Some(spi) = checks.take_due(now)
        {
            checked += 1;
            let Some(record) = ctx.view.record(spi) else { continue };
            match revalidate(&record, now, ctx) {
                Ok(next) => checks.schedule(spi, next.max(now + 1)),
                Err(why) => {
                    if let Some(sa) = self.sas.get_mut(&spi).filter(|sa| sa.timers.close.is_none()) {
                        sa.timers.close(why);
                        sa.wake();
                        closed += 1;
                    }
                }
            }
        }
        closed == TERMINATE_BATCH_MAX || checked == CHECK_BATCH_MAX
    }
}

impl CertificateChecks {
    /// Makes a new or changed record due.
    pub fn track(&mut self, record: &IkeRecord) {
        match record.certified.is_some() && record.phase == Phase::Established {
            true => self.schedule(record.spi, 0),
            false => self.forget(record.spi),
        }
    }

    pub fn forget(&mut self, spi: Spi) {
        if let Some(at) = self.due.remove(&spi) {
            self.order.remove(&(at, spi));
        }
    }

    /// Makes all SAs due if the basis of their last check has changed, or if the clock was ahead then.
    fn follow(&mut self, basis: (u64, u64), now: u64) {
        let was_ahead = std::mem::replace(&mut self.checked_at, now) > now + CLOCK_STEP_S_MAX;
        if std::mem::replace(&mut self.checked_against, basis) != basis || was_ahead {
            self.due.values_mut().for_each(|at| *at = 0);
            self.order = self.due.keys().map(|&spi| (0, spi)).collect();
        }
    }

    fn schedule(&mut self, spi: Spi, at: u64) {
        self.forget(spi);
        self.due.insert(spi, at);
        self.order.insert((at, spi));
    }

    fn take_due(&mut self, now: u64) -> Option<Spi> {
        let &(_, spi) = self.order.first().filter(|(at, _)| *at <= now)?;
        self.forget(spi);
        Some(spi)
    }
}

/// Returns the time of the next check, or why the peer's certificate is no longer acceptable. A connection that no
/// longer requires a certificate accepts any.
fn revalidate(record: &IkeRecord, now: u64, ctx: &Context<'_>) -> Result<u64, CloseReason> {
    let path = record.certified.as_ref().filter(|_| record.phase == Phase::Established);
    let authorities = ctx.gateway.connection(&record.connection).and_then(|it| it.remote_auth.trust_store());
    let Some((path, authorities)) = path.zip(authorities) else { return Ok(u64::MAX) };
    match authorities.revalidate(path, now) {
        Ok(()) => Ok(authorities.next_revalidation(path, now)),
        Err(ChainError::Revoked) => Err(CloseReason::Revoked),
        Err(_) => Err(CloseReason::Distrusted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_due_after_the_clock_is_set_back() {
        let mut checks = CertificateChecks::default();
        checks.follow((1, 1), 9_000_000);
        checks.schedule(Spi(7), 9_000_300);
        for (now, due) in [(8_999_999, None), (1_000, Some(Spi(7)))] {
            checks.follow((1, 1), now);
            assert_eq!(checks.take_due(now), due);
        }
    }
}
