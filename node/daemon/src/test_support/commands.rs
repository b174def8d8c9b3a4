//! The log commands with which tests build a cluster. `n` distinguishes the names, addresses and keys of members.

use ipsec::types::{Incarnation, Millis, Segment};
use raft::state::{
    AddMember, Assign, Ca, Cause, ClusterId, Command, CreateCluster, CreateToken, Effect, KeyHash, NewMember,
    NodeId, ProcessStart, State, Suffrage, TokenId, TokenProof, TokenUse,
};

const TOKEN: TokenUse = TokenUse { id: TokenId(1), proof: TokenProof([1; 32]) };
const AT: Millis = Millis(0);

/// Creates a cluster whose only member is node 1.
pub fn create_cluster() -> Command {
    let AddMember { member: founder_member, key: founder_key, at, .. } = applicant(1);
    let (name, id, founder) = ("lab".into(), ClusterId([1; 16]), NodeId(1));
    let ca = Ca { certificate: vec![1], key: [1; 32].into() };
    Command::CreateCluster(CreateCluster { name, id, founder, founder_member, founder_key, ca, at })
}

/// Creates the token that admits every `applicant`.
pub fn create_token() -> Command {
    let (role, uses, expires_at) = (Suffrage::Voter, u32::MAX, Millis(u64::MAX));
    Command::CreateToken(CreateToken { id: TOKEN.id, proof: TOKEN.proof, role, uses, expires_at, at: AT })
}

pub fn applicant(n: u64) -> AddMember {
    let (name, address) = (format!("edge-{n}"), format!("192.0.2.{n}:7400"));
    let member =
        NewMember { name, address, software: "0.1.0".into(), max_version: raft::state::supported_version() };
    AddMember { member, key: KeyHash([n as u8; 32]), token: TOKEN, replaces: None, at: AT }
}

/// Replaces the incarnation `expected` of `node`.
pub fn incarnate(node: NodeId, expected: Incarnation, incarnation: Incarnation) -> Command {
    let NewMember { address, software, max_version, .. } = applicant(node.0).member;
    let start = ProcessStart { public: Vec::new(), incarnation, address, software, max_version, at: AT };
    Command::Incarnate { node, expected, start }
}

/// Assigns `segment` to the current incarnation of `to`, in its next epoch.
pub fn assign(state: &State, segment: Segment, to: NodeId, cause: Cause, at: Millis) -> Command {
    let segments = vec![(segment, state.segment(segment).epoch)];
    let incarnation = state.members().get(to).unwrap().incarnation;
    Command::Assign(Assign { segments, to, incarnation, standby: None, cause, at, takeover: None })
}

/// Applies `command` as the next log entry. The first command has index 2.
pub fn apply(state: &mut State, command: Command) -> Effect {
    state.apply(state.applied().max(1) + 1, &command).result.unwrap()
}
