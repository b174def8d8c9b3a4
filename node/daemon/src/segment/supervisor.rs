//! Supervises the segment actors: one for each segment that the log assigns to this process, in that epoch.
//!
//! ```text
//!   Applied ─> grant names (this node, this incarnation), new epoch ─> stop the old actor, start a new one
//!           └> grant names another owner                            ─> stop, Unserve
//!   a segment actor panics ─> Unserve ─> `restarts` ─> Assign to this node, epoch + 1 ─> as above
//!   a planned move         ─> Close: the actor stops, its epoch ends here ─> another node's grant, or Reclaim
//! ```
//!
//! A grant for another incarnation of this node is an old one, replayed from the log, and starts nothing. The rest of
//! the node finds a segment's actor through `Mailboxes`, whose entries change only here.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ipsec::record::Guard;
use ipsec::types::{Epoch, Incarnation, Millis, Segment};
use node_datapath::{DatapathHandle, WorkerCommand};
use node_io::clock::{Clock, SystemClock};
use node_observe::{self as observe, Event};
use raft::Applied;
use raft::state::{Assign, Cause, Command, Grant, NodeId, Touched};
use raft::task::SpawnBoxed;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc, oneshot};
use tokio::task::{Id, JoinSet};

use crate::runtime::actor::Mailbox;
use crate::runtime::notifications::next_applied;
use crate::segment::inherited::Inherited;
use crate::segment::mailboxes::Mailboxes;
use crate::segment::migration::wire::Part;
use crate::segment::{MAILBOX_CAPACITY, Message, NodeContext, SegmentActor};

/// Delay before retrying a reassignment that was rejected or whose outcome is unknown.
const REASSIGN_RETRY: Duration = Duration::from_millis(200);

/// Spacing of the starts of actors, for each IKE SA that they load: several times the CPU time that it takes.
const START_DELAY_PER_SA: Duration = Duration::from_micros(40);

/// A request from a planned move (`migration`).
#[derive(Debug)]
pub enum SupervisorRequest {
    /// Stops the actors of these segments, in the given epochs, and returns the state for the next owner. Omits
    /// segments that are not served in that epoch. A segment whose actor has failed has no state.
    Close { segments: Vec<(Segment, Epoch)>, to: NodeId, answer: oneshot::Sender<Vec<Option<Part>>> },
    /// Reassigns closed segments to this node in new epochs, unless another node owns them. Responds once all are
    /// settled.
    Reclaim { segments: Vec<(Segment, Epoch)>, answer: oneshot::Sender<()> },
}

/// Capacity of the request queue.
pub const REQUEST_QUEUE_LEN: usize = 16;

pub struct Supervisor {
    context: NodeContext,
    me: NodeId,
    incarnation: Incarnation,
    mailboxes: Mailboxes,
    running: BTreeMap<Segment, Epoch>,
    /// Segments closed for a planned move or after a failure, with the epoch that has ended here.
    closed: BTreeMap<Segment, Epoch>,
    /// The epoch in which each segment's actor last started.
    started: BTreeMap<Segment, Epoch>,
    owners: BTreeMap<Segment, Owners>,
    actors: JoinSet<()>,
    /// The time at which the newest actor loads its IKE SAs.
    last_start: tokio::time::Instant,
    /// The segment and epoch of each actor task.
    segments: HashMap<Id, (Segment, Epoch)>,
}

/// The owners of a segment in its latest known epoch and in the one before, which is reported as the source of a handover.
#[derive(Default)]
struct Owners {
    epoch: Epoch,
    current: Option<NodeId>,
    previous: Option<NodeId>,
}

impl Owners {
    /// Returns whether the epoch is new. A segment that waits for the configuration is seen again in the same one.
    fn follow(&mut self, epoch: Epoch, owner: Option<NodeId>) -> bool {
        let is_new = epoch != self.epoch;
        if is_new {
            *self = Owners { epoch, current: owner, previous: self.current };
        }
        is_new
    }
}

impl Supervisor {
    pub fn new(context: NodeContext, incarnation: Incarnation, mailboxes: Mailboxes) -> Supervisor {
        let me = context.cluster.node();
        Supervisor {
            context,
            me,
            incarnation,
            mailboxes,
            running: BTreeMap::new(),
            closed: BTreeMap::new(),
            started: BTreeMap::new(),
            owners: BTreeMap::new(),
            actors: JoinSet::new(),
            last_start: tokio::time::Instant::now(),
            segments: HashMap::new(),
        }
    }

