//! Combines the replicated state with each node's statistics, for `status`, `members`, `segments` and the health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ipsec::types::Segment;
use node_api as api;
use node_control::radius_restrictions::Support;
use raft::state::{Draining, Grant, Member, NodeId, State, addresses};
use raft::store::Peer;
use raft::{Cluster, RaftStatus};
use tokio::time::Instant;

use crate::cluster::replication::{Lag, ReplicationMonitor};
use crate::cluster::rpc::Rpc;
use crate::cluster::stats;
use crate::cluster::stats::{LeaseStats, NodeStats, StatsRequest};
use crate::cluster::stranded;
use crate::failover::load::ClusterLoad;
use crate::failover::witness;

const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The round trips that a takeover adds to the lease: a commit, the fence grants and the assignment.
const TAKEOVER_ROUND_TRIPS: u64 = 3;

/// A snapshot of all inputs to one status document.
#[derive(Debug)]
pub struct Overview {
    pub state: Arc<State>,
    pub raft: RaftStatus,
    /// Statistics of the nodes that responded, including this one.
    pub stats: BTreeMap<NodeId, NodeStats>,
    /// The nodes that responded but do not count as replicas.
    pub lagging: BTreeMap<NodeId, Lag>,
    /// Whether an entry was committed recently.
    pub is_committing: bool,
    /// Whether this node's actors are running.
    pub started: bool,
    /// This node's name and address, which the state lacks while the node joins.
    me: Peer,
}

impl Overview {
    /// Queries all members for their statistics.
    pub async fn gather(
        cluster: &Cluster,
        rpc: &Rpc,
        replication: &ReplicationMonitor,
        wanted: &StatsRequest,
    ) -> Overview {
        let mut nodes: Vec<NodeId> = cluster.state().members().iter().map(|member| member.id).collect();
        if !nodes.contains(&cluster.node()) {
            nodes.push(cluster.node());
        }
        let stats = stats::gather_from(nodes.iter().copied(), rpc, wanted, stats::RPC_TIMEOUT).await;
        let raft = cluster.status();
        replication.follow_voters(&raft.voters);
        let (now, lag_max) = (Instant::now(), cluster.timing().lag_max());
        Overview {
            state: cluster.state(),
            raft,
            lagging: replication.observe(&nodes, &stats, now, lag_max),
            is_committing: replication.is_committing(now, lag_max),
            stats,
            started: cluster.is_started(),
            me: cluster.identity().me.clone(),
        }
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.raft.node || self.stats.contains_key(&node)
    }

    /// Returns whether `node` responds, runs its actors and keeps up with the log.
    pub fn replicates(&self, node: NodeId) -> bool {
        self.is_up(node) && !self.lagging.contains_key(&node)
    }

    /// A voter counts as up if it responds, and as spare only if it also replicates and is near enough to back a lease.
    pub fn quorum(&self) -> api::Quorum {
        let quorum = weakest(&self.raft.voter_sets, |set| {
            let up = || set.iter().filter(|voter| self.is_up(**voter));
            let lagging = up().filter(|voter| !self.replicates(**voter)).count();
            api::Quorum::of(set.len() as u32, up().count() as u32)
                .with_lagging(lagging as u32)
                .with_gateways(self.gateways(up()))
        });
        let connected = weakest(&self.raft.voter_sets, |set| {
            api::Quorum::of(set.len() as u32, self.connected(set.iter().copied()))
        });
        let spare = quorum.spare.min(connected.spare).min(self.spare_within_reach().unwrap_or(u32::MAX));
        api::Quorum { spare, ..quorum }
    }

    /// Returns how many of `voters` replicate and all reach each other.
    pub fn connected(&self, voters: impl Iterator<Item = NodeId>) -> u32 {
        let replicating = voters.filter(|voter| self.replicates(*voter)).collect();
        count_connected(replicating, &self.broken_links().collect::<Vec<_>>())
    }

    /// Returns the pairs of replicating members whose link carries no log or backs no lease.
    pub fn broken_links(&self) -> impl Iterator<Item = [NodeId; 2]> {
        let links =
            self.stats.iter().flat_map(|(node, stats)| stats.failed_links().map(|peer| [*node, peer]));
        links.filter(|ends| ends.iter().all(|end| self.replicates(*end)))
    }

    /// Returns how many voters may fail before a gateway that has a lease is too far from the rest to keep it. Returns `None`
    /// unless a voter is out of such a gateway's reach.
    pub fn spare_within_reach(&self) -> Option<u32> {
        let near = self.voters_within_reach(None)?;
        Some(api::Quorum::of(self.raft.voters.len() as u32, near).spare)
    }

