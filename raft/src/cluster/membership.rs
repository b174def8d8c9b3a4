//! Reconciles Raft's membership with the replicated members. The task runs on every node and acts only on the leader.
//!
//! ```text
//!   a member unknown to Raft               ──> learner
//!   a caught-up learner that should vote   ──> voter, in place of the member that it replaces
//!   a voter that should not vote           ──> learner
//!   a node that is no longer a member      ──> removed
//! ```
//!
//! Each step is computed from the committed state, so a new leader continues where the last one stopped and completes a
//! leftover joint configuration. A joining node is caught up when its log is, and when its state digest matches the
//! leader's at an index that the leader chose (I10). It reports a digest only while its actors run, because a voter
//! without actors could win an election and then never assign segments.
//!
//! New voters must have a live majority, because a joint configuration with them would stop the log and all leases.
//! For the same reason, a node reports no digest until TCP and UDP work between it and the voters. The commands check the
//! majority too, but two of them can pass their checks at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::watch;

use crate::blocking::run_blocking;
use crate::cluster::{Cluster, WeakCluster};
use crate::state::{Members, NodeId, Suffrage};
use crate::store::Peer;
use crate::transport::{Lane, Reply, Request};
use crate::types::{MembershipChange, RaftMembership, RaftStatus, Role};

/// The maximum lag, in entries, at which a joining node is asked for its digest.
const DIGEST_LAG_MAX: u64 = 256;

/// The initial and maximum lookahead, in entries, of the digest comparison. A busy log advances during the request.
const DIGEST_AHEAD_MIN: u64 = 2;
const DIGEST_AHEAD_MAX: u64 = 1024;

/// Returns the next membership change, given the learners that are `caught_up` and may be promoted, and the `live` nodes.
pub fn next_change(
    members: &Members,
    membership: &RaftMembership,
    caught_up: &BTreeSet<NodeId>,
    live: &BTreeSet<NodeId>,
) -> Option<MembershipChange> {
    // In a joint configuration, the last set holds the new voters.
    let current = membership.voters.last()?;
    let should_vote = |node: NodeId| members.get(node).is_some_and(|it| it.suffrage == Suffrage::Voter);
    let desired: BTreeMap<NodeId, Peer> = members
        .iter()
        .map(|it| (it.id, Peer { name: it.name.clone(), address: it.address.clone() }))
        .collect();

    let newcomer = desired.iter().find(|(node, _)| !membership.nodes.contains_key(node));
    if let Some((&node, peer)) = newcomer {
        return Some(MembershipChange::AddLearner(node, peer.clone()));
    }
    // A replaced member keeps its vote until its successor has caught up, so that one change transfers it.
    let awaits_successor = |node: NodeId| {
        let successor = members.iter().find(|it| it.replaces == Some(node) && should_vote(it.id));
        successor
            .is_some_and(|successor| !current.contains(&successor.id) && !caught_up.contains(&successor.id))
    };
    let stays =
        |node: &NodeId| should_vote(*node) || (!desired.contains_key(node) && awaits_successor(*node));
    let joins = |node: &NodeId| should_vote(*node) && membership.nodes.contains_key(node);
    let voters: BTreeSet<NodeId> = current
        .iter()
        .filter(|node| stays(node))
        .chain(caught_up.iter().filter(|node| joins(node)))
        .copied()
        .collect();
    // A removed member still replicates, but acknowledges no probes.
    let live = live.iter().copied().filter(|node| desired.contains_key(node)).collect();
    let voters = with_live_majority(voters, current, &live);
    let unfinished = membership.voters.len() > 1;
    if !voters.is_empty() && (unfinished || voters != *current) {
        // Include the old voters of a joint configuration: Raft would drop them, and the leader may be one of them.
        let previous_voters = membership.voters.iter().flatten();
        let retain =
            previous_voters.filter(|node| !voters.contains(node)).any(|node| desired.contains_key(node));
        return Some(MembershipChange::SetVoters { voters, retain });
    }
    let gone: BTreeSet<NodeId> = membership
        .nodes
        .keys()
        .filter(|node| !desired.contains_key(node) && !current.contains(node))
        .copied()
        .collect();
    if !gone.is_empty() {
        return Some(MembershipChange::Remove(gone));
    }
    let moved: BTreeMap<NodeId, Peer> =
        desired.into_iter().filter(|(node, peer)| membership.nodes.get(node) != Some(peer)).collect();
    (!moved.is_empty()).then_some(MembershipChange::SetNodes(moved))
}

