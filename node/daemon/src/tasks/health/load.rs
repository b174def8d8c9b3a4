//! Raises health codes from this node's own counters: overflowing queues, restarted actors, half-open IKE SAs and
//! users rejected for RADIUS restrictions.

use std::time::{Duration, Instant};

use ipsec::ike::Cause;
use ipsec::limits::HALF_OPEN_BEFORE_COOKIE;
use node_observe::{HealthCode, Observe, Queue};

/// How long a code stays raised after its counter last grew. All outlast a scrape interval; the longer ones also
/// outlast the delay of their alert, so that a single occurrence fires it.
const QUEUE_DROPS_HOLD: Duration = Duration::from_secs(60);
const SOURCE_LIMIT_HOLD: Duration = Duration::from_secs(60);
const ACTOR_RESTART_HOLD: Duration = Duration::from_secs(600);
const RADIUS_REJECTION_HOLD: Duration = Duration::from_secs(600);

/// The bounds on the number of half-open IKE SAs that counts as a flood. Cookies cap a spoofed one at 1,024 on a node.
const FLOOD_MIN: i64 = 64;
const FLOOD_MAX: i64 = 768;

#[derive(Default)]
pub(super) struct Load {
    queue_drops: [Growth; Queue::ALL.len()],
    actor_restarts: Growth,
    radius_rejections: Growth,
    source_limits: Growth,
    revision: u64,
}

impl Load {
    /// Updates the health codes. `revision` is the configuration revision in force.
    pub(super) fn check(&mut self, observe: &Observe, revision: u64, now: Instant) {
        let metrics = observe.metrics();
        let mut overflowed = Vec::new();
        for (queue, drops) in Queue::ALL.into_iter().zip(&mut self.queue_drops) {
            if drops.grew_within(QUEUE_DROPS_HOLD, metrics.dropped_at(queue), now) {
                overflowed.push(queue.name());
            }
        }
        observe.check(HealthCode::QueueDrops, !overflowed.is_empty(), || {
            format!("packets were dropped at full queues in the last minute: {}", overflowed.join(", "))
        });

        let restarts = metrics.actor_restarts.get();
        let restarted = self.actor_restarts.grew_within(ACTOR_RESTART_HOLD, restarts, now);
        observe.check(HealthCode::ActorRestarted, restarted, || {
            format!("a segment's task failed and was restarted ({restarts} since the node started)")
        });

        let rejections = metrics.radius_rejections.get();
        // A new revision may have removed the cause.
        if std::mem::replace(&mut self.revision, revision) != revision {
            self.radius_rejections = Growth { count: rejections, at: None };
        }
        let rejected = self.radius_rejections.grew_within(RADIUS_REJECTION_HOLD, rejections, now);
        observe.check(
            HealthCode::RadiusRejections,
            rejected,
            || "users were rejected for RADIUS restrictions that the gateway does not enforce",
        );

        // Cookies cap a spoofed flood at HALF_OPEN_BEFORE_COOKIE per segment, so the threshold must be below that.
        let threshold =
            (metrics.segments_owned.get() * HALF_OPEN_BEFORE_COOKIE as i64 / 2).clamp(FLOOD_MIN, FLOOD_MAX);
        let half_open = metrics.ike_half_open.get();
        let is_limited =
            self.source_limits.grew_within(SOURCE_LIMIT_HOLD, metrics.ike_refused(Cause::SourceLimit), now);
        observe.check(HealthCode::HalfOpenFlood, half_open >= threshold || is_limited, || {
            let source = if is_limited {
                "; pontoon diagnose names an address that has used up its share"
            } else {
                ""
            };
            format!("{half_open} IKE SAs are half-open{source}")
        });
    }
}

/// A counter's value and the time of its last increase.
#[derive(Default)]
pub(super) struct Growth {
    count: u64,
    at: Option<Instant>,
}

impl Growth {
    pub fn grew_within(&mut self, window: Duration, count: u64, now: Instant) -> bool {
        if count != self.count {
            *self = Growth { count, at: Some(now) };
        }
        self.at.is_some_and(|at| now.duration_since(at) < window)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_raised_held_and_cleared() {
        let (observe, mut load, start) = (Observe::new(), Load::default(), Instant::now());
        let mut codes_after = |elapsed: Duration| {
            load.check(&observe, 1, start + elapsed);
            observe.health().into_iter().map(|health| health.code).collect::<Vec<_>>()
        };
        assert!(codes_after(Duration::ZERO).is_empty());
        let metrics = observe.metrics();
        metrics.esp_dropped(ipsec::esp::DropReason::Block.label(), 1);
        metrics.actor_restarts.inc();
        metrics.segments_owned.set(256);
        metrics.ike_half_open.set(768);
        assert_eq!(codes_after(Duration::ZERO), ["queue-drops", "half-open-flood", "actor-restarted"]);
        metrics.ike_half_open.set(767);
        assert_eq!(codes_after(QUEUE_DROPS_HOLD / 2), ["queue-drops", "actor-restarted"]);
        assert_eq!(codes_after(QUEUE_DROPS_HOLD), ["actor-restarted"]);
        assert!(codes_after(ACTOR_RESTART_HOLD).is_empty());
        metrics.esp_dropped(node_io::Drop::FairQueue.as_str(), 1);
        assert_eq!(codes_after(ACTOR_RESTART_HOLD), ["queue-drops"]);
        metrics.ike_refusals(Cause::SourceLimit, 1);
        assert_eq!(codes_after(2 * ACTOR_RESTART_HOLD), ["half-open-flood"]);
    }
}
