//! Runs a series of seeds, each in its own process, and sums their results.

use std::collections::BTreeMap;
use std::fmt;
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};
use testbed_support::parallel::{parallel_map, processors};

use super::checker::{Invariant, listen_for_panics};
use super::faults::Fault;
use super::libc;
use super::liveness::Case;
use super::profile::{scaled, timing};
use super::self_test::Defect;
use super::world::World;

const MS_PER_HOUR: f64 = 3_600_000.0;

/// Total seconds of faults from which a series must have covered every fault and event.
const LONG_S: u64 = 300;

/// One seed in this many uses tiny blocks and snapshots, because no client exhausts a block of the normal size.
const TINY_EVERY: u64 = 4;

/// One seed in this many ends with the loss of the majority and a recovery.
const RECOVERY_EVERY: u64 = 3;

/// One of this many seeds has `steering = "own"`.
const OWN_EVERY: u64 = 5;

/// In place of the kinds of faults, these select the walk of `operators` and the two runs of `liveness`. Each is also the
/// name of its flag.
pub const OPERATORS: &str = "operators";
pub const SINGLE: &str = "single-fault";
pub const PERMANENT: &str = "liveness";

/// The results of one run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Run {
    pub seed: u64,
    pub simulated_ms: u64,
    pub processor_ms: u64,
    /// Hash of all events, in order.
    pub digest: u64,
    pub packets: u64,
    pub commits: u64,
    pub takeovers: u64,
    pub reservations: u64,
    pub checks: u64,
    pub departures: u64,
    pub successors: u64,
    pub connects: u64,
    pub answers: u64,
    pub repeats: u64,
    pub discontinuities: u64,
    pub lost_entries: u64,
    pub recoveries: u64,
    /// Connections that clients had to re-establish after a restore.
    pub forfeited: u64,
    /// In the runs of `liveness`, the time until the service was back, and the seed of the longest.
    pub outage_ms: Option<(u64, u64)>,
    pub faults: BTreeMap<String, u64>,
    /// The invariant and description of each violation.
    pub violations: Vec<(String, String)>,
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub from: u64,
    pub seeds: u64,
    pub twice: u64,
    pub storm: u64,
    /// `OPERATORS`, `SINGLE` or `PERMANENT`, instead of an ordinary run.
    pub mode: Option<&'static str>,
}

impl Run {
    /// Runs a seed in this process, which must not execute any other run.
    pub fn in_process(
        seed: u64,
        storm: u64,
        inject: Option<Invariant>,
        only_faults: Vec<String>,
        verbose: bool,
    ) -> Run {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        if seed.is_multiple_of(TINY_EVERY) {
            ipsec::tiny::turn_on();
        }
        listen_for_panics();
        libc::enter_simulation(seed);
        let mode = [OPERATORS, SINGLE, PERMANENT].into_iter().find(|mode| only_faults == [*mode]);
        let machines = match mode {
            Some(OPERATORS) => Some((if seed.is_multiple_of(3) { 5 } else { 4 }, false)),
            Some(SINGLE) => Some(Case::of(seed).machines()),
            _ => None,
        };
        let mut world = World::with_machines(seed, machines, dir.path(), verbose);
        let has_any_steering = only_faults.is_empty() || mode == Some(PERMANENT);
        if (seed + 1).is_multiple_of(OWN_EVERY) && inject.is_none() && has_any_steering {
            world.use_own_addresses();
        }
        world.only_faults = only_faults;
        if let Some(fault) = inject {
            world.checker.lock().inject(fault);
        }
        let mut outage_ms = None;
        match mode {
            Some(OPERATORS) => world.walk_operations(),
            Some(SINGLE) => outage_ms = Some((world.run_single_fault(Case::of(seed)), seed)),
            Some(_) => outage_ms = Some((world.run_permanent_faults(1_000 * storm), seed)),
            None => world.run(1_000 * storm, seed.is_multiple_of(RECOVERY_EVERY)),
        }
        let checker = world.checker.lock();
        let sum = |of: fn(&super::client::SimClient) -> u64| world.clients.iter().map(of).sum();
        Run {
            seed,
            simulated_ms: world.now,
            processor_ms: libc::processor_ms(),
            digest: checker.digest(),
            packets: checker.packets,
            commits: checker.commits,
            takeovers: checker.takeovers,
            reservations: checker.reservations,
            checks: checker.checks,
            departures: checker.departures,
            successors: checker.successors,
            connects: sum(|client| client.connects),
            answers: sum(|client| client.answers),
            repeats: checker.repeats,
            discontinuities: checker.discontinuities,
            lost_entries: checker.lost_entries,
            recoveries: checker.replaced.len() as u64,
            forfeited: sum(|client| client.forfeited),
            outage_ms,
            faults: world.counts.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect(),
            violations: checker
                .violations
                .iter()
                .map(|violation| (format!("{:?}", violation.invariant), violation.to_string()))
                .collect(),
        }
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("plain values are serializable")
    }

