//! Many runs, each a process of its own, and what they came to.

use std::collections::BTreeMap;
use std::fmt;
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};
use testbed::support::parallel::{processors, side_by_side};

use super::checker::{Invariant, listen_for_panics};
use super::faults::Fault;
use super::kernel;
use super::profile::{stretched, timing};
use super::self_test::Sabotage;
use super::world::World;

const MS_PER_HOUR: f64 = 3_600_000.0;

/// Seconds with faults from which on a series must have seen everything.
const LONG_S: u64 = 300;

/// One seed of so many has tiny blocks and snapshots: no guest lives to the end of a block of the usual size.
const TINY_EACH: u64 = 4;

/// What one run came to.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Run {
    pub seed: u64,
    pub simulated_ms: u64,
    pub processor_ms: u64,
    /// Of everything that happened, in its order.
    pub digest: u64,
    pub packets: u64,
    pub commits: u64,
    pub takeovers: u64,
    pub reservations: u64,
    pub departures: u64,
    pub successors: u64,
    pub connects: u64,
    pub answers: u64,
    pub repeats: u64,
    pub discontinuities: u64,
    pub lost_entries: u64,
    /// Connections that clients had to make again after a restore.
    pub forfeited: u64,
    pub faults: BTreeMap<String, u64>,
    /// The invariant, and what is wrong.
    pub violations: Vec<(String, String)>,
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub from: u64,
    pub seeds: u64,
    pub twice: u64,
    pub storm: u64,
}

impl Run {
    /// Runs here and now: the first and only run of this process.
    pub fn of(seed: u64, storm: u64, plant: Option<Invariant>, tells: bool) -> Run {
        let dir = tempfile::tempdir().expect("there is room for a directory");
        if seed.is_multiple_of(TINY_EACH) {
            ipsec::tiny::turn_on();
        }
        listen_for_panics();
        kernel::begin(seed);
        let mut world = World::new(seed, dir.path(), tells);
        if let Some(fault) = plant {
            world.judge.lock().plant(fault);
        }
        world.run(1_000 * storm);
        let judge = world.judge.lock();
        let sum = |of: fn(&super::client::Guest) -> u64| world.guests.iter().map(of).sum();
        Run {
            seed,
            simulated_ms: world.now,
            processor_ms: kernel::processor_ms(),
            digest: judge.digest(),
            packets: judge.packets,
            commits: judge.commits,
            takeovers: judge.takeovers,
            reservations: judge.reservations,
            departures: judge.departures,
            successors: judge.successors,
            connects: sum(|guest| guest.connects),
            answers: sum(|guest| guest.answers),
            repeats: judge.repeats,
            discontinuities: judge.discontinuities,
            lost_entries: judge.lost_entries,
            forfeited: sum(|guest| guest.forfeited),
            faults: world.counts.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect(),
            violations: judge
                .violations
                .iter()
                .map(|violation| (format!("{:?}", violation.invariant), violation.to_string()))
                .collect(),
        }
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("plain values have a form")
    }

    /// In a process of its own. A process that ends otherwise is a violation, too.
    pub fn elsewhere(seed: u64, storm: u64, sabotage: Option<Sabotage>) -> Run {
        // Also when the program was built anew meanwhile.
        let mut command = Command::new("/proc/self/exe");
        command.args([&seed.to_string(), "--alone", "--storm", &storm.to_string()]);
        command.args(["--profile", timing().raft.profile]);
        match sabotage {
            Some(Sabotage::Planted(fault)) => command.args(["--plant", &format!("{fault:?}")]),
            Some(Sabotage::Mutant(mutant)) => command.env("PONTOON_MUTANT", (mutant as usize).to_string()),
            None => &mut command,
        };
        let output = command.stderr(Stdio::piped()).output();
        let broken = |why: String| Run { seed, violations: vec![("S24".into(), why)], ..Run::default() };
        match output {
            Ok(output) => serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
                broken(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim()))
            }),
            Err(error) => broken(error.to_string()),
        }
    }

    /// Whether this invariant is the first that does not hold.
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
        self.departures += other.departures;
        self.successors += other.successors;
        self.connects += other.connects;
        self.answers += other.answers;
        self.repeats += other.repeats;
        self.discontinuities += other.discontinuities;
        self.lost_entries += other.lost_entries;
        self.forfeited += other.forfeited;
        for (name, count) in other.faults {
            *self.faults.entry(name).or_default() += count;
        }
        self.violations.extend(other.violations);
    }

    /// What a long series must have seen, and this one has not: then it proves less than it seems to.
    fn missed(&self) -> Vec<String> {
        let mut missed = Vec::new();
        if self.faults.len() < Fault::KINDS {
            missed.push(format!("{} of {} kinds of faults", Fault::KINDS - self.faults.len(), Fault::KINDS));
        }
        for (what, count) in [
            ("a takeover", self.takeovers),
            ("a further block", self.reservations),
            ("a node that has left", self.departures),
            ("a node in the place of a dead one", self.successors),
            ("a discontinuity that lost entries", self.lost_entries),
        ] {
            if count == 0 {
                missed.push(what.to_owned());
            }
        }
        missed
    }
}

impl Plan {
    /// Runs all seeds and prints the totals, and of each that fails its violations. True when none does.
    pub fn carry_out(self) -> bool {
        let Plan { from, seeds, twice, storm } = self;
        let runs = side_by_side(processors(), from..from + seeds, |seed| self.run(seed));
        let failed = runs.iter().filter(|run| !run.violations.is_empty()).count();
        let mut total = Run::default();
        runs.into_iter().for_each(|run| total.add(run));
        println!("{seeds} seeds, {twice} of them twice, {failed} failed");
        println!("{total}");
        let missed = if seeds * storm >= stretched(LONG_S) { total.missed() } else { Vec::new() };
        if !missed.is_empty() {
            println!("never seen: {}", missed.join(", "));
        }
        failed == 0 && missed.is_empty()
    }

    /// One seed. That it fails is told at once: a series may take hours.
    fn run(self, seed: u64) -> Run {
        let Plan { from, twice, storm, .. } = self;
        let mut run = Run::elsewhere(seed, storm, None);
        if seed - from < twice && Run::elsewhere(seed, storm, None).digest != run.digest {
            run.violations.push(("Replay".into(), "the second run of this seed was another one".into()));
        }
        if !run.violations.is_empty() {
            let replay = format!("cargo sim {seed} --storm {storm} --profile {}", timing().raft.profile);
            let violations: Vec<&str> = run.violations.iter().map(|(_, what)| what.as_str()).collect();
            println!("seed {seed} fails; `{replay}` tells what happens\n  {}", violations.join("\n  "));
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
            "{} packets to clients judged, {} entries, {} takeovers, {} further blocks, {} nodes left, {} replaced, {} connections, {} answers, {} packets came twice after a crash",
            self.packets,
            self.commits,
            self.takeovers,
            self.reservations,
            self.departures,
            self.successors,
            self.connects,
            self.answers,
            self.repeats
        )?;
        let Run { discontinuities, lost_entries, forfeited, .. } = self;
        writeln!(
            f,
            "{discontinuities} discontinuities lost {lost_entries} entries and {forfeited} connections"
        )?;
        write!(
            f,
            "{simulated:.3} simulated hours, {:.1} for each hour of a processor; {} violations",
            simulated / processor.max(f64::MIN_POSITIVE),
            self.violations.len()
        )
    }
}
