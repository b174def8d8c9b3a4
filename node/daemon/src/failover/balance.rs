//! Decides which segments to move when the nodes' loads are uneven. Has no I/O and no clock; `tasks::balance`
//! calls it on the leader once a second.
//!
//! ```text
//!   state, liveness, reports ── candidates ──> segments with loads ── Balancer::check ──> exchanges
//! ```
//!
//! A busy segment is always exchanged for a lighter one of the target. Segment counts therefore do not change, and
//! `placement` finds nothing to undo, even on a leader of an older release.
//!
//! | rule | prevents |
//! |---|---|
//! | `LOAD_FLOOR` | moves in a lightly loaded cluster |
//! | `START_PERCENT`, `STOP_PERCENT` | repeated moves around one threshold |
//! | `CHECKS_MIN` | moves because of a burst |
//! | `GAIN_OF_MEAN`, `GAIN_OF_MOVED` | moves because of noise |
//! | `COOL_DOWN_MS` | frequent moves of one segment under changing load |
//! | a node keeps its busiest segment | moves of a tunnel that would overload any node |

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ipsec::types::{Epoch, Millis, Segment};
use raft::state::{Cause, NodeId, State};

use crate::failover::load::{ClusterLoad, WINDOW_SAMPLES};
use crate::failover::placement;
use crate::failover::placement::LeaderView;

/// A node with less load is never overloaded: about 45 Mbit/s of full-sized packets, or 10,000 small ones a second.
const LOAD_FLOOR: u64 = 10_000_000;

/// A node is overloaded above the first percentage of the mean, and is then relieved down to the second.
const START_PERCENT: u64 = 120;
const STOP_PERCENT: u64 = 110;

/// Consecutive checks at which a node must be overloaded and have a worthwhile exchange. A burst stays in the
/// measured load for one window, so this must be longer.
const CHECKS_MIN: usize = WINDOW_SAMPLES + 3;

/// An exchange must lower the higher load of its two nodes by the mean divided by the first number, and by the load of
/// its two segments divided by the second.
const GAIN_OF_MEAN: u64 = 400;
const GAIN_OF_MOVED: u64 = 6;

/// Time for which an exchanged segment stays with its owner.
const COOL_DOWN_MS: u64 = 60_000;

/// Time for which a segment stays where an administrator moved it. It is limited because older releases also
/// record an aborted planned move as `Cause::Moved`.
const PINNED_MS: u64 = 60 * 60 * 1_000;

/// A served segment as an input to balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub segment: Segment,
    pub epoch: Epoch,
    pub owner: NodeId,
    /// See `ClusterLoad::load`.
    pub load: u64,
    pub ike_sas: u64,
    pub movable: bool,
}

/// Two segments that swap owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exchange {
    /// The segment of the overloaded node.
    pub busy: Candidate,
    pub light: Candidate,
    /// The loads of their owners before this exchange, as percentages of the mean.
    pub from_percent: u64,
    pub to_percent: u64,
}

/// Returns all segments, or `None` if balancing must pause: `placement` has segments to move, or an owner cannot accept
/// segments, has sent no report, or has balancing turned off. `utc` is the cluster time.
pub fn candidates(
    state: &State,
    view: LeaderView<'_>,
    load: &ClusterLoad,
    utc: Millis,
) -> Option<Vec<Candidate>> {
    if placement::plan(state, view, utc).changes_owners() {
        return None;
    }
    let (targets, exempt) = (placement::targets(state, view), placement::pinned(state, view));
    let candidate = |segment: Segment| {
        let grant = state.segment(segment);
        let owner = grant.owner.map(|owner| owner.node).filter(|node| targets.contains(node))?;
        let report = load.report(owner).filter(|report| report.balances)?;
        // A grant is dated in the future if the clocks were set back after it.
        let is_pinned = grant.cause == Cause::Moved && utc.0.abs_diff(grant.since.0) < PINNED_MS;
        Some(Candidate {
            segment,
            epoch: grant.epoch,
            owner,
            load: load.load(segment),
            ike_sas: state.sas().count([segment]).ike,
            // A node that serves none of its segments, for lack of a configuration, thus receives none.
            movable: report.serves(segment) && !is_pinned && !exempt.contains(&segment),
        })
    };
    Segment::all().map(candidate).collect()
}

/// The history that decisions depend on. It is not replicated: a new leader observes for `CHECKS_MIN` checks first.
#[derive(Debug, Default)]
pub struct Balancer {
    /// The number of consecutive checks at which each node was overloaded and had a worthwhile exchange.
    overloaded: BTreeMap<NodeId, usize>,
    exchanged_at: BTreeMap<Segment, Millis>,
}

