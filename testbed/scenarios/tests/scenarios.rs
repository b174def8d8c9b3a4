//! The test program of the scenarios. `cargo netns` and `cargo verify` build `pontoon` and run it.

fn main() -> std::process::ExitCode {
    testbed_support::outcome::exit_code(testbed_scenarios::harness::main())
}
