//! The records of all IKE SAs in the cluster, with their Child SAs.
//!
//! Only `ipsec::record` changes a record, and it checks the rules within one record. This module checks the rules that
//! span records before it stores the result.
//!
//! Invariants: a record is stored under its own SPI; an inbound Child SA SPI belongs to one record and lies in that
//! record's segment; the Child SA and peer indices match the records exactly; every write increases the revision;
//! `granted` and inbound claims never decrease; a record's inner addresses match the leases.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use ipsec::policy::Identity;
use ipsec::record::{Change, ChildRecord, Claimed, IkeRecord, Refusal, Step};
use ipsec::types::{ChildSpi, EspSeq, Revision, Segment, Spi};

use super::limits::LEASES_PER_SA_MAX;
use super::members::ensure;
use super::pools::Leases;

#[derive(Clone, Debug, Default)]
pub struct Sas {
    records: OrdMap<Spi, Arc<IkeRecord>>,
    /// The IKE SA of each inbound Child SA SPI.
    children: OrdMap<ChildSpi, Spi>,
    by_peer: OrdSet<(Identity, Spi)>,
    /// Derived from `records`, so that metrics need not walk them. Not part of a snapshot.
    counts: OrdMap<Segment, SaCount>,
}

/// The number of SAs in a set of segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SaCount {
    pub ike: u64,
    pub children: u64,
}

/// The new value of each record that a change touches; `None` for a deletion.
type Writes = BTreeMap<Spi, Option<IkeRecord>>;

impl Sas {
    pub fn get(&self, spi: Spi) -> Option<&Arc<IkeRecord>> {
        self.records.get(&spi)
    }

