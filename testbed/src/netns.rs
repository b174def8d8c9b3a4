//! `cargo netns`: runs the scenarios that the command line names.

use std::num::NonZeroUsize;

use clap::Args;
use testbed_support::outcome::Result;
use testbed_support::summary::summarise;
use testbed_support::{cargo, ensure};

use crate::suite::{Mode, Suite};
use crate::{package, tiers};

const OLD_NAMES: &str = include_str!("../scenarios/old-names.txt");

#[derive(Args, Debug)]
pub struct Options {
    names: Vec<String>,
    /// List the scenarios without running them
    #[arg(long)]
    list: bool,
    /// Run at full size, which takes hours instead of minutes
    #[arg(long)]
    full: bool,
    /// Test a release build of pontoon, as the full tier does for the scenarios that check times
    #[arg(long)]
    release: bool,
    /// Run this many in parallel, apart from those that need the whole machine
    #[arg(long, short, default_value = "1")]
    jobs: NonZeroUsize,
}

/// Returns whether no scenario failed.
pub fn run(options: &Options) -> Result<bool> {
    let suite = Suite::build(&["--test", "scenarios"])?;
    if options.list {
        return cargo::run(suite.tests[0].command().arg("--describe")).map(|()| true);
    }
    for prefix in &options.names {
        let is_known = suite.tests.iter().any(|test| selects(prefix, &test.name));
        ensure!(is_known, "no scenario name starts with {prefix}; see `cargo netns --list`");
    }
    let (exclusive, parallel): (Vec<_>, Vec<_>) = suite
        .tests
        .iter()
        .filter(|test| {
            options.names.is_empty() || options.names.iter().any(|prefix| selects(prefix, &test.name))
        })
        .partition(|test| tiers::is_exclusive(test));
    let program =
        options.release.then(package::release_program).transpose()?.map(|path| path.display().to_string());
    let size = options.full.then_some(("NEXTEST_PROFILE", "full-size"));
    let variables =
        &Vec::from_iter(size.into_iter().chain(program.as_deref().map(|path| ("PONTOON_PROGRAM", path))));
    let mut items = suite.run(&parallel, Mode { jobs: options.jobs.get(), variables, verbose: true })?;
    items.extend(suite.run(&exclusive, Mode { jobs: 1, variables, verbose: true })?);
    Ok(summarise(&items))
}

/// Returns whether `prefix` selects a scenario. A prefix of old names selects exactly what it did under those names.
fn selects(prefix: &str, scenario: &str) -> bool {
    let mut renamed = OLD_NAMES.lines().filter(|line| line.starts_with(prefix)).peekable();
    match renamed.peek() {
        Some(_) => renamed.any(|line| line.split_whitespace().nth(1) == Some(scenario)),
        None => scenario.starts_with(prefix),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_new_prefixes_select_scenarios() {
        for (prefix, scenario, selected) in [
            ("radius", "radius::disconnect", true),
            ("s8-radius-disconnect", "radius::disconnect", true),
            ("c1", "failover::owner_killed", true),
            ("n", "chaos::faults", true),
            ("n", "nat::rebinding", false),
            ("nat", "chaos::faults", false),
        ] {
            assert_eq!(selects(prefix, scenario), selected, "{prefix} {scenario}");
        }
    }
}