    /// Returns the fewest replicating voters, other than `stopped`, that can back the lease of one of the other gateways.
    /// Returns `None` unless a voter is out of the reach of a gateway that has a lease.
    pub fn voters_within_reach(&self, stopped: Option<NodeId>) -> Option<u32> {
        let members = self.state.members();
        let replicating = || self.raft.voters.iter().copied().filter(|voter| self.replicates(*voter));
        let count_for = |gateway: &Member| {
            let lease = self.lease(gateway.id)?;
            let is_near = |voter: &NodeId| {
                let allowance_ms = witness::allowance_of(members, *voter, lease.lease_ms);
                lease.round_trips_ms.get(&voter.0).is_none_or(|ms| *ms < lease.reach_ms + allowance_ms)
            };
            let near = || replicating().filter(is_near);
            let has_lease = near().count() > self.raft.voters.len() / 2;
            let remaining = near().filter(|voter| Some(*voter) != stopped).count() as u32;
            (has_lease && near().count() < replicating().count()).then_some(remaining)
        };
        members.gateways().filter(|gateway| Some(gateway.id) != stopped).filter_map(count_for).min()
    }

    pub fn lease(&self, node: NodeId) -> Option<&LeaseStats> {
        self.stats.get(&node)?.lease.as_ref()
    }

    fn timing(&self, node: NodeId) -> Option<api::MemberTiming> {
        let lease = self.lease(node)?;
        let to_voters = self.raft.voters.iter().filter_map(|voter| lease.round_trips_ms.get(&voter.0));
        let longest_ms = to_voters.copied().max().unwrap_or(0);
        let named = lease.round_trips_ms.iter().filter_map(|(id, ms)| Some((self.name(NodeId(*id))?, *ms)));
        Some(api::MemberTiming {
            lease_ms: lease.lease_ms,
            grown_by: Some(lease.cause.clone()).filter(|cause| !cause.is_empty()),
            takeover_ms: lease.lease_ms + TAKEOVER_ROUND_TRIPS * longest_ms,
            pause_ms: lease.pause_ms,
            round_trips_ms: named.collect(),
        })
    }

    /// Returns the quorum of the replicating voters if `node` stops but remains a member.
    pub fn quorum_while_stopped(&self, node: NodeId) -> api::Quorum {
        let near = self.voters_within_reach(Some(node)).unwrap_or(u32::MAX);
        weakest(&self.raft.voter_sets, |set| {
            let up = || set.iter().filter(|voter| **voter != node && self.replicates(**voter));
            api::Quorum::of(set.len() as u32, near.min(self.connected(up().copied())))
                .with_gateways(self.gateways(up()))
        })
    }

    /// Like `gather`, once each voter besides `except` has flushed the applied entries or counts as lagging, or at `deadline`.
    /// On an idle log, a command's own write is the first to show a stalled disk.
    pub async fn after_flush(
        cluster: &Cluster,
        rpc: &Rpc,
        replication: &ReplicationMonitor,
        except: NodeId,
        deadline: Instant,
    ) -> Overview {
        let index = cluster.state().applied();
        loop {
            let overview = Overview::gather(cluster, rpc, replication, &StatsRequest::default()).await;
            if !overview.awaits_flush(index, except) || Instant::now() >= deadline {
                return overview;
            }
            tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
        }
    }

    /// Returns whether a voter besides `except` counts as a replica, but has not yet flushed the entry `index`.
    fn awaits_flush(&self, index: u64, except: NodeId) -> bool {
        let leader = self.raft.leader.and_then(|leader| self.stats.get(&leader)?.replica.as_ref());
        let is_behind =
            |voter: NodeId| leader.and_then(|it| it.matched.get(&voter.0)).is_some_and(|it| *it < index);
        self.raft.voters.iter().any(|&voter| voter != except && self.replicates(voter) && is_behind(voter))
    }

