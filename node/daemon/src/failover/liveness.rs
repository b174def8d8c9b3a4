//! A consistent snapshot of this node's view of which members are alive, from heartbeats and link states.
//!
//! The view can be wrong: a silent node may still be running behind a broken link. Decisions based on it are made safe
//! by fence grants and leases (`takeover`), incarnations and epochs.

use std::collections::{BTreeMap, BTreeSet};

use ipsec::types::{Incarnation, Segment};
use raft::state::{NodeId, State};

/// The state of each member. This node is always listed as alive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Liveness {
    pub nodes: BTreeMap<NodeId, MemberStatus>,
    /// The gateways that lack a service address or steering mode of the cluster (`cluster::settings`).
    pub unfit: BTreeSet<NodeId>,
    /// The nodes that wait before they get segments again (`hold_down`).
    pub flapping: BTreeSet<NodeId>,
    /// The nodes whose disk or links are worse than the others' (`judgement`).
    pub suspects: BTreeSet<NodeId>,
    /// Those of them that take nothing over, even as a standby: their fault is proven, or they would stay despite it.
    pub excluded: BTreeSet<NodeId>,
    /// The standbys that the log has replaced without the owner's knowledge (`standbys`).
    pub former_standbys: BTreeMap<Segment, NodeId>,
    /// The segments with clients of `snat = "node"`, whose connections a move would end.
    pub pinned: BTreeSet<Segment>,
    /// The owners and targets between which planned moves fail. The leader may reach two nodes that do not reach each other.
    pub failed_moves: BTreeSet<(NodeId, NodeId)>,
}

/// The observed status of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub state: PeerState,
    /// The incarnation in its last heartbeat.
    pub incarnation: Incarnation,
    /// The applied log index in its last heartbeat.
    pub applied: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerState {
    Alive,
    /// Not heard from, or isolated, for the suspect timeout.
    Silent,
    /// Its connections are closed and new ones are refused, so no process is listening.
    Gone,
}

impl Liveness {
    /// Returns whether `node` is current, and no suspect.
    pub fn is_available(&self, state: &State, node: NodeId, behind: u64) -> bool {
        self.is_current(state, node, behind) && !self.suspects.contains(&node)
    }

    /// Returns whether the current incarnation of `node` is alive, and at most `behind` entries behind this node's state.
    pub fn is_current(&self, state: &State, node: NodeId, behind: u64) -> bool {
        let status = self.nodes.get(&node);
        status.is_some_and(|status| {
            status.state == PeerState::Alive
                && state.members().is_running(node, status.incarnation)
                && status.applied.saturating_add(behind) >= state.applied()
        })
    }

    /// Returns `None` for an unknown node.
    pub fn state(&self, node: NodeId) -> Option<PeerState> {
        self.nodes.get(&node).map(|status| status.state)
    }

    pub fn is_silent(&self, node: NodeId) -> bool {
        self.state(node).is_none_or(|state| state != PeerState::Alive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_node_is_silent() {
        let alive = MemberStatus { state: PeerState::Alive, incarnation: Incarnation(7), applied: 5 };
        let gone = MemberStatus { state: PeerState::Gone, ..alive };
        let liveness =
            Liveness { nodes: [(NodeId(1), alive), (NodeId(2), gone)].into(), ..Liveness::default() };
        assert!(!liveness.is_silent(NodeId(1)));
        assert!(liveness.is_silent(NodeId(2)) && liveness.is_silent(NodeId(3)));
        assert!(!liveness.is_available(&State::default(), NodeId(1), 0), "not a member in this state");
    }
}
