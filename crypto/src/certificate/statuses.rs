//! The OCSP statuses that a node knows, and the certificates whose status it should ask for again.
//!
//! Nothing here lists the tunnels. Their owner revalidates each when its status is due, which marks the status as
//! wanted. A new owner therefore continues without any state from its predecessor.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::{CLOCK_SKEW_S, Certificate, IssuerId, OcspStatus, PathLink, PathRules, has_scheme};

/// The most certificates whose status is kept.
const STATUSES_MAX: usize = 200_000;
/// The most certificates that wait for a refresh. Others are wanted again at their next revalidation.
const WANTED_MAX: usize = 8_192;
/// A status is due after half of its validity, within these bounds.
const REFRESH_S_MIN: i64 = 10;
const REFRESH_S_MAX: i64 = 3_600;
/// Without a current status: the pause before an authentication asks again, and before a tunnel does.
const AUTHENTICATION_RETRY_S: i64 = 10;
const TUNNEL_RETRY_S: i64 = 300;
/// Unused entries are removed whenever the table has doubled, but not below this size.
const PRUNE_LEN_MIN: usize = 1_024;

/// Where a configuration gets revocation data, besides its own CRLs, and by which rules it validates.
#[derive(Clone, Debug)]
pub struct RevocationSources {
    /// Whether the CRL distribution points in certificates are followed.
    pub follows_crl_urls: bool,
    /// Whether a base CRL without its delta CRL counts as no CRL, and the delta CRLs in certificates are followed.
    pub requires_deltas: bool,
    /// Whether the OCSP responders in certificates are asked.
    pub follows_ocsp_urls: bool,
    /// Whether that includes those with an HTTPS URL.
    pub follows_https_responders: bool,
    pub ocsp: BTreeMap<IssuerId, Responders>,
    /// The URLs in `crl`, each with the CAs of its authority.
    pub crl_urls: BTreeMap<String, BTreeSet<IssuerId>>,
    pub rules: PathRules,
}

/// The configured OCSP responders of one CA.
#[derive(Clone, Debug)]
pub struct Responders {
    pub ca: Certificate,
    pub urls: Vec<String>,
    /// Signers that need no certificate from the CA.
    pub signers: Vec<Certificate>,
}

impl Default for RevocationSources {
    fn default() -> RevocationSources {
        RevocationSources {
            follows_crl_urls: true,
            requires_deltas: false,
            follows_ocsp_urls: false,
            follows_https_responders: false,
            ocsp: BTreeMap::new(),
            crl_urls: BTreeMap::new(),
            rules: PathRules::Rfc5280,
        }
    }
}

impl RevocationSources {
    /// Returns the URLs to ask about a certificate of this CA, the configured ones first.
    pub fn responders<'a>(
        &'a self,
        ca: IssuerId,
        certificate: &'a Certificate,
    ) -> impl Iterator<Item = &'a String> {
        let configured = self.ocsp.get(&ca).into_iter().flat_map(|it| &it.urls);
        let named = certificate.ocsp_urls.iter().filter(|_| self.follows_ocsp_urls);
        configured.chain(named.filter(|url| self.follows_https_responders || has_scheme(url, "http")))
    }
}

/// Clones share state. Times are in Unix seconds.
#[derive(Clone, Default)]
pub struct Statuses(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    entries: BTreeMap<PathLink, Entry>,
    /// The CAs for which a responder is known.
    served: BTreeSet<IssuerId>,
    wanted: BTreeSet<PathLink>,
    pruned_len: usize,
    /// The number of revocations, and of changes that make statuses due earlier than `wanted_at` said.
    changes: u64,
}

struct Entry {
    status: Option<OcspStatus>,
    asked_at: i64,
    /// Whether the last question was answered.
    is_answered: bool,
    /// Whether it has gone to only some responders of the CA.
    is_partial: bool,
}

impl Statuses {
    /// Returns the newest status, which may have expired.
    pub fn get(&self, link: &PathLink) -> Option<OcspStatus> {
        self.table().entries.get(link)?.status
    }

    /// Returns whether the last question about this certificate was answered.
    pub fn is_answered(&self, link: &PathLink) -> bool {
        self.table().entries.get(link).is_some_and(|entry| entry.is_answered)
    }

    /// Returns whether an authentication should ask about this certificate.
    pub fn is_due(&self, link: &PathLink, now: i64) -> bool {
        self.table().is_due(link, now, AUTHENTICATION_RETRY_S)
    }

