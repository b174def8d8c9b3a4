//! Tests a second actor, run beside the node's own, against state that changes underneath it.

use crypto::Secret;
use crypto::cipher::{Cipher, Protection};
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::ike::Decision;
use ipsec::policy::{AdditionalKe, IkeProposal};
use ipsec::record::{
    Block, Change, ChildRecord, CloseReason, IkeKeys, IkeRecord, NewChild, Outstanding, PeerSupports, Phase,
    Purpose, Sealed, Side, Step,
};
use ipsec::types::{MessageId, Revision};
use raft::Cluster;
use raft::state::{Cause, Command};

use super::*;
use crate::test_support::commands::{self, assign};
use crate::test_support::records::{child, path};
use crate::test_support::{TestMember, configure, enforce, until};

pub(crate) const SEGMENT: Segment = Segment(7);
const IKE: Spi = Spi((7 << 56) | 1);

pub(crate) fn established() -> IkeRecord {
    let protection = Protection::new(Cipher::AesGcm128, None).unwrap();
    let secret = |len| Secret::from(vec![7; len]);
    let (key, cipher_key) = (|| secret(32), || secret(protection.encr_key_len()));
    IkeRecord {
        spi: IKE,
        peer_spi: Spi(1),
        initiator: Side::Peer,
        connection: "staff".into(),
        local_id: ipsec::policy::Identity::parse("gw"),
        peer_id: ipsec::policy::Identity::parse("alice"),
        path: path(),
        suite: IkeProposal::new(protection, Prf::HmacSha256, Group::Curve25519).into(),
        keys: IkeKeys {
            d: key(),
            ai: secret(0),
            ar: secret(0),
            ei: cipher_key(),
            er: cipher_key(),
            pi: key(),
            pr: key(),
        },
        established_at: Millis(1),
        revision: Revision(0),
        phase: Phase::Established,
        next_request: MessageId(0),
        outstanding: None,
        expected: MessageId(2),
        last_reply: None,
        synchronised: None,
        children: vec![ChildRecord {
            spi_in: ChildSpi((7 << 24) | 1),
            block: Block::NONE,
            ..child(Block::NONE)
        }],
        inner_addresses: Vec::new(),
        peer_supports: PeerSupports::default(),
        mobility: None,
        session: None,
        auth_lifetime: None,
        follow_up: None,
        certified: None,
        secrets: Vec::new(),
    }
}

/// Commits `record` as the segment's owner, and returns the owner's guard.
pub(crate) async fn establish(cluster: &Cluster, record: IkeRecord) -> Guard {
    let grant = cluster.state().segment(SEGMENT);
    let guard = Guard { segment: SEGMENT, epoch: grant.epoch, incarnation: grant.owner.unwrap().incarnation };
    let (spi, steps) = (record.spi, vec![Step::Establish(Box::new(record))]);
    cluster.propose(change(&cluster.state(), guard, spi, Millis(1), steps)).await.unwrap();
    guard
}

async fn second_actor(context: &NodeContext, guard: Guard) -> SegmentActor {
    SegmentActor::new(context.clone(), &*Inherited::serve(context, guard).await).await
}

async fn start_next_epoch(cluster: &Cluster) {
    cluster
        .propose(assign(&cluster.state(), SEGMENT, cluster.node(), Cause::Moved, Millis(2)))
        .await
        .unwrap();
}

/// Returns a change to the revision of the IKE SA that `state` holds, or to a new one.
pub(crate) fn change(state: &State, guard: Guard, spi: Spi, at: Millis, steps: Vec<Step>) -> Command {
    let revision = state.record(spi).map_or(Revision(0), |record| record.revision);
    Command::Sa(Change { guard, spi, revision, at, steps })
}

/// A reconnected node applies all missed entries in one batch; the blocks in them belong to the next owner.
#[tokio::test(flavor = "multi_thread")]
async fn actor_ignores_records_after_its_epoch() {
    let member = TestMember::serving().await;
    let cluster = member.cluster.clone();
    let guard = establish(&cluster, established()).await;
    let before = cluster.state();
    let mut actor = second_actor(&member, guard).await;
    assert_eq!(actor.installed.len(), 1);
    actor.installed.clear();
    assert_eq!(actor.sync_record(&before, IKE).len(), 1);

    start_next_epoch(&cluster).await;
    let after = cluster.state();
    let block = |state: &State| state.record(IKE).unwrap().children[0].block;
    assert!(block(&after) != block(&before), "the next epoch gets a new block");
    assert!(actor.sync_record(&after, IKE).is_empty());
    assert!(second_actor(&member, guard).await.installed.is_empty());
    member.end().await;
}

