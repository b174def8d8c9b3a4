//! Tests planned moves and their failures, with one real member and a scripted target.

use std::sync::Arc;

use futures_util::future::Either;
use ipsec::types::Incarnation;
use parking_lot::Mutex;
use raft::state::{Command, Effect};
use raft::transport::BoxFuture;

use super::*;
use crate::test_support::commands::{applicant, assign, create_token, incarnate};
use crate::test_support::{TestMember, until};

const OWNER: NodeId = NodeId(1);
const SEGMENT: Segment = Segment(7);
const RUN: Incarnation = Incarnation(0x22);
const NEXT_RUN: Incarnation = Incarnation(0x23);

/// The target's scripted response to each request kind.
type Responder = Arc<dyn Fn(&'static str) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

struct Fixture {
    member: TestMember,
    /// The epoch of the segment before any move.
    epoch: Epoch,
    next: NodeId,
    /// The incarnation that the target reports.
    reported_incarnation: Option<Incarnation>,
    /// The requests that the target received, in order.
    requests: Arc<Mutex<Vec<&'static str>>>,
}

impl Fixture {
    async fn new() -> Fixture {
        let member = TestMember::serving().await;
        let next = join(&member.cluster).await;
        let epoch = member.cluster.state().segment(SEGMENT).epoch;
        Fixture { member, epoch, next, reported_incarnation: None, requests: Arc::default() }
    }

    /// Moves the segment to a target that responds with `responder`.
    async fn move_segment(&self, responder: Responder) -> Result<(), String> {
        let rpc = self.member.network.connect(self.next);
        let (requests, by) = (self.requests.clone(), self.reported_incarnation.map(|it| it.0));
        rpc.register(method::APPLIED, |_, index| std::future::ready(index));
        rpc.register(method::MIGRATE, move |from, request: MigrateRequest| {
            assert_eq!(from, OWNER);
            let kind = match request.kind {
                Some(wire::Kind::Open(_)) => "open",
                Some(wire::Kind::Take(_)) => "take",
                Some(wire::Kind::Abandon(_)) => "abandon",
                // The leader eventually reclaims segments from a non-voter; that is not part of this move.
                Some(wire::Kind::Give(_)) => return Either::Left(std::future::pending()),
                None => "another",
            };
            requests.lock().push(kind);
            let answer = responder(kind);
            Either::Right(async move { MigrateResponse { by, ..MigrateResponse::of(answer.await) } })
        });
        self.request(self.next, self.grant().0).await
    }

    async fn request(&self, to: NodeId, epoch: Epoch) -> Result<(), String> {
        request_move(&self.member.rpc, OWNER, to, &[(SEGMENT, epoch)], Cause::Moved).await
    }

    /// Returns a responder that logs a new incarnation of the target after Open.
    fn restarting_target(&self) -> Responder {
        let (cluster, next) = (self.member.cluster.clone(), self.next);
        Arc::new(move |kind| {
            let cluster = cluster.clone();
            Box::pin(async move {
                if kind == "take" {
                    cluster.propose(incarnate(next, RUN, NEXT_RUN)).await.unwrap();
                }
                Ok(())
            })
        })
    }

    fn grant(&self) -> (Epoch, NodeId) {
        let grant = self.member.cluster.state().segment(SEGMENT);
        (grant.epoch, grant.owner.unwrap().node)
    }

    /// Waits until this node serves the segment, and asserts that it does so in `epoch`.
    async fn assert_owned(&self, epoch: Epoch) {
        until(|| self.member.mailboxes.get(SEGMENT).is_some()).await;
        assert_eq!(self.grant(), (epoch, OWNER));
        assert!(!self.member.mailboxes.is_leaving(SEGMENT));
    }

    fn requests(&self) -> Vec<&'static str> {
        self.requests.lock().clone()
    }
}

/// Adds a second member that exists only in the log.
pub(crate) async fn join(cluster: &Cluster) -> NodeId {
    cluster.propose(create_token()).await.unwrap();
    let Effect::Joined(node) = cluster.propose(Command::AddMember(applicant(2))).await.unwrap().effect else {
        panic!("expected Effect::Joined")
    };
    cluster.propose(incarnate(node, Incarnation(0), RUN)).await.unwrap();
    node
}

