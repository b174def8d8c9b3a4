//! The Child SAs of the served segments, and the choice of SA for outbound packets.
//!
//! ```text
//!   Serve(segment, epoch) ──> Install(child, block of that epoch) ──> packets both ways
//!          │                        └─ a grant of a newer block ──> more numbers
//!          └─ a new epoch: old blocks and sealing keys are invalidated, windows are kept
//! ```
//!
//! A sealing key is created once per Child SA and epoch, because its IV counter starts at zero (I1). Reinstalling a
//! known Child SA keeps the key and its counter; a removed one gets no new key in the same epoch.
//!
//! Make before break (RFC 7296, 2.8): a peer-initiated Child SA is used for sending once the peer has sent on it, or
//! once the SA that it replaces is gone. Among the usable Child SAs with the longest route to a packet, the newest
//! of those with the lowest priority value is chosen.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;

use crypto::cipher::SealKey;
use crypto::rng::Rng;

use super::child::{AdvancedEdges, Child, MigratedChild, Preference, RetainedWindow};
use super::claim::Claim;
use super::hash::NumberHasher;
use super::lifetime::{Age, Limits};
use super::nesting::OwnAddresses;
use super::selection::{Selection, Sources};
use super::selectors::Selectors;
use super::unknown_spis::UnknownSpis;
use super::{Checkpoint, DropReason, Drops, Flow, FragmentTracker, Generation, Install, Prefix, Replay};
use crate::record::{Block, Path, Side};
use crate::types::{ChildSpi, Epoch, EspSeq, Millis, Segment, Spi};

/// How many removed Child SAs per segment are remembered until the next epoch, to deny them a sealing key. The log
/// never restores a deleted Child SA, so this guards only against a stale command in a queue.
const REMOVED_PER_SEGMENT: usize = 4_096;

/// How many windows of released segments are retained in case the segment returns to this process; 268 bytes each.
const RETAINED_WINDOWS_MAX: usize = 16_384;

/// The capacity of the event queue. An event that does not fit is raised again later, because its cause persists.
const EVENTS_MAX: usize = 1_024;

/// The index of a Child SA in a table. Valid only until the table changes; do not keep it across batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChildIndex(pub(super) u32);

/// An error from a table operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableError {
    /// The segment has already been served under this epoch or a later one, and then released.
    OldEpoch,
    /// The segment is not served.
    NotServed,
    /// No such Child SA.
    Unknown,
    /// The keys, SPI or window are invalid for the suite.
    Invalid,
}

/// An event for the control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// Half of the block is used; `count` more sequence numbers are needed.
    NeedBlock { ike: Spi, child: ChildSpi, count: u64 },
    /// Half of the claim is used; inbound sequence numbers up to `upto` should be claimed (CL-14).
    NeedClaim { ike: Spi, child: ChildSpi, upto: EspSeq },
    /// With `replay = "strict"`, the peer still sends numbers that a previous owner may have accepted. Its packets are
    /// dropped until it passes those numbers or the Child SA is rekeyed. Reported once per epoch.
    Stranded { ike: Spi, child: ChildSpi },
    /// The first valid packet arrived on this Child SA.
    FirstInbound { ike: Spi, child: ChildSpi },
    /// A packet was sent or received after `ChildStats::watch`.
    Active { child: ChildSpi },
    /// A valid packet in UDP that advanced the window had other addresses than the path (CL-33). Unless the Child SA has
    /// followed it, this is repeated once a second.
    PeerMoved { ike: Spi, child: ChildSpi, local: SocketAddr, peer: SocketAddr },
    /// The soft limit on packets or bytes was reached; the SA should be rekeyed.
    SoftLimit { ike: Spi, child: ChildSpi },
    /// The hard limit was reached; the SA passes no traffic and should be deleted.
    HardLimit { ike: Spi, child: ChildSpi },
    /// A packet arrived for an unknown SPI in a served segment. At most one is reported per batch.
    UnknownSpi { child: ChildSpi, peer: SocketAddr },
    /// An auditable drop (RFC 4301). At most one is reported per batch; all are counted.
    Audit { reason: DropReason, child: ChildSpi, number: u32, peer: SocketAddr },
}

