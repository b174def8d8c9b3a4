//! The connections that this node has dialled to one member, one for each lane.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Lane;
use super::wire::Wire;
use crate::state::NodeId;
use crate::store::Peer;

/// The connections to one member.
#[derive(Default)]
pub struct Lanes {
    pub node: NodeId,
    pub peer: Peer,
    wires: [Mutex<Option<Arc<Wire>>>; Lane::ALL.len()],
    nudges: [Notify; Lane::ALL.len()],
    /// When a connection last left a failed path.
    switched_at: Mutex<Option<Instant>>,
    connected: Notify,
}

impl Lanes {
    pub fn new(node: NodeId, peer: &Peer) -> Lanes {
        Lanes { node, peer: peer.clone(), ..Lanes::default() }
    }

    pub fn wire(&self, lane: Lane) -> Option<Arc<Wire>> {
        self.slot(lane).clone()
    }

    pub fn set(&self, lane: Lane, wire: Option<Arc<Wire>>) {
        *self.slot(lane) = wire;
        self.connected.notify_waiters();
    }

    pub fn open_wire(&self, lane: Lane) -> Option<Arc<Wire>> {
        self.wire(lane).filter(|wire| wire.is_open())
    }

    /// Records that a connection is about to leave a failed path.
    pub fn begin_switch(&self) {
        *self.switched_at.lock() = Some(Instant::now());
    }

    /// Returns the open connection of `lane`. Waits for it until `limit` after the start of a switch to another path.
    pub async fn wire_after_switch(&self, lane: Lane, limit: Duration) -> Option<Arc<Wire>> {
        loop {
            let connected = self.connected.notified();
            if let Some(wire) = self.open_wire(lane) {
                return Some(wire);
            }
            let switched_at = *self.switched_at.lock();
            tokio::time::timeout_at(switched_at? + limit, connected).await.ok()?;
        }
    }

    /// Ends all connections except those with a long transfer in progress. The transfer itself may have delayed the urgent
    /// lane, and would start again from its first byte; its connection has its own timeout.
    pub fn end_all_but_transfers(&self, why: &str) {
        let wires = Lane::ALL.into_iter().filter_map(|lane| self.wire(lane));
        for wire in wires.filter(|wire| !wire.is_transferring()) {
            wire.end(why);
        }
    }

    /// Wakes the tasks that are waiting to redial, because the member appears to be reachable.
    pub fn nudge(&self) {
        self.nudges.iter().for_each(Notify::notify_waiters);
    }

    pub async fn nudged(&self, lane: Lane) {
        self.nudges[lane as usize].notified().await;
    }

    fn slot(&self, lane: Lane) -> MutexGuard<'_, Option<Arc<Wire>>> {
        self.wires[lane as usize].lock()
    }
}
