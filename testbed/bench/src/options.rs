//! The command-line options of the benchmarks. `cargo figures --list` shows which benchmark takes which.

use std::path::PathBuf;

use clap::{Args, value_parser};
use testbed_net::world::cluster::ClusterSpec;
use testbed_support::outcome::{Context, Result};
use testbed_support::root;

const PROFILES: [&str; 3] = ["lan", "wan", "ci"];

/// The size of a run, the program to measure, and the destination of the results.
#[derive(Args, Clone, Debug, Default)]
pub struct Options {
    /// Run each for a few seconds, as a smoke test
    #[arg(long)]
    pub quick: bool,
    /// Run only these cases; a dimension of which no case is named runs in full
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    pub cases: Vec<String>,
    /// Repetitions of each measurement
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    pub rounds: Option<u32>,
    /// Duration of each measurement
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    pub seconds: Option<u32>,
    /// Numbers of tunnels
    #[arg(long, value_delimiter = ',', value_name = "COUNT", value_parser = value_parser!(u32).range(1..=2_000_000))]
    pub tunnels: Vec<u32>,
    /// Packet workers of each gateway node; by default the node chooses
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    pub workers: Option<u32>,
    /// Timing profile of the nodes [default: lan]
    #[arg(long, value_name = "PROFILE", value_parser = PROFILES)]
    pub timing: Option<String>,
    /// Size of the downloads, as a percentage of the paper's
    #[arg(long, value_parser = value_parser!(u32).range(1..=1_000))]
    pub percent: Option<u32>,
    /// Measure this `pontoon` program instead of building one
    #[arg(long, value_name = "PATH")]
    pub pontoon: Option<PathBuf>,
    /// Alternate with this `pontoon` program, and print the ratios to it
    #[arg(long, value_name = "PATH")]
    pub baseline: Option<PathBuf>,
    /// Directory for raw data and plots [default: target/figures]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Replace the headline table and its plots in the README and the manual
    #[arg(long, conflicts_with = "quick")]
    pub publish: bool,
    /// Also write the results to this file
    #[arg(long)]
    pub json: Option<PathBuf>,
}

impl Options {
    /// Returns `quick` in a smoke test, and `full` otherwise.
    pub(super) fn choose<T>(&self, quick: T, full: T) -> T {
        if self.quick { quick } else { full }
    }

    pub(super) fn rounds(&self, quick: u32, full: u32) -> u32 {
        self.rounds.unwrap_or(self.choose(quick, full))
    }

    pub(super) fn seconds(&self, quick: u32, full: u32) -> u32 {
        self.seconds.unwrap_or(self.choose(quick, full))
    }

    /// Returns the default cluster with the profile of `--timing`.
    pub(super) fn cluster(&self) -> ClusterSpec {
        let default = ClusterSpec::default();
        let named = PROFILES.into_iter().find(|name| self.timing.as_deref() == Some(name));
        ClusterSpec { profile: named.unwrap_or(default.profile), ..default }
    }

    /// Returns the numbers of tunnels in ascending order.
    pub(super) fn tunnels(&self, quick: &[u32], full: &[u32]) -> Vec<usize> {
        let given = if self.tunnels.is_empty() { self.choose(quick, full) } else { &self.tunnels };
        let mut counts: Vec<usize> = given.iter().map(|&count| count as usize).collect();
        counts.sort_unstable();
        counts.dedup();
        counts
    }

    /// Returns the cases of one dimension that `--cases` names, or all of them if it names none.
    pub(super) fn select<T: Copy>(&self, dimension: &[(&'static str, T)]) -> Vec<(&'static str, T)> {
        let named: Vec<_> = dimension.iter().copied().filter(|(name, _)| self.names(name)).collect();
        if named.is_empty() { dimension.to_vec() } else { named }
    }

    /// Returns whether `--cases` names this case.
    pub(super) fn names(&self, case: &str) -> bool {
        self.cases.iter().any(|name| name == case)
    }

    /// Returns the flags on the command line that only some benchmarks take.
    pub(super) fn flags(&self) -> Vec<&'static str> {
        let flags = [
            ("--rounds", self.rounds.is_some()),
            ("--seconds", self.seconds.is_some()),
            ("--tunnels", !self.tunnels.is_empty()),
            ("--workers", self.workers.is_some()),
            ("--timing", self.timing.is_some()),
            ("--baseline", self.baseline.is_some()),
            ("--percent", self.percent.is_some()),
            ("--publish", self.publish),
        ];
        flags.into_iter().filter(|(_, given)| *given).map(|(flag, _)| flag).collect()
    }

    pub(super) fn out_dir(&self) -> PathBuf {
        self.out.clone().unwrap_or_else(|| root().join("target/figures"))
    }

    /// Writes a file into the output directory and prints its path.
    pub(super) fn write(&self, name: &str, text: &str) -> Result {
        let dir = self.out_dir();
        std::fs::create_dir_all(&dir).context(dir.display())?;
        let path = dir.join(name);
        std::fs::write(&path, text).context(path.display())?;
        println!("      wrote {}", path.display());
        Ok(())
    }
}

/// Returns the names of the cases of one dimension.
pub(super) fn names_of<T>(dimension: &[(&'static str, T)]) -> Vec<&'static str> {
    dimension.iter().map(|(name, _)| *name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_restrict_only_their_own_dimension() {
        let options = Options { cases: vec!["up".into()], ..Options::default() };
        assert_eq!(options.select(&[("up", 1), ("down", 2)]), [("up", 1)]);
        assert_eq!(options.select(&[("wire", 1), ("small", 2)]), [("wire", 1), ("small", 2)]);
    }
}
