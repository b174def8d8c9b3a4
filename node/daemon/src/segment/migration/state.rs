//! State received for segments that this node may soon own: exact replay windows and counters from a planned move, or
//! the half-open IKE SAs and accounting sessions that an owner mirrors to its standby. An owner also stores its own
//! accounting sessions here, for its next epoch.
//!
//! Exact state is valid for one epoch only. Its sender never serves the old epoch again, so no packet has been received
//! since, whether the move or a crash during it started the next epoch. It is invalid for any other epoch.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crypto::Secret;
use ipsec::esp::MigratedChild;
use ipsec::limits::{HALF_OPEN_BEFORE_COOKIE, HALF_OPEN_MS_MAX};
use ipsec::types::{ChildSpi, Epoch, Millis, Segment};
use node_datapath::held::Forwarded;
use parking_lot::{Mutex, MutexGuard};

use crate::radius::account::Account;
use crate::segment::accounting::AccountingUpdate;

/// Mirrored batches of half-open IKE SAs kept per segment; the oldest is evicted. Nothing is mirrored under load.
const MIRRORED_MAX: usize = 4 * HALF_OPEN_BEFORE_COOKIE;

/// The migrated state of one segment.
#[derive(Debug, Default)]
pub struct MigratedSegment {
    pub children: HashMap<ChildSpi, MigratedChild>,
    /// Input for `ipsec::ike::Endpoint::import`, each with the milliseconds that it has been stored here.
    pub ike: Vec<(Secret, u64)>,
    pub forwarded: Forwarded,
    pub accounts: Vec<Account>,
    /// The time since the owner's last update of `accounts`. It may have continued, so old counters are lower bounds.
    pub accounts_age_ms: u64,
    pub meters: Vec<crate::proto::SessionMeter>,
}

/// Migrated and mirrored state, by segment. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct MigrationStore(Arc<Mutex<StoreInner>>);

#[derive(Debug, Default)]
struct StoreInner {
    exact: HashMap<Segment, (Epoch, MigratedSegment)>,
    mirrored: HashMap<Segment, Vec<(Millis, Secret)>>,
    /// Accounting sessions, with the time of the owner's last update.
    accounts: HashMap<Segment, (Millis, BTreeMap<u64, Account>)>,
}

impl MigrationStore {
    /// Stores the state of a planned move that starts `epoch` of the segment on this node. Its accounts also serve any later one.
    pub fn put(&self, segment: Segment, epoch: Epoch, migrated: MigratedSegment, now: Millis) {
        let accounts = migrated.accounts.clone();
        self.update_accounts(
            segment,
            AccountingUpdate { full: true, accounts, ..AccountingUpdate::default() },
            now,
        );
        self.lock().exact.insert(segment, (epoch, migrated));
    }

    /// Discards the state of an aborted move.
    pub fn forget(&self, segment: Segment) {
        self.lock().exact.remove(&segment);
    }

    pub fn mirror(&self, segment: Segment, half_open: Secret, now: Millis) {
        let mut inner = self.lock();
        let queue = inner.mirrored.entry(segment).or_default();
        queue.retain(|(since, _)| now.since(*since) < HALF_OPEN_MS_MAX);
        if queue.len() == MIRRORED_MAX {
            queue.remove(0);
        }
        queue.push((now, half_open));
    }

    pub fn update_accounts(&self, segment: Segment, update: AccountingUpdate, now: Millis) {
        let mut inner = self.lock();
        let (updated_at, accounts) = inner.accounts.entry(segment).or_default();
        *updated_at = now;
        if update.full {
            accounts.clear();
        }
        accounts.extend(update.accounts.into_iter().map(|account| (account.id, account)));
        for id in update.ended {
            accounts.remove(&id);
        }
    }

