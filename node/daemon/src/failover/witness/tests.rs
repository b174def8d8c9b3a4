//! Tests the failover rules on a cluster of two gateways and a witness.

use ipsec::types::{Incarnation, Segment};
use raft::state::{Cause, Command};

use super::*;
use crate::failover::election::campaign_rank;
use crate::failover::liveness::{MemberStatus, PeerState};
use crate::failover::placement::{self, LeaderView};
use crate::test_support::commands::{applicant, apply, assign, create_cluster, create_token, incarnate};

/// The witness joins before the second gateway, so its id is lower.
const A: NodeId = NodeId(1);
const WITNESS: NodeId = NodeId(5);
const B: NodeId = NodeId(6);
const VOTERS: [NodeId; 3] = [A, WITNESS, B];
const LEASE_MS: u64 = 60;

fn cluster() -> State {
    let mut state = State::default();
    for command in [
        create_cluster(),
        Command::SetClusterVersion(2),
        create_token(),
        Command::AddWitness(applicant(WITNESS.0)),
        Command::AddMember(applicant(B.0)),
    ] {
        apply(&mut state, command);
    }
    for node in VOTERS {
        apply(&mut state, incarnate(node, Incarnation(0), Incarnation(node.0)));
    }
    state
}

fn liveness(silent: &[NodeId]) -> Liveness {
    let status = |node: NodeId| {
        let state = if silent.contains(&node) { PeerState::Silent } else { PeerState::Alive };
        (node, MemberStatus { state, incarnation: Incarnation(node.0), applied: 100 })
    };
    Liveness { nodes: VOTERS.map(status).into(), ..Liveness::default() }
}

#[test]
fn takeover_waits_for_every_lease_that_a_voter_can_back() {
    let (state, sent) = (cluster(), Millis(100));
    let removed = NodeId(3);
    for (voter, answered, start) in
        [(B, 125, 100), (WITNESS, 101, 101), (WITNESS, 125, 125), (WITNESS, 500, 130), (removed, 125, 100)]
    {
        let found = lease_start(state.members(), [A, voter], sent..Millis(answered), LEASE_MS);
        assert_eq!(found, Millis(start), "{voter} after {answered}");
        assert!(found <= sent.after(allowance_of(state.members(), voter, LEASE_MS)));
    }
    assert_eq!([B, removed].map(|voter| allowance_of(state.members(), voter, LEASE_MS)), [0, 30]);
}

#[test]
fn witness_campaigns_after_gateway_with_higher_id() {
    let rank = |me| campaign_rank(cluster().members(), &VOTERS, &liveness(&[A]), me);
    assert_eq!((rank(B), rank(WITNESS)), (Some(0), Some(7)));
}

#[test]
fn placement_gives_witness_nothing() {
    let mut state = cluster();
    let plan = |state: &State, silent: &[NodeId]| {
        placement::plan(state, LeaderView { voters: &VOTERS, liveness: &liveness(silent) }, Millis(2))
    };
    // The state refuses a witness as owner or standby.
    plan(&state, &[]).orphans.into_iter().for_each(|assign| drop(apply(&mut state, Command::Assign(assign))));
    plan(&state, &[]).standbys.into_iter().for_each(|set| drop(apply(&mut state, Command::SetStandby(set))));
    assert_eq!(VOTERS.map(|node| state.segments().owned_by(node).count()), [128, 0, 128]);
    assert!(state.segments().iter().all(|(_, grant)| grant.standby.is_some()));
    assert_eq!(plan(&state, &[A]).takeovers.iter().map(|it| it.to).collect::<Vec<_>>(), [B]);
    assert!(plan(&state, &[A, B]).is_empty());
}

#[test]
fn leadership_goes_to_running_gateway_once_no_takeover_is_due() {
    let mut state = cluster();
    let of = |state: &State, silent: &[NodeId]| Vec::from_iter(successors(state, &VOTERS, &liveness(silent)));
    assert_eq!((of(&state, &[]), of(&state, &[A])), (vec![A, B], vec![B]));
    let first = assign(&state, Segment(0), A, Cause::Created, Millis(2));
    apply(&mut state, first);
    assert!(of(&state, &[A]).is_empty());
    apply(&mut state, Command::SetDraining { node: B, draining: Draining::UntilStart });
    assert_eq!(of(&state, &[]), [A]);
}
