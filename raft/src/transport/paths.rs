//! The state of each path to each member, as reported by the node's heartbeats.
//!
//! TCP needs hundreds of milliseconds to notice a failed path, which is longer than an election timeout. Heartbeats use
//! all paths and notice within a few rounds. A connection therefore ends as soon as its path is reported, and is dialled
//! again on another. It then stays there, because moving back would fail the requests in flight for no gain.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tokio::sync::watch;

use crate::state::NodeId;

/// Whether a member responds at one of its addresses, while it responds at any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathState {
    #[default]
    Up,
    /// The last few heartbeats got no response. The path has failed, or is congested.
    Suspect,
    Down,
}

type States = BTreeMap<(NodeId, SocketAddr), PathState>;

#[derive(Debug, Default)]
pub struct PathTable(watch::Sender<States>);

impl PathTable {
    /// Replaces the states of all paths to `node`.
    pub fn set(&self, node: NodeId, paths: &[(SocketAddr, PathState)]) {
        self.0.send_modify(|states| {
            states.retain(|(other, _), _| *other != node);
            states.extend(paths.iter().map(|&(address, state)| ((node, address), state)));
        });
    }

    /// Orders the addresses of `node` for dialling: by state, and otherwise as given.
    pub fn sort(&self, node: NodeId, addresses: &mut [SocketAddr]) {
        let states = self.0.borrow();
        addresses.sort_by_key(|address| state_of(&states, node, *address));
    }

    /// Resolves when the path to `node` at `address` changes to a worse state that `matters`. The state at the start
    /// does not count, because a path that drops heartbeats may still be the only one that carries TCP.
    pub async fn failure(&self, node: NodeId, address: SocketAddr, matters: impl Fn(PathState) -> bool) {
        let mut states = self.0.subscribe();
        let mut before = state_of(&states.borrow_and_update(), node, address);
        // The sender lives as long as `self`.
        while states.changed().await.is_ok() {
            let now = state_of(&states.borrow_and_update(), node, address);
            if now > std::mem::replace(&mut before, now) && matters(now) {
                return;
            }
        }
    }
}

fn state_of(states: &States, node: NodeId, address: SocketAddr) -> PathState {
    states.get(&(node, address)).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const NODE: NodeId = NodeId(2);

    fn address(host: u8) -> SocketAddr {
        ([192, 0, 2, host], 7400).into()
    }

    #[test]
    fn failed_paths_are_dialled_last() {
        let table = PathTable::default();
        table.set(NODE, &[(address(1), PathState::Down), (address(2), PathState::Suspect)]);
        let mut addresses = [1, 2, 3, 4].map(address);
        table.sort(NodeId(3), &mut addresses);
        assert_eq!(addresses, [1, 2, 3, 4].map(address), "another node's paths");
        table.sort(NODE, &mut addresses);
        assert_eq!(addresses, [3, 4, 2, 1].map(address));
    }

    #[test]
    fn only_a_worse_state_is_a_failure() {
        let table = PathTable::default();
        table.set(NODE, &[(address(1), PathState::Down)]);
        let mut failure = Box::pin(table.failure(NODE, address(1), |state| state == PathState::Down));
        for (state, fails) in [
            (PathState::Down, false),
            (PathState::Up, false),
            (PathState::Suspect, false),
            (PathState::Down, true),
        ] {
            table.set(NODE, &[(address(1), state)]);
            assert_eq!(failure.as_mut().now_or_never().is_some(), fails, "{state:?}");
        }
    }
}
