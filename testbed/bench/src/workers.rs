//! One packet worker against several on a lone node, with one TCP stream through each of many tunnels.

use std::time::Duration;

use testbed_net::fixtures::peered::{Peered, PeeredSpec};
use testbed_net::streams::Streams;
use testbed_net::world::TestEnv;
use testbed_support::outcome::{Context, Result};

use super::ha::{DIRECTIONS, LOADS};
use super::measure::measure_all;
use super::nodes;
use super::options::{Options, names_of};
use super::samples::Samples;
use super::table::{Cell, Table, short};

/// Tunnels fall on workers at random. With this many, the standard deviation of a share is under five points.
const TUNNELS: u16 = 128;
/// Time for the streams to leave slow start.
const WARM_UP: Duration = Duration::from_millis(500);
const FIGURES: [&str; 3] = ["Gbit/s", "gateway CPU-s/GB", "machine CPU-s/GB"];

pub fn cases() -> Vec<&'static str> {
    [names_of(&LOADS), names_of(&DIRECTIONS)].concat()
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let (rounds, seconds) = (options.rounds(1, 5), options.seconds(1, 3));
    let tunnels = options.choose(16, TUNNELS);
    let mut counts = vec![1, options.workers.unwrap_or(2)];
    counts.dedup();
    let mut samples = Samples::new(&["workers", "load", "direction", "figure"]);
    let mut order = counts.clone();
    for round in 1..=rounds {
        for &workers in &order {
            let peered =
                Peered::connect(env, PeeredSpec { workers: Some(workers), tunnels, ..PeeredSpec::LONE })?;
            for (load, wire_sized) in options.select(&LOADS) {
                if wire_sized {
                    peered.turn_offloads_off()?;
                }
                for (direction, download) in options.select(&DIRECTIONS) {
                    let what = format!("round {round} of {rounds}, workers = {workers}, {load}, {direction}");
                    let figures = measure(&peered, tunnels, workers, download, seconds).context(&what)?;
                    let mut shown = Vec::new();
                    for (figure, value) in figures {
                        samples.add(&[&workers.to_string(), load, direction, &figure], value);
                        shown.push(format!("{} {figure}", short(value)));
                    }
                    env.note(format_args!("{what}: {}", shown.join(", ")));
                }
            }
        }
        order.reverse();
    }
    options.write("workers.csv", &samples.csv())?;
    let title =
        format!("one node, {tunnels} tunnels and TCP streams, {rounds} alternating rounds of {seconds} s");
    Ok(vec![table(options, &samples, &counts, title)])
}

/// Returns `FIGURES` and the share of each worker.
fn measure(
    peered: &Peered,
    tunnels: u16,
    workers: u32,
    download: bool,
    seconds: u32,
) -> Result<Vec<(String, f64)>> {
    let sources: Vec<_> = (1..=tunnels).map(Peered::source).collect();
    let streams = Streams::start(peered.host(), &peered.gateway.server, &sources, download)?;
    std::thread::sleep(WARM_UP);
    let counters = || bytes_by_worker(&peered.gateway.any()?.metrics()?, workers);
    let before = counters()?;
    let time = Duration::from_secs(seconds.into());
    let usage = measure_all(&nodes::pids(&peered.gateway)?, || Ok(streams.bytes_during(time)))?;
    let carried: Vec<f64> = counters()?.iter().zip(before).map(|(after, before)| after - before).collect();
    let all: f64 = carried.iter().sum();
    let values = [usage.gbit_per_s(), usage.cpu_s_per_gb(), usage.machine_cpu_s_per_gb()];
    let shares = (0..).zip(carried).map(|(worker, bytes)| (share(worker), 100.0 * bytes / all));
    Ok(FIGURES.map(str::to_owned).into_iter().zip(values).chain(shares).collect())
}

/// Reads all workers' counters from one scrape, because the node updates them between scrapes.
fn bytes_by_worker(metrics: &str, workers: u32) -> Result<Vec<f64>> {
    let bytes_of = |worker: u32| -> Result<f64> {
        let series = format!("pontoon_worker_bytes_total{{worker=\"{worker}\"}} ");
        let count = metrics.lines().find_map(|line| line.strip_prefix(series.as_str()));
        count.context(format!("no metric {series}"))?.parse::<f64>().context(&series)
    };
    (0..workers).map(bytes_of).collect()
}

fn share(worker: u32) -> String {
    format!("% on worker {worker}")
}

fn table(options: &Options, samples: &Samples, counts: &[u32], title: String) -> Table {
    let [rate, gateway, machine] = FIGURES;
    let columns = [
        "load",
        "workers",
        rate,
        "rate ratio",
        gateway,
        "gateway ratio",
        machine,
        "machine ratio",
        "shares %",
    ];
    let mut table = Table::new(title, &columns)
        .note("ratio: to one worker in the same round; shares: of the bytes, by worker; the peer is a second pontoon");
    for (load, _) in options.select(&LOADS) {
        for (direction, _) in options.select(&DIRECTIONS) {
            for &workers in counts {
                let count = workers.to_string();
                let mut row = vec![Cell::Text(format!("{load}, {direction}")), count.as_str().into()];
                for figure in FIGURES {
                    let key = [count.as_str(), load, direction, figure];
                    row.extend([samples.cell(&key), samples.ratio(&key, &["1", load, direction, figure])]);
                }
                let share_of = |worker| samples.cell(&[&count, load, direction, &share(worker)]).to_string();
                row.push(Cell::Text((0..workers).map(share_of).collect::<Vec<_>>().join(", ")));
                table.row(row);
            }
        }
    }
    table
}
