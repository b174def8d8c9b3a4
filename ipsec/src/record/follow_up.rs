//! Negotiated SAs that await additional key exchanges: IKE_FOLLOWUP_KE after CREATE_CHILD_SA (RFC 9370, 2.2.4).
//!
//! This state is replicated, so a new owner can continue with the next exchange, whichever side initiated.

use crypto::Secret;
use crypto::kex::Group;

use crate::types::{Millis, Spi};

use super::{ChildRecord, IkeKeys, IkeRecord, IkeSuite, Phase, Refusal};

/// The shared secrets of the key exchanges completed so far for one SA.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SharedSecrets {
    /// The secret of the key exchange that accompanied the proposals; empty if there was none.
    pub first: Secret,
    /// The concatenated secrets of the additional key exchanges.
    pub additional: Secret,
}

/// A negotiated SA that has no keys yet.
#[derive(Clone, Debug, PartialEq)]
pub struct PendingSa {
    pub sa: AgreedSa,
    pub nonce_i: Vec<u8>,
    pub nonce_r: Vec<u8>,
    pub secrets: SharedSecrets,
    /// The number of additional key exchanges completed.
    pub done: u32,
}

#[derive(Clone, Debug, PartialEq)]
pub enum AgreedSa {
    Ike {
        spi: Spi,
        peer_spi: Spi,
        suite: IkeSuite,
    },
    /// Its keys are empty.
    Child(Box<ChildRecord>),
}

/// A peer-initiated SA that awaits the peer's next IKE_FOLLOWUP_KE request.
#[derive(Clone, Debug, PartialEq)]
pub struct AwaitedFollowUp {
    pub pending: PendingSa,
    /// The ADDITIONAL_KEY_EXCHANGE data that the next request must echo.
    pub link: Vec<u8>,
    /// When the next exchange was requested. UTC, chosen by the proposer.
    pub since: Millis,
}

/// A locally initiated SA, with the private key of the key exchange in progress.
#[derive(Clone, Debug, PartialEq)]
pub struct FollowUp {
    pub pending: PendingSa,
    pub private: Secret,
    /// The IKE SA created by the peer's colliding rekey, which lost to this one.
    pub collision: Option<Spi>,
}

impl SharedSecrets {
    pub fn of(first: Secret) -> SharedSecrets {
        SharedSecrets { first, additional: Secret::default() }
    }

    #[must_use]
    pub fn with_additional(self, additional: &Secret) -> SharedSecrets {
        let additional = Secret::from([self.additional.as_bytes(), additional.as_bytes()].concat());
        SharedSecrets { first: self.first, additional }
    }
}

impl PendingSa {
    /// Returns the method of the next key exchange, or `None` if all are complete.
    pub fn next(&self) -> Option<Group> {
        let additional = match &self.sa {
            AgreedSa::Ike { suite, .. } => suite.additional,
            AgreedSa::Child(child) => child.suite.additional,
        };
        additional.groups().nth(usize::try_from(self.done).ok()?)
    }

    /// Adds the secret of a completed key exchange.
    #[must_use]
    pub fn with_secret(self, shared: &Secret) -> PendingSa {
        PendingSa { secrets: self.secrets.with_additional(shared), done: self.done + 1, ..self }
    }
}

impl IkeRecord {
    pub(super) fn set_keys(&mut self, keys: &IkeKeys, secrets: &[super::UsedSecret]) -> Result<(), Refusal> {
        if self.phase != Phase::Connecting {
            return Err(Refusal::NotInThisPhase);
        }
        (self.keys, self.secrets) = (keys.clone(), secrets.to_vec());
        Ok(())
    }

    pub(super) fn set_follow_up(&mut self, awaited: Option<&AwaitedFollowUp>) -> Result<(), Refusal> {
        if awaited.is_some() && self.phase != Phase::Established {
            return Err(Refusal::NotInThisPhase);
        }
        self.follow_up = awaited.cloned().map(Box::new);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::record::{IkeRecord, samples};

    /// The peer may send on the Child SA as soon as it has responded to the last exchange.
    #[test]
    fn requested_child_is_reported_during_follow_up() {
        let record = IkeRecord { outstanding: Some(Box::new(samples::follow_up())), ..samples::record(1) };
        assert_eq!(record.requested_child(), Some(samples::child(1).spi_in));
    }
}
