//! The actor for one owned segment in one epoch. It drives the IKE engine, commits the engine's decisions, and keeps
//! the datapath in sync with the SA records.
//!
//! ```text
//!   datagrams, commands, changed records, timeouts ─> Endpoint ─> Action
//!        send    ─────────────────────────────────────────────> worker
//!        commit  ─> Cluster::commit ─> sync_record: install or remove in the worker, then the opened replies
//!        query   ─> a RADIUS server ─> Endpoint ─> Action
//! ```
//!
//! Replies follow their installs through the same queue, so a Child SA can receive before its peer learns of it (RFC
//! 7296, 2.8).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crypto::rng::OsRng;
use ipsec::ike::{Action, Context, CrlWait, Endpoint, RadiusQuery, SilenceQuery, StartTrigger};
use ipsec::record::Guard;
use ipsec::types::{ChildSpi, Millis, Segment, Spi};
use node_datapath::WorkerCommand;
use node_datapath::relay::Owner;
use node_io::clock::{Clock, SystemClock};
use node_observe::attempts::report_unverified;
use node_observe::ike_events;
use raft::Applied;
use raft::state::{BlockRequest, NodeId, State, Touched};
use raft::task::SpawnBoxed;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use self::accounting::{Accounts, Meters};
use self::commits::Completion;
use self::inherited::Inherited;
use self::installed::Installed;
use self::migration::MigratedSegment;
use self::migration::wire::Part;
use self::stalled::Uncommitted;
use self::view::SegmentView;
use crate::cluster::method;

pub(crate) mod accounting;
pub(crate) mod activity;
mod blocks;
mod commits;
mod context;
mod datapath_sync;
pub(crate) mod dispatch;
pub(crate) mod half_open_sync;
mod inherited;
mod installed;
pub(crate) mod lookup;
pub(crate) mod mailboxes;
mod message;
mod message_log;
pub(crate) mod migration;
pub(crate) mod notices;
pub(crate) mod own_addresses;
pub(crate) mod peer_routes;
mod pending_report;
mod restarts;
mod stalled;
pub(crate) mod supervisor;
pub(crate) mod throttle_sync;
pub mod view;
mod window_commit;

pub use context::NodeContext;
pub use message::Message;

/// Capacity of a segment actor's mailbox. When it is full, datagrams are dropped and other messages wait.
pub const MAILBOX_CAPACITY: usize = 512;

/// Time that a planned move waits for in-flight commits.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(250);

struct SegmentActor {
    context: NodeContext,
    guard: Guard,
    endpoint: Endpoint,
    /// The IKE SAs as the worker has them.
    installed: HashMap<Spi, Installed>,
    /// The Child SAs of pending local requests that the worker expects, by IKE SA.
    expected: HashMap<Spi, ChildSpi>,
    commits: JoinSet<Completion>,
    uncommitted: Uncommitted,
    /// The number of `Completion::Window` among `commits`.
    window_commits: usize,
    /// Whether a request for sequence numbers is in flight.
    reserving: bool,
    wanted: HashMap<ChildSpi, BlockRequest>,
    half_open_reported: i64,
    accounts: Accounts,
    meters: Meters,
}

impl SegmentActor {
    /// Runs the actor of a segment that the worker already serves. Loading the IKE SAs competes with the first packets
    /// after a takeover, so it waits until `start_at` unless a message arrives earlier.
    async fn start(
        context: NodeContext,
        inherited: Arc<Inherited>,
        start_at: tokio::time::Instant,
        mut mailbox: mpsc::Receiver<Message>,
    ) {
        let first = tokio::select! {
            message = mailbox.recv() => match message {
                Some(message) => Some(message),
                None => return,
            },
            () = tokio::time::sleep_until(start_at) => None,
        };
        let actor = SegmentActor::new(context, &inherited).await;
        // It holds an old version of the whole state.
        drop(inherited);
        actor.run(first, mailbox).await;
    }