    /// Runs until the cluster shuts down. Subscribe `applied` before proposing the incarnation, so that no grant is
    /// missed.
    pub async fn run(
        mut self,
        mut applied: broadcast::Receiver<Applied>,
        mut requests: mpsc::Receiver<SupervisorRequest>,
    ) {
        let mut enforced = self.context.gateway.enforced();
        self.reconcile_all().await;
        loop {
            tokio::select! {
                Ok(()) = enforced.changed() => {
                    self.reconcile_all().await;
                    self.broadcast(|| Message::Reconfigured).await;
                }
                notification = next_applied(&mut applied) => match notification {
                    Ok(Applied::Command { touched, .. }) => self.on_applied(&touched).await,
                    Ok(Applied::Snapshot { .. }) | Err(RecvError::Lagged(_)) => {
                        self.reconcile_all().await;
                        self.follow_configuration().await;
                        self.broadcast(|| Message::TouchedAll).await;
                        self.follow_routes().await;
                        if !self.context.cluster.state().redirects().rules().is_empty() {
                            self.broadcast(|| Message::RedirectsChanged).await;
                        }
                    }
                    Err(RecvError::Closed) => return,
                },
                Some(request) = requests.recv() => self.handle_request(request).await,
                Some(ended) = self.actors.join_next_with_id() => {
                    let (id, how) = match ended {
                        Ok((id, ())) => (id, None),
                        Err(error) => (error.id(), Some(error.to_string())),
                    };
                    self.on_actor_exit(id, how).await;
                }
            }
        }
    }

    async fn on_applied(&mut self, touched: &[Touched]) {
        let mut grants = Vec::new();
        for touched in touched {
            match *touched {
                Touched::Segment(segment) => grants.push(segment),
                Touched::Ike(spi) | Touched::Request(spi) | Touched::Blocks(spi) => {
                    if let Some(mailbox) = self.mailboxes.get(spi.segment()) {
                        mailbox.send(Message::Touched(spi)).await;
                    }
                }
                Touched::Redirects => self.broadcast(|| Message::RedirectsChanged).await,
                Touched::Users => {}
                Touched::Configuration => self.follow_configuration().await,
                Touched::Routes => self.follow_routes().await,
                Touched::Certificates | Touched::Audit => {}
                Touched::Cluster | Touched::Members | Touched::Cookies | Touched::Tokens => {}
            }
        }
        self.reconcile(&grants).await;
    }

    /// Has the actors review their IKE SAs, if a peer's outer address can be both a selector and in a learned route.
    async fn follow_routes(&mut self) {
        let may_conflict = !self.context.cluster.state().learned().is_empty() && {
            let gateway = self.context.gateway.load();
            gateway.connections.iter().any(|it| it.routes_unknown_peers(gateway.dialect))
        };
        if may_conflict {
            self.broadcast(|| Message::RoutesChanged).await;
        }
    }

    /// Selects the newest revision. No takeover waits for its compilation, unless there is no revision to serve meanwhile.
    async fn follow_configuration(&mut self) {
        let follow = self.context.gateway.clone().follow_off_runtime(self.context.cluster.state());
        if self.context.gateway.load().revision == 0 {
            follow.await;
        } else {
            raft::task::spawn(follow);
        }
    }

    async fn reconcile_all(&mut self) {
        let all: Vec<Segment> = Segment::all().collect();
        self.reconcile(&all).await;
    }

