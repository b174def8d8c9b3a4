//! Gateway benchmarks, printed and never asserted: `cargo figures`, or `cargo figures setup gap --quick`.
//!
//! ```text
//!   setup       time from IKE_SA_INIT to the IKE_AUTH response, set-ups per second, CPU time of each
//!   proofs      connects by PSK, certificate and password: one node, three nodes, and strongSwan
//!   commit      durable commits and flushes of the log
//!   throughput  ESP with strongSwan and with the built-in client, compared with a strongSwan gateway
//!   gap         `kill -9` and restart under one packet per millisecond
//!   memory      resident memory by the number of tunnels; `idle` adds the cost of an idle cluster
//!   handover    three nodes: the outage at a client and its phases, for every kind of failure
//!   silent      three nodes: the time until a live node that carries no traffic has lost its segments
//!   partial     three nodes: the outage when the disk or the links of one fail in part
//!   bgp         three nodes: the outage of redundant tunnels with learned routes
//!   snat        three nodes: the translated connections that survive a handover
//!   own         three nodes with own addresses: the outage of strongSwan, with and without a filtering NAT
//!   download    three nodes: 500 MB through strongSwan across every kind of failure
//!   alarms      three nodes: handovers and elections without a failure
//!   rented      three nodes against one: loss with distance, pauses, bursts, a CPU quota and slow disks
//!   ha          each placement and steering mode against one node; `replication` adds set-ups, commits and the log
//!   packets     CPU time per packet by kind of peer; a quiet tunnel beside a flood
//!   floods      a bystander's loss and login time under floods without credentials, and with strongSwan
//!   workers     one packet worker against several
//!   balance     three nodes: the load of each after it has become uneven
//!   scale       three nodes: cost and outages by the number of tunnels
//!   soak        three nodes: 100,000 tunnels with DPD, and a cold start
//!   churn       three nodes: what each holds during an hour of short sessions, drains and key rotations
//!   paper       the paper's three tests, with strongSwan as the client
//!   headline    the README's table, from `handover`, `ha` and `scale`; runs only if it is named
//!
//!   options     the command line
//!   baseline    alternation with the program of `--baseline`
//!   samples     raw data, written as CSV; `table` prints it and `plot` draws it
//!   site        a gateway to measure, pontoon or strongSwan, and set-ups against it
//!   nodes       counters of a cluster, and the placement of its tunnel
//!   affinity    gateways on a subset of the CPUs
//!   measure     CPU time of a process and of the whole machine during a workload
//!   iperf       the traffic: iperf3 between two namespaces, and its JSON output
//! ```
//!
//! Client, gateway and server share one machine, so throughput alone means little. The gateway's CPU time per gigabyte
//! is more meaningful, and a ratio within one run more so. Contenders alternate, A B A B. Every result is a median with
//! its minimum and maximum, and each table is followed by the machine's load average.

mod access;
mod affinity;
mod alarms;
mod authentication;
mod balance;
mod baseline;
mod bgp;
mod churn;
mod commit;
mod download;
mod floods;
mod gap;
mod ha;
mod handover;
mod headline;
mod idle;
mod iperf;
mod liveness;
mod measure;
mod memory;
mod nodes;
mod options;
mod own;
mod packets;
mod paper;
mod partial;
mod plot;
mod rented;
mod replication;
mod samples;
mod scale;
mod setup;
mod silent;
mod site;
mod snat;
mod soak;
#[path = "../../../raft/tests/it/common/standalone.rs"]
mod standalone;
mod table;
mod throughput;
mod workers;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

pub use options::Options;
use serde_json::{Value, json};
use table::Table;
use testbed_net::world::{TestEnv, pontoon};
use testbed_support::ensure;
use testbed_support::exec;
use testbed_support::outcome::{Context, Result, Stop};

/// One benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Benchmark {
    pub name: &'static str,
    pub what: &'static str,
    /// The flags that it takes, besides those that all take.
    flags: &'static [&'static str],
    cases: fn() -> Vec<&'static str>,
    run: fn(&TestEnv, &Options) -> Result<Vec<Table>>,
}

