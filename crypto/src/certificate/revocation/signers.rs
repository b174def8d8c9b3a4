//! The keys that sign CRLs, by the name of their CA. `trust::status` decides whether two keys belong to the same CA.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{CrlTable, IssuerId, RevocationList, Revocations};
use crate::certificate::Certificate;
use crate::certificate::name::NameId;

impl Revocations {
    /// Makes these certificates available for the paths of CRL signers. They gain no trust.
    pub fn add_cas(&self, cas: &[Certificate]) {
        let mut known = self.0.write();
        cas.iter().for_each(|ca| known.add_ca(ca));
    }

    /// Like `put`, for the CRL at `url`.
    pub fn put_from(&self, url: &str, list: Arc<RevocationList>) {
        let signer = list.signer.clone();
        self.put(list);
        self.0.write().publishers.insert(url.to_owned(), signer);
    }

    /// Returns the keys that sign for the name of `ca` at these URLs, or else the key of `ca`.
    pub fn signers_at(&self, urls: &[String], ca: &Certificate) -> Vec<IssuerId> {
        let known = self.0.read();
        let all = urls.iter().filter_map(|url| known.publishers.get(url));
        let named: Vec<IssuerId> = all.filter(|it| it.subject_id == ca.subject_id).map(|it| it.id).collect();
        if named.is_empty() { vec![ca.id] } else { named }
    }

    /// Returns the configured URLs that have supplied no CRL, or only one that has expired, each with its CAs.
    pub(in crate::certificate) fn urls_without_crl(&self, now: i64) -> Vec<(String, BTreeSet<IssuerId>)> {
        let known = self.0.read();
        let has_crl = |url: &String| {
            let lists = known.publishers.get(url).and_then(|signer| known.lists.get(&signer.id));
            lists.is_some_and(|lists| lists.iter().any(|list| !list.is_delta() && !list.is_expired(now)))
        };
        let lacking = known.sources.crl_urls.iter().filter(|(url, _)| !has_crl(url));
        lacking.map(|(url, cas)| (url.clone(), cas.clone())).collect()
    }

    pub(in crate::certificate) fn cas(&self) -> Arc<Vec<Certificate>> {
        self.0.read().cas.clone()
    }

    /// Returns the keys other than `own` that have signed a CRL under this name, each with the date of its last one.
    pub(in crate::certificate) fn namesakes(&self, name: NameId, own: IssuerId) -> Vec<(IssuerId, i64)> {
        let known = self.0.read();
        let last = known.lists.values().filter_map(|lists| lists.last());
        let named = last.filter(|it| it.signer.subject_id == name && it.issuer() != own);
        named.map(|it| (it.issuer(), it.this_update)).collect()
    }
}

impl CrlTable {
    pub(super) fn add_ca(&mut self, ca: &Certificate) {
        if !self.cas.contains(ca) {
            Arc::make_mut(&mut self.cas).push(ca.clone());
            self.changes += 1;
        }
    }
}
