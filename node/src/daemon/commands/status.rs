//! The cluster as `status`, `members`, `segments` and `sas` show it: what is replicated, with what each node says of
//! itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipsec::policy::Gateway;
use ipsec::record::{ChildPhase, ChildRecord, IkeRecord, Phase, Side};
use ipsec::types::{Millis, Segment};
use raft::state::{Draining, Grant, Member, NodeId, State};
use raft::store::Peer;
use raft::{Cluster, RaftStatus};
use tokio::time::Instant;

use crate::api;
use crate::cluster::replication::{Lag, ReplicationMonitor};
use crate::cluster::rpc::Asks;
use crate::cluster::stats;
use crate::cluster::stats::{Figures, Wanted};
use crate::config::active::CurrentGateway;
use crate::control::radius_restrictions::Support;
use crate::observe::ike_events::words;

/// Everything that one document is made of, as of one moment.
#[derive(Debug)]
pub struct Overview {
    pub state: Arc<State>,
    pub raft: RaftStatus,
    pub gateway: Arc<Gateway>,
    /// Of the nodes that have answered, this one among them.
    pub figures: BTreeMap<NodeId, Figures>,
    /// The nodes that have answered but do not count as replicas.
    pub lagging: BTreeMap<NodeId, Lag>,
    /// Whether this node's actors run.
    pub started: bool,
    /// This node's name and address, which the state lacks while the node joins.
    me: Peer,
}

impl Overview {
    /// Asks all members how they are.
    pub async fn gather(
        cluster: &Cluster,
        asks: &Asks,
        gateway: &CurrentGateway,
        replication: &ReplicationMonitor,
        wanted: &Wanted,
    ) -> Overview {
        let mut nodes: Vec<NodeId> = cluster.state().members().iter().map(|member| member.id).collect();
        if !nodes.contains(&cluster.node()) {
            nodes.push(cluster.node());
        }
        let figures = stats::gather_from(nodes.iter().copied(), asks, wanted, stats::WITHIN).await;
        Overview {
            state: cluster.state(),
            raft: cluster.status(),
            gateway: gateway.load().clone(),
            lagging: replication.observe(&nodes, &figures, Instant::now(), cluster.timing().lag_max()),
            figures,
            started: cluster.is_started(),
            me: cluster.identity().me.clone(),
        }
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.raft.node || self.figures.contains_key(&node)
    }

    /// Whether `node` answers, runs its actors and keeps up with the log.
    pub fn replicates(&self, node: NodeId) -> bool {
        self.is_up(node) && !self.lagging.contains_key(&node)
    }

    /// A voter counts as up when it answers, and as spare only when it also replicates.
    pub fn quorum(&self) -> api::Quorum {
        let up = || self.raft.voters.iter().filter(|voter| self.is_up(**voter));
        let lagging = up().filter(|voter| !self.replicates(**voter)).count();
        api::Quorum::of(self.raft.voters.len() as u32, up().count() as u32).with_lagging(lagging as u32)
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
        let figures = self.figures.get(&member.id);
        api::NodeStatus {
            name: member.name.clone(),
            id: member.id.0,
            role: self.role(member.id),
            state: self.node_state(member, owned.len()),
            segments: owned.len() as u32,
            ike_sas: sas.ike,
            child_sas: sas.children,
            applied: figures.map(|figures| figures.applied),
            digest: figures.map(|figures| hex::encode(&figures.digest)),
        }
    }

