//! The three tests of Palomares et al., "High Availability for IPsec VPN Platforms: ClusterIP Evaluation" (ARES 2013),
//! with an unmodified strongSwan client and the paper's ESP suite.
//!
//! ```text
//!   1gb          first test    CPU and time of a 1 GB download, with and without high availability
//!   50mb         second test   the same for 50 MB
//!   interrupted  third test    500 MB; the outside link of the active node fails after five seconds
//!   limited      third test    the same at 2 MB/s; ten seconds long unless `--seconds 250` gives the whole file
//! ```
//!
//! The gateways are restricted to each number of CPUs in turn. The three nodes share these CPUs, whereas each of the
//! paper's gateways had its own. The paper's runs with NULL encryption are left out, because pontoon does not offer it.

use std::time::Duration;

use testbed_net::charon::{Charon, Connection, Settings};
use testbed_net::client::IKE;
use testbed_net::fixtures::single_node::{ALICE, Gateway};
use testbed_net::world::cluster::{Cluster, ClusterSpec};
use testbed_net::world::fabric::{Net, Port};
use testbed_net::world::fault::Fault;
use testbed_net::world::http::{self, Job, Transfer};
use testbed_net::world::{SERVER, TestEnv, echo_from, eventually};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};

use super::affinity;
use super::download::download_with_fault;
use super::measure::measure_all;
use super::nodes::{self, Owner, Position};
use super::options::{Options, names_of};
use super::plot::{self, Panel, Series};
use super::samples::Samples;
use super::site::{Site, gateway};
use super::table::{Cell, Table};

/// The paper's ESP suite in strongSwan's notation. pontoon accepts it as part of the profile `legacy`.
const ESP: &str = "aes128-sha1";
const LIMIT_BYTES_PER_SECOND: u64 = 2_000_000;
const LIMIT_QUEUE: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(20);

const STRONGSWAN: &str = "strongSwan, lone";
const LONE: &str = "pontoon, one node";
const CLUSTER: &str = "pontoon, three nodes";
const FAILOVER: &str = "three nodes, link cut";

const TIME: &str = "download time, s";
const CPU: &str = "gateway CPU, % of a core";
const CPU_PER_GB: &str = "gateway CPU-seconds per GB";
const STALL: &str = "longest stall, ms";
const EXTRA: &str = "extra time, s";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Test {
    Large,
    Small,
    Interrupted,
    Limited,
}

/// The limited test comes last, because the limit is not removed again.
const TESTS: [(&str, Test); 4] = [
    ("1gb", Test::Large),
    ("50mb", Test::Small),
    ("interrupted", Test::Interrupted),
    ("limited", Test::Limited),
];

pub fn cases() -> Vec<&'static str> {
    names_of(&TESTS)
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    Charon::require()?;
    let (tests, counts, rounds) = (options.select(&TESTS), affinity::counts()?, options.rounds(1, 10));
    let mut samples = Samples::new(&["test", "cpus", "gateway", "figure"]);
    let (steps, mut step) = (counts.len() * tests.len() * rounds as usize, 0);
    for &cpus in &counts {
        let mut contenders = Contenders::start(env, cpus)?;
        for &(name, test) in &tests {
            let job = Job::new(SERVER.into(), test.bytes(options), 1);
            for _ in 0..rounds {
                step += 1;
                let mut shown = Vec::new();
                let mut record = |gateway: &str, figure: &str, value: f64| {
                    samples.add(&[name, &cpus.to_string(), gateway, figure], value);
                    shown.extend((figure == TIME).then(|| format!("{gateway} {value:.2} s")));
                };
                contenders.round(test, job, &mut record).context(format!("{name}, {}", cpus_label(cpus)))?;
                env.note(format_args!("[{step}/{steps}] {name}, {}: {}", cpus_label(cpus), shown.join("; ")));
            }
        }
    }
    options.write("paper.csv", &samples.csv())?;
    let mut tables = Vec::new();
    for (name, test) in tests {
        let report = Report { samples: &samples, counts: &counts, name, test };
        let title = format!("{}: {} MB", test.title(), test.bytes(options) as f64 / 1e6);
        let runs =
            format!("strongSwan client, {ESP}, {rounds} run{} each", if rounds == 1 { "" } else { "s" });
        options.write(&format!("paper-{name}.svg"), &report.draw(&title, &runs)?)?;
        tables.push(report.table(format!("{title}, {runs}")));
    }
    Ok(tables)
}