    /// Starts the engine, and records what the worker has installed or will install.
    async fn new(context: NodeContext, inherited: &Inherited) -> SegmentActor {
        let Inherited { guard, state, migrated, since, .. } = inherited;
        let expected = inherited.records().filter_map(|it| Some((it.spi, it.requested_child()?))).collect();
        let endpoint = engine(&context, guard.segment, &expected, |ctx| {
            let mut endpoint = Endpoint::new(*guard, ctx);
            for (exported, stored_ms) in &migrated.ike {
                let age_ms = stored_ms + ctx.now.since(*since);
                if let Err(error) = endpoint.import(exported, age_ms, ctx) {
                    tracing::warn!(segment = %guard.segment, %error, "cannot decode IKE state from the previous owner");
                }
            }
            endpoint
        });
        let mut actor = SegmentActor {
            context,
            guard: *guard,
            endpoint,
            installed: inherited.records().map(|record| (record.spi, inherited.installed(record))).collect(),
            expected,
            commits: JoinSet::new(),
            uncommitted: Uncommitted::default(),
            window_commits: 0,
            reserving: false,
            wanted: HashMap::new(),
            half_open_reported: 0,
            accounts: Accounts::new(*guard),
            meters: Meters::new(guard.epoch, state, migrated),
        };
        if state.holds(guard) {
            actor.accounts.resume(&actor.context, state, migrated);
        }
        actor.commit_peer_moves(state, migrated).await;
        actor
    }

    /// Commits peer address changes that the previous owner observed but did not commit.
    async fn commit_peer_moves(&mut self, state: &State, migrated: &MigratedSegment) {
        for record in state.records_of(self.guard.segment) {
            let carried = record.children.iter().filter_map(|child| migrated.children.get(&child.spi_in));
            if let Some(moved) = carried.filter(|it| it.confirmed).find(|it| it.peer != record.path.peer) {
                let moved =
                    Message::PeerMoved { ike: record.spi, local: record.path.local, peer: moved.peer };
                self.handle_message(moved).await;
            }
        }
    }

    /// Stops for a planned move. Waits only briefly for in-flight commits: whether or not they apply, the peer
    /// retransmits.
    async fn close(mut self, to: NodeId, answer: oneshot::Sender<Part>) {
        self.settle(SETTLE_TIMEOUT).await;
        let Guard { segment, epoch, .. } = self.guard;
        // The last epoch cannot be moved, since it has no successor.
        let Some(next_epoch) = epoch.next() else { return };
        let next = Owner { node: Some(to), epoch: next_epoch };
        let (closed, result) = oneshot::channel();
        self.send_to_worker(vec![WorkerCommand::Close { segment, next, closed }]).await;
        // No response means that the worker has stopped and the process is exiting.
        let Ok(closed) = result.await else { return };
        let ike = self.engine(|endpoint, ctx| endpoint.export(ctx));
        let accounts = self.accounts.snapshot(&self.context);
        let meters = self.meters.hand_over(self.installed.keys().copied());
        // If the requester has given up, the segment is reclaimed in a new epoch.
        let _ = answer.send(Part { accounts, meters, ..Part::new(segment, epoch, closed, &ike) });
    }

