//! `cargo verify`: the steps of the three test tiers.
//!
//! ```text
//!   build ─┬─ tests ───────────┬─ scenarios, [other numbers of workers, mutants] ─┬─ [exclusive tests, VMs, demo]
//!          ├─ [release build] ─┴─ at low priority: [earlier releases, images] ────┤
//!          └─ at low priority: lints, docs, spec, simulation ─────────────────────┘
//! ```
//!
//! `--full` runs the steps in brackets, the longer simulation and the checks of advisories and the fuzzer. Of these,
//! `--extended` runs the simulation, and the tests and scenarios that need no VM, release or package.
//! `nextest.toml` assigns the tests to the tiers. A step that fails stops only those that need its build.
//! The last line is `N passed, N failed, N skipped`.

mod deny;
mod run;

use std::panic::resume_unwind;
use std::path::Path;
use std::process::Command;

use clap::Args;
use testbed_support::outcome::{Result, Stop};
use testbed_support::released::Release;
use testbed_support::{cargo, ensure, exec, root};

use self::run::{Run, Shard};
use crate::suite::{Selection, Suite};
use crate::{compose, distributions, fuzz, mutants, package, spec, tools};

/// Simulations that have found a defect. In most, a majority needs a voter that has rebooted.
const REBOOT_RUNS: [&str; 14] = [
    // The leader has restarted.
    "12039 --liveness --storm 4",
    // Its heartbeats keep a majority of five, which cannot commit.
    "21114 --liveness --storm 4",
    // It restarts for the new era while a request to the faulty node is pending.
    "21123 --single-fault",
    // The voter with the best log cannot dial.
    "21193 --single-fault",
    // A node with its own address keeps its tunnels while its disk stalls.
    "21670 --single-fault",
    // A node restarts before the loss on its link is proven.
    "23121 --single-fault",
    // A client refuses the rekey after a new era.
    "22247 --liveness --storm 4",
    // The node with the best log loses large frames, and so must not be waited for.
    "24244 --single-fault",
    // The leader commits with a lossy voter, and does not reach a healthy one that is starting.
    "24292 --liveness --storm 4",
    // A node that receives one probe in twenty looks healthy after each of them.
    "25342 --single-fault",
    // A node restarts while its disk stalls.
    "25355 --single-fault",
    // The leader reboots with the best log, and the intact voters do not reach each other.
    "28006 --liveness --storm 4",
    // The better leader lags behind a lossy link whenever the transfer reaches it.
    "28156 --liveness --storm 4",
    // A change of paths fails the first move to a node that has restarted.
    "29276 --single-fault",
];

/// Filters for nextest. The first two can run beside other work.
const TESTS: &str = "not binary(scenarios) - group(exclusive)";
const SCENARIOS: &str = "binary(scenarios) - group(exclusive)";
const REAL_TIME_TESTS: &str = "group(exclusive) - binary(scenarios)";
const REAL_TIME_SCENARIOS: &str = "group(exclusive) & binary(scenarios)";

/// The number of scenarios with a release build that two cores can run in parallel.
const RELEASE_JOBS: &str = "5";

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

    /// Returns the name of the tier, which is also that of its profile in `nextest.toml`.
    fn tier(self) -> &'static str {
        match self {
            Options { full: true, .. } => "full",
            Options { extended: true, .. } => "extended",
            _ => "quick",
        }
    }
}

/// Runs the steps of a tier. Returns true if nothing failed.
pub fn verify(options: Options) -> Result<bool> {
    let run = Run::new(options)?;
    // The download overlaps with the build. If it fails, the step that needs it reports why.
    let images = std::thread::spawn(compose::prepare);
    let suite = run.prepare("build", || Suite::build(&["--tests", "--bin", "sim"]));
    let _ = images.join();
    let Some(suite) = suite else { return run.finish() };

    let needs_release = !options.is_quick() && options.shard.is_last();
    let release = std::thread::scope(|scope| {
        if options.shard.is_first() {
            scope.spawn(|| check_sources_and_simulate(&run, options));
        }
        let building =
            needs_release.then(|| scope.spawn(|| run.prepare("release build", package::release_program)));
        run_tests(&run, &suite, options);
        // The scenarios wait for the compiler, which would take the CPU time that their nodes need to keep a lease.
        let release = building.and_then(|it| it.join().unwrap_or_else(|panic| resume_unwind(panic)));
        if needs_release && options.full && !options.without_scenarios {
            scope.spawn(|| build_earlier_releases_and_images(&run));
        }
        run_scenarios(&run, &suite, options, release.as_deref());
        release
    });
    if let Some(program) = release {
        run_on_idle_machine(&run, &suite, options, &program);
    } else if needs_release {
        run.step("real-time tests", || Err(Stop::Skipped("they need the release build".into())));
    }
    if options.full && !options.without_scenarios && options.shard.is_last() {
        run.step("demo", demo);
    }
    run.finish()
}

/// Runs the tests that tolerate other work beside them.
fn run_tests(run: &Run, suite: &Suite, options: Options) {
    let Some(part) = options.shard.parallel_part(options.is_quick()) else { return };
    let select = |filter| Selection { part: Some(part), ..Selection::new(options.tier(), filter) };
    run.tests("tests", suite, select(TESTS), &[]);
    let upgrades = select("binary_id(raft::it) & test(#upgrade::*)");
    run.tests("next version", suite, upgrades, &[("PONTOON_NEXT_VERSION", "1")]);
}