/// The Child SAs of all segments that one worker serves.
#[derive(Debug)]
pub struct Table {
    served: [Option<Epoch>; Segment::COUNT],
    /// The highest epoch under which each segment was ever served here.
    reached: [Option<Epoch>; Segment::COUNT],
    pub(super) by_spi: HashMap<u32, ChildIndex, NumberHasher>,
    pub(super) children: Vec<Option<Box<Child>>>,
    /// The Child SAs by IKE SA, and thereby by segment.
    by_ike: BTreeSet<(Segment, Spi, ChildSpi)>,
    free: Vec<ChildIndex>,
    routes: Selection<ChildIndex, Preference>,
    /// With `key_tag`, because a new Child SA may draw the SPI of a removed one.
    removed: HashMap<u8, VecDeque<(ChildSpi, [u8; 4])>>,
    /// The replay windows of released segments. They let a restarted actor resume with exact windows.
    retained: BTreeMap<ChildSpi, Box<RetainedWindow>>,
    pub(super) drops: Drops,
    pub(super) events: Vec<Event>,
    pub(super) unknown_spis: UnknownSpis,
    pub(super) advanced: AdvancedEdges,
    pub(super) fragments: FragmentTracker,
    /// The held fragments that the last `open` has admitted.
    pub(super) released: Vec<(Segment, Box<[u8]>)>,
    /// The outbound packet that is being translated. It keeps its capacity, so it allocates only for a larger packet.
    pub(super) translated: Vec<u8>,
    pub(super) device_mtu: usize,
    pub(super) own: OwnAddresses,
    sites: Option<Box<dyn Sites>>,
    installs: u64,
}

/// Knows the IKE SAs of the whole cluster. A site may have one for each child, and its router reports on all of them.
pub trait Sites: std::fmt::Debug + Send {
    /// Returns true if `address` is routed to an IKE SA of the same site as `ike`.
    fn has(&self, ike: Spi, address: IpAddr) -> bool;

    /// Returns our address for a `negotiated` one behind that site, if one of its Child SAs has a `remote_map` for it.
    fn mapped(&self, ike: Spi, negotiated: IpAddr) -> Option<IpAddr>;
}

impl Default for Table {
    fn default() -> Self {
        Table::new()
    }
}

impl Table {
    pub fn new() -> Table {
        Table {
            served: [None; Segment::COUNT],
            reached: [None; Segment::COUNT],
            by_spi: HashMap::default(),
            children: Vec::new(),
            by_ike: BTreeSet::new(),
            free: Vec::new(),
            routes: Selection::default(),
            removed: HashMap::new(),
            retained: BTreeMap::new(),
            drops: Drops::default(),
            events: Vec::with_capacity(EVENTS_MAX),
            unknown_spis: UnknownSpis::default(),
            advanced: Vec::new(),
            fragments: FragmentTracker::default(),
            released: Vec::new(),
            translated: Vec::new(),
            device_mtu: usize::MAX,
            own: OwnAddresses::default(),
            sites: None,
            installs: 0,
        }
    }

    pub fn set_sites(&mut self, sites: Box<dyn Sites>) {
        self.sites = Some(sites);
    }

    /// Sets the MTU of the device that inner packets pass, in bytes. The MSS of TCP is clamped to fit it, and each SA's path.
    pub fn set_device_mtu(&mut self, mtu: usize) {
        self.device_mtu = mtu;
    }

    /// Sets the addresses of the gateway's sockets. Their IKE and ESP packets pass through no Child SA.
    pub fn set_own_addresses(&mut self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.own = OwnAddresses::new(addresses);
    }

    /// Returns true if one of those sockets has sent this inner packet.
    pub fn is_own_packet(&self, flow: &Flow) -> bool {
        self.own.has_sent(flow)
    }

