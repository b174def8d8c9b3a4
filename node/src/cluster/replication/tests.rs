//! Scripts of observations, one every 500 ms, of a leader (node 1) and two followers.

use super::*;

const LAG_MAX: Duration = Duration::from_millis(2_500);
const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// Observations that span more than `LAG_MAX`.
const LONG: usize = 7;

struct Script {
    monitor: ReplicationMonitor,
    now: Instant,
}

impl Script {
    /// Begins with all nodes at index 10.
    fn new() -> Script {
        let mut script = Script { monitor: ReplicationMonitor::default(), now: Instant::now() };
        assert_eq!(script.look(&answers([10; 3], [10; 3])), []);
        script
    }

    fn look(&mut self, figures: &BTreeMap<NodeId, Figures>) -> Vec<(u64, Lag)> {
        self.now += Duration::from_millis(500);
        let lagging = self.monitor.observe(&MEMBERS, figures, self.now, LAG_MAX);
        lagging.into_iter().map(|(node, lag)| (node.0, lag)).collect()
    }

    /// The result after the same answers for longer than `LAG_MAX`.
    fn hold(&mut self, figures: &BTreeMap<NodeId, Figures>) -> Vec<(u64, Lag)> {
        for _ in 1..LONG {
            self.look(figures);
        }
        self.look(figures)
    }
}

fn answers(logged: [u64; 3], applied: [u64; 3]) -> BTreeMap<NodeId, Figures> {
    let answer = |at: usize| {
        let mut figures = Figures::with_role(if at == 0 { Role::Leader } else { Role::Follower });
        let matched = if at == 0 { (1..).zip(logged).collect() } else { BTreeMap::new() };
        figures.committed = Some(applied[at]);
        figures.replica = Some(ReplicaFigures {
            applied: applied[at],
            last_log: logged[at],
            matched,
            ..Default::default()
        });
        (MEMBERS[at], figures)
    };
    (0..3).map(answer).collect()
}

fn replica(figures: &mut BTreeMap<NodeId, Figures>, node: u64) -> &mut ReplicaFigures {
    figures.get_mut(&NodeId(node)).unwrap().replica.as_mut().unwrap()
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
        assert_eq!(script.look(&answers(logged, applied)), [], "{case}: within the limit");
        assert_eq!(script.hold(&answers(logged, applied)), expected, "{case}");
        assert_eq!(script.look(&answers([12; 3], [12; 3])), [], "{case}: caught up");
    }
}

#[test]
fn steady_load_does_not_flap() {
    let mut script = Script::new();
    // 20,000 commits a second; node 3 is always 1.5 s behind.
    for head in (1..100_u64).map(|round| 10 + round * 10_000) {
        let at = [head, head - 50, head.saturating_sub(30_000).max(10)];
        assert_eq!(script.look(&answers(at, at)), [], "at {head}");
    }
}

#[test]
fn member_that_advances_far_behind_keeps_lagging() {
    let mut script = Script::new();
    for round in 1..100_u64 {
        let head = 10 + round * 100;
        let at = [head, head, head.saturating_sub(1_000).max(10)];
        let lagging = script.look(&answers(at, at));
        assert!(round <= 10 || lagging == [(3, Lag::Behind(1_000))], "round {round}: {lagging:?}");
    }
}

#[test]
fn new_leader_without_acknowledgements_raises_nothing() {
    let mut script = Script::new();
    assert_eq!(script.look(&answers([11, 0, 0], [10; 3])), []);
    assert_eq!(script.hold(&answers([11; 3], [11; 3])), []);
}

#[test]
fn member_that_returns_behind_lags_at_once() {
    let mut script = Script::new();
    let mut without = answers([50, 50, 10], [50, 50, 10]);
    without.remove(&NodeId(3));
    assert_eq!(script.hold(&without), [], "down, not lagging");
    assert_eq!(script.look(&answers([50, 50, 20], [50, 50, 20])), [(3, Lag::Behind(30))]);
}

#[test]
fn lag_survives_a_round_without_the_leader() {
    let mut script = Script::new();
    let mut figures = answers([12, 12, 10], [12, 12, 10]);
    assert_eq!(script.hold(&figures), [(3, Lag::Behind(2))]);
    figures.retain(|node, _| node.0 == 3);
    assert_eq!(script.look(&figures), [(3, Lag::Behind(2))]);
}

#[test]
fn start_restore_and_snapshot_are_reported_at_once() {
    let mut figures = answers([10; 3], [10; 3]);
    replica(&mut figures, 1).unverified = true;
    replica(&mut figures, 2).starting = true;
    replica(&mut figures, 3).snapshot_received = Some(7);
    let snapshot = SnapshotProgress { received_bytes: 7, total_bytes: None };
    assert_eq!(
        Script::new().look(&figures),
        [(1, Lag::Unverified), (2, Lag::Starting), (3, Lag::Snapshot(snapshot))]
    );
}

#[test]
fn older_nodes_are_checked_by_commit_index() {
    let mut figures = answers([12, 12, 10], [12, 12, 10]);
    figures.values_mut().for_each(|it| it.replica = None);
    assert_eq!(Script::new().hold(&figures), [(3, Lag::Behind(2))]);
}
