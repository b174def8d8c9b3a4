//! Tests the monitor with scripted observations, 500 ms apart, of a leader (node 1) and two followers.

use super::*;

const LAG_MAX: Duration = Duration::from_millis(2_500);
const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// Number of observations that span more than `LAG_MAX`.
const HOLD_ROUNDS: usize = 7;

struct Script {
    monitor: ReplicationMonitor,
    now: Instant,
}

impl Script {
    /// Starts with all nodes at index 10.
    fn new() -> Script {
        let mut script = Script { monitor: ReplicationMonitor::default(), now: Instant::now() };
        assert_eq!(script.observe(&responses([10; 3], [10; 3])), []);
        script
    }

    fn observe(&mut self, stats: &BTreeMap<NodeId, NodeStats>) -> Vec<(u64, Lag)> {
        self.now += Duration::from_millis(500);
        let lagging = self.monitor.observe(&MEMBERS, stats, self.now, LAG_MAX);
        lagging.into_iter().map(|(node, lag)| (node.0, lag)).collect()
    }

    /// Repeats the same responses for longer than `LAG_MAX` and returns the last result.
    fn hold(&mut self, stats: &BTreeMap<NodeId, NodeStats>) -> Vec<(u64, Lag)> {
        for _ in 1..HOLD_ROUNDS {
            self.observe(stats);
        }
        self.observe(stats)
    }
}

fn responses(logged: [u64; 3], applied: [u64; 3]) -> BTreeMap<NodeId, NodeStats> {
    let response = |at: usize| {
        let mut stats = NodeStats::with_role(if at == 0 { Role::Leader } else { Role::Follower });
        let matched = if at == 0 { (1..).zip(logged).collect() } else { BTreeMap::new() };
        stats.committed = Some(applied[at]);
        stats.replica =
            Some(ReplicaStats { applied: applied[at], last_log: logged[at], matched, ..Default::default() });
        (MEMBERS[at], stats)
    };
    (0..3).map(response).collect()
}

fn replica(stats: &mut BTreeMap<NodeId, NodeStats>, node: u64) -> &mut ReplicaStats {
    stats.get_mut(&NodeId(node)).unwrap().replica.as_mut().unwrap()
}

#[test]
fn slow_voters_lag_but_commit() {
    let mut script = Script::new();
    for step in 11..20 {
        script.observe(&responses([99, step, step], [step; 3]));
    }
    let stats = responses([99, 20, 20], [20; 3]);
    assert_eq!(script.observe(&stats).len(), 2);
    assert!(script.monitor.is_committing(script.now, LAG_MAX));
    script.hold(&stats);
    assert!(!script.monitor.is_committing(script.now, LAG_MAX));
}

#[test]
fn member_without_link_from_leader_lags_even_on_an_idle_log() {
    let mut stats = responses([10; 3], [10; 3]);
    stats.get_mut(&NodeId(2)).unwrap().unlinked = vec![3];
    assert_eq!(Script::new().observe(&stats), [], "a follower sends no entries");
    stats.get_mut(&NodeId(1)).unwrap().unlinked = vec![3];
    assert_eq!(Script::new().observe(&stats), [(3, Lag::Unreachable)]);
}

#[test]
fn slow_join_is_no_lag_after_the_promotion() {
    let mut script = Script::new();
    script.monitor.follow_voters(&MEMBERS[..2]);
    assert_eq!(script.hold(&responses([12, 12, 0], [12, 12, 0])), [(3, Lag::Behind(12))]);
    script.monitor.follow_voters(&MEMBERS);
    let behind = responses([14, 14, 13], [14, 14, 13]);
    assert_eq!(script.observe(&behind), []);
    script.hold(&behind);
    script.monitor.follow_voters(&MEMBERS);
    assert_eq!(script.observe(&behind), [(3, Lag::Behind(1))]);
}

#[test]
fn stalled_members_lag_until_they_catch_up() {
    for (case, logged, applied, expected) in [
        ("log stalls", [12, 12, 10], [12, 12, 10], &[(3, Lag::Behind(2))][..]),
        ("applies without flushing", [12, 12, 10], [12; 3], &[(3, Lag::Behind(2))]),
        ("flushes without applying", [12; 3], [12, 12, 10], &[(3, Lag::Behind(2))]),
        ("rolled back", [10; 3], [10, 10, 4], &[(3, Lag::Behind(6))]),
        ("nothing commits", [11, 10, 10], [10; 3], &[(2, Lag::Behind(1)), (3, Lag::Behind(1))]),
    ] {
        let mut script = Script::new();
        assert_eq!(script.observe(&responses(logged, applied)), [], "{case}: within the limit");
        assert_eq!(script.hold(&responses(logged, applied)), expected, "{case}");
        assert_eq!(script.observe(&responses([12; 3], [12; 3])), [], "{case}: caught up");
    }
}

#[test]
fn steady_load_does_not_flap() {
    let mut script = Script::new();
    // 20,000 commits a second; node 3 is always 1.5 s behind.
    for head in (1..100_u64).map(|round| 10 + round * 10_000) {
        let at = [head, head - 50, head.saturating_sub(30_000).max(10)];
        assert_eq!(script.observe(&responses(at, at)), [], "at {head}");
    }
}

#[test]
fn member_that_advances_far_behind_keeps_lagging() {
    let mut script = Script::new();
    for round in 1..100_u64 {
        let head = 10 + round * 100;
        let at = [head, head, head.saturating_sub(1_000).max(10)];
        let lagging = script.observe(&responses(at, at));
        assert!(round <= 10 || lagging == [(3, Lag::Behind(1_000))], "round {round}: {lagging:?}");
    }
}

#[test]
fn new_leader_without_acknowledgements_raises_nothing() {
    let mut script = Script::new();
    assert_eq!(script.observe(&responses([11, 0, 0], [10; 3])), []);
    assert_eq!(script.hold(&responses([11; 3], [11; 3])), []);
}

#[test]
fn member_that_returns_behind_lags_at_once() {
    let mut script = Script::new();
    let mut without = responses([50, 50, 10], [50, 50, 10]);
    without.remove(&NodeId(3));
    assert_eq!(script.hold(&without), [], "down, not lagging");
    assert_eq!(script.observe(&responses([50, 50, 20], [50, 50, 20])), [(3, Lag::Behind(30))]);
}

#[test]
fn lag_survives_a_round_without_the_leader() {
    let mut script = Script::new();
    let mut stats = responses([12, 12, 10], [12, 12, 10]);
    assert_eq!(script.hold(&stats), [(3, Lag::Behind(2))]);
    stats.retain(|node, _| node.0 == 3);
    assert_eq!(script.observe(&stats), [(3, Lag::Behind(2))]);
}

#[test]
fn start_restore_and_snapshot_are_reported_at_once() {
    let mut stats = responses([10; 3], [10; 3]);
    replica(&mut stats, 1).unverified = true;
    replica(&mut stats, 2).starting = true;
    replica(&mut stats, 3).snapshot_received = Some(7);
    let snapshot = SnapshotProgress { received_bytes: 7, total_bytes: None };
    assert_eq!(
        Script::new().observe(&stats),
        [(1, Lag::Unverified), (2, Lag::Starting), (3, Lag::Snapshot(snapshot))]
    );
}

#[test]
fn older_nodes_are_checked_by_commit_index() {
    let mut stats = responses([12, 12, 10], [12, 12, 10]);
    stats.values_mut().for_each(|it| it.replica = None);
    assert_eq!(Script::new().hold(&stats), [(3, Lag::Behind(2))]);
}
