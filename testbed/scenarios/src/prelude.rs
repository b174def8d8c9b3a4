//! The names that most scenarios use: the fixtures, the test network and its addresses, and the shared steps.

pub use std::net::{IpAddr, Ipv4Addr};
pub use std::path::{Path, PathBuf};
pub use std::process::Command;
pub use std::time::{Duration, Instant};

pub use serde_json::{Value, json};
pub use testbed_net::ca::{Ca, Issued, Key};
pub use testbed_net::charon::{Charon, Connection, IkeSa, Settings};
pub use testbed_net::fixtures::cluster::{
    Allowed, CapturedTraffic, ClusterFixture, InvariantCheck, LossCheck,
};
pub use testbed_net::fixtures::single_node::{
    ALICE, CertificateAuth, Connected, ESP, Gateway, IKE, MIB, server, transfer_both_ways,
};
pub use testbed_net::fixtures::tunnels::Tunnels;
pub use testbed_net::population::Population;
pub use testbed_net::world::capture::{Capture, SnapLen};
pub use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
pub use testbed_net::world::fabric::{Net, Port};
pub use testbed_net::world::fault::Fault;
pub use testbed_net::world::flood::Flood;
pub use testbed_net::world::http::{self, Job};
pub use testbed_net::world::pontoon::{Build, METRICS, PSK, Pontoon};
pub use testbed_net::world::probe::{EchoProbe, ProbeCounts};
pub use testbed_net::world::{
    CLIENT, INNER_DEVICE, INSIDE, INSIDE6, NET, NET6, NODE, OUTER_DEVICE, POOL, POOL6, SERVER, SERVER6,
    SERVICE, TestEnv, World, echo_from, write_files,
};
pub use testbed_support::exec::Daemon;
pub use testbed_support::netns::Netns;
pub use testbed_support::outcome::{Context, Result};
pub use testbed_support::released::Release;
pub use testbed_support::{ensure, eventually, exec, wait_until};

pub use crate::steps::*;
