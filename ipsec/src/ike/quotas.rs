//! The CPU time and the half-open IKE SAs that unauthenticated peers get on one node (I13).
//!
//! ```text
//!   IKE_SA_INIT ─┬─ valid cookie ──> the share of its address ─── used up ─> dropped
//!                └─ none ──────────> the share of all unproven ── used up ─> COOKIE
//!   an authentic request moves the attempt to its address; a login refunds its work
//! ```
//!
//! Only failed and unfinished attempts count, so many users behind one address do not limit each other. An unproven
//! attempt is never charged to the address that it claims, or a spoofed flood could lock that address out. But an
//! identity with a limit on its logins gets refunds for that many at once, and then at the rate of one login's work.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::limits::unauthenticated::{
    BEGIN_EAP_PERCENT, CONTINUATION_PERCENT, HALF_OPEN, HALF_OPEN_ASSURED, LIGHT_ATTEMPT_US,
    LIGHT_RESERVE_US, LIGHT_USE_US, MIRRORED_BYTES, UNPROVEN_BURST_US, UNPROVEN_HALF_OPEN_RESERVE,
    UNPROVEN_WORK_RESERVE, WORK_US,
};
use crate::limits::{login, work};
use crate::policy::Identity;
use crate::rate::{Bucket, Rate, RecentUse, Shares, source_prefix};
use crate::types::Millis;

/// The buckets among which identities are hashed.
const IDENTITY_BUCKETS: usize = 4_096;

/// The interval at which drained debts are removed.
const PRUNE_INTERVAL_MS: u64 = 1_000;

/// The quotas of one node, which all its segments share. Clones share their state.
#[derive(Clone, Debug)]
pub struct Quotas(Arc<Mutex<Tables>>);

#[derive(Debug)]
struct Tables {
    work_us: RecentUse<Source>,
    unproven_burst_us: Bucket,
    half_open: Shares<Source>,
    mirrored_bytes: RecentUse<Source>,
    refunds: Vec<Bucket>,
    /// The undrained work of the successive logins of an identity, by the hash of its connection and identity.
    debts: BTreeMap<u64, Bucket>,
    debts_pruned_at: Millis,
}

/// Passes the undrained work of an identity's logins on to its next ones, so that logging in again brings no new burst (I14).
pub(super) struct Debt {
    quotas: Quotas,
    key: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    #[default]
    Unproven,
    Proven(IpAddr),
}

/// What an authentic request does for its attempt. One that begins EAP gets less of the share, so that a burst of them from
/// one address does not stop the attempts that are about to succeed and refund their work.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stage {
    /// The response has our signature, and several more exchanges follow.
    BeginsEap,
    Continues,
}

/// One attempt's use of the quotas. It holds a half-open SA until it is dropped. The default is not limited.
#[derive(Default)]
pub(super) struct Permit {
    quotas: Option<Quotas>,
    source: Source,
    charged_us: u64,
    /// The part of `charged_us` that does not count towards `LIGHT_ATTEMPT_US`.
    surcharge_us: u64,
    admitted_at: Millis,
}

impl Default for Quotas {
    fn default() -> Quotas {
        let tables = Tables {
            work_us: RecentUse::new(WORK_US),
            unproven_burst_us: Bucket::default(),
            half_open: Shares::new(HALF_OPEN),
            mirrored_bytes: RecentUse::new(MIRRORED_BYTES),
            refunds: vec![Bucket::default(); IDENTITY_BUCKETS],
            debts: BTreeMap::new(),
            debts_pruned_at: Millis(0),
        };
        Quotas(Arc::new(Mutex::new(tables)))
    }
}

impl Quotas {
    /// Admits a new attempt whose first request may cost `cost_us`, unless `source` has its share.
    pub(super) fn admit(&self, source: Source, cost_us: u64, now: Millis) -> Option<Permit> {
        let Tables { work_us, unproven_burst_us, half_open, .. } = &mut *self.lock();
        let work_us = work_us.at(now);
        let (held_us, shared_us) = (work_us.held(source), shared_free(work_us));
        let has_room = match source {
            Source::Unproven => {
                half_open.held(source) * UNPROVEN_HALF_OPEN_RESERVE < half_open.free()
                    && (held_us * UNPROVEN_WORK_RESERVE < shared_us
                        || held_us < shared_us && unproven_burst_us.take(UNPROVEN_BURST_US, cost_us, now))
            }
            Source::Proven(_) => {
                (held_us < shared_us || held_us <= LIGHT_USE_US)
                    && half_open.held(source) < half_open.free().max(HALF_OPEN_ASSURED)
            }
        };
        if !has_room || !fits(work_us, cost_us) {
            return None;
        }
        half_open.add(source, 1);
        Some(Permit { quotas: Some(self.clone()), source, charged_us: 0, surcharge_us: 0, admitted_at: now })
    }