impl Balancer {
    /// Returns the exchanges to make now, in order. Each segment occurs at most once. `now` is monotonic.
    pub fn check(&mut self, candidates: &[Candidate], now: Millis) -> Vec<Exchange> {
        self.exchanged_at.retain(|_, at| now.since(*at) < COOL_DOWN_MS);
        let mut nodes = Nodes::new(candidates, |segment| self.exchanged_at.contains_key(&segment));
        let is_overloaded = |node: &NodeId| {
            let load = nodes.by_id[node].load;
            load >= LOAD_FLOOR && nodes.percent(load) > START_PERCENT && nodes.best_exchange(*node).is_some()
        };
        let checks = |node: NodeId| (node, self.overloaded.get(&node).map_or(1, |checks| checks + 1));
        self.overloaded = nodes.by_id.keys().copied().filter(is_overloaded).map(checks).collect();
        let due = self.overloaded.iter().filter(|(_, checks)| **checks >= CHECKS_MIN);
        let exchanges = nodes.relieve(due.map(|(node, _)| *node).collect());
        if !exchanges.is_empty() {
            self.pause();
        }
        exchanges
    }

    /// Starts the cool-down of both segments. Call it for each exchange that is attempted.
    pub fn record(&mut self, exchange: &Exchange, now: Millis) {
        self.exchanged_at.extend([(exchange.busy.segment, now), (exchange.light.segment, now)]);
    }

    /// Restarts the observation. Call it in place of a check that cannot be made.
    pub fn pause(&mut self) {
        self.overloaded.clear();
    }
}

/// The nodes' loads as they will be after the exchanges planned so far.
struct Nodes {
    by_id: BTreeMap<NodeId, Node>,
    mean: u64,
}

#[derive(Default)]
struct Node {
    load: u64,
    /// The segments that may still move.
    movable: Vec<Candidate>,
}

impl Nodes {
    fn new(candidates: &[Candidate], is_cooling: impl Fn(Segment) -> bool) -> Nodes {
        let mut busiest_first = candidates.to_vec();
        busiest_first.sort_by_key(|candidate| Reverse(candidate.load));
        let mut by_id: BTreeMap<NodeId, Node> = BTreeMap::new();
        for candidate in busiest_first {
            let is_busiest = !by_id.contains_key(&candidate.owner);
            let node = by_id.entry(candidate.owner).or_default();
            node.load += candidate.load;
            if candidate.movable && !is_busiest && !is_cooling(candidate.segment) {
                node.movable.push(candidate);
            }
        }
        let total: u64 = by_id.values().map(|node| node.load).sum();
        Nodes { mean: (total / by_id.len().max(1) as u64).max(1), by_id }
    }

    fn percent(&self, load: u64) -> u64 {
        load * 100 / self.mean
    }

    /// Plans exchanges for the busiest of `sources`, until each is at `STOP_PERCENT` or has no worthwhile exchange.
    fn relieve(&mut self, mut sources: Vec<NodeId>) -> Vec<Exchange> {
        let mut exchanges = Vec::new();
        while let Some(&from) = sources.iter().max_by_key(|node| self.by_id[*node].load) {
            let is_relieved = self.percent(self.by_id[&from].load) <= STOP_PERCENT;
            let next = if is_relieved { None } else { self.best_exchange(from) };
            match next {
                Some(exchange) => {
                    self.replace(exchange.busy, exchange.light);
                    self.replace(exchange.light, exchange.busy);
                    exchanges.push(exchange);
                }
                None => sources.retain(|node| *node != from),
            }
        }
        exchanges
    }

    /// Returns the best exchange with the least loaded node that has a worthwhile one.
    fn best_exchange(&self, from: NodeId) -> Option<Exchange> {
        let from = &self.by_id[&from];
        let mut targets: Vec<&Node> = self.by_id.values().filter(|to| to.load < from.load).collect();
        targets.sort_by_key(|to| to.load);
        targets.into_iter().find_map(|to| self.best_between(from, to))
    }

    /// Chooses the pair with the highest gain beyond the required one. Among equals, it moves the fewest IKE SAs.
    fn best_between(&self, from: &Node, to: &Node) -> Option<Exchange> {
        let (gap, gain_min) = (from.load - to.load, (self.mean / GAIN_OF_MEAN).max(1));
        let surplus = |busy: &Candidate, light: &Candidate| {
            let shifted = busy.load.checked_sub(light.load)?;
            let gain = Some(shifted.min(gap.checked_sub(shifted)?)).filter(|gain| *gain >= gain_min)?;
            gain.checked_sub((busy.load + light.load) / GAIN_OF_MOVED)
        };
        let busy = from.movable.iter().filter(|busy| busy.load >= gain_min);
        let pairs = busy.flat_map(|busy| to.movable.iter().map(move |light| (busy, light)));
        let rated = pairs.filter_map(|(busy, light)| Some((surplus(busy, light)?, busy, light)));
        let (_, &busy, &light) =
            rated.min_by_key(|(surplus, busy, light)| (Reverse(*surplus), busy.ike_sas + light.ike_sas))?;
        let (from_percent, to_percent) = (self.percent(from.load), self.percent(to.load));
        Some(Exchange { busy, light, from_percent, to_percent })
    }

    /// Replaces `old` by `new` on the owner of `old`. `new` does not move again in this plan.
    fn replace(&mut self, old: Candidate, new: Candidate) {
        let node = self.by_id.get_mut(&old.owner).expect("every owner is listed");
        node.load = node.load - old.load + new.load;
        node.movable.retain(|candidate| candidate.segment != old.segment);
    }
}

#[cfg(test)]
mod tests;
