//! One Child SA in the datapath: both directions and its counters.
//!
//! The inbound key and replay window exist from the start. The outbound key and sequence numbers exist only once a
//! block is granted to the served epoch; the key is created once per epoch.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};

use crypto::cipher::{OpenKey, Protection, SealKey};

use super::block::SeqAllocator;
use super::checkpoint::Generation;
use super::claim::Claim;
use super::denied::Denied;
use super::lifetime::{Age, Limits};
use super::pmtu::{IPV4_MTU_MIN, Outer, PATH_MTU_MAX, REPORT_LIFETIME_MS};
use super::probe::Probes;
use super::replay::{Window, WindowState};
use super::selectors::Selectors;
use super::table::{Event, TableError, raise};
use super::{Install, Replay};
use crate::mutants::Mutant;
use crate::policy::Mapping;
use crate::policy::access::Target;
use crate::record::{ChildPhase, Path};
use crate::types::{ChildSpi, EspSeq, Millis, Spi};

/// The counters of one Child SA. Written by one thread, read by any.
#[derive(Debug, Default)]
pub struct ChildStats {
    pub packets_in: AtomicU64,
    pub octets_in: AtomicU64,
    pub packets_out: AtomicU64,
    pub octets_out: AtomicU64,
    pub denied: Denied,
    /// The next outbound sequence number.
    pub next_number: AtomicU64,
    /// The highest sequence number that counts as received, by this owner or an earlier one.
    pub edge: AtomicU64,
    /// When the last valid packet arrived, in milliseconds on the caller's clock; 0 if never.
    pub last_inbound_ms: AtomicU64,
    /// When this node last sealed a packet, likewise.
    pub last_outbound_ms: AtomicU64,
    /// Set while the Child SA is in a list of `AdvancedEdges`.
    listed: AtomicBool,
    /// Set while the next packet is to raise `Event::Active`.
    watched: AtomicBool,
}

/// The Child SAs whose `edge` has advanced since `ChildStats::take_edge` was last called, each listed once.
pub type AdvancedEdges = Vec<(ChildSpi, Generation, Arc<ChildStats>)>;

/// The state of a Child SA that a planned migration transfers (CL-13): the exact replay window and the counters.
/// Outbound sequence numbers are not included, because the new epoch gets its own block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigratedChild {
    pub spi_in: ChildSpi,
    pub window: WindowState,
    /// Whether the peer has used this Child SA.
    pub confirmed: bool,
    /// The peer address learned from its packets.
    pub peer: SocketAddr,
    pub packets_in: u64,
    pub octets_in: u64,
    pub denied: u64,
    pub packets_out: u64,
    pub octets_out: u64,
    /// The time since the last valid packet arrived.
    pub inbound_idle_ms: Option<u64>,
}

/// The rank of a Child SA among those with the same route.
pub(super) type Preference = (Reverse<u32>, Millis, u64);

/// One Child SA.
pub struct Child {
    pub(super) ike: Spi,
    pub(super) spi_in: ChildSpi,
    pub(super) spi_out: ChildSpi,
    pub(super) path: Path,
    /// The earliest time at which to report a packet whose addresses `path` has not followed.
    pub(super) next_move_report: Millis,
    pub(super) open: OpenKey,
    pub(super) window: Window,
    /// `None`: `replay = "bounded"`.
    pub(super) claim: Option<Claim>,
    pub(super) seal: Option<SealKey>,
    pub(super) numbers: SeqAllocator,
    pub(super) selectors: Selectors,
    /// The last destination that a `to` rule of the installed permit contained. It needs no further lookup.
    pub(super) last_allowed: Option<Target>,
    pub(super) limits: Limits,
    pub(super) confirmed: bool,
    pub(super) reported: Age,
    pub(super) octets_in: u64,
    pub(super) octets_out: u64,
    pub(super) inner_mtu: usize,
    /// The path MTU that was reported for `path`, and when it expires.
    pub(super) reported_mtu: Option<(usize, Millis)>,
    pub(super) probes: Probes,
    pub(super) stats: Arc<ChildStats>,
    /// The original installation: the record's path, the keys for the next epoch, and the selectors for removal.
    pub(super) installed: Install,
    order: u64,
}

/// The replay window of a removed SA, with enough to recognize the SA if it is installed again.
#[derive(Debug)]
pub(super) struct RetainedWindow {
    spi_out: ChildSpi,
    established_at: Millis,
    window: Window,
}

impl ChildStats {
    /// Returns the edge of a Child SA from a list of `AdvancedEdges`. Its next advance lists it again.
    pub fn take_edge(&self) -> EspSeq {
        // Both sides swap, so that an advance that finds the flag set is visible to the load below.
        self.listed.swap(false, AcqRel);
        EspSeq(self.edge.load(Relaxed))
    }

