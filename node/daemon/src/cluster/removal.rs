//! Determines whether this node has been removed from its cluster.

use raft::Cluster;
use raft::transport::{LinkState, PeerLink, Peers};

/// Returns whether this node's log or another member shows that it has been removed.
pub fn is_removed(cluster: &Cluster, peers: &Peers) -> bool {
    let state = cluster.state();
    let gone = state.cluster().is_some() && state.members().get(cluster.node()).is_none();
    // A new node is absent from its own state while it applies the entries that precede its admission.
    let was_here = state.applied() >= cluster.node().0;
    // The other nodes may need this one for as long as its vote counts.
    if gone && was_here && !vote_may_count(cluster) {
        return true;
    }
    // A lagging member may still accept the link, which is irrelevant once this node has no vote.
    (!is_any_up(peers) || !vote_may_count(cluster)) && peers.values().any(is_removal_notice)
}

/// Returns whether no member accepts this node, and one refuses it because its own data is from before this node's join.
/// Only the administrator knows which of the two states is wanted.
pub fn is_refused_by_reverted(peers: &Peers) -> bool {
    !is_any_up(peers) && peers.values().any(|peer| peer.reports_removal() && peer.is_reverted)
}

/// Returns whether this node's vote may still count according to the committed membership.
pub fn vote_may_count(cluster: &Cluster) -> bool {
    let (node, status) = (cluster.node(), cluster.status());
    let committed = status.committed.is_some_and(|committed| committed >= status.voters_at.index);
    !committed || status.voter_sets.iter().any(|set| set.contains(&node))
}

fn is_any_up(peers: &Peers) -> bool {
    peers.values().any(|peer| peer.state == LinkState::Up)
}

/// A reverted member has not removed this node, which may hold the only current state.
fn is_removal_notice(peer: &PeerLink) -> bool {
    peer.reports_removal() && !peer.is_reverted
}
