//! The certificates that `pontoon pki` has issued, and which of them are revoked. The table holds no certificate and no
//! key, and is independent of the configuration, so no revision undoes a revocation.
//!
//! Invariants: a revocation is permanent until the certificate has expired; the number of entries is bounded.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use ipsec::policy::UserName;
use ipsec::record::IkeRecord;
use ipsec::types::Millis;

use super::State;
use super::codec::DecodeError;
use super::expiry::Expiry;
use super::limits::{CERTIFICATE_LEN_MAX, CERTIFICATES_MAX, CERTIFICATES_PER_COMMAND_MAX, COMPARED_CAS_MAX};
use super::members::ensure;
use super::outcome::{Effect, Refusal, Touched};
use crate::proto::command as pb;

/// One issued certificate. Times are Unix seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// See `crypto::certificate::IssuerId`.
    pub issuer: [u8; 32],
    /// Without leading zeros.
    pub serial: Vec<u8>,
    pub name: String,
    pub alternative_names: Vec<String>,
    pub is_gateway: bool,
    pub issued_at: u64,
    pub expires_at: u64,
    pub revoked_at: Option<u64>,
}

/// Adds the certificates that are unknown, and takes over the revocations of the known ones. Idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordCertificates {
    pub certificates: Vec<IssuedCertificate>,
    /// Unix seconds. A full table drops entries that have expired by then.
    pub at: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Certificates {
    pub(super) table: OrdMap<Key, Arc<IssuedCertificate>>,
    by_user: OrdSet<(UserName, Key)>,
}

/// The issuer and the serial number.
type Key = ([u8; 32], Vec<u8>);

impl Certificates {
    /// Returns the entries in the order of issuer and serial number.
    pub fn iter(&self) -> impl Iterator<Item = &IssuedCertificate> {
        self.table.values().map(|entry| &**entry)
    }

    /// Returns the user certificates that have this name, also as a further name.
    pub fn of_user(&self, name: &UserName) -> impl Iterator<Item = &IssuedCertificate> {
        let following = self.by_user.range((name.clone(), Key::default())..);
        let own = following.take_while(move |(user, _)| user == name);
        own.filter_map(|(_, key)| self.table.get(key)).map(|entry| &**entry)
    }

    /// Returns the certificate with which the peer of an IKE SA has authenticated, if it is in the table.
    pub fn of_sa(&self, record: &IkeRecord) -> Option<&IssuedCertificate> {
        let (issuer, serial) = presented(record)?;
        self.table.get(&(issuer, serial.to_vec())).map(|entry| &**entry)
    }

    fn insert(&mut self, entry: IssuedCertificate) {
        self.by_user.extend(entry.users().map(|user| (user, entry.key())));
        self.table.insert(entry.key(), Arc::new(entry));
    }

    fn record(
        &mut self,
        record: &RecordCertificates,
        expiry: Expiry,
    ) -> Result<(Effect, Vec<Touched>), Refusal> {
        if record.certificates.len() > CERTIFICATES_PER_COMMAND_MAX
            || !record.certificates.iter().all(IssuedCertificate::is_small)
        {
            return Err(Refusal::TooLarge);
        }
        let mut changed = false;
        for certificate in &record.certificates {
            let entry = match self.table.get(&certificate.key()) {
                None => certificate.clone(),
                Some(known) if known.revoked_at.is_none() && certificate.revoked_at.is_some() => {
                    IssuedCertificate { revoked_at: certificate.revoked_at, ..(**known).clone() }
                }
                Some(_) => continue,
            };
            self.insert(entry);
            changed = true;
        }
        if self.table.len() > CERTIFICATES_MAX {
            let expired = self.table.iter().filter(|(_, it)| it.expires_at < record.at);
            let excess = self.table.len() - CERTIFICATES_MAX;
            let removable = expiry.removable(expired.map(|(key, it)| (it.expires_at, key)), excess);
            for key in Vec::from_iter(removable.into_iter().cloned()) {
                let entry = self.table.remove(&key).expect("the entry was just found");
                for user in entry.users() {
                    self.by_user.remove(&(user, entry.key()));
                }
            }
        }
        match (self.table.len() <= CERTIFICATES_MAX, changed) {
            (false, _) => Err(Refusal::TooLarge),
            (true, true) => Ok((Effect::Done, vec![Touched::Certificates])),
            (true, false) => Ok((Effect::Unchanged, Vec::new())),
        }
    }

