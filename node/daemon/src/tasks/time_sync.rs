//! Polls the other members' clocks, adjusts the cluster time, and reports clocks that are wrong.
//!
//! ```text
//!   at start     until a member supplies the cluster time, all clocks are known, or `START_TIMEOUT` expires
//!   afterwards   every second: all members' clocks, with the last known offset for those that do not respond
//! ```
//!
//! A silent member's last offset stays valid, because its clock advances at the local rate. The median therefore does
//! not move when a node fails.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use node_io::clock::{Clock, SystemClock};
use node_observe::{HealthCode, Observe};
use raft::Cluster;
use raft::state::{NodeId, State};

use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::cluster::time::{ClusterClock, Offset, local_offset, median, slew};
use crate::proto::{ClockRequest, ClockResponse};

/// Interval between polls of the other members; the constant below is the timeout of each request.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RPC_TIMEOUT: Duration = Duration::from_millis(500);

/// Time that start-up waits for clocks if no member has the cluster time yet; it retries at `RETRY_INTERVAL`.
const START_TIMEOUT: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Difference from the median at which a clock is reported as wrong.
const SKEW_LIMIT_MS: u64 = 5_000;

/// The last known clock offsets of all members, including this node.
#[derive(Debug, Default)]
pub struct MemberClocks(BTreeMap<NodeId, ClockSample>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ClockSample {
    clock: Offset,
    cluster_time: Option<Offset>,
}

/// Registers the RPC handler that reports this node's time.
pub fn register_handler(rpc: &Rpc, cluster_time: ClusterClock) {
    rpc.register(method::CLOCK, move |_, _: ClockRequest| {
        let known = cluster_time.offset().map(|_| cluster_time.utc().0);
        std::future::ready(ClockResponse { clock: SystemClock.utc().0, cluster_time: known })
    });
}

/// Waits until the cluster time is known, or for at most `START_TIMEOUT`, since members may be down.
pub async fn initial_sync(cluster: &Cluster, rpc: &Rpc, cluster_time: &ClusterClock) -> MemberClocks {
    let mut clocks = MemberClocks::default();
    let known = async {
        while !clocks.poll(cluster, rpc, cluster_time).await {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    let waited_in_vain = tokio::time::timeout(START_TIMEOUT, known).await.is_err();
    clocks.adjust(cluster, cluster_time, 0);
    tracing::debug!(
        waited_in_vain,
        clocks = clocks.0.len(),
        known = cluster_time.offset().is_some(),
        "initial time synchronization finished"
    );
    clocks
}

/// Keeps the cluster time synchronized. Never returns.
pub async fn run(
    cluster: Cluster,
    rpc: Rpc,
    cluster_time: ClusterClock,
    observe: Observe,
    mut clocks: MemberClocks,
) {
    let mut before = SystemClock.now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        clocks.poll(&cluster, &rpc, &cluster_time).await;
        let now = SystemClock.now();
        clocks.adjust(&cluster, &cluster_time, now.since(std::mem::replace(&mut before, now)));
        let state = cluster.state();
        let reference = cluster_time.median().or(cluster_time.offset());
        let wrong = reference.map(|offset| clocks.skewed(&state, offset)).unwrap_or_default();
        observe.check(HealthCode::ClocksDiffer, !wrong.is_empty(), || wrong.join(", "));
    }
}

impl MemberClocks {
    /// Polls all members. Returns true if start-up can proceed: a member has the cluster time, or all clocks are known.
    async fn poll(&mut self, cluster: &Cluster, rpc: &Rpc, cluster_time: &ClusterClock) -> bool {
        let (me, state) = (cluster.node(), cluster.state());
        self.0.retain(|&node, _| state.members().get(node).is_some());
        self.0.insert(me, ClockSample { clock: local_offset(), cluster_time: None });
        let others = state.members().iter().map(|member| member.id).filter(|node| *node != me);
        let mut answers: FuturesUnordered<_> = others.map(|node| sample_node(rpc, node)).collect();
        while let Some((node, sample)) = answers.next().await {
            self.0.extend(sample.map(|sample| (node, sample)));
            if cluster_time.offset().is_none() && sample.is_some_and(|sample| sample.cluster_time.is_some()) {
                return true;
            }
        }
        self.0.len() >= state.members().len()
    }

    fn adjust(&self, cluster: &Cluster, cluster_time: &ClusterClock, passed_ms: u64) {
        let members = cluster.state().members().len();
        if let Some(offset) = self.next_offset(cluster_time.offset(), members, passed_ms) {
            cluster_time.set(offset);
        }
        if let Some(offset) = self.median(members, cluster_time.median().or(cluster_time.offset())) {
            cluster_time.set_median(offset);
        }
    }

    /// Returns the median of the wall clocks that is nearest to `now`, if a majority of them is known.
    fn median(&self, members: usize, now: Option<Offset>) -> Option<Offset> {
        median(self.0.values().map(|sample| sample.clock), now).filter(|_| 2 * self.0.len() > members)
    }

    /// Computes the new cluster time offset. A node without one adopts the others'. Wall clocks count only if a
    /// majority of them is known.
    //= CL-53
    fn next_offset(&self, cluster_time: Option<Offset>, members: usize, passed_ms: u64) -> Option<Offset> {
        let theirs = median(self.0.values().filter_map(|sample| sample.cluster_time), None);
        match cluster_time {
            Some(now) => self.median(members, Some(now)).map(|target| slew(now, target, passed_ms)),
            None => theirs.or_else(|| self.median(members, None)),
        }
    }

    /// Describes each clock that differs from `median` by `SKEW_LIMIT_MS` or more.
    fn skewed(&self, state: &State, median: Offset) -> Vec<String> {
        let wrong = self.0.iter().filter(|(_, sample)| sample.clock.abs_diff(median) >= SKEW_LIMIT_MS);
        let describe = |(&node, sample): (&NodeId, &ClockSample)| {
            let name = &state.members().get(node)?.name;
            let side = if sample.clock > median { "ahead" } else { "behind" };
            Some(format!("the clock of {name} is {} s {side}", sample.clock.abs_diff(median) / 1_000))
        };
        wrong.filter_map(describe).collect()
    }
}

/// Samples a node's clocks as offsets from the local monotonic clock, at the midpoint of the round trip.
async fn sample_node(rpc: &Rpc, node: NodeId) -> (NodeId, Option<ClockSample>) {
    let sent_at = SystemClock.now().0;
    let answer = rpc.call(node, method::CLOCK, &ClockRequest {}, RPC_TIMEOUT).await;
    let read = sent_at.midpoint(SystemClock.now().0) as Offset;
    // Ignore a time that is out of range.
    let offset = |utc: u64| Offset::try_from(utc).ok().map(|utc| utc - read);
    let sample = answer.ok().and_then(|answer| {
        Some(ClockSample { clock: offset(answer.clock)?, cluster_time: answer.cluster_time.and_then(offset) })
    });
    (node, sample)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{TestMember, assert_golden, until};

    const HOUR: Offset = 3_600_000;

    fn clocks(all: &[(Offset, Option<Offset>)]) -> MemberClocks {
        let sample = all.iter().map(|&(clock, cluster_time)| ClockSample { clock, cluster_time });
        MemberClocks((1..).map(NodeId).zip(sample).collect())
    }

    //= test CL-53
    #[test]
    fn cluster_time_follows_peers_or_majority_of_clocks() {
        for (all, cluster_time, then) in [
            // Starting with a wrong clock, in a running cluster and in a new one.
            (&[(HOUR, None), (1, Some(2))][..], None, Some(2)),
            (&[(HOUR, None), (1, None), (3, None)], None, Some(3)),
            (&[(HOUR, None), (1, None)], None, Some(1)),
            (&[(HOUR, None)], None, None),
            // After start-up.
            (&[(HOUR, None), (1, Some(2)), (3, Some(2))], Some(2), Some(3)),
            (&[(HOUR, None), (HOUR, Some(2)), (3, Some(2))], Some(2), Some(102)),
            (&[(HOUR, None)], Some(2), None),
        ] {
            assert_eq!(clocks(all).next_offset(cluster_time, 3, 1_000), then, "{all:?} {cluster_time:?}");
        }
        assert_eq!(clocks(&[(HOUR, None)]).next_offset(None, 1, 0), Some(HOUR), "alone");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn member_has_cluster_time_and_reports_skewed_clocks() {
        let member = TestMember::serving().await;
        until(|| member.cluster_clock.offset().is_some()).await;
        let (state, cluster_time) = (member.cluster.state(), member.cluster_clock.offset().unwrap());
        let wrong = |clock| clocks(&[(clock, None)]).skewed(&state, cluster_time);
        assert_eq!(wrong(cluster_time + 4_000), Vec::<String>::new());
        assert_eq!(wrong(cluster_time + HOUR), ["the clock of edge-1 is 3600 s ahead"]);
        assert_eq!(wrong(cluster_time - 7_000), ["the clock of edge-1 is 7 s behind"]);
        let (_, sample) = sample_node(&member.rpc, member.cluster.node()).await;
        assert!(sample.unwrap().cluster_time.unwrap().abs_diff(cluster_time) < 2_000);
        member.end().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn certificates_are_checked_by_a_clock_as_soon_as_it_is_set() {
        let member = TestMember::serving().await;
        let cluster_time = ClusterClock::default();
        clocks(&[(local_offset() - 3 * HOUR, None)]).adjust(&member.cluster, &cluster_time, 0);
        let corrected = clocks(&[(local_offset(), None)]);
        corrected.adjust(&member.cluster, &cluster_time, 1_000);
        let hours_behind =
            |time: ipsec::types::Millis| (SystemClock.utc().since(time) as f64 / HOUR as f64).round();
        assert_eq!([cluster_time.utc(), cluster_time.certificate_time()].map(hours_behind), [3.0, 0.0]);
        assert_eq!(corrected.skewed(&member.cluster.state(), cluster_time.median().unwrap()), [""; 0]);
        assert_eq!(clocks(&[(0, None), (HOUR, None), (1, None)]).median(3, Some(0)), Some(1), "a minority");
        member.end().await;
    }

    #[test]
    fn golden_time() {
        let answer = ClockResponse { clock: 1_735_689_600_123, cluster_time: Some(1_735_689_600_456) };
        assert_golden("rpc/clock.v1.bin", answer);
    }
}
