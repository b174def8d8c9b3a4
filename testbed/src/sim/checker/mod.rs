//! The judge of a run: hears of every entry that is committed and of every packet that is sent, at that moment, and says
//! which invariant does not hold.
//!
//! ```text
//!   first commit of an entry ─> a state of its own, always ahead of all nodes ─┬─ records   I4  I6  I9  I11
//!                                                                              ├─ nodes     I5  I10
//!   packets to clients ────────────────────────────────────────────────────────┼─ esp       I1  I2  I5  I6
//!                                                                              ├─ ike       I1  I3
//!   packets to the protected network, and to a client's programs ──────────────┼─ inner     I7  I8
//!   all datagrams, and the files of the nodes ─────────────────────────────────┴─ secrets   I12
//! ```
//!
//! `history` keeps the log across discontinuities, and `restores` says what a restore may cost.
//!
//! It applies the log by the nodes' own `raft::state`, which has tests of its own, and knows nothing else of a node.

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
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::state::{Command, Outcome, State};
use raft::store::Entry;
use testbed::checkers::s22_secrets::Search;

use crate::profile::{steps, timing};

use history::Point;
pub use inner::Note;

/// Violations that are kept: the first ones tell the cause.
const KEPT: usize = 20;

/// Entries that a working node may be behind.
const BEHIND_MAX: usize = 64;

/// How long it takes nodes that can hear each other again to do it: after a round of probes, their answers and what is said then.
const HEARD_WITHIN_STEPS: u64 = 10;

/// The invariants of the design, and what Raft promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Invariant {
    /// No number and no IV leaves twice with different content.
    I1,
    /// A number is sent only from a block that was committed to its epoch.
    I2,
    /// What belongs to an authenticated IKE SA leaves after its commit, and is the same octets each time.
    I3,
    /// An SA that a peer was told of stays.
    I4,
    /// What was deleted stays deleted.
    I5,
    /// One owner a segment and epoch; a deposed one is silent.
    I6,
    /// A packet comes in at most once.
    I7,
    /// No inner packet in clear, to the wrong client, or from outside of its selectors.
    I8,
    /// An inner address belongs to one client at a time.
    I9,
    /// Nodes at the same index have the same digest.
    I10,
    /// Strangers write nothing to the log.
    I11,
    /// No key is in clear in a file or between nodes.
    I12,
    /// Nothing panics, not even a task that nobody waits for.
    S24,
    /// Who hears nobody begins no term: he would depose a sound leader when he is back (Ongaro 2014, 9.6).
    PreVote,
    /// What is committed is on the disks of a majority.
    Durable,
    /// Each index has one entry per era.
    Log,
    /// A discontinuity happens only after a reboot or a restore, and only while no majority is intact and connected.
    Continuity,
    /// When all is well again, all work again.
    Liveness,
}

impl Invariant {
    /// Those for which a fault can be planted.
    pub const PLANTED: [Invariant; 15] = [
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
        let found = Invariant::PLANTED.into_iter().find(|invariant| format!("{invariant:?}") == name);
        found.ok_or_else(|| format!("there is no invariant {name}"))
    }
}

#[derive(Clone, Debug)]
pub struct Violation {
    pub at: u64,
    pub invariant: Invariant,
    pub what: String,
}

#[derive(Default)]
pub struct Judge {
    pub now: u64,
    /// When all nodes were at work and heard each other last.
    whole_at: u64,
    /// Since when all nodes are at work, with good ways between them.
    whole_since: Option<u64>,
    /// On which machines a process was a moment ago.
    processes: Vec<bool>,
    pub violations: Vec<Violation>,
    /// What was judged, for the totals.
    pub packets: u64,
    pub commits: u64,
    pub takeovers: u64,
    /// Entries that gave an owner further numbers.
    pub reservations: u64,
    /// Nodes that have left, and those that have taken the place of a dead one.
    pub departures: u64,
    pub successors: u64,
    /// Packets that came in once more after a crash, within the bound of `replay = "bounded"`.
    pub repeats: u64,
    pub discontinuities: u64,
    /// Committed entries that discontinuities have dropped.
    pub lost_entries: u64,
    /// Of all that happened, in its order.
    digest: DefaultHasher,
    /// The end of the current branch of the history.
    current: Point,
    /// The states after the last `BEHIND_MAX` commands.
    states: VecDeque<State>,
    history: history::Book,
    restores: restores::Book,
    esp: esp::Book,
    ike: ike::Book,
    inner: inner::Book,
    nodes: nodes::Book,
    secrets: Search,
    strangers: BTreeSet<SocketAddr>,
    planted: Option<Invariant>,
}

/// Disks and the world tell it.
#[derive(Clone, Default)]
pub struct Shared(Arc<Mutex<Judge>>);

impl Shared {
    pub fn lock(&self) -> MutexGuard<'_, Judge> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Judge {
    /// From now on it hears what is not so, once or more, and must object by that invariant.
    pub fn plant(&mut self, fault: Invariant) {
        self.planted = Some(fault);
    }

    pub fn is_planted(&self, fault: Invariant) -> bool {
        self.planted == Some(fault)
    }

    pub fn object(&mut self, invariant: Invariant, what: impl Into<String>) {
        if self.violations.len() < KEPT {
            self.violations.push(Violation { at: self.now, invariant, what: what.into() });
        }
    }

    /// Objects to what has panicked since `listen_for_panics`.
    pub fn hear_of_panics(&mut self) {
        for what in PANICS.take() {
            self.object(Invariant::S24, what);
        }
    }

    /// The same for two runs of one seed.
    pub fn digest(&self) -> u64 {
        self.digest.finish()
    }

    pub fn note(&mut self, about: u64, octets: &[u8]) {
        self.digest.write_u64(self.now);
        self.digest.write_u64(about);
        self.digest.write(octets);
    }

    /// What is committed, as the first node to know of it saw it.
    pub fn state(&self) -> &State {
        &self.current.state
    }

    /// Whether at this moment all nodes are at work, with good ways between them.
    pub fn is_whole(&mut self, whole: bool) {
        self.whole_since = self.whole_since.filter(|_| whole).or(whole.then_some(self.now));
        if self
            .whole_since
            .is_some_and(|since| self.now >= since + timing().probe_ms + steps(HEARD_WITHIN_STEPS))
        {
            self.whole_at = self.now;
        }
    }

    /// An address that knows no secret.
    pub fn stranger(&mut self, address: SocketAddr) {
        self.strangers.insert(address);
    }

    /// `entry` is committed in the current branch and leads to `point`.
    fn judge_entry(&mut self, entry: &Entry, point: Point, applied: Option<(Command, Outcome)>) {
        let before = std::mem::replace(&mut self.current, point).state;
        self.is_durable(entry);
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
        self.counts_for_its_epoch(&command, &outcome);
        self.ends(&outcome);
        self.records(&command, &outcome);
        self.blocks(&before, &outcome);
        self.replies(&outcome);
        self.keys(&outcome);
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

/// The runtime of a node swallows the panic of a task, and the next crash of that node would heal it.
pub fn listen_for_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.with_borrow_mut(|panics| panics.push(panic.to_string().replace('\n', " ")));
        print(panic);
    }));
}

/// A short name of some octets.
fn name_of(octets: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(octets);
    hasher.finish()
}
