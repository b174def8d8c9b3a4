//! The model of `pontoon recover`: survivors found new clusters while the old one may keep serving (`docs/operate/disasters.md`).
//!
//! ```text
//!   old cluster   entry 1  entry 2     entry n assigns the tunnel to node n - 1, with epoch n and sequence number n
//!   survivor      entry 1  │           it may hold any prefix, and any node may recover at any moment
//!   new cluster            └ entry 2   so its next epoch and number may be those that the old cluster uses
//! ```
//!
//! The old cluster has one log, as `restore` shows, and no leader here: an entry reaches any node at any time. Any step
//! may be postponed forever, which covers partitions and an operator who powers nothing off. The check that no majority
//! responds is left out, because safety must not depend on it. Random IVs and fresh keys never repeat.

use std::fmt;

use stateright::{Model, Property};

use super::log::{NODES, Node};
use super::numbers::{IVS_ONCE, NUMBERS_ONCE};
use super::variants::Rule;

pub const ONE_CLUSTER: &str = "a recovered node counts towards no majority of the old cluster";
pub const STATE_KEPT: &str = "a survivor keeps every entry that it has acknowledged";
pub const STAYS_STOPPED: &str = "a member that got the notice never sends again";

/// Entries of the old cluster.
const ENTRIES: u8 = 2;

#[derive(Clone, Copy, Debug)]
pub struct Recover {
    pub without: Option<Rule>,
    /// The first nodes, which may recover.
    pub survivors: usize,
}

