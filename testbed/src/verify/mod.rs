//! `cargo verify`: the steps of the three test tiers.
//!
//! ```text
//!   build ─┬─ tests, spec, scenarios, compose, [mutants, other scenarios] ─────────────────┬─ [real-time tests, VMs, demo]
//!          └─ at low priority: format, deny, tsc, clippy, docs, simulation, [releases] ────┘
//! ```
//!
//! `--full` runs the steps in brackets, the longer simulation and the checks of advisories and the fuzzer. Of these,
//! `--extended` runs the simulation, and the tests and scenarios that need no VM, release or package. No result
//! of the quick tier depends on the speed of the host. A step that fails does not stop later ones. The last line is
//! `N passed, N failed, N skipped`.

mod deny;
mod run;

use std::path::PathBuf;
use std::process::Command;

use clap::Args;
use testbed_support::outcome::{Result, Stop};
use testbed_support::released::Release;
use testbed_support::{cargo, ensure, exec, root};

use self::run::{Run, Shard};
use crate::suite::{Mode, Suite, Test};
use crate::tiers::{self, is_exclusive, is_quick};
use crate::{compose, distributions, fuzz, mutants, package, spec};

const PARALLEL: Mode = Mode { jobs: tiers::JOBS, variables: &[], verbose: false };

#[derive(Args, Clone, Copy, Debug)]
pub struct Options {
    /// Run the full tier: also mutants, real-time tests and all scenarios
    #[arg(long)]
    full: bool,
    /// Run the extended tier: all tests and scenarios, without virtual machines, earlier releases, packages and the demo
    #[arg(long, conflicts_with = "full")]
    extended: bool,
    /// Skip the scenarios
    #[arg(long)]
    without_scenarios: bool,
    /// Run only the Kth of N parts of the tier
    #[arg(long, value_name = "K/N", default_value = "1/1")]
    shard: Shard,
    /// Run only what failed in earlier runs of this tier and has not passed since
    #[arg(long)]
    failed: bool,
}

impl Options {
    fn is_quick(self) -> bool {
        !self.full && !self.extended
    }
}

