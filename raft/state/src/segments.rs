//! The owner and epoch of each segment.
//!
//! ```text
//!                 Assign              Incarnate of the owner, or a later process of it
//!   Unassigned ───────────> Owned ─────────────────────────────────────────────> Orphaned
//!                            ^ ^                                                    │
//!                     Assign └─┘ └──────────────────── Assign ──────────────────────┘
//! ```
//!
//! A planned migration has no state of its own: source and target coordinate directly, and one `Assign` completes it.
//!
//! `Assign` always increments the epoch, even if the owner stays the same. A guard holds only while its segment is
//! served in exactly its epoch by exactly its incarnation (I6).
//!
//! Invariants: an epoch never decreases; an owner is a member and, while the segment is served, that member's running
//! process; a standby is a member and not the owner; neither is a witness; a segment has an owner if and only if its
//! epoch is not zero.

use std::collections::BTreeSet;

use imbl::OrdMap;
use ipsec::mutants::Mutant;
use ipsec::record::{self, Guard};
use ipsec::types::{Epoch, Incarnation, Millis, Segment};

use super::members::{Members, NodeId, VotersAt, ensure};
use super::outcome::Refusal;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum SegmentState {
    /// Never assigned.
    Unassigned = 1,
    Owned = 2,
    /// The owner's process is gone, and the segment is not served until the next assignment.
    Orphaned = 3,
}

/// The reason why a segment was assigned to its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Cause {
    /// First assignment.
    Created = 1,
    /// A new process of the same node.
    Restarted = 2,
    /// The segment's actor failed and is restarted.
    ActorFailed = 3,
    /// The owner stopped responding.
    NodeSilent = 4,
    /// A planned migration from a node that is draining or leaving.
    Drained = 5,
    /// To spread segments evenly.
    Rebalanced = 6,
    /// An administrator requested the move.
    Moved = 7,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner {
    pub node: NodeId,
    pub incarnation: Incarnation,
}

/// The grant of one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    pub state: SegmentState,
    pub owner: Option<Owner>,
    pub standby: Option<NodeId>,
    pub epoch: Epoch,
    /// The cause and time (UTC) of the start of this epoch.
    pub cause: Cause,
    pub since: Millis,
    /// The time for which the previous owner had been unresponsive when the leader decided on the takeover.
    pub silent_ms: u64,
}

/// A command that assigns segments to a node atomically: all or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assign {
    /// Sorted and unique, each with the epoch that the proposer saw.
    pub segments: Vec<(Segment, Epoch)>,
    pub to: NodeId,
    /// The process that will serve the segments.
    pub incarnation: Incarnation,
    pub standby: Option<NodeId>,
    pub cause: Cause,
    /// UTC.
    pub at: Millis,
    /// Set if the segments are taken from an owner that did not release them.
    pub takeover: Option<Takeover>,
}

/// The preconditions on which the leader decided to take over from an unresponsive owner. If any has changed, the owner
/// may be active again, and the assignment is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Takeover {
    /// The process that owned all of the segments.
    pub from: Owner,
    /// The owner's fence generation. An `Unfence` increments it if the owner recovered in time.
    pub fence_generation: u64,
    /// The voters that granted the fence and so no longer acknowledge the owner, sorted. Each is listed with its
    /// incarnation, because a restart loses the grant. Empty if the owner is presumed dead without fencing.
    pub granters: Vec<(NodeId, Incarnation)>,
    /// The membership in which the granters are a majority; under another one, the owner may hold a lease. `None`
    /// without granters.
    pub voters: Option<VotersAt>,
    /// The time for which the owner had been unresponsive, for display.
    pub silent_ms: u64,
}

impl Assign {
    /// Returns whether the fence grants were counted under a membership other than `voters`, the one in effect at this
    /// log position. The owner may then still hold a lease. `State` does not track voters, so the caller of `apply`
    /// must check this and refuse the command.
    pub fn has_stale_voters(&self, voters: Option<VotersAt>) -> bool {
        let counted = self.takeover.as_ref().and_then(|takeover| takeover.voters);
        counted.is_some() && counted != voters
    }
}

