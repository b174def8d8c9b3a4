//! The `pontoon` binary, which is both the daemon and the command-line tool. Connects `cli` to its entry points.

use std::process::ExitCode;

use node_cli::{EntryPoints, main as run};

// `--all-features` enables fault injection. The libraries may have it in a release build, for the simulation; this binary may not.
const _: () = assert!(
    cfg!(debug_assertions) || !node_daemon::daemon::fault_injection::COMPILED_IN,
    "a release build of pontoon must not contain fault injection: build without --all-features and --features"
);

/// With 100,000 SAs or users, glibc's allocator takes a fifth of the CPU time. Its locks also let a thread of low
/// priority, such as the history's, block the thread that allocated what it frees.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    run(EntryPoints {
        commit: env!("PONTOON_COMMIT"),
        confine: node_daemon::daemon::confinement::confine,
        daemon: node_daemon::daemon::run,
        demo: node_demo::run,
        bench: node_demo::bench::run,
    })
}