/// Runs the scenarios that tolerate other work beside them.
fn run_scenarios(run: &Run, suite: &Suite, options: Options, release: Option<&Path>) {
    let Some(part) = options.shard.parallel_part(options.is_quick()) else { return };
    let select = |profile, filter| Selection { part: Some(part), ..Selection::new(profile, filter) };
    match release.filter(|_| options.extended) {
        // The nodes of a development build would fill both cores. The full tier takes that time for their assertions.
        Some(release) => {
            run.tests("quick scenarios", suite, select("quick", SCENARIOS), &[]);
            let variables =
                [("PONTOON_PROGRAM", &*release.to_string_lossy()), ("NEXTEST_TEST_THREADS", RELEASE_JOBS)];
            run.tests("scenarios", suite, select(options.tier(), SCENARIOS), &variables);
        }
        None => run.tests("scenarios", suite, select(options.tier(), SCENARIOS), &[]),
    }
    if options.full {
        run.tests("with one worker", suite, select("quick", SCENARIOS), &[("PONTOON_WORKERS", "1")]);
        run.tests("with four workers", suite, select("quick", SCENARIOS), &[("PONTOON_WORKERS", "4")]);
    }
    if options.full && options.shard.is_first() {
        run.step("mutants", || mutants::run(suite));
    }
    if options.is_quick() && options.shard.is_first() {
        run.step("compose", || compose::check(Some(cargo::target_dir()?.join("debug/pontoon"))));
    }
}

/// Runs the steps that check times. Their bounds apply to `release`, the binary that users run.
fn run_on_idle_machine(run: &Run, suite: &Suite, options: Options, release: &Path) {
    run.step("compose", || compose::check(None));
    let variables = [("PONTOON_PROGRAM", &*release.to_string_lossy())];
    let timed = Selection { is_timed: true, ..Selection::new(options.tier(), REAL_TIME_TESTS) };
    run.tests("real-time tests", suite, timed, &variables);
    // Each scenario watches for stalls itself.
    run.tests("real-time scenarios", suite, Selection::new(options.tier(), REAL_TIME_SCENARIOS), &variables);
    if options.full && !options.without_scenarios {
        for distribution in distributions::ALL {
            run.step(distribution.name, || distribution.test(&[]));
        }
        run.step(distributions::ARM64, distributions::test_arm64);
    }
}

/// Builds what the full tier's `run_on_idle_machine` needs besides the release build.
fn build_earlier_releases_and_images(run: &Run) {
    lower_priority();
    run.prepare("earlier releases", || Release::ALL.into_iter().try_for_each(Release::build));
    run.step("disk images", || {
        distributions::ALL.into_iter().try_for_each(|it| it.image().map(drop))?;
        tools::cargo_deb().map(drop)
    });
}

/// Runs the steps that need only CPU time.
fn check_sources_and_simulate(run: &Run, options: Options) {
    lower_priority();
    let quietly = |command: &mut Command| exec::run(command).map(drop);
    run.step("format", || quietly(&mut cargo::command(&["fmt", "--all", "--check"])));
    run.step("spec", cover);
    run.step("deny", deny::policy);
    run.step("console types", console_types);
    run.step("manual", manual);
    if options.full {
        run.step("advisories", deny::advisories);
        run.step("fuzzer", fuzz::check);
    }
    let clippy = ["--all-targets", "--quiet", "--", "-D", "warnings"];
    run.step("clippy", || quietly(&mut cargo::workspace("clippy", &clippy)));
    let doc = ["--no-deps", "--document-private-items", "--quiet"];
    run.step("docs", || quietly(cargo::workspace("doc", &doc).env("RUSTDOCFLAGS", "-D warnings")));
    run.step("doc tests", || quietly(&mut cargo::workspace("test", &["--doc", "--quiet"])));
    if options.is_quick() {
        run.step("simulation", || simulate("--storm 6 --twice 1 --seeds 12"));
    } else {
        run.step("simulated witness", || simulate("--witness"));
        run.step("simulated operators", || simulate("--operators --twice 0 --seeds 6"));
        run.step("simulated single faults", || simulate("--single-fault --twice 0 --seeds 43"));
        run.step("simulated lasting faults", || simulate("--liveness --storm 4 --twice 0 --seeds 12"));
        run.step("simulated reboots", || REBOOT_RUNS.into_iter().try_for_each(simulate));
        run.step("simulated hosts", || simulate("--rented"));
        run.step("simulation", || simulate("--storm 6 --twice 1 --seeds 50 --planted --mutants"));
    }
}

/// Leaves this thread and its child processes the CPU time that the tests do not use. On Linux, each thread has a priority.
fn lower_priority() {
    if let Err(error) = rustix::process::nice(19) {
        println!("   the background steps run at normal priority: {error}");
    }
}

/// `cargo fix-all`: applies clippy's fixes and formats the code.
pub fn fix() -> Result {
    cargo::run(&mut cargo::workspace(
        "clippy",
        &["--all-targets", "--fix", "--allow-dirty", "--allow-staged"],
    ))?;
    cargo::run(&mut cargo::command(&["fmt", "--all"]))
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

/// Runs `cargo sim` with these arguments.
fn simulate(arguments: &str) -> Result {
    let mut command = Command::new(exec::own_program()?.with_file_name("sim"));
    // In memory, its files do not delay the fsync calls of the scenarios that run beside it.
    let memory = tempfile::tempdir_in("/dev/shm").ok();
    command.args(arguments.split(' ')).envs(memory.iter().map(|dir| ("TMPDIR", dir.path())));
    exec::run(&mut command).map(|output| print!("{output}"))
}