    /// Waits for in-flight commits. The worker keeps running and the supervisor sends no more updates, so this follows
    /// the log itself, to keep a deleted Child SA from carrying packets (I5).
    async fn settle(&mut self, timeout: Duration) {
        let deadline = tokio::time::Instant::now() + timeout;
        let mut applied = self.context.cluster.applied();
        let segment = self.guard.segment;
        let is_in_segment = |touched: &Touched| matches!(touched, Touched::Ike(spi) | Touched::Blocks(spi) if spi.segment() == segment);
        let mut has_changes = true;
        self.hurry();
        while !self.commits.is_empty() {
            if std::mem::take(&mut has_changes) {
                self.sync_all().await;
            }
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(deadline) => return,
                result = applied.recv() => has_changes = match result {
                    Ok(Applied::Command { touched, .. }) => touched.iter().any(is_in_segment),
                    Ok(Applied::Snapshot { .. }) | Err(RecvError::Lagged(_)) => true,
                    Err(RecvError::Closed) => return,
                },
                completion = self.commits.join_next() => {
                    let Some(Ok(completion)) = completion else { return };
                    self.wanted.clear();
                    self.on_completion(completion).await;
                }
            }
        }
    }

    /// Mirrors half-open IKE SAs to the standby, so that their clients need only a retransmission if this node crashes.
    /// Best effort: if the link is slow or down, the client has to start over.
    fn mirror(&mut self) {
        let Some(fresh) = self.engine(|endpoint, ctx| endpoint.export_changed(ctx)) else { return };
        let Some(standby) = self.context.cluster.state().segment(self.guard.segment).standby else { return };
        let rpc = self.context.rpc.clone();
        let half_open = half_open_sync::HalfOpen::new(self.guard.segment, &fresh);
        raft::task::spawn(async move {
            let result =
                rpc.call(standby, method::HALF_OPEN_SYNC, &half_open, half_open_sync::MIRROR_TIMEOUT).await;
            if let Err(error) = result {
                tracing::debug!(%standby, %error, "cannot mirror half-open IKE SAs");
            }
        });
    }

    /// Handles `first`, and then runs until the mailbox closes.
    async fn run(mut self, mut first: Option<Message>, mut mailbox: mpsc::Receiver<Message>) {
        loop {
            let deadline = self.next_deadline();
            let next = async { if first.is_some() { first.take() } else { mailbox.recv().await } };
            tokio::select! {
                message = next => match message {
                    Some(Message::Close { to, answer }) => return self.close(to, answer).await,
                    Some(message) => self.handle_message(message).await,
                    None => return,
                },
                // If a task panics, the actor exits, because the task's outcome is unknown.
                Some(completion) = self.commits.join_next() => match completion {
                    Ok(completion) => self.on_completion(completion).await,
                    Err(error) => return tracing::error!(%error, "commit task failed"),
                },
                () = sleep_until_deadline(deadline) => {}
            }
            self.handle_timeouts().await;
            self.suspend_expired().await;
            self.mirror();
            self.accounts.tick(&self.context);
            self.report_half_open();
        }
    }

    /// Returns when the engine, the accounting or the check of stalled commits next has work.
    fn next_deadline(&self) -> Option<Millis> {
        let deadlines =
            [self.endpoint.next_timeout(), self.accounts.next_tick(), self.uncommitted.next_check()];
        deadlines.into_iter().flatten().min()
    }

    /// Updates the gauge, which covers all segments, by this segment's change.
    fn report_half_open(&mut self) {
        let count = self.endpoint.half_open() as i64;
        self.context.observe.metrics().ike_half_open.inc_by(count - self.half_open_reported);
        self.half_open_reported = count;
    }

    async fn handle_message(&mut self, message: Message) {
        match message {
            Message::Datagrams(datagrams) => {
                for datagram in datagrams {
                    message_log::received(&self.context.cluster, &datagram);
                    let action = self.engine(|endpoint, ctx| endpoint.handle(&datagram, ctx));
                    report_unverified(&self.context.observe, &action, &datagram, &self.context.gateway);
                    self.execute(action).await;
                }
            }
            Message::Touched(spi) => self.on_record_changed(spi).await,
            Message::TouchedAll => self.sync_all().await,
            Message::NeedNumbers(needs) => {
                needs.into_iter().for_each(|wanted| self.queue_reservation(wanted));
                self.reserve();
            }
            Message::PeerMoved { ike, local, peer } => {
                let action = self.engine(|endpoint, ctx| endpoint.peer_moved(ike, (local, peer), ctx));
                match action {
                    Some(action) => self.execute(action).await,
                    None => self.hurry(),
                }
            }
            Message::Active(children) => self.accounts.on_active(&self.context.cluster.state(), &children),
            Message::UnknownSpi(child, peer) => {
                if self.context.cluster.state().find_child(child).is_none() {
                    self.endpoint.unknown_child(child, peer);
                }
            }
            Message::PeersWaiting(spis) => {
                self.engine(|endpoint, ctx| {
                    spis.into_iter().for_each(|spi| endpoint.prioritize_recovery(spi, ctx))
                });
            }
            Message::Command(command, answer) => {
                let accepted = self.engine(|endpoint, ctx| endpoint.command(command, ctx));
                self.hurry();
                // The requester may be gone.
                let _ = answer.map(|answer| answer.send(accepted));
            }
            Message::Start { connection, answer } => {
                let accepted = self
                    .engine(|endpoint, ctx| endpoint.start(&connection, StartTrigger::Administrator, ctx));
                // The requester may be gone.
                let _ = answer.send(accepted);
            }
            Message::Unserved(it) => {
                self.engine(|endpoint, ctx| endpoint.unserved(&it.connection, it.packet, it.is_trapped, ctx));
            }
            Message::Notice(notice) => self.engine(|endpoint, ctx| endpoint.notice(*notice, ctx)),
            Message::ReportBytes(spis) => self.meters.report(&self.context, spis),
            Message::ReadBytes(spis, answer) => drop(answer.send(self.meters.read(&self.context, spis))),
            Message::ReadSilence(spis, answer) => {
                let silences = self.engine(|endpoint, ctx| {
                    spis.into_iter().filter_map(|spi| Some((spi, endpoint.silence_ms(spi, ctx)?))).collect()
                });
                // The requester may be gone.
                let _ = answer.send(silences);
            }
            // Handled in `run`.
            Message::Close { .. } => {}
            Message::AddressesChanged => self.engine(|endpoint, ctx| endpoint.addresses_changed(ctx)),
            Message::RedirectsChanged => self.engine(|endpoint, ctx| endpoint.redirects_changed(ctx)),
            Message::RoutesChanged => self.engine(|endpoint, ctx| endpoint.routes_changed(ctx)),
            Message::Reconfigured => self.reconfigured().await,
            Message::HandshakeKeys(spi, answer) => drop(answer.send(self.endpoint.handshake_keys(spi))),
            Message::CheckCertificates(answer) => {
                let more = self.engine(|endpoint, ctx| endpoint.check_certificates(ctx));
                // The requester may be gone.
                let _ = answer.send(more);
            }
            #[cfg(test)]
            Message::Panic => panic!("panic requested by test"),
        }
    }

    async fn handle_timeouts(&mut self) {
        while let Some(action) = self.engine(|endpoint, ctx| endpoint.timeout(ctx)) {
            self.execute(action).await;
        }
    }

    async fn execute(&mut self, action: Action) {
        match action {
            Action::Drop(reason) => self.context.observe.metrics().esp_dropped(reason.label(), 1),
            Action::Wait => self.hurry(),
            Action::Send { datagrams, events } => {
                self.send_to_worker(vec![WorkerCommand::Send(datagrams)]).await;
                ike_events::report_all(&self.context.observe, events, 0);
            }
            Action::Commit(decision) => self.commit(decision),
            Action::Keepalive(paths) => self.send_to_worker(vec![WorkerCommand::Keepalive(paths)]).await,
            Action::Notice(notice) => notices::post(&self.context, *notice),
            Action::Resolve(name) => lookup::start(name),
            Action::AwaitCrls(wait) => self.await_crls(wait),
            Action::QueryRadius(query) => self.query_radius(*query),
            Action::QuerySilence(SilenceQuery { spi, others }) => {
                let silences = activity::query(&self.context, &others);
                self.commits.spawn_boxed(async move { Completion::Silence(spi, silences.await) });
            }
        }
    }

    fn await_crls(&mut self, wait: Box<CrlWait>) {
        let cache = self.context.gateway.crl_cache().clone();
        self.commits.spawn_boxed(async move {
            cache.fetch(&wait.missing).await;
            Completion::Crls(wait)
        });
    }

    fn query_radius(&mut self, query: RadiusQuery) {
        let client = self.context.radius.clone();
        self.commits.spawn_boxed(async move {
            Completion::Radius { ticket: query.ticket, result: client.authenticate(&query).await }
        });
    }

    /// Sends commands to the worker. A stopped worker reports its own failure, which ends the process.
    async fn send_to_worker(&self, commands: Vec<WorkerCommand>) {
        message_log::sent(&self.context.cluster, &commands);
        if self.context.worker.send(self.guard.segment, commands).await.is_err() {
            tracing::debug!(segment = %self.guard.segment, "the packet worker has stopped");
        }
    }

    fn engine<T>(&mut self, run: impl FnOnce(&mut Endpoint, &mut Context<'_>) -> T) -> T {
        let endpoint = &mut self.endpoint;
        engine(&self.context, self.guard.segment, &self.expected, |ctx| run(endpoint, ctx))
    }
}

