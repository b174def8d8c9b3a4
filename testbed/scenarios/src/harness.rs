//! Presents the scenarios as tests, with the command line of libtest. One process runs one scenario at a time.

use std::fs::File;
use std::path::Path;
use std::time::Instant;

use libtest_mimic::{Arguments, Trial};
use testbed_net::charon::newer;
use testbed_net::vm::image;
use testbed_net::world::TestEnv;
use testbed_support::exec::{own_program, settle_disk, tail};
use testbed_support::host_stall::{HostStall, StallMonitor};
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::sandbox;

/// Runs or lists the scenarios that the command line selects. Returns whether none failed.
pub fn main() -> Result<bool> {
    if std::env::args().any(|word| word == "--describe") {
        let mut all = crate::all();
        all.sort_by_key(|scenario| scenario.name);
        all.iter().for_each(|scenario| println!("{:<38} {}", scenario.name, scenario.description));
        return Ok(true);
    }
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    let trial = |scenario: crate::Scenario| {
        Trial::test(scenario.name, move || {
            println!("{}: {} ({})", scenario.name, scenario.description, scenario.file);
            match sandbox::require().and_then(|()| run(scenario.run)) {
                Err(Stop::Skipped(why)) => println!("skipped: {why}"),
                result => result?,
            }
            Ok(())
        })
    };
    let trials: Vec<Trial> = crate::all().into_iter().map(trial).collect();
    if !arguments.list && sandbox::require().is_ok() {
        for trial in trials.iter().filter(|trial| !sandbox::inside() && !arguments.is_filtered_out(trial)) {
            // The scenario reports what is missing.
            download_peers(trial.name()).unwrap_or_else(|why| println!("{why}"));
        }
        sandbox::enter()?;
    }
    Ok(!libtest_mimic::run(&arguments, trials).has_failed())
}

/// Installs the peers that a scenario needs and the host lacks. The sandbox has no network for that.
fn download_peers(scenario: &str) -> Result {
    let install = match scenario {
        _ if scenario.starts_with("post_quantum::mlkem") => newer::install,
        _ if scenario.starts_with("interop::") => image::install,
        "host_firewall::firewalld" | "host_firewall::ufw" => testbed_net::world::firewall::install,
        _ => return Ok(()),
    };
    // Scenarios in other processes may need the same download.
    let program = File::open(own_program()?)?;
    program.lock()?;
    install()
}

/// Runs one scenario. A failure during a host stall is inconclusive, so it is repeated once, unless it violated an
/// invariant.
pub fn run(scenario: impl Fn(&TestEnv) -> Result) -> Result {
    match attempt(&scenario)? {
        (Err(Stop::Failed(why)), stall) if stall.explains_lateness() => {
            println!("repeated: {stall}: {why}");
            attempt(&scenario)?.0
        }
        (result, _) => result,
    }
}

/// Runs a scenario once in a temporary directory, which is kept on failure.
fn attempt(scenario: impl Fn(&TestEnv) -> Result) -> Result<(Result, HostStall)> {
    let mut dir = tempfile::Builder::new().prefix("pontoon-bed-").tempdir().context("temporary folder")?;
    settle_disk();
    let (start, monitor) = (Instant::now(), StallMonitor::start(dir.path())?);
    let env = TestEnv::new(dir.path())
        .full(std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "full-size"));
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| scenario(&env)))
        .unwrap_or_else(|_| Err("the scenario panicked".into()));
    let (took, stall) = (start.elapsed(), monitor.finish());
    if result.as_ref().is_err_and(|stop| !stop.is_skip()) {
        show_logs(dir.path());
        dir.disable_cleanup(true);
        println!("      its files are kept in {}", dir.path().display());
    }
    println!("      took {:.1} s; {stall}", took.as_secs_f64());
    Ok((result, stall))
}

/// Prints the end of every log in a directory. On an ephemeral CI machine, nothing else survives.
fn show_logs(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        if path.is_dir() {
            show_logs(&path);
        } else if path.file_name().is_some_and(|name| name == "log" || name == "output")
            && let Ok(bytes) = std::fs::read(&path)
            && !bytes.is_empty()
        {
            println!("      --- the end of {}", path.display());
            println!("{}", tail(&String::from_utf8_lossy(&bytes), 40));
        }
    }
}