/// The entry is applied locally before the leader reports its outcome.
#[tokio::test(flavor = "multi_thread")]
async fn closing_actor_removes_deleted_child_sas() {
    let member = TestMember::serving().await;
    let cluster = member.cluster.clone();
    let guard = establish(&cluster, established()).await;
    let mut actor = second_actor(&member, guard).await;
    assert_eq!(actor.installed.len(), 1);
    actor.commits.spawn(async move {
        // The node's own actor may change the record concurrently.
        while let Some(revision) = cluster.state().record(IKE).map(|record| record.revision) {
            let steps = vec![Step::Remove { why: CloseReason::Superseded }];
            let _ = cluster
                .propose(Command::Sa(Change { guard, spi: IKE, revision, at: Millis(2), steps }))
                .await;
        }
        cluster.barrier().await.unwrap();
        Completion::Reserve
    });
    actor.settle(Duration::from_secs(30)).await;
    assert!(actor.installed.is_empty());
    member.end().await;
}

/// Otherwise packets that the peer sends right after its response are lost, since the response is not committed yet.
#[tokio::test(flavor = "multi_thread")]
async fn worker_expects_requested_child_sa() {
    let member = TestMember::serving().await;
    let cluster = member.cluster.clone();
    let requested = ChildSpi((7 << 24) | 0x200);
    let child = NewChild {
        name: "net".into(),
        spi_in: requested,
        nonce: vec![1; 32],
        private: None,
        additional: AdditionalKe::NONE,
    };
    let purpose = Purpose::NewChild(Box::new(child));
    let outstanding = Some(Box::new(Outstanding { message_id: MessageId(0), octets: vec![1; 40], purpose }));
    let record = IkeRecord { next_request: MessageId(1), outstanding, ..established() };
    let guard = establish(&cluster, record).await;
    let mut actor = second_actor(&member, guard).await;
    assert_eq!(actor.expected, HashMap::from([(IKE, requested)]), "a new owner also expects it");
    assert!(actor.engine(|_, ctx| ctx.view.child_spi_taken(requested)), "no other Child SA may get its SPI");
    let mut commands = Vec::new();
    actor.expect(IKE, Some(requested), &mut commands);
    assert!(commands.is_empty(), "the command is sent only once");
    actor.expect(IKE, None, &mut commands);
    std::assert_matches!(commands[..], [WorkerCommand::Expect { ike: IKE, child: None }]);
    member.end().await;
}

/// A newer revision than the one in force here may have admitted the SA.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_owner_closes_an_unconfigured_sa_only_under_the_newest_revision() {
    let member = TestMember::serving().await;
    configure(&member).await;
    let cluster = member.cluster.clone();
    let guard = establish(&cluster, established()).await;
    let phase = || cluster.state().record(IKE).unwrap().phase;
    let mut actor = second_actor(&member, guard).await;
    actor.handle_timeouts().await;
    assert!(actor.commits.is_empty());
    let installed = actor.installed[&IKE].children().next().unwrap();
    assert!(
        installed.local_ts.is_empty() && installed.remote_ts.is_empty(),
        "the SA carries no traffic meanwhile"
    );
    start_next_epoch(&cluster).await;
    assert_eq!(phase(), Phase::Established);
    enforce(&member);
    until(|| phase() == Phase::Closing { why: CloseReason::Unconfigured }).await;
    assert!(cluster.state().record(IKE).unwrap().children.is_empty());
    member.end().await;
}

