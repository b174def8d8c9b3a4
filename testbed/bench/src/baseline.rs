//! Alternates the measured program with that of `--baseline`, so that both meet the same state of the machine.
//!
//! A benchmark lists `--baseline` among its flags, measures inside [`alternate`], and starts the key of each sample with
//! the program's name. [`cells`] then fills the [`COLUMNS`] of a table.

use testbed_net::world::pontoon;
use testbed_support::outcome::{Context, Result};

use super::options::Options;
use super::samples::Samples;
use super::table::Cell;

pub const MEASURED: &str = "measured";
pub const BASELINE: &str = "baseline";
pub const COLUMNS: [&str; 3] = [MEASURED, BASELINE, "ratio"];

/// Calls `run` with the name of each program in each round, as A B, B A. Nodes that `run` starts run that program.
pub fn alternate(options: &Options, rounds: u32, mut run: impl FnMut(&'static str) -> Result) -> Result {
    let measured = pontoon::program()?;
    let mut programs = vec![(MEASURED, measured.clone())];
    if let Some(path) = &options.baseline {
        programs.push((BASELINE, path.canonicalize().context(path.display())?));
    }
    for _ in 0..rounds {
        for (name, path) in &programs {
            pontoon::measure(path.clone());
            let outcome = run(name);
            pontoon::measure(measured.clone());
            outcome?;
        }
        programs.reverse();
    }
    Ok(())
}

/// Returns the values of both programs, and their ratio within each round. `key` omits the program's name.
pub fn cells(samples: &Samples, key: &[&str]) -> [Cell; 3] {
    let [measured, baseline] = [MEASURED, BASELINE].map(|program| [&[program][..], key].concat());
    [samples.cell(&measured), samples.cell(&baseline), samples.ratio(&measured, &baseline)]
}
