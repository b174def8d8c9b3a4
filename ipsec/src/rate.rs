//! Limits on what peers may use: a rate for one sender, and shares of a resource that many senders compete for.
//!
//! `Shares` uses a dynamic threshold (Choudhury and Hahne): a sender may take more only while it holds less than is free. A
//! lone sender thus gets half of the resource, each of n greedy ones gets 1/(n + 1), and as much stays free for newcomers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use crate::types::Millis;

/// Returns the key by which limits count a sender: its IPv4 address or its IPv6 /64.
pub fn source_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !u128::from(u64::MAX)).into(),
        ip => ip,
    }
}

/// Allows `burst` units at once, and then `per_second`.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    pub burst: u64,
    pub per_second: u64,
}

impl Rate {
    /// Returns the microseconds in which `units` drain.
    fn drain_us(self, units: u64) -> u64 {
        units.saturating_mul(1_000_000) / self.per_second
    }
}

/// A leaky bucket. Every call on one bucket must pass the same `Rate::per_second`. A fuller bucket is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bucket {
    empty_at_us: u64,
}

impl Bucket {
    /// Returns the time from which the bucket has room for another unit.
    pub fn room_at(self, rate: Rate) -> Millis {
        Millis(self.empty_at_us.saturating_sub(rate.drain_us(rate.burst - 1)).div_ceil(1_000))
    }

    pub fn is_empty(self, now: Millis) -> bool {
        self.empty_at_us <= now.0.saturating_mul(1_000)
    }

    /// Returns a bucket that holds exactly its burst.
    pub fn full(rate: Rate, now: Millis) -> Bucket {
        let mut bucket = Bucket::default();
        bucket.charge(rate, rate.burst, now);
        bucket
    }

    /// Adds `units`, even if they exceed the room.
    pub fn charge(&mut self, rate: Rate, units: u64, now: Millis) {
        let from_us = self.empty_at_us.max(now.0.saturating_mul(1_000));
        self.empty_at_us = from_us.saturating_add(rate.drain_us(units));
    }

    /// Adds `units` and returns true, unless the bucket is full.
    pub fn take(&mut self, rate: Rate, units: u64, now: Millis) -> bool {
        let has_room = self.room_at(rate) <= now;
        if has_room {
            self.charge(rate, units, now);
        }
        has_room
    }
}

/// The units of a resource that each sender holds.
#[derive(Debug)]
pub struct Shares<K> {
    capacity: u64,
    /// No value is zero.
    held: BTreeMap<K, u64>,
    total: u64,
}

impl<K: Copy + Ord> Shares<K> {
    pub const fn new(capacity: u64) -> Shares<K> {
        Shares { capacity, held: BTreeMap::new(), total: 0 }
    }

    pub fn held(&self, sender: K) -> u64 {
        self.held.get(&sender).copied().unwrap_or(0)
    }

    pub fn free(&self) -> u64 {
        self.capacity.saturating_sub(self.total)
    }

    /// Adds `units` and returns true, unless `sender` has its share.
    pub fn take(&mut self, sender: K, units: u64) -> bool {
        let has_room = self.held(sender) < self.free();
        if has_room {
            self.add(sender, units);
        }
        has_room
    }

    /// Adds `units`, even if they exceed the share.
    pub fn add(&mut self, sender: K, units: u64) {
        if units > 0 {
            *self.held.entry(sender).or_default() += units;
            self.total += units;
        }
    }

    /// Releases up to `units`, and returns how many the sender held of them.
    pub fn release(&mut self, sender: K, units: u64) -> u64 {
        let Some(held) = self.held.get_mut(&sender) else { return 0 };
        let released = units.min(*held);
        *held -= released;
        if *held == 0 {
            self.held.remove(&sender);
        }
        self.total -= released;
        released
    }
}

/// Shares of a flow, such as CPU time or bytes. Each sender holds its recent use, which decays exponentially.
#[derive(Debug)]
pub struct RecentUse<K> {
    shares: Shares<K>,
    step_ms: u64,
    decayed_at: Millis,
}

impl<K: Copy + Ord> RecentUse<K> {
    /// Each step of the decay removes this fraction of every sender's use.
    const DECAY: u64 = 32;
    /// After this many steps, less than a millionth is left.
    const STEPS_MAX: u64 = 512;

    /// `rate` bounds all senders together; a lone sender gets half of it. One use must cost at least 100 units, because
    /// the decay rounds down.
    pub const fn new(rate: Rate) -> RecentUse<K> {
        let step_ms = 1_000 * rate.burst / (Self::DECAY * rate.per_second);
        RecentUse { shares: Shares::new(rate.burst), step_ms, decayed_at: Millis(0) }
    }

    /// Returns the shares as they are at `now`.
    pub fn at(&mut self, now: Millis) -> &mut Shares<K> {
        let steps = now.since(self.decayed_at) / self.step_ms;
        if steps > 0 {
            self.decayed_at = self.decayed_at.after(steps * self.step_ms);
            self.decay(steps);
        }
        &mut self.shares
    }

    fn decay(&mut self, steps: u64) {
        const ONE: u64 = 1 << 24;
        let kept = (0..steps.min(Self::STEPS_MAX)).fold(ONE, |kept, _| kept - kept.div_ceil(Self::DECAY));
        self.shares.held.retain(|_, held| {
            *held = *held * kept / ONE;
            *held > 0
        });
        self.shares.total = self.shares.held.values().sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_allows_its_burst_and_then_its_rate() {
        let (rate, mut bucket) = (Rate { burst: 16, per_second: 4 }, Bucket::default());
        for (now, expected) in [(0, 16), (249, 0), (250, 1), (1_250, 4), (100_000, 16)] {
            let taken = (0..100).filter(|_| bucket.take(rate, 1, Millis(now))).count();
            assert_eq!(taken, expected, "at {now} ms");
        }
    }

    #[test]
    fn greedy_senders_leave_room_for_a_newcomer() {
        for (greedy, each) in [(1, 120), (3, 60), (59, 4)] {
            let mut shares = Shares::new(240);
            (0..1_000 * greedy).for_each(|turn| _ = shares.take(turn % greedy, 1));
            assert_eq!((shares.held(0), shares.free()), (each, each), "{greedy} senders");
            assert!(shares.take(greedy, 1));
        }
    }

    #[test]
    fn lone_sender_gets_half_of_a_flow_and_is_forgotten() {
        let mut recent = RecentUse::new(Rate { burst: 400_000, per_second: 100_000 });
        let taken = (0..100_000).filter(|&now| recent.at(Millis(now)).take('a', 100)).count();
        assert!((50_000..54_000).contains(&taken), "{taken} in 100 s");
        assert!(recent.at(Millis(100_000)).take('b', 100));
        assert!(recent.at(Millis(200_000)).held.is_empty());
    }
}