    pub fn members(&self) -> Vec<api::Member> {
        let member = |member: &Member| {
            let figures = self.figures.get(&member.id);
            let owned = self.state.segments().owned_by(member.id).count();
            let votes = self.raft.voters.contains(&member.id);
            api::Member {
                name: member.name.clone(),
                id: member.id.0,
                address: member.address.clone(),
                state: self.node_state(member, owned),
                vote: if votes { api::Vote::Voter } else { api::Vote::Learner },
                role: self.role(member.id),
                term: figures.map(|figures| figures.term),
                committed: figures.and_then(|figures| figures.committed),
                applied: figures.map(|figures| figures.applied),
                digest: figures.map(|figures| hex::encode(&figures.digest)),
                version: (!member.software.is_empty()).then(|| member.software.clone()),
                speaks: member.speaks,
                replicating: figures.map(|_| self.replicates(member.id)),
                snapshot: self.snapshot(member.id),
            }
        };
        self.state.members().iter().map(member).chain(self.joining()).collect()
    }

    /// This node's row until it has applied its own admission, whose log index is its id.
    fn joining(&self) -> Option<api::Member> {
        let node = self.raft.node;
        (self.state.applied() < node.0).then(|| api::Member {
            name: self.me.name.clone(),
            id: node.0,
            address: self.me.address.clone(),
            state: api::NodeState::Joining,
            vote: api::Vote::Learner,
            role: self.role(node),
            term: Some(self.raft.term),
            committed: self.raft.committed,
            applied: Some(self.state.applied()),
            digest: None,
            version: Some(env!("CARGO_PKG_VERSION").to_owned()),
            speaks: raft::state::speaks(),
            replicating: Some(false),
            snapshot: self.snapshot(node),
        })
    }

    fn snapshot(&self, node: NodeId) -> Option<api::SnapshotProgress> {
        match self.lagging.get(&node)? {
            Lag::Snapshot(snapshot) => Some(*snapshot),
            Lag::Behind(_) | Lag::Unverified | Lag::Starting => None,
        }
    }

    fn node_state(&self, member: &Member, owned: usize) -> api::NodeState {
        if !self.is_up(member.id) {
            return api::NodeState::Down;
        }
        match member.draining {
            Draining::No if member.incarnation.0 == 0 => api::NodeState::Joining,
            Draining::No => api::NodeState::Up,
            _ if owned > 0 => api::NodeState::Draining,
            _ => api::NodeState::Drained,
        }
    }

    fn role(&self, node: NodeId) -> api::Role {
        match self.figures.get(&node).and_then(Figures::role) {
            Some(raft::Role::Leader) => api::Role::Leader,
            Some(raft::Role::Follower) => api::Role::Follower,
            Some(raft::Role::Candidate) => api::Role::Candidate,
            Some(raft::Role::Learner) => api::Role::Learner,
            Some(raft::Role::Shutdown) | None => api::Role::Unknown,
        }
    }

    pub fn segments(&self) -> Vec<api::SegmentRow> {
        let row = |segment: Segment| {
            let grant = self.state.segment(segment);
            api::SegmentRow {
                segment: segment.0,
                owner: self.owner(&grant),
                standby: grant.standby.and_then(|standby| self.name(standby)),
                epoch: grant.epoch.0,
                state: self.segment_state(&grant, segment),
                ike_sas: self.state.sas().count([segment]).ike,
            }
        };
        Segment::all().map(row).collect()
    }

    fn segment_state(&self, grant: &Grant, segment: Segment) -> api::SegmentState {
        let owner = grant.owner.filter(|_| grant.state.is_served()).map(|owner| owner.node);
        let Some(owner) = owner else { return api::SegmentState::Unowned };
        match self.figures.get(&owner) {
            // A node that does not answer may serve all the same: the log says that it owns the segment.
            None => api::SegmentState::Owned,
            Some(figures) if figures.is_leaving(segment) => api::SegmentState::Moving,
            Some(figures) if !figures.serves(segment) => api::SegmentState::Starting,
            Some(_) => api::SegmentState::Owned,
        }
    }

    /// `now`: the time of the cluster, from which ages are counted.
    pub fn sas(&self, now: Millis, wanted: impl Fn(&IkeRecord) -> bool) -> Vec<api::IkeSa> {
        self.state.records().filter(|record| wanted(record)).map(|record| self.ike_sa(record, now)).collect()
    }

