//! Compares the keys of `node.toml` on which the nodes must agree: service addresses, steering modes and timing profile.
//!
//! A node exchanges its settings with each member while it starts, so the leader has them before it can assign the node
//! a segment. Nothing is replicated. The cluster's settings are those of the voter that agrees most with the other
//! voters, so they change once most nodes have changed. A node whose settings are unknown, such as one of an older
//! release, does not count and never differs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ipsec::types::Incarnation;
use node_config::{Link, NodeConfig, Steering};
use parking_lot::{Mutex, MutexGuard};
use raft::state::{Member, NodeId, State, Suffrage};
use raft::transport::LinkError;

use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::proto::NodeSettings;

/// Short, because a member that is down delays the start of a node by this time.
const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(200);

/// The steering mode of a side with a hook. A node without one could not become the holder.
const HOOKED: &str = "announce with a hook";
const EXTERNAL: &str = "external";

/// The name of a key, and a function that returns its value as a list.
type Key = (&'static str, fn(&NodeSettings) -> &[String]);

/// A gateway can serve the cluster's tunnels if it has every item of the cluster's value for each of these keys.
const GATEWAY_KEYS: [Key; 4] = [
    ("outside.address", |it| it.outside_addresses.as_slice()),
    ("outside.steering", |it| std::slice::from_ref(&it.outside_steering)),
    ("inside.address", |it| it.inside_addresses.as_slice()),
    ("inside.steering", |it| std::slice::from_ref(&it.inside_steering)),
];
const TIMING_KEYS: [Key; 1] = [("timing.profile", |it| std::slice::from_ref(&it.timing_profile))];

/// The last known settings of each member. Clones share their state.
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    own: Arc<NodeSettings>,
    known: Arc<Mutex<Known>>,
}

#[derive(Debug, Default)]
struct Known {
    settings: BTreeMap<NodeId, NodeSettings>,
    /// The incarnation that each member had when it last responded. Settings change only with a restart.
    responded: BTreeMap<NodeId, Incarnation>,
    /// Whether this node was unfit at the last exchange.
    is_unfit: bool,
}

/// A key in which a member differs from the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub node: NodeId,
    /// Names the node, the key and both values.
    pub text: String,
    /// The node lacks some of the cluster's value, and does not only add to it.
    is_lacking: bool,
}

impl ClusterSettings {
    pub fn new(config: &NodeConfig) -> ClusterSettings {
        let sides = config.interfaces.as_ref().map(|it| (side(&it.outside), side(&it.inside)));
        let ((outside_addresses, outside_steering), (inside_addresses, inside_steering)) =
            sides.unwrap_or_default();
        let own = NodeSettings {
            outside_addresses,
            outside_steering,
            inside_addresses,
            inside_steering,
            timing_profile: config.timing.raft.profile.to_owned(),
            lease_ms: config.timing.lease_ms,
            is_unfit: false,
        };
        ClusterSettings { own: Arc::new(own), known: Arc::default() }
    }

    /// Returns the gateways that lack one of the cluster's service addresses or have another steering mode. At least one
    /// voting gateway is not among them, but it may be down or draining.
    pub fn unfit(&self, state: &State) -> BTreeSet<NodeId> {
        let differences = self.compare(state, state.members().gateways(), &GATEWAY_KEYS);
        differences.iter().filter(|it| it.is_lacking).map(|it| it.node).collect()
    }

    /// Returns whether this node was among the `unfit` ones at the last exchange.
    pub fn is_unfit(&self) -> bool {
        self.known().is_unfit
    }

    /// Returns the differences of all members.
    pub fn differences(&self, state: &State) -> Vec<Difference> {
        let mut differences = self.compare(state, state.members().gateways(), &GATEWAY_KEYS);
        for difference in differences.iter_mut().filter(|it| it.is_lacking) {
            difference.text.push_str(", so other nodes serve its segments");
        }
        differences.extend(self.compare(state, state.members().iter(), &TIMING_KEYS));
        differences
    }

    /// Returns whether this node has a hook on either side.
    pub fn has_hook(&self) -> bool {
        self.own.outside_steering == HOOKED || self.own.inside_steering == HOOKED
    }

    /// Returns whether a router spreads the peers' packets over all nodes, so that each relays for the others.
    pub fn is_external(&self) -> bool {
        self.own.outside_steering == EXTERNAL
    }

    /// Returns the longest lease of any member, for which a takeover must wait while timing profiles differ.
    pub fn longest_lease_ms(&self) -> u64 {
        self.known().settings.values().map(|it| it.lease_ms).fold(self.own.lease_ms, u64::max)
    }

    /// Registers the handler that records a caller's settings and responds with this node's.
    pub fn register_handler(&self, rpc: &Rpc) {
        let this = self.clone();
        rpc.register(method::SETTINGS, move |from: NodeId, theirs: NodeSettings| {
            this.known().settings.insert(from, theirs);
            std::future::ready(this.message())
        });
    }