    /// Restores an entry from a snapshot or a backup.
    pub(super) fn restore(&mut self, entry: pb::IssuedCertificate) -> Result<(), &'static str> {
        let entry = IssuedCertificate::try_from(entry).map_err(|_| "a malformed certificate record")?;
        ensure(entry.is_small() && self.table.len() < CERTIFICATES_MAX, "oversized certificate records")?;
        ensure(!self.table.contains_key(&entry.key()), "a duplicate certificate record")?;
        self.insert(entry);
        Ok(())
    }
}

impl State {
    /// Returns the CAs whose directories have given the cluster all their records. For any other, it may lack some.
    pub fn compared_cas(&self) -> &[[u8; 32]] {
        &self.compared_cas
    }

    pub(super) fn mark_compared(&mut self, ca: [u8; 32]) -> (Effect, Vec<Touched>) {
        if self.compared_cas.contains(&ca) {
            return (Effect::Unchanged, Vec::new());
        }
        if self.compared_cas.len() == COMPARED_CAS_MAX {
            self.compared_cas.remove(0);
        }
        self.compared_cas.push(ca);
        (Effect::Done, vec![Touched::Certificates])
    }

    /// A new record ties the tunnels of its certificate to a user, who may be disabled.
    pub(super) fn record_certificates(
        &mut self,
        record: &RecordCertificates,
    ) -> Result<(Effect, Vec<Touched>), Refusal> {
        let new = record.certificates.iter().filter(|it| !self.certificates.table.contains_key(&it.key()));
        let tunnels =
            Vec::from_iter(new.flat_map(|it| self.sas.of_certificate(it)).map(|sa| Touched::Ike(sa.spi)));
        let (effect, touched) = self.certificates.record(record, self.expiry())?;
        Ok((effect, [touched, tunnels].concat()))
    }

    /// Returns the certificates that the removal of a user at the UTC time `at` revokes, as they would be afterwards.
    pub fn revocations_of(&self, name: &UserName, at: Millis) -> Vec<IssuedCertificate> {
        let now_s = at.0 / 1_000;
        let unrevoked = self.certificates.of_user(name).filter(|it| it.revoked_at.is_none());
        let usable = unrevoked.filter(|it| self.expiry() == Expiry::Reversible || it.expires_at >= now_s);
        usable.map(|it| IssuedCertificate { revoked_at: Some(now_s), ..it.clone() }).collect()
    }

    /// Revokes the certificates of a user. Returns whether there were any.
    pub(super) fn revoke_certificates(&mut self, name: &UserName, at: Millis) -> bool {
        let revoked = self.revocations_of(name, at);
        revoked.iter().for_each(|entry| self.certificates.insert(entry.clone()));
        !revoked.is_empty()
    }
}

/// Returns the issuer and the serial number of the certificate that the peer of an IKE SA has presented.
pub(super) fn presented(record: &IkeRecord) -> Option<([u8; 32], &[u8])> {
    record.certified.as_ref()?.links.first().map(|link| (link.issuer.0, &link.serial[..]))
}

impl IssuedCertificate {
    /// Returns the names of a user certificate, which are ASCII, as user names.
    pub(super) fn users(&self) -> impl Iterator<Item = UserName> {
        let names = std::iter::once(&self.name).chain(&self.alternative_names).filter(|_| !self.is_gateway);
        names.map(|name| UserName::from_stored(name.to_ascii_lowercase()))
    }

    fn key(&self) -> Key {
        (self.issuer, self.serial.clone())
    }

