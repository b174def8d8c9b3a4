//! Leases of inner addresses: the current or last holder of each.
//!
//! An address is either held by one IKE SA or remembered for its last peer, so that a reconnecting client gets the same
//! address. Leases do not record their pool, because the configured ranges may change while a lease exists.
//!
//! Invariants: an address has at most one holder (I9); the indices match the table exactly; at most `RELEASED_MAX`
//! released addresses are remembered.
//!
//! Proposers choose addresses with `free_address`; `apply` only validates the choice.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use ipsec::policy::{Identity, LeaseRange, Network};
use ipsec::record::Refusal;
use ipsec::types::{Segment, Spi};

use super::index::Index;
use super::limits::RELEASED_MAX;
use super::members::ensure;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    pub address: IpAddr,
    /// The current or last holder.
    pub peer: Identity,
    pub status: LeaseStatus,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LeaseStatus {
    /// Held by the IKE SA with this local SPI.
    Held(Spi),
    /// Released at this log index. Given to another peer only if no unused address is found.
    Released(u64),
}

#[derive(Debug)]
pub(super) struct StoredLease {
    pub lease: Lease,
    /// The lease's contribution to the state digest.
    pub hash: OnceLock<[u8; 32]>,
}

impl PartialEq for StoredLease {
    fn eq(&self, other: &StoredLease) -> bool {
        self.lease == other.lease
    }
}

#[derive(Clone, Debug, Default)]
pub struct Leases {
    pub(super) table: OrdMap<IpAddr, Arc<StoredLease>>,
    by_peer: Index<IpAddr>,
    /// Oldest first.
    released: OrdSet<(u64, IpAddr)>,
    /// Held addresses per aligned block, by the block's first address. Derived from `table`; not part of a snapshot.
    held_per_block: OrdMap<IpAddr, usize>,
}

/// The bits in which the addresses of one block differ.
const BLOCK_MASK: u8 = 0xff;

/// The number of leases to scan for a never-used address before falling back to a released one.
const PROBES_MAX: usize = 1024;

/// The number of a peer's own leases to consider. One user may have very many devices.
const PEER_LEASES_MAX: usize = 64;

impl Leases {
    pub fn get(&self, address: IpAddr) -> Option<&Lease> {
        self.table.get(&address).map(|stored| &stored.lease)
    }

    pub fn holder(&self, address: IpAddr) -> Option<Spi> {
        self.get(address).and_then(Lease::holder)
    }

    /// Returns the leases in address order, IPv4 first.
    pub fn iter(&self) -> impl Iterator<Item = &Lease> {
        self.table.values().map(|stored| &stored.lease)
    }

    /// Returns the number of addresses in use.
    pub fn held_len(&self) -> usize {
        self.table.len() - self.released.len()
    }

    /// Returns the number of addresses in a network or range that can be leased.
    pub fn capacity(range: impl Into<LeaseRange>) -> u128 {
        let range = Range::usable(range);
        (range.last - range.first).saturating_add(1)
    }

    /// Counts the held addresses in `range`. Visits the leases of the first and last block, and one counter per block
    /// between.
    pub fn held_in(&self, range: impl Into<LeaseRange>) -> usize {
        let (range, mask) = (Range::usable(range), u128::from(BLOCK_MASK));
        let addresses = |first: u128, last: u128| range.address(first)..=range.address(last);
        let walk = |first: u128, last: u128| {
            self.table.range(addresses(first, last)).filter(|(_, it)| it.lease.holder().is_some()).count()
        };
        let (head_end, tail_start) = (range.first | mask, range.last & !mask);
        if tail_start.saturating_sub(head_end) <= 1 {
            return walk(range.first, range.last);
        }
        let between = self.held_per_block.range(addresses(head_end + 1, tail_start - 1));
        walk(range.first, head_end)
            + between.map(|(_, held)| held).sum::<usize>()
            + walk(tail_start, range.last)
    }

