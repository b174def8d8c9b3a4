//! The time for which the authentication of an IKE SA is valid (RFC 4478).

use crate::types::Millis;

use super::IkeRecord;
use super::codec::pb;

/// The deadlines of one authentication, in UTC. A rekey authenticates neither side, so the new IKE SA inherits them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthLifetime {
    /// The time at which the IKE SA is deleted.
    pub until: Millis,
    /// The time at which we reauthenticate, or ask the peer to if only it can initiate. `None` if the peer has been asked.
    pub renew_at: Option<Millis>,
}

impl IkeRecord {
    /// Returns the next revision of this record with `lifetime`, or `None` if its own ends no later.
    pub fn with_shorter_auth(&self, lifetime: AuthLifetime) -> Option<IkeRecord> {
        let shortens = self.auth_lifetime.is_none_or(|before| lifetime.until < before.until);
        shortens.then(|| IkeRecord {
            auth_lifetime: Some(lifetime),
            revision: self.revision.next(),
            ..self.clone()
        })
    }
}

impl From<AuthLifetime> for pb::AuthLifetime {
    fn from(it: AuthLifetime) -> Self {
        pb::AuthLifetime { until: it.until.0, renew_at: it.renew_at.map(|at| at.0) }
    }
}

impl From<pb::AuthLifetime> for AuthLifetime {
    fn from(it: pb::AuthLifetime) -> Self {
        AuthLifetime { until: Millis(it.until), renew_at: it.renew_at.map(Millis) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{CloseReason, Phase, Step, samples};

    #[test]
    fn golden_auth_lifetime() {
        let auth_lifetime = Some(AuthLifetime { until: Millis(900), renew_at: None });
        let record = IkeRecord { auth_lifetime, ..samples::record(7) };
        let steps = vec![
            Step::Establish(Box::new(record)),
            Step::LimitAuth(AuthLifetime { until: Millis(800), renew_at: Some(Millis(700)) }),
            Step::SetPhase(Phase::Closing { why: CloseReason::Reauthenticated }),
            Step::Remove { why: CloseReason::AuthExpired },
        ];
        samples::assert_golden_change("auth-lifetime.v2.bin", 7, steps);
    }
}
