//! Limits the rate of password guesses, by user and by source (docs/deploy/security.md).
//!
//! Each limit is a leaky bucket, stored as the time at which it is empty again. An attempt is charged before its password
//! is checked, and refunded if that was right. Neither parallel attempts nor abandoned ones therefore escape the count.
//!
//! No bucket that other sources can fill ever stops an attempt: a full `USER` bucket only selects the stricter limit
//! `ATTACKED` for each source. A source from which the user has logged in is *known*, and has only the limit `PAIR`.
//!
//! All segments of a node share one `Throttle`. The nodes exchange their `Updates` outside the log (I11).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crypto::hash::sha256;
use parking_lot::{Mutex, MutexGuard};

use crate::policy::UserName;
use crate::types::Millis;

/// Allows `burst` failures at once, and then one in each `interval_ms`.
struct Limit {
    /// Part of the bucket's key, which is sent to other nodes.
    tag: u8,
    burst: u64,
    interval_ms: u32,
}

/// One user from one source.
const PAIR: Limit = Limit { tag: 1, burst: 10, interval_ms: 20_000 };
/// Any users from one source.
const SOURCE: Limit = Limit { tag: 2, burst: 100, interval_ms: 10_000 };
/// One user from any sources.
const USER: Limit = Limit { tag: 3, burst: 20, interval_ms: 60_000 };
/// One user from one source, while `USER` is exceeded.
const ATTACKED: Limit = Limit { tag: 4, burst: 2, interval_ms: 300_000 };

/// Every bucket is empty this long after its last charge.
const LEVEL_MS_MAX: u64 = 30 * 60_000;
/// The time for which a source stays known after a login.
const KNOWN_MS: u64 = 30 * 86_400_000;
/// Buckets, and known sources. Beyond this, the entry that would expire first is dropped.
const ENTRIES_MAX: usize = 100_000;
/// Buckets, and known sources, in one `Updates`. Further ones count only on this node.
const UPDATES_MAX: usize = 8_192;

#[derive(Debug, Default)]
pub struct Throttle(Mutex<Tables>);

#[derive(Debug, Default)]
struct Tables {
    buckets: Expiring,
    known: Expiring,
    unsent: Updates,
}

/// The changes that one node has made. Keys are hashes, so a long name takes no more room than a short one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Updates {
    /// The milliseconds to add to each bucket.
    pub levels: BTreeMap<u64, i64>,
    pub known: Vec<u64>,
}

/// What an admitted attempt was charged. Dropping it counts the attempt as a failure.
#[derive(Debug, Default)]
pub(crate) struct Charge {
    costs: Vec<(u64, u32)>,
    pair: Option<u64>,
}

impl Throttle {
    /// Charges an attempt, or describes the limit that it exceeds. `user` is `None` if the EAP method hides the name.
    pub(crate) fn admit(
        &self,
        user: Option<&UserName>,
        source: IpAddr,
        now: Millis,
    ) -> Result<Charge, &'static str> {
        let (name, source) = (user.map_or("", UserName::as_str), source.to_string());
        let (pair, of_user) = (PAIR.key(&source, name), USER.key("", name));
        let (mut tables, mut costs) = (self.lock(), Vec::new());
        let is_full = |limit: &Limit, key| {
            tables.buckets.left_ms(key, now) > (limit.burst - 1) * u64::from(limit.interval_ms)
        };
        let mut require = |limit: &Limit, key, why: &'static str| {
            costs.push((key, limit.interval_ms));
            if is_full(limit, key) { Err(why) } else { Ok(()) }
        };
        if user.is_some() {
            require(&PAIR, pair, "delayed: too many wrong passwords for this user from this address")?;
        }
        if user.is_none() || tables.known.left_ms(pair, now) == 0 {
            require(&SOURCE, SOURCE.key(&source, ""), "delayed: too many wrong passwords from this address")?;
            if user.is_some() && is_full(&USER, of_user) {
                let why = "delayed: too many wrong passwords for this user, some of them from this address";
                require(&ATTACKED, ATTACKED.key(&source, name), why)?;
            }
            costs.extend(user.map(|_| (of_user, USER.interval_ms)));
        }
        costs.iter().for_each(|&(key, ms)| tables.add_own(key, ms.into(), now));
        Ok(Charge { costs, pair: user.map(|_| pair) })
    }

    /// Refunds an attempt whose password was right. Earlier failures still count.
    pub(crate) fn refund(&self, Charge { costs, pair }: Charge, now: Millis) {
        let mut tables = self.lock();
        costs.into_iter().for_each(|(key, ms)| tables.add_own(key, -i64::from(ms), now));
        if let Some(pair) = pair {
            tables.known.set(pair, KNOWN_MS, now);
            if tables.unsent.known.len() < UPDATES_MAX {
                tables.unsent.known.push(pair);
            }
        }
    }

    /// Returns this node's changes since the last call, if there are any.
    pub fn take_updates(&self) -> Option<Updates> {
        Some(std::mem::take(&mut self.lock().unsent)).filter(|it| *it != Updates::default())
    }

    /// Applies the changes of another node.
    pub fn merge(&self, Updates { levels, known }: Updates, now: Millis) {
        let mut tables = self.lock();
        levels.into_iter().for_each(|(key, ms)| tables.add(key, ms, now));
        known.into_iter().for_each(|pair| tables.known.set(pair, KNOWN_MS, now));
    }

    fn lock(&self) -> MutexGuard<'_, Tables> {
        self.0.lock()
    }
}