pub const ALL: &[Benchmark] = &[
    Benchmark {
        name: "setup",
        what: "tunnel set-ups: time, rate, CPU time",
        flags: &["--rounds"],
        cases: Vec::new,
        run: setup::run,
    },
    Benchmark {
        name: "proofs",
        what: "connects by authentication method",
        flags: &["--rounds"],
        cases: Vec::new,
        run: authentication::run,
    },
    Benchmark {
        name: "commit",
        what: "durable commits and flushes of the log",
        flags: &["--rounds", "--seconds"],
        cases: Vec::new,
        run: commit::run,
    },
    Benchmark {
        name: "throughput",
        what: "ESP: Gbit/s and CPU time per GB",
        flags: &["--rounds", "--seconds"],
        cases: Vec::new,
        run: throughput::run,
    },
    Benchmark {
        name: "gap",
        what: "kill -9 and restart under traffic",
        flags: &["--rounds"],
        cases: Vec::new,
        run: gap::run,
    },
    Benchmark {
        name: "memory",
        what: "resident memory by number of tunnels, and the cost of an idle cluster",
        flags: &["--rounds", "--seconds", "--tunnels", "--baseline", "--timing"],
        cases: memory::cases,
        run: memory::run,
    },
    Benchmark {
        name: "handover",
        what: "the outage when a tunnel's owner fails, and its phases",
        flags: &["--rounds", "--baseline", "--timing"],
        cases: handover::cases,
        run: handover::run,
    },
    Benchmark {
        name: "silent",
        what: "the outage when a port, a route or a thread fails silently",
        flags: &["--rounds"],
        cases: silent::cases,
        run: silent::run,
    },
    Benchmark {
        name: "partial",
        what: "the outage when the disk or the links of one node fail in part",
        flags: &["--rounds"],
        cases: partial::cases,
        run: partial::run,
    },
    Benchmark {
        name: "bgp",
        what: "the outage of two tunnels with BGP when a node or a tunnel fails",
        flags: &["--rounds"],
        cases: bgp::cases,
        run: bgp::run,
    },
    Benchmark {
        name: "snat",
        what: "the survivors of 50,000 translated connections after a kill and a drain",
        flags: &[],
        cases: snat::cases,
        run: snat::run,
    },
    Benchmark {
        name: "own",
        what: "the outage of a client when each node has its own address",
        flags: &["--rounds"],
        cases: own::cases,
        run: own::run,
    },
    Benchmark {
        name: "download",
        what: "extra time of a download across a failure",
        flags: &["--rounds", "--percent"],
        cases: download::cases,
        run: download::run,
    },
    Benchmark {
        name: "alarms",
        what: "false alarms with saturated CPUs and links",
        flags: &["--seconds", "--timing"],
        cases: alarms::cases,
        run: alarms::run,
    },
    Benchmark {
        name: "rented",
        what: "loss and outages on distant, pausing and throttled machines",
        flags: &["--seconds", "--timing"],
        cases: rented::cases,
        run: rented::run,
    },
    Benchmark {
        name: "ha",
        what: "the cost of three nodes compared with one",
        flags: &["--rounds", "--seconds", "--workers"],
        cases: ha::cases,
        run: ha::run,
    },
    Benchmark {
        name: "packets",
        what: "CPU time per packet, and latency beside a flood",
        flags: &["--rounds", "--seconds", "--workers", "--baseline"],
        cases: packets::cases,
        run: packets::run,
    },
    Benchmark {
        name: "floods",
        what: "a bystander's loss and login time under floods without credentials",
        flags: &["--rounds", "--seconds", "--baseline"],
        cases: floods::cases,
        run: floods::run,
    },
    Benchmark {
        name: "workers",
        what: "one packet worker compared with several",
        flags: &["--rounds", "--seconds", "--workers"],
        cases: workers::cases,
        run: workers::run,
    },
    Benchmark {
        name: "balance",
        what: "the load of each node after it becomes uneven",
        flags: &["--seconds", "--workers"],
        cases: Vec::new,
        run: balance::run,
    },
    Benchmark {
        name: "scale",
        what: "cost and outages by number of tunnels",
        flags: &["--rounds", "--seconds", "--tunnels", "--workers", "--baseline"],
        cases: scale::cases,
        run: scale::run,
    },
    Benchmark {
        name: "soak",
        what: "many idle tunnels with DPD, and a cold start",
        flags: &["--seconds", "--tunnels", "--workers", "--baseline"],
        cases: soak::cases,
        run: soak::run,
    },
    Benchmark {
        name: "churn",
        what: "memory, disk use and kernel objects over many sessions",
        flags: &["--seconds", "--tunnels", "--workers"],
        cases: Vec::new,
        run: churn::run,
    },
    Benchmark {
        name: "paper",
        what: "the paper's three tests with a strongSwan client",
        flags: &["--rounds", "--seconds", "--percent"],
        cases: paper::cases,
        run: paper::run,
    },
    Benchmark {
        name: headline::NAME,
        what: "the headline table and its plots, from handover, ha and scale",
        flags: &["--publish"],
        cases: Vec::new,
        run: headline::run,
    },
];

/// Prints each benchmark with its flags and cases.
pub fn list() {
    for benchmark in ALL {
        println!("{:<11} {}", benchmark.name, benchmark.what);
        println!("{:<11} {}", "", benchmark.flags.join(" "));
        let cases = (benchmark.cases)();
        if !cases.is_empty() {
            println!("{:<11} --cases {}", "", cases.join(","));
        }
    }
}

