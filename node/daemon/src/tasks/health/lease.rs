//! Raises the health codes for a lease that this node cannot keep, for leases that have grown, and for flapping nodes.

use node_observe::{HealthCode, Observe};
use raft::state::Member;

use crate::cluster::stats::LeaseStats;
use crate::failover::lease_length::Cause;
use crate::failover::monitor::PeerMonitor;
use crate::overview::Overview;

/// Consecutive checks that find a lapse before `no-lease` is raised. A lease that can grow has done so by then.
const CHECKS_WITH_LAPSE: u32 = 4;

#[derive(Debug, Default)]
pub struct LeaseHealth {
    lapses: u64,
    checks_with_lapse: u32,
}

impl LeaseHealth {
    /// Updates the health codes from one overview.
    pub fn check(
        &mut self,
        observe: &Observe,
        overview: &Overview,
        monitor: &PeerMonitor,
        holds_lease: bool,
    ) {
        let own = monitor.own_status();
        let has_lapsed = std::mem::replace(&mut self.lapses, own.lapses) != own.lapses || !holds_lease;
        // `starting`, `hung` and `no-quorum` name the other causes, and a witness needs no lease. Before the
        // upgrade no lease can grow, and a load balancer would remove every distant node for an occasional lapse.
        let needs_lease = overview.started
            && overview.state.has_adaptive_timing()
            && !own.is_withdrawn
            && overview.quorum().has_quorum
            && !overview.state.members().is_witness(overview.raft.node);
        self.checks_with_lapse = if has_lapsed && needs_lease { self.checks_with_lapse + 1 } else { 0 };
        observe.check(HealthCode::NoLease, self.checks_with_lapse >= CHECKS_WITH_LAPSE, || {
            let lease = &own.lease;
            let cause = if !lease.has_majority {
                "no majority answers its probes, although connections work".to_owned()
            } else if monitor.is_fenced() && lease.distance_ms < lease.reach_ms {
                "it is fenced, and the leader has not committed its return".to_owned()
            } else {
                let (distance_ms, pause_ms) = (lease.distance_ms, lease.pause_ms);
                // Voters refuse a node whose log lacks its takeover, or a change of the voters.
                let log = if overview.replicates(overview.raft.node) { "" } else { "its log is behind, " };
                format!("{log}the nearest majority is {distance_ms} ms away, and its host pauses for up to {pause_ms} ms")
            };
            format!("this node cannot keep its lease of {} ms: {cause}", lease.lease_ms)
        });
        report(observe, overview, HealthCode::LeaseGrown, describe_growth);
        report(observe, overview, HealthCode::Flapping, describe_wait);
    }
}

/// Raises `code` with a sentence for each gateway that has one.
fn report(
    observe: &Observe,
    overview: &Overview,
    code: HealthCode,
    describe: fn(&Member, &LeaseStats) -> Option<String>,
) {
    let gateways = overview.state.members().gateways();
    let texts: Vec<String> = gateways.filter_map(|it| describe(it, overview.lease(it.id)?)).collect();
    observe.check(code, !texts.is_empty(), || texts.join("; "));
}

fn describe_growth(member: &Member, lease: &LeaseStats) -> Option<String> {
    let cause = match Cause::ALL.into_iter().find(|cause| cause.name() == lease.cause)? {
        Cause::Distance => "of its distance from the other voters".to_owned(),
        Cause::Loss => {
            "its probes repeatedly get no response: they are lost, or other voters pause".to_owned()
        }
        Cause::Pauses => format!("its host pauses repeatedly (longest recent pause: {} ms)", lease.pause_ms),
    };
    Some(format!("{} has a lease of {} ms, because {cause}", member.name, lease.lease_ms))
}

fn describe_wait(member: &Member, lease: &LeaseStats) -> Option<String> {
    let left_s = lease.flapping_ms.div_ceil(1_000);
    (left_s > 0).then(|| format!("{} has had a fault, and declines segments for {left_s} s", member.name))
}
