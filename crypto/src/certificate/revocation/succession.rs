//! Decides which CRLs of one series stay in force when another one arrives (RFC 5280, 5.2.3).
//!
//! Normally the later `thisUpdate` wins. A CRL that arrives before that time is *early*: its date does not tell which
//! CRLs it follows. One early CRL is therefore kept beside the regular one, and both revoke. It stays early when its date
//! passes, or it would then replace the CRLs that were issued in the meantime.
//!
//! A wrong date that has passed on arrival looks like a CA that has restarted its numbering. So where dates and numbers
//! disagree, both CRLs are kept too.

use std::sync::Arc;

use super::delta::value;
use super::{IssuerId, RevocationList, Revocations};
use crate::certificate::CLOCK_SKEW_S;

impl RevocationList {
    /// Records the time of arrival, in Unix seconds. `was_early` keeps the result of a previous arrival.
    #[must_use]
    pub fn received(self, now: i64, was_early: bool) -> RevocationList {
        RevocationList { received_at: now, is_early: was_early || self.this_update > now, ..self }
    }

    pub fn is_early(&self) -> bool {
        self.is_early
    }

    /// Returns the seconds from its arrival to `thisUpdate`, if that was still ahead.
    pub fn lead_s(&self) -> Option<u64> {
        (self.this_update > self.received_at).then(|| self.this_update.abs_diff(self.received_at))
    }

    /// Returns whether `thisUpdate` is further ahead of `now` than a small clock difference explains.
    pub fn is_postdated(&self, now: i64) -> bool {
        self.this_update > now.saturating_add(CLOCK_SKEW_S)
    }

    /// Returns whether this stored CRL is a reason to drop `new`.
    pub fn blocks(&self, new: &RevocationList) -> bool {
        match (self.is_early, new.is_early) {
            (false, false) => !new.is_newer_than(self) && !new.may_follow(self, new.received_at),
            (false, true) => {
                !new.is_newer_than(self)
                    || self.has_higher_number(new) && self.includes(new) && !self.is_expired(new.received_at)
            }
            (true, false) => false,
            // While the dates are ahead, further entries are the best sign of the later CRL.
            (true, true) => match (self.includes(new), new.includes(self)) {
                (true, false) if self.this_update > new.received_at => true,
                (false, true) if new.this_update > new.received_at => false,
                _ => (value(&self.number), self.this_update) >= (value(&new.number), new.this_update),
            },
        }
    }

    /// Returns whether this new CRL, which no stored one blocks, takes the place of `old`.
    pub fn displaces(&self, old: &RevocationList) -> bool {
        match (self.is_early, old.is_early) {
            (false, true) => {
                !old.is_newer_than(self)
                    || !self.is_expired(self.received_at)
                        && (self.has_higher_number(old) || self.includes(old))
            }
            (false, false) => self.is_newer_than(old) && !old.may_follow(self, self.received_at),
            (true, is_old_early) => is_old_early,
        }
    }

    /// Returns whether both have the same issuer name and scope. Only then can one follow the other.
    pub fn is_same_series(&self, other: &RevocationList) -> bool {
        self.signer.subject_id == other.signer.subject_id && self.shares_scope(other)
    }

    /// `blocks` alone does not decide this, because an early CRL blocks no regular one, however old.
    fn follows(&self, old: &RevocationList) -> bool {
        let is_later = self.is_newer_than(old) || self.has_higher_number(old);
        is_later && old.is_same_series(self) && !old.blocks(self)
    }

    /// Returns whether this CRL lists all revocations of `old` that still hold. A delta omits those of its base.
    fn succeeds(&self, old: &RevocationList) -> bool {
        let is_complete = match (&self.base_number, &old.base_number) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(base), Some(old_base)) => value(base) <= value(old_base),
        };
        is_complete && self.follows(old)
    }

    /// Returns whether this delta CRL takes a certificate off hold.
    pub(super) fn releases(&self, serial: &[u8]) -> bool {
        self.released.binary_search_by(|known| (**known).cmp(serial)).is_ok()
    }

    /// Returns whether this CRL may have revoked a certificate after `other` was issued, whatever their dates say.
    fn may_follow(&self, other: &RevocationList, now: i64) -> bool {
        self.has_higher_number(other) && !self.is_expired(now) && !other.includes(self)
    }

    fn has_higher_number(&self, other: &RevocationList) -> bool {
        self.issuer() == other.issuer() && value(&self.number) > value(&other.number)
    }

    fn includes(&self, other: &RevocationList) -> bool {
        other.serials.iter().all(|serial| self.contains(serial))
    }
}

impl Revocations {
    /// Returns the CRLs of `ca` with a revocation that `next` lacks, unless a later CRL explains that. A later CRL may
    /// omit certificates that have expired or were on hold.
    pub fn undone_by(&self, next: &Revocations, ca: IssuerId) -> Vec<Arc<RevocationList>> {
        let offered = next.lists_of(ca);
        let mut lists = self.lists_of(ca);
        lists.retain(|old| {
            let has_successor = offered.iter().any(|new| new.succeeds(old));
            let is_lost = |serial: &[u8]| {
                self.is_revoked(ca, serial)
                    && !next.is_revoked(ca, serial)
                    && !offered.iter().any(|new| new.releases(serial) && new.follows(old))
            };
            !has_successor && old.serials.iter().any(|it| is_lost(it))
        });
        lists
    }
}