impl Drop for SegmentActor {
    fn drop(&mut self) {
        self.context.observe.metrics().ike_half_open.dec_by(self.half_open_reported);
    }
}

/// Calls the engine with the current time, randomness, policy and state.
fn engine<T>(
    context: &NodeContext,
    segment: Segment,
    requested: &HashMap<Spi, ChildSpi>,
    run: impl FnOnce(&mut Context<'_>) -> T,
) -> T {
    context.hangs.step_actor(segment);
    let gateway = context.gateway.load();
    let state = context.cluster.state();
    let view = SegmentView {
        own: state.members().has_own_addresses(context.cluster.node()).then_some(context),
        state,
        segment,
        reservations: &context.reservations,
        requested,
        worker: &context.worker,
        is_congested: context.cluster.is_congested(),
        throttle: Some(&context.throttle),
        quotas: Some(&context.quotas),
        monitor: Some(&context.monitor),
        clock: Some(&context.cluster_clock),
        usage: Some(context.observe.metrics().usage()),
    };
    let now = SystemClock.now();
    let utc = context.cluster_clock.utc();
    run(&mut Context { now, utc, rng: &mut OsRng, gateway: &gateway, view: &view })
}

/// Sleeps until the deadline, or forever if there is none.
async fn sleep_until_deadline(deadline: Option<Millis>) {
    match deadline {
        Some(deadline) => {
            let remaining_ms = deadline.since(SystemClock.now());
            tokio::time::sleep(Duration::from_millis(remaining_ms)).await;
        }
        None => std::future::pending().await,
    }
}

#[cfg(test)]
pub(crate) mod tests;
