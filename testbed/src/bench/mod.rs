//! Gateway benchmarks, printed and never asserted: `cargo figures`, or `cargo figures setup gap --quick`.
//!
//! ```text
//!   setup       time from IKE_SA_INIT to the IKE_AUTH response, set-ups per second, CPU time of each
//!   proofs      connects by PSK, certificate and password: one node, three nodes, and strongSwan
//!   commit      durable commits and flushes of the log
//!   throughput  ESP with strongSwan and with the built-in client, compared with a strongSwan gateway
//!   gap         `kill -9` and restart under one packet per millisecond
//!   memory      resident memory by the number of tunnels
//!   handover    three nodes: the outage at a client and its phases, for every kind of failure
//!   download    three nodes: the paper's third test, 500 MB through strongSwan
//!   alarms      three nodes: handovers and elections without a failure
//!   ha          three nodes against one: throughput, CPU time, set-ups, commits, log
//!
//!   measure     CPU time of a process and of the whole machine during a workload
//!   iperf       the traffic: iperf3 between two namespaces, and its JSON output
//!   pairs       A-B-B-A rounds of two contenders, the median ratio and its confidence interval
//! ```
//!
//! Client, gateway and server share one machine, so throughput alone means little. The gateway's CPU time per gigabyte
//! is more meaningful, and a ratio within one run more so. Contenders alternate, A B A B. Every result is a median with
//! its minimum and maximum, and each table is followed by the machine's load average.

mod alarms;
mod authentication;
mod commit;
mod download;
mod gap;
mod ha;
mod handover;
pub mod iperf;
pub mod measure;
mod memory;
pub mod pairs;
mod setup;
mod table;
mod throughput;

use std::fs;
use std::path::Path;
use std::time::Instant;

use serde_json::{Value, json};

use crate::net::world::TestEnv;
use crate::support::outcome::{Context, Result, Stop};
use table::Table;

pub use iperf::{Iperf, Traffic};
pub use measure::{CpuUsage, measure};
pub use pairs::{Ratio, compare};

/// One benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Benchmark {
    pub name: &'static str,
    pub what: &'static str,
    run: fn(&TestEnv, Extent) -> Result<Vec<Table>>,
}

/// The size of a benchmark run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// A smoke test of a few seconds per benchmark.
    Quick,
    /// Long enough to publish: under three minutes per benchmark on an idle machine.
    Full,
}

impl Extent {
    fn choose<T>(self, quick: T, full: T) -> T {
        match self {
            Extent::Quick => quick,
            Extent::Full => full,
        }
    }
}

pub const ALL: &[Benchmark] = &[
    Benchmark { name: "setup", what: "tunnel set-ups: time, rate, CPU time", run: setup::run },
    Benchmark { name: "proofs", what: "connects by authentication method", run: authentication::run },
    Benchmark { name: "commit", what: "durable commits and flushes of the log", run: commit::run },
    Benchmark { name: "throughput", what: "ESP: Gbit/s and CPU time per GB", run: throughput::run },
    Benchmark { name: "gap", what: "kill -9 and restart under traffic", run: gap::run },
    Benchmark { name: "memory", what: "resident memory by number of tunnels", run: memory::run },
    Benchmark {
        name: "handover",
        what: "the outage when a tunnel's owner fails, and its phases",
        run: handover::run,
    },
    Benchmark { name: "download", what: "extra time of a download across a failure", run: download::run },
    Benchmark { name: "alarms", what: "false alarms with all CPUs busy", run: alarms::run },
    Benchmark { name: "ha", what: "the cost of three nodes compared with one", run: ha::run },
];

/// Runs the named benchmarks, or all if `names` is empty, and also writes the results to `json` if given. Returns
/// whether none failed.
pub fn run(names: &[String], extent: Extent, json: Option<&Path>) -> Result<bool> {
    let unknown = names.iter().find(|name| ALL.iter().all(|benchmark| benchmark.name != *name));
    if let Some(name) = unknown {
        let known: Vec<&str> = ALL.iter().map(|benchmark| benchmark.name).collect();
        return Err(Stop::Failed(format!("unknown benchmark {name}; available: {}", known.join(", "))));
    }
    let chosen = ALL.iter().filter(|one| names.is_empty() || names.iter().any(|name| name == one.name));
    if cfg!(debug_assertions) {
        println!("debug build: the results are meaningless; use `cargo figures`");
    }
    let (mut results, mut complete) = (serde_json::Map::new(), true);
    for benchmark in chosen {
        println!("\n== {}: {}", benchmark.name, benchmark.what);
        let dir =
            tempfile::Builder::new().prefix("pontoon-bench-").tempdir().context("temporary directory")?;
        let (load, started) = (LoadAverage::now(), Instant::now());
        let tables = (benchmark.run)(&TestEnv::new(dir.path()), extent);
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
                println!("   failed: {why}");
                complete = false;
                json!({ "failed": why })
            }
        };
        println!("   {busy}");
        results.insert(benchmark.name.to_owned(), result);
    }
    if let Some(path) = json {
        let document = json!({ "machine": machine(), "benchmarks": results });
        let text = serde_json::to_string_pretty(&document).context("figures")?;
        fs::write(path, text).context(path.display())?;
    }
    Ok(complete)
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
        let error = run(&["setupp".to_owned()], Extent::Quick, None).unwrap_err();
        assert!(
            error.to_string().contains("setup, proofs, commit, throughput, gap, memory, handover"),
            "{error}"
        );
    }
}