/// Runs the steps of a tier. Returns true if nothing failed.
pub fn verify(options: Options) -> Result<bool> {
    let run = Run::new(options)?;
    // The download overlaps with the build. If it fails, the step that needs it reports why.
    let images = std::thread::spawn(compose::prepare);
    let suite = run.prepare("build", || {
        let suite = Suite::build(&["--tests", "--bin", "sim"])?;
        tiers::check_lists(&suite.tests).map(|()| suite)
    });
    let _ = images.join();
    let Some(suite) = suite else { return run.finish() };
    let with = |variables: &'static [_]| Mode { variables, ..PARALLEL };
    let is_quick_scenario = |test: &Test| test.is_scenario() && is_quick(test);
    let is_in_tier = |test: &Test| options.full || !tiers::is_full_only(test);
    let release = std::thread::scope(|scope| {
        let background = scope.spawn(|| in_background(&run, options));
        run.tests("tests", &suite, PARALLEL, |test| !test.is_scenario() && is_quick(test));
        let is_upgrade = |test: &Test| test.program == "raft::it" && test.name.starts_with("upgrade::");
        run.tests("next version", &suite, with(&[("PONTOON_NEXT_VERSION", "1")]), is_upgrade);
        run.step("spec", cover);
        run.tests("quick scenarios", &suite, PARALLEL, is_quick_scenario);
        if options.full {
            run.step("mutants", || mutants::run(&suite));
            run.tests("with one worker", &suite, with(&[("PONTOON_WORKERS", "1")]), is_quick_scenario);
            run.tests("with four workers", &suite, with(&[("PONTOON_WORKERS", "4")]), is_quick_scenario);
        }
        if options.is_quick() {
            run.step("compose", || compose::check(Some(cargo::target_dir()?.join("debug/pontoon"))));
        } else {
            let is_parallel = |test: &Test| is_in_tier(test) && !is_quick(test) && !is_exclusive(test);
            run.tests("scenarios", &suite, PARALLEL, is_parallel);
        }
        background.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    if let Some(program) = release {
        run.step("compose", || compose::check(None));
        // The bounds on outages and loss apply to the binary that users run.
        let variables = &[("PONTOON_PROGRAM", &*program.to_string_lossy())];
        let alone = Mode { jobs: 1, variables, verbose: false };
        run.tests("real-time tests", &suite, alone, |test| is_in_tier(test) && is_exclusive(test));
    }
    if options.full && !options.without_scenarios {
        for distribution in distributions::ALL {
            run.step(distribution.name, || distribution.test(&[]));
        }
        run.step("demo", demo);
    }
    run.finish()
}

/// `cargo fix-all`: applies clippy's fixes and formats the code.
pub fn fix() -> Result {
    cargo::run(&mut cargo::workspace(
        "clippy",
        &["--all-targets", "--fix", "--allow-dirty", "--allow-staged"],
    ))?;
    cargo::run(&mut cargo::command(&["fmt", "--all"]))
}

/// Runs the CPU-bound steps at low priority, on the CPU time that tests and scenarios leave unused. Returns the release
/// binary, which the quick tier does not build.
fn in_background(run: &Run, options: Options) -> Option<PathBuf> {
    let Options { full, without_scenarios, .. } = options;
    // On Linux the priority belongs to the calling thread, and its child processes inherit it.
    if let Err(error) = rustix::process::nice(19) {
        println!("   the background steps run at normal priority: {error}");
    }
    let quietly = |command: &mut Command| exec::run(command).map(drop);
    run.step("format", || quietly(&mut cargo::command(&["fmt", "--all", "--check"])));
    run.step("deny", deny::policy);
    run.step("console types", console_types);
    run.step("manual", manual);
    if full {
        run.step("advisories", deny::advisories);
        run.step("fuzzer", fuzz::check);
    }
    let clippy = ["--all-targets", "--quiet", "--", "-D", "warnings"];
    run.step("clippy", || quietly(&mut cargo::workspace("clippy", &clippy)));
    let doc = ["--no-deps", "--document-private-items", "--quiet"];
    run.step("docs", || quietly(cargo::workspace("doc", &doc).env("RUSTDOCFLAGS", "-D warnings")));
    run.step("doc tests", || quietly(&mut cargo::workspace("test", &["--doc", "--quiet"])));
    run.step("simulation", || simulate(!options.is_quick()));
    if full && !without_scenarios {
        run.prepare("earlier releases", || Release::ALL.into_iter().try_for_each(Release::build));
        run.step("disk images", || {
            distributions::ALL.into_iter().try_for_each(|it| it.image().map(drop))?;
            package::cargo_deb().map(drop)
        });
    }
    (!options.is_quick()).then(|| run.prepare("release build", package::release_program))?
}

/// Runs the README's `cargo demo`, whose build is less optimised than that of the tests. Skipped without namespaces.
fn demo() -> Result {
    let tun = "--user --map-root-user --net ip tuntap add mode tun";
    exec::run(Command::new("unshare").args(tun.split(' ')))
        .map_err(|_| Stop::Skipped("cannot create a TUN device in a user namespace".into()))?;
    cargo::run(&mut cargo::command(&["demo"]))
}

/// Checks the JSDoc types of the console's JavaScript. Skipped without the TypeScript compiler.
fn console_types() -> Result {
    exec::require("tsc")?;
    let arguments = ["--checkJs", "--strict", "--noEmit", "--project", "node/control/src/console"];
    exec::run(Command::new("tsc").args(arguments).current_dir(root())).map(drop)
}

/// Builds the manual in `target/book`. Skipped without mdBook.
fn manual() -> Result {
    exec::require("mdbook")?;
    exec::run(Command::new("mdbook").args(["build", "docs"]).current_dir(root())).map(drop)
}

fn cover() -> Result {
    let coverage = spec::cover(&root())?;
    print!("{}", coverage.table(false));
    let faults = coverage.faults;
    ensure!(faults.is_empty(), "{} faults:\n  {}", faults.len(), faults.join("\n  "));
    Ok(())
}

/// Runs a slice of `cargo sim`. The longer one adds seeds, an injected violation of each invariant, and the mutants.
fn simulate(is_long: bool) -> Result {
    let program = exec::own_program()?.with_file_name("sim");
    if is_long {
        print!("{}", exec::run(Command::new(&program).arg("--witness"))?);
    }
    let mut command = Command::new(program);
    command.args(["--storm", "6", "--twice", "1"]);
    command.args(if is_long { &["--seeds", "50", "--planted", "--mutants"][..] } else { &["--seeds", "12"] });
    // In memory, its files do not delay the fsync calls of the scenarios that run beside it.
    if let Ok(memory) = tempfile::tempdir_in("/dev/shm") {
        return exec::run(command.env("TMPDIR", memory.path())).map(|output| print!("{output}"));
    }
    exec::run(&mut command).map(|output| print!("{output}"))
}