/// A command that sets the node that takes over segments if their owner fails. Owner and epoch are unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetStandby {
    /// Sorted and unique, each with the epoch that the proposer saw.
    pub segments: Vec<(Segment, Epoch)>,
    pub standby: Option<NodeId>,
}

#[derive(Clone, Debug, Default)]
pub struct Segments {
    /// The segments that were ever assigned.
    table: OrdMap<Segment, Grant>,
}

impl SegmentState {
    /// Returns whether the transition is allowed; see the diagram in the module documentation.
    pub fn may_become(self, next: SegmentState) -> bool {
        use SegmentState::{Orphaned, Owned, Unassigned};
        match (self, next) {
            (_, Unassigned) => false,
            (_, Owned) | (Owned, Orphaned) => true,
            (Unassigned | Orphaned, Orphaned) => false,
        }
    }

    /// Returns whether the owner may act on the segment.
    pub fn is_served(self) -> bool {
        self == SegmentState::Owned
    }
}

impl Grant {
    pub const NONE: Grant = Grant {
        state: SegmentState::Unassigned,
        owner: None,
        standby: None,
        epoch: Epoch(0),
        cause: Cause::Created,
        since: Millis(0),
        silent_ms: 0,
    };
}

impl Segments {
    pub fn get(&self, segment: Segment) -> Grant {
        self.table.get(&segment).copied().unwrap_or(Grant::NONE)
    }

    /// Returns all 256 segments in order.
    pub fn iter(&self) -> impl Iterator<Item = (Segment, Grant)> {
        Segment::all().map(|segment| (segment, self.get(segment)))
    }

    /// Returns the segments that were ever assigned, in order.
    pub(super) fn assigned(&self) -> impl Iterator<Item = (Segment, Grant)> {
        self.table.iter().map(|(&segment, &grant)| (segment, grant))
    }

    /// Returns the segments that `node` owns, in any state.
    pub fn owned_by(&self, node: NodeId) -> impl Iterator<Item = (Segment, Grant)> {
        self.assigned().filter(move |(_, grant)| grant.owner.is_some_and(|owner| owner.node == node))
    }

    /// Returns whether the guard's process may currently act on its segment.
    pub fn holds(&self, guard: &Guard) -> bool {
        let grant = self.get(guard.segment);
        grant.state.is_served()
            && grant.epoch == guard.epoch
            && grant.owner.is_some_and(|owner| owner.incarnation == guard.incarnation)
    }

    /// Checks the guard of a command. Runs before any other check.
    pub(super) fn check_guard(&self, guard: &Guard, members: &Members) -> Result<(), Refusal> {
        if !self.holds(guard) && !Mutant::OldEpoch.is_injected() {
            return Err(record::Refusal::Deposed.into());
        }
        let owner = self.get(guard.segment).owner.expect("a served segment has an owner");
        assert!(
            members.is_running(owner.node, owner.incarnation),
            "the owner of a served segment is running"
        );
        Ok(())
    }

    /// Returns the new epoch of each segment.
    pub(super) fn assign(
        &mut self,
        assign: &Assign,
        members: &Members,
    ) -> Result<Vec<(Segment, Epoch)>, Refusal> {
        let member = members.get(assign.to).ok_or(Refusal::UnknownNode)?;
        if !members.is_running(member.id, assign.incarnation) {
            return Err(Refusal::NotRunning);
        }
        if member.witness {
            return Err(Refusal::Witness);
        }
        check_standby(assign.standby, assign.to, members)?;
        self.check_expected(&assign.segments)?;
        if let Some(takeover) = &assign.takeover {
            self.check_takeover(takeover, &assign.segments, members)?;
        }
        let owner = Owner { node: assign.to, incarnation: assign.incarnation };
        assign
            .segments
            .iter()
            .map(|&(segment, _)| {
                let before = self.get(segment);
                let epoch = before.epoch.next().ok_or(Refusal::EpochsExhausted { segment })?;
                self.set(
                    segment,
                    Grant {
                        state: SegmentState::Owned,
                        owner: Some(owner),
                        standby: assign.standby,
                        epoch,
                        cause: assign.cause,
                        since: assign.at,
                        silent_ms: assign.takeover.as_ref().map_or(0, |takeover| takeover.silent_ms),
                    },
                )?;
                Ok((segment, epoch))
            })
            .collect()
    }

