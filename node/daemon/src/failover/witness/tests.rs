//! Tests the failover rules on a cluster of two gateways and a witness.

use ipsec::types::{Epoch, Incarnation, Segment};
use raft::state::{
    AddMember, Assign, Ca, Cause, ClusterId, Command, CreateCluster, CreateToken, KeyHash, NewMember,
    ProcessStart, TokenId, TokenProof, TokenUse,
};

use super::*;
use crate::failover::election::campaign_rank;
use crate::failover::liveness::MemberStatus;
use crate::failover::placement::{self, LeaderView};

/// The witness joins before the second gateway, so its id is lower.
const A: NodeId = NodeId(1);
const WITNESS: NodeId = NodeId(5);
const B: NodeId = NodeId(6);
const VOTERS: [NodeId; 3] = [A, WITNESS, B];
const LEASE_MS: u64 = 60;

fn apply(state: &mut State, command: Command) {
    state.apply(state.applied().max(1) + 1, &command).result.unwrap();
}

fn cluster() -> State {
    let (address, software, at) = ("192.0.2.1:7400".to_owned(), "1".to_owned(), Millis(1));
    let member = |node: NodeId| NewMember {
        name: format!("n{node}"),
        address: address.clone(),
        software: software.clone(),
        max_version: 2,
    };
    let key = |node: NodeId| KeyHash([node.0 as u8; 32]);
    let token = TokenUse { id: TokenId(1), proof: TokenProof([1; 32]) };
    let add = |node| AddMember { member: member(node), key: key(node), token, replaces: None, at };
    let TokenUse { id, proof } = token;
    let mut state = State::default();
    for command in [
        Command::CreateCluster(CreateCluster {
            name: "lab".into(),
            id: ClusterId([1; 16]),
            founder: A,
            founder_member: member(A),
            founder_key: key(A),
            ca: Ca { certificate: vec![1], key: crypto::Secret::from([1; 32]) },
            at,
        }),
        Command::SetClusterVersion(2),
        Command::CreateToken(CreateToken {
            id,
            proof,
            role: Suffrage::Voter,
            uses: 2,
            expires_at: Millis(9),
            at,
        }),
        Command::AddWitness(add(WITNESS)),
        Command::AddMember(add(B)),
    ] {
        apply(&mut state, command);
    }
    for node in VOTERS {
        let NewMember { address, software, max_version, .. } = member(node);
        let start = ProcessStart { incarnation: Incarnation(node.0), address, software, max_version, at };
        apply(&mut state, Command::Incarnate { node, expected: Incarnation(0), start });
    }
    state
}

fn liveness(silent: &[NodeId]) -> Liveness {
    let status = |node: NodeId| {
        let state = if silent.contains(&node) { PeerState::Silent } else { PeerState::Alive };
        (node, MemberStatus { state, incarnation: Incarnation(node.0), applied: 100 })
    };
    Liveness { nodes: VOTERS.map(status).into() }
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
    plan(&state, &[]).orphans.into_iter().for_each(|assign| apply(&mut state, Command::Assign(assign)));
    plan(&state, &[]).standbys.into_iter().for_each(|set| apply(&mut state, Command::SetStandby(set)));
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
    let (segments, incarnation) = (vec![(Segment(0), Epoch(0))], Incarnation(A.0));
    let (standby, cause, at, takeover) = (None, Cause::Created, Millis(2), None);
    apply(&mut state, Command::Assign(Assign { segments, to: A, incarnation, standby, cause, at, takeover }));
    assert!(of(&state, &[A]).is_empty());
    apply(&mut state, Command::SetDraining { node: B, draining: Draining::UntilStart });
    assert_eq!(of(&state, &[]), [A]);
}
