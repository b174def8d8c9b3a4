//! The records of all IKE SAs in the cluster, with their Child SAs.
//!
//! Only `ipsec::record` changes a record, and it checks the rules within one record. This module checks the rules that
//! span records before it stores the result.
//!
//! Invariants: a record is stored under its own SPI; an inbound Child SA SPI belongs to one record and lies in that
//! record's segment; the indices match the records exactly; every write increases the revision;
//! `granted` and inbound claims never decrease; a record's inner addresses match the leases.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use crypto::certificate::{IssuerId, PathLink};
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use ipsec::policy::Identity;
use ipsec::record::{
    AuthLifetime, Change, ChildRecord, Claimed, CloseReason, IkeRecord, Purpose, Refusal, Session, Step,
};
use ipsec::types::{ChildSpi, EspSeq, Revision, Segment, Spi};

use super::certificates::{IssuedCertificate, presented};
use super::index::Index;
use super::limits::LEASES_PER_SA_MAX;
use super::login_counts::LoginCounts;
use super::members::ensure;
use super::pools::Leases;
use super::stored::Records;
use super::terminate::Selection;
use super::usage::ConnectionCounts;

const ALL_SPIS: RangeInclusive<Spi> = Spi(0)..=Spi(u64::MAX);

#[derive(Clone, Debug, Default)]
pub struct Sas {
    pub(super) records: Records,
    /// The IKE SA of each inbound Child SA SPI.
    children: OrdMap<ChildSpi, Spi>,
    /// By the canonical identity.
    by_peer: Index<Spi>,
    /// One index for each of `endpoint_keys`, with the canonical identity.
    by_endpoint: [Index<Spi>; 2],
    by_connection: Index<Spi>,
    by_peer_address: Index<Spi>,
    by_certificate: Index<Spi>,
    /// The number of certificates from each CA on the certification paths of the peers.
    issuers: OrdMap<IssuerId, u64>,
    /// The records with a RADIUS session, by its id and by its user name.
    by_session: Index<Spi>,
    by_session_user: Index<Spi>,
    /// The records whose outstanding request offers a Child SA.
    requesting: OrdSet<Spi>,
    /// Derived from `records`, so that metrics need not walk them. Not part of a snapshot.
    counts: OrdMap<Segment, SaCount>,
    pub(super) connections: ConnectionCounts,
    logins: LoginCounts,
}

/// The number of SAs in a set of segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SaCount {
    pub ike: u64,
    pub children: u64,
}

/// The inbound SPIs of all Child SAs at one log index. It holds no records, and so no keys.
#[derive(Clone, Debug, Default)]
pub struct ChildSet(OrdMap<ChildSpi, Spi>);

impl ChildSet {
    /// Returns the members of `before` that this set lacks. Skips the parts that the two have in common.
    pub fn removed_since<'a>(&'a self, before: &'a ChildSet) -> impl Iterator<Item = ChildSpi> {
        before.0.diff(&self.0).filter_map(|change| match change {
            DiffItem::Remove(&child, _) => Some(child),
            DiffItem::Add(..) | DiffItem::Update { .. } => None,
        })
    }
}

/// The new value of each record that a change touches; `None` for a deletion.
type Writes = BTreeMap<Spi, Option<IkeRecord>>;

impl Sas {
    pub fn get(&self, spi: Spi) -> Option<&Arc<IkeRecord>> {
        self.records.get(spi)
    }