    /// Starts serving a segment assigned to the running incarnation under `epoch`. A higher epoch invalidates all
    /// blocks and sealing keys of the segment; a released epoch cannot be served again.
    pub fn serve(&mut self, segment: Segment, epoch: Epoch) -> Result<(), TableError> {
        let at = usize::from(segment.0);
        if self.served[at] == Some(epoch) {
            return Ok(());
        }
        if self.reached[at].is_some_and(|reached| epoch <= reached) {
            return Err(TableError::OldEpoch);
        }
        (self.served[at], self.reached[at]) = (Some(epoch), Some(epoch));
        self.removed.remove(&segment.0);
        for spi in self.of_segment(segment) {
            let Some(child) = self.child_mut(spi) else { continue };
            child.numbers.revoke();
            child.claim = child.claim.take().map(|_| Claim::new());
            child.seal = None;
        }
        Ok(())
    }

    /// Stops serving a segment and removes its Child SAs and keys. Their replay windows are retained.
    pub fn unserve(&mut self, segment: Segment) {
        self.served[usize::from(segment.0)] = None;
        let first = u32::from(segment.0) << 24;
        self.retained.extract_if(ChildSpi(first)..=ChildSpi(first | 0x00ff_ffff), |_, _| true).for_each(drop);
        for spi in self.of_segment(segment) {
            let Ok(child) = self.take(spi) else { continue };
            if self.retained.len() < RETAINED_WINDOWS_MAX {
                self.retained.insert(spi, Box::new(RetainedWindow::of(*child)));
            }
        }
    }

    /// Releases a segment for migration: stops its traffic and returns the state that the new owner needs to resume
    /// exactly. The epoch ends on this node even if the migration fails.
    //= CL-13
    pub fn close(&mut self, segment: Segment, now: Millis) -> Vec<MigratedChild> {
        let own = self.of_segment(segment).into_iter().filter_map(|spi| self.find(spi));
        let migrated = own.map(|child| child.export(now)).collect();
        self.unserve(segment);
        migrated
    }

    /// Returns the highest epoch under which the segment was ever served here.
    pub fn reached(&self, segment: Segment) -> Option<Epoch> {
        self.reached[usize::from(segment.0)]
    }

    pub fn served(&self, segment: Segment) -> Option<Epoch> {
        self.served[usize::from(segment.0)]
    }

    /// Adds a Child SA, or updates the path, phase, IKE SA and block of a known one, which keeps its window and sealing
    /// key. `rng` seeds the AES-CBC IVs.
    pub fn install(&mut self, install: Install, rng: &mut dyn Rng) -> Result<(), TableError> {
        let spi_in = install.child.spi_in;
        let served = self.served(spi_in.segment()).ok_or(TableError::NotServed)?;
        if spi_in.0 < ChildSpi::FIRST || install.child.spi_out.0 < ChildSpi::FIRST {
            return Err(TableError::Invalid);
        }
        let block = install.child.block;
        if let Some(index) = self.by_spi.get(&spi_in.0).copied() {
            let known =
                self.child(index).is_some_and(|child| child.installed.child.keys == install.child.keys);
            if known {
                self.update(index, install);
            } else {
                self.remove(spi_in)?;
                self.add(install)?;
            }
        } else {
            self.add(install)?;
        }
        // A block of another epoch is not an error: the record may be ahead of or behind the assignment.
        if block.epoch != served {
            return Ok(());
        }
        if let Some(child) = self.child_mut(spi_in) {
            child.apply_claim();
        }
        self.grant(spi_in, block, rng)
    }

    /// Gives a Child SA more sequence numbers, or the first ones of a new epoch. A repeated grant has no effect.
    pub fn grant(&mut self, spi_in: ChildSpi, block: Block, rng: &mut dyn Rng) -> Result<(), TableError> {
        let served = self.served(spi_in.segment()).ok_or(TableError::NotServed)?;
        let mut gone = self.removed.get(&spi_in.segment().0).into_iter().flatten();
        let removed = gone.any(|&(spi, tag)| spi == spi_in && self.find(spi).map(key_tag) == Some(tag));
        let child = self.child_mut(spi_in).ok_or(TableError::Unknown)?;
        if removed {
            return Err(TableError::OldEpoch);
        }
        child.numbers.grant(block, served).map_err(|_| TableError::OldEpoch)?;
        if child.seal.is_none() {
            let record = &child.installed.child;
            let (encr, integ) = (record.keys.encr_out.as_bytes(), record.keys.integ_out.as_bytes());
            let key = SealKey::new(record.suite.protection, encr, integ, served.0, rng);
            child.seal = Some(key.map_err(|_| TableError::Invalid)?);
        }
        child.stats.next_number.store(child.numbers.next().0, Relaxed);
        Ok(())
    }