    fn ike_sa(&self, record: &IkeRecord, now: Millis) -> api::IkeSa {
        let (spi_i, spi_r) = record.spis();
        let grant = self.state.segment(record.segment());
        let age_s = now.since(record.established_at) / 1_000;
        let rekey_s =
            self.gateway.connection(&record.connection).map_or(0, |connection| connection.rekey_ms / 1_000);
        let figures = grant.owner.and_then(|owner| self.figures.get(&owner.node));
        let stale = self.state.stale();
        api::IkeSa {
            spi_i,
            spi_r,
            connection: record.connection.clone(),
            peer_id: record.peer_id.to_string(),
            peer_address: record.path.peer,
            segment: record.segment().0,
            owner: self.owner(&grant),
            epoch: grant.epoch.0,
            state: match record.phase {
                Phase::Connecting => api::SaState::Connecting,
                Phase::Established if stale.has_ike(record.spi) => api::SaState::Stale,
                Phase::Established => api::SaState::Established,
                Phase::Replaced { .. } => api::SaState::Rekeyed,
                Phase::Closing { .. } => api::SaState::Closing,
            },
            suite: words::ike(&record.suite),
            age_s,
            rekey_in_s: (rekey_s > 0).then(|| rekey_s as i64 - age_s as i64),
            message_ids: api::MessageIds { ours: record.next_request.0, theirs: record.expected.0 },
            inner_addresses: record.inner_addresses.clone(),
            initiator: match record.initiator {
                Side::Us => api::Side::Us,
                Side::Peer => api::Side::Peer,
            },
            children: record
                .children
                .iter()
                .map(|child| child_sa(record, child, stale.has_child(child.spi_in), figures))
                .collect(),
        }
    }

    pub fn name(&self, node: NodeId) -> Option<String> {
        self.state.members().get(node).map(|member| member.name.clone())
    }

    fn owner(&self, grant: &Grant) -> Option<String> {
        grant.owner.and_then(|owner| self.name(owner.node))
    }
}

/// `figures`: of the owner, when it has answered.
fn child_sa(record: &IkeRecord, child: &ChildRecord, stale: bool, figures: Option<&Figures>) -> api::ChildSa {
    let counted = figures.and_then(|figures| figures.child(child.spi_in)).cloned().unwrap_or_default();
    let words_of =
        |selectors: &[ipsec::policy::Selector]| selectors.iter().map(ToString::to_string).collect();
    api::ChildSa {
        name: child.name.clone(),
        spi_in: child.spi_in,
        spi_out: child.spi_out,
        suite: words::esp(&child.suite),
        encap: if record.path.encapsulates() { api::Encap::Udp } else { api::Encap::Esp },
        state: match child.phase {
            ChildPhase::Live if stale => api::SaState::Stale,
            ChildPhase::Live => api::SaState::Established,
            ChildPhase::Replaced => api::SaState::Rekeyed,
            ChildPhase::Closing { .. } => api::SaState::Closing,
        },
        local_ts: words_of(&child.local_ts),
        remote_ts: words_of(&child.remote_ts),
        packets_in: counted.packets_in,
        packets_out: counted.packets_out,
        bytes_in: counted.octets_in,
        bytes_out: counted.octets_out,
        next_number: counted.next_number.max(child.block.first.0),
        reserved: child.granted.0,
        drops: Default::default(),
    }
}

impl Overview {
    /// Returns the other members that may not enforce RADIUS restrictions.
    pub fn restriction_support(&self) -> Support {
        let mut support = Support::default();
        for member in self.state.members().iter().filter(|member| member.id != self.raft.node) {
            match self.figures.get(&member.id) {
                Some(figures) if figures.checks_restrictions => {}
                Some(_) => support.outdated.push(member.name.clone()),
                None => support.silent.push(member.name.clone()),
            }
        }
        support
    }
}
