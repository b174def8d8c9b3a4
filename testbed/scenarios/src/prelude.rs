//! The names that most scenarios use: the fixtures, the test network and its addresses, and the shared steps.

pub use std::time::{Duration, Instant};

pub use serde_json::{Value, json};
pub use testbed_net::ca::{Ca, Issued, Key};
pub use testbed_net::charon::{Charon, Connection, Settings};
pub use testbed_net::fixtures::cluster::{
    Allowed, CapturedTraffic, ClusterFixture, InvariantCheck, LossCheck,
};
pub use testbed_net::fixtures::single_node::{
    ALICE, CertificateAuth, Connected, Gateway, MIB, server, transfer_both_ways,
};
pub use testbed_net::world::capture::SnapLen;
pub use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
pub use testbed_net::world::fabric::{Net, Port};
pub use testbed_net::world::http::{self, Job};
pub use testbed_net::world::pontoon::{Build, PSK, Pontoon};
pub use testbed_net::world::probe::{EchoProbe, ProbeCounts};
pub use testbed_net::world::{
    CLIENT, NET, NET6, POOL, POOL6, SERVER, SERVER6, SERVICE, TestEnv, World, echo_from,
};
pub use testbed_support::netns::Netns;
pub use testbed_support::outcome::{Context, Result};
pub use testbed_support::{ensure, eventually, exec, wait_until};

pub use crate::steps::*;