    /// Records the outcome of a question. An older status never replaces a newer one, except for a "good" from a time
    /// when the clocks were ahead, which would hide every revocation until then.
    pub fn record(&self, link: &PathLink, answer: Option<OcspStatus>, now: i64) {
        let mut table = self.table();
        table.prune(now);
        let known = table.entries.get(link).and_then(|entry| entry.status);
        let is_usable = |it: &OcspStatus| it.is_revoked || it.this_update <= now.saturating_add(CLOCK_SKEW_S);
        let status = known
            .into_iter()
            .chain(answer)
            .filter(is_usable)
            .max_by_key(|it| (it.this_update, it.is_revoked));
        let is_revoked = |status: Option<OcspStatus>| status.is_some_and(|it| it.is_revoked);
        table.changes += u64::from(is_revoked(status) && !is_revoked(known));
        table.entries.insert(
            link.clone(),
            Entry { status, asked_at: now, is_answered: answer.is_some(), is_partial: false },
        );
    }

    /// Notes that the last question has left out responders of the CA, which a tunnel should ask soon.
    pub fn mark_partial(&self, link: &PathLink) {
        self.table().entries.entry(link.clone()).and_modify(|entry| entry.is_partial = true);
    }

    /// Notes that a decision has depended on this certificate's status.
    pub(super) fn want(&self, link: &PathLink, now: i64) {
        let mut table = self.table();
        if table.served.contains(&link.issuer)
            && table.wanted.len() < WANTED_MAX
            && table.is_due(link, now, TUNNEL_RETRY_S)
        {
            table.wanted.insert(link.clone());
        }
    }

    /// Returns the time from which `want` has an effect, or `None` if no responder is known.
    pub(super) fn wanted_at(&self, link: &PathLink, now: i64) -> Option<i64> {
        let table = self.table();
        let expiry = table.entries.get(link).and_then(|entry| entry.status).map(|it| it.next_update);
        let due = table.due_at(link, now, TUNNEL_RETRY_S);
        let due = expiry.filter(|expiry| now < *expiry).map_or(due, |expiry| expiry.min(due));
        table.served.contains(&link.issuer).then_some(due)
    }

    pub(super) fn changes(&self) -> u64 {
        self.table().changes
    }

    /// Takes the certificates to ask about. From now on, only those of the CAs in `served` are wanted.
    pub fn take_wanted(&self, served: BTreeSet<IssuerId>) -> BTreeSet<PathLink> {
        let mut table = self.table();
        table.changes += u64::from(!served.is_subset(&table.served));
        table.served = served;
        std::mem::take(&mut table.wanted)
    }

    /// Makes all statuses due for a new configuration. Forgets those for which it may have no signer or no responder.
    pub fn reconsider(&self, has_responder: impl Fn(IssuerId) -> bool) {
        let mut table = self.table();
        table.changes += 1;
        table.entries.retain(|link, entry| {
            entry.asked_at = 0;
            has_responder(link.issuer)
                && entry.status.is_some_and(|status| status.is_revoked || !status.has_configured_signer)
        });
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }
}

impl Table {
    fn is_due(&self, link: &PathLink, now: i64, retry_s: i64) -> bool {
        self.due_at(link, now, retry_s) <= now
    }

    /// Returns when to ask again, provided that the status does not expire between `now` and then.
    fn due_at(&self, link: &PathLink, now: i64, retry_s: i64) -> i64 {
        let Some(entry) = self.entries.get(link) else { return now };
        // The clock was ahead at the last question.
        if entry.asked_at > now.saturating_add(CLOCK_SKEW_S) {
            return now;
        }
        let pause = match entry.status.filter(|status| now < status.next_update) {
            Some(status) => {
                // Repeating a failed question keeps the warning about its responder raised.
                let longest = if entry.is_answered { REFRESH_S_MAX } else { TUNNEL_RETRY_S };
                ((status.next_update - status.this_update) / 2).clamp(REFRESH_S_MIN, longest)
            }
            // The status has expired since it was received.
            None if entry.is_answered && entry.status.is_some_and(|it| entry.asked_at < it.next_update) => 0,
            None if entry.is_partial => AUTHENTICATION_RETRY_S,
            None => retry_s,
        };
        entry.asked_at.saturating_add(pause)
    }

    fn prune(&mut self, now: i64) {
        if self.entries.len() >= PRUNE_LEN_MIN.max(2 * self.pruned_len) {
            self.entries.retain(|_, entry| {
                now - entry.asked_at < TUNNEL_RETRY_S
                    || entry.status.is_some_and(|status| status.is_revoked || now < status.next_update)
            });
            self.pruned_len = self.entries.len();
        }
        // A status that is dropped is asked for again.
        if self.entries.len() >= STATUSES_MAX {
            self.entries.pop_first();
        }
    }
}

