//! How the other nodes are: gathered when somebody asks for `status`, `members`, `segments` or `sas`, never stored.
//!
//! Every member is asked at the same time; one that does not answer in time is left out, and whoever reads the result
//! says so. Nothing here is decided upon: what a node may do, log and leases say.

use std::collections::BTreeMap;
use std::time::Duration;

use ipsec::types::{ChildSpi, Segment};
use raft::state::NodeId;
use raft::{Cluster, Role};
use tokio::task::JoinSet;

use crate::cluster::replication::ReplicaFigures;
use crate::cluster::rpc::{Asks, Topic};
use crate::config::active::host::Host;

/// How long `status` waits for the others: longer than any healthy node takes, shorter than a person minds.
pub const WITHIN: Duration = Duration::from_millis(500);

#[derive(Clone, PartialEq, prost::Message)]
pub struct Wanted {
    /// To be answered once so much of the log is applied; until then it waits.
    #[prost(uint64, tag = "1")]
    pub applied: u64,
    #[prost(bool, tag = "2")]
    pub digest: bool,
    /// What was counted for the children that are served there.
    #[prost(bool, tag = "3")]
    pub children: bool,
    /// The addresses and settings of the node's machine.
    #[prost(bool, tag = "20")]
    pub host: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Figures {
    #[prost(uint32, tag = "1")]
    pub role: u32,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, optional, tag = "3")]
    pub committed: Option<u64>,
    #[prost(uint64, tag = "4")]
    pub applied: u64,
    /// Of the state as of `applied`; empty when it was not asked for.
    #[prost(bytes = "vec", tag = "5")]
    pub digest: Vec<u8>,
    /// One bit a segment: its actor runs there.
    #[prost(bytes = "vec", tag = "6")]
    pub served: Vec<u8>,
    /// One bit a segment: it is about to go to another node.
    #[prost(bytes = "vec", tag = "7")]
    pub leaving: Vec<u8>,
    #[prost(message, repeated, tag = "8")]
    pub children: Vec<ChildFigures>,
    /// Its release rejects RADIUS restrictions and reads `ignore_attributes`.
    #[prost(bool, tag = "40")]
    pub checks_restrictions: bool,
    /// Its neighbours have been told that the service addresses are there.
    #[prost(bool, tag = "9")]
    pub holds_addresses: bool,
    /// It has no answers from a majority to its probes.
    #[prost(bool, tag = "10")]
    pub deaf: bool,
    /// The configuration revision in force there. Older releases do not send it.
    #[prost(uint64, optional, tag = "20")]
    pub enforced_revision: Option<u64>,
    /// Why it does not enforce all of the newest revision.
    #[prost(string, optional, tag = "21")]
    pub config_problem: Option<String>,
    /// A `Host` as JSON; empty when it was not asked for.
    #[prost(bytes = "vec", tag = "22")]
    pub host: Vec<u8>,
    #[prost(message, optional, tag = "23")]
    pub replica: Option<ReplicaFigures>,
}

/// What was counted for one child.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChildFigures {
    #[prost(fixed32, tag = "1")]
    pub spi_in: u32,
    #[prost(uint64, tag = "2")]
    pub packets_in: u64,
    #[prost(uint64, tag = "3")]
    pub octets_in: u64,
    #[prost(uint64, tag = "4")]
    pub packets_out: u64,
    #[prost(uint64, tag = "5")]
    pub octets_out: u64,
    #[prost(uint64, tag = "6")]
    pub next_number: u64,
}

impl Figures {
    pub fn role(&self) -> Option<Role> {
        ROLES.into_iter().find(|&role| number(role) == self.role)
    }

    pub fn host(&self) -> Option<Host> {
        serde_json::from_slice(&self.host).ok()
    }

    pub fn serves(&self, segment: Segment) -> bool {
        bit(&self.served, segment)
    }

    pub fn is_leaving(&self, segment: Segment) -> bool {
        bit(&self.leaving, segment)
    }