    /// Starts and stops actors to match the grants of these segments.
    async fn reconcile(&mut self, segments: &[Segment]) {
        let (start_time, now) = (Instant::now(), SystemClock.now());
        let state = self.context.cluster.state();
        let mut started: BTreeMap<(Cause, Option<NodeId>), (usize, Grant)> = BTreeMap::new();
        let mut moved: BTreeMap<(Millis, Cause, NodeId, NodeId), u32> = BTreeMap::new();
        for &segment in segments {
            let grant = state.segment(segment);
            let owners = self.owners.entry(segment).or_default();
            let is_new = owners.follow(grant.epoch, grant.owner.map(|owner| owner.node));
            let before = owners.previous;
            if let Some((from, to)) = before.zip(grant.owner).filter(|(from, to)| is_new && *from != to.node)
            {
                *moved.entry((grant.since, grant.cause, from, to.node)).or_default() += 1;
            }
            if self.closed.get(&segment).is_some_and(|&epoch| epoch >= grant.epoch) {
                continue;
            }
            if self.closed.remove(&segment).is_some() {
                self.mailboxes.set_leaving(segment, false);
            }
            let is_owned = grant.state.is_served()
                && grant
                    .owner
                    .is_some_and(|owner| (owner.node, owner.incarnation) == (self.me, self.incarnation));
            match self.running.get(&segment) {
                Some(&epoch) if is_owned && epoch == grant.epoch => continue,
                Some(_) => self.stop(segment).await,
                None => {}
            }
            // A segment starts only once a configuration is in force, but is never stopped for lack of one: a stopped
            // epoch cannot resume.
            if is_owned && self.context.gateway.may_serve() {
                self.start(segment, grant.epoch).await;
                started.entry((grant.cause, before)).or_insert((0, grant)).0 += 1;
            }
            self.mailboxes.end_restart(segment);
        }
        self.context.observe.metrics().segments_owned.set(self.running.len() as i64);
        let name = |node: NodeId| state.members().get(node).map(|member| member.name.clone());
        for ((at, cause, from, to), count) in moved {
            if let Some((from, to)) = name(from).zip(name(to)) {
                self.context.observe.moves().record(from, to, count, cause_of(cause), at);
            }
        }
        for ((cause, from), (count, grant)) in started {
            // After a restart, a segment with no known previous owner belonged to this node.
            let from = from.or((cause == Cause::Restarted).then_some(self.me));
            self.context.observe.emit(Event::Handover {
                from: from.and_then(name),
                to: name(self.me).unwrap_or_default(),
                segments: count as u32,
                cause: cause_of(cause),
                detect_ms: grant.silent_ms as f64,
                commit_ms: self.commit_ms(grant, from, now) as f64,
                resume_ms: start_time.elapsed().as_micros() as f64 / 1e3,
            });
        }
    }

    /// Returns the time from the decision until it was applied here. After a silent owner, this is the local time since
    /// its last frame minus the detection time. Otherwise it is measured in cluster time.
    fn commit_ms(&self, grant: Grant, from: Option<NodeId>, now: Millis) -> u64 {
        let last_frame = from.and_then(|node| self.context.monitor.last_heard(node));
        match last_frame.filter(|_| grant.cause == Cause::NodeSilent && grant.silent_ms > 0) {
            Some(last_frame) => now.since(last_frame).saturating_sub(grant.silent_ms),
            None => {
                let applied = self.context.cluster_clock.utc().0.saturating_sub(SystemClock.now().since(now));
                applied.saturating_sub(grant.since.0)
            }
        }
    }

    async fn start(&mut self, segment: Segment, epoch: Epoch) {
        // An actor's IKE IV counters start at zero, so a second actor in one epoch would repeat IVs (I1).
        assert_ne!(
            self.started.insert(segment, epoch),
            Some(epoch),
            "segment {segment} started twice in one epoch"
        );
        let guard = Guard { segment, epoch, incarnation: self.incarnation };
        let (mailbox, receiver) = Mailbox::new(MAILBOX_CAPACITY);
        let inherited = Inherited::serve(&self.context, guard).await;
        let sas = u32::try_from(inherited.state.sas().count([segment]).ike).unwrap_or(u32::MAX);
        self.last_start = self.last_start.max(tokio::time::Instant::now()) + START_DELAY_PER_SA * sas;
        if inherited.state.members().has_own_addresses(self.me) {
            // No packet arrives until the actor has moved the peers to this node's address.
            self.last_start = tokio::time::Instant::now();
        }
        let actor = SegmentActor::start(self.context.clone(), inherited, self.last_start, receiver);
        let task = self.actors.spawn_boxed(self.context.hangs.clone().watch_actor(segment, actor));
        self.segments.insert(task.id(), (segment, epoch));
        self.running.insert(segment, epoch);
        self.mailboxes.set(segment, Some(mailbox));
    }

    /// Closes the mailbox, which stops the actor. Its in-flight proposals are rejected when applied.
    async fn stop(&mut self, segment: Segment) {
        self.running.remove(&segment);
        self.mailboxes.set(segment, None);
        if self.context.worker.send(segment, vec![WorkerCommand::Unserve { segment }]).await.is_err() {
            tracing::debug!(%segment, "the packet worker has stopped");
        }
    }

