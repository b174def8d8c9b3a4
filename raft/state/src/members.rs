//! Cluster members and the running process of each.
//!
//! A node id is the log index of the join and is never reused: a node that lost its disk rejoins with a new id. An
//! incarnation is a random number that identifies one process start. Grants name both, so neither a superseded process
//! nor one that is replaying its log can act on another process's grant.
//!
//! Invariants: ids and names are unique; no id exceeds the applied index; no two members share an incarnation or a key;
//! at least one gateway is a voter. A gateway is a member that is not a witness.
//!
//! openraft's membership entries define the actual voters. This table holds the desired voters, and the Raft leader
//! changes the membership to match.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use ipsec::types::{Incarnation, Millis};

use super::ca::KeyHash;
use super::limits::{ADDRESS_LEN_MAX, MEMBERS_MAX};
use super::outcome::Refusal;
use super::version::check_name;

/// The permanent id of a node: the log index of its join.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct NodeId(pub u64);

/// The log id of a membership entry, ordered as in Raft: an entry that only a deposed leader holds is older than those
/// of later leaders, regardless of its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct VotersAt {
    pub term: u64,
    /// The leader that wrote the entry.
    pub node: u64,
    pub index: u64,
}

/// The voting role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Suffrage {
    Voter = 1,
    /// Receives the log but does not vote.
    Learner = 2,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    pub name: String,
    /// Where other nodes reach the member, in the form of `addresses`.
    pub address: String,
    /// With `steering = "own"`, the addresses at which peers reach the member. No other member has one of them.
    pub public: Vec<IpAddr>,
    /// The software version, for display.
    pub software: String,
    /// The highest cluster version that the member's binary supports.
    pub max_version: u32,
    /// The hash of the key in the member's certificate.
    pub key: KeyHash,
    /// The desired role. A joining node votes only after it has caught up, and a leaving node stops voting before it is
    /// gone.
    pub suffrage: Suffrage,
    /// The member that this one replaced, whose vote is transferred in a single membership change.
    pub replaces: Option<NodeId>,
    /// The incarnation of the running process; zero until the first start is committed.
    pub incarnation: Incarnation,
    /// UTC.
    pub joined_at: Millis,
    /// UTC; zero before the first start.
    pub started_at: Millis,
    pub draining: Draining,
    /// The number of times that the node was unfenced. A fence grant is valid for one generation only.
    pub fence_generation: u64,
    /// The log index at which a segment that this node served was last reassigned, or zero. The node must not be
    /// acknowledged until it has applied this index, because it may still write for that segment. From cluster version 5
    /// on, only takeovers count.
    pub deposed_at: u64,
    /// An outside or inside device has lost its carrier, so other nodes should take over the member's segments.
    pub cut_off: bool,
    /// The member is never an owner or a standby. This is fixed when it joins.
    pub witness: bool,
}

/// The drain mode of a node. A draining node keeps serving the segments that no other node can take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(u8)]
pub enum Draining {
    /// The node owns its share of segments.
    #[default]
    No = 0,
    /// Draining for shutdown, until the next process start.
    UntilStart = 1,
    /// Drained by an administrator, until undrained.
    UntilUndrain = 2,
}

/// A command that revokes all fence grants against the process on `node`, which has become responsive again.
/// Uncommitted takeovers based on those grants are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unfence {
    pub node: NodeId,
    /// The generation that the proposer saw. The command increments it.
    pub fence_generation: u64,
}

/// The attributes that a node reports when it joins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewMember {
    pub name: String,
    pub address: String,
    pub software: String,
    pub max_version: u32,
}

#[derive(Clone, Debug, Default)]
pub struct Members {
    table: OrdMap<NodeId, Arc<Member>>,
}

impl Members {
    pub fn get(&self, id: NodeId) -> Option<&Member> {
        self.table.get(&id).map(Arc::as_ref)
    }

    pub fn by_name(&self, name: &str) -> Option<&Member> {
        self.iter().find(|member| member.name == name)
    }

