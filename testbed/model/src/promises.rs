//! The model of leases of variable length: what a voter must remember, and what it assumes after a restart.
//!
//! ```text
//!   owner                               voter                                leader
//!   probe, asks for 1 to 3 ticks ─────> promises that long from the receipt
//!   writes that long from the sending <─
//!                                       grants a fence, with the time left ─> waits that long, then takes over
//! ```
//!
//! `takeover` has a fixed length and models the log. Here a fence is final unless its voter restarts, and every time is a
//! number of ticks left. A probe is lost, or overtaken by the next one. It does not outlive its voter's process, because
//! the session ends. One voter suffices: the majorities of a lease and of a takeover have one in common.

use std::fmt;

use stateright::{Model, Property};

use super::takeover::SILENT;
use super::variants::Rule;

const CEILING: u8 = 3;
const PROBES_IN_FLIGHT: usize = 2;

#[derive(Clone, Copy, Debug)]
pub struct Promises {
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Probe {
    /// The time until the expiry that it asks for.
    left: u8,
    length: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Voter {
    probes: Vec<Probe>,
    /// What the newest acknowledgement in flight gives the owner.
    answer: u8,
    promised: u8,
    /// `promised` is assumed, because this process has acknowledged nothing.
    has_restarted: bool,
    /// The leader's wait for this voter's fence grant.
    grant: Option<u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    asked: u8,
    lease: u8,
    voter: Voter,
    is_taken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Tick,
    Probe(u8),
    Lose(usize),
    Acknowledge(usize),
    Receive,
    Restart,
    GrantFence,
    Take,
}

impl Promises {
    fn is_enabled(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn acknowledge(&self, voter: &mut Voter, probe: Probe) {
        let is_first = std::mem::take(&mut voter.has_restarted);
        let keeps_longer = !is_first && self.is_enabled(Rule::LongestPromiseKept);
        voter.promised = if keeps_longer { voter.promised.max(probe.length) } else { probe.length };
        voter.answer = voter.answer.max(probe.left);
    }
}

impl Model for Promises {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let voter = &state.voter;
        if state.is_taken {
            return actions.push(Action::Receive);
        }
        actions.extend([Action::Tick, Action::Receive, Action::Restart, Action::GrantFence]);
        if voter.probes.len() < PROBES_IN_FLIGHT {
            actions.extend((1..=CEILING).map(Action::Probe));
        }
        for at in 0..voter.probes.len() {
            actions.push(Action::Lose(at));
            actions.extend(voter.grant.is_none().then_some(Action::Acknowledge(at)));
        }
        actions.extend((voter.grant == Some(0)).then_some(Action::Take));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        let voter = &mut state.voter;
        match action {
            Action::Tick => {
                let own = [&mut state.asked, &mut state.lease, &mut voter.answer, &mut voter.promised];
                let probes = voter.probes.iter_mut().map(|probe| &mut probe.left);
                own.into_iter()
                    .chain(probes)
                    .chain(&mut voter.grant)
                    .for_each(|it| *it = it.saturating_sub(1));
            }
            Action::Probe(wanted) => {
                let length =
                    if self.is_enabled(Rule::ExpiryNeverEarlier) { wanted.max(state.asked) } else { wanted };
                state.asked = length;
                voter.probes.push(Probe { left: length, length });
            }
            Action::Lose(at) => _ = voter.probes.remove(at),
            Action::Acknowledge(at) => {
                let probe = voter.probes.remove(at);
                self.acknowledge(voter, probe);
            }
            Action::Receive => state.lease = state.lease.max(voter.answer),
            Action::Restart => {
                let promised = if self.is_enabled(Rule::RestartAssumesCeiling) { CEILING } else { 1 };
                let probes = if self.is_enabled(Rule::ProbeEndsWithSession) {
                    Vec::new()
                } else {
                    voter.probes.clone()
                };
                *voter = Voter { probes, answer: voter.answer, promised, has_restarted: true, grant: None };
            }
            Action::GrantFence => {
                let is_reported = self.is_enabled(Rule::GrantReportsPromise);
                voter.grant = Some(if is_reported { voter.promised } else { voter.promised.min(1) });
            }
            Action::Take => state.is_taken = true,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SILENT, |_, state: &State| !state.is_taken || state.lease == 0),
            Property::sometimes("the owner holds the longest lease", |_, state: &State| {
                state.lease == CEILING
            }),
            Property::sometimes("the segment is taken over", |_, state: &State| state.is_taken),
        ]
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Tick => write!(f, "a tick passes"),
            Action::Probe(ticks) => write!(f, "the owner wants a lease of {ticks}, and sends a probe"),
            Action::Lose(at) => write!(f, "probe {} in flight is lost", at + 1),
            Action::Acknowledge(at) => write!(f, "the voter acknowledges probe {} in flight", at + 1),
            Action::Receive => write!(f, "the owner receives the acknowledgement"),
            Action::Restart => write!(f, "the voter restarts"),
            Action::GrantFence => write!(f, "the voter grants a fence"),
            Action::Take => write!(f, "the leader commits the takeover"),
        }
    }
}
