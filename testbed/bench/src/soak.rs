//! Many idle tunnels on three nodes with the default DPD and rekey times, and their recovery from a cold start.
//!
//! In the cold start all nodes are killed and lose their high-water marks, as in a power cut, so that the gateway must
//! rekey every SA before it carries traffic. `--cases cold-start --tunnels N` runs it alone. In `few-send`, only a
//! tenth of the tunnels sends until those have recovered.

use std::time::{Duration, Instant};

use testbed_net::fixtures::single_node::UNSET;
use testbed_net::population::Population;
use testbed_net::world::TestEnv;
use testbed_net::world::cluster::Cluster;
use testbed_support::outcome::Result;

use super::options::{Options, names_of};
use super::scale::{self, PATIENCE};
use super::table::{Cell, Table, quantile, short, sorted};
use super::{baseline, nodes};

const PROGRESS_SECONDS: u32 = 30;
/// Covers reading the log and the election before the first tunnel answers.
const COLD_START_PATIENCE: Duration = Duration::from_secs(90);

type Figures = Vec<(&'static str, Cell)>;

#[derive(Clone, Copy)]
enum Phase {
    Idle,
    ColdStart,
    FewSend,
}

const PHASES: [(&str, Phase); 3] =
    [("idle", Phase::Idle), ("cold-start", Phase::ColdStart), ("few-send", Phase::FewSend)];

pub fn cases() -> Vec<&'static str> {
    names_of(&PHASES)
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let mut tables = Vec::new();
    for count in options.tunnels(&[200], &[100_000]) {
        baseline::alternate(options, 1, |program| {
            tables.push(measure(env, options, program, count)?);
            Ok(())
        })?;
    }
    Ok(tables)
}

fn measure(env: &TestEnv, options: &Options, program: &str, count: usize) -> Result<Table> {
    let mut cluster = scale::start_cluster(env, options, UNSET, true)?;
    let population = Population::start(&cluster.client)?;
    let started = Instant::now();
    scale::connect(env, &population, count)?;
    let mut table = Table::new(format!("three nodes, {count} tunnels"), &["figure", program])
        .note("recovery: from the restart to a tunnel's first reply; echoes go round at 10,000 per second");
    table.row(vec![scale::SETUPS.into(), Cell::Number(count as f64 / started.elapsed().as_secs_f64())]);
    for (_, phase) in options.select(&PHASES) {
        let figures = match phase {
            Phase::Idle => idle(env, &cluster, &population, options.seconds(2, 600))?,
            Phase::ColdStart => cold_start(env, &mut cluster, &population)?,
            Phase::FewSend => few_send(&mut cluster, &population)?,
        };
        for (figure, cell) in figures {
            env.note(format_args!("{figure}: {cell}"));
            table.row(vec![figure.into(), cell]);
        }
    }
    Ok(table)
}

fn idle(env: &TestEnv, cluster: &Cluster, population: &Population, seconds: u32) -> Result<Figures> {
    let term = || cluster.any()?.metric("pontoon_raft_term", "");
    let (first_takeovers, first_term) = (nodes::takeovers(cluster)?, term()?);
    scale::wait_for_history(cluster)?;
    let mut percents = Vec::new();
    for start in (0..seconds).step_by(PROGRESS_SECONDS as usize) {
        let step = PROGRESS_SECONDS.min(seconds - start);
        let percent = scale::cpu_percent(cluster, step)?;
        env.note(format_args!("{} of {seconds} s: {} % CPU per node", start + step, short(percent)));
        percents.push(percent);
    }
    let census = population.run(|clients| clients.census(PATIENCE))?;
    explain_losses(env, cluster, &census.lost_examples)?;
    let memory = |edge| Ok(cluster.node(edge).resident_kib()? as f64 / 1_024.0);
    Ok(vec![
        ("idle time, s", Cell::Number(seconds.into())),
        ("takeovers during the set-ups", Cell::Number(first_takeovers)),
        ("takeovers while idle", Cell::Number(nodes::takeovers(cluster)? - first_takeovers)),
        ("Raft terms while idle", Cell::Number(term()? - first_term)),
        ("CPU per node, % of a core", Cell::spread(&percents)),
        (
            "resident memory per node, MiB",
            Cell::spread(&cluster.edges().map(memory).collect::<Result<Vec<_>>>()?),
        ),
        ("tunnels lost while idle", Cell::Number(census.lost as f64)),
    ])
}

/// Reboots all nodes, and returns when they were started.
fn cut_power(cluster: &mut Cluster) -> Result<Instant> {
    cluster.edges().try_for_each(|edge| cluster.kill(edge))?;
    cluster.edges().try_for_each(|edge| cluster.reboot(edge))?;
    let restarted = Instant::now();
    cluster.edges().try_for_each(|edge| cluster.restart(edge))?;
    Ok(restarted)
}

fn few_send(cluster: &mut Cluster, population: &Population) -> Result<Figures> {
    let restarted = cut_power(cluster)?;
    let census = population.run(|clients| clients.sample_census(10, COLD_START_PATIENCE))?;
    let last = census.answered_at.iter().max().map_or(f64::NAN, |&at| (at - restarted).as_secs_f64());
    Ok(vec![
        ("recovery of the tenth that sends, s", Cell::Number(last)),
        ("tunnels lost of that tenth", Cell::Number(census.lost as f64)),
    ])
}

fn cold_start(env: &TestEnv, cluster: &mut Cluster, population: &Population) -> Result<Figures> {
    let restarted = cut_power(cluster)?;
    let census = population.run(|clients| clients.census(COLD_START_PATIENCE))?;
    explain_losses(env, cluster, &census.lost_examples)?;
    let delays: Vec<f64> = census.answered_at.iter().map(|&at| (at - restarted).as_secs_f64()).collect();
    let delays = sorted(&delays);
    Ok(vec![
        ("recovery of the first tunnel, s", quantile(&delays, 0.0).into()),
        ("recovery of half of the tunnels, s", quantile(&delays, 0.5).into()),
        ("recovery of the last tunnel, s", quantile(&delays, 1.0).into()),
        ("takeovers during the recovery", Cell::Number(nodes::takeovers(cluster)?)),
        ("tunnels lost in the cold start", Cell::Number(census.lost as f64)),
    ])
}

/// Prints the state of each lost client, its SAs in the cluster, and the nodes' log lines about it, which name the reason.
pub fn explain_losses(env: &TestEnv, cluster: &Cluster, lost: &[(String, String)]) -> Result {
    for (name, state) in lost {
        let is_about = |text: &str| {
            text.contains(name.as_str())
                && text.split(|it: char| !it.is_alphanumeric()).any(|word| word == name)
        };
        env.note(format_args!("lost {name}: {state}"));
        for (edge, log) in cluster.logs() {
            log.lines()
                .filter(|line| is_about(line))
                .for_each(|line| env.note(format_args!("  {edge}: {line}")));
        }
        let listed = cluster.any()?.json(&["sas", "--peer", name])?;
        let sas = listed["sas"].as_array().into_iter().flatten().map(ToString::to_string);
        sas.filter(|sa| is_about(sa)).for_each(|sa| env.note(format_args!("  in the cluster: {sa}")));
    }
    Ok(())
}
