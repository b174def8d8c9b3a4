//! Decides when the log reports a health code as a problem.
//!
//! A healthy start, join or stop raises some codes for a while. The log has these at `info`, and at their severity only
//! if they last. `status`, events and metrics show every code at once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use node_api::Severity;

use crate::HealthCode;

/// Covers an election and the reconnection of the links.
const SHORT: Duration = Duration::from_secs(10);

/// Covers the reboot of a server, or the time between two joins.
const LONG: Duration = Duration::from_secs(600);

/// Replaces `LONG` for a critical code.
const LONG_CRITICAL: Duration = Duration::from_secs(60);

/// Returns the time for which `code` is normal outside a planned change, or `None` if it never is.
pub(crate) fn grace(code: HealthCode) -> Option<Duration> {
    use HealthCode::*;
    match code {
        NoQuorum | NoLeader | SegmentsUnowned | Starting | CatchingUp | LogUnverified | NodeDown
        | VoterLagging | Unreachable | PathDown | RevocationsMissing => Some(SHORT),
        // A failure that takes the spare node also raises another code. The first flushes of a process are few and slow.
        NotMember | NoSpare | EvenVoters | StaleSas | Rotating | DiskSlow => Some(LONG),
        _ => None,
    }
}

/// The raised codes that are still within their grace.
#[derive(Debug, Default)]
pub(crate) struct Transients {
    raised_at: BTreeMap<HealthCode, Instant>,
    /// The last time at which a planned change was under way.
    planned_at: Option<Instant>,
}

impl Transients {
    pub fn raise(&mut self, code: HealthCode, now: Instant) {
        self.raised_at.extend(grace(code).map(|_| (code, now)));
    }

    pub fn clear(&mut self, code: HealthCode) {
        self.raised_at.remove(&code);
    }

    /// Removes and returns the codes whose grace has ended. A planned change extends it, up to a limit.
    pub fn take_lasting(&mut self, is_planned: bool, now: Instant) -> Vec<HealthCode> {
        self.planned_at = is_planned.then_some(now).or(self.planned_at);
        let is_settled = self.planned_at.is_none_or(|at| now >= at + SHORT);
        let lasting = self.raised_at.extract_if(.., |code, at| {
            let limit = if code.severity() == Severity::Critical { LONG_CRITICAL } else { LONG };
            now >= *at + grace(*code).filter(|_| is_settled).unwrap_or(limit)
        });
        lasting.map(|(code, _)| code).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::HealthCode::{EvenVoters, NoQuorum, NodeDown, TunDown};
    use super::*;

    #[test]
    fn code_is_reported_once_when_its_grace_ends() {
        const NEVER: u64 = 1_000;
        for (code, planned_until, cleared_at, expected) in [
            (NodeDown, 0, NEVER, &[10][..]),
            (NodeDown, 0, 9, &[]),
            (NodeDown, 101, 105, &[]),
            (NodeDown, 101, NEVER, &[110]),
            (NodeDown, NEVER, NEVER, &[600]),
            (NoQuorum, 0, NEVER, &[10]),
            (NoQuorum, NEVER, NEVER, &[60]),
            (EvenVoters, 0, NEVER, &[600]),
            (TunDown, 0, NEVER, &[]),
        ] {
            let (mut transients, start) = (Transients::default(), Instant::now());
            transients.raise(code, start);
            let reported = (0..NEVER).filter(|&second| {
                if second == cleared_at {
                    transients.clear(code);
                }
                transients.take_lasting(second < planned_until, start + Duration::from_secs(second)) == [code]
            });
            assert_eq!(reported.collect::<Vec<_>>(), expected, "{code:?} {planned_until} {cleared_at}");
        }
    }
}
