//! The checker of a run. It observes every commit and every sent packet as it happens, and reports invariant
//! violations.
//!
//! ```text
//!   first commit of an entry ─> a reference state, always ahead of all nodes ───┬─ records   I4  I6  I9  I11
//!                                                                               ├─ nodes     I5  I10
//!   packets to clients ─────────────────────────────────────────────────────────┼─ esp       I1  I2  I5  I6
//!                                                                               ├─ ike       I1  I3
//!   packets to the protected network, and to a client's application ────────────┼─ inner     I7  I8
//!   all datagrams, and the files of the nodes ──────────────────────────────────┴─ secrets   I12
//! ```
//!
//! `history` tracks the log across discontinuities, and `restores` defines which losses a restore justifies.
//!
//! The checker applies the log with the nodes' own `raft::state`, which has its own tests, and uses no other node code.

mod esp;
mod history;
mod ike;
mod inner;
mod nodes;
mod records;
mod restores;
mod secrets;

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::hash::{DefaultHasher, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;

use history::Point;
pub use inner::Probe;
use ipsec::record::{Purpose, Step};
use parking_lot::{Mutex, MutexGuard};
use raft::state::{ClusterId, Command, Outcome, State};
use raft::store::Entry;
use testbed_checkers::i12_secrets::Search;

use crate::profile::{steps, timing};

/// Number of violations kept. The first ones show the cause.
const VIOLATIONS_MAX: usize = 20;

/// Entries by which a working node may lag.
const BEHIND_MAX: usize = 64;

/// Steps for reconnected nodes to resynchronize after a round of probes: the acknowledgements and the messages that
/// follow.
const RESYNC_STEPS: u64 = 10;

/// The invariants of `docs/internals/architecture.md`, and Raft's guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Invariant {
    /// No sequence number or IV is sent twice with different content.
    I1,
    /// A number is sent only from a block that was committed to its epoch.
    I2,
    /// Messages of an authenticated IKE SA are sent only after their commit, and retransmissions are identical.
    I3,
    /// An SA that was confirmed to a peer survives.
    I4,
    /// A deleted SA stays deleted.
    I5,
    /// Each segment has one owner per epoch, and a deposed owner sends nothing.
    I6,
    /// A packet is delivered at most once.
    I7,
    /// No inner packet is sent in clear, to the wrong client, or from outside its selectors.
    I8,
    /// An inner address belongs to one client at a time.
    I9,
    /// Nodes at the same index have the same digest.
    I10,
    /// Unauthenticated peers write nothing to the log.
    I11,
    /// No key is in clear in a file or between nodes.
    I12,
    /// Nothing panics, including detached tasks.
    NoPanic,
    /// An isolated node starts no new term, which would depose a healthy leader on its return (Ongaro 2014, 9.6).
    PreVote,
    /// Every committed entry is on the disks of a majority.
    Durable,
    /// Each index has one entry per era.
    Log,
    /// A discontinuity happens only after a reboot or a restore, and only while no majority is intact and connected.
    Continuity,
    /// All nodes and tunnels recover once the faults have ended.
    Liveness,
}

impl Invariant {
    /// The invariants for which the self-test can inject a violation.
    pub const INJECTABLE: [Invariant; 15] = [
        Invariant::I1,
        Invariant::I2,
        Invariant::I3,
        Invariant::I4,
        Invariant::I5,
        Invariant::I6,
        Invariant::I7,
        Invariant::I8,
        Invariant::I9,
        Invariant::I10,
        Invariant::I11,
        Invariant::I12,
        Invariant::Durable,
        Invariant::Log,
        Invariant::Continuity,
    ];

    pub fn parse(name: &str) -> Result<Invariant, String> {
        let found = Invariant::INJECTABLE.into_iter().find(|invariant| format!("{invariant:?}") == name);
        found.ok_or_else(|| format!("unknown invariant {name}"))
    }
}

#[derive(Clone, Debug)]
pub struct Violation {
    pub at: u64,
    pub invariant: Invariant,
    pub what: String,
}

#[derive(Default)]
pub struct Checker {
    pub now: u64,
    /// Nodes have their own addresses, and so send packets that other nodes have sealed.
    pub own_addresses: bool,
    /// The last time that all nodes were running and in sync with each other.
    healthy_at: u64,
    /// Since when all nodes have been running, with good paths between them.
    healthy_since: Option<u64>,
    /// Which machines had a process in the previous step.
    processes: Vec<bool>,
    pub violations: Vec<Violation>,
    /// Counters for the totals.
    pub packets: u64,
    pub commits: u64,
    pub takeovers: u64,
    /// Entries that granted an owner more sequence numbers.
    pub reservations: u64,
    /// Committed liveness checks of the gateway.
    pub checks: u64,
    /// Nodes that have left, and nodes that have replaced a dead one.
    pub departures: u64,
    pub successors: u64,
    /// Packets delivered twice after a crash, within the bound of `replay = "bounded"`.
    pub repeats: u64,
    pub discontinuities: u64,
    /// Committed entries that discontinuities have dropped.
    pub lost_entries: u64,
    /// The clusters that a recovery has replaced.
    pub replaced: Vec<ClusterId>,
    /// Hash of all events, in order.
    digest: DefaultHasher,
    /// The end of the current branch of the history.
    current: Point,
    /// The states after the last `BEHIND_MAX` commands.
    states: VecDeque<State>,
    history: history::History,
    restores: restores::RestoreState,
    esp: esp::EspState,
    ike: ike::IkeState,
    inner: inner::InnerState,
    nodes: nodes::NodesState,
    secrets: Search,
    unauthenticated: BTreeSet<SocketAddr>,
    injected: Option<Invariant>,
}