    /// Handles the exit of an actor. One that was not stopped has panicked, and its segment is unserved until an
    /// assignment with a new epoch is applied.
    async fn on_actor_exit(&mut self, id: Id, how: Option<String>) {
        let Some((segment, epoch)) = self.segments.remove(&id) else { return };
        let failed_to_close = how.is_some() && self.closed.get(&segment) == Some(&epoch);
        if self.running.get(&segment) != Some(&epoch) && !failed_to_close {
            return;
        }
        let delay = self.mailboxes.record_failure(segment);
        tracing::error!(%segment, %epoch, how = how.as_deref().unwrap_or("ended"), ?delay, "segment actor exited unexpectedly");
        self.context.observe.metrics().actor_restarts.inc();
        self.mailboxes.restarting(segment).store(!failed_to_close, Ordering::Relaxed);
        self.stop(segment).await;
        // A move in progress assigns the segment itself.
        if self.closed.insert(segment, epoch).is_some() {
            return;
        }
        let reclaim = self.reclaim(segment, epoch, Cause::ActorFailed);
        let mailboxes = self.mailboxes.clone();
        raft::task::spawn(async move {
            tokio::time::sleep(delay).await;
            if !mailboxes.is_leaving(segment) {
                reclaim.await;
            }
        });
    }

    /// Proposes assigning the segment to this node until this node or the leader has given it a new epoch.
    fn reclaim(
        &self,
        segment: Segment,
        epoch: Epoch,
        cause: Cause,
    ) -> impl Future<Output = ()> + Send + 'static {
        let cluster = self.context.cluster.clone();
        let assign = Command::Assign(Assign {
            segments: vec![(segment, epoch)],
            to: self.me,
            incarnation: self.incarnation,
            standby: cluster.state().segment(segment).standby,
            cause,
            at: self.context.cluster_clock.utc(),
            takeover: None,
        });
        async move {
            while cluster.state().segment(segment).epoch == epoch && epoch.next().is_some() {
                if cluster.propose(assign.clone()).await.is_err() {
                    tokio::time::sleep(REASSIGN_RETRY).await;
                }
            }
        }
    }

    async fn handle_request(&mut self, request: SupervisorRequest) {
        match request {
            SupervisorRequest::Close { segments, to, answer } => {
                let mut parts = JoinSet::new();
                for (segment, epoch) in segments {
                    let has_failed =
                        self.closed.get(&segment) == Some(&epoch) && !self.mailboxes.is_leaving(segment);
                    if self.running.get(&segment) != Some(&epoch) && !has_failed {
                        continue;
                    }
                    let mailbox = self.mailboxes.get(segment);
                    self.running.remove(&segment);
                    self.mailboxes.set(segment, None);
                    self.closed.insert(segment, epoch);
                    self.mailboxes.set_leaving(segment, true);
                    parts.spawn_boxed(close(self.context.worker.clone(), segment, mailbox, to));
                }
                self.context.observe.metrics().segments_owned.set(self.running.len() as i64);
                raft::task::spawn(async move {
                    let parts = parts.join_all().await;
                    // The requester may be gone; closed segments are reclaimed when they are found closed.
                    let _ = answer.send(parts);
                });
            }
            SupervisorRequest::Reclaim { segments, answer } => {
                let mut again = JoinSet::new();
                let state = self.context.cluster.state();
                for (segment, epoch) in segments {
                    // A later grant has ended this epoch already, and may have started a new actor here.
                    if state.segment(segment).epoch != epoch {
                        continue;
                    }
                    // Also reclaim segments whose actor Close never reached: nothing else would restart them.
                    if self.running.contains_key(&segment) {
                        // This also drops the worker's counters, which the stored accounts include.
                        self.stop(segment).await;
                    }
                    self.closed.insert(segment, epoch);
                    self.mailboxes.set_leaving(segment, true);
                    // Only an administrator's move pins a segment against balancing.
                    let is_pinned = state.segment(segment).cause == Cause::Moved;
                    let cause = if is_pinned { Cause::Moved } else { Cause::Rebalanced };
                    again.spawn_boxed(self.reclaim(segment, epoch, cause));
                }
                raft::task::spawn(async move {
                    again.join_all().await;
                    let _ = answer.send(());
                });
            }
        }
    }

    async fn broadcast(&self, message: impl Fn() -> Message) {
        for mailbox in self.running.keys().filter_map(|&segment| self.mailboxes.get(segment)) {
            mailbox.send(message()).await;
        }
    }
}

/// Closes a segment for a move to `to`. If its actor has failed, it moves without state, as after a crash.
async fn close(
    worker: DatapathHandle,
    segment: Segment,
    actor: Option<Mailbox<Message>>,
    to: NodeId,
) -> Option<Part> {
    let mut commands = Vec::new();
    if let Some(actor) = actor {
        let (answer, part) = oneshot::channel();
        actor.send(Message::Close { to, answer }).await;
        if let Ok(part) = part.await {
            return Some(part);
        }
        commands.push(WorkerCommand::Unserve { segment });
    }
    // The worker must have stopped before another node starts (I6). An error means that it has exited.
    let (executed, is_executed) = oneshot::channel();
    // `Abandon` ends the recording of forwarded packets, as `Close` would have.
    commands.extend([WorkerCommand::Abandon { segment }, WorkerCommand::Ping(executed)]);
    let _ = worker.send(segment, commands).await;
    let _ = is_executed.await;
    None
}