    /// Returns the nodes that lose segments that they currently serve through `assign`.
    pub(super) fn deposed_by(&self, assign: &Assign) -> BTreeSet<NodeId> {
        let to = Owner { node: assign.to, incarnation: assign.incarnation };
        let grants = assign.segments.iter().map(|&(segment, _)| self.get(segment));
        grants
            .filter(|grant| grant.state.is_served())
            .filter_map(|grant| grant.owner)
            .filter(|owner| *owner != to)
            .map(|owner| owner.node)
            .collect()
    }

    fn check_takeover(
        &self,
        takeover: &Takeover,
        segments: &[(Segment, Epoch)],
        members: &Members,
    ) -> Result<(), Refusal> {
        let Takeover { from, fence_generation, granters, .. } = takeover;
        let member = members.get(from.node).ok_or(Refusal::UnknownNode)?;
        if !members.is_running(from.node, from.incarnation) {
            return Err(Refusal::NotRunning);
        }
        if member.fence_generation != *fence_generation {
            return Err(Refusal::FenceGenerationChanged { current: member.fence_generation });
        }
        if !granters.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(Refusal::BadGranters);
        }
        // The owner's own grant does not count: fencing relies on the other voters withholding acknowledgements.
        let stale = granters
            .iter()
            .find(|(node, incarnation)| *node == from.node || !members.is_running(*node, *incarnation));
        if let Some(&(node, _)) = stale {
            return Err(Refusal::FenceGrantLost { node });
        }
        let foreign = segments.iter().find(|(segment, _)| self.get(*segment).owner != Some(*from));
        match foreign {
            Some(&(segment, _)) => Err(Refusal::WrongSegmentState { segment }),
            None => Ok(()),
        }
    }

    pub(super) fn set_standby(&mut self, set: &SetStandby, members: &Members) -> Result<(), Refusal> {
        self.check_expected(&set.segments)?;
        for &(segment, _) in &set.segments {
            let grant = self.get(segment);
            let owner = grant.owner.ok_or(Refusal::WrongSegmentState { segment })?;
            check_standby(set.standby, owner.node, members)?;
            self.table.insert(segment, Grant { standby: set.standby, ..grant });
        }
        Ok(())
    }

    /// Orphans the segments that an earlier process of `node` served, and returns them.
    pub(super) fn orphan(&mut self, node: NodeId, running: Incarnation) -> Result<Vec<Segment>, Refusal> {
        let owner = Owner { node, incarnation: running };
        if self.assigned().any(|(_, grant)| grant.owner == Some(owner)) {
            return Err(Refusal::BadIncarnation);
        }
        let left: Vec<(Segment, Grant)> =
            self.owned_by(node).filter(|(_, grant)| grant.state.is_served()).collect();
        for &(segment, grant) in &left {
            self.set(segment, Grant { state: SegmentState::Orphaned, ..grant })?;
        }
        Ok(left.into_iter().map(|(segment, _)| segment).collect())
    }

    /// Returns a table in which every assigned segment is an orphan of `node`, in its current epoch.
    pub(super) fn orphaned_to(&self, node: NodeId) -> Segments {
        let orphan = |(segment, grant): (Segment, Grant)| {
            let owner = grant.owner.map(|owner| Owner { node, ..owner });
            (segment, Grant { state: SegmentState::Orphaned, owner, standby: None, ..grant })
        };
        Segments { table: self.assigned().map(orphan).collect() }
    }

    /// Clears a leaving member as standby and returns the affected segments. Fails if it still owns a segment.
    pub(super) fn remove_node(&mut self, node: NodeId) -> Result<Vec<Segment>, Refusal> {
        if self.owned_by(node).next().is_some() {
            return Err(Refusal::OwnsSegments);
        }
        let as_standby: Vec<(Segment, Grant)> =
            self.assigned().filter(|(_, grant)| grant.standby == Some(node)).collect();
        for &(segment, grant) in &as_standby {
            self.table.insert(segment, Grant { standby: None, ..grant });
        }
        Ok(as_standby.into_iter().map(|(segment, _)| segment).collect())
    }

    fn check_expected(&self, segments: &[(Segment, Epoch)]) -> Result<(), Refusal> {
        if segments.is_empty() || !segments.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(Refusal::BadSegments);
        }
        segments.iter().try_for_each(|&(segment, expected)| {
            let current = self.get(segment).epoch;
            if current == expected { Ok(()) } else { Err(Refusal::EpochChanged { segment, current }) }
        })
    }

    fn set(&mut self, segment: Segment, grant: Grant) -> Result<(), Refusal> {
        let before = self.get(segment);
        if !before.state.may_become(grant.state) {
            return Err(Refusal::WrongSegmentState { segment });
        }
        assert!(grant.epoch >= before.epoch, "an epoch never decreases");
        assert!(grant.epoch > before.epoch || grant.owner == before.owner, "each epoch has one owner");
        self.table.insert(segment, grant);
        Ok(())
    }

    /// Restores a grant from a snapshot.
    pub(super) fn restore(&mut self, segment: Segment, grant: Grant) -> Result<(), &'static str> {
        ensure(self.table.insert(segment, grant).is_none(), "a duplicate segment")
    }

    pub(super) fn check(&self, members: &Members) -> Result<(), &'static str> {
        for (_, grant) in self.assigned() {
            let owner = grant.owner.ok_or("an assigned segment without an owner")?;
            ensure(grant.state != SegmentState::Unassigned, "an assigned segment in state unassigned")?;
            ensure(grant.epoch > Epoch(0) && grant.epoch <= Epoch::MAX, "an epoch out of range")?;
            ensure(members.get(owner.node).is_some(), "a segment owned by a non-member")?;
            ensure(!members.is_witness(owner.node), "a segment owned by a witness")?;
            let running = members.is_running(owner.node, owner.incarnation);
            ensure(
                running == grant.state.is_served(),
                "a segment state that contradicts its owner's incarnation",
            )?;
            if let Some(standby) = grant.standby {
                ensure(members.get(standby).is_some(), "a standby that is not a member")?;
                ensure(!members.is_witness(standby), "a witness as a standby")?;
                ensure(standby != owner.node, "an owner as its own standby")?;
            }
        }
        Ok(())
    }
}

fn check_standby(standby: Option<NodeId>, owner: NodeId, members: &Members) -> Result<(), Refusal> {
    match standby {
        Some(standby) if standby == owner => Err(Refusal::StandbyIsOwner),
        Some(standby) if members.get(standby).is_none() => Err(Refusal::UnknownNode),
        Some(standby) if members.is_witness(standby) => Err(Refusal::Witness),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_transitions_match_diagram() {
        use SegmentState::{Orphaned, Owned, Unassigned};
        let all = [Unassigned, Owned, Orphaned];
        let allowed = [(Unassigned, vec![Owned]), (Owned, vec![Owned, Orphaned]), (Orphaned, vec![Owned])];
        for (from, to) in allowed {
            for next in all {
                assert_eq!(from.may_become(next), to.contains(&next), "{from:?} -> {next:?}");
            }
        }
    }
}
