//! Finds the revocations that a CA's directory has made without knowing of a further certificate that the cluster had issued.
//!
//! Only the administrator knows whether that one is meant too. Until `pki revoke` decides it, the two stores keep the difference
//! that shows it: the directory does not learn of the certificate, and a revocation that the cluster reports stays in the CRL.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use node_api::ClusterCertificates;
use node_api::error::UserError;
use node_api::text::abridged;
use node_pki::record;
use raft_state::IssuedCertificate;

use super::now_s;
use crate::Context;

/// The most users that the warning names.
const NAMES_LISTED_MAX: usize = 100;

#[derive(Debug, Default)]
pub struct Missed {
    /// In lower case.
    names: BTreeSet<String>,
    /// The records that only one store has, by their serial numbers.
    held_back: BTreeMap<Vec<u8>, IssuedCertificate>,
}

impl Missed {
    /// `records` are the directory's, and `known` is the cluster's whole list.
    pub fn find(records: &[IssuedCertificate], known: &ClusterCertificates) -> Result<Missed, UserError> {
        let mut revoked_at = BTreeMap::new();
        for record in records {
            let last = revoked_at.entry((record.issuer, record.name.to_ascii_lowercase())).or_default();
            *last = record.revoked_at.max(*last);
        }
        let own: BTreeSet<&Vec<u8>> = records.iter().map(|it| &it.serial).collect();
        let mut missed = Missed::default();
        for listed in known.certificates.iter().filter(|it| it.revoked_at.is_none()) {
            let record = record::from_json(listed).map_err(UserError::failed)?;
            if own.contains(&record.serial) || record.expires_at < now_s() {
                continue;
            }
            for name in [&record.name].into_iter().chain(&record.alternative_names) {
                let key = (record.issuer, name.to_ascii_lowercase());
                if revoked_at.get(&key).is_some_and(|at| *at > Some(record.issued_at)) {
                    missed.names.insert(key.1);
                    missed.held_back.insert(record.serial.clone(), record.clone());
                }
            }
        }
        let reported = BTreeSet::from_iter(known.revoked_by_crl.iter().filter_map(|it| hex::decode(it).ok()));
        let in_crl = records.iter().filter(|it| it.revoked_at.is_some() && reported.contains(&it.serial));
        let in_crl = in_crl.filter(|it| missed.names.contains(&it.name.to_ascii_lowercase()));
        missed.held_back.extend(in_crl.map(|it| (it.serial.clone(), it.clone())));
        Ok(missed)
    }

    pub fn is_empty(&self) -> bool {
        self.held_back.is_empty()
    }

    pub fn holds_back(&self, record: &IssuedCertificate) -> bool {
        self.held_back.contains_key(&record.serial)
    }

    pub fn held_back(&self) -> impl Iterator<Item = &IssuedCertificate> {
        self.held_back.values()
    }

    /// Leaves `name` out of the warning.
    pub fn on_decision(&mut self, name: &str) {
        self.names.remove(&name.to_ascii_lowercase());
    }

    pub fn warn(&self, dir: &Path, context: &Context) {
        if self.names.is_empty() {
            return;
        }
        context.out.warn(&format!(
            "warning: the CA's directory has revoked {}, but not a further certificate that the cluster had issued; \
             run `pontoon pki revoke NAME --dir {}`, with the --serial of the revoked one if the other should stay valid",
            abridged(&Vec::from_iter(self.names.iter().cloned()), NAMES_LISTED_MAX, ", "),
            dir.display()
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocation_misses_only_an_earlier_valid_certificate_that_the_directory_lacks() {
        let own = IssuedCertificate {
            name: "Anna".into(),
            issuer: [1; 32],
            serial: vec![1],
            alternative_names: Vec::new(),
            is_gateway: false,
            issued_at: 10,
            expires_at: now_s() + 1_000,
            revoked_at: Some(30),
        };
        type Change = fn(&mut IssuedCertificate);
        let cases: [(&str, Change, bool); 8] = [
            ("a renewal", |_| {}, true),
            (
                "a further name",
                |it| it.alternative_names = vec![std::mem::replace(&mut it.name, "pc".into())],
                true,
            ),
            ("another name", |it| it.name = "ben".into(), false),
            ("another CA", |it| it.issuer = [2; 32], false),
            ("the revoked one itself", |it| it.serial = vec![1], false),
            ("issued afterwards", |it| it.issued_at = 30, false),
            ("revoked", |it| it.revoked_at = Some(40), false),
            ("expired", |it| it.expires_at = 50, false),
        ];
        for (what, change, is_missed) in cases {
            let mut other =
                IssuedCertificate { serial: vec![2], issued_at: 20, revoked_at: None, ..own.clone() };
            change(&mut other);
            let mut known = ClusterCertificates::default();
            known.certificates.push(record::to_json(&other));
            let missed = Missed::find(std::slice::from_ref(&own), &known).unwrap();
            assert_eq!([missed.holds_back(&other), missed.holds_back(&own)], [is_missed, false], "{what}");
            known.revoked_by_crl.push("01".into());
            let missed = Missed::find(std::slice::from_ref(&own), &known).unwrap();
            assert_eq!(missed.holds_back(&own), is_missed, "{what}, in a CRL");
        }
    }
}
