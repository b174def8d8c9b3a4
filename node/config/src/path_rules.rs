//! Which rules a revision applies to the certificates of peers.
//!
//! A revision that an earlier release stored keeps the lenient rules, so that an upgrade locks no peer out. `apply` marks
//! a revision with an extra entry among its files. Earlier releases skip that entry, and a rollback, a restore and
//! `config certificate` copy it with the other files.

use crypto::Secret;
use crypto::certificate::{Certificate, PathRules, Tolerated};
use ipsec::policy::Gateway;

use crate::source::{GatewaySource, PATH_RULES_MARKER};

impl GatewaySource {
    pub fn path_rules(&self) -> PathRules {
        if self.files.contains_key(PATH_RULES_MARKER) { PathRules::Rfc5280 } else { PathRules::Lenient }
    }

    pub fn mark_path_rules(&mut self) {
        self.files.insert(PATH_RULES_MARKER.to_owned(), Secret::from_slice(b"1"));
    }

    /// Removes the mark if it means nothing for `gateway`, the policy of this source.
    pub fn unmark_unused_path_rules(&mut self, gateway: &Gateway) {
        if rules_of(gateway).is_none() {
            self.files.remove(PATH_RULES_MARKER);
        }
    }
}

/// Returns `None` if no connection trusts a CA.
pub fn rules_of(gateway: &Gateway) -> Option<PathRules> {
    trusted_cas(gateway).next().map(|_| gateway.revocations.sources().rules)
}

/// Describes the peers that the rules of RFC 5280 refuse because of a configured CA. `now_s` is in Unix seconds.
pub fn refused_by_cas(gateway: &Gateway, now_s: i64) -> Vec<String> {
    let mut cas = Vec::new();
    for ca in trusted_cas(gateway) {
        if !cas.contains(ca) {
            cas.push(ca.clone());
        }
    }
    Tolerated::among(&cas, now_s).iter().map(Tolerated::to_string).collect()
}

/// Describes the peers that this node has admitted only under the lenient rules.
pub fn tolerated_peers(gateway: &Gateway) -> Vec<String> {
    gateway.revocations.tolerated().iter().map(Tolerated::to_string).collect()
}

/// Passes the record of those peers on to the next revision, if that is lenient too.
pub(crate) fn inherit_tolerated(next: &Gateway, previous: &Gateway) {
    if rules_of(next) == Some(PathRules::Lenient) {
        previous.revocations.tolerated().into_iter().rev().for_each(|it| next.revocations.note_tolerated(it));
    }
}

pub(crate) fn trusted_cas(gateway: &Gateway) -> impl Iterator<Item = &Certificate> {
    gateway.connections.iter().filter_map(|it| it.remote_auth.trust_store()).flat_map(|it| it.certificates())
}
