//! `pontoon bench`: figures of this machine, printed and never judged.
//!
//! ```text
//!   esp        packets of one tunnel, sealed and opened ────────────┐
//!   ike        key exchanges, signatures, whole connects ───────────┴─ gateway: the engine in memory; proof: keys for it
//!   handover   `pontoon demo`, some times over
//! ```
//!
//! It ends by itself: at its deadline with what there is by then, and where an algorithm does not work with the reason in
//! the place of the figure. What costs more than this program alone, strongSwan beside it and the kernel's part, is
//! measured by `cargo figures` in the source tree.

mod args;
mod authentication;
mod esp;
mod gateway;
mod handover;
mod ike;
pub mod results;

pub use self::args::{BenchArgs, Measured};
use crate::error::Fault;
use crate::output::Output;

use results::{Limit, Taken};

const ROUNDS: u32 = 5;
/// A handover takes seconds, with the cluster that is made for it.
const HANDOVERS: u32 = 10;

pub fn run(args: &BenchArgs, out: &Output) -> Result<(), Fault> {
    if cfg!(debug_assertions) && !out.quiet {
        out.warn("a development build: its figures say little");
    }
    let limit = Limit::after(args.deadline);
    let rounds = args.rounds.unwrap_or(if args.what == Measured::Handover { HANDOVERS } else { ROUNDS });
    let course = match args.what {
        Measured::Esp => {
            let (figures, course) = esp::measure(rounds, limit);
            out.document(&figures, esp::Figures::text, esp::Figures::rows)?;
            course
        }
        Measured::Ike => {
            let (figures, course) = ike::measure(rounds, limit);
            out.document(&figures, ike::Figures::text, ike::Figures::rows)?;
            course
        }
        Measured::Handover => {
            let (figures, course) = handover::measure(rounds, limit)?;
            out.document(&figures, handover::Figures::text, handover::Figures::rows)?;
            course
        }
    };
    course.end()
}

/// How it went.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Course {
    /// What has no figure although there was time.
    broken: usize,
    cut_off: bool,
}

impl Course {
    fn of<C, const N: usize>(taken: &[Taken<C, N>]) -> Course {
        let broken = taken.iter().filter(|taken| taken.costs.is_err() && !taken.cut_off).count();
        Course { broken, cut_off: taken.iter().any(|taken| taken.cut_off) }
    }

    fn and(self, other: Course) -> Course {
        Course { broken: self.broken + other.broken, cut_off: self.cut_off || other.cut_off }
    }

    /// The exit of the command. The figures are printed by then.
    fn end(self) -> Result<(), Fault> {
        match self {
            Course { broken: 0, cut_off: false } => Ok(()),
            Course { broken: 0, .. } => Err(Fault::timed_out("the deadline came before the last round")
                .why("the figures are of the rounds until then")
                .attempt("a later --deadline, or fewer --rounds")),
            Course { broken, .. } => {
                Err(Fault::failed(format!("{broken} of these did not work on this machine"))
                    .why("the reason stands in the place of each figure"))
            }
        }
    }
}

/// Figures and fault of a case, one of which there is.
fn apart<T>(costs: Result<T, String>) -> (Option<T>, Option<String>) {
    match costs {
        Ok(costs) => (Some(costs), None),
        Err(fault) => (None, Some(fault)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Exit;

    #[test]
    fn the_exit_tells_how_it_went() {
        let exit = |broken, cut_off| Course { broken, cut_off }.end().map_err(|fault| fault.exit);
        assert_eq!(exit(0, false), Ok(()));
        assert_eq!(exit(0, true), Err(Exit::TimedOut));
        assert_eq!(exit(2, true), Err(Exit::Failed));
    }
}