/// Returns `wanted`, with as many of the live `current` voters as a live majority needs. If they do not suffice, returns `current`.
fn with_live_majority(
    mut wanted: BTreeSet<NodeId>,
    current: &BTreeSet<NodeId>,
    live: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let mut candidates = current.intersection(live);
    while wanted.intersection(live).count() <= wanted.len() / 2 {
        let Some(&kept) = candidates.next() else { return current.clone() };
        wanted.insert(kept);
    }
    wanted
}

async fn reconcile(
    cluster: WeakCluster,
    mut changed: watch::Receiver<()>,
    every: Duration,
    set_alone: impl Fn(bool),
) {
    let mut caught_up = BTreeSet::new();
    let mut ahead = DIGEST_AHEAD_MIN;
    // The last learner that had no digest. The others go first, because its links may stay blocked.
    let mut unready = None;
    changed.mark_changed();
    loop {
        tokio::select! {
            () = crate::timing::next_tick(every) => {}
            changed = changed.changed() => if changed.is_err() { return },
        }
        let Some(cluster) = cluster.upgrade() else { return };
        let status = cluster.status();
        set_alone(is_alone(&cluster, &status));
        if status.role != Role::Leader || cluster.state().cluster().is_none() {
            caught_up.clear();
            continue;
        }
        // A leader that has given up its vote may be asked to take it again. Its own state is the reference.
        caught_up.insert(status.node);
        caught_up.retain(|node| status.learners.contains(node));
        if let Some(node) = candidate(&cluster, &status, &caught_up, unready) {
            match compare(&cluster, node, ahead).await {
                DigestComparison::Same => {
                    ahead = DIGEST_AHEAD_MIN;
                    caught_up.insert(node);
                }
                DigestComparison::Differs => {
                    tracing::error!(%node, "the node's state differs from the leader's; not promoting it to voter");
                }
                DigestComparison::Missed => ahead = (4 * ahead).min(DIGEST_AHEAD_MAX),
                DigestComparison::Unknown(why) => {
                    unready = Some(node);
                    tracing::debug!(%node, %why, "no digest yet");
                }
            }
        }
        let raft = &cluster.inner.raft;
        // After any change of the membership, a takeover must wait for the longest lease. So one that is about to begin goes first.
        while !raft.awaits_takeover()
            && let Some(step) =
                next_change(cluster.state().members(), &raft.membership(), &caught_up, &raft.live_members())
        {
            set_alone(false);
            tracing::info!(?step, "changing the Raft membership");
            if let Err(error) = raft.change_membership(step, cluster.inner.timing.proposal).await {
                tracing::warn!(%error, "cannot change the Raft membership; will retry");
                break;
            }
        }
    }
}

/// Returns whether this node leads and is the only member, both in the state and for Raft.
fn is_alone(cluster: &Cluster, status: &RaftStatus) -> bool {
    status.role == Role::Leader
        && cluster.state().members().iter().map(|member| member.id).eq([status.node])
        && cluster.inner.raft.membership().nodes.keys().eq([&status.node])
}

