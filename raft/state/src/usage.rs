//! The number of SAs of each connection and of leases in each pool, for monitoring.
//!
//! A counter remembers the version of a table that it has last seen. Versions share their unchanged parts, so comparing
//! two takes time in proportion to the changes between them, and not to the number of SAs. Nothing here is part of a
//! snapshot or of the digest.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use ipsec::policy::Gateway;
use ipsec::record::IkeRecord;
use ipsec::types::Segment;

use super::pools::Leases;
use super::sas::{SaCount, Sas};
use super::users::Users;

/// A pool is nearly full when at most one in this many addresses is free.
const NEARLY_FULL_ONE_IN: u128 = 10;

/// A burst of logins can take this many addresses before dead peers have been found.
const BURST_ADDRESSES: u128 = 256;

/// Counts the SAs of each connection in a changing set of segments.
#[derive(Debug, Default)]
pub struct SaCounter {
    seen: BTreeMap<Segment, ByConnection>,
    totals: BTreeMap<Arc<str>, SaCount>,
}

/// Counts the held addresses of each pool.
#[derive(Debug, Default)]
pub struct LeaseCounter {
    revision: Option<u64>,
    seen: Leases,
    /// The tables that `follow_fixed` has last seen.
    seen_fixed: (Users, Leases),
    pools: Vec<PoolCount>,
    /// The last address and the index in `pools` of each range, by its first address. Pools never overlap.
    ranges: BTreeMap<IpAddr, (IpAddr, usize)>,
}

/// The addresses of one family in one pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolCount {
    pub name: String,
    pub v4: bool,
    pub size: u128,
    pub leased: u64,
    /// The fixed addresses of users, and those of them that are leased.
    pub fixed: u64,
    pub fixed_leased: u64,
}

/// The SAs of each connection in each segment, as `Sas` maintains them.
#[derive(Clone, Debug, Default)]
pub(super) struct ConnectionCounts(OrdMap<Segment, ByConnection>);

type ByConnection = OrdMap<Arc<str>, SaCount>;

impl SaCounter {
    /// Updates the counts to those of `sas` in the segments that `includes` accepts.
    pub fn follow(&mut self, sas: &Sas, includes: impl Fn(Segment) -> bool) {
        for segment in Segment::all() {
            let now = sas.connections.0.get(&segment).filter(|_| includes(segment));
            let now = now.cloned().unwrap_or_default();
            let before = self.seen.insert(segment, now.clone()).unwrap_or_default();
            for change in before.diff(&now) {
                let (name, old, new) = match change {
                    DiffItem::Add(name, new) => (name, SaCount::default(), *new),
                    DiffItem::Update { old, new } => (new.0, *old.1, *new.1),
                    DiffItem::Remove(name, old) => (name, *old, SaCount::default()),
                };
                let total = self.totals.entry(name.clone()).or_default();
                total.ike = total.ike + new.ike - old.ike;
                total.children = total.children + new.children - old.children;
                if total.ike == 0 {
                    self.totals.remove(name);
                }
            }
        }
    }

    pub fn get(&self, connection: &str) -> SaCount {
        self.totals.get(connection).copied().unwrap_or_default()
    }
}

impl LeaseCounter {
    /// Updates the counts to those of `leases`. Only a newer revision of `gateway` makes it count from the start.
    pub fn follow(&mut self, gateway: &Gateway, leases: &Leases) {
        if Some(gateway.revision) > self.revision {
            *self = LeaseCounter::count(gateway, leases);
            return;
        }
        for (address, held) in leases.changes_since(&self.seen) {
            if let Some(index) = self.index_of(address) {
                let leased = &mut self.pools[index].leased;
                *leased = if held { *leased + 1 } else { *leased - 1 };
            }
        }
        self.seen = leases.clone();
    }

