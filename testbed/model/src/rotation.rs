//! The model of `pontoon rotate`: two members replace their CA, and an attacker holds the old one and a join token.
//!
//! The log is its last committed phase. There is no leader: any member may learn a phase at any time, and may pass what
//! it has learned over any open link. The attacker uses its links to read. One that writes to the log is a malicious
//! member, which Raft does not tolerate.

use std::fmt;

use stateright::{Model, Property};

use super::log::Node;
use super::variants::Rule;

pub const CA_SECRET: &str = "the attacker never learns the new CA's key";
pub const CONNECTED: &str = "the members always accept each other";

#[derive(Clone, Copy, Debug)]
pub struct Rotation {
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Phase {
    #[default]
    Before,
    /// Members accept only each other's keys.
    Pin,
    /// The log has the new CA, and members accept both.
    Trust,
    /// Members present their new certificates.
    Switch,
    /// Members accept any certificate of the new CA, and none of the old one.
    Retire,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Member {
    /// The phase of its replicated state, which a restart takes back.
    applied: Phase,
    /// The phase of its links.
    enforced: Phase,
    confirmed: bool,
    has_new_ca: bool,
    /// It was down, and the administrator has removed it. It may run again.
    removed: bool,
    /// The phase in which TLS verified the attacker's certificate, if that handshake is still in progress.
    handshake: Option<Phase>,
    linked_to_attacker: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    committed: Phase,
    members: [Member; 2],
    attacker_joined: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Advance,
    Join,
    Apply(Node),
    Enforce(Node),
    Confirm(Node),
    Restart(Node),
    Remove(Node),
    Handshake(Node),
    Admit(Node),
    Impersonate(Node),
}

impl Rotation {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn after(&self, phase: Phase) -> Phase {
        match phase {
            Phase::Before if self.has(Rule::PinBeforeSecrets) => Phase::Pin,
            Phase::Before | Phase::Pin if self.has(Rule::TrustBeforeSwitch) => Phase::Trust,
            Phase::Before | Phase::Pin | Phase::Trust if self.has(Rule::SwitchBeforeRetire) => Phase::Switch,
            _ => Phase::Retire,
        }
    }

    fn accepts(&self, member: &Member, peer: &Member) -> bool {
        let is_new = peer.enforced >= Phase::Switch;
        match member.enforced {
            Phase::Before | Phase::Pin => !is_new,
            Phase::Trust | Phase::Switch => true,
            Phase::Retire => {
                is_new && (member.applied >= Phase::Switch || self.has(Rule::ReplayedKeysIgnored))
            }
        }
    }
}

impl Model for Rotation {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let mut confirmations = state.members.iter().filter(|it| !it.removed).map(|it| it.confirmed);
        let is_confirmed = match self.has(Rule::AllConfirm) {
            true => confirmations.all(|it| it),
            false => confirmations.any(|it| it),
        };
        let has_begun = state.committed > Phase::Before;
        let mut offered = vec![
            (!has_begun || is_confirmed && state.committed < Phase::Retire, Action::Advance),
            (has_begun && !self.has(Rule::TokensVoided), Action::Join),
        ];
        for (node, member) in state.members.iter().enumerate() {
            let is_current = member.applied == state.committed || !self.has(Rule::ReplayedPhasesIgnored);
            let trusts_old_ca = member.enforced < Phase::Retire;
            let checks_dialled = member.enforced > Phase::Before && self.has(Rule::DialledKeysPinned);
            offered.extend([
                (!member.removed && member.applied < state.committed, Action::Apply(node)),
                (is_current && member.applied != member.enforced, Action::Enforce(node)),
                (has_begun && member.enforced == state.committed, Action::Confirm(node)),
                (true, Action::Restart(node)),
                (node > 0 && !member.removed, Action::Remove(node)),
                (trusts_old_ca, Action::Handshake(node)),
                (member.handshake.is_some(), Action::Admit(node)),
                (trusts_old_ca && !checks_dialled, Action::Impersonate(node)),
            ]);
        }
        actions.extend(offered.into_iter().filter_map(|(possible, action)| possible.then_some(action)));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        let members = &mut state.members;
        match action {
            Action::Advance => {
                state.committed = self.after(state.committed);
                members.iter_mut().for_each(|member| member.confirmed = false);
            }
            Action::Join => state.attacker_joined = true,
            Action::Apply(node) => {
                members[node].applied = self.after(members[node].applied);
                members[node].has_new_ca |= members[node].applied >= Phase::Trust;
            }
            Action::Enforce(node) => {
                members[node].enforced = members[node].applied;
                members[node].linked_to_attacker &= !self.has(Rule::OtherLinksClosed);
            }
            Action::Confirm(node) => members[node].confirmed = true,
            Action::Restart(node) => {
                let member = &mut members[node];
                (member.applied, member.handshake, member.linked_to_attacker) = (Phase::Before, None, false);
                if !self.has(Rule::PinsOnDisk) {
                    member.enforced = Phase::Before;
                }
            }
            Action::Remove(node) => {
                members[node].removed = true;
                members.iter_mut().for_each(|member| member.confirmed = false);
            }
            Action::Handshake(node) => members[node].handshake = Some(members[node].enforced),
            Action::Admit(node) => {
                let member = &mut members[node];
                let is_current =
                    member.handshake.take() == Some(member.enforced) || !self.has(Rule::HandshakesEnded);
                member.linked_to_attacker |=
                    is_current && matches!(member.enforced, Phase::Before | Phase::Retire);
            }
            Action::Impersonate(node) => members[node].linked_to_attacker = true,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(CA_SECRET, |_, state: &State| {
                !state
                    .members
                    .iter()
                    .any(|it| it.has_new_ca && (it.linked_to_attacker || state.attacker_joined))
            }),
            Property::always(CONNECTED, |model: &Rotation, state: &State| {
                let [a, b] = &state.members;
                b.removed || model.accepts(a, b) && model.accepts(b, a)
            }),
            Property::sometimes("all members have retired the old CA", |_, state: &State| {
                state.members.iter().all(|it| it.enforced == Phase::Retire)
            }),
            Property::sometimes(
                "it ends without a member that still admits the attacker",
                |_, state: &State| {
                    state.members[0].enforced == Phase::Retire && state.members[1].linked_to_attacker
                },
            ),
        ]
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Advance => write!(f, "the next phase is committed"),
            Action::Join => write!(f, "the attacker joins with an earlier token"),
            Action::Apply(node) => write!(f, "node {node} applies the next phase"),
            Action::Enforce(node) => write!(f, "node {node} enforces the phase of its state"),
            Action::Confirm(node) => write!(f, "node {node} confirms the phase"),
            Action::Restart(node) => write!(f, "node {node} restarts from an old snapshot"),
            Action::Remove(node) => write!(f, "node {node} is removed"),
            Action::Handshake(node) => write!(f, "node {node} verifies a certificate for an unused node ID"),
            Action::Admit(node) => write!(f, "node {node} completes that handshake"),
            Action::Impersonate(node) => write!(f, "node {node} dials a member, and the attacker answers"),
        }
    }
}