/// Only the old IKE SA is reported before the Child SA is deleted from the new one.
#[tokio::test(flavor = "multi_thread")]
async fn child_sa_is_removed_after_moving_to_a_rekeyed_ike_sa() {
    let member = TestMember::serving().await;
    let guard = establish(&member.cluster, established()).await;
    let mut actor = second_actor(&member, guard).await;
    let mut state = State::clone(&member.cluster.state());
    let apply = |state: &mut State, spi, steps| {
        let command = change(state, guard, spi, Millis(2), steps);
        commands::apply(state, command);
    };
    let (new, spi_in) = (Spi(IKE.0 + 1), established().children[0].spi_in);
    let rekeyed = IkeRecord { spi: new, children: Vec::new(), ..established() };
    apply(&mut state, IKE, vec![Step::AddIke(Box::new(rekeyed)), Step::Inherit { by: new }]);
    std::assert_matches!(&actor.sync_record(&state, IKE)[..], [WorkerCommand::Install(it)] if it.ike == new);
    apply(&mut state, new, vec![Step::RemoveChild { spi_in, why: CloseReason::PeerDeleted }]);
    std::assert_matches!(actor.sync_record(&state, new)[..], [WorkerCommand::Remove { child }] if child == spi_in
    );
    member.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoints_of_deleted_and_unknown_child_sas_are_cleaned() {
    let member = TestMember::serving().await;
    let guard = establish(&member.cluster, established()).await;
    let mut state = State::clone(&member.cluster.state());
    let dir = tempfile::tempdir().unwrap();
    let checkpoints = crate::failover::replay_checkpoint::ReplayCheckpoints::open(dir.path());
    let children = [established().children[0].spi_in, ChildSpi((7 << 24) | 0x999)];
    checkpoints.raise(
        children
            .map(|child| ipsec::esp::Checkpoint::of_any_generation(child, ipsec::types::EspSeq(5)))
            .into_iter(),
    );
    let kept = |state: &State| {
        checkpoints.clean(state);
        children.map(|child| checkpoints.last(child, ipsec::esp::Generation::ANY).is_some())
    };
    assert_eq!(kept(&state), [true, false]);
    let steps = vec![Step::Remove { why: CloseReason::PeerDeleted }];
    let removal = change(&state, guard, IKE, Millis(2), steps);
    commands::apply(&mut state, removal);
    assert_eq!(kept(&state), [false, false]);
    member.end().await;
}

/// The test proposes a copy of the change, which stands for a proposal that has reached the leader.
#[tokio::test]
async fn events_are_reported_once_if_the_change_applies_without_its_proposal() {
    use ipsec::ike::Event;
    let member = TestMember::serving().await;
    let (cluster, now, why) = (&member.cluster, SystemClock.utc(), CloseReason::PeerDeleted);
    let record = IkeRecord { established_at: now, children: Vec::new(), ..established() };
    for (number, stops_first, is_stale) in [(1, true, false), (2, false, false), (3, true, true)] {
        let record = IkeRecord { spi: Spi(IKE.0 + number), ..record.clone() };
        let (spi, guard) = (record.spi, establish(cluster, record.clone()).await);
        let observe = node_observe::Observe::new();
        let mut actor =
            second_actor(&NodeContext { observe: observe.clone(), ..member.context.clone() }, guard).await;
        let revision = Revision(cluster.state().record(spi).unwrap().revision.0 + u64::from(is_stale));
        let change = Change { guard, spi, revision, at: now, steps: vec![Step::Remove { why }] };
        let events =
            vec![Event::Recovered { ike: (&record).into() }, Event::Down { ike: (&record).into(), why }];
        actor.commit(Decision {
            change: change.clone(),
            replies: Sealed::new(Vec::new()),
            events,
            may_wait: false,
        });
        actor.commits.shutdown().await;
        let actor = (!stops_first).then_some(actor);
        assert_eq!(cluster.propose(Command::Sa(change)).await.is_err(), is_stale);
        if let Some(mut actor) = actor {
            actor.on_record_changed(spi).await;
        }
        cluster.barrier().await.unwrap();
        let mut reported: Vec<_> = observe.events().past().iter().map(|it| it.event.what()).collect();
        reported.sort();
        assert_eq!(reported, if is_stale { vec![] } else { vec!["down", "recovered"] }, "case {number}");
    }
    member.end().await;
}

/// The second actor is not notified of any record, so it depends on the outcomes of its own changes.
#[tokio::test(flavor = "multi_thread")]
async fn liveness_check_notifies_no_subscriber() {
    let member = TestMember::serving().await;
    let cluster = &member.cluster;
    let record = IkeRecord { established_at: SystemClock.utc(), children: Vec::new(), ..established() };
    let guard = establish(cluster, record).await;
    let mut actor = second_actor(&member, guard).await;
    let mut applied = cluster.applied();
    let request = Outstanding { message_id: MessageId(0), octets: vec![1; 57], purpose: Purpose::Liveness };
    for step in [
        Step::Requested(Box::new(request)),
        Step::Concluded { message_id: MessageId(0) },
        Step::Responded { message_id: MessageId(2), octets: vec![2; 57] },
    ] {
        let revision = cluster.state().record(IKE).unwrap().revision;
        let change = Change { guard, spi: IKE, revision, at: Millis(2), steps: vec![step] };
        actor.commit(Decision {
            change,
            replies: Sealed::new(Vec::new()),
            events: Vec::new(),
            may_wait: false,
        });
        actor.settle(Duration::from_secs(30)).await;
        assert_eq!((actor.installed[&IKE].record().revision, actor.window_commits), (revision.next(), 0));
    }
    // Nor do the workers keep the old copy of the record.
    let (known, revision) = (member.worker.directory().known(), actor.installed[&IKE].record().revision);
    until(|| known.load().as_ref().and_then(|it| Some(it.state.record(IKE)?.revision)) >= Some(revision))
        .await;
    while let Ok(Applied::Command { touched, .. }) = applied.try_recv() {
        assert!(
            !touched
                .iter()
                .any(|it| matches!(it, Touched::Ike(_) | Touched::Request(_) | Touched::Blocks(_))),
            "{touched:?}"
        );
    }
    member.end().await;
}