    /// Deletes a Child SA and its keys.
    pub fn remove(&mut self, spi_in: ChildSpi) -> Result<(), TableError> {
        self.retained.remove(&spi_in);
        self.take(spi_in)?;
        Ok(())
    }

    /// Applies the changed path of an IKE SA's record to all its Child SAs.
    pub fn set_ike_path(&mut self, ike: Spi, path: Path) {
        for spi in self.listed(ike.segment(), ike, ike) {
            let Some(child) = self.child_mut(spi) else { continue };
            child.installed.path = path;
            child.set_path(path);
        }
    }

    /// Allows sending on a Child SA that the peer is known to use, although no packet has arrived on it here.
    pub fn confirm(&mut self, spi_in: ChildSpi) -> Result<(), TableError> {
        self.child_mut(spi_in).ok_or(TableError::Unknown)?.confirmed = true;
        Ok(())
    }

    /// Applies a replay checkpoint of the previous owner.
    pub fn raise_edge(
        &mut self,
        Checkpoint { child, generation, edge }: Checkpoint,
    ) -> Result<(), TableError> {
        let child =
            self.child_mut(child).filter(|it| generation.matches(Generation::of(&it.installed.child)));
        let child = child.ok_or(TableError::Unknown)?;
        child.window.raise(edge);
        child.stats.edge.fetch_max(edge.0, Relaxed);
        Ok(())
    }

    /// Applies a reported path MTU, in bytes, to an IKE SA's Child SAs.
    pub fn lower_path_mtu(&mut self, ike: Spi, path_mtu: usize, now: Millis) {
        for spi in self.listed(ike.segment(), ike, ike) {
            let Some(child) = self.child_mut(spi) else { continue };
            child.lower_path_mtu(path_mtu, now);
        }
    }

    /// Requests sequence numbers again for a Child SA that has packets waiting.
    pub fn request_block(&mut self, spi_in: ChildSpi, now: Millis) {
        let Some(index) = self.by_spi.get(&spi_in.0).copied() else { return };
        // Dropping a sealer issues the request, even if nothing was sealed.
        drop(self.sealer(index, now));
    }

    pub fn find(&self, spi_in: ChildSpi) -> Option<&Child> {
        self.child(*self.by_spi.get(&spi_in.0)?)
    }

    pub fn len(&self) -> usize {
        self.by_spi.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_spi.is_empty()
    }

    /// Returns the cumulative drop counters, to which the caller adds its own drops.
    pub fn drops(&mut self) -> &mut Drops {
        &mut self.drops
    }

    /// Returns the fragmented datagrams of both directions. The caller enters the outbound ones, and expires all.
    pub fn fragments(&mut self) -> &mut FragmentTracker {
        &mut self.fragments
    }

    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Returns the Child SAs whose replay window has advanced, for the caller to empty.
    pub fn advanced_edges(&mut self) -> &mut AdvancedEdges {
        &mut self.advanced
    }

    pub fn unknown_spis(&mut self) -> &mut UnknownSpis {
        &mut self.unknown_spis
    }