/// The content of a data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Disk {
    #[default]
    Member,
    /// The old log, and a seed with this many of its entries.
    Seeded(u8),
    /// The old log is deleted, and the seed is still there.
    Cleared(u8),
    /// A cluster of one that began with this many entries.
    Founded(u8),
    Empty,
    /// The old log, and the marker of the notice.
    Replaced,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Machine {
    disk: Disk,
    /// The old entries on its disk, and those that it knows to be committed.
    held: u8,
    applied: u8,
    /// The process of the old member has ended.
    exited: bool,
    notified: bool,
    rekeyed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    machines: [Machine; NODES],
    committed: u8,
    /// The sender of each sequence number of the old child SA, and of the first IV of each epoch of the old IKE SA.
    numbers: [Option<Sender>; ENTRIES as usize + 2],
    ivs: [Option<Sender>; ENTRIES as usize + 2],
    number_twice: bool,
    iv_twice: bool,
    mixed_majority: bool,
    lost_entry: bool,
    sent_after_notice: bool,
    served_twice: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Sender {
    Old,
    Recovered(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Append(Node),
    Apply(Node),
    SendOld(Node),
    Recover(Node),
    /// The old process ends: by a crash, or for the restart after `recover`.
    Exit(Node),
    /// A process starts, or takes the next step of installing a seed.
    Start(Node),
    Notice(Node),
    Rekey(Node),
    SendNew(Node),
    /// A node of a release that ignores stale SAs has joined this node's cluster, and owns the tunnel.
    SendReleased(Node),
}

impl Recover {
    fn is_enabled(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}

impl State {
    fn send_esp(&mut self, number: u8, by: Sender) {
        self.number_twice |= *self.numbers[usize::from(number)].get_or_insert(by) != by;
    }

    fn send_ike(&mut self, epoch: u8, by: Sender) {
        self.iv_twice |= *self.ivs[usize::from(epoch)].get_or_insert(by) != by;
    }
}

impl Model for Recover {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let notice_exists = state.machines.iter().any(|it| matches!(it.disk, Disk::Founded(_)));
        for (node, machine) in state.machines.iter().enumerate() {
            let (member, founded) = (!machine.exited, matches!(machine.disk, Disk::Founded(_)));
            let answers_old = member || (founded && !self.is_enabled(Rule::NewClusterId));
            let offered = [
                (answers_old && machine.held < ENTRIES, Action::Append(node)),
                (member && machine.applied < machine.held.min(state.committed), Action::Apply(node)),
                (member && usize::from(machine.applied) == node + 1, Action::SendOld(node)),
                (member && machine.disk == Disk::Member && node < self.survivors, Action::Recover(node)),
                (member && machine.disk != Disk::Member, Action::Exit(node)),
                (!member, Action::Start(node)),
                (member && machine.disk == Disk::Member && notice_exists, Action::Notice(node)),
                (founded && !machine.rekeyed, Action::Rekey(node)),
                (founded, Action::SendNew(node)),
                (
                    founded && !machine.rekeyed && !self.is_enabled(Rule::VersionRaised),
                    Action::SendReleased(node),
                ),
            ];
            actions.extend(offered.into_iter().filter_map(|(possible, action)| possible.then_some(action)));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        let node = action.node();
        let (mut machine, own) = (state.machines[node], Sender::Recovered(node as u8));
        match (action, machine.disk) {
            (Action::Append(_), disk) => {
                machine.held += 1;
                let others = before.machines.iter().enumerate().filter(|(other, _)| *other != node);
                let copies = 1 + others.filter(|(_, it)| it.held >= machine.held).count();
                if 2 * copies > NODES && machine.held > state.committed {
                    state.committed = machine.held;
                    state.mixed_majority |= matches!(disk, Disk::Founded(_));
                }
            }
            (Action::Apply(_), _) => machine.applied += 1,
            (Action::SendOld(_), _) => {
                state.send_esp(machine.applied, Sender::Old);
                state.send_ike(machine.applied, Sender::Old);
                state.sent_after_notice |= machine.notified;
                state.served_twice |= state.machines.iter().any(|it| it.rekeyed);
            }
            (Action::Recover(_), _) if !self.is_enabled(Rule::SeedBeforeDeletion) => {
                machine.disk = Disk::Empty
            }
            (Action::Recover(_), _) => {
                let entries =
                    if self.is_enabled(Rule::SeedFromWholeLog) { machine.held } else { machine.applied };
                state.lost_entry |= entries < machine.held.min(state.committed);
                machine.disk = Disk::Seeded(entries);
            }
            (Action::Exit(_), _) => (machine.exited, machine.applied) = (true, 0),
            (Action::Start(_), Disk::Member) => machine.exited = false,
            (Action::Start(_), Disk::Seeded(entries)) => machine.disk = Disk::Cleared(entries),
            (Action::Start(_), Disk::Cleared(entries)) => machine.disk = Disk::Founded(entries),
            (Action::Start(_), Disk::Empty) => state.lost_entry |= machine.held > 0,
            (Action::Notice(_), _) => {
                (machine.notified, machine.exited, machine.applied) = (true, true, 0);
                if self.is_enabled(Rule::NoticeOnDisk) {
                    machine.disk = Disk::Replaced;
                }
            }
            // The first assignment of a new cluster has the epoch and the number after those of its entries.
            (Action::Rekey(_), Disk::Founded(entries)) => {
                machine.rekeyed = true;
                if !self.is_enabled(Rule::StaleIvsRandom) {
                    state.send_ike(entries + 1, own);
                }
            }
            (Action::SendNew(_), Disk::Founded(entries)) if !machine.rekeyed => {
                if !self.is_enabled(Rule::RecoveredSasStale) {
                    state.send_esp(entries + 1, own);
                }
            }
            (Action::SendReleased(_), Disk::Founded(entries)) => state.send_esp(entries + 1, own),
            _ => return None,
        }
        state.machines[node] = machine;
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NUMBERS_ONCE, |_, state: &State| !state.number_twice),
            Property::always(IVS_ONCE, |_, state: &State| !state.iv_twice),
            Property::always(ONE_CLUSTER, |_, state: &State| !state.mixed_majority),
            Property::always(STATE_KEPT, |_, state: &State| !state.lost_entry),
            Property::always(STAYS_STOPPED, |_, state: &State| !state.sent_after_notice),
            Property::sometimes("the old cluster sends after a new one has rekeyed", |_, state: &State| {
                state.served_twice
            }),
            Property::sometimes(
                "a survivor that was behind serves, and the others have stopped",
                |_, state: &State| {
                    let [survivor, others @ ..] = &state.machines;
                    survivor.rekeyed && survivor.held < state.committed && others.iter().all(|it| it.notified)
                },
            ),
        ]
    }
}

impl Action {
    fn node(self) -> Node {
        self.describe().0
    }

    fn describe(self) -> (Node, &'static str) {
        match self {
            Action::Append(node) => (node, "stores the next entry of the old cluster"),
            Action::Apply(node) => (node, "applies a committed entry"),
            Action::SendOld(node) => (node, "sends ESP and IKE as the owner in the old cluster"),
            Action::Recover(node) => (node, "runs `recover`"),
            Action::Exit(node) => (node, "exits"),
            Action::Start(node) => (node, "starts, or continues to install its seed"),
            Action::Notice(node) => (node, "gets the notice and exits"),
            Action::Rekey(node) => (node, "rekeys the SAs in its new cluster"),
            Action::SendNew(node) => (node, "sends ESP in its new cluster"),
            Action::SendReleased(node) => (node, "admits a node of the last release, which sends ESP"),
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, what) = self.describe();
        write!(f, "node {node} {what}")
    }
}
