//! Combines the base CRLs of one CA with its delta CRLs, which list the changes since a base CRL (RFC 5280, 5.2.4).
//!
//! The two kinds arrive independently and in any order. An entry of either kind revokes at once. The absence of an entry
//! counts only if the base CRL and the newest delta CRL leave no gap.

use std::sync::Arc;

use super::{IssuerId, RevocationList, Revocations};
use crate::certificate::trust::URLS_MAX;
use crate::certificate::{Certificate, PathRules, is_http};

/// The most delta CRLs of one scope, each for another base CRL. The earlier ones matter while a later base is missing.
const DELTAS_MAX: usize = 4;

/// How completely the known CRLs give a status, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coverage {
    /// The base CRL is missing, postdated or expired.
    NoBase,
    /// The newest delta CRL requires a later base CRL.
    OutdatedBase,
    /// The CA publishes delta CRLs, and the newest is missing or has expired.
    NoDelta,
    Complete,
}

impl RevocationList {
    pub fn is_delta(&self) -> bool {
        self.base_number.is_some()
    }

    /// Returns whether this is a base CRL of the CA and scope of `other`, and at least as new.
    pub fn can_replace(&self, other: &RevocationList) -> bool {
        !self.is_delta()
            && self.issuer() == other.issuer()
            && self.scope == other.scope
            && !other.is_newer_than(self)
    }

    /// Returns the URLs at which the delta CRLs of this base CRL can be fetched.
    pub fn http_delta_urls(&self) -> impl Iterator<Item = &String> {
        fetchable(self.delta_urls.as_deref().filter(|_| !self.is_delta()))
    }

    /// Returns the newest of `lists`, the CRLs of this CA, that is a delta CRL for the scope of this one. A postdated
    /// one is the last choice.
    pub fn newest_delta<'a>(
        &self,
        lists: &'a [Arc<RevocationList>],
        now: i64,
    ) -> Option<&'a Arc<RevocationList>> {
        let deltas = lists.iter().filter(|it| it.is_delta() && it.shares_scope(self));
        deltas.max_by_key(|&it| (!it.is_postdated(now), it.order()))
    }

    /// Returns what this CRL gives as the base for `lists`, the CRLs of its CA. `now` is in Unix seconds.
    pub fn coverage(&self, lists: &[Arc<RevocationList>], now: i64) -> Coverage {
        self.coverage_with(lists, false, PathRules::Rfc5280, now)
    }

    /// `is_announced` says that the certificate names delta CRLs.
    //= RV-8
    fn coverage_with(
        &self,
        lists: &[Arc<RevocationList>],
        is_announced: bool,
        rules: PathRules,
        now: i64,
    ) -> Coverage {
        let is_current = |list: &RevocationList| {
            !list.is_expired(now) && (rules == PathRules::Lenient || !list.is_postdated(now))
        };
        if self.is_delta() || !is_current(self) {
            return Coverage::NoBase;
        }
        let delta = self.newest_delta(lists, if rules == PathRules::Lenient { i64::MAX } else { now });
        let has_later = delta.is_some_and(|it| it.is_later_than(self));
        let fits =
            delta.and_then(|it| it.base_number.as_ref()).is_some_and(|it| value(it) <= value(&self.number));
        match delta {
            Some(_) if has_later && !fits => Coverage::OutdatedBase,
            Some(delta) if fits && is_current(delta) => Coverage::Complete,
            _ if has_later || is_announced || self.delta_urls.is_some() => Coverage::NoDelta,
            _ => Coverage::Complete,
        }
    }

    /// Also accepts a delta CRL whose issuing distribution point is its own URL, as given in the base CRL.
    pub(super) fn shares_scope(&self, other: &RevocationList) -> bool {
        let names = |base: &RevocationList, delta: &RevocationList| {
            let mut urls = base.delta_urls.iter().flatten();
            delta.is_delta() && delta.scope.as_ref().is_some_and(|scope| urls.any(|url| scope.has_url(url)))
        };
        self.scope == other.scope || names(self, other) || names(other, self)
    }

    /// Stricter than `is_newer_than`, because it lets a CRL cancel the entries of another: number and time must agree.
    fn is_later_than(&self, other: &RevocationList) -> bool {
        value(&self.number) > value(&other.number) && self.this_update >= other.this_update
    }
}

impl Revocations {
    /// Returns how completely the CRLs of `issuer` cover one of its certificates. `now` is in Unix seconds.
    pub fn coverage(&self, issuer: IssuerId, certificate: &Certificate, now: i64) -> Coverage {
        self.coverage_under(PathRules::Rfc5280, issuer, certificate, now)
    }

    pub(super) fn coverage_under(
        &self,
        rules: PathRules,
        issuer: IssuerId,
        certificate: &Certificate,
        now: i64,
    ) -> Coverage {
        let (lists, is_announced) = (self.lists_of(issuer), certificate.delta_urls.is_some());
        let bases = lists.iter().filter(|list| list.covers(certificate, rules));
        bases
            .map(|base| base.coverage_with(&lists, is_announced, rules, now))
            .max()
            .unwrap_or(Coverage::NoBase)
    }

    /// Returns where to fetch delta CRLs for a certificate, according to itself and to its base CRLs.
    pub fn delta_urls(&self, issuer: IssuerId, certificate: &Certificate) -> Vec<String> {
        let lists = self.lists_of(issuer);
        let of_bases = lists
            .iter()
            .filter(|list| list.covers(certificate, PathRules::Lenient))
            .flat_map(|it| it.http_delta_urls());
        // These are shared with the other nodes, so all nodes must be able to read delta CRLs.
        let own = certificate.delta_urls.as_deref().filter(|_| self.sources().requires_deltas);
        fetchable(own).chain(of_bases).cloned().collect()
    }
}

/// Adds a CRL to those of its CA. Returns false if one of the same kind and scope blocks it.
pub(super) fn insert(lists: &mut Vec<Arc<RevocationList>>, list: &Arc<RevocationList>) -> bool {
    let is_alike = |it: &Arc<RevocationList>| it.scope == list.scope && it.is_delta() == list.is_delta();
    if lists.iter().any(|old| is_alike(old) && old.blocks(list)) {
        return false;
    }
    lists.retain(|old| {
        !(is_alike(old) && (old.base_number == list.base_number || old.is_early) && list.displaces(old))
    });
    if lists.iter().filter(|old| is_alike(old)).count() >= DELTAS_MAX
        && let Some(oldest) = lists.iter().position(is_alike)
    {
        lists.remove(oldest);
    }
    lists.push(list.clone());
    true
}

/// Returns whether one of a CA's CRLs lists `serial`, unless a later base CRL replaces it or a later delta CRL releases
/// the certificate from hold.
pub(super) fn is_listed(lists: &[Arc<RevocationList>], serial: &[u8]) -> bool {
    let cancels = |later: &RevocationList, list: &RevocationList| {
        !later.is_early
            && later.shares_scope(list)
            && later.is_later_than(list)
            && (!later.is_delta() || later.releases(serial))
    };
    lists.iter().any(|list| list.contains(serial) && !lists.iter().any(|later| cancels(later, list)))
}

fn fetchable(urls: Option<&[String]>) -> impl Iterator<Item = &String> {
    urls.into_iter().flatten().filter(|url| is_http(url)).take(URLS_MAX)
}

/// Returns a key that orders numbers without leading zeros.
pub(super) fn value(number: &[u8]) -> (usize, &[u8]) {
    (number.len(), number)
}