fn cause_of(cause: Cause) -> observe::Cause {
    match cause {
        Cause::Created => observe::Cause::Join,
        Cause::Restarted => observe::Cause::Restart,
        Cause::ActorFailed => observe::Cause::Actor,
        Cause::NodeSilent => observe::Cause::Failure,
        Cause::Drained => observe::Cause::Drain,
        Cause::Rebalanced => observe::Cause::Rebalance,
        Cause::Moved => observe::Cause::Manual,
    }
}

#[cfg(test)]
mod tests {
    use raft::state::SetStandby;

    use super::*;
    use crate::test_support::{TestMember, configure, enforce, until};

    #[test]
    fn previous_owner_changes_only_with_the_epoch() {
        let mut owners = Owners::default();
        for (epoch, owner, is_new, previous) in
            [(1, 1, true, None), (2, 2, true, Some(1)), (2, 2, false, Some(1)), (3, 2, true, Some(2))]
        {
            assert_eq!(owners.follow(Epoch(epoch), Some(NodeId(owner))), is_new);
            assert_eq!(owners.previous, previous.map(NodeId));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn panicked_actor_restarts_in_new_epoch() {
        let member = TestMember::serving().await;
        let (broken, other) = (Segment(7), Segment(8));
        let epoch = |segment| member.cluster.state().segment(segment).epoch;
        let (before, unaffected) = (epoch(broken), epoch(other));

        member.mailboxes.get(broken).unwrap().send(Message::Panic).await;
        until(|| epoch(broken) > before).await;
        assert_eq!(member.cluster.state().segment(broken).cause, Cause::ActorFailed);
        member.until_serving().await;
        assert_eq!(epoch(broken).0, before.0 + 1, "one assignment, not several");
        assert_eq!(epoch(other), unaffected);
        member.end().await;
    }

    /// Otherwise the first packets for its clients would leave in cleartext (I8).
    #[test]
    fn segments_start_only_after_networks_are_routed() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let member = TestMember::start(dir.path()).await;
            let state = member.cluster.state();
            assert!(member.gateway.is_up_to_date(&state), "no configuration is committed or in force");
            member.until_serving().await;
            configure(&member).await;
            assert_eq!(member.gateway.load().revision, 0, "committed but not in force");
            assert!(!member.gateway.is_up_to_date(&member.cluster.state()));
            // Running actors continue when their grant is reconciled again.
            let standby =
                Command::SetStandby(SetStandby { segments: vec![(Segment(3), Epoch(1))], standby: None });
            member.cluster.propose(standby).await.unwrap();
            member.cluster.barrier().await.unwrap();
            assert_eq!(member.mailboxes.served(), Segment::COUNT);
            enforce(&member);
            assert_eq!(member.gateway.load().revision, 1);
            assert!(member.gateway.is_up_to_date(&member.cluster.state()));
            member.end().await;
        });
        drop(runtime);
        // After a restart, the configuration is in the log but the previous process's routes are gone.
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let member = TestMember::start(dir.path()).await;
            let is_owned = || member.cluster.state().segment(Segment(255)).epoch == Epoch(2);
            until(is_owned).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
            assert_eq!(member.mailboxes.served(), 0);
            enforce(&member);
            member.until_serving().await;
            member.end().await;
        });
    }

    /// The log still holds the grants of the previous incarnation.
    #[test]
    fn each_start_gets_new_incarnation_and_epochs() {
        let dir = tempfile::tempdir().unwrap();
        let mut seen = Vec::new();
        for _ in 0..3 {
            // One runtime per start: dropping it stops the actors, like a process exit.
            let runtime = tokio::runtime::Runtime::new().unwrap();
            seen.push(runtime.block_on(async {
                let member = TestMember::start(dir.path()).await;
                member.until_serving().await;
                let grant = member.cluster.state().segment(Segment(0));
                member.end().await;
                (grant.owner.unwrap().incarnation, grant.epoch)
            }));
        }
        let (incarnations, epochs): (Vec<_>, Vec<_>) = seen.into_iter().unzip();
        assert_eq!(epochs, [Epoch(1), Epoch(2), Epoch(3)]);
        assert!(incarnations[0] != incarnations[1] && incarnations[1] != incarnations[2]);
    }
}
