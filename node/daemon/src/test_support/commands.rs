//! The log commands with which tests build a cluster. `n` distinguishes the names, addresses and keys of members.

use ipsec::types::{Incarnation, Millis};
use raft::state::{
    AddMember, Ca, ClusterId, Command, CreateCluster, CreateToken, KeyHash, NewMember, NodeId, ProcessStart,
    Suffrage, TokenId, TokenProof, TokenUse,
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
    let start = ProcessStart { incarnation, address, software, max_version, at: AT };
    Command::Incarnate { node, expected, start }
}