    /// Exchanges settings with each member, including this node, that `is_up` and has not responded since its last start.
    pub async fn exchange(&self, state: &State, rpc: &Rpc, is_up: impl Fn(NodeId) -> bool) {
        self.set_unfit(rpc.node_id().is_some_and(|me| self.unfit(state).contains(&me)));
        let mut calls = Vec::new();
        for member in state.members().iter() {
            if is_up(member.id) && self.known().responded.get(&member.id) != Some(&member.incarnation) {
                calls.push(self.exchange_with(rpc, member.id, member.incarnation));
            }
        }
        // An ID is the log index of the join, so a higher one belongs to a member that `state` does not have yet.
        let is_kept = |node: NodeId| node.0 > state.applied() || state.members().get(node).is_some();
        self.known().settings.retain(|node, _| is_kept(*node));
        self.known().responded.retain(|node, _| is_kept(*node));
        join_all(calls).await;
    }

    /// After a change, the next exchange includes every member again.
    fn set_unfit(&self, is_unfit: bool) {
        let mut known = self.known();
        if std::mem::replace(&mut known.is_unfit, is_unfit) != is_unfit {
            known.responded.clear();
        }
    }

    fn message(&self) -> NodeSettings {
        NodeSettings { is_unfit: self.is_unfit(), ..NodeSettings::clone(&self.own) }
    }

    async fn exchange_with(&self, rpc: &Rpc, node: NodeId, incarnation: Incarnation) {
        let response = rpc.call(node, method::SETTINGS, &self.message(), EXCHANGE_TIMEOUT).await;
        let mut known = self.known();
        match response {
            Ok(theirs) => {
                known.settings.insert(node, theirs);
                known.responded.insert(node, incarnation);
            }
            // The node may have been downgraded to a release without this method.
            Err(LinkError::Failed(_)) => {
                known.settings.remove(&node);
            }
            Err(LinkError::Unreachable(_) | LinkError::TimedOut) => {}
        }
    }

    fn compare<'a>(
        &self,
        state: &State,
        members: impl Iterator<Item = &'a Member>,
        keys: &[Key],
    ) -> Vec<Difference> {
        let known = self.known();
        let nodes: Vec<(&Member, &NodeSettings)> =
            members.filter_map(|member| Some((member, known.settings.get(&member.id)?))).collect();
        let mut differences = Vec::new();
        let Some(cluster) = reference(state, &nodes, keys) else { return differences };
        for &(member, settings) in &nodes {
            for &(key, read) in keys {
                let (value, wanted) = (read(settings), read(cluster));
                if value != wanted {
                    let text = format!(
                        "{key} is {} on {} but {} in the cluster",
                        show(value),
                        member.name,
                        show(wanted)
                    );
                    let is_lacking = wanted.iter().any(|item| !value.contains(item));
                    differences.push(Difference { node: member.id, text, is_lacking });
                }
            }
        }
        differences
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }
}

/// Returns the settings of the voter that agrees most with the others, or `None` if there is nothing to compare. A tie goes
/// to a node with segments and then to the one that has run longest, so a restart with a mistake displaces no working node.
/// A node that is already unfit loses it, or a restart of the working node would reverse the result.
fn reference<'a>(
    state: &State,
    nodes: &[(&Member, &'a NodeSettings)],
    keys: &[Key],
) -> Option<&'a NodeSettings> {
    if nodes.windows(2).all(|pair| pair[0].1 == pair[1].1) {
        return None;
    }
    let voters = || nodes.iter().copied().filter(|(member, _)| member.suffrage == Suffrage::Voter);
    let best = voters().max_by_key(|&(member, settings)| {
        let agreed =
            voters().map(|(_, other)| keys.iter().filter(|(_, read)| read(other) == read(settings)).count());
        let has_segments = state.segments().owned_by(member.id).next().is_some();
        (agreed.sum::<usize>(), !settings.is_unfit, has_segments, Reverse((member.started_at, member.id)))
    });
    best.map(|(_, settings)| settings)
}

fn side(link: &Link) -> (Vec<String>, String) {
    // Own addresses differ, but a node needs each family to take over the peers of another.
    let compared = |ip: std::net::IpAddr| match link.steering {
        Steering::Own => format!("an own IPv{} address", if ip.is_ipv4() { 4 } else { 6 }),
        _ => ip.to_string(),
    };
    let addresses: BTreeSet<String> = link.addresses.iter().map(|address| compared(address.ip)).collect();
    let steering = match link.steering {
        Steering::Announce if link.hook.is_some() => HOOKED,
        Steering::Announce => "announce",
        Steering::SharedMac => "shared-mac",
        Steering::External => EXTERNAL,
        Steering::Own => "own",
    };
    (addresses.into_iter().collect(), steering.to_owned())
}

fn show(value: &[String]) -> String {
    match value {
        [single] => format!("{single:?}"),
        list => format!("{list:?}"),
    }
}

#[cfg(test)]
mod tests;