    fn is_small(&self) -> bool {
        prost::Message::encoded_len(&pb::IssuedCertificate::from(self)) <= CERTIFICATE_LEN_MAX
    }
}

impl From<&IssuedCertificate> for pb::IssuedCertificate {
    fn from(it: &IssuedCertificate) -> Self {
        pb::IssuedCertificate {
            issuer: it.issuer.to_vec(),
            serial: it.serial.clone(),
            name: it.name.clone(),
            alternative_names: it.alternative_names.clone(),
            is_gateway: it.is_gateway,
            issued_at: it.issued_at,
            expires_at: it.expires_at,
            revoked_at: it.revoked_at,
        }
    }
}

impl TryFrom<pb::IssuedCertificate> for IssuedCertificate {
    type Error = DecodeError;
    fn try_from(it: pb::IssuedCertificate) -> Result<Self, DecodeError> {
        Ok(IssuedCertificate {
            issuer: it.issuer.try_into().map_err(|_| DecodeError::Malformed("a certificate issuer"))?,
            serial: it.serial,
            name: it.name,
            alternative_names: it.alternative_names,
            is_gateway: it.is_gateway,
            issued_at: it.issued_at,
            expires_at: it.expires_at,
            revoked_at: it.revoked_at,
        })
    }
}

impl From<&RecordCertificates> for pb::RecordCertificates {
    fn from(it: &RecordCertificates) -> Self {
        pb::RecordCertificates { certificates: it.certificates.iter().map(Into::into).collect(), at: it.at }
    }
}

impl TryFrom<pb::RecordCertificates> for RecordCertificates {
    type Error = DecodeError;
    fn try_from(it: pb::RecordCertificates) -> Result<Self, DecodeError> {
        let certificates = it.certificates.into_iter().map(IssuedCertificate::try_from);
        Ok(RecordCertificates { certificates: certificates.collect::<Result<_, _>>()?, at: it.at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issued(serial: u32, expires_at: u64, revoked_at: Option<u64>) -> IssuedCertificate {
        IssuedCertificate {
            issuer: [7; 32],
            serial: serial.to_be_bytes().to_vec(),
            name: "alice".into(),
            alternative_names: Vec::new(),
            is_gateway: false,
            issued_at: 1,
            expires_at,
            revoked_at,
        }
    }

    fn record(table: &mut Certificates, certificate: IssuedCertificate, at: u64) -> Result<Effect, Refusal> {
        table
            .record(&RecordCertificates { certificates: vec![certificate], at }, Expiry::Reversible)
            .map(|(effect, _)| effect)
    }

    #[test]
    fn revocation_is_permanent() {
        let mut table = Certificates::default();
        for (revoked_at, effect, stored) in [
            (None, Effect::Done, None),
            (None, Effect::Unchanged, None),
            (Some(5), Effect::Done, Some(5)),
            (None, Effect::Unchanged, Some(5)),
            (Some(9), Effect::Unchanged, Some(5)),
        ] {
            assert_eq!(record(&mut table, issued(1, 100, revoked_at), 2), Ok(effect));
            assert_eq!(table.iter().map(|it| it.revoked_at).collect::<Vec<_>>(), [stored]);
        }
    }

    #[test]
    fn full_table_drops_only_expired_entries_and_still_revokes() {
        let mut table = Certificates::default();
        for serial in 0..CERTIFICATES_MAX as u32 {
            table.restore((&issued(serial, if serial == 0 { 50 } else { 100 }, None)).into()).unwrap();
        }
        assert_eq!(record(&mut table.clone(), issued(u32::MAX, 100, None), 50), Err(Refusal::TooLarge));
        assert_eq!(record(&mut table, issued(1, 100, Some(3)), 50), Ok(Effect::Done));
        // By the second clock, all entries have expired.
        for at in [51, 9_000] {
            let mut table = table.clone();
            assert_eq!(record(&mut table, issued(u32::MAX, 100, None), at), Ok(Effect::Done));
            assert_eq!(table.iter().filter(|it| it.expires_at == 100).count(), CERTIFICATES_MAX);
        }
    }
}
