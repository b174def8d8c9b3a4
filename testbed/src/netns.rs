//! `cargo netns`: runs the scenarios that the command line names.

use std::num::NonZeroUsize;

use clap::Args;
use testbed_support::outcome::Result;
use testbed_support::summary::summarise;
use testbed_support::{cargo, ensure};

use crate::package;
use crate::suite::{Selection, Suite};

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
    let profile = if options.full { "full-size" } else { "full" };
    let mut scenarios = suite.list(&Selection::new(profile, "all()"))?;
    if options.list {
        return cargo::run(scenarios[0].command().arg("--describe")).map(|()| true);
    }
    for word in &options.names {
        let is_known = scenarios.iter().any(|scenario| selects(word, &scenario.name));
        ensure!(is_known, "no scenario name starts with {word}; see `cargo netns --list`");
    }
    if !options.names.is_empty() {
        scenarios.retain(|scenario| options.names.iter().any(|word| selects(word, &scenario.name)));
    }
    let program = options.release.then(package::release_program).transpose()?;
    let items = suite.run(&Selection::of(profile, &scenarios), &scenarios, |nextest| {
        nextest.args(["--test-threads", &options.jobs.to_string(), "--success-output", "immediate"]);
        nextest.envs(program.map(|path| ("PONTOON_PROGRAM", path)))
    })?;
    Ok(summarise(&items))
}

/// Returns whether `word` is a prefix of the name of `scenario`, or all of its old name.
fn selects(word: &str, scenario: &str) -> bool {
    scenario.starts_with(word) || OLD_NAMES.lines().any(|line| line.split_whitespace().eq([word, scenario]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_and_whole_old_names_select_scenarios() {
        for (word, scenario, selected) in [
            ("radius", "radius::disconnect", true),
            ("s8-radius-disconnect", "radius::disconnect", true),
            ("s8-radius", "radius::disconnect", false),
            ("n2-faults", "chaos::faults", true),
            ("n", "chaos::faults", false),
            ("n", "nat::rebinding", true),
        ] {
            assert_eq!(selects(word, scenario), selected, "{word} {scenario}");
        }
    }
}
