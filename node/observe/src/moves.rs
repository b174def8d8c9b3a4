//! Adds up the assignments that form one handover, for `pontoon status`.
//!
//! The segments of a node go to several others, and in a planned move a few at a time. An event covers only one such
//! step to this node, but every node applies all of them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use ipsec::types::Millis;
use node_api::Share;
use parking_lot::Mutex;

use crate::{Cause, Event, Events, TimestampedEvent};

/// After a longer pause, the next assignment starts another handover.
const PAUSE_MS_MAX: u64 = 5_000;

/// The last handover from each node for each cause.
#[derive(Debug, Default)]
pub struct MoveLog(Mutex<HashMap<(String, Cause), Handover>>);

#[derive(Debug, Default)]
struct Handover {
    received: BTreeMap<String, u32>,
    /// The time of the last assignment. `None` once the source has received segments again.
    continued_at: Option<Millis>,
}

impl MoveLog {
    /// Counts segments that were assigned to another node at the cluster time `at`.
    pub fn record(&self, from: String, to: String, segments: u32, cause: Cause, at: Millis) {
        let mut handovers = self.0.lock();
        for (_, handover) in handovers.iter_mut().filter(|((source, _), _)| *source == to) {
            handover.continued_at = None;
        }
        let handover = handovers.entry((from, cause)).or_default();
        if handover.continued_at.replace(at).is_none_or(|last| last.0.abs_diff(at.0) > PAUSE_MS_MAX) {
            handover.received.clear();
        }
        *handover.received.entry(to).or_default() += segments;
    }

    /// Returns what each node has received in the last such handover, if `to` is one of them.
    pub fn shares(&self, from: &str, to: &str, cause: Cause) -> Option<Vec<Share>> {
        let handovers = self.0.lock();
        let received = &handovers.get(&(from.to_owned(), cause))?.received;
        let shares = received.iter().map(|(node, &segments)| Share { node: node.clone(), segments });
        received.contains_key(to).then(|| shares.collect())
    }
}

/// Returns the event of the last handover to this node. The rebalancing that directly follows a failover, often of one
/// segment, does not displace it.
pub fn last_handover(events: &Events) -> Option<Arc<TimestampedEvent>> {
    let (mut last, mut settled_at) = (None, UNIX_EPOCH);
    for stamped in events.past() {
        let Event::Handover { cause, .. } = stamped.event else { continue };
        if cause == Cause::Failure {
            settled_at = stamped.at + Duration::from_millis(PAUSE_MS_MAX);
        }
        if cause != Cause::Rebalance || stamped.at >= settled_at {
            last = Some(stamped);
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebalancing_after_a_failover_does_not_hide_it() {
        let (events, time) = (Events::default(), |seconds: u64| UNIX_EPOCH + Duration::from_secs(seconds));
        for (at, cause, shown) in [
            (1, Cause::Rebalance, 1),
            (2, Cause::Failure, 2),
            (3, Cause::Rebalance, 2),
            (7, Cause::Rebalance, 7),
        ] {
            let (to, detect_ms, commit_ms, resume_ms) = (String::new(), 0.0, 0.0, 0.0);
            let event =
                Event::Handover { from: None, to, segments: 1, cause, detect_ms, commit_ms, resume_ms };
            events.push(TimestampedEvent { at: time(at), event });
            assert_eq!(last_handover(&events).unwrap().at, time(shown));
        }
    }

    #[test]
    fn handover_ends_with_a_pause_or_the_return_of_its_source() {
        let log = MoveLog::default();
        for (from, to, segments, at, expected) in [
            ("a", "b", 40, 0, Some(40)),
            ("a", "c", 42, 0, Some(82)),
            ("a", "b", 3, 5_000, Some(85)),
            ("c", "a", 9, 5_001, Some(85)),
            ("a", "b", 8, 5_002, Some(8)),
            ("a", "c", 1, 10_003, None),
        ] {
            log.record(from.into(), to.into(), segments, Cause::Failure, Millis(at));
            let shares = log.shares("a", "b", Cause::Failure);
            assert_eq!(shares.map(|all| all.iter().map(|it| it.segments).sum::<u32>()), expected, "at {at}");
        }
    }
}