/// The three gateways, each with a connected client. Fields drop in order: the clients before their namespaces.
struct Contenders {
    _lone_clients: [Charon; 2],
    cluster_client: Charon,
    strongswan: Site,
    lone: Cluster,
    cluster: Cluster,
}

impl Contenders {
    fn start(env: &TestEnv, cpus: usize) -> Result<Contenders> {
        let toml = Gateway { esp: vec!["legacy".to_owned()], ..gateway() }.toml();
        let pontoon = |nodes| Cluster::start(env, ClusterSpec { nodes, ..ClusterSpec::default() }, &toml);
        let (strongswan, lone, cluster) =
            affinity::start_on(cpus, || Ok((Site::strongswan(env, ESP)?, pontoon(1)?, pontoon(3)?)))?;
        cluster.wait_no_moves()?;
        let connect = |namespace: &Netns, dir: &std::path::Path| -> Result<Charon> {
            let client = Charon::start(namespace, dir, &Settings::default())?;
            client.connect(&Connection::client(ALICE).suites(IKE, ESP))?;
            wait_for_echo(namespace)?;
            Ok(client)
        };
        let _lone_clients = [
            connect(&strongswan.world.client, &strongswan.world.path("client")).context(STRONGSWAN)?,
            connect(&lone.client, &lone.path("client")).context(LONE)?,
        ];
        let cluster_client = connect(&cluster.client, &cluster.path("client")).context(CLUSTER)?;
        Ok(Contenders { _lone_clients, cluster_client, strongswan, lone, cluster })
    }

    /// Downloads once through each gateway of the test.
    fn round(&mut self, test: Test, job: Job, record: &mut dyn FnMut(&str, &str, f64)) -> Result {
        let mut download = |gateway: &str, client: &Netns, pids: &[u32]| -> Result<Transfer> {
            let mut transfer = None;
            let usage = measure_all(pids, || Ok(transfer.insert(http::download(client, job)?).bytes))?;
            let transfer = transfer.context("nothing was measured")?;
            record(gateway, TIME, transfer.elapsed.as_secs_f64());
            record(gateway, STALL, transfer.longest_silence.as_secs_f64() * 1e3);
            record(gateway, CPU, 100.0 * usage.process_cpu_s / transfer.elapsed.as_secs_f64());
            record(gateway, CPU_PER_GB, usage.cpu_s_per_gb());
            Ok(transfer)
        };
        let gateways = test.gateways();
        if gateways.contains(&STRONGSWAN) {
            download(STRONGSWAN, &self.strongswan.world.client, &[self.strongswan.pid])?;
        }
        if gateways.contains(&LONE) {
            download(LONE, &self.lone.client, &nodes::pids(&self.lone)?)?;
        }
        if test == Test::Limited {
            let rate = format!("{}bit", 8 * LIMIT_BYTES_PER_SECOND);
            self.cluster.fabric.throttle(&Port::new(Net::Outside, "client"), &rate, LIMIT_QUEUE)?;
        }
        // The worse placement for each test: packets cross two nodes, or the service address must move too.
        let fails = gateways.contains(&FAILOVER);
        self.place(if fails { Owner::Holder } else { Owner::NotHolder })?;
        let plain = download(CLUSTER, &self.cluster.client, &nodes::pids(&self.cluster)?)?;
        if fails {
            let owner = self.place(Owner::Holder)?.owner;
            let cut = download_with_fault(&mut self.cluster, job, &plain, Fault::OuterLinkDown, owner)?;
            record(FAILOVER, TIME, cut.elapsed.as_secs_f64());
            record(FAILOVER, STALL, cut.longest_silence.as_secs_f64() * 1e3);
            record(FAILOVER, EXTRA, cut.elapsed.as_secs_f64() - plain.elapsed.as_secs_f64());
            self.cluster.wait_no_moves()?;
        }
        Ok(())
    }