    /// Takes on an attempt that an earlier owner has admitted.
    pub(super) fn adopt(&self, now: Millis) -> Permit {
        self.lock().half_open.add(Source::Unproven, 1);
        Permit {
            quotas: Some(self.clone()),
            source: Source::Unproven,
            charged_us: 0,
            surcharge_us: 0,
            admitted_at: now,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Tables> {
        self.0.lock()
    }
}

impl Debt {
    pub fn of(connection: &str, identity: &Identity, quotas: &Quotas) -> Debt {
        Debt { quotas: quotas.clone(), key: hash_of((connection, identity.canonical())) }
    }

    /// Returns the work with which a new login starts. It is at most one burst, because a login itself is never refused
    /// and would otherwise add to it without end.
    pub fn outstanding(&self, now: Millis) -> Bucket {
        let mut tables = self.quotas.lock();
        if now.since(tables.debts_pruned_at) >= PRUNE_INTERVAL_MS {
            tables.debts.retain(|_, debt| !debt.is_empty(now));
            tables.debts_pruned_at = now;
        }
        let debt = tables.debts.get(&self.key).copied().unwrap_or_default();
        debt.min(Bucket::full(login::WORK_US, now))
    }

    /// Records the work of a login, unless it is less than another login would cost. The peer chooses when its IKE SA ends, so
    /// this cannot wait until then.
    pub fn update(&self, work: Bucket, now: Millis) {
        if work.room_at(Rate { burst: work::LOGIN_US, ..login::WORK_US }) > now {
            let mut tables = self.quotas.lock();
            let debt = tables.debts.entry(self.key).or_default();
            *debt = work.max(*debt);
        }
    }
}

fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// Returns the free work without the reserve for light sources.
fn shared_free(work_us: &Shares<Source>) -> u64 {
    work_us.free().saturating_sub(LIGHT_RESERVE_US)
}

/// Returns true if a request leaves as much work free as it costs. Costly ones thus yield first when all shares are small.
fn fits(work_us: &Shares<Source>, cost_us: u64) -> bool {
    2 * cost_us <= work_us.free()
}

impl Source {
    pub fn proven(address: IpAddr) -> Source {
        Source::Proven(source_prefix(address))
    }
}

impl Permit {
    /// Charges work that the latest admitted request has caused.
    pub fn charge(&mut self, work_us: u64) {
        if let Some(quotas) = &self.quotas {
            quotas.lock().work_us.at(self.admitted_at).add(self.source, work_us);
            self.charged_us += work_us;
        }
    }

    /// Admits and charges the extra work of a costly signature for the latest admitted request. Charging it afterwards
    /// could leave no work free for cheap logins, or for the attempts that have their signature.
    pub fn admit_surcharge(&mut self, work_us: u64) -> bool {
        let Some(quotas) = &self.quotas else { return true };
        let mut tables = quotas.lock();
        let shares = tables.work_us.at(self.admitted_at);
        let has_room = fits(shares, work_us);
        if has_room {
            shares.add(self.source, work_us);
            self.charged_us += work_us;
            self.surcharge_us = work_us;
        }
        has_room
    }

    /// Admits and charges an authentic request of the attempt. It proves `address`, to which the keys were sent.
    pub fn continue_with(&mut self, address: IpAddr, stage: Stage, work_us: u64, now: Millis) -> bool {
        let Some(quotas) = &self.quotas else { return true };
        let mut tables = quotas.lock();
        let proven = Source::proven(address);
        self.admitted_at = now;
        if std::mem::replace(&mut self.source, proven) == Source::Unproven {
            tables.half_open.release(Source::Unproven, 1);
            tables.half_open.add(proven, 1);
            let shares = tables.work_us.at(now);
            self.charged_us = shares.release(Source::Unproven, self.charged_us);
            shares.add(proven, self.charged_us);
        }
        let shares = tables.work_us.at(now);
        let held_us = shares.held(proven);
        let is_light = held_us.saturating_sub(self.charged_us) <= LIGHT_USE_US
            && self.charged_us + work_us <= LIGHT_ATTEMPT_US + self.surcharge_us;
        let percent = match stage {
            Stage::BeginsEap => BEGIN_EAP_PERCENT,
            Stage::Continues => CONTINUATION_PERCENT,
        };
        let has_share = 100 * held_us < percent * shared_free(shares);
        let has_room = (is_light || has_share) && fits(shares, work_us);
        if has_room {
            shares.add(proven, work_us);
            self.charged_us += work_us;
        }
        has_room
    }

    /// Returns true if `len` more bytes of the attempt may be sent to the standby.
    pub fn may_mirror(&self, len: usize, now: Millis) -> bool {
        self.quotas.as_ref().is_none_or(|it| it.lock().mirrored_bytes.at(now).take(self.source, len as u64))
    }

    /// Ends an attempt that has succeeded. `limited` is its identity with the most logins that it may have.
    pub fn refund(self, limited: Option<(&Identity, usize)>, now: Millis) {
        let Some(quotas) = &self.quotas else { return };
        let Tables { work_us, refunds, .. } = &mut *quotas.lock();
        let is_refunded = limited.is_none_or(|(identity, logins_max)| {
            let all_at_once =
                (logins_max as u64).saturating_mul(LIGHT_ATTEMPT_US + self.surcharge_us + work::LOGIN_US);
            let rate = Rate { burst: login::WORK_US.burst.max(all_at_once), ..login::WORK_US };
            refunds[hash_of(identity.canonical()) as usize % IDENTITY_BUCKETS].take(
                rate,
                self.charged_us + work::LOGIN_US,
                now,
            )
        });
        if is_refunded {
            work_us.at(now).release(self.source, self.charged_us);
        } else {
            work_us.at(now).add(self.source, work::LOGIN_US);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(quotas) = &self.quotas {
            quotas.lock().half_open.release(self.source, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(last: u8) -> IpAddr {
        [203, 0, 113, last].into()
    }

    /// Starts attempts of this cost until one is refused.
    fn flood(quotas: &Quotas, source: Source, work_us: u64) -> Vec<Permit> {
        let attempt = |_| {
            let mut permit = quotas.admit(source, work_us, Millis(0))?;
            permit.charge(work_us);
            Some(permit)
        };
        (0..100_000).map_while(attempt).collect()
    }

    #[test]
    fn unproven_sources_yield_first_and_then_the_heaviest() {
        for (work_us, unproven, proven) in [(18_000, 47, 33), (100, 1_024, 1_536)] {
            let quotas = Quotas::default();
            let spoofed = flood(&quotas, Source::Unproven, work_us);
            let heavy = flood(&quotas, Source::proven(host(1)), work_us);
            assert_eq!((spoofed.len(), heavy.len()), (unproven, proven), "{work_us} µs each");
            assert!(quotas.admit(Source::Unproven, 200, Millis(0)).is_none());
            assert!(quotas.admit(Source::proven(host(2)), 200, Millis(0)).is_some());
        }
    }

    #[test]
    fn flood_gets_the_burst_for_logins_only_once() {
        let quotas = Quotas::default();
        let admit = |ms: &u64| {
            let permit = quotas.admit(Source::Unproven, 18_000, Millis(*ms));
            permit.map(|mut permit| permit.charge(18_000)).is_some()
        };
        let [first, second] = [0..60_000, 60_000..120_000].map(|minute| minute.filter(admit).count() as u64);
        let percent_of_core = |attempts: u64| attempts * 18_000 / 600_000;
        assert!(percent_of_core(first) <= 7 && percent_of_core(second) <= 6, "{first}, {second}");
    }

    #[test]
    fn many_sources_stay_within_the_total_and_leave_room_for_a_cheap_login() {
        let quotas = Quotas::default();
        let admitted: usize =
            (0..250).map(|last| flood(&quotas, Source::proven(host(last)), 18_000).len()).sum();
        assert!(18_000 * admitted as u64 <= WORK_US.burst, "{admitted} attempts");
        let mut permit = quotas.admit(Source::proven(host(255)), 200, Millis(0)).unwrap();
        permit.charge(200);
        assert!(permit.continue_with(host(255), Stage::BeginsEap, 2_000, Millis(0)));
    }

    #[test]
    fn successful_logins_from_one_address_are_limited_only_beyond_those_of_their_identity() {
        let anna = Identity::parse("anna");
        for (limited, expected) in
            [(None, 10_000..10_001), (Some((&anna, 10_000)), 10_000..10_001), (Some((&anna, 10)), 100..200)]
        {
            let quotas = Quotas::default();
            let log_in = |_| {
                let mut permit = quotas.admit(Source::proven(host(1)), 18_000, Millis(0))?;
                permit.charge(18_000);
                permit
                    .continue_with(host(1), Stage::Continues, 5_000, Millis(0))
                    .then(|| permit.refund(limited, Millis(0)))
            };
            let logins = (0..10_000).map_while(log_in).count();
            assert!(expected.contains(&logins), "{logins} logins");
            assert_eq!(quotas.lock().half_open.free(), HALF_OPEN);
        }
    }

    #[test]
    fn burst_of_eap_logins_from_one_address_leaves_room_to_finish() {
        // EAP-TLS with a key of RSA-4096, after X25519 or after MODP-3072, whose key exchanges fill the share.
        // All attempts advance together, and no time passes.
        for exchange_us in [200, 9_000] {
            let (quotas, now) = (Quotas::default(), Millis(0));
            let mut waiting = flood(&quotas, Source::proven(host(1)), exchange_us);
            while !waiting.is_empty() {
                let begins = |it: &mut Permit| it.continue_with(host(1), Stage::BeginsEap, 8_300, now);
                let mut begun: Vec<Permit> = waiting.extract_if(.., begins).collect();
                assert!(!begun.is_empty(), "{} attempts cannot begin", waiting.len());
                for work_us in [100, 1_200, 1_200, 100] {
                    assert!(begun.iter_mut().all(|it| it.continue_with(
                        host(1),
                        Stage::Continues,
                        work_us,
                        now
                    )));
                }
                begun.into_iter().for_each(|it| it.refund(None, now));
            }
        }
    }

    #[test]
    fn sha1_signatures_stay_within_the_total_and_leave_room_to_finish() {
        // MODP-2048 and a key of RSA-4096, from one address and from many. No time passes.
        for (hosts, expected) in [(1, 13), (200, 31)] {
            let (quotas, now) = (Quotas::default(), Millis(0));
            let begin = |turn: u8| {
                let address = host(turn % hosts);
                let mut permit = quotas.admit(Source::proven(address), 3_000, now)?;
                permit.charge(3_000);
                let has_begun = permit.continue_with(address, Stage::BeginsEap, 200, now)
                    && permit.admit_surcharge(work::sha1_surcharge(512));
                has_begun.then(|| {
                    permit.charge(work::of_signature(512));
                    (address, permit)
                })
            };
            let mut begun: Vec<(IpAddr, Permit)> = (0..200).map_while(begin).collect();
            assert_eq!(begun.len(), expected, "{hosts} addresses");
            for (address, permit) in &mut begun {
                assert!(permit.continue_with(*address, Stage::Continues, 1_000, now));
            }
            assert!(quotas.admit(Source::proven(host(255)), 18_000, now).is_some());
        }
    }

    #[test]
    fn debt_of_many_logins_drains_as_fast_as_one_burst() {
        let debt = Debt::of("sites", &Identity::parse("anna"), &Quotas::default());
        for _ in 0..10_000 {
            let mut work = debt.outstanding(Millis(0));
            work.charge(login::WORK_US, 10_000, Millis(0));
            debt.update(work, Millis(0));
        }
        assert_eq!(debt.outstanding(Millis(0)), Bucket::full(login::WORK_US, Millis(0)));
        assert!(debt.outstanding(Millis(61_000)).is_empty(Millis(61_000)));
    }

    #[test]
    fn one_long_attempt_stays_within_the_share_of_its_source() {
        let quotas = Quotas::default();
        let mut permit = quotas.admit(Source::proven(host(1)), 200, Millis(0)).unwrap();
        (100..15_000)
            .rev()
            .for_each(|work_us| _ = permit.continue_with(host(1), Stage::Continues, work_us, Millis(0)));
        assert!(quotas.admit(Source::proven(host(2)), 18_000, Millis(0)).is_some());
    }

    #[test]
    fn one_source_mirrors_half_of_the_bytes() {
        let permit = Quotas::default().adopt(Millis(0));
        assert_eq!((0..10_000).filter(|_| permit.may_mirror(4_096, Millis(0))).count(), 512);
    }

    #[test]
    fn collected_attempts_cannot_spend_more_than_their_share_later() {
        let quotas = Quotas::default();
        let mut collected = flood(&quotas, Source::proven(host(1)), 100);
        let continued =
            collected.iter_mut().map(|it| it.continue_with(host(1), Stage::Continues, 10_000, Millis(0)));
        assert_eq!(continued.filter(|is_admitted| *is_admitted).count(), 130);
        assert!(quotas.admit(Source::proven(host(2)), 200, Millis(0)).is_some());
    }
}