impl Limit {
    fn key(&self, source: &str, user: &str) -> u64 {
        let hash = sha256(&[&[self.tag], source.as_bytes(), &[0], user.as_bytes()]);
        u64::from_be_bytes(std::array::from_fn(|at| hash[at]))
    }
}

impl Tables {
    fn add(&mut self, key: u64, ms: i64, now: Millis) {
        let level = self.buckets.left_ms(key, now).saturating_add_signed(ms);
        self.buckets.set(key, level.min(LEVEL_MS_MAX), now);
    }

    /// Like `add`, and notes the change for the other nodes.
    fn add_own(&mut self, key: u64, ms: i64, now: Millis) {
        self.add(key, ms, now);
        let sum = self.unsent.levels.remove(&key).unwrap_or(0) + ms;
        if sum != 0 && self.unsent.levels.len() < UPDATES_MAX {
            self.unsent.levels.insert(key, sum);
        }
    }
}

/// At most `ENTRIES_MAX` keys, each with the time at which it expires.
#[derive(Debug, Default)]
struct Expiring {
    by_key: BTreeMap<u64, Millis>,
    by_end: BTreeSet<(Millis, u64)>,
}

impl Expiring {
    fn left_ms(&self, key: u64, now: Millis) -> u64 {
        self.by_key.get(&key).map_or(0, |end| end.since(now))
    }

    fn set(&mut self, key: u64, left_ms: u64, now: Millis) {
        if let Some(end) = self.by_key.remove(&key) {
            self.by_end.remove(&(end, key));
        }
        if let Some(&(end, first)) = self.by_end.first()
            && (end <= now || self.by_key.len() >= ENTRIES_MAX)
        {
            self.by_end.pop_first();
            self.by_key.remove(&first);
        }
        if left_ms > 0 {
            self.by_key.insert(key, now.after(left_ms));
            self.by_end.insert((now.after(left_ms), key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(throttle: &Throttle, user: &str, host: u8, second: u64) -> Option<Charge> {
        let user = UserName::of_login(user.as_bytes());
        throttle.admit(Some(&user), [192, 0, 2, host].into(), Millis(second * 1_000)).ok()
    }

    /// Returns how many wrong passwords are checked at once.
    fn guesses(throttle: &Throttle, user: &str, host: u8, second: u64) -> usize {
        (0..1_000).map_while(|_| attempt(throttle, user, host, second)).count()
    }

    fn log_in(throttle: &Throttle, user: &str, host: u8) {
        throttle.refund(attempt(throttle, user, host, 0).unwrap(), Millis(0));
    }

    #[test]
    fn guesses_slow_down_and_recover() {
        let throttle = Throttle::default();
        assert_eq!(
            [0, 19, 20, 60, 2_000].map(|second| guesses(&throttle, "anna", 1, second)),
            [10, 0, 1, 2, 10]
        );
        let in_a_day: usize = (0..8_640).map(|step| guesses(&throttle, "anna", 1, 4_000 + 10 * step)).sum();
        assert!((1_440..1_500).contains(&in_a_day), "{in_a_day}");
    }

    #[test]
    fn other_sources_cannot_lock_a_user_out() {
        let throttle = Throttle::default();
        log_in(&throttle, "anna", 250);
        let counts: Vec<usize> = (0..200).map(|host| guesses(&throttle, "anna", host, 0)).collect();
        assert_eq!(counts, [&[10; 2][..], &[2; 198]].concat());
        log_in(&throttle, "anna", 251);
        assert_eq!(guesses(&throttle, "anna", 250, 0), 10, "a known source");
    }

    #[test]
    fn source_is_limited_across_names_except_for_its_known_users() {
        let throttle = Throttle::default();
        (0..500).for_each(|number| log_in(&throttle, &format!("staff{number}"), 1));
        let sprayed = (0..500).filter_map(|number| attempt(&throttle, &format!("name{number}"), 1, 0));
        assert_eq!(sprayed.count(), 100);
        (0..50).for_each(|_| log_in(&throttle, "staff7", 1));
        assert_eq!(guesses(&throttle, "anna", 1, 0), 0, "logins do not cancel failures");
        assert!(throttle.admit(None, [192, 0, 2, 1].into(), Millis(0)).is_err());
    }

    #[test]
    fn updates_give_another_node_the_same_tables() {
        let (one, other) = (Throttle::default(), Throttle::default());
        let pending = attempt(&one, "bob", 1, 0).unwrap();
        guesses(&one, "anna", 1, 0);
        other.merge(one.take_updates().unwrap(), Millis(0));
        one.refund(pending, Millis(0));
        other.merge(one.take_updates().unwrap(), Millis(0));
        assert_eq!((one.take_updates(), other.take_updates()), (None, None));
        let (one, other) = (one.lock(), other.lock());
        assert_eq!((&one.buckets.by_key, &one.known.by_key), (&other.buckets.by_key, &other.known.by_key));
    }

    #[test]
    fn full_table_keeps_the_fullest_buckets() {
        let throttle = Throttle::default();
        guesses(&throttle, "anna", 1, 0);
        (0..ENTRIES_MAX as u64 + 9).for_each(|key| throttle.lock().add_own(key, 60_000, Millis(0)));
        assert_eq!(throttle.lock().buckets.by_end.len(), ENTRIES_MAX);
        assert_eq!(throttle.take_updates().unwrap().levels.len(), UPDATES_MAX);
        assert_eq!(guesses(&throttle, "anna", 1, 0), 0);
    }
}
