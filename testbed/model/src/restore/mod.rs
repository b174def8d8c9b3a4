//! The model of restored disks: Raft among three voters whose logs and votes can go back (`docs/internals/discontinuities.md`).
//!
//! ```text
//!   disk ── Copy ──> copy ── Restore ──> disk      the mark stays, unless the node reboots too
//!   era 0:  1  2  3                                every entry grants its index as a number for the key of its era
//!   era 2:     └─ 2  3                             a new era has a new key, so it may use an index again
//! ```
//!
//! The other models assume one committed sequence. This one shows that each era has exactly one.
//!
//! A request and its response are one step, and any step may be postponed forever. That covers lost messages,
//! partitions, crashes and deposed leaders that still act. Only a founding vote request is also delivered late, because
//! it starts a mark. Time is not modelled: any voter may found an era at any moment. Its number is unused and above the
//! eras on the founder's disk, but may be below an era that a restore has erased.

mod action;
mod rules;
mod state;

use stateright::{Model, Property};

use self::action::Action;
use self::state::{Disk, Entry, LogId, Mark, State, Used, Vote, Voter, third};
use super::log::{NODES, Node};
use super::variants::Rule;

pub const NUMBERS_ONCE: &str = "no number is committed twice for one key";
pub const APPLIED_STAYS: &str = "a running node never loses an entry that it has applied";

/// The bounds of one run.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Proposed grants; at most 4.
    pub entries: u8,
    /// Ordinary campaigns, and higher votes learned from a refusal.
    pub elections: u8,
    /// Founding campaigns.
    pub eras: u8,
    /// Restores and reboots.
    pub faults: u8,
    /// Copies made during the run. Each node begins with a copy of its first disk.
    pub copies: u8,
}

#[derive(Clone, Copy, Debug)]
pub struct Restore {
    pub without: Option<Rule>,
    pub bounds: Bounds,
}

impl Restore {
    fn raft_actions(&self, state: &State, node: Node, actions: &mut Vec<Action>) {
        let voter = &state.voters[node];
        let may_elect = state.used.elections < self.bounds.elections;
        if voter.disk.leads && state.used.entries < self.bounds.entries {
            actions.push(Action::Propose(node));
        }
        if may_elect && self.may_campaign(voter) {
            actions.push(Action::Campaign(node));
        }
        if voter.late_request.is_some() {
            actions.push(Action::GrantLate(node));
        }
        let unused = |era: &u8| state.founded & (1 << era) == 0 || !self.is_enabled(Rule::EraUnique);
        let eras = (voter.disk.vote.era + 1..=self.bounds.eras).filter(unused);
        actions.extend(eras.map(|era| Action::Found(node, era)));
        for (peer, other) in state.voters.iter().enumerate().filter(|(peer, _)| *peer != node) {
            if voter.campaigns {
                actions.push(Action::Grant { voter: peer, candidate: node });
            }
            if voter.disk.leads && self.follows(other, &voter.disk) {
                actions.push(Action::Replicate { leader: node, to: peer });
            }
            if voter.disk.leads && !other.has_joined(voter.disk.vote.era) {
                actions.push(Action::Join { leader: node, node: peer });
            }
            if may_elect && other.disk.vote > voter.disk.vote {
                actions.push(Action::LearnVote { node, from: peer });
            }
        }
    }

    fn fault_actions(&self, state: &State, node: Node, actions: &mut Vec<Action>) {
        if state.used.faults == self.bounds.faults {
            return;
        }
        actions.extend([false, true].map(|reboot| Action::Restore { node, reboot }));
        actions.push(Action::Reboot(node));
        if state.used.copies < self.bounds.copies {
            actions.push(Action::Copy(node));
        }
    }

    fn replicate(&self, state: &mut State, leader: Node, to: Node) {
        let disk = state.voters[leader].disk;
        let last = disk.log.last();
        // Two of three voters have the log. Raft commits it if its last entry is of the leader's term.
        if self.append(&mut state.voters[to], &disk) && last.leader == disk.vote {
            state.voters[leader].disk.applied = last.index;
            // Entries of earlier eras name stale keys and grant nothing any more.
            let grants = disk.log.all().iter().filter(|entry| entry.id.leader.era == disk.vote.era);
            grants.for_each(|&entry| state.committed.insert(entry));
        }
    }