    /// Updates the counts of fixed addresses. Call it after `follow`.
    pub fn follow_fixed(&mut self, users: &Users, leases: &Leases) {
        let (old_users, old_leases) =
            std::mem::replace(&mut self.seen_fixed, (users.clone(), leases.clone()));
        let mut changed = BTreeSet::from_iter(users.fixed_changes_since(&old_users));
        if !old_users.is_empty() {
            changed.extend(leases.changes_since(&old_leases).map(|(address, _)| address));
        }
        for address in changed {
            let Some(index) = self.index_of(address) else { continue };
            let counts = |users: &Users, leases: &Leases| {
                let fixed = users.is_fixed(address);
                (u64::from(fixed), u64::from(fixed && leases.holder(address).is_some()))
            };
            let (old, new, pool) =
                (counts(&old_users, &old_leases), counts(users, leases), &mut self.pools[index]);
            pool.fixed = pool.fixed + new.0 - old.0;
            pool.fixed_leased = pool.fixed_leased + new.1 - old.1;
        }
    }

    /// Returns the pools in file order, with one entry for each family that a pool has.
    pub fn pools(&self) -> &[PoolCount] {
        &self.pools
    }

    pub fn pool_of(&self, address: IpAddr) -> Option<&PoolCount> {
        self.pools.get(self.index_of(address)?)
    }

    fn index_of(&self, address: IpAddr) -> Option<usize> {
        let (_, &(last, index)) = self.ranges.range(..=address).next_back()?;
        (address <= last).then_some(index)
    }

    fn count(gateway: &Gateway, leases: &Leases) -> LeaseCounter {
        let (mut pools, mut ranges) = (Vec::new(), BTreeMap::new());
        for (pool, v4) in gateway.pools.iter().flat_map(|pool| [(pool, true), (pool, false)]) {
            let leasable = pool.leasable(v4);
            let size = leasable.clone().map(Leases::capacity).fold(0, u128::saturating_add);
            if size > 0 {
                ranges.extend(leasable.clone().map(|range| (range.first, (range.last, pools.len()))));
                let leased = leasable.map(|range| leases.held_in(range) as u64).sum();
                pools.push(PoolCount { name: pool.name.clone(), v4, size, leased, ..PoolCount::default() });
            }
        }
        LeaseCounter {
            revision: Some(gateway.revision),
            seen: leases.clone(),
            pools,
            ranges,
            ..LeaseCounter::default()
        }
    }
}

impl PoolCount {
    /// Returns the held addresses and all of them, apart from the fixed ones, which other clients cannot get.
    pub fn shared(&self) -> (u128, u128) {
        (u128::from(self.leased - self.fixed_leased), self.size - u128::from(self.fixed))
    }

    pub fn is_nearly_full(&self) -> bool {
        let (held, size) = self.shared();
        size > 0 && held >= size - size / NEARLY_FULL_ONE_IN
    }

    /// Like `is_nearly_full`, with room for a burst of logins. A small pool has few free addresses once half are held.
    pub fn has_few_free(&self) -> bool {
        let (held, size) = self.shared();
        self.is_nearly_full() || size.saturating_sub(held) <= BURST_ADDRESSES.min(size / 2)
    }

    pub fn family(&self) -> &'static str {
        if self.v4 { "ipv4" } else { "ipv6" }
    }
}

impl ConnectionCounts {
    /// Counts the replacement of a record in `segment`. `None` means that it does not exist.
    pub fn update(&mut self, segment: Segment, old: Option<&IkeRecord>, new: Option<&IkeRecord>) {
        let [old, new] = [old, new].map(|it| it.map(|it| (it.connection.as_str(), it.children.len() as u64)));
        if old == new {
            return;
        }
        let counts = self.0.entry(segment).or_default();
        if let Some((name, children)) = new {
            let count = counts.entry(Arc::from(name)).or_default();
            *count = SaCount { ike: count.ike + 1, children: count.children + children };
        }
        if let Some((name, children)) = old {
            let count = counts.get_mut(name).expect("each record is counted");
            *count = SaCount { ike: count.ike - 1, children: count.children - children };
            if count.ike == 0 {
                counts.remove(name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_pool_has_few_free_addresses_before_it_is_nearly_full() {
        for (size, leased, expected) in [
            (6, 2, [false; 2]),
            (6, 3, [true, false]),
            (1_000, 700, [false; 2]),
            (1_000, 800, [true, false]),
            (9_000, 8_100, [true; 2]),
        ] {
            let pool = PoolCount { size, leased, ..PoolCount::default() };
            assert_eq!([pool.has_few_free(), pool.is_nearly_full()], expected, "{leased} of {size}");
        }
    }
}
