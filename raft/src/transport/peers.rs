//! The reachability of each member: a watched table that is updated as soon as a connection is made or lost.
//!
//! ```text
//!           handshake done                connection closed, timed out
//!   Down ───────────────────> Up ──────────────────────────────────────> Down
//!     └──── ECONNREFUSED ────> Refused ──── anything else ────────────────^
//! ```
//!
//! `Refused` means that the host responds at all its addresses but no process listens on the port. After `Up`, this
//! strongly suggests that the process has exited, but it is not proof, because a firewall can produce the same response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;

use crate::state::NodeId;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LinkState {
    Up,
    Down,
    /// Down, and the last attempt to connect was refused on every path.
    Refused,
}

/// The urgent connection to one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerLink {
    pub state: LinkState,
    /// The time of the last change of `state`.
    pub since: Instant,
    pub address: String,
    /// The reason why the link is not up, for display.
    pub why: Option<Arc<str>>,
    /// Since the link was last up, the peer has reported that its history lacks this node's join.
    pub is_reverted: bool,
}

/// The suffix of the refusal sent to a removed member. Peers match this text, so it must not change.
pub(super) const REMOVED: &str = "is no member any more";

/// The part of that refusal which says that the member was not removed. Peers match this text too.
pub(super) const NEVER_JOINED: &str = "the data directory was reverted to before that node joined";

impl PeerLink {
    /// Returns whether the authenticated peer reports that this node was removed.
    pub fn reports_removal(&self) -> bool {
        self.state != LinkState::Up && self.why.as_deref().is_some_and(|why| why.ends_with(REMOVED))
    }
}

pub type Peers = Arc<BTreeMap<NodeId, PeerLink>>;

#[derive(Debug, Default)]
pub struct PeerTable {
    peers: watch::Sender<Peers>,
}

impl PeerTable {
    pub fn watch(&self) -> watch::Receiver<Peers> {
        self.peers.subscribe()
    }

    /// Adds a member, or updates its address.
    pub fn add(&self, node: NodeId, address: &str) {
        self.change(|peers| {
            let link = peers.entry(node).or_insert_with(|| PeerLink {
                state: LinkState::Down,
                since: Instant::now(),
                address: String::new(),
                why: Some("not connected yet".into()),
                is_reverted: false,
            });
            address.clone_into(&mut link.address);
            true
        });
    }

    pub fn remove(&self, node: NodeId) {
        self.change(|peers| peers.remove(&node).is_some());
    }

    /// Updates a link and returns whether it changed. `since` changes only with the state.
    pub fn set(&self, node: NodeId, state: LinkState, why: Option<&str>) -> bool {
        self.change(|peers| {
            let Some(link) = peers.get_mut(&node) else { return false };
            if link.state == state && link.why.as_deref() == why {
                return false;
            }
            if link.state != state {
                link.since = Instant::now();
            }
            link.is_reverted |= why.is_some_and(|why| why.contains(NEVER_JOINED));
            link.is_reverted &= state != LinkState::Up;
            link.state = state;
            link.why = why.map(Arc::from);
            true
        })
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<NodeId, PeerLink>) -> bool) -> bool {
        self.peers.send_if_modified(|peers| change(Arc::make_mut(peers)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchers_are_notified_only_of_changes() {
        let table = PeerTable::default();
        let mut seen = table.watch();
        table.add(NodeId(2), "127.0.0.1:1");
        assert!(seen.has_changed().unwrap());
        let since = seen.borrow_and_update()[&NodeId(2)].since;
        table.set(NodeId(2), LinkState::Down, Some("not connected yet"));
        table.set(NodeId(3), LinkState::Up, None);
        assert!(!seen.has_changed().unwrap());
        table.set(NodeId(2), LinkState::Down, Some("timed out"));
        assert_eq!(seen.borrow_and_update()[&NodeId(2)].since, since, "the state is the same");
        table.set(NodeId(2), LinkState::Up, None);
        assert_eq!(seen.borrow_and_update()[&NodeId(2)].state, LinkState::Up);
        table.remove(NodeId(2));
        assert!(seen.borrow_and_update().is_empty());
    }
}