    fn place(&self, owner: Owner) -> Result<Position> {
        nodes::place(&self.cluster, owner, || {
            self.cluster_client.terminate(ALICE)?;
            self.cluster_client.initiate(ALICE)?;
            wait_for_echo(&self.cluster.client)
        })
    }
}

fn wait_for_echo(client: &Netns) -> Result {
    eventually(TIMEOUT, || echo_from(client, SERVER.into(), None, 1))
}

fn cpus_label(cpus: usize) -> String {
    format!("{cpus} {}", if cpus == 1 { "CPU" } else { "CPUs" })
}

impl Test {
    fn bytes(self, options: &Options) -> u64 {
        let percent = u64::from(options.percent.unwrap_or(options.choose(5, 100)));
        match self {
            Test::Large => 10_000_000 * percent,
            Test::Small => 500_000 * percent,
            Test::Interrupted => 5_000_000 * percent,
            Test::Limited => LIMIT_BYTES_PER_SECOND * u64::from(options.seconds(2, 10)),
        }
    }

    fn gateways(self) -> &'static [&'static str] {
        match self {
            Test::Large | Test::Small => &[STRONGSWAN, LONE, CLUSTER],
            Test::Interrupted => &[STRONGSWAN, CLUSTER, FAILOVER],
            Test::Limited => &[CLUSTER, FAILOVER],
        }
    }

    fn figures(self) -> [&'static str; 3] {
        match self {
            Test::Large | Test::Small => [TIME, CPU, CPU_PER_GB],
            Test::Interrupted | Test::Limited => [TIME, STALL, EXTRA],
        }
    }

    fn title(self) -> &'static str {
        match self {
            Test::Large => "First test, cost of high availability",
            Test::Small => "Second test, short download",
            Test::Interrupted => "Third test, interrupted download",
            Test::Limited => "Third test, interrupted download at 2 MB/s",
        }
    }

    fn paper_result(self) -> &'static str {
        match self {
            Test::Large => "the paper: 3 to 8 % CPU with HA and kernel ESP",
            Test::Small => "the paper: 25 % more time with HA",
            Test::Interrupted => "the paper: handover 1,630 to 1,660 ms, 3 to 4 s extra",
            Test::Limited => "the paper: handover 1,900 to 2,300 ms",
        }
    }
}

/// The results of one test.
struct Report<'a> {
    samples: &'a Samples,
    counts: &'a [usize],
    name: &'static str,
    test: Test,
}

impl Report<'_> {
    fn rows(&self) -> impl Iterator<Item = (usize, &'static str)> {
        self.counts.iter().flat_map(|&cpus| self.test.gateways().iter().map(move |&gateway| (cpus, gateway)))
    }

    fn values(&self, cpus: usize, gateway: &str, figure: &str) -> Vec<f64> {
        self.samples.values(&[self.name, &cpus.to_string(), gateway, figure])
    }

    fn table(&self, title: String) -> Table {
        let figures = self.test.figures();
        let mut table =
            Table::new(title, &[&["gateway", "CPUs"][..], &figures].concat()).note(self.test.paper_result());
        for (cpus, gateway) in self.rows() {
            let mut row = vec![gateway.into(), Cell::Text(cpus.to_string())];
            row.extend(figures.map(|figure| Cell::spread(&self.values(cpus, gateway, figure))));
            table.row(row);
        }
        table
    }

    fn draw(&self, title: &str, runs: &str) -> Result<String> {
        let panel = |figure: &str| {
            let series = self.rows().map(|(cpus, gateway)| Series {
                label: format!("{gateway}, {}", cpus_label(cpus)),
                colour: [CLUSTER, FAILOVER, LONE, STRONGSWAN].iter().take_while(|&&it| it != gateway).count(),
                values: self.values(cpus, gateway, figure),
            });
            Panel { axis: figure.to_owned(), series: series.filter(|it| !it.values.is_empty()).collect() }
        };
        plot::boxes(title, &format!("{runs}; {}", self.test.paper_result()), &self.test.figures().map(panel))
    }
}