    /// Requests one `Event::Active` for the next packet. Returns true if an earlier request is still in effect.
    pub fn watch(&self) -> bool {
        self.watched.swap(true, Relaxed)
    }

    /// Resumes the counters of the previous owner.
    pub fn resume(&self, migrated: &MigratedChild, now: Millis) {
        self.packets_in.store(migrated.packets_in, Relaxed);
        self.octets_in.store(migrated.octets_in, Relaxed);
        self.denied.packets.store(migrated.denied, Relaxed);
        self.packets_out.store(migrated.packets_out, Relaxed);
        self.octets_out.store(migrated.octets_out, Relaxed);
        self.edge.store(migrated.window.edge.0, Relaxed);
        let last_inbound_ms = migrated.inbound_idle_ms.map_or(0, |ago| now.0.saturating_sub(ago).max(1));
        self.last_inbound_ms.store(last_inbound_ms, Relaxed);
    }
}

impl Child {
    pub(super) fn new(install: Install, order: u64) -> Result<Child, TableError> {
        let record = &install.child;
        let suite = record.suite;
        let (encr, integ) = (record.keys.encr_in.as_bytes(), record.keys.integ_in.as_bytes());
        let open = OpenKey::new(suite.protection, encr, integ).map_err(|_| TableError::Invalid)?;
        let window = match &install.replay {
            Replay::Fresh => Window::new(suite.esn),
            _ if Mutant::EmptyWindow.is_injected() => Window::new(suite.esn),
            Replay::After(edge) => Window::after(*edge, suite.esn),
            Replay::Exact(state) => Window::import(state, suite.esn).ok_or(TableError::Invalid)?,
        };
        let mut child = Child {
            ike: install.ike,
            spi_in: record.spi_in,
            spi_out: record.spi_out,
            path: install.path,
            next_move_report: Millis(0),
            open,
            window,
            claim: record.claimed.map(|_| Claim::new()),
            seal: None,
            numbers: SeqAllocator::new(),
            selectors: Selectors::new(&record.mapped_local(), &record.mapped_remote()),
            last_allowed: None,
            limits: Limits::new(&suite, install.rekey_octets),
            confirmed: false,
            reported: Age::Fresh,
            // Start from the previous owner's counts, if known: volume limits apply per SA, not per node.
            octets_in: install.stats.octets_in.load(Relaxed),
            octets_out: install.stats.octets_out.load(Relaxed),
            inner_mtu: 0,
            reported_mtu: None,
            probes: Probes::default(),
            stats: install.stats.clone(),
            order,
            installed: install,
        };
        child.set_path(child.path);
        Ok(child)
    }