/// Returns a learner that should vote, has committed its start, and has nearly caught up: the next one `after` that node.
fn candidate(
    cluster: &Cluster,
    status: &RaftStatus,
    caught_up: &BTreeSet<NodeId>,
    after: Option<NodeId>,
) -> Option<NodeId> {
    let state = cluster.state();
    let matched = cluster.inner.raft.matched();
    let near = |node: NodeId| {
        let end = status.last_log.unwrap_or(0);
        matched.get(&node).copied().flatten().is_some_and(|matched| matched + DIGEST_LAG_MAX >= end)
    };
    // Older nodes report a digest even without actors; they commit an incarnation just before starting them.
    let should_vote = |node: NodeId| {
        state.members().get(node).is_some_and(|it| it.suffrage == Suffrage::Voter && it.incarnation.0 != 0)
    };
    status
        .learners
        .iter()
        .copied()
        .filter(|&node| should_vote(node) && near(node) && !caught_up.contains(&node))
        .min_by_key(|&node| (Some(node) <= after, node))
}

enum DigestComparison {
    Same,
    Differs,
    /// One of the two nodes had already applied past the index.
    Missed,
    Unknown(String),
}

/// Compares this node's state digest with that of `node` at an index `ahead` entries in the future, writing no-op
/// entries until the log reaches it.
async fn compare(cluster: &Cluster, node: NodeId, ahead: u64) -> DigestComparison {
    let index = cluster.status().last_log.unwrap_or(0) + ahead;
    let ours = async { Ok(cluster.digest_at(index).await) };
    let theirs = request_digest(cluster, node, index);
    let write = async {
        // The request must arrive before the entries do.
        tokio::time::sleep(cluster.inner.timing.heartbeat).await;
        while cluster.status().last_log.is_some_and(|last| last < index) {
            cluster.barrier().await.map_err(|error| error.to_string())?;
        }
        Ok(())
    };
    // A refusal ends the writes, so that a node that cannot be promoted does not keep the log busy.
    match tokio::try_join!(ours, theirs, write) {
        Err(error) => DigestComparison::Unknown(error),
        Ok((Some(ours), Some(theirs), ())) if ours == theirs => DigestComparison::Same,
        Ok((Some(_), Some(_), ())) => DigestComparison::Differs,
        Ok(_) => DigestComparison::Missed,
    }
}

async fn request_digest(cluster: &Cluster, node: NodeId, index: u64) -> Result<Option<[u8; 32]>, String> {
    let inner = &cluster.inner;
    let peer = cluster.membership().borrow().get(&node).cloned().ok_or("the node is not a member")?;
    let link = inner.links.link(node, &peer, Lane::Rpc).ok_or("no link to the node")?;
    match link.call(Request::Digest(index), inner.timing.proposal).await {
        Ok(Reply::Digest(digest)) => Ok(digest),
        Ok(_) => Err("the response does not match the request".into()),
        Err(error) => Err(error.to_string()),
    }
}