    /// Returns whether the voters that `counts` accepts are a majority of each set.
    pub fn has_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        self.raft.voter_sets.iter().all(|set| set.iter().filter(|it| counts(**it)).count() > set.len() / 2)
    }

    /// Returns the number of replicating gateways among `voters` that can carry traffic.
    pub fn gateways<'a>(&self, voters: impl Iterator<Item = &'a NodeId>) -> u32 {
        let can_serve = |node: NodeId| {
            !self.state.members().get(node).is_some_and(|member| member.witness || member.cut_off)
                && !self.stats.get(&node).is_some_and(|stats| stats.unfit || stats.is_too_distant())
        };
        voters.filter(|voter| self.replicates(**voter) && can_serve(**voter)).count() as u32
    }

    pub fn leader(&self) -> Option<String> {
        self.raft.leader.filter(|_| self.quorum().has_quorum).and_then(|leader| self.name(leader))
    }

    pub fn nodes(&self) -> Vec<api::NodeStatus> {
        self.state.members().iter().map(|member| self.node(member)).collect()
    }

    fn node(&self, member: &Member) -> api::NodeStatus {
        let owned: Vec<Segment> =
            self.state.segments().owned_by(member.id).map(|(segment, _)| segment).collect();
        let sas = self.state.sas().count(owned.iter().copied());
        let stats = self.stats.get(&member.id);
        api::NodeStatus {
            name: member.name.clone(),
            id: member.id.0,
            role: self.role(member.id),
            state: self.node_state(member, owned.len()),
            segments: owned.len() as u32,
            ike_sas: sas.ike,
            child_sas: sas.children,
            applied: stats.map(|stats| stats.applied),
            digest: stats.and_then(NodeStats::known_digest).map(hex::encode),
            witness: member.witness,
        }
    }

    pub fn members(&self) -> Vec<api::Member> {
        let member = |member: &Member| {
            let stats = self.stats.get(&member.id);
            let owned = self.state.segments().owned_by(member.id).count();
            let votes = self.raft.voters.contains(&member.id);
            api::Member {
                name: member.name.clone(),
                id: member.id.0,
                address: addresses::first(&member.address).to_owned(),
                paths: self.paths(member.id, &member.address),
                state: self.node_state(member, owned),
                vote: if votes { api::Vote::Voter } else { api::Vote::Learner },
                role: self.role(member.id),
                term: stats.map(|stats| stats.term),
                committed: stats.and_then(|stats| stats.committed),
                applied: stats.map(|stats| stats.applied),
                digest: stats.and_then(NodeStats::known_digest).map(hex::encode),
                version: (!member.software.is_empty()).then(|| member.software.clone()),
                speaks: member.max_version,
                replicating: stats.map(|_| self.replicates(member.id)),
                snapshot: self.snapshot(member.id),
                witness: member.witness,
                timing: self.timing(member.id),
            }
        };
        self.state.members().iter().map(member).chain(self.joining()).collect()
    }

    /// Returns this node's row until it has applied its own admission, whose log index is its id.
    fn joining(&self) -> Option<api::Member> {
        let node = self.raft.node;
        (self.state.applied() < node.0).then(|| api::Member {
            name: self.me.name.clone(),
            id: node.0,
            address: addresses::first(&self.me.address).to_owned(),
            paths: self.paths(node, &self.me.address),
            state: api::NodeState::Joining,
            vote: api::Vote::Learner,
            role: self.role(node),
            term: Some(self.raft.term),
            committed: self.raft.committed,
            applied: Some(self.state.applied()),
            digest: None,
            version: Some(env!("CARGO_PKG_VERSION").to_owned()),
            speaks: raft::state::supported_version(),
            replicating: Some(false),
            snapshot: self.snapshot(node),
            witness: false,
            timing: None,
        })
    }

    /// Returns each address in `list`, with the members that miss responses from `node` there.
    pub fn paths(&self, node: NodeId, list: &str) -> Vec<api::MemberPath> {
        let path = |address: String| {
            // A path keeps its last state while the whole node is silent.
            let reports = self
                .stats
                .iter()
                .filter(|(_, stats)| self.is_up(node) && stats.failed_paths.contains(&address));
            let down_for = reports.filter_map(|(reporter, _)| self.name(*reporter)).collect();
            api::MemberPath { address, down_for }
        };
        addresses::parse(list).iter().map(ToString::to_string).map(path).collect()
    }

    fn snapshot(&self, node: NodeId) -> Option<api::SnapshotProgress> {
        match self.lagging.get(&node)? {
            Lag::Snapshot(snapshot) => Some(*snapshot),
            Lag::Behind(_) | Lag::Unverified | Lag::Starting | Lag::Unreachable | Lag::Faulty => None,
        }
    }

    fn node_state(&self, member: &Member, owned: usize) -> api::NodeState {
        if !self.is_up(member.id) {
            return api::NodeState::Down;
        }
        match member.draining {
            Draining::No if member.incarnation.0 == 0 => api::NodeState::Joining,
            Draining::No => api::NodeState::Up,
            _ if owned > 0 || stranded::has_any(&self.state, member.id) => api::NodeState::Draining,
            _ => api::NodeState::Drained,
        }
    }

    fn role(&self, node: NodeId) -> api::Role {
        let term = self.stats.values().map(|stats| stats.term).max();
        match self.stats.get(&node).and_then(NodeStats::role) {
            // A node with a stalled disk does not learn that it has been replaced.
            Some(raft::Role::Leader) if Some(self.stats[&node].term) < term => api::Role::Unknown,
            Some(raft::Role::Leader) => api::Role::Leader,
            Some(raft::Role::Follower) => api::Role::Follower,
            Some(raft::Role::Candidate) => api::Role::Candidate,
            Some(raft::Role::Learner) => api::Role::Learner,
            Some(raft::Role::Shutdown) | None => api::Role::Unknown,
        }
    }

    pub fn segments(&self, load: &ClusterLoad) -> Vec<api::SegmentRow> {
        let row = |segment: Segment| {
            let grant = self.state.segment(segment);
            let rate = grant.owner.and_then(|owner| load.report(owner.node)).map(|_| load.rate(segment));
            api::SegmentRow {
                segment: segment.0,
                owner: self.owner(&grant),
                standby: grant.standby.and_then(|standby| self.name(standby)),
                epoch: grant.epoch.0,
                state: self.segment_state(&grant, segment),
                ike_sas: self.state.sas().count([segment]).ike,
                bytes_per_s: rate.map(|rate| rate.octets),
                packets_per_s: rate.map(|rate| rate.packets),
            }
        };
        Segment::all().map(row).collect()
    }

    fn segment_state(&self, grant: &Grant, segment: Segment) -> api::SegmentState {
        let owner = grant.owner.filter(|_| grant.state.is_served()).map(|owner| owner.node);
        let Some(owner) = owner else { return api::SegmentState::Unowned };
        match self.stats.get(&owner) {
            // An unresponsive node may still be serving: the log lists it as the owner.
            None => api::SegmentState::Owned,
            Some(stats) if stats.is_leaving(segment) => api::SegmentState::Moving,
            Some(stats) if !stats.serves(segment) => api::SegmentState::Starting,
            Some(_) => api::SegmentState::Owned,
        }
    }

    pub fn name(&self, node: NodeId) -> Option<String> {
        self.state.members().get(node).map(|member| member.name.clone())
    }

    fn owner(&self, grant: &Grant) -> Option<String> {
        grant.owner.and_then(|owner| self.name(owner.node))
    }
}