    #[inline]
    pub fn mapping(&self) -> &Mapping {
        &self.installed.child.mapping
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn ike(&self) -> Spi {
        self.ike
    }

    pub fn spi_in(&self) -> ChildSpi {
        self.spi_in
    }

    /// Returns the highest sequence number received.
    pub fn edge(&self) -> EspSeq {
        self.window.edge()
    }

    /// Exports the exact window, for a planned migration.
    pub fn export_window(&self) -> WindowState {
        self.window.export()
    }

    /// Exports the state that a planned migration transfers.
    pub fn export(&self, now: Millis) -> MigratedChild {
        let stats = &self.stats;
        let last_inbound_ms = stats.last_inbound_ms.load(Relaxed);
        MigratedChild {
            spi_in: self.spi_in,
            window: self.window.export(),
            confirmed: self.confirmed,
            peer: self.path.peer,
            packets_in: stats.packets_in.load(Relaxed),
            octets_in: self.octets_in,
            denied: stats.denied.packets.load(Relaxed),
            packets_out: stats.packets_out.load(Relaxed),
            octets_out: self.octets_out,
            inbound_idle_ms: (last_inbound_ms != 0).then(|| now.since(Millis(last_inbound_ms))),
        }
    }

    /// Returns the next outbound sequence number, and how many remain before another grant is needed.
    pub fn numbers(&self) -> (EspSeq, u64) {
        (self.numbers.next(), self.numbers.remaining())
    }

    /// Returns the size of the largest inner packet that fits the path.
    pub fn inner_mtu(&self) -> usize {
        self.inner_mtu
    }

    /// Returns whether an inner packet of `inner` bytes is known not to fit the path. The configured MTU does not show
    /// that: the path may be wider, and drop fragments.
    #[inline]
    pub fn exceeds_reported_mtu(&self, inner: usize) -> bool {
        inner > self.inner_mtu
            && self.reported_mtu.is_some_and(|(mtu, _)| self.outer().len(self.protection(), inner) > mtu)
    }

    /// Applies a report of the path MTU. It is unauthenticated, so it can only lower the MTU, and it expires.
    //= ES-24
    pub(super) fn lower_path_mtu(&mut self, mtu: usize, now: Millis) {
        self.age_path_mtu(now);
        let mtu = mtu.max(IPV4_MTU_MIN);
        // A report at or above the configured MTU is kept too, for `exceeds_reported_mtu`.
        if mtu < self.reported_mtu.map_or(PATH_MTU_MAX, |(reported, _)| reported) {
            self.reported_mtu = Some((mtu, now.after(REPORT_LIFETIME_MS)));
            self.set_path(self.path);
        }
    }

    /// Forgets a report that has expired.
    //= ES-24
    pub(super) fn age_path_mtu(&mut self, now: Millis) {
        if self.reported_mtu.take_if(|(_, until)| *until <= now).is_some() {
            self.set_path(self.path);
        }
    }

    fn outer(&self) -> Outer {
        Outer { ipv6: self.path.peer.is_ipv6(), udp: self.path.encapsulates() }
    }

    fn path_mtu(&self) -> usize {
        let configured = self.installed.sizing.mtu.unwrap_or(PATH_MTU_MAX);
        self.reported_mtu.map_or(configured, |(reported, _)| reported.min(configured))
    }

    /// Publishes the window's edge after it has advanced. The list keeps its capacity, so this allocates only when more
    /// Child SAs are active than ever before.
    pub(super) fn publish_edge(&self, advanced: &mut AdvancedEdges) {
        self.stats.edge.store(self.window.edge().0, Relaxed);
        if !self.stats.listed.swap(true, AcqRel) {
            advanced.push((self.spi_in, Generation::of(&self.installed.child), self.stats.clone()));
        }
    }

    /// Reports a packet if `ChildStats::watch` has asked for it.
    pub(super) fn report_activity(&self, events: &mut Vec<Event>) {
        if self.stats.watched.load(Relaxed) && raise(events, Event::Active { child: self.spi_in }) {
            self.stats.watched.store(false, Relaxed);
        }
    }

    /// Applies the claim committed for the served epoch.
    pub(super) fn apply_claim(&mut self) {
        if let (Some(claim), Some(claimed)) = (&mut self.claim, self.installed.child.claimed) {
            claim.raise(claimed);
        }
    }

    pub(super) fn esn(&self) -> bool {
        self.installed.child.suite.esn
    }

    pub(super) fn protection(&self) -> Protection {
        self.installed.child.suite.protection
    }

    pub(super) fn set_path(&mut self, path: Path) {
        let before = (self.path.peer.ip(), self.inner_mtu);
        self.reported_mtu.take_if(|_| path.peer.ip() != self.path.peer.ip());
        self.path = path;
        self.inner_mtu = self.outer().inner_mtu(self.protection(), self.path_mtu());
        if before != (path.peer.ip(), self.inner_mtu) {
            self.probes = Probes::default();
        }
    }

    /// Returns whether the SA may send, provided that it has sequence numbers.
    pub(super) fn is_live(&self) -> bool {
        !matches!(self.installed.child.phase, ChildPhase::Closing { .. }) && self.reported != Age::Hard
    }

    /// Returns a sort key that is greater for a lower priority value, and then for newer Child SAs.
    pub(super) fn preference(&self) -> Preference {
        (Reverse(self.installed.routing.priority), self.installed.child.established_at, self.order)
    }

    /// Checks the limits against `octets` in one direction and sequence number `number`, and reports each transition
    /// once.
    pub(super) fn check_limits(&mut self, octets: u64, number: u64, events: &mut Vec<Event>) -> Age {
        let age = self.limits.age(octets, number).max(self.reported);
        if age > self.reported {
            let (ike, child) = (self.ike, self.spi_in);
            let event = match age {
                Age::Hard => Event::HardLimit { ike, child },
                _ => Event::SoftLimit { ike, child },
            };
            if raise(events, event) {
                self.reported = age;
            }
        }
        age
    }
}

impl RetainedWindow {
    pub fn of(child: Child) -> RetainedWindow {
        let established_at = child.installed.child.established_at;
        RetainedWindow { spi_out: child.spi_out, established_at, window: child.window }
    }

    /// Restores the window into a reinstalled SA, keeping the higher of the two edges. An exact imported window takes
    /// precedence.
    pub fn restore_into(self, child: &mut Child) {
        let same =
            (self.spi_out, self.established_at) == (child.spi_out, child.installed.child.established_at);
        if !same || matches!(child.installed.replay, Replay::Exact(_)) {
            return;
        }
        let known = child.window.edge();
        child.window = self.window;
        child.window.raise(known);
    }
}

impl std::fmt::Debug for Child {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Child({} of {}, numbers {:?}, edge {})", self.spi_in, self.ike, self.numbers, self.edge())
    }
}