    /// Returns the records in SPI order, which groups them by segment.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<IkeRecord>> {
        self.records.iter().map(|(_, stored)| stored.get())
    }

    pub fn of_segment(&self, segment: Segment) -> impl Iterator<Item = &Arc<IkeRecord>> {
        self.records.range(segment, ..).map(|(_, stored)| stored.get())
    }

    /// Returns the SPIs of a segment's records from `first` on, in order, without reading the records.
    pub fn spis_from(&self, segment: Segment, first: Spi) -> impl Iterator<Item = Spi> {
        self.records.range(segment, first..).map(|(spi, _)| spi)
    }

    /// Returns the records of `peer` in any spelling. A command must compare the spelling too, as earlier releases do.
    pub fn of_peer(&self, peer: &Identity) -> impl Iterator<Item = &Arc<IkeRecord>> {
        let candidates: Vec<Spi> = self.by_peer.candidates(&peer.canonical(), ALL_SPIS).collect();
        let candidates = candidates.into_iter().filter_map(|spi| self.get(spi));
        candidates.filter(move |record| record.peer_id.is_same(peer))
    }

    /// Like `of_peer`, in SPI order from `first` around to it, and only those whose IKE messages or ESP packets go to
    /// `endpoint`, if that is given. Visits no others, and none before it is needed.
    pub fn of_peer_from<'a>(
        &'a self,
        peer: &'a Identity,
        endpoint: Option<SocketAddr>,
        first: Spi,
    ) -> impl Iterator<Item = &'a Arc<IkeRecord>> {
        let canonical = peer.canonical();
        let mut parts: Vec<Box<dyn Iterator<Item = Spi>>> = Vec::new();
        for spis in [first..=Spi(u64::MAX), Spi(0)..=Spi(first.0.saturating_sub(1))] {
            match endpoint.map(|endpoint| (canonical.clone(), endpoint)) {
                None => parts.push(Box::new(self.by_peer.candidates(&canonical, spis))),
                Some(key) => self
                    .by_endpoint
                    .iter()
                    .for_each(|it| parts.push(Box::new(it.candidates(&key, spis.clone())))),
            }
        }
        let matches = move |it: &&Arc<IkeRecord>| {
            it.peer_id.is_same(peer) && endpoint.is_none_or(|at| it.has_peer_at(at))
        };
        parts.into_iter().flatten().filter_map(|spi| self.get(spi)).filter(matches)
    }

    /// Returns the number of logins with the connection and the exact peer identity of `record`.
    pub fn logins(&self, record: &IkeRecord) -> u32 {
        self.logins.of(record)
    }

    pub fn of_connection(&self, name: &str) -> impl Iterator<Item = &Arc<IkeRecord>> {
        let candidates = self.by_connection.candidates(name, ALL_SPIS).filter_map(|spi| self.get(spi));
        candidates.filter(move |record| record.connection == name)
    }

    /// Returns the selected records of one segment, without visiting the others.
    pub(super) fn selected(
        &self,
        selection: &Selection,
        segment: Segment,
    ) -> impl Iterator<Item = &Arc<IkeRecord>> {
        let candidates: Vec<Spi> = match selection {
            Selection::Peer(peer) => self.by_peer.candidates(&peer.canonical(), spis_of(segment)).collect(),
            Selection::Connection(name) => self.by_connection.candidates(name, spis_of(segment)).collect(),
        };
        candidates.into_iter().filter_map(|spi| self.get(spi)).filter(move |record| match selection {
            Selection::Peer(peer) => record.peer_id == *peer,
            Selection::Connection(name) => record.connection == *name,
        })
    }

    /// Returns the records whose ESP packets go to the outer address `peer`.
    pub fn of_peer_address(&self, peer: IpAddr) -> impl Iterator<Item = &Arc<IkeRecord>> {
        let candidates = self.by_peer_address.candidates(&peer, ALL_SPIS).filter_map(|spi| self.get(spi));
        candidates.filter(move |record| record.path.peer.ip() == peer)
    }

    /// Returns the records whose peer has authenticated with this certificate.
    pub(super) fn of_certificate(&self, issued: &IssuedCertificate) -> impl Iterator<Item = &Arc<IkeRecord>> {
        let key = (issued.issuer, &issued.serial[..]);
        let candidates = self.by_certificate.candidates(&key, ALL_SPIS).filter_map(|spi| self.get(spi));
        candidates.filter(move |record| presented(record) == Some(key))
    }

    /// Returns the CAs that have issued a certificate on the certification path of any peer.
    pub fn issuers(&self) -> impl Iterator<Item = IssuerId> {
        self.issuers.keys().copied()
    }

    /// Returns the records that carry the RADIUS session `id`.
    pub fn of_session(&self, id: Spi) -> impl Iterator<Item = &Arc<IkeRecord>> {
        let candidates = self.by_session.candidates(&id, ALL_SPIS).filter_map(|spi| self.get(spi));
        candidates.filter(move |record| session_id(record) == Some(id))
    }

    /// Returns the records with a RADIUS session of this user.
    pub fn of_session_user(&self, user: &[u8]) -> impl Iterator<Item = &Arc<IkeRecord>> {
        let user = Session::user_key(user);
        let candidates = self.by_session_user.candidates(&user, ALL_SPIS).filter_map(|spi| self.get(spi));
        candidates.filter(move |record| session_user(record).as_ref() == Some(&user))
    }

    /// Returns the records of a segment that have requested a Child SA, which `ike_of` does not find yet.
    pub fn requesting(&self, segment: Segment) -> impl Iterator<Item = Spi> {
        self.requesting.range(spis_of(segment)).copied()
    }

    /// Returns the IKE SA of an inbound Child SA SPI, without reading the record.
    pub fn ike_of(&self, spi_in: ChildSpi) -> Option<Spi> {
        self.children.get(&spi_in).copied()
    }

    /// Returns the current set of Child SAs, in constant time.
    pub fn child_set(&self) -> ChildSet {
        ChildSet(self.children.clone())
    }

    pub fn find_child(&self, spi_in: ChildSpi) -> Option<(&Arc<IkeRecord>, &ChildRecord)> {
        let record = self.get(self.ike_of(spi_in)?)?;
        record.child(spi_in).map(|child| (record, child))
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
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
    /// refusal changes nothing, on which the other changes of a batch rely.
    pub(super) fn apply(
        &mut self,
        leases: &mut Leases,
        index: u64,
        sizes: ipsec::record::Sizes,
        change: &Change,
    ) -> Result<Vec<Spi>, Refusal> {
        change.steps.iter().try_for_each(|step| self.check_step(change, step))?;
        let writes = change.apply(sizes, &|spi| self.get(spi).cloned())?;
        check_child_spis(&writes)?;
        debug_assert!(writes.keys().all(|spi| change.spis().contains(spi)), "a change names what it writes");
        self.move_leases(leases, index, &writes)?;
        let written = writes.keys().copied().collect();
        self.write(writes);
        Ok(written)
    }

    /// Like `apply`, for a change that `is_window_only`, without a copy of the record. Returns false and changes nothing
    /// if the change needs `apply`.
    pub(super) fn apply_to_window(&mut self, leases: &Leases, change: &Change) -> Result<bool, Refusal> {
        let Some(stored) = self.records.stored(change.spi) else { return Ok(false) };
        let next = stored.with_window(|record, window| {
            let may_be_indexed =
                window.outstanding.as_ref().is_some_and(|it| it.purpose != Purpose::Liveness);
            // In every release, any change to a record evicts a released lease from a full table (`move_leases`).
            if may_be_indexed || leases.would_evict(record.inner_addresses.len()) {
                return Ok(None);
            }
            change.apply_to_window(window).map(Some)
        })?;
        Ok(next.map(|next| self.records.replace(change.spi, next)).is_some())
    }

    /// Closes these IKE SAs. They keep their addresses, so no lease changes.
    pub(super) fn close(&mut self, spis: &[Spi], why: CloseReason) {
        let records = spis.iter().filter_map(|&spi| self.get(spi));
        let writes = records.map(|record| (record.spi, Some(record.closed(why)))).collect();
        self.write(writes);
    }

    /// Shortens the authentication lifetime of an IKE SA without its owner.
    pub(super) fn limit_auth(&mut self, spi: Spi, lifetime: AuthLifetime) {
        if let Some(limited) = self.get(spi).and_then(|record| record.with_shorter_auth(lifetime)) {
            self.write([(spi, Some(limited))].into());
        }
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
            Step::RequireLogins(count) if self.get(change.spi).is_none_or(|it| self.logins(it) < *count) => {
                Err(Refusal::Stale)
            }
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
                let is_taken = !held.contains_key(&address) && leases.holder(address).is_some();
                if is_taken || wanted.insert(address, record).is_some() {
                    return Err(Refusal::AddressTaken);
                }
            }
        }
        // Most changes keep their addresses. Releasing and retaking them has an effect only if it evicts a released lease.
        let is_kept = |(address, record): (&IpAddr, &&IkeRecord)| {
            held.get(address) == Some(&record.spi)
                && leases.get(*address).is_some_and(|it| it.peer == record.peer_id)
        };
        if held.len() == wanted.len() && wanted.iter().all(is_kept) && !leases.would_evict(held.len()) {
            return Ok(());
        }
        for (&address, &spi) in &held {
            leases.release(address, spi, index);
        }
        for (&address, record) in &wanted {
            leases
                .take(address, record.spi, &record.peer_id)
                .expect("the address was free or has been released");
        }
        Ok(())
    }

    fn write(&mut self, writes: Writes) {
        let mut granted: BTreeMap<ChildSpi, EspSeq> = BTreeMap::new();
        let mut claims: BTreeMap<ChildSpi, Claimed> = BTreeMap::new();
        let mut revisions: BTreeMap<Spi, Revision> = BTreeMap::new();
        for (&spi, new) in &writes {
            let old = self.get(spi).cloned();
            self.update_indices(spi, old.as_deref(), new.as_ref());
            let Some(old) = old else { continue };
            revisions.insert(spi, old.revision);
            self.count_removed(&old);
            for child in &old.children {
                // Writing an entry copies its tree nodes, so an unchanged one stays in place.
                let stays = new.as_ref().is_some_and(|new| new.child(child.spi_in).is_some());
                let holder =
                    if stays { self.ike_of(child.spi_in) } else { self.children.remove(&child.spi_in) };
                assert_eq!(holder, Some(spi), "each Child SA is indexed");
                granted.insert(child.spi_in, child.granted);
                claims.extend(child.claimed.map(|claimed| (child.spi_in, claimed)));
            }
        }
        for (spi, record) in writes {
            let Some(record) = record else {
                self.records.remove(spi);
                continue;
            };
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
                if self.ike_of(child.spi_in) != Some(spi) {
                    let holder = self.children.insert(child.spi_in, spi);
                    assert_eq!(holder, None, "an inbound SPI belongs to one record");
                }
            }
            self.count_added(&record);
            self.records.insert(record);
        }
    }

    fn update_indices(&mut self, spi: Spi, old: Option<&IkeRecord>, new: Option<&IkeRecord>) {
        let (old_peer, new_peer) = (old.map(|it| &it.peer_id), new.map(|it| &it.peer_id));
        if old_peer != new_peer {
            self.by_peer.update(spi, old_peer.map(Identity::canonical), new_peer.map(Identity::canonical));
        }
        let changes = endpoint_keys(old).into_iter().zip(endpoint_keys(new));
        for (index, (before, after)) in self.by_endpoint.iter_mut().zip(changes) {
            if before != after {
                let [before, after] =
                    [before, after].map(|key| key.map(|(peer, endpoint)| (peer.canonical(), endpoint)));
                index.update(spi, before, after);
            }
        }
        self.by_connection.update(spi, old.map(|it| &it.connection), new.map(|it| &it.connection));
        self.by_peer_address.update(spi, old.map(|it| it.path.peer.ip()), new.map(|it| it.path.peer.ip()));
        self.by_certificate.update(spi, old.and_then(presented), new.and_then(presented));
        self.update_issuers(path_links(old), path_links(new));
        self.connections.update(spi.segment(), old, new);
        self.logins.update(old, new);
        self.by_session.update(spi, old.and_then(session_id), new.and_then(session_id));
        // The key allocates, and nearly every write keeps the name.
        let [old_name, new_name] = [old, new].map(|record| Some(&record?.session.as_ref()?.user));
        if old_name != new_name {
            self.by_session_user.update(spi, old.and_then(session_user), new.and_then(session_user));
        }
        match (old.is_some_and(is_requesting), new.is_some_and(is_requesting)) {
            (false, true) => drop(self.requesting.insert(spi)),
            (true, false) => drop(self.requesting.remove(&spi)),
            (true, true) | (false, false) => {}
        }
    }

    fn update_issuers(&mut self, old: &[PathLink], new: &[PathLink]) {
        if old == new {
            return;
        }
        for link in new {
            *self.issuers.entry(link.issuer).or_insert(0) += 1;
        }
        for link in old {
            let count = self.issuers.get_mut(&link.issuer).expect("the issuers of each record are counted");
            *count -= 1;
            if *count == 0 {
                self.issuers.remove(&link.issuer);
            }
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
        let mut record = IkeRecord::clone(self.get(ike).expect("the indexed record exists"));
        let child = record.children.iter_mut().find(|child| child.spi_in == spi_in);
        let result = change(child.expect("the indexed Child SA exists"));
        self.records.insert(record);
        Some(result)
    }

    /// Restores a record from a snapshot.
    pub(super) fn restore(&mut self, record: IkeRecord) -> Result<(), &'static str> {
        let spi = record.spi;
        for child in &record.children {
            ensure(self.children.insert(child.spi_in, spi).is_none(), "a duplicate inbound SPI")?;
        }
        self.update_indices(spi, None, Some(&record));
        self.count_added(&record);
        ensure(self.records.insert(record), "a duplicate IKE SPI")
    }

    pub(super) fn check(&self, leases: &Leases) -> Result<(), &'static str> {
        let mut children = 0;
        let mut held = 0;
        let mut moving = 0;
        let mut logins = LoginCounts::default();
        for (spi, stored) in self.records.iter() {
            let record = stored.get();
            ensure(record.spi == spi && !spi.is_zero(), "a record stored under the wrong SPI")?;
            ensure(record.revision > Revision(0), "a record without a revision")?;
            let listed = self.by_peer.contains(&record.peer_id.canonical(), spi)
                && self.by_endpoint.iter().zip(endpoint_keys(Some(record))).all(|(index, key)| {
                    key.is_none_or(|(peer, endpoint)| index.contains(&(peer.canonical(), endpoint), spi))
                })
                && self.by_connection.contains(&record.connection, spi)
                && self.by_peer_address.contains(&record.path.peer.ip(), spi)
                && presented(record).is_none_or(|key| self.by_certificate.contains(&key, spi))
                && session_id(record).is_none_or(|id| self.by_session.contains(&id, spi))
                && session_user(record).is_none_or(|user| self.by_session_user.contains(&user, spi))
                && self.requesting.contains(&spi) == is_requesting(record);
            ensure(listed, "a record missing from an index")?;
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
            logins.update(None, Some(record));
            children += record.children.len();
            held += record.inner_addresses.len();
            moving += usize::from(endpoint_keys(Some(record))[1].is_some());
        }
        let lengths =
            [&self.by_peer, &self.by_endpoint[0], &self.by_connection, &self.by_peer_address].map(Index::len);
        let has_surplus = lengths != [self.records.len(); 4] || self.by_endpoint[1].len() != moving;
        ensure(!has_surplus, "an index entry without a record")?;
        ensure(self.children.len() == children, "an index entry without a Child SA")?;
        let counted = self.count(self.counts.keys().copied());
        let actual = SaCount { ike: self.records.len() as u64, children: children as u64 };
        ensure(counted == actual, "SA counts that differ from the records")?;
        ensure(logins == self.logins, "login counts that differ from the records")?;
        ensure(leases.held_len() == held, "a lease without a holder")
    }
}