    /// Removes and returns the state for this epoch of the segment, and whether it is exact. The accounts stay until the
    /// actor replaces them, because the epoch may end before it has started.
    pub fn take(&self, segment: Segment, epoch: Epoch, now: Millis) -> (MigratedSegment, bool) {
        let mut inner = self.lock();
        let mirrored = inner.mirrored.remove(&segment).unwrap_or_default();
        let accounts = inner.accounts.get(&segment).cloned();
        let accounts_age_ms = accounts.as_ref().map_or(0, |(updated_at, _)| now.since(*updated_at));
        match inner.exact.remove(&segment) {
            Some((of, migrated)) if of == epoch => (migrated, true),
            _ => {
                let young = mirrored.into_iter().filter(|(since, _)| now.since(*since) < HALF_OPEN_MS_MAX);
                let ike = young.map(|(since, it)| (it, now.since(since))).collect();
                let accounts = accounts.map(|(_, it)| it.into_values().collect()).unwrap_or_default();
                (MigratedSegment { ike, accounts, accounts_age_ms, ..MigratedSegment::default() }, false)
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, StoreInner> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: Segment = Segment(7);

    fn secret(octet: u8) -> Secret {
        Secret::from(vec![octet])
    }

    #[test]
    fn exact_state_is_valid_for_one_epoch_and_taken_once() {
        let store = MigrationStore::default();
        let migrated = || MigratedSegment { ike: vec![(secret(1), 0)], ..MigratedSegment::default() };
        store.put(SEGMENT, Epoch(5), migrated(), Millis(0));
        let (taken, exact) = store.take(SEGMENT, Epoch(5), Millis(0));
        assert!(exact && taken.ike == [(secret(1), 0)]);
        assert!(!store.take(SEGMENT, Epoch(5), Millis(0)).1, "once");
        store.put(SEGMENT, Epoch(5), migrated(), Millis(0));
        let (taken, exact) = store.take(SEGMENT, Epoch(6), Millis(0));
        assert!(!exact && taken.ike.is_empty(), "the segment was served in between");
        assert!(!store.take(SEGMENT, Epoch(5), Millis(0)).1, "stale state is discarded");
    }

    /// A former standby that was not notified of its replacement holds outdated accounts.
    #[test]
    fn accounts_follow_updates_and_become_stale() {
        let store = MigrationStore::default();
        let account = |id| Account { id, ..Account::default() };
        let update = |full, accounts: &[u64], ended: &[u64]| AccountingUpdate {
            full,
            accounts: accounts.iter().map(|&id| account(id)).collect(),
            ended: ended.to_vec(),
            ..AccountingUpdate::default()
        };
        let taken = |now| {
            let accounts = store.take(SEGMENT, Epoch(2), now).0.accounts;
            accounts.iter().map(|account| account.id).collect::<Vec<_>>()
        };
        store.update_accounts(SEGMENT, update(true, &[1, 2], &[]), Millis(0));
        store.update_accounts(SEGMENT, update(false, &[3], &[1]), Millis(1_000));
        assert_eq!(taken(Millis(1_500)), [2, 3]);
        assert_eq!(taken(Millis(1_500)), [2, 3], "a second epoch before the actor has started");
        let moved = MigratedSegment { accounts: vec![account(4)], ..MigratedSegment::default() };
        store.put(SEGMENT, Epoch(1), moved, Millis(1_000));
        assert_eq!(taken(Millis(1_500)), [4], "a move whose epoch was skipped");
        store.update_accounts(SEGMENT, update(true, &[1, 2], &[]), Millis(0));
        store.update_accounts(SEGMENT, update(true, &[3], &[]), Millis(1_000));
        assert_eq!(taken(Millis(1_500)), [3]);
        store.update_accounts(SEGMENT, update(true, &[1], &[]), Millis(0));
        let late = Millis(5_000);
        store.update_accounts(Segment(8), update(true, &[2], &[]), late);
        assert_eq!(store.take(Segment(8), Epoch(2), late).0.accounts_age_ms, 0);
        let (migrated, _) = store.take(SEGMENT, Epoch(2), late);
        assert!(migrated.accounts_age_ms == 5_000 && migrated.accounts == [account(1)]);
    }

    #[test]
    fn mirrored_sas_are_bounded_and_expire() {
        let store = MigrationStore::default();
        for n in 0..=MIRRORED_MAX {
            store.mirror(SEGMENT, secret(n as u8), Millis(n as u64));
        }
        let (migrated, exact) = store.take(SEGMENT, Epoch(2), Millis(HALF_OPEN_MS_MAX + 2));
        assert!(!exact);
        assert_eq!(
            (migrated.ike.len(), migrated.ike.first()),
            (MIRRORED_MAX - 2, Some(&(secret(3), HALF_OPEN_MS_MAX - 1)))
        );
        assert!(store.take(SEGMENT, Epoch(2), Millis(0)).0.ike.is_empty());
    }
}