    /// Returns the member that peers reach at `ip`, with `steering = "own"`.
    pub fn by_public(&self, ip: IpAddr) -> Option<&Member> {
        self.iter().find(|member| member.public.contains(&ip))
    }

    /// Returns whether `node` has started with `steering = "own"`.
    pub fn has_own_addresses(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|member| !member.public.is_empty())
    }

    /// Returns the members in id order.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.table.values().map(Arc::as_ref)
    }

    /// Returns the members that are not witnesses, in id order.
    pub fn gateways(&self) -> impl Iterator<Item = &Member> {
        self.iter().filter(|member| !member.witness)
    }

    /// Returns false for a gateway and for a node that is not a member.
    pub fn is_witness(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(|member| member.witness)
    }

    /// Returns whether `node` is the only gateway among the desired voters.
    pub fn is_last_gateway(&self, node: NodeId) -> bool {
        self.voting_gateways().eq([node])
    }

    fn voting_gateways(&self) -> impl Iterator<Item = NodeId> {
        self.gateways().filter(|member| member.suffrage == Suffrage::Voter).map(|member| member.id)
    }

    /// Returns the highest cluster version that all members support, or `None` if there are no members.
    pub fn max_common_version(&self) -> Option<u32> {
        self.iter().map(|member| member.max_version).min()
    }

    pub fn len(&self) -> usize {
        self.table.len()
    }

    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Returns whether the log records `incarnation` as the running process of `node`.
    pub fn is_running(&self, node: NodeId, incarnation: Incarnation) -> bool {
        incarnation != Incarnation(0)
            && self.get(node).is_some_and(|member| member.incarnation == incarnation)
    }

    /// Returns the member that already joined with this name and key, so that an interrupted join can resume.
    pub fn by_name_and_key(&self, name: &str, key: KeyHash) -> Option<&Member> {
        self.by_name(name).filter(|member| member.key == key)
    }

    pub(super) fn add(
        &mut self,
        id: NodeId,
        new: &NewMember,
        key: KeyHash,
        suffrage: Suffrage,
        at: Millis,
        version: u32,
    ) -> Result<(), Refusal> {
        check_name(&new.name)?;
        check_texts(&new.address, &new.software)?;
        if self.by_name(&new.name).is_some() {
            return Err(Refusal::NameTaken);
        }
        if self.iter().any(|member| member.key == key) {
            return Err(Refusal::KeyTaken);
        }
        if self.table.len() >= MEMBERS_MAX {
            return Err(Refusal::TooManyMembers);
        }
        if new.max_version < version {
            return Err(Refusal::SoftwareTooOld { needs: version });
        }
        // Ids are log indices, and each index is applied once.
        assert!(self.table.keys().all(|&known| known < id), "a node id is assigned once");
        let member = Member {
            id,
            name: new.name.clone(),
            address: new.address.clone(),
            public: Vec::new(),
            software: new.software.clone(),
            max_version: new.max_version,
            key,
            suffrage,
            replaces: None,
            incarnation: Incarnation(0),
            joined_at: at,
            started_at: Millis(0),
            draining: Draining::No,
            fence_generation: 0,
            deposed_at: 0,
            cut_off: false,
            witness: false,
        };
        self.table.insert(id, Arc::new(member));
        Ok(())
    }

    /// Makes a member that was just added a witness. Fails if it has replaced the last gateway.
    pub(super) fn mark_witness(&mut self, node: NodeId) -> Result<(), Refusal> {
        if self.is_last_gateway(node) {
            return Err(Refusal::LastGateway);
        }
        Arc::make_mut(self.table.get_mut(&node).ok_or(Refusal::UnknownNode)?).witness = true;
        Ok(())
    }

    /// Records a process start of `node`. Idempotent; returns whether the state changed.
    pub(super) fn incarnate(
        &mut self,
        node: NodeId,
        expected: Incarnation,
        start: &ProcessStart,
        cluster_version: u32,
    ) -> Result<bool, Refusal> {
        check_texts(&start.address, &start.software)?;
        if start.max_version < cluster_version {
            return Err(Refusal::SoftwareTooOld { needs: cluster_version });
        }
        if start.public.iter().filter_map(|ip| self.by_public(*ip)).any(|member| member.id != node) {
            return Err(Refusal::BadAddress);
        }
        let taken = self.iter().any(|member| member.id != node && member.incarnation == start.incarnation);
        if taken || start.incarnation == Incarnation(0) {
            return Err(Refusal::BadIncarnation);
        }
        let member = self.table.get_mut(&node).ok_or(Refusal::UnknownNode)?;
        if member.incarnation == start.incarnation {
            return Ok(false);
        }
        if member.incarnation != expected {
            return Err(Refusal::IncarnationChanged { current: member.incarnation });
        }
        let member = Arc::make_mut(member);
        member.incarnation = start.incarnation;
        member.address.clone_from(&start.address);
        member.public.clone_from(&start.public);
        member.software.clone_from(&start.software);
        member.max_version = start.max_version;
        member.started_at = start.at;
        member.cut_off = false;
        if member.draining == Draining::UntilStart {
            member.draining = Draining::No;
        }
        Ok(true)
    }

    /// Returns whether the state changed. A shutdown drain does not override an administrator's drain.
    pub(super) fn set_draining(&mut self, node: NodeId, draining: Draining) -> Result<bool, Refusal> {
        let member = self.table.get_mut(&node).ok_or(Refusal::UnknownNode)?;
        let unchanged = member.draining == draining
            || (member.draining, draining) == (Draining::UntilUndrain, Draining::UntilStart);
        if !unchanged {
            Arc::make_mut(member).draining = draining;
        }
        Ok(!unchanged)
    }

    /// Records a carrier report, which must come from the running process of `node`. Returns whether the state changed.
    pub(super) fn set_cut_off(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        cut_off: bool,
    ) -> Result<bool, Refusal> {
        if !self.is_running(node, incarnation) {
            return Err(Refusal::NotRunning);
        }
        let member = self.table.get_mut(&node).ok_or(Refusal::UnknownNode)?;
        let changed = member.cut_off != cut_off;
        if changed {
            Arc::make_mut(member).cut_off = cut_off;
        }
        Ok(changed)
    }

    pub(super) fn unfence(&mut self, unfence: &Unfence) -> Result<(), Refusal> {
        let member = self.table.get_mut(&unfence.node).ok_or(Refusal::UnknownNode)?;
        if member.fence_generation != unfence.fence_generation {
            return Err(Refusal::FenceGenerationChanged { current: member.fence_generation });
        }
        Arc::make_mut(member).fence_generation += 1;
        Ok(())
    }

    /// Exchanges the key of `node` with `key`.
    pub(super) fn swap_key(&mut self, node: NodeId, key: &mut KeyHash) {
        if let Some(member) = self.table.get_mut(&node) {
            std::mem::swap(&mut Arc::make_mut(member).key, key);
        }
    }

    /// Records that a segment served by `node` was reassigned at `index`.
    pub(super) fn mark_deposed(&mut self, node: NodeId, index: u64) {
        if let Some(member) = self.table.get_mut(&node) {
            Arc::make_mut(member).deposed_at = index;
        }
    }

    pub(super) fn remove(&mut self, node: NodeId) -> Result<(), Refusal> {
        if self.get(node).is_none() {
            return Err(Refusal::UnknownNode);
        }
        if self.table.len() == 1 {
            return Err(Refusal::LastMember);
        }
        self.check_not_last_voter(node)?;
        self.table.remove(&node);
        Ok(())
    }

    /// Replaces `old` with `new` in one step, so that even the last voter can be replaced.
    pub(super) fn replace(
        &mut self,
        old: NodeId,
        id: NodeId,
        new: &NewMember,
        key: KeyHash,
        suffrage: Suffrage,
        at: Millis,
        version: u32,
    ) -> Result<(), Refusal> {
        match self.by_name(&new.name) {
            Some(member) if member.id == old => {}
            Some(_) => return Err(Refusal::NameTaken),
            None => return Err(Refusal::UnknownNode),
        }
        if suffrage == Suffrage::Learner {
            self.check_not_last_voter(old)?;
        }
        self.table.remove(&old);
        self.add(id, new, key, suffrage, at, version)?;
        let member = self.table.get_mut(&id).expect("the member was just added");
        Arc::make_mut(member).replaces = Some(old);
        Ok(())
    }

    /// Returns whether the state changed.
    pub(super) fn set_suffrage(&mut self, node: NodeId, suffrage: Suffrage) -> Result<bool, Refusal> {
        let member = self.get(node).ok_or(Refusal::UnknownNode)?;
        if member.suffrage == suffrage {
            return Ok(false);
        }
        self.check_not_last_voter(node)?;
        let member = self.table.get_mut(&node).expect("the member was just found");
        Arc::make_mut(member).suffrage = suffrage;
        Ok(true)
    }

    fn check_not_last_voter(&self, node: NodeId) -> Result<(), Refusal> {
        let another = self.iter().any(|member| member.id != node && member.suffrage == Suffrage::Voter);
        let votes = self.get(node).is_some_and(|member| member.suffrage == Suffrage::Voter);
        if votes && !another {
            return Err(Refusal::LastVoter);
        }
        if self.is_last_gateway(node) { Err(Refusal::LastGateway) } else { Ok(()) }
    }

    /// Asserts that the fencing state of each member has only advanced since `before`. Otherwise a revoked fence grant
    /// could become valid again, or a deposed node could be acknowledged too early.
    pub(super) fn assert_follows(&self, before: &Members) {
        for (new, old) in self.iter().filter_map(|new| Some((new, before.get(new.id)?))) {
            assert!(new.fence_generation >= old.fence_generation, "a fence generation never decreases");
            assert!(new.deposed_at >= old.deposed_at, "the index of the last deposition never decreases");
        }
    }

    /// Restores a member from a snapshot.
    pub(super) fn restore(&mut self, member: Member) -> Result<(), &'static str> {
        if self.by_name(&member.name).is_some() {
            return Err("two members with the same name");
        }
        match self.table.insert(member.id, Arc::new(member)) {
            None => Ok(()),
            Some(_) => Err("two members with the same id"),
        }
    }

    pub(super) fn check(&self, applied: u64, version: u32) -> Result<(), &'static str> {
        let voters = self.iter().filter(|member| member.suffrage == Suffrage::Voter).count();
        ensure(voters > 0 || self.is_empty(), "members but no voter")?;
        ensure(self.voting_gateways().next().is_some() || self.is_empty(), "only witnesses vote")?;
        for member in self.iter() {
            ensure(member.id.0 <= applied, "a node id above the applied index")?;
            ensure(member.deposed_at <= applied, "a member deposed above the applied index")?;
            ensure(member.max_version >= version, "a member that does not support the cluster version")?;
            let conflicts = |other: &&Member| {
                other.id != member.id
                    && (other.name == member.name
                        || other.key == member.key
                        || (other.incarnation == member.incarnation && member.incarnation.0 != 0))
            };
            ensure(
                self.iter().find(conflicts).is_none(),
                "two members with the same name, key or incarnation",
            )?;
        }
        Ok(())
    }
}

/// The attributes that a process reports when it starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessStart {
    /// Newly generated at random; never zero.
    pub incarnation: Incarnation,
    pub address: String,
    /// See `Member::public`.
    pub public: Vec<IpAddr>,
    pub software: String,
    pub max_version: u32,
    /// UTC.
    pub at: Millis,
}

fn check_texts(address: &str, software: &str) -> Result<(), Refusal> {
    let is_valid = |text: &str| {
        !text.is_empty() && text.len() <= ADDRESS_LEN_MAX && text.bytes().all(|c| c.is_ascii_graphic())
    };
    if is_valid(address) && is_valid(software) { Ok(()) } else { Err(Refusal::BadAddress) }
}

/// Turns a broken invariant into an error that names it.
pub(super) fn ensure(holds: bool, broken: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(broken) }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeId({})", self.0)
    }
}
