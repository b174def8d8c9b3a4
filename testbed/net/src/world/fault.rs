//! Node faults and their repair, for scenarios and benchmarks that treat all of them alike.

use std::fmt;
use std::time::Duration;

use testbed_support::outcome::Result;

use super::cluster::{Cluster, Edge};
use super::fabric::Net;

/// A fault to inject into a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Killed,
    CutOff,
    OuterLinkDown,
    Stopped(Duration),
    Drained,
}

impl Fault {
    /// Injects the fault. For a drain, returns once the node owns no segments.
    pub fn inject(self, cluster: &mut Cluster, edge: Edge) -> Result {
        match self {
            Fault::Killed => cluster.kill(edge),
            Fault::CutOff => cluster.unplug(edge),
            Fault::OuterLinkDown => cluster.set_links(edge, &[Net::Outside], false),
            Fault::Stopped(_) => cluster.pause(edge),
            Fault::Drained => cluster.drain(edge),
        }
    }

    /// Repairs the fault, so that the node takes part again.
    pub fn repair(self, cluster: &mut Cluster, edge: Edge) -> Result {
        match self {
            Fault::Killed => cluster.restart(edge),
            Fault::CutOff => cluster.plug(edge),
            Fault::OuterLinkDown => cluster.set_links(edge, &[Net::Outside], true),
            Fault::Stopped(_) => cluster.resume(edge),
            Fault::Drained => cluster.undrain(edge),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Killed => f.write_str("killed"),
            Fault::CutOff => f.write_str("all cables pulled"),
            Fault::OuterLinkDown => f.write_str("outer cable pulled"),
            Fault::Stopped(time) => write!(f, "process stopped for {} s", time.as_secs()),
            Fault::Drained => f.write_str("drained"),
        }
    }
}