    /// Returns the addresses whose lease differs from that in the version `before`.
    pub fn changed_since<'a>(&'a self, before: &'a Leases) -> impl Iterator<Item = IpAddr> + 'a {
        before.table.diff(&self.table).map(|change| {
            let (DiffItem::Add(&address, _)
            | DiffItem::Update { new: (&address, _), .. }
            | DiffItem::Remove(&address, _)) = change;
            address
        })
    }

    /// Returns the addresses that were taken (true) or released (false) since the version `before`.
    pub(super) fn changes_since<'a>(
        &'a self,
        before: &'a Leases,
    ) -> impl Iterator<Item = (IpAddr, bool)> + 'a {
        self.changed_since(before).filter_map(move |address| {
            let held = self.holder(address).is_some();
            (held != before.holder(address).is_some()).then_some((address, held))
        })
    }

    /// Returns the current and released leases of `peer`.
    pub fn of_peer(&self, peer: &Identity) -> impl Iterator<Item = &Lease> {
        let all = IpAddr::from([0; 4])..=IpAddr::from([u8::MAX; 16]);
        let candidates = self.by_peer.candidates(peer, all).filter_map(|address| self.get(address));
        candidates.filter(move |lease| lease.peer == *peer)
    }

    /// Returns the current lease of `peer` in `network`, or else its most recently released one.
    pub fn lease_for(&self, peer: &Identity, network: &Network) -> Option<&Lease> {
        self.of_peer(peer).filter(|it| network.contains(it.address)).max_by_key(|it| it.recency())
    }

    /// Chooses an address from `ranges` for a new IKE SA of `peer` in `segment`. Prefers, in order: an address that
    /// the peer had before, `requested`, a never-used address, and the address released longest ago. `busy` excludes
    /// addresses reserved by pending proposals. Returns `None` if the pool is exhausted.
    ///
    /// To make collisions between concurrent proposers rare, the search for a new address starts at a hash of peer and
    /// segment. A peer that already holds an address has several devices, so the segment selects among its previous
    /// addresses.
    pub fn free_address(
        &self,
        ranges: impl Iterator<Item = impl Into<LeaseRange>> + Clone,
        peer: &Identity,
        requested: Option<IpAddr>,
        segment: Segment,
        busy: &dyn Fn(IpAddr) -> bool,
    ) -> Option<IpAddr> {
        let ranges = ranges.map(Range::usable);
        let in_range = |address: IpAddr| ranges.clone().any(|range| range.contains(address));
        let is_available =
            |address: IpAddr| self.holder(address).is_none() && in_range(address) && !busy(address);
        let known: Vec<&Lease> = self.of_peer(peer).take(PEER_LEASES_MAX).collect();
        let mut own: Vec<&Lease> =
            known.iter().copied().filter(|lease| is_available(lease.address)).collect();
        own.sort_by_key(|lease| Reverse(lease.recency()));
        let has_one = known.iter().any(|lease| lease.holder().is_some());
        let device = if has_one { usize::from(segment.0) } else { 0 };
        let same = |requested: &IpAddr| own.iter().any(|lease| lease.address == *requested);
        requested
            .filter(same)
            .or_else(|| own.get(device % own.len().max(1)).map(|lease| lease.address))
            .or_else(|| requested.filter(|&requested| is_available(requested)))
            .or_else(|| {
                let mut ranges = ranges.clone();
                ranges.find_map(|range| self.unused_near(&range, range.start_for(peer, segment), busy))
            })
            .or_else(|| {
                let mut oldest = self.released.iter().map(|&(_, address)| address);
                oldest.find(|&address| in_range(address) && !busy(address))
            })
            .or_else(|| {
                ranges.clone().find_map(|range| self.gap(&range, range.first, range.last, usize::MAX, busy))
            })
    }

    /// Returns a never-used address near `start`, if there is one.
    fn unused_near(&self, range: &Range, start: u128, busy: &dyn Fn(IpAddr) -> bool) -> Option<IpAddr> {
        let after = self.gap(range, start, range.last, PROBES_MAX, busy);
        after.or_else(|| self.gap(range, range.first, start, PROBES_MAX, busy))
    }

    /// Returns the first address in `first..=last` without a lease, scanning at most `probes` leases.
    fn gap(
        &self,
        range: &Range,
        first: u128,
        last: u128,
        probes: usize,
        busy: &dyn Fn(IpAddr) -> bool,
    ) -> Option<IpAddr> {
        let taken = self.table.range(range.address(first)..=range.address(last)).map(|(ip, _)| number(*ip));
        let mut candidate = first;
        for taken in taken.map(Some).chain([None]).take(probes) {
            let end = taken.unwrap_or(last.saturating_add(1));
            while candidate < end {
                if !busy(range.address(candidate)) {
                    return Some(range.address(candidate));
                }
                candidate += 1;
            }
            candidate = end.checked_add(1)?;
        }
        None
    }

    /// Leases `address` to `spi`. Fails if the address is held.
    pub(super) fn take(&mut self, address: IpAddr, spi: Spi, peer: &Identity) -> Result<(), Refusal> {
        if let Some(before) = self.table.get(&address).cloned() {
            match before.lease.status {
                LeaseStatus::Held(_) => return Err(Refusal::AddressTaken),
                LeaseStatus::Released(index) => {
                    let listed = self.released.remove(&(index, address));
                    assert!(listed.is_some(), "a released address is listed");
                }
            }
            self.by_peer.update(address, Some(&before.lease.peer), None);
        }
        self.insert(Lease { address, peer: peer.clone(), status: LeaseStatus::Held(spi) });
        Ok(())
    }

    /// Releases the lease of `spi` on `address` at log index `index`. The address stays remembered for its peer.
    pub(super) fn release(&mut self, address: IpAddr, spi: Spi, index: u64) {
        let lease = self.get(address).expect("an SA's address has a lease");
        assert_eq!(lease.status, LeaseStatus::Held(spi), "only the holder releases a lease");
        self.store(Lease { status: LeaseStatus::Released(index), ..lease.clone() });
        self.released.insert((index, address));
        let block = block_of(address);
        match self.held_per_block.get_mut(&block).expect("a held address is counted") {
            1 => drop(self.held_per_block.remove(&block)),
            held => *held -= 1,
        }
        while self.released.len() > RELEASED_MAX {
            self.forget_oldest();
        }
    }

    /// Returns whether releasing `count` leases would evict the oldest released one.
    pub(super) fn would_evict(&self, count: usize) -> bool {
        self.released.len() + count > RELEASED_MAX
    }

    fn forget_oldest(&mut self) {
        let Some(oldest) = self.released.get_min().copied() else { return };
        self.released.remove(&oldest);
        let stored = self.table.remove(&oldest.1).expect("a listed address has a lease");
        self.by_peer.update(oldest.1, Some(&stored.lease.peer), None);
    }

    fn insert(&mut self, lease: Lease) {
        self.by_peer.update(lease.address, None, Some(&lease.peer));
        if let LeaseStatus::Released(index) = lease.status {
            self.released.insert((index, lease.address));
        } else {
            *self.held_per_block.entry(block_of(lease.address)).or_default() += 1;
        }
        self.store(lease);
    }

    fn store(&mut self, lease: Lease) {
        self.table.insert(lease.address, Arc::new(StoredLease { lease, hash: OnceLock::new() }));
    }

    /// Restores a lease from a snapshot.
    pub(super) fn restore(&mut self, lease: Lease) -> Result<(), &'static str> {
        ensure(self.get(lease.address).is_none(), "a duplicate address")?;
        self.insert(lease);
        Ok(())
    }

    pub(super) fn check(&self, applied: u64) -> Result<(), &'static str> {
        ensure(self.by_peer.len() == self.table.len(), "a peer index that differs from the leases")?;
        ensure(self.released.len() <= RELEASED_MAX, "too many released addresses")?;
        let mut released = 0;
        for (&address, stored) in &self.table {
            let lease = &stored.lease;
            ensure(lease.address == address, "a lease stored under the wrong address")?;
            ensure(self.by_peer.contains(&lease.peer, address), "a lease missing from the peer index")?;
            if let LeaseStatus::Released(index) = lease.status {
                released += 1;
                ensure(index <= applied, "a lease released above the applied index")?;
                ensure(self.released.contains(&(index, address)), "a released address that is not listed")?;
            }
        }
        let counted: usize = self.held_per_block.values().sum();
        ensure(counted + released == self.table.len(), "block counts that differ from the leases")?;
        ensure(released == self.released.len(), "an address wrongly listed as released")
    }
}