impl fmt::Debug for Statuses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Statuses({})", self.table().entries.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CA: IssuerId = IssuerId([1; 32]);

    fn status(is_revoked: bool, this_update: i64) -> Option<OcspStatus> {
        Some(OcspStatus {
            is_revoked,
            this_update,
            next_update: this_update + 100,
            has_configured_signer: false,
        })
    }

    #[test]
    fn replayed_status_does_not_undo_a_revocation() {
        let (statuses, link) = (Statuses::default(), PathLink { issuer: CA, serial: vec![7] });
        for (answer, is_revoked) in [
            (status(false, 1_000), false),
            (status(true, 1_010), true),
            (status(false, 1_000), true),
            (status(false, 1_010), true),
            (None, true),
            (status(false, 1_011), false),
        ] {
            statuses.record(&link, answer, 1_020);
            assert_eq!(statuses.get(&link).unwrap().is_revoked, is_revoked, "{answer:?}");
        }
    }

    #[test]
    fn postdated_status_does_not_hide_a_revocation() {
        let (statuses, link) = (Statuses::default(), PathLink { issuer: CA, serial: vec![7] });
        statuses.record(&link, status(false, 9_000_000), 9_000_000);
        statuses.record(&link, status(true, 1_000), 1_000);
        assert_eq!(statuses.get(&link), status(true, 1_000));
    }

    #[test]
    fn status_is_due_by_validity_and_outcome() {
        let link = PathLink { issuer: CA, serial: vec![7] };
        for (answer, now, at_login, for_tunnel) in [
            (status(false, 1_000), 1_049, false, false),
            (status(false, 1_000), 1_050, true, true),
            (status(false, 910), 1_010, true, true),
            (status(true, 100), 1_009, false, false),
            (None, 1_009, false, false),
            (None, 1_010, true, false),
            (None, 1_300, true, true),
        ] {
            let statuses = Statuses::default();
            statuses.want(&link, now);
            assert!(statuses.take_wanted([CA].into()).is_empty(), "no responder was known");
            statuses.record(&link, answer, 1_000);
            statuses.want(&link, now);
            let found = (statuses.is_due(&link, now), !statuses.take_wanted([CA].into()).is_empty());
            assert_eq!(found, (at_login, for_tunnel), "{answer:?} at {now}");
            assert_eq!(statuses.wanted_at(&link, 1_000).map(|at| at <= now), Some(for_tunnel));
        }
    }

    #[test]
    fn changes_count_only_what_makes_a_tunnel_due_early() {
        let (statuses, link) = (Statuses::default(), PathLink { issuer: CA, serial: vec![7] });
        assert_eq!(statuses.wanted_at(&link, 1_000), None, "no responder is known");
        let steps: [(&dyn Fn(), u64); 6] = [
            (&|| drop(statuses.take_wanted([CA].into())), 1),
            (&|| drop(statuses.take_wanted([CA].into())), 1),
            (&|| statuses.record(&link, status(false, 1_000), 1_000), 1),
            (&|| statuses.record(&link, status(true, 1_010), 1_010), 2),
            (&|| statuses.record(&link, status(true, 1_020), 1_020), 2),
            (&|| statuses.reconsider(|_| true), 3),
        ];
        for (step, changes) in steps {
            step();
            assert_eq!(statuses.changes(), changes);
        }
    }

    #[test]
    fn new_configuration_forgets_what_a_configured_signer_said() {
        let statuses = Statuses::default();
        let [by_ca, by_signer] = [7, 8].map(|serial| PathLink { issuer: CA, serial: vec![serial] });
        statuses.record(&by_ca, status(false, 1_000), 1_000);
        let signed = status(false, 1_000).map(|it| OcspStatus { has_configured_signer: true, ..it });
        statuses.record(&by_signer, signed, 1_000);
        statuses.reconsider(|_| true);
        assert_eq!((statuses.get(&by_ca), statuses.get(&by_signer)), (status(false, 1_000), None));
        assert!(statuses.is_due(&by_ca, 1_001));
    }

    #[test]
    fn lasting_status_is_due_after_a_failure_or_a_corrected_clock() {
        let (statuses, link) = (Statuses::default(), PathLink { issuer: CA, serial: vec![7] });
        statuses.record(
            &link,
            status(false, 1_000).map(|it| OcspStatus { next_update: 90_000, ..it }),
            1_000,
        );
        assert!(!statuses.is_due(&link, 1_300));
        for asked_at in [1_000, 9_000_000] {
            statuses.record(&link, None, asked_at);
            assert!(statuses.is_due(&link, 1_300), "{asked_at}");
        }
    }
}