    pub fn child(&self, spi_in: ChildSpi) -> Option<&ChildFigures> {
        self.children.iter().find(|child| child.spi_in == spi_in.0)
    }
}

const ROLES: [Role; 5] = [Role::Learner, Role::Follower, Role::Candidate, Role::Leader, Role::Shutdown];

pub fn number(role: Role) -> u32 {
    match role {
        Role::Learner => 1,
        Role::Follower => 2,
        Role::Candidate => 3,
        Role::Leader => 4,
        Role::Shutdown => 5,
    }
}

pub fn bits(holds: impl Fn(Segment) -> bool) -> Vec<u8> {
    let mut bits = vec![0; Segment::COUNT / 8];
    for segment in Segment::all().filter(|&segment| holds(segment)) {
        bits[usize::from(segment.0 / 8)] |= 1 << (segment.0 % 8);
    }
    bits
}

fn bit(bits: &[u8], segment: Segment) -> bool {
    bits.get(usize::from(segment.0 / 8)).is_some_and(|octet| octet & (1 << (segment.0 % 8)) != 0)
}

/// Of all members that answer within `within`, this node among them.
pub async fn gather(
    cluster: &Cluster,
    asks: &Asks,
    wanted: &Wanted,
    within: Duration,
) -> BTreeMap<NodeId, Figures> {
    let state = cluster.state();
    gather_from(state.members().iter().map(|member| member.id), asks, wanted, within).await
}

/// The same of some of them.
pub async fn gather_from(
    nodes: impl Iterator<Item = NodeId>,
    asks: &Asks,
    wanted: &Wanted,
    within: Duration,
) -> BTreeMap<NodeId, Figures> {
    let mut asked = JoinSet::new();
    for node in nodes {
        let (asks, wanted) = (asks.clone(), wanted.clone());
        asked.spawn(async move {
            let figures = asks.ask::<Figures>(node, Topic::Figures, &wanted, within).await;
            figures.ok().map(|figures| (node, figures))
        });
    }
    let mut all = BTreeMap::new();
    while let Some(answered) = asked.join_next().await {
        all.extend(answered.ok().flatten());
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;
    use prost::Message as _;

    impl Figures {
        pub(crate) fn with_role(role: Role) -> Figures {
            Figures { role: number(role), ..Figures::default() }
        }
    }

    #[test]
    fn segments_and_roles_survive_the_way() {
        let figures = Figures {
            served: bits(|segment| segment.0 % 3 == 0),
            leaving: bits(|segment| segment.0 == 255),
            role: number(Role::Leader),
            ..Figures::default()
        };
        assert!(Segment::all().all(|segment| figures.serves(segment) == (segment.0 % 3 == 0)));
        assert!(Segment::all().all(|segment| figures.is_leaving(segment) == (segment.0 == 255)));
        assert_eq!(figures.role(), Some(Role::Leader));
        let nothing = Figures::default();
        assert_eq!((nothing.role(), nothing.serves(Segment(0))), (None, false), "of a node that says little");
    }

    #[test]
    fn golden_figures() {
        let wanted = Wanted { applied: 300, digest: true, children: true, ..Wanted::default() };
        let old = golden::same("asks/figures-wanted.v1.bin", &wanted.encode_to_vec());
        assert_eq!(Wanted::decode(&old[..]), Ok(wanted));
        let child = ChildFigures {
            spi_in: 0x0700_0001,
            packets_in: 1,
            octets_in: 2,
            packets_out: 3,
            octets_out: 4,
            next_number: 5,
        };
        let figures = Figures {
            role: number(Role::Leader),
            term: 7,
            committed: Some(301),
            applied: 300,
            digest: vec![9; 32],
            served: bits(|segment| segment.0 % 2 == 0),
            leaving: bits(|segment| segment.0 == 255),
            children: vec![child],
            checks_restrictions: false,
            holds_addresses: true,
            deaf: true,
            ..Figures::default()
        };
        let old = golden::same("asks/figures.v1.bin", &figures.encode_to_vec());
        assert_eq!(Figures::decode(&old[..]), Ok(figures));
    }
}