    /// Returns the records in SPI order, which groups them by segment.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<IkeRecord>> {
        self.records.values()
    }

    pub fn of_segment(&self, segment: Segment) -> impl Iterator<Item = &Arc<IkeRecord>> {
        let first = Spi(u64::from(segment.0) << 56);
        let last = Spi(first.0 | (u64::MAX >> 8));
        self.records.range(first..=last).map(|(_, record)| record)
    }

    pub fn of_peer(&self, peer: &Identity) -> impl Iterator<Item = &Arc<IkeRecord>> {
        let (first, last) = ((peer.clone(), Spi(0)), (peer.clone(), Spi(u64::MAX)));
        self.by_peer.range(first..=last).filter_map(|(_, spi)| self.get(*spi))
    }

    pub fn find_child(&self, spi_in: ChildSpi) -> Option<(&Arc<IkeRecord>, &ChildRecord)> {
        let record = self.get(*self.children.get(&spi_in)?)?;
        record.child(spi_in).map(|child| (record, child))
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub fn children_len(&self) -> usize {
        self.children.len()
    }

    /// Counts the SAs of `segments` without visiting them.
    pub fn count(&self, segments: impl IntoIterator<Item = Segment>) -> SaCount {
        let counts = segments.into_iter().filter_map(|segment| self.counts.get(&segment));
        counts.fold(SaCount::default(), |sum, count| SaCount {
            ike: sum.ike + count.ike,
            children: sum.children + count.children,
        })
    }

    fn count_added(&mut self, record: &IkeRecord) {
        let count = self.counts.entry(record.spi.segment()).or_default();
        count.ike += 1;
        count.children += record.children.len() as u64;
    }

    fn count_removed(&mut self, record: &IkeRecord) {
        let count = self.counts.entry(record.spi.segment()).or_default();
        count.ike -= 1;
        count.children -= record.children.len() as u64;
    }

    /// Applies a change whose guard was checked, at log index `index`. Returns the SPIs of the written records. A
    /// refusal may leave `self` and `leases` partly changed, so the caller must pass copies.
    pub(super) fn apply(
        &mut self,
        leases: &mut Leases,
        index: u64,
        change: &Change,
    ) -> Result<Vec<Spi>, Refusal> {
        change.steps.iter().try_for_each(|step| self.check_step(change, step))?;
        let writes = change.apply(&|spi| self.records.get(&spi).cloned())?;
        check_child_spis(&writes)?;
        self.move_leases(leases, index, &writes)?;
        let written = writes.keys().copied().collect();
        self.write(writes);
        Ok(written)
    }

    /// Refuses a step that would violate an internal invariant once stored in a record.
    fn check_step(&self, change: &Change, step: &Step) -> Result<(), Refusal> {
        match step {
            Step::Establish(record) | Step::AddIke(record) => {
                let replied = record.last_reply.as_ref().is_none_or(|last| last.message_id < record.expected);
                let requested =
                    record.outstanding.as_ref().is_none_or(|ours| ours.message_id < record.next_request);
                if !replied || !requested {
                    return Err(Refusal::OutOfOrder);
                }
                if record.inner_addresses.len() > LEASES_PER_SA_MAX {
                    return Err(Refusal::LimitReached);
                }
                record.children.iter().try_for_each(|child| self.check_new_child(child))
            }
            Step::AddChild(child) => self.check_new_child(child),
            Step::Inherit { by } if by.segment() != change.guard.segment => Err(Refusal::SpiTaken),
            _ => Ok(()),
        }
    }

    /// Refuses an SPI in use, even one that the same change releases, because its sequence numbers would restart.
    fn check_new_child(&self, child: &ChildRecord) -> Result<(), Refusal> {
        if self.children.contains_key(&child.spi_in) { Err(Refusal::SpiTaken) } else { Ok(()) }
    }

    /// Updates the leases to match the inner addresses of the written records.
    //= IK-63
    fn move_leases(&self, leases: &mut Leases, index: u64, writes: &Writes) -> Result<(), Refusal> {
        let mut held: BTreeMap<IpAddr, Spi> = BTreeMap::new();
        for record in writes.keys().filter_map(|&spi| self.get(spi)) {
            held.extend(record.inner_addresses.iter().map(|&address| (address, record.spi)));
        }
        let mut wanted: BTreeMap<IpAddr, &IkeRecord> = BTreeMap::new();
        for record in writes.values().flatten() {
            for &address in &record.inner_addresses {
                if wanted.insert(address, record).is_some() {
                    return Err(Refusal::AddressTaken);
                }
            }
        }
        for (&address, &spi) in &held {
            leases.release(address, spi, index);
        }
        wanted.iter().try_for_each(|(&address, record)| leases.take(address, record.spi, &record.peer_id))
    }

    fn write(&mut self, writes: Writes) {
        let mut granted: BTreeMap<ChildSpi, EspSeq> = BTreeMap::new();
        let mut claims: BTreeMap<ChildSpi, Claimed> = BTreeMap::new();
        let mut revisions: BTreeMap<Spi, Revision> = BTreeMap::new();
        for &spi in writes.keys() {
            let Some(old) = self.records.remove(&spi) else { continue };
            revisions.insert(spi, old.revision);
            self.count_removed(&old);
            let listed = self.by_peer.remove(&(old.peer_id.clone(), spi));
            assert!(listed.is_some(), "each record is listed under its peer");
            for child in &old.children {
                let holder = self.children.remove(&child.spi_in);
                assert_eq!(holder, Some(spi), "each Child SA is indexed");
                granted.insert(child.spi_in, child.granted);
                claims.extend(child.claimed.map(|claimed| (child.spi_in, claimed)));
            }
        }
        for (spi, record) in writes {
            let Some(record) = record else { continue };
            assert_eq!(record.spi, spi, "a record is stored under its own SPI");
            assert!(
                revisions.get(&spi).is_none_or(|&old| old < record.revision),
                "each write increases the revision"
            );
            for child in &record.children {
                let before = granted.get(&child.spi_in).copied().unwrap_or_default();
                assert!(child.granted >= before, "granted numbers never decrease");
                if let Some(old) = claims.get(&child.spi_in) {
                    let covers = |new: Claimed| new.floor >= old.floor && new.ceiling >= old.ceiling;
                    assert!(child.claimed.is_some_and(covers), "an inbound claim never decreases");
                }
                let holder = self.children.insert(child.spi_in, spi);
                assert_eq!(holder, None, "an inbound SPI belongs to one record");
            }
            self.by_peer.insert((record.peer_id.clone(), spi));
            self.count_added(&record);
            self.records.insert(spi, Arc::new(record));
        }
    }

    /// Runs `change` to update the block of a Child SA; returns `None` if the SA does not exist. The revision is
    /// unchanged, so that reservations do not conflict with IKE changes.
    pub(super) fn with_child<T>(
        &mut self,
        ike: Spi,
        spi_in: ChildSpi,
        change: impl FnOnce(&mut ChildRecord) -> T,
    ) -> Option<T> {
        if self.children.get(&spi_in) != Some(&ike) {
            return None;
        }
        let record = Arc::make_mut(self.records.get_mut(&ike).expect("the indexed record exists"));
        let child = record.children.iter_mut().find(|child| child.spi_in == spi_in);
        Some(change(child.expect("the indexed Child SA exists")))
    }

    /// Like `with_child`, for all records of a segment.
    pub(super) fn with_records(&mut self, segment: Segment, mut change: impl FnMut(&mut IkeRecord)) {
        let spis: Vec<Spi> = self.of_segment(segment).map(|record| record.spi).collect();
        for spi in spis {
            change(Arc::make_mut(self.records.get_mut(&spi).expect("the record was just listed")));
        }
    }

    /// Restores a record from a snapshot.
    pub(super) fn restore(&mut self, record: IkeRecord) -> Result<(), &'static str> {
        let spi = record.spi;
        for child in &record.children {
            ensure(self.children.insert(child.spi_in, spi).is_none(), "a duplicate inbound SPI")?;
        }
        self.by_peer.insert((record.peer_id.clone(), spi));
        self.count_added(&record);
        ensure(self.records.insert(spi, Arc::new(record)).is_none(), "a duplicate IKE SPI")
    }

    pub(super) fn check(&self, leases: &Leases) -> Result<(), &'static str> {
        let mut children = 0;
        let mut held = 0;
        for (&spi, record) in &self.records {
            ensure(record.spi == spi && !spi.is_zero(), "a record stored under the wrong SPI")?;
            ensure(record.revision > Revision(0), "a record without a revision")?;
            ensure(
                self.by_peer.contains(&(record.peer_id.clone(), spi)),
                "a record missing from the peer index",
            )?;
            for child in &record.children {
                ensure(self.children.get(&child.spi_in) == Some(&spi), "a Child SA missing from the index")?;
                ensure(child.spi_in.segment() == spi.segment(), "a Child SA in the wrong segment")?;
                ensure(child.granted <= child.last_number(), "a grant beyond the last sequence number")?;
                ensure(child.block.last <= child.granted, "a block beyond the granted range")?;
                let sound = |claimed: Claimed| claimed.floor <= claimed.ceiling;
                ensure(child.claimed.is_none_or(sound), "a claim whose ceiling is below its floor")?;
            }
            for &address in &record.inner_addresses {
                ensure(leases.holder(address) == Some(spi), "an inner address without a lease")?;
            }
            children += record.children.len();
            held += record.inner_addresses.len();
        }
        ensure(self.by_peer.len() == self.records.len(), "a peer index entry without a record")?;
        ensure(self.children.len() == children, "an index entry without a Child SA")?;
        let counted = self.count(self.counts.keys().copied());
        let actual = SaCount { ike: self.records.len() as u64, children: children as u64 };
        ensure(counted == actual, "SA counts that differ from the records")?;
        ensure(leases.held_len() == held, "a lease without a holder")
    }
}

/// Checks that no Child SA SPI occurs twice in `writes`. That suffices: new SPIs were free, and moved ones come from
/// these same records.
fn check_child_spis(writes: &Writes) -> Result<(), Refusal> {
    let mut seen = BTreeSet::new();
    let mut children = writes.values().flatten().flat_map(|record| &record.children);
    if children.all(|child| seen.insert(child.spi_in)) { Ok(()) } else { Err(Refusal::SpiTaken) }
}
