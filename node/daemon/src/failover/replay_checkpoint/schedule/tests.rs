//! Tests the schedule of node 1 in a cluster of three, round by round.

use ipsec::types::{ChildSpi, EspSeq};

use super::*;

const ME: NodeId = NodeId(1);
const SECOND: NodeId = NodeId(2);
const THIRD: NodeId = NodeId(3);
const A: ChildSpi = ChildSpi(0x0700_0001);
const ROUND: Duration = Duration::from_millis(5);

struct Fixture {
    schedule: Schedule,
    checkpoints: ReplayCheckpoints,
    now: Instant,
}

impl Fixture {
    /// Places all segments on `owner` with the second node as standby, and runs until that is no longer new.
    fn new(owner: NodeId) -> Fixture {
        let (now, dir) = (Instant::now(), tempfile::tempdir().unwrap());
        let checkpoints = ReplayCheckpoints::open(dir.path());
        let mut fixture = Fixture { schedule: Schedule::new(ME, now), checkpoints, now };
        fixture.reconnect_second(0);
        Segment::all().for_each(|segment| fixture.place(segment, owner, SECOND, 1));
        assert_eq!(fixture.run(201), [0, 0]);
        fixture
    }

    fn reconnect_second(&mut self, reconnects: u64) {
        let recipient = |reconnects| Recipient { incarnation: Incarnation(7), reconnects };
        self.schedule.set_others([(SECOND, recipient(reconnects)), (THIRD, recipient(0))].into(), self.now);
    }

    fn place(&mut self, segment: Segment, owner: NodeId, standby: NodeId, epoch: u32) {
        let placement = Placement { owner: Some(owner), standby: Some(standby), epoch: Epoch(epoch) };
        self.schedule.set_placement(segment, placement, self.now);
    }

    /// Adds checkpoints that do not count as changed.
    fn add_idle(&self, children: impl Iterator<Item = ChildSpi>) {
        self.checkpoints.merge(children.map(|child| Checkpoint::of_any_generation(child, EspSeq(5))), &[]);
    }

    fn round(&mut self) -> Outbox {
        let outbox = self.schedule.round(&self.checkpoints, self.now);
        self.now += ROUND;
        outbox
    }

    /// Returns how many checkpoints the second and the third node get in `rounds` rounds.
    fn run(&mut self, rounds: usize) -> [usize; 2] {
        let outboxes: Vec<Outbox> = (0..rounds).map(|_| self.round()).collect();
        [SECOND, THIRD].map(|node| outboxes.iter().filter_map(|outbox| outbox.get(&node)).map(Vec::len).sum())
    }
}

#[test]
fn own_change_goes_to_standby_at_once_and_to_all_later() {
    let mut fixture = Fixture::new(ME);
    fixture.checkpoints.merge(
        [Checkpoint::of_any_generation(A, EspSeq(5))].into_iter(),
        &[Reader::Standby, Reader::Broadcast],
    );
    assert_eq!([1, 1, 1].map(|rounds| fixture.run(rounds)), [[1, 0], [1, 0], [0, 0]]);
    assert_eq!([20, 20, 100].map(|rounds| fixture.run(rounds)), [[1, 1], [1, 1], [0, 0]]);
    fixture.checkpoints.merge([Checkpoint::of_any_generation(A, EspSeq(4))].into_iter(), &[Reader::Standby]);
    assert_eq!(fixture.run(2), [0, 0], "a lower edge is no change");
}

/// The owner may be unable to reach the standby.
#[test]
fn received_change_is_forwarded_to_standby() {
    let mut fixture = Fixture::new(THIRD);
    fixture.checkpoints.raise([Checkpoint::of_any_generation(A, EspSeq(5))].into_iter());
    assert_eq!(fixture.run(100), [2, 0]);
}

/// Otherwise all past packets of an idle client could be replayed after a crash.
#[test]
fn new_recipients_get_checkpoints_of_idle_sas() {
    let mut fixture = Fixture::new(THIRD);
    fixture.add_idle([A].into_iter());
    fixture.reconnect_second(1);
    assert_eq!(
        [1, 1, 50].map(|rounds| fixture.run(rounds)),
        [[1, 0], [1, 0], [0, 0]],
        "a reconnected standby"
    );
    fixture.place(A.segment(), SECOND, ME, 2);
    assert_eq!([1, 1, 50].map(|rounds| fixture.run(rounds)), [[1, 0], [1, 0], [0, 0]], "a new owner");
    fixture.place(A.segment(), SECOND, THIRD, 2);
    assert_eq!(fixture.run(2)[1], 2, "a new standby");
}

#[test]
fn idle_checkpoints_are_resent_at_a_fixed_rate() {
    let mut fixture = Fixture::new(ME);
    let all =
        || Segment::all().flat_map(|it| (0..100).map(move |n| ChildSpi(u32::from(it.0) << 24 | (256 + n))));
    fixture.add_idle(all());
    let mut sent = BTreeSet::new();
    for _ in 0..1_400 {
        let to_third = fixture.round().remove(&THIRD).unwrap_or_default();
        assert!(to_third.len() <= REFRESH_PER_BROADCAST);
        sent.extend(to_third.into_iter().map(|it| it.child));
    }
    assert_eq!(sent, all().collect());
}

#[test]
fn old_checkpoint_is_resent_less_often() {
    let mut fixture = Fixture::new(ME);
    fixture.add_idle([A].into_iter());
    assert_eq!(fixture.run(16 * 200), [16, 16]);
    fixture.checkpoints.lock().age_all(RECENT_S + 1);
    assert_eq!(fixture.run(16 * 200), [2, 2]);
}
