//! Keys for datagrams between two nodes, exported from their TLS sessions (RFC 8446, 7.5; RFC 5705).
//!
//! ```text
//!   A dials B, urgent lane:   A: session_to(B)  ── seals datagrams to B
//!                             B: session(id)    ── opens datagrams from A
//! ```
//!
//! A session outlives its connection, so that datagrams still work while TCP reconnects. A replaces its session with
//! each dial. B keeps the last few sessions of each node, and drops those of a removed node.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crypto::Secret;

use crate::state::{KeyHash, NodeId};

/// The length of a session key, in bytes.
pub const KEY_LEN: usize = 32;

/// The number of inbound sessions kept per node: the current one, and a few from a flapping connection.
const KEPT_PER_NODE: usize = 4;

/// The datagram key for one direction between two nodes.
#[derive(PartialEq, Eq)]
pub struct Session {
    /// The public identifier that each datagram carries.
    pub id: u64,
    /// The sending node.
    pub node: NodeId,
    pub key: Secret,
}

/// The sessions of this node.
#[derive(Debug, Default)]
pub struct Sessions {
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    to: BTreeMap<NodeId, Arc<Session>>,
    /// Each with the key that authenticated its sender.
    from: HashMap<u64, (Arc<Session>, KeyHash)>,
    /// The ids in `from` of each node, oldest first.
    order: BTreeMap<NodeId, Vec<u64>>,
}

impl Session {
    /// Splits exported keying material into the id and the key.
    pub fn new(node: NodeId, exported: &[u8; 8 + KEY_LEN]) -> Session {
        let (id, key) = exported.split_at(8);
        let id = id.iter().fold(0, |id, octet| id << 8 | u64::from(*octet));
        Session { id, node, key: Secret::from_slice(key) }
    }
}

impl Sessions {
    /// Returns the session for sealing datagrams to `node`.
    pub fn to(&self, node: NodeId) -> Option<Arc<Session>> {
        self.table().to.get(&node).cloned()
    }

    /// Returns the session for opening datagrams with this id.
    pub fn from(&self, id: u64) -> Option<Arc<Session>> {
        self.table().from.get(&id).map(|(session, _)| session.clone())
    }

    /// Returns the ids of all inbound sessions, by node and age.
    pub fn inbound_ids(&self) -> Vec<u64> {
        self.table().order.values().flatten().copied().collect()
    }

    /// Sets the outbound session after this node has dialled `to`.
    pub fn set_outbound(&self, to: NodeId, session: Session) {
        self.table().to.insert(to, Arc::new(session));
    }

    /// Adds an inbound session after `session.node` has dialled this node.
    pub fn add_inbound(&self, session: Session, key: KeyHash) {
        let mut table = self.table();
        let order = table.order.entry(session.node).or_default();
        order.push(session.id);
        let oldest = (order.len() > KEPT_PER_NODE).then(|| order.remove(0));
        table.from.insert(session.id, (Arc::new(session), key));
        if let Some(oldest) = oldest {
            table.from.remove(&oldest);
        }
    }

    /// Drops all sessions of a removed node, so that its datagrams are rejected.
    pub fn forget(&self, node: NodeId) {
        let mut table = self.table();
        table.to.remove(&node);
        for id in table.order.remove(&node).unwrap_or_default() {
            table.from.remove(&id);
        }
    }

    /// Drops the inbound sessions of the nodes that `keep` rejects, including nodes that were never dialled.
    pub fn retain_inbound(&self, keep: impl Fn(NodeId, KeyHash) -> bool) {
        let mut table = self.table();
        let Table { from, order, .. } = &mut *table;
        from.retain(|_, (session, key)| keep(session.node, *key));
        order.retain(|_, ids| ids.iter().any(|id| from.contains_key(id)));
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // The table stays usable even if a change was interrupted by a panic.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Session({:016x} of node {})", self.id, self.node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(node: u64, id: u8) -> Session {
        let mut exported = [id; 40];
        exported[..8].copy_from_slice(&[0, 0, 0, 0, 0, 0, node as u8, id]);
        Session::new(NodeId(node), &exported)
    }

    #[test]
    fn the_last_few_sessions_of_each_node_are_kept() {
        let sessions = Sessions::default();
        for id in 0..6 {
            sessions.add_inbound(session(1, id), KeyHash::default());
        }
        sessions.add_inbound(session(2, 0), KeyHash::default());
        let kept: Vec<u8> = (0..6).filter(|&id| sessions.from(0x100 | u64::from(id)).is_some()).collect();
        assert_eq!(kept, [2, 3, 4, 5]);
        assert_eq!(sessions.from(0x200).unwrap().node, NodeId(2));
        sessions.forget(NodeId(1));
        assert!(sessions.from(0x105).is_none() && sessions.from(0x200).is_some());
    }

    #[test]
    fn dial_replaces_outbound_session() {
        let sessions = Sessions::default();
        assert!(sessions.to(NodeId(2)).is_none());
        sessions.set_outbound(NodeId(2), session(1, 7));
        sessions.set_outbound(NodeId(2), session(1, 8));
        assert_eq!(sessions.to(NodeId(2)).unwrap().id, 0x108);
        assert!(!format!("{:?}", sessions.to(NodeId(2))).contains("8, 8"));
        sessions.forget(NodeId(2));
        assert!(sessions.to(NodeId(2)).is_none());
    }
}