/// A handle to the checker, shared by the disks and the world.
#[derive(Clone, Default)]
pub struct SharedChecker(Arc<Mutex<Checker>>);

impl SharedChecker {
    pub fn lock(&self) -> MutexGuard<'_, Checker> {
        self.0.lock()
    }
}

impl Checker {
    /// Falsifies the checker's input from now on, so that it must report a violation of `fault`.
    pub fn inject(&mut self, fault: Invariant) {
        self.injected = Some(fault);
    }

    pub fn is_injected(&self, fault: Invariant) -> bool {
        self.injected == Some(fault)
    }

    pub fn report(&mut self, invariant: Invariant, what: impl Into<String>) {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(Violation { at: self.now, invariant, what: what.into() });
        }
    }

    /// Reports every panic since `listen_for_panics` as a violation.
    pub fn report_panics(&mut self) {
        for what in PANICS.take() {
            self.report(Invariant::NoPanic, what);
        }
    }

    /// Returns the hash of all events, which is equal for two runs of one seed.
    pub fn digest(&self) -> u64 {
        self.digest.finish()
    }

    pub fn hash_event(&mut self, source: u64, octets: &[u8]) {
        self.digest.write_u64(self.now);
        self.digest.write_u64(source);
        self.digest.write(octets);
    }

    /// Returns the committed state, as of the first node that learned of each commit.
    pub fn state(&self) -> &State {
        &self.current.state
    }

    /// Records whether all nodes are currently running, with good paths between them.
    pub fn set_healthy(&mut self, healthy: bool) {
        self.healthy_since = self.healthy_since.filter(|_| healthy).or(healthy.then_some(self.now));
        if self.healthy_since.is_some_and(|since| self.now >= since + timing().probe_ms + steps(RESYNC_STEPS))
        {
            self.healthy_at = self.now;
        }
    }

    /// Registers the address of a client that has no valid PSK.
    pub fn mark_unauthenticated(&mut self, address: SocketAddr) {
        self.unauthenticated.insert(address);
    }

    /// Checks `entry`, which is committed in the current branch and leads to `point`.
    fn check_entry(&mut self, entry: &Entry, point: Point, applied: Option<(Command, Outcome)>) {
        let before = std::mem::replace(&mut self.current, point).state;
        self.check_durable(entry);
        self.commits += 1;
        self.digest.write_u64(entry.id.index);
        if before.stale().era() != self.current.state.stale().era() {
            self.retire_children();
            self.retire_ike_sas();
        }
        let Some((command, outcome)) = applied else { return };
        self.digest.write(command.kind().as_bytes());
        if outcome.result.is_ok() {
            match &command {
                Command::Reserve(_) => self.reservations += 1,
                Command::RemoveMember { .. } => self.departures += 1,
                Command::AddMember(add) if add.replaces.is_some() => self.successors += 1,
                _ => {}
            }
        }
        let steps =
            command.changes(&outcome).filter(|(_, is_accepted)| *is_accepted).flat_map(|(it, _)| &it.steps);
        let is_check = |step: &&Step| matches!(step, Step::Requested(it) if it.purpose == Purpose::Liveness);
        self.checks += steps.filter(is_check).count() as u64;
        self.check_epoch(&command, &outcome);
        self.track_deleted(&outcome);
        self.check_new_sa(&command, &outcome);
        self.track_blocks(&before, &outcome);
        self.track_ike_messages(&outcome);
        self.track_keys(&outcome);
        self.states.push_back(self.current.state.clone());
        if self.states.len() > BEHIND_MAX {
            self.states.pop_front();
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>9} ms  {:?}: {}", self.at, self.invariant, self.what)
    }
}

thread_local! {
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Records all panics. A node's runtime swallows a task's panic, and the node's next crash would hide its effect.
pub fn listen_for_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.with_borrow_mut(|panics| panics.push(panic.to_string().replace('\n', " ")));
        print(panic);
    }));
}

/// Returns a 64-bit hash of `octets`.
fn fingerprint(octets: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(octets);
    hasher.finish()
}
