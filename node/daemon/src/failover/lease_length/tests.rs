//! Tests the lease that node 1 of three asks for, by playing rounds and responses.

use super::*;

const ME: NodeId = NodeId(1);

struct Node {
    length: LeaseLength,
    now: Millis,
    is_adaptive: bool,
    /// The arrival time, sender and send time of the responses in flight.
    responses: BTreeSet<(Millis, NodeId, Millis)>,
}

impl Node {
    fn new(timing: Timing) -> Node {
        let mut node = Node {
            length: LeaseLength::new(timing),
            now: Millis(1),
            is_adaptive: true,
            responses: BTreeSet::new(),
        };
        node.run(100, &[1, 1]);
        node
    }

    /// Runs rounds for `ms`, with one responding peer for each of `round_trips`. Returns the lease and its cause.
    fn run(&mut self, ms: u64, round_trips: &[u64]) -> (u64, Option<Cause>) {
        let voters = [(1..=3).map(NodeId).collect()];
        for _ in 0..ms / Timing::LAN.probe_ms {
            self.now = self.now.after(Timing::LAN.probe_ms);
            for (at, from, sent) in self.responses.extract_if(.., |(at, ..)| *at <= self.now) {
                self.length.on_response(from, sent..at);
                self.length.on_majority(sent, at);
            }
            let before = self.length.expiry();
            self.length.start_round(self.now, self.is_adaptive, ME, &voters);
            assert!((before..=self.now.after(CEILING_MS)).contains(&self.length.expiry()));
            for (peer, round_trip) in (2..).zip(round_trips) {
                self.responses.insert((self.now.after(*round_trip), NodeId(peer), self.now));
            }
        }
        (self.length.report().lease_ms, self.length.report().cause)
    }

    /// Pauses for `ms`, and then runs for 3 s.
    fn pause(&mut self, ms: u64) -> (u64, Option<Cause>) {
        self.now = self.now.after(ms);
        self.run(3_000, &[1, 1])
    }
}

#[test]
fn lease_covers_the_nearest_majority() {
    let mut node = Node::new(Timing::LAN);
    assert_eq!(node.run(1_000, &[1, 70]), (60, None), "one distant voter");
    assert_eq!(node.run(300, &[70]), (137, Some(Cause::Distance)), "the near voter has failed");
    assert_eq!(node.run(3_000, &[]), (137, Some(Cause::Distance)), "no majority");
    assert_eq!(node.run(1_000, &[1, 1]), (60, None));
}

#[test]
fn lease_grows_at_the_second_pause_and_shrinks_within_ten_minutes() {
    let mut node = Node::new(Timing::LAN);
    assert_eq!(node.pause(400), (60, None));
    assert_eq!(node.pause(400), (624, Some(Cause::Pauses)));
    for _ in 0..200 {
        assert_eq!(node.pause(400).0, 624, "pauses that the lease now covers still count");
    }
    assert_eq!(node.run(200_000, &[1, 1]).0, 624);
    assert_eq!(node.run(400_000, &[1, 1]), (60, None));
}

#[test]
fn only_the_length_that_recurs_within_a_minute_counts() {
    for (first_ms, calm_ms, second_ms, lease_ms) in [
        (1_800, 0, 100, 174),
        (100, 0, 1_800, 174),
        (1_800, 0, 1_800, CEILING_MS),
        (400, 60_000, 400, 60),
        (5_000, 0, 5_000, 60),
    ] {
        let mut node = Node::new(Timing::LAN);
        node.pause(first_ms);
        node.run(calm_ms, &[1, 1]);
        assert_eq!(node.pause(second_ms).0, lease_ms, "{first_ms}, {calm_ms}, {second_ms}");
    }
}

#[test]
fn gaps_without_a_local_pause_are_loss() {
    let mut node = Node::new(Timing::LAN);
    for expected in [(60, None), (316, Some(Cause::Loss))] {
        node.run(200, &[]);
        assert_eq!(node.run(3_000, &[1, 1]), expected);
    }
}

#[test]
fn lease_grows_if_the_only_near_voter_keeps_pausing() {
    let mut node = Node::new(Timing::LAN);
    node.run(1_000, &[150, 1]);
    for must_cover in [false, true] {
        node.run(300, &[150]);
        let (lease_ms, _) = node.run(3_000, &[150, 1]);
        assert_eq!(lease_ms > 150, must_cover, "{lease_ms} ms");
    }
}

#[test]
fn single_pause_is_not_blamed_for_loss_or_distance() {
    let mut node = Node::new(Timing::LAN);
    node.pause(2_500);
    assert_eq!(node.run(1_000, &[70, 70]).1, Some(Cause::Distance));
    for _ in 0..2 {
        node.run(200, &[]);
        node.run(100, &[1, 1]);
        node.pause(60);
    }
    assert_eq!(node.pause(3_000).1, Some(Cause::Loss));
}

#[test]
fn pauses_of_a_distant_node_are_not_loss() {
    let mut node = Node::new(Timing::LAN);
    node.run(61_000, &[150, 150]);
    for _ in 0..2 {
        node.now = node.now.after(120);
        node.run(3_000, &[150, 150]);
    }
    assert_eq!(node.length.report().cause, Some(Cause::Pauses));
}

#[test]
fn majority_is_overdue_in_loss_but_not_after_a_pause() {
    let mut node = Node::new(Timing::LAN);
    node.now = node.now.after(45);
    node.run(15, &[]);
    assert!(!node.length.is_majority_overdue(node.now));
    node.run(15, &[]);
    assert!(node.length.is_majority_overdue(node.now));
}

#[test]
fn lease_stays_fixed_by_setting_and_before_the_upgrade() {
    for (adapts, is_adaptive) in [(false, true), (true, false)] {
        let mut node = Node { is_adaptive, ..Node::new(Timing { adapts, ..Timing::LAN }) };
        node.pause(400);
        node.pause(400);
        assert_eq!(node.run(1_000, &[70, 70]), (60, None));
        assert_eq!((node.length.report().distance_ms, node.length.report().reach_ms), (70, 45));
    }
}