    /// Runs a seed in a child process. An abnormal exit counts as a violation.
    pub fn in_subprocess(seed: u64, storm: u64, defect: Option<Defect>, only_faults: &[&str]) -> Run {
        // This path works even if the program has been rebuilt since it started.
        let mut command = Command::new("/proc/self/exe");
        command.args([&seed.to_string(), "--alone", "--storm", &storm.to_string()]);
        command.args(["--profile", timing().raft.profile]);
        command.args(only_faults.iter().flat_map(|name| ["--fault", name]));
        match defect {
            Some(Defect::Injected(fault)) => command.args(["--plant", &format!("{fault:?}")]),
            Some(Defect::Mutant(mutant)) => command.env("PONTOON_MUTANT", (mutant as usize).to_string()),
            None => &mut command,
        };
        let output = command.stderr(Stdio::piped()).output();
        let broken = |why: String| Run { seed, violations: vec![("NoPanic".into(), why)], ..Run::default() };
        match output {
            Ok(output) => serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
                broken(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim()))
            }),
            Err(error) => broken(error.to_string()),
        }
    }

    /// Returns whether the first violation is of `invariant`.
    pub fn breaks(&self, invariant: Invariant) -> bool {
        self.violations.first().is_some_and(|(found, _)| *found == format!("{invariant:?}"))
    }

    fn add(&mut self, other: Run) {
        self.simulated_ms += other.simulated_ms;
        self.processor_ms += other.processor_ms;
        self.packets += other.packets;
        self.commits += other.commits;
        self.takeovers += other.takeovers;
        self.reservations += other.reservations;
        self.checks += other.checks;
        self.departures += other.departures;
        self.successors += other.successors;
        self.connects += other.connects;
        self.answers += other.answers;
        self.repeats += other.repeats;
        self.discontinuities += other.discontinuities;
        self.lost_entries += other.lost_entries;
        self.recoveries += other.recoveries;
        self.forfeited += other.forfeited;
        self.outage_ms = self.outage_ms.max(other.outage_ms);
        for (name, count) in other.faults {
            *self.faults.entry(name).or_default() += count;
        }
        self.violations.extend(other.violations);
    }

    /// Returns the faults and events that a long series must cover but this one did not.
    fn missed(&self) -> Vec<String> {
        let mut missed = Vec::new();
        if self.faults.len() < Fault::KINDS {
            missed.push(format!("{} of {} kinds of faults", Fault::KINDS - self.faults.len(), Fault::KINDS));
        }
        for (what, count) in [
            ("a takeover", self.takeovers),
            ("an additional block", self.reservations),
            ("a liveness check", self.checks),
            ("a node that has left", self.departures),
            ("a replacement of a dead node", self.successors),
            ("a discontinuity that lost entries", self.lost_entries),
            ("a recovery", self.recoveries),
        ] {
            if count == 0 {
                missed.push(what.to_owned());
            }
        }
        missed
    }
}

impl Plan {
    /// Runs all seeds, and prints the totals and the violations of failing seeds. Returns whether all passed.
    pub fn execute(self) -> bool {
        let Plan { from, seeds, twice, storm, mode } = self;
        let runs = parallel_map(processors(), from..from + seeds, |seed| self.run(seed));
        let failed = runs.iter().filter(|run| !run.violations.is_empty()).count();
        let mut total = Run::default();
        runs.into_iter().for_each(|run| total.add(run));
        println!("{seeds} seeds, {twice} of them twice, {failed} failed");
        println!("{total}");
        let missed =
            if mode.is_none() && seeds * storm >= scaled(LONG_S) { total.missed() } else { Vec::new() };
        if !missed.is_empty() {
            println!("never seen: {}", missed.join(", "));
        }
        failed == 0 && missed.is_empty()
    }

    /// Runs one seed. Reports a failure immediately, because a series may take hours.
    fn run(self, seed: u64) -> Run {
        let Plan { from, twice, storm, mode, .. } = self;
        let only = mode.as_slice();
        let mut run = Run::in_subprocess(seed, storm, None, only);
        if seed - from < twice && Run::in_subprocess(seed, storm, None, only).digest != run.digest {
            run.violations.push(("Replay".into(), "the second run of this seed differed".into()));
        }
        if !run.violations.is_empty() {
            let faults =
                mode.map(|mode| format!("--{mode} ")).unwrap_or_default() + &format!("--storm {storm}");
            let replay = format!("cargo sim {seed} {faults} --profile {}", timing().raft.profile);
            let violations: Vec<&str> = run.violations.iter().map(|(_, what)| what.as_str()).collect();
            println!("seed {seed} fails; `{replay}` shows the events\n  {}", violations.join("\n  "));
        }
        run
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let simulated = self.simulated_ms as f64 / MS_PER_HOUR;
        let processor = self.processor_ms as f64 / MS_PER_HOUR;
        let faults: Vec<String> = self.faults.iter().map(|(name, count)| format!("{name} {count}")).collect();
        writeln!(f, "faults: {}", faults.join(", "))?;
        writeln!(
            f,
            "{} packets to clients checked, {} entries, {} takeovers, {} additional blocks, {} liveness checks, {} nodes \
             left, {} replaced, {} connections, {} replies, {} packets duplicated after a crash",
            self.packets,
            self.commits,
            self.takeovers,
            self.reservations,
            self.checks,
            self.departures,
            self.successors,
            self.connects,
            self.answers,
            self.repeats
        )?;
        let Run { discontinuities, recoveries, lost_entries, forfeited, .. } = self;
        writeln!(
            f,
            "{discontinuities} discontinuities, {recoveries} of them recoveries, lost {lost_entries} entries and {forfeited} connections"
        )?;
        if let Some((ms, seed)) = self.outage_ms {
            writeln!(f, "longest outage without own addresses: {ms} ms (seed {seed})")?;
        }
        write!(
            f,
            "{simulated:.3} simulated hours, {:.1} per CPU hour; {} violations",
            simulated / processor.max(f64::MIN_POSITIVE),
            self.violations.len()
        )
    }
}