    fn elect(&self, state: &mut State, voter: Node, candidate: Node) -> Option<()> {
        let request = state.voters[candidate].vote_request();
        state.voters[voter] = self.grant(state.voters[voter], request)?;
        let winner = &mut state.voters[candidate];
        (winner.disk.leads, winner.campaigns) = (true, false);
        if request.is_founding() {
            winner.join(request.vote.era, LogId::default());
            state.voters[third(voter, candidate)].late_request = Some(request);
        }
        Some(())
    }

    fn restore(&self, state: &mut State, node: Node, reboot: bool) {
        let voter = &mut state.voters[node];
        let lost =
            |entry: &Entry| voter.disk.log.all().contains(entry) && !voter.copy.log.all().contains(entry);
        voter.rolled_back |= state.committed.all().iter().any(lost);
        let copy = voter.copy;
        let mark = match self.is_enabled(Rule::MarkOutsideDisk) {
            true => voter.mark.filter(|_| !reboot),
            false => Some(Mark { era: copy.vote.era, last: copy.log.last(), vote: copy.vote }),
        };
        self.start(voter, copy, mark);
    }

    /// Counts a fault. After the last one no copy is read again, so states that differ only in copies are merged.
    fn count_fault(&self, state: &mut State) {
        state.used.faults += 1;
        if state.used.faults == self.bounds.faults {
            state.used.copies = self.bounds.copies;
            state.voters.iter_mut().for_each(|voter| voter.copy = Disk::default());
        }
    }
}

fn campaign(state: &mut State, node: Node, era: u8, round: u8) {
    state.voters[node].store_vote(Vote { era, round, candidate: node as u8 });
    state.voters[node].campaigns = true;
}

impl Model for Restore {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut voters = [Voter { mark: Some(Mark::default()), ..Voter::default() }; NODES];
        (voters[0].disk.leads, voters[0].copy.leads) = (true, true);
        vec![State { voters, committed: Default::default(), founded: 0, used: Used::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for node in 0..NODES {
            self.raft_actions(state, node, actions);
            self.fault_actions(state, node, actions);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Propose(node) => {
                let Disk { mut log, vote, .. } = state.voters[node].disk;
                let id = LogId { leader: vote, index: log.last().index + 1 };
                log.push(Entry { id, serial: state.used.entries });
                state.voters[node].store_log(log);
                state.used.entries += 1;
            }
            Action::Replicate { leader, to } => self.replicate(&mut state, leader, to),
            Action::Join { leader, node } => {
                let [node, other] = state.voters.get_disjoint_mut([node, third(leader, node)]).ok()?;
                self.join(node, other, &last.voters[leader].disk)?;
            }
            Action::Campaign(node) => {
                let Vote { era, round, .. } = state.voters[node].disk.vote;
                campaign(&mut state, node, era, round + 1);
                state.used.elections += 1;
            }
            Action::Found(node, era) => {
                campaign(&mut state, node, era, 0);
                state.founded |= 1 << era;
            }
            Action::Grant { voter, candidate } => self.elect(&mut state, voter, candidate)?,
            Action::GrantLate(node) => {
                let request = state.voters[node].late_request.take()?;
                state.voters[node] = self.grant(state.voters[node], request)?;
            }
            Action::LearnVote { node, from } => {
                state.voters[node].store_vote(last.voters[from].disk.vote);
                state.used.elections += 1;
            }
            Action::Copy(node) => {
                state.voters[node].copy = state.voters[node].disk;
                state.used.copies += 1;
            }
            Action::Restore { node, reboot } => {
                self.restore(&mut state, node, reboot);
                self.count_fault(&mut state);
            }
            Action::Reboot(node) => {
                self.start(&mut state.voters[node], last.voters[node].disk, None);
                self.count_fault(&mut state);
            }
        }
        (state.voters != last.voters || state.committed != last.committed).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(NUMBERS_ONCE, |_, state: &State| !state.repeats_a_number()),
            Property::always(APPLIED_STAYS, |_, state: &State| !state.lost_an_applied_entry()),
        ];
        if self.bounds.elections > 0 {
            properties.push(Property::sometimes(
                "a restored minority catches up and leads without a discontinuity",
                |_, state: &State| {
                    state.founded == 0 && state.rolled_back() == 1 && state.restored_voter_serves()
                },
            ));
        }
        if self.bounds.eras > 0 && self.bounds.faults > 1 {
            properties.push(Property::sometimes(
                "a restored majority serves again in a new era",
                |_, state: &State| {
                    let new_era = state.committed.last().leader.era > 0;
                    new_era && state.rolled_back() > 1 && state.restored_voter_serves()
                },
            ));
        }
        properties
    }
}
