//! The case `access` of `scale`: one node with many tunnels, whose connection alternates between `"all"` and `"rules"`.
//!
//! The rules are the worst that prefixes allow: they use all 33 that contain the server, each with other ports, and only
//! the last one searched matches. Every peer is in every group. A tunnel's echoes alternate between two addresses, so each
//! needs a whole lookup; a TCP stream needs only one.

use std::net::Ipv4Addr;
use std::time::Duration;

use testbed_net::client::Tunnel;
use testbed_net::fixtures::peered::{build_with_workers, set_in_node_toml};
use testbed_net::fixtures::single_node::Gateway;
use testbed_net::population::Population;
use testbed_net::world::cluster::ClusterSpec;
use testbed_net::world::{SERVER, TestEnv, echo};
use testbed_support::ensure;
use testbed_support::outcome::Result;

use super::iperf::{self, Iperf};
use super::measure::measure_all;
use super::options::Options;
use super::samples::Samples;
use super::scale::{LOAD_RATE, POOL, connect};
use super::table::Table;
use super::{nodes, site};

const RULES: u32 = 1_000;
const GROUPS: u32 = 32;
/// A second address of the server, in the same /31.
const NEIGHBOUR: Ipv4Addr = Ipv4Addr::from_bits(SERVER.to_bits() ^ 1);
/// The pause after a new revision, so that its work is not measured.
const PAUSE: Duration = Duration::from_millis(500);

const PACKET: &str = "echoes through all tunnels, CPU µs per packet";
const RATE: &str = "one TCP upload, Gbit/s";
const COST: &str = "one TCP upload, CPU-s/GB";

pub fn run(env: &TestEnv, options: &Options, count: usize) -> Result<Table> {
    testbed_support::exec::require("iperf3")?;
    ensure!(options.baseline.is_none(), "the case access takes no --baseline");
    let mut cluster =
        build_with_workers(env, ClusterSpec { nodes: 1, ..ClusterSpec::default() }, options.workers)?;
    set_in_node_toml(&mut cluster, "history.enabled", "false")?;
    cluster.form(1, &configuration("all"))?;
    let (node, pids) = (cluster.any()?, nodes::pids(&cluster)?);
    let (rounds, seconds) = (options.rounds(1, 7), options.seconds(1, 2));
    let modes =
        || (0..rounds).flat_map(|round| if round % 2 == 0 { ["all", "rules"] } else { ["rules", "all"] });
    let switch = |mode| node.apply(&configuration(mode)).map(|()| std::thread::sleep(PAUSE));
    let mut samples = Samples::new(&["access", "figure"]);

    let population = Population::start(&cluster.client)?;
    connect(env, &population, count)?;
    cluster.server.ip(&format!("address add {NEIGHBOUR}/32 dev eth0"))?;
    population.run(|clients| {
        clients.alternate_with(NEIGHBOUR);
        Ok(())
    })?;
    for mode in modes() {
        switch(mode)?;
        let mut replies = 0;
        let usage = measure_all(&pids, || {
            replies = population.run(move |clients| clients.load(LOAD_RATE, seconds))?;
            Ok(0)
        })?;
        samples.add(&[mode, PACKET], usage.threads_cpu_s * 1e6 / (2.0 * replies as f64));
    }
    // This frees the clients' port. Without DPD, the node keeps their tunnels.
    drop(population);
    let _tunnel = Tunnel::open(&cluster.client)?;
    for mode in modes() {
        switch(mode)?;
        let usage = measure_all(&pids, || {
            let upload = Iperf { seconds, ..Iperf::default() };
            let traffic = upload.run(&cluster.client, &cluster.server, SERVER.into(), &env.path(""))?;
            samples.add(&[mode, RATE], traffic.gbit_per_s());
            Ok(traffic.bytes)
        })?;
        samples.add(&[mode, COST], usage.cpu_s_per_gb());
    }
    options.write(&format!("access-{count}.csv"), &samples.csv())?;

    let tunnels = node.sas()?.len();
    let title =
        format!("one node, {tunnels} tunnels, {RULES} rules, {rounds} alternating rounds of {seconds} s");
    let mut table = Table::new(title, &["figure", "all", "rules", "rules / all"]);
    for figure in [RATE, COST, PACKET] {
        let [all, rules] = [["all", figure], ["rules", figure]];
        table.row(vec![figure.into(), samples.cell(&all), samples.cell(&rules), samples.ratio(&rules, &all)]);
    }
    Ok(table)
}

fn configuration(mode: &str) -> String {
    let gateway = Gateway { pools: vec![POOL.to_owned()], dpd: "0s", ..site::gateway() };
    let mut toml = gateway.toml().replace("eap_only", &format!("access = {mode:?}\neap_only"));
    toml.extend((0..GROUPS).map(|group| format!("[groups.g{group}]\nids = 'client*'\n")));
    for rule in 1..RULES {
        let (prefix, group, port) = (rule % 33, rule % GROUPS, 10 * rule);
        let network = Ipv4Addr::from(u32::from(SERVER) & u32::MAX.checked_shl(32 - prefix).unwrap_or(0));
        let protocol = if rule % 2 == 0 { "tcp" } else { "udp" };
        toml +=
            &format!("[access.r{rule}]\ngroups = 'g{group}'\nto = '{network}/{prefix}[{protocol}/{port}]'\n");
    }
    let (tcp, udp) = (iperf::PORT, echo::PORT);
    let to = format!("'{SERVER}[tcp/{tcp}]', '{SERVER}[udp/{udp}]', '{NEIGHBOUR}[udp/{udp}]'");
    toml + &format!("[access.measured]\ngroups = 'g9'\nto = [{to}]\n")
}