fn spis_of(segment: Segment) -> RangeInclusive<Spi> {
    let first = u64::from(segment.0) << 56;
    Spi(first)..=Spi(first | (u64::MAX >> 8))
}

fn is_requesting(record: &IkeRecord) -> bool {
    record.requested_child().is_some()
}

fn session_id(record: &IkeRecord) -> Option<Spi> {
    record.session.as_ref().map(|session| session.id)
}

fn session_user(record: &IkeRecord) -> Option<Identity> {
    record.session.as_ref().map(|session| Session::user_key(&session.user))
}

/// Checks that no Child SA SPI occurs twice in `writes`. That suffices: new SPIs were free, and moved ones come from
/// these same records.
fn check_child_spis(writes: &Writes) -> Result<(), Refusal> {
    let mut seen = BTreeSet::new();
    let mut children = writes.values().flatten().flat_map(|record| &record.children);
    if children.all(|child| seen.insert(child.spi_in)) { Ok(()) } else { Err(Refusal::SpiTaken) }
}

fn path_links(record: Option<&IkeRecord>) -> &[PathLink] {
    record.and_then(|it| it.certified.as_ref()).map_or(&[], |path| &path.links)
}

/// Returns the peer's identity with its endpoint for ESP, and with that for IKE if the two differ.
fn endpoint_keys(record: Option<&IkeRecord>) -> [Option<(&Identity, SocketAddr)>; 2] {
    let esp = record.map(|it| (&it.peer_id, it.path.peer));
    let moving = record.filter(|it| it.ike_path().peer != it.path.peer);
    [esp, moving.map(|it| (&it.peer_id, it.ike_path().peer))]
}