impl Overview {
    /// Returns the other gateways that may not enforce RADIUS restrictions.
    pub fn restriction_support(&self) -> Support {
        let mut support = Support::default();
        for member in self.state.members().gateways().filter(|member| member.id != self.raft.node) {
            match self.stats.get(&member.id) {
                Some(stats) if stats.checks_restrictions => {}
                Some(_) => support.outdated.push(member.name.clone()),
                None => support.silent.push(member.name.clone()),
            }
        }
        support
    }
}

/// Returns the number of `nodes` that remain if those with the most `broken` links are left out, until no such link remains.
fn count_connected(mut nodes: BTreeSet<NodeId>, broken: &[[NodeId; 2]]) -> u32 {
    loop {
        let remaining = broken.iter().filter(|ends| ends.iter().all(|end| nodes.contains(end)));
        let ends: Vec<NodeId> = remaining.flatten().copied().collect();
        match ends.iter().max_by_key(|node| ends.iter().filter(|end| end == node).count()) {
            Some(worst) => nodes.remove(worst),
            None => return nodes.len() as u32,
        };
    }
}

/// Returns the quorum of the set that tolerates the fewest failures. A joint configuration needs a majority of both.
fn weakest(sets: &[BTreeSet<NodeId>], quorum_of: impl Fn(&BTreeSet<NodeId>) -> api::Quorum) -> api::Quorum {
    // On a tie, the new voters are reported.
    sets.iter()
        .rev()
        .map(quorum_of)
        .min_by_key(|quorum| (quorum.has_quorum, quorum.spare))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_broken_link_leaves_out_one_of_its_ends() {
        for (nodes, broken, expected) in [
            (&[1, 2, 3][..], &[][..], 3),
            (&[1, 2, 3], &[[2, 3], [3, 2]], 2),
            (&[1, 2], &[[2, 3]], 2),
            (&[2, 3], &[[2, 3]], 1),
            (&[1, 2, 3, 4, 5], &[[2, 1], [3, 1], [4, 1]], 4),
        ] {
            let broken: Vec<_> = broken.iter().map(|ends: &[u64; 2]| ends.map(NodeId)).collect();
            assert_eq!(
                count_connected(nodes.iter().copied().map(NodeId).collect(), &broken),
                expected,
                "{broken:?}"
            );
        }
    }

    #[test]
    fn joint_configuration_needs_a_majority_of_each_set() {
        let sets = [[1, 2, 3, 4].map(NodeId).into(), [1, 4].map(NodeId).into()];
        let without_fourth =
            |set: &BTreeSet<NodeId>| api::Quorum::of(set.len() as u32, set.range(..NodeId(4)).count() as u32);
        assert!(weakest(&sets[..1], without_fourth).has_quorum);
        assert_eq!(weakest(&sets, without_fourth), api::Quorum::of(2, 1));
    }
}
