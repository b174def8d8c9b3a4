//! What came along with segments that this node is about to own: exact windows and counters of a planned move, or the
//! half-open IKE SAs and the accounts of sessions that their owner has told its standby.
//!
//! Exact luggage belongs to one epoch. Who sends it never serves its own epoch again, so whoever brought the next epoch
//! about, the move or a crash in the middle of it, nothing was received since. For any other epoch it is worthless.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crypto::Secret;
use ipsec::esp::Carried;
use ipsec::limits::{HALF_OPEN_BEFORE_COOKIE, HALF_OPEN_MS};
use ipsec::types::{ChildSpi, Epoch, Millis, Segment};

use crate::datapath::held::Forwarded;
use crate::radius::account::Account;
use crate::segment::accounting::{BOOK_MS, Book};

/// Batches of mirrored half-open IKE SAs of one segment; the oldest gives way. Under load nothing is mirrored.
const MIRRORED_MAX: usize = 4 * HALF_OPEN_BEFORE_COOKIE;

/// Of one segment.
#[derive(Debug, Default)]
pub struct Bag {
    pub children: HashMap<ChildSpi, Carried>,
    /// For `ipsec::ike::Endpoint::import`, each with the milliseconds that it has lain here.
    pub ike: Vec<(Secret, u64)>,
    pub forwarded: Forwarded,
    pub accounts: Vec<Account>,
}

/// Clones are one.
#[derive(Clone, Debug, Default)]
pub struct Luggage(Arc<Mutex<Shelf>>);

#[derive(Debug, Default)]
struct Shelf {
    exact: HashMap<Segment, (Epoch, Bag)>,
    mirrored: HashMap<Segment, Vec<(Millis, Secret)>>,
    /// And when their owner has said last that they are so.
    accounts: HashMap<Segment, (Millis, BTreeMap<u64, Account>)>,
}

impl Luggage {
    /// Of a planned move that makes `epoch` of the segment begin here.
    pub fn put(&self, segment: Segment, epoch: Epoch, bag: Bag) {
        self.lock().exact.insert(segment, (epoch, bag));
    }

    /// Nothing comes of that move.
    pub fn forget(&self, segment: Segment) {
        self.lock().exact.remove(&segment);
    }

    pub fn mirror(&self, segment: Segment, half_open: Secret, now: Millis) {
        let mut shelf = self.lock();
        let line = shelf.mirrored.entry(segment).or_default();
        line.retain(|(since, _)| now.since(*since) < HALF_OPEN_MS);
        if line.len() == MIRRORED_MAX {
            line.remove(0);
        }
        line.push((now, half_open));
    }

    pub fn account(&self, segment: Segment, book: Book, now: Millis) {
        let mut shelf = self.lock();
        shelf.accounts.retain(|_, (heard, _)| now.since(*heard) < BOOK_MS);
        let (heard, accounts) = shelf.accounts.entry(segment).or_default();
        *heard = now;
        if book.whole {
            accounts.clear();
        }
        accounts.extend(book.accounts.into_iter().map(|account| (account.id, account)));
        for id in book.over {
            accounts.remove(&id);
        }
    }

    /// What there is for this epoch of the segment. True: it is exact.
    pub fn take(&self, segment: Segment, epoch: Epoch, now: Millis) -> (Bag, bool) {
        let mut shelf = self.lock();
        let mirrored = shelf.mirrored.remove(&segment).unwrap_or_default();
        let accounts = shelf.accounts.remove(&segment).filter(|(heard, _)| now.since(*heard) < BOOK_MS);
        match shelf.exact.remove(&segment) {
            Some((of, bag)) if of == epoch => (bag, true),
            _ => {
                let young = mirrored.into_iter().filter(|(since, _)| now.since(*since) < HALF_OPEN_MS);
                let ike = young.map(|(since, it)| (it, now.since(since))).collect();
                let accounts = accounts.map(|(_, it)| it.into_values().collect()).unwrap_or_default();
                (Bag { ike, accounts, ..Bag::default() }, false)
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Shelf> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: Segment = Segment(7);

    fn note(octet: u8) -> Secret {
        Secret::from(vec![octet])
    }

    #[test]
    fn exact_luggage_is_of_one_epoch_and_taken_once() {
        let luggage = Luggage::default();
        let bag = || Bag { ike: vec![(note(1), 0)], ..Bag::default() };
        luggage.put(SEGMENT, Epoch(5), bag());
        let (taken, exact) = luggage.take(SEGMENT, Epoch(5), Millis(0));
        assert!(exact && taken.ike == [(note(1), 0)]);
        assert!(!luggage.take(SEGMENT, Epoch(5), Millis(0)).1, "once");
        luggage.put(SEGMENT, Epoch(5), bag());
        let (taken, exact) = luggage.take(SEGMENT, Epoch(6), Millis(0));
        assert!(!exact && taken.ike.is_empty(), "somebody has served it since");
        assert!(!luggage.take(SEGMENT, Epoch(5), Millis(0)).1, "and it is thrown away");
    }

    /// Of another time are the accounts of who was a standby once and was not told that it is none any more.
    #[test]
    fn accounts_are_those_of_a_moment_ago() {
        let luggage = Luggage::default();
        let account = |id| Account { id, ..Account::default() };
        let book = |whole, accounts: &[u64], over: &[u64]| Book {
            whole,
            accounts: accounts.iter().map(|&id| account(id)).collect(),
            over: over.to_vec(),
            ..Book::default()
        };
        let taken = |now| {
            let accounts = luggage.take(SEGMENT, Epoch(2), now).0.accounts;
            accounts.iter().map(|account| account.id).collect::<Vec<_>>()
        };
        luggage.account(SEGMENT, book(true, &[1, 2], &[]), Millis(0));
        luggage.account(SEGMENT, book(false, &[3], &[1]), Millis(1_000));
        assert_eq!(taken(Millis(1_500)), [2, 3]);
        assert!(taken(Millis(1_500)).is_empty(), "once");
        luggage.account(SEGMENT, book(true, &[1, 2], &[]), Millis(0));
        luggage.account(SEGMENT, book(true, &[3], &[]), Millis(1_000));
        assert_eq!(taken(Millis(1_500)), [3]);
        luggage.account(SEGMENT, book(true, &[1], &[]), Millis(0));
        assert!(taken(Millis(BOOK_MS)).is_empty());
    }

    #[test]
    fn what_was_mirrored_is_bounded_and_ages() {
        let luggage = Luggage::default();
        for n in 0..=MIRRORED_MAX {
            luggage.mirror(SEGMENT, note(n as u8), Millis(n as u64));
        }
        let (bag, exact) = luggage.take(SEGMENT, Epoch(2), Millis(HALF_OPEN_MS + 2));
        assert!(!exact);
        assert_eq!((bag.ike.len(), bag.ike.first()), (MIRRORED_MAX - 2, Some(&(note(3), HALF_OPEN_MS - 1))));
        assert!(luggage.take(SEGMENT, Epoch(2), Millis(0)).0.ike.is_empty());
    }
}