fn always(answer: impl Fn(&'static str) -> Result<(), String> + Send + Sync + 'static) -> Responder {
    Arc::new(move |kind| Box::pin(std::future::ready(answer(kind))))
}

#[tokio::test(flavor = "multi_thread")]
async fn target_receives_segment_and_state() {
    let fixture = Fixture::new().await;
    fixture.move_segment(always(|_| Ok(()))).await.unwrap();
    assert_eq!(fixture.grant(), (fixture.epoch.next().unwrap(), fixture.next));
    assert_eq!(fixture.requests(), ["open", "take"]);
    until(|| !fixture.member.mailboxes.is_leaving(SEGMENT)).await;
    assert!(fixture.member.mailboxes.get(SEGMENT).is_none());
    assert_eq!(fixture.member.mailboxes.served(), Segment::COUNT - 1, "nothing else has moved");
}

#[tokio::test(flavor = "multi_thread")]
async fn segment_that_waits_for_its_restart_moves_without_state() {
    let fixture = Fixture::new().await;
    let mailboxes = &fixture.member.mailboxes;
    mailboxes.record_many_failures(SEGMENT);
    mailboxes.get(SEGMENT).unwrap().send(crate::segment::Message::Panic).await;
    until(|| mailboxes.get(SEGMENT).is_none()).await;
    assert_eq!(mailboxes.failing(), [SEGMENT]);
    assert!(mailboxes.holds(SEGMENT));
    // A change of the grant must not start a second actor in that epoch.
    let standby = raft::state::SetStandby { segments: vec![(SEGMENT, fixture.epoch)], standby: None };
    fixture.member.cluster.propose(Command::SetStandby(standby)).await.unwrap();
    fixture.move_segment(always(|_| Ok(()))).await.unwrap();
    assert_eq!(fixture.grant(), (fixture.epoch.next().unwrap(), fixture.next));
    assert_eq!(fixture.requests(), ["open"]);
    assert!(!mailboxes.holds(SEGMENT));
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_open_keeps_epoch() {
    let fixture = Fixture::new().await;
    let refused = fixture.move_segment(always(|_| Err("busy".into()))).await;
    assert_eq!(refused, Err("busy".into()));
    assert_eq!(fixture.requests(), ["open"]);
    fixture.assert_owned(fixture.epoch).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_after_sending_state_ends_epoch() {
    let fixture = Fixture::new().await;
    let fails = |kind| if kind == "take" { Err("no room".into()) } else { Ok(()) };
    assert!(fixture.move_segment(always(fails)).await.is_err());
    fixture.assert_owned(fixture.epoch.next().unwrap()).await;
    assert_eq!(fixture.requests(), ["open", "take", "abandon"]);
    let cause = fixture.member.cluster.state().segment(SEGMENT).cause;
    assert_eq!(cause, Cause::Rebalanced, "the segment is not pinned against balancing");
    // The segment can be moved again.
    fixture.move_segment(always(|_| Ok(()))).await.unwrap();
    assert_eq!(fixture.grant().1, fixture.next);
}

#[tokio::test(flavor = "multi_thread")]
async fn segment_is_reclaimed_from_silent_target() {
    let fixture = Fixture::new().await;
    let silent: Responder = Arc::new(|kind| match kind {
        "take" => Box::pin(std::future::pending()),
        _ => Box::pin(async { Ok(()) }),
    });
    assert!(fixture.move_segment(silent).await.is_err());
    fixture.assert_owned(fixture.epoch.next().unwrap()).await;
}

/// The segment is reassigned to its owner while the move is still under way, as happens after a partition heals.
#[tokio::test(flavor = "multi_thread")]
async fn aborted_move_keeps_actor_of_later_epoch() {
    let fixture = Fixture::new().await;
    let (cluster, mailboxes) = (fixture.member.cluster.clone(), fixture.member.mailboxes.clone());
    let grant = cluster.state().segment(SEGMENT);
    let assign = assign(&cluster.state(), SEGMENT, OWNER, Cause::Rebalanced, grant.since);
    let reassigning: Responder = Arc::new(move |kind| {
        let (cluster, mailboxes, assign) = (cluster.clone(), mailboxes.clone(), assign.clone());
        Box::pin(async move {
            if kind != "take" {
                return Ok(());
            }
            cluster.propose(assign).await.unwrap();
            until(|| mailboxes.get(SEGMENT).is_some()).await;
            Err("no room".into())
        })
    });
    assert!(fixture.move_segment(reassigning).await.is_err());
    fixture.assert_owned(grant.epoch.next().unwrap()).await;
}

/// The process that received the state is gone, and its successor does not have that state.
#[tokio::test(flavor = "multi_thread")]
async fn target_restart_aborts_move() {
    let mut fixture = Fixture::new().await;
    fixture.reported_incarnation = Some(RUN);
    assert!(fixture.move_segment(fixture.restarting_target()).await.is_err());
    fixture.assert_owned(fixture.epoch.next().unwrap()).await;
}

/// The leader moves segments to a node as soon as it starts, possibly before the owner has applied that start.
#[tokio::test(flavor = "multi_thread")]
async fn segment_is_assigned_to_incarnation_that_opened() {
    let mut fixture = Fixture::new().await;
    fixture.reported_incarnation = Some(NEXT_RUN);
    fixture.move_segment(fixture.restarting_target()).await.unwrap();
    assert_eq!(fixture.grant().1, fixture.next);
}

/// Happens when a takeover wins the race.
#[tokio::test(flavor = "multi_thread")]
async fn outdated_or_invalid_move_changes_nothing() {
    let fixture = Fixture::new().await;
    fixture.request(fixture.next, Epoch(fixture.epoch.0 + 1)).await.unwrap();
    fixture.assert_owned(fixture.epoch).await;
    let unknown = NodeId(99);
    for to in [unknown, OWNER] {
        assert!(fixture.request(to, fixture.epoch).await.is_err(), "{to}");
    }
    fixture.assert_owned(fixture.epoch).await;
}