/// Returns the named benchmarks, or all if `names` is empty. Fails if none of them takes one of the options.
pub fn chosen(names: &[String], options: &Options) -> Result<Vec<Benchmark>> {
    let unknown = names.iter().find(|name| ALL.iter().all(|benchmark| benchmark.name != *name));
    if let Some(name) = unknown {
        let known: Vec<&str> = ALL.iter().map(|benchmark| benchmark.name).collect();
        return Err(Stop::Failed(format!("unknown benchmark {name}; available: {}", known.join(", "))));
    }
    let is_named = |one: &Benchmark| match names {
        [] => one.name != headline::NAME,
        _ => names.iter().any(|name| name == one.name),
    };
    let chosen: Vec<Benchmark> = ALL.iter().copied().filter(is_named).collect();
    for flag in options.flags() {
        let taken = chosen.iter().any(|one| one.flags.contains(&flag));
        ensure!(taken, "no chosen benchmark takes {flag}; see `cargo figures --list`");
    }
    for case in &options.cases {
        let known = chosen.iter().any(|one| (one.cases)().contains(&case.as_str()));
        ensure!(known, "no chosen benchmark has the case {case}; see `cargo figures --list`");
    }
    Ok(chosen)
}

/// Runs the benchmarks and prints their tables. Returns whether none failed.
pub fn run(chosen: &[Benchmark], options: &Options) -> Result<bool> {
    let program = select_program(options)?;
    println!("measuring {program}");
    let baseline = options.baseline.as_deref().map(describe).transpose()?;
    if let Some(baseline) = &baseline {
        println!("against {baseline}");
    }
    if cfg!(debug_assertions) {
        println!("the testbed is a debug build, which slows its built-in clients and the benchmark `commit`");
    }
    let (mut results, mut complete) = (serde_json::Map::new(), true);
    for benchmark in chosen {
        println!("\n== {}: {}", benchmark.name, benchmark.what);
        let mut dir =
            tempfile::Builder::new().prefix("pontoon-bench-").tempdir().context("temporary directory")?;
        let (load, started) = (LoadAverage::now(), Instant::now());
        let tables = (benchmark.run)(&TestEnv::new(dir.path()), options);
        let seconds = started.elapsed().as_secs_f64();
        let busy = format!("load before {}, after {}; took {seconds:.0} s", load.0, LoadAverage::now().0);
        let result = match tables {
            Ok(tables) => {
                tables.iter().for_each(|table| print!("\n{table}"));
                json!({ "tables": tables.iter().map(Table::json).collect::<Vec<Value>>(), "machine": busy })
            }
            Err(Stop::Skipped(why)) => {
                println!("   skipped: {why}");
                json!({ "skipped": why })
            }
            Err(Stop::Failed(why) | Stop::Broken(why)) => {
                println!("   failed: {why}\n   its files are kept in {}", dir.path().display());
                dir.disable_cleanup(true);
                complete = false;
                json!({ "failed": why })
            }
        };
        println!("   {busy}");
        results.insert(benchmark.name.to_owned(), result);
    }
    if let Some(path) = &options.json {
        let document =
            json!({ "machine": machine(), "program": program, "baseline": baseline, "benchmarks": results });
        let text = serde_json::to_string_pretty(&document).context("figures")?;
        fs::write(path, text).context(path.display())?;
    }
    Ok(complete)
}

/// Makes all nodes run the program to measure. Returns its path, version and profile.
fn select_program(options: &Options) -> Result<String> {
    let path = options.pontoon.clone().map_or_else(pontoon::program, Ok)?;
    let path = path.canonicalize().context(path.display())?;
    let description = describe(&path)?;
    pontoon::measure(path);
    Ok(description)
}

fn describe(program: &Path) -> Result<String> {
    let path = program.canonicalize().context(program.display())?;
    let version = exec::run(Command::new(&path).arg("version"))?;
    Ok(format!("{}: {}", path.display(), version.trim().replace('\n', "; ")))
}

/// The load averages over 1, 5 and 15 minutes.
struct LoadAverage(String);

impl LoadAverage {
    fn now() -> LoadAverage {
        let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
        LoadAverage(text.split(' ').take(3).collect::<Vec<_>>().join(" "))
    }
}

fn machine() -> Value {
    let processors = std::thread::available_parallelism().map_or(0, usize::from);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    json!({ "processors": processors, "kernel": kernel.trim() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_benchmark_is_rejected_before_running() {
        let error = chosen(&["setupp".to_owned()], &Options::default()).unwrap_err();
        assert!(
            error.to_string().contains("setup, proofs, commit, throughput, gap, memory, handover"),
            "{error}"
        );
    }

    #[test]
    fn option_that_would_be_ignored_is_rejected() {
        let accepts = |name: &str, options: &Options| chosen(&[name.to_owned()], options).is_ok();
        let relay = Options { cases: vec!["relay".into()], ..Options::default() };
        assert!(accepts("ha", &relay) && !accepts("paper", &relay));
        let tunnels = Options { tunnels: vec![5], ..Options::default() };
        assert!(accepts("scale", &tunnels) && !accepts("ha", &tunnels));
    }
}
