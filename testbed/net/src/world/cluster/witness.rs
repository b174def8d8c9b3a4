//! The witness of a test cluster, and its distance from the gateways.

use std::time::Duration;

use testbed_support::outcome::{Context, Result};

use super::{Cluster, Edge};
use crate::world::fabric::Net;
use crate::world::switch::Impairment;

impl Cluster {
    pub fn witness(&self) -> Option<Edge> {
        self.edges().find(|edge| self.node(*edge).is_witness())
    }

    /// Returns the nodes that are not witnesses, present or not.
    pub fn gateways(&self) -> impl Iterator<Item = Edge> {
        self.edges().filter(|edge| !self.node(*edge).is_witness())
    }

    /// Sets the round trip between the witness and each gateway, until `heal`. Needs an impaired fabric.
    pub fn delay_witness(&self, round_trip: Duration) -> Result {
        let witness = self.witness().context("the cluster has no witness")?;
        let delayed = Impairment { delay: round_trip / 2, ..Impairment::default() };
        let paths = self.gateways().flat_map(|gateway| [(gateway, witness), (witness, gateway)]);
        let paths = paths.map(|(from, to)| (from.port(Net::Link), to.port(Net::Link), delayed));
        self.fabric.impair_paths(&paths.collect::<Vec<_>>())
    }
}
