//! Relates IKE SAs to managed users, and checks and records their logins.
//!
//! An IKE SA belongs to the user whose password authenticated it. From cluster version 3, it also belongs to each user
//! that its certificate names, if the cluster issued that certificate. The identity that the peer claims does not matter.

use ipsec::policy::{ManagedUser, UserName};
use ipsec::record::{IkeRecord, Phase, Refusal, Step, UsedSecret};
use ipsec::types::{Millis, Spi};

use super::USER_SETTINGS_VERSION;
use crate::State;
use crate::upload::Hashed;

impl State {
    /// Returns whether the cluster has reached `USER_SETTINGS_VERSION`.
    pub fn has_user_settings(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.version >= USER_SETTINGS_VERSION)
    }

    /// Returns the users of an IKE SA. Only a certificate with further names can have more than one.
    pub fn users_of(&self, record: &IkeRecord) -> Vec<&ManagedUser> {
        let certificate = self.certificates.of_sa(record).filter(|_| self.has_user_settings());
        let certified = certificate.into_iter().flat_map(|certificate| certificate.users());
        record.managed_user().into_iter().chain(certified).filter_map(|name| self.users.get(&name)).collect()
    }

    /// Returns the first of `users_of`.
    pub fn user_of(&self, record: &IkeRecord) -> Option<&ManagedUser> {
        self.users_of(record).first().copied()
    }

    /// Returns the established IKE SAs of a managed user.
    pub fn records_of_user(&self, name: &UserName) -> Vec<Spi> {
        let identity = name.identity();
        let by_password = self
            .sas
            .of_peer(&identity)
            .filter(|record| record.peer_id == identity && record.managed_user().is_some());
        let certificates = self.certificates.of_user(name).filter(|_| self.has_user_settings());
        let all = by_password.chain(certificates.flat_map(|it| self.sas.of_certificate(it)));
        all.filter(|record| record.phase == Phase::Established).map(|record| record.spi).collect()
    }

    /// Refuses a new IKE SA whose user or password has changed since its decision, or that takes a fixed address of
    /// another user.
    pub(crate) fn check_login(&self, step: &Step, at: Millis) -> Result<(), Refusal> {
        let Step::Establish(record) = step else { return Ok(()) };
        let is_current = |user: &ManagedUser| record.secrets.contains(&UsedSecret::of_user(user));
        if record.managed_user().is_some_and(|name| !self.users.get(&name).is_some_and(is_current))
            || self.users_of(record).iter().any(|user| !user.is_active(at))
        {
            return Err(Refusal::Stale);
        }
        if self.users.may_hold_addresses(record) { Ok(()) } else { Err(Refusal::AddressTaken) }
    }

    pub(crate) fn record_login(&mut self, step: &Step, at: Millis) {
        if let Step::Establish(record) = step
            && self.has_user_settings()
            && let Some(user) = self.user_of(record)
        {
            let user = ManagedUser { last_login_at: Some(at), ..user.clone() };
            self.users.by_name.insert(user.name.clone(), Hashed::new(user));
        }
    }
}