    /// Drains the events raised since the last call.
    pub fn events(&mut self) -> impl Iterator<Item = Event> + '_ {
        self.events.drain(..)
    }

    /// Selects the Child SA for an outbound packet: the longest prefix, then the priority, then the newest usable SA.
    //= ES-16
    pub fn select(&self, flow: &Flow) -> Result<ChildIndex, DropReason> {
        self.select_among(flow, |_| true)
    }

    fn select_among(
        &self,
        flow: &Flow,
        is_candidate: impl Fn(&Child) -> bool,
    ) -> Result<ChildIndex, DropReason> {
        if self.own.has_sent(flow) {
            return Err(DropReason::Nested);
        }
        let mut reason = DropReason::NoPolicy;
        let selected = self.routes.select(flow, |index| {
            let child = self.child(index).filter(|child| is_candidate(child))?;
            match child.selectors.admit_outbound(flow) {
                Err(DropReason::Fragment) => reason = DropReason::Fragment,
                Err(_) => {}
                Ok(()) if child.reported == Age::Hard => reason = DropReason::Expired,
                Ok(()) => return self.may_send_on(child).then(|| child.preference()),
            }
            None
        });
        selected.ok_or(reason)
    }

    /// Selects the Child SA for a fragment, given the flow of its datagram. A Child SA of the same peer that admits the
    /// fragment without ports is preferred, because the peer needs no state to accept it there (RFC 4301, 7.1 and 7.2).
    pub fn select_fragment(&self, fragment: &Flow, datagram: &Flow) -> Result<ChildIndex, DropReason> {
        let index = self.select(datagram)?;
        let peer = |index| self.child(index).map(|child| child.path.peer);
        Ok(self.select(fragment).ok().filter(|other| peer(*other) == peer(index)).unwrap_or(index))
    }

    /// Like `select`, but only among the Child SAs of the same IKE SA as `sibling`.
    pub fn select_within_ike_sa(&self, flow: &Flow, sibling: ChildSpi) -> Result<ChildIndex, DropReason> {
        let ike = self.find(sibling).map(Child::ike);
        self.select_among(flow, |child| Some(child.ike()) == ike)
    }

    /// Make before break.
    //= IK-71
    fn may_send_on(&self, child: &Child) -> bool {
        let record = &child.installed.child;
        let confirmed = child.confirmed
            || record.initiator == Side::Us
            || record.replaces.is_none_or(|old| self.find(old).is_none_or(|old| !old.is_live()));
        confirmed && child.is_live()
    }

    /// Returns true if a Child SA of the IKE SA `ike` has `address` in its remote selectors, or another IKE SA of its site carries it.
    pub(super) fn is_behind(&self, ike: Spi, address: IpAddr) -> bool {
        self.children_of(ike).any(|child| child.selectors.has_remote(address))
            || self.sites.as_ref().is_some_and(|it| it.has(ike, address))
    }

    /// Like `Sites::mapped`. This table may know a Child SA first.
    pub(super) fn mapped_behind(&self, ike: Spi, negotiated: IpAddr) -> Option<IpAddr> {
        let own = self.children_of(ike).find_map(|child| child.mapping().mapped_remote(negotiated));
        own.or_else(|| self.sites.as_ref()?.mapped(ike, negotiated))
    }

    fn children_of(&self, ike: Spi) -> impl Iterator<Item = &Child> {
        let range = (ike.segment(), ike, ChildSpi(0))..=(ike.segment(), ike, ChildSpi(u32::MAX));
        self.by_ike.range(range).filter_map(|&(_, _, child)| self.find(child))
    }

    /// Returns true if the Child SA translates its packets.
    pub fn is_mapped(&self, index: ChildIndex) -> bool {
        self.child(index).is_some_and(|child| !child.mapping().is_empty())
    }

    fn of_segment(&self, segment: Segment) -> Vec<ChildSpi> {
        self.listed(segment, Spi(0), Spi(u64::MAX))
    }

    /// Returns the Child SAs of `segment` whose IKE SAs are in `first..=last`.
    fn listed(&self, segment: Segment, first: Spi, last: Spi) -> Vec<ChildSpi> {
        let range = (segment, first, ChildSpi(0))..=(segment, last, ChildSpi(u32::MAX));
        self.by_ike.range(range).map(|&(_, _, child)| child).collect()
    }

    fn take(&mut self, spi_in: ChildSpi) -> Result<Box<Child>, TableError> {
        let index = self.by_spi.remove(&spi_in.0).ok_or(TableError::Unknown)?;
        self.set_routed(index, false);
        let child = self.children[index.0 as usize].take().ok_or(TableError::Unknown)?;
        self.by_ike.remove(&(spi_in.segment(), child.ike, spi_in));
        self.free.push(index);
        let removed = self.removed.entry(spi_in.segment().0).or_default();
        if removed.len() == REMOVED_PER_SEGMENT {
            removed.pop_front();
        }
        removed.push_back((spi_in, key_tag(&child)));
        Ok(child)
    }

    fn add(&mut self, install: Install) -> Result<(), TableError> {
        self.installs += 1;
        let mut child = Box::new(Child::new(install, self.installs)?);
        if let Some(retained) = self.retained.remove(&child.spi_in) {
            retained.restore_into(&mut child);
        }
        child.installed.replay = Replay::Fresh;
        let replaced = child.installed.child.replaces.and_then(|old| self.find(old));
        if let Some(replaced) = replaced.filter(|replaced| replaced.path == child.path) {
            child.reported_mtu = replaced.reported_mtu;
            child.set_path(replaced.path);
        }
        // Publish an inherited edge, so that the next owner learns it even if no further packet arrives.
        if child.edge() > EspSeq(0) {
            child.publish_edge(&mut self.advanced);
        }
        self.by_ike.insert((child.spi_in.segment(), child.ike, child.spi_in));
        let index = self.free.pop().unwrap_or(ChildIndex(self.children.len() as u32));
        if index.0 as usize == self.children.len() {
            self.children.push(None);
        }
        self.by_spi.insert(child.spi_in.0, index);
        self.children[index.0 as usize] = Some(child);
        self.set_routed(index, true);
        Ok(())
    }

    fn update(&mut self, index: ChildIndex, install: Install) {
        let is_rerouted = self.child(index).is_some_and(|child| !child.installed.is_routed_like(&install));
        if is_rerouted {
            self.set_routed(index, false);
        }
        let Some(child) = self.children.get_mut(index.0 as usize).and_then(Option::as_mut) else { return };
        self.by_ike.remove(&(child.spi_in.segment(), child.ike, child.spi_in));
        self.by_ike.insert((child.spi_in.segment(), install.ike, child.spi_in));
        child.ike = install.ike;
        child.selectors = Selectors::new(&install.child.mapped_local(), &install.child.mapped_remote());
        child.limits = Limits::new(&install.child.suite, install.rekey_octets);
        // Keep an address learned from a packet unless the record's path has changed.
        let path = if install.path == child.installed.path { child.path } else { install.path };
        // Another node may have served the Child SA between this node's epochs.
        if let (Some(_), Replay::After(edge)) = (&child.claim, &install.replay) {
            child.window.raise(*edge);
        }
        let stats = child.stats.clone();
        child.installed = Install { stats, ..install };
        child.last_allowed = None;
        child.set_path(path);
        if is_rerouted {
            self.set_routed(index, true);
        }
    }

    /// Enters an installed Child SA into `routes`, or removes it from there.
    fn set_routed(&mut self, index: ChildIndex, is_routed: bool) {
        let child = |index: ChildIndex| self.children.get(index.0 as usize)?.as_deref();
        let describe = |index| {
            let Child { installed, .. } = child(index)?;
            let routes = installed.destinations();
            Some(Sources::new(
                child(index)?.preference(),
                routes.iter(),
                installed.child.mapped_local().iter(),
            ))
        };
        let Some(routes) = child(index).map(|it| Prefix::distinct(it.installed.destinations().iter())) else {
            return;
        };
        if is_routed {
            self.routes.insert(&routes, index, describe);
        } else {
            self.routes.remove(&routes, index, describe);
        }
    }

    pub(super) fn child(&self, index: ChildIndex) -> Option<&Child> {
        self.children.get(index.0 as usize)?.as_deref()
    }

    fn child_mut(&mut self, spi_in: ChildSpi) -> Option<&mut Child> {
        let index = self.by_spi.get(&spi_in.0)?;
        self.children.get_mut(index.0 as usize)?.as_deref_mut()
    }
}

/// Identifies the sealing key of a Child SA without revealing it.
fn key_tag(child: &Child) -> [u8; 4] {
    let [a, b, c, d, ..] = crypto::hash::sha256(&[child.installed.child.keys.encr_out.as_bytes()]);
    [a, b, c, d]
}

/// Queues an event. Returns false if the queue is full, in which case the caller must raise it again later.
pub(super) fn raise(events: &mut Vec<Event>, event: Event) -> bool {
    let room = events.len() < EVENTS_MAX;
    if room {
        events.push(event);
    }
    room
}