impl Lease {
    pub fn holder(&self) -> Option<Spi> {
        match self.status {
            LeaseStatus::Held(spi) => Some(spi),
            LeaseStatus::Released(_) => None,
        }
    }

    /// Returns a sort key that is highest for held leases, then for the most recently released.
    pub(super) fn recency(&self) -> (bool, u64) {
        match self.status {
            LeaseStatus::Held(_) => (true, 0),
            LeaseStatus::Released(index) => (false, index),
        }
    }
}

/// The assignable addresses of a network or range, as integers.
struct Range {
    v4: bool,
    first: u128,
    last: u128,
}

impl Range {
    fn usable(range: impl Into<LeaseRange>) -> Range {
        let LeaseRange { first, last } = range.into();
        Range { v4: first.is_ipv4(), first: number(first), last: number(last) }
    }

    fn contains(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.v4 && (self.first..=self.last).contains(&number(address))
    }

    /// Returns the start of the search: an FNV-1a hash of peer and segment. Any well-distributed hash would do.
    fn start_for(&self, peer: &Identity, segment: Segment) -> u128 {
        let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
        for &octet in [segment.0, peer.kind as u8].iter().chain(&peer.data) {
            hash = (hash ^ u64::from(octet)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        let spread = u128::from(hash ^ (hash >> 32));
        self.first + (self.last - self.first).checked_add(1).map_or(spread, |size| spread % size)
    }

    fn address(&self, number: u128) -> IpAddr {
        if self.v4 { IpAddr::V4((number as u32).into()) } else { IpAddr::V6(number.into()) }
    }
}

fn block_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(ip) => IpAddr::V4((u32::from(ip) & !u32::from(BLOCK_MASK)).into()),
        IpAddr::V6(ip) => IpAddr::V6((u128::from(ip) & !u128::from(BLOCK_MASK)).into()),
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_in_matches_scan_of_all_leases() {
        let (mut leases, peer) = (Leases::default(), Identity::parse("anna"));
        for first in ["10.99.0.0", "fd00:99::"] {
            let first: IpAddr = first.parse().unwrap();
            let host_bits_max = if first.is_ipv4() { 32 } else { 128 };
            let range = Range::usable(Network { address: first, prefix: 16 });
            for offset in 0..1_500 {
                let address = range.address(number(first) + offset);
                leases.take(address, Spi(1), &peer).unwrap();
                if offset % 7 == 3 || (512..768).contains(&offset) {
                    leases.release(address, Spi(1), 1);
                }
            }
            leases.check(1).unwrap();
            for host_bits in 0..=16 {
                let network = Network { address: first, prefix: host_bits_max - host_bits };
                let usable = Range::usable(network);
                let held = leases.iter().filter(|it| it.holder().is_some() && usable.contains(it.address));
                assert_eq!(leases.held_in(network), held.count(), "{network:?}");
            }
        }
        let network = |prefix| Network { address: [10, 99, 0, 0].into(), prefix };
        assert_eq!([24, 31, 32].map(|prefix| Leases::capacity(network(prefix))), [254, 2, 1]);
    }
}