impl Cluster {
    /// Returns a task that reconciles Raft's membership with the replicated members for as long as the node runs.
    ///
    /// Call it after all other actors have started: it marks the node as started, which allows its promotion to voter.
    ///
    /// The task tells `set_alone` whether this node is the only member. Only this task can then add a voter, and it passes
    /// false before each change. No other node can therefore lead or fence this one while the last value was true (I6).
    pub fn follow_members<F: Fn(bool) + Send + 'static>(
        &self,
        set_alone: F,
    ) -> impl Future<Output = ()> + Send + 'static {
        self.inner.progress.set_started();
        let changed = self.inner.published.members_changed();
        reconcile(self.downgrade(), changed, self.inner.timing.idle_check(), set_alone)
    }

    /// Returns the digest of the state directly after the entry at `index`, or `None` if that entry is already applied
    /// or does not arrive in time.
    pub(crate) async fn digest_at(&self, index: u64) -> Option<[u8; 32]> {
        let receiver = self.inner.published.state_at(index)?;
        let state = tokio::time::timeout(self.inner.timing.proposal, receiver).await.ok()?.ok()?;
        // Reads the whole state.
        run_blocking(move || state.digest()).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{
        AddMember, Command, CreateToken, Effect, KeyHash, State, TokenId, TokenProof, TokenUse,
    };
    use crate::test_support::{create_cluster, new_member};
    use ipsec::types::Millis;

    const TOKEN: TokenUse = TokenUse { id: TokenId(1), proof: TokenProof([1; 32]) };

    /// A replicated state, Raft's membership, and the caught-up nodes.
    #[derive(Default)]
    struct World {
        state: State,
        membership: RaftMembership,
        caught_up: BTreeSet<NodeId>,
        dead: BTreeSet<NodeId>,
    }

    impl World {
        /// Creates a cluster whose founder is the only member and voter.
        fn new() -> World {
            let mut world = World::default();
            // A refused command advances the applied index, so that `CreateCluster` comes after the founder's id.
            world.state.apply(1, &Command::SetClusterVersion(1)).result.unwrap_err();
            world.apply(Command::CreateCluster(create_cluster(peer("a"))));
            let TokenUse { id, proof } = TOKEN;
            let (role, expires_at, at) = (Suffrage::Voter, Millis(u64::MAX), Millis(1));
            world.apply(Command::CreateToken(CreateToken { id, proof, role, uses: 99, expires_at, at }));
            world.membership.voters = vec![voters(&[NodeId(1)])];
            world.membership.nodes = BTreeMap::from([(NodeId(1), peer("a"))]);
            world
        }

        fn with_second_voter() -> (World, NodeId) {
            let mut world = World::new();
            let b = world.add("b", None);
            world.caught_up.insert(b);
            while world.step().is_some() {}
            (world, b)
        }

        fn with_dead_fourth_voter() -> (World, [NodeId; 3]) {
            let mut world = World::new();
            let added = ["b", "c", "d"].map(|name| world.add(name, None));
            world.caught_up.extend(added);
            while world.step().is_some() {}
            world.caught_up.clear();
            world.dead.insert(added[2]);
            (world, added)
        }

        fn apply(&mut self, command: Command) -> Effect {
            let index = self.state.applied() + 1;
            self.state.apply(index, &command).result.unwrap()
        }

        fn add(&mut self, name: &str, replaces: Option<NodeId>) -> NodeId {
            let key = KeyHash(crypto::hash::sha256(&[&self.state.applied().to_be_bytes()]));
            let add =
                AddMember { member: new_member(peer(name)), key, token: TOKEN, replaces, at: Millis(2) };
            let Effect::Joined(node) = self.apply(Command::AddMember(add)) else { panic!("expected Joined") };
            node
        }

        fn next(&self) -> Option<MembershipChange> {
            let live = self.membership.nodes.keys().copied().filter(|it| !self.dead.contains(it)).collect();
            next_change(self.state.members(), &self.membership, &self.caught_up, &live)
        }

        /// Applies the next change in full, as Raft would.
        fn step(&mut self) -> Option<MembershipChange> {
            let step = self.next()?;
            match step.clone() {
                MembershipChange::AddLearner(node, peer) => drop(self.membership.nodes.insert(node, peer)),
                MembershipChange::SetVoters { voters, retain } => {
                    let before = self.membership.voters.iter().flatten().copied().collect::<BTreeSet<_>>();
                    if !retain {
                        self.membership
                            .nodes
                            .retain(|node, _| voters.contains(node) || !before.contains(node));
                    }
                    self.membership.voters = vec![voters];
                }
                MembershipChange::Remove(nodes) => {
                    self.membership.nodes.retain(|node, _| !nodes.contains(node))
                }
                MembershipChange::SetNodes(nodes) => self.membership.nodes.extend(nodes),
            }
            Some(step)
        }
    }

    fn peer(name: &str) -> Peer {
        Peer { name: name.into(), address: "h:1".into() }
    }

    fn voters(of: &[NodeId]) -> BTreeSet<NodeId> {
        of.iter().copied().collect()
    }

    #[test]
    fn new_member_is_learner_until_caught_up() {
        let mut world = World::new();
        assert_eq!(world.step(), None);
        let b = world.add("b", None);
        assert_eq!(world.step(), Some(MembershipChange::AddLearner(b, peer("b"))));
        assert_eq!(world.step(), None, "no vote yet");
        world.caught_up.insert(b);
        let both = MembershipChange::SetVoters { voters: voters(&[NodeId(1), b]), retain: false };
        assert_eq!(world.step(), Some(both));
        assert_eq!(world.step(), None);
    }

    /// One leader starts the change and the next completes it.
    #[test]
    fn demoted_voter_stays_learner_after_interrupted_change() {
        let (mut world, b) = World::with_second_voter();
        world.apply(Command::SetSuffrage { node: NodeId(1), suffrage: Suffrage::Learner });
        let before = world.membership.voters[0].clone();
        let end = MembershipChange::SetVoters { voters: voters(&[b]), retain: true };
        assert_eq!(world.next(), Some(end.clone()));
        world.membership.voters = vec![before, voters(&[b])];
        assert_eq!(world.step(), Some(end));
        assert_eq!(world.step(), None);
    }

    #[test]
    fn voter_is_replaced_in_one_membership_change() {
        let (mut world, b) = World::with_second_voter();
        let successor = world.add("b", Some(b));
        assert_eq!(world.step(), Some(MembershipChange::AddLearner(successor, peer("b"))));
        assert_eq!(world.step(), None, "the replaced member keeps its vote until then");
        world.caught_up.insert(successor);
        let change = MembershipChange::SetVoters { voters: voters(&[NodeId(1), successor]), retain: false };
        assert_eq!(world.step(), Some(change));
        assert_eq!(world.step(), None);
        assert!(!world.membership.nodes.contains_key(&b));
    }

    #[test]
    fn demoted_member_becomes_learner_and_removed_member_is_dropped() {
        let (mut world, b) = World::with_second_voter();
        world.caught_up.clear();
        world.apply(Command::SetSuffrage { node: b, suffrage: Suffrage::Learner });
        let change = MembershipChange::SetVoters { voters: voters(&[NodeId(1)]), retain: true };
        assert_eq!(world.step(), Some(change));
        assert_eq!(world.step(), None);
        world.apply(Command::RemoveMember { node: b });
        assert_eq!(world.step(), Some(MembershipChange::Remove(voters(&[b]))));
        assert_eq!(world.step(), None);
    }

    #[test]
    fn voter_keeps_its_vote_while_the_majority_needs_it() {
        let (mut world, [b, c, d]) = World::with_dead_fourth_voter();
        for node in [b, c] {
            world.apply(Command::SetSuffrage { node, suffrage: Suffrage::Learner });
        }
        while world.step().is_some() {}
        assert_eq!(world.membership.voters, [voters(&[NodeId(1), b, d])]);
        world.dead.clear();
        while world.step().is_some() {}
        assert_eq!(world.membership.voters, [voters(&[NodeId(1), d])]);
    }

    #[test]
    fn removed_member_is_not_kept_for_the_majority() {
        let (mut world, [b, c, d]) = World::with_dead_fourth_voter();
        world.apply(Command::RemoveMember { node: b });
        world.apply(Command::SetSuffrage { node: c, suffrage: Suffrage::Learner });
        while world.step().is_some() {}
        assert_eq!(world.membership.voters, [voters(&[NodeId(1), c, d])]);
    }

    #[test]
    fn interrupted_change_is_completed() {
        let mut world = World::new();
        let b = world.add("b", None);
        world.membership.nodes.insert(b, peer("b"));
        // The leader that started the change is gone, and with it the set of caught-up nodes.
        world.membership.voters = vec![voters(&[NodeId(1)]), voters(&[NodeId(1), b])];
        let change = MembershipChange::SetVoters { voters: voters(&[NodeId(1), b]), retain: false };
        assert_eq!(world.step(), Some(change));
        assert_eq!(world.step(), None);
    }

    #[test]
    fn changed_address_is_passed_to_raft() {
        let mut world = World::new();
        world.membership.nodes.insert(NodeId(1), Peer { name: "a".into(), address: "old:1".into() });
        assert_eq!(world.step(), Some(MembershipChange::SetNodes([(NodeId(1), peer("a"))].into())));
        assert_eq!(world.step(), None);
    }
}
