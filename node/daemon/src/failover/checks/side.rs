//! Selects and runs the checks of one side: other nodes, next hops, monitored addresses and routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use raft::state::NodeId;

use super::memory::Proven;
use super::probes::{Probes, Target};
use super::{Link, Network};
use crate::proto::{CheckKind, CheckOutcome, CheckResult};

/// Rounds after which a missing route fails. A network manager removes routes briefly when it reconfigures a device.
const ROUTE_ROUNDS: u32 = 10;
/// Rounds after which a missing route that causes no evacuation counts as removed on purpose: 10 min in profile `lan`.
const FORGET_ROUNDS: u32 = 3_000;
/// Above this many remembered addresses, or routes, those that are no longer present are forgotten.
const REMEMBERED_MAX: usize = 256;
/// Comparisons in a row that must find a side without any reply. The nodes do not begin to probe at the same time.
const SUSPECT_COMPARISONS: u64 = 5;

#[derive(Debug, Default)]
pub struct Side {
    link: Link,
    pub probes: Probes,
    /// The rounds for which each route has been missing.
    missing: BTreeMap<String, u32>,
    /// The number of consecutive calls of `suspect` with a finding, and the last one.
    suspicion: Option<(u64, BTreeSet<IpAddr>)>,
}

impl Side {
    /// Runs one round of probes on side number `side`, where the other live gateways have the addresses `nodes`.
    /// Of those, only a reply from `reference` proves the port.
    pub fn probe(
        &mut self,
        network: &dyn Network,
        side: usize,
        nodes: impl Iterator<Item = (NodeId, IpAddr)>,
        reference: Option<NodeId>,
        proven: &mut Proven,
    ) -> Vec<CheckResult> {
        let (link, targets) = (network.link(side), &mut self.probes.targets);
        if (link.index, link.mtu) != (self.link.index, self.link.mtu) {
            targets.clear();
        }
        let mut wanted = BTreeMap::new();
        wanted.extend(link.next_hops.iter().map(|ip| (*ip, (CheckKind::NextHop, 0))));
        wanted.extend(link.monitored.iter().map(|ip| (*ip, (CheckKind::Monitor, 0))));
        wanted.extend(nodes.map(|(node, ip)| (ip, (CheckKind::Node, node.0))));
        targets.retain(|ip, _| wanted.contains_key(ip));
        for ip in wanted.keys() {
            if !targets.contains_key(ip)
                && let Some(echo) = network.open(side, *ip)
            {
                targets.insert(*ip, Target::new(echo, proven.probes.get(ip).copied()));
            }
        }
        for (ip, target) in targets.iter_mut() {
            let (kind, node) = wanted[ip];
            target.is_reference = kind != CheckKind::Node || reference == Some(NodeId(node));
        }
        self.link = link;
        self.probes.round(|| network.traffic(side));
        let targets = self.probes.targets.iter();
        if proven.probes.len() > REMEMBERED_MAX {
            proven.probes.clear();
        }
        proven.probes.extend(targets.clone().filter_map(|(ip, target)| Some((*ip, target.proven?))));
        let result = |(ip, target): (&IpAddr, &Target)| {
            let ((kind, node), outcome) = (wanted[ip], target.outcome.into());
            CheckResult { side: side as u32, kind: kind.into(), target: ip.to_string(), node, outcome }
        };
        targets.map(result).collect()
    }

    /// Returns whether only the results of other gateways can show that the port does not work.
    pub fn needs_comparison(&self) -> bool {
        self.probes.is_unproven() && self.probes.targets.keys().any(|ip| self.link.is_on_link(*ip))
    }

    /// Returns the neighbours that have never answered here, among the `passed` checks of others.
    pub fn never_reached<'r>(&self, passed: impl Iterator<Item = &'r CheckResult>) -> BTreeSet<IpAddr> {
        let is_silent = |ip: &IpAddr| self.probes.targets.get(ip).is_some_and(|it| it.proven.is_none());
        passed
            .filter_map(|it| it.target.parse().ok())
            .filter(|ip| self.link.is_on_link(*ip) && is_silent(ip))
            .collect()
    }

    /// Lets the checks of these neighbours fail although they have never succeeded here.
    pub fn expect_replies(&mut self, neighbours: BTreeSet<IpAddr>) {
        for ip in neighbours {
            self.probes.targets.entry(ip).and_modify(|target| target.answers_others = true);
        }
    }

    /// Notes the `neighbours` that answer only other gateways, if nothing has ever answered on this side.
    pub fn suspect(&mut self, neighbours: BTreeSet<IpAddr>) {
        let is_suspect = !neighbours.is_empty() && self.probes.targets.values().all(|it| it.proven.is_none());
        self.suspicion = is_suspect.then(|| (self.suspicion.as_ref().map_or(1, |it| it.0 + 1), neighbours));
    }

    /// Returns those neighbours once the suspicion has lasted.
    pub fn unreached(&self) -> Option<&BTreeSet<IpAddr>> {
        let (comparisons, neighbours) = self.suspicion.as_ref().filter(|_| self.needs_comparison())?;
        (*comparisons >= SUSPECT_COMPARISONS).then_some(neighbours)
    }

    /// Compares the routes with those that the side has had.
    pub fn check_routes(&mut self, side: usize, proven: &mut Proven, is_evacuated: bool) -> Vec<CheckResult> {
        let is_obsolete = |route: &String| {
            !is_evacuated
                && !route.ends_with("/0")
                && self.missing.get(route).is_some_and(|it| *it >= FORGET_ROUNDS)
        };
        let is_full = proven.routes.len() > REMEMBERED_MAX;
        proven
            .routes
            .retain(|route| !is_full && !is_obsolete(route) && !self.link.unchecked_routes.contains(route));
        proven.routes.extend(self.link.routes.iter().cloned());
        let rounds =
            |route: &String| (route.clone(), self.missing.get(route).map_or(1, |it| it.saturating_add(1)));
        self.missing = proven.routes.difference(&self.link.routes).map(rounds).collect();
        let result = |route: &String| {
            let outcome = match self.missing.get(route) {
                None => CheckOutcome::Passed,
                Some(ROUTE_ROUNDS..) => CheckOutcome::Failed,
                Some(_) => CheckOutcome::Unknown,
            };
            let (kind, outcome) = (CheckKind::Route.into(), outcome.into());
            CheckResult { side: side as u32, kind, target: route.clone(), node: 0, outcome }
        };
        proven.routes.iter().map(result).collect()
    }

    pub fn own_address(&self) -> Option<IpAddr> {
        self.link.own
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn route_beyond_the_limit_is_not_missing() {
        let (displaced, removed) = ("10.1.0.0/24", "10.2.0.0/24");
        let mut proven =
            Proven { routes: [displaced, removed].map(String::from).into(), ..Proven::default() };
        let link = Link { unchecked_routes: Arc::new([displaced.to_owned()].into()), ..Link::default() };
        let mut side = Side { link, ..Side::default() };
        let results = (0..ROUTE_ROUNDS).flat_map(|_| side.check_routes(0, &mut proven, false));
        let failed: Vec<String> = results.filter(CheckResult::is_problem).map(|it| it.target).collect();
        assert_eq!(failed, [removed]);
    }
}
