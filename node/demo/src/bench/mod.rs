//! `pontoon bench`: measures this machine and prints the results, without pass or fail thresholds.
//!
//! ```text
//!   esp        packets of one tunnel, sealed and opened ────────────┐
//!   ike        key exchanges, signatures, whole connects ───────────┴─ gateway: in-memory engine; authentication: keys
//!   handover   `pontoon demo`, repeated
//! ```
//!
//! The command always terminates. At the deadline it prints the results so far, and for an algorithm that fails it
//! prints the reason instead of a result. `cargo figures` in the source tree measures what needs more than this
//! program: the comparison with strongSwan, and the kernel's share.

mod args;
mod authentication;
mod esp;
mod gateway;
mod handover;
mod ike;
pub mod results;

use node_api::error::UserError;
use node_api::output::Output;
use results::{CaseResult, Deadline};

pub use self::args::{BenchArgs, BenchKind};

const ROUNDS: u32 = 5;
/// Default rounds for `handover`. Each takes seconds, including cluster set-up.
const HANDOVERS: u32 = 10;

pub fn run(args: &BenchArgs, out: &Output) -> Result<(), UserError> {
    if cfg!(debug_assertions) && !out.quiet {
        out.warn("this is a development build; its results are not representative");
    }
    let limit = Deadline::after(args.deadline);
    let rounds = args.rounds.unwrap_or(if args.what == BenchKind::Handover { HANDOVERS } else { ROUNDS });
    let status = match args.what {
        BenchKind::Esp => {
            let (results, status) = esp::measure(rounds, limit);
            out.document(&results, esp::EspResults::text, esp::EspResults::rows)?;
            status
        }
        BenchKind::Ike => {
            let (results, status) = ike::measure(rounds, limit);
            out.document(&results, ike::IkeResults::text, ike::IkeResults::rows)?;
            status
        }
        BenchKind::Handover => {
            let (results, status) = handover::measure(rounds, limit)?;
            out.document(&results, handover::HandoverResults::text, handover::HandoverResults::rows)?;
            status
        }
    };
    status.into_result()
}

/// The outcome of a benchmark run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RunStatus {
    /// Number of cases that failed for a reason other than the deadline.
    failed: usize,
    timed_out: bool,
}

impl RunStatus {
    fn of<C, const N: usize>(taken: &[CaseResult<C, N>]) -> RunStatus {
        let failed = taken.iter().filter(|taken| taken.costs.is_err() && !taken.timed_out).count();
        RunStatus { failed, timed_out: taken.iter().any(|taken| taken.timed_out) }
    }

    fn merge(self, other: RunStatus) -> RunStatus {
        RunStatus { failed: self.failed + other.failed, timed_out: self.timed_out || other.timed_out }
    }

    /// Returns the command's exit status. Called after the results are printed.
    fn into_result(self) -> Result<(), UserError> {
        match self {
            RunStatus { failed: 0, timed_out: false } => Ok(()),
            RunStatus { failed: 0, .. } => {
                Err(UserError::timed_out("the deadline passed before the last round")
                    .why("the results cover only the completed rounds")
                    .hint("a later --deadline, or fewer --rounds"))
            }
            RunStatus { failed, .. } => {
                Err(UserError::failed(format!("{failed} of the benchmarks failed on this machine"))
                    .why("the reason is shown in place of each result"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use node_api::error::Exit;

    use super::*;

    #[test]
    fn exit_code_reflects_run_status() {
        let exit =
            |failed, timed_out| RunStatus { failed, timed_out }.into_result().map_err(|fault| fault.exit);
        assert_eq!(exit(0, false), Ok(()));
        assert_eq!(exit(0, true), Err(Exit::TimedOut));
        assert_eq!(exit(2, true), Err(Exit::Failed));
    }
}
