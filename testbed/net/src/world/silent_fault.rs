//! Faults of one node's network that leave its carriers up and the link between the nodes intact.

use std::time::Duration;

use testbed_support::outcome::Result;
use testbed_support::{ensure, eventually};

use super::CLIENT;
use super::cluster::{Cluster, Edge};
use super::fabric::Net;

const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SilentFault {
    /// The switch drops all frames of the node's port.
    DeadPort(Net),
    NoReception(Net),
    NoTransmission(Net),
    /// The port drops 30 % of the frames in each direction.
    HeavyLoss(Net),
    /// The port drops frames of more than 1,000 bytes.
    NoLargeFrames(Net),
    NoDefaultRoute,
}

impl SilentFault {
    pub fn inject(self, cluster: &Cluster, edge: Edge) -> Result {
        const BOTH: &[&str] = &["iifname", "oifname"];
        let (net, directions, frames): (_, &[&str], _) = match self {
            SilentFault::DeadPort(net) => (net, BOTH, ""),
            SilentFault::NoReception(net) => (net, &["oifname"], ""),
            SilentFault::NoTransmission(net) => (net, &["iifname"], ""),
            SilentFault::HeavyLoss(net) => (net, BOTH, "numgen random mod 100 < 30"),
            SilentFault::NoLargeFrames(net) => (net, BOTH, "meta length > 1000"),
            SilentFault::NoDefaultRoute => return cluster.machine(edge).ip("route del default").map(drop),
        };
        directions
            .iter()
            .try_for_each(|key| cluster.fabric.add_rule(&format!("{key} {} {frames} drop", edge.port(net))))
    }

    /// Ends this fault, and all other loss in the switch.
    pub fn repair(self, cluster: &Cluster, edge: Edge) -> Result {
        cluster.machine(edge).ip(&format!("route replace default via {CLIENT}"))?;
        cluster.fabric.heal()
    }
}

impl Cluster {
    /// Waits until `edge` owns no segment.
    pub fn wait_evacuated(&self, edge: Edge) -> Result {
        eventually(TIMEOUT, || {
            let owned = self.placement()?.iter().filter(|place| place.owner == Some(edge)).count();
            ensure!(owned == 0, "{edge} owns {owned} segments");
            Ok(())
        })
    }

    /// Restarts `edge` if it has been evacuated or has lost its lease. Over the rounds of a benchmark, its hold-down would
    /// grow to minutes, and its lease to the length of the fault.
    pub fn reset_hold_down(&mut self, edge: Edge) -> Result {
        let node = self.node(edge);
        // Older releases lack this metric, and their lease is fixed.
        let has_lapsed = node.metric("pontoon_lease_lapses_total", "").is_ok_and(|lapses| lapses > 0.0);
        if has_lapsed || node.events()?.iter().any(|event| event["code"] == "evacuated") {
            self.stop(edge)?;
            self.restart_and_wait(edge)?;
        }
        Ok(())
    }

    /// Waits until every gateway has stored that its checks of the others on the inside have succeeded.
    pub fn wait_checks_proven(&self) -> Result {
        eventually(TIMEOUT, || {
            self.gateways().try_for_each(|edge| {
                let stored = std::fs::read_to_string(self.node(edge).data_dir().join("checks"))?;
                let is_proven = |other: Edge| {
                    other == edge || stored.contains(&format!("\"{}\":\"full\"", other.inside()))
                };
                ensure!(self.gateways().all(is_proven), "{edge} has stored {stored}");
                Ok(())
            })
        })
    }
}
