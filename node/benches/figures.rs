//! Makes `cargo bench NAME -- OPTIONS` run `cargo figures NAME OPTIONS`. An alias cannot do that, because cargo ignores
//! one with the name of a built-in command.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    // `cargo bench` passes this flag. `cargo test --all-targets` does not, and must not start a benchmark.
    let (flag, arguments): (Vec<_>, Vec<_>) = env::args_os().skip(1).partition(|word| word == "--bench");
    if flag.is_empty() {
        return ExitCode::SUCCESS;
    }
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // Cargo starts this program in the package's directory, but relative paths should start at the workspace's.
    let error = command.arg("figures").args(arguments).current_dir("..").exec();
    eprintln!("error: cannot run cargo: {error}");
    ExitCode::FAILURE
}
