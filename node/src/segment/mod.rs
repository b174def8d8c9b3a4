//! The actor of one owned segment for one epoch: feeds the IKE engine, commits what it decides, and keeps the
//! packet side in step with the records.
//!
//! ```text
//!   datagrams, orders, touched records, timeouts ─> Endpoint ─> Verdict
//!        Send    ─────────────────────────────────────────────> worker
//!        Commit  ─> Cluster::commit ─> reconcile: Install / Remove to the worker, then the opened replies
//!        Ask     ─> a RADIUS server ─> Endpoint::told ─> Verdict
//! ```
//!
//! The replies go down the same queue as the installs before them, so a child receives before its peer hears of it
//! (RFC 7296, 2.8). Commits of different IKE SAs run side by side and share a flush; of one IKE SA there is never
//! more than one under way. A commit whose outcome is unknown keeps its IKE SA busy until a barrier has told it.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crypto::rng::OsRng;
use ipsec::datagram::Datagram;
use ipsec::esp::{Install, Replay};
use ipsec::ike::{Caller, Context, Decision, Endpoint, NoAnswer, Order, Question, Ticket, Verdict};
use ipsec::limits;
use ipsec::radius::Answer;
use ipsec::record::{self, Block, Change, ChildRecord, Guard, IkeRecord, Path, Step};
use ipsec::types::{ChildSpi, EspSeq, Millis, Segment, Spi};
use raft::state::{Command, NodeId, Refusal, Reserve, State, Touched, Wanted};
use raft::{Applied, ProposeError};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::cluster::rpc::Topic;
use crate::datapath::Order as WorkerOrder;
use crate::datapath::relay::Owner;
use crate::io::clock::{Clock, SystemClock};

use self::accounting::Accounts;
use self::migration::Bag;
use self::migration::wire::Part;
use self::view::{Pledge, SegmentView};
use crate::observe::ike_events;

pub mod accounting;
mod context;
mod datapath_sync;
pub mod dispatch;
pub mod half_open_sync;
pub mod migration;
pub mod supervisor;
pub mod view;

pub use context::Shared;
use datapath_sync::Installed;

/// Messages that a segment's actor lets wait; datagrams beyond are dropped, all else waits for room.
pub const MAILBOX: usize = 512;

/// Outer packets larger than this are not sent where nothing is known of the way.
pub const PATH_MTU: usize = 1500;

/// How long a planned move waits for what is on its way through the log.
const SETTLE_WITHIN: Duration = Duration::from_millis(250);

/// How long to wait before asking again what became of a proposal.
const BARRIER_RETRY: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub enum Message {
    Datagrams(Vec<Datagram>),
    /// A record of this segment has another value, or is gone.
    Touched(Spi),
    /// Any record may have.
    TouchedAll,
    /// Numbers to send on, or to accept.
    NeedNumbers(Vec<Wanted>),
    PeerMoved {
        ike: Spi,
        peer: std::net::SocketAddr,
    },
    /// A sample of the ESP packets that the worker has no SA for.
    UnknownSpi(ChildSpi),
    Order(Order, Option<oneshot::Sender<bool>>),
    /// Somebody wants a connection of this segment to be up.
    Start {
        connection: String,
        caller: Caller,
        answer: Option<oneshot::Sender<bool>>,
    },
    /// A planned move follows. The sender is dropped once no rekey of a stale IKE SA is under way.
    PauseRecovery(mpsc::Sender<()>),
    /// The last one: a planned move to another node.
    Close {
        to: NodeId,
        answer: oneshot::Sender<Part>,
    },
    Reconfigured,
    /// Some certificates that peers are in by may not hold any more. True: there is more to do than was done now.
    CheckCertificates(oneshot::Sender<bool>),
    /// A fault of ours, for tests.
    #[cfg(test)]
    Panic,
}

pub struct SegmentActor {
    shared: Shared,
    guard: Guard,
    endpoint: Endpoint,
    /// What the worker was told, by our inbound SPI.
    installed: HashMap<ChildSpi, Installed>,
    /// Children that our requests ask for, as the worker was told, by their IKE SA.
    expected: HashMap<Spi, ChildSpi>,
    commits: JoinSet<Settled>,
    /// Children whose request for numbers is under way.
    reserving: bool,
    wanted: HashMap<ChildSpi, Wanted>,
    half_open_told: i64,
    accounts: Accounts,
    /// From `Message::PauseRecovery`.
    waiting_move: Option<mpsc::Sender<()>>,
}

/// How a proposal ended.
enum Settled {
    Change {
        spi: Spi,
        fate: Fate,
        events: Vec<ipsec::ike::Event>,
        pledge: Pledge,
        begun: Instant,
    },
    Reserve,
    /// It was never proposed: another segment of this node has promised its addresses, and knows by now what came of that.
    Taken(Spi),
    /// No proposal, but it too is waited for, and counts for nothing once the segment is another's.
    Told {
        ticket: Ticket,
        told: Result<(SocketAddr, Answer), NoAnswer>,
    },
}

enum Fate {
    Applied {
        index: u64,
        datagrams: Vec<Datagram>,
    },
    /// It counts for nothing.
    Refused(ProposeError),
    /// Decided by now, one way or the other; the record tells. The peer's retransmission gets the reply.
    Known,
}

impl SegmentActor {
    /// Takes up the segment under `guard`: tells the worker of every child and starts the engine.
    pub async fn new(shared: Shared, guard: Guard) -> SegmentActor {
        let (bag, exact) = shared.luggage.take(guard.segment, guard.epoch, SystemClock.now());
        let endpoint = engine(&shared, guard.segment, |ctx| {
            let mut endpoint = Endpoint::new(guard, ctx);
            for (left, ago_ms) in &bag.ike {
                if let Err(error) = endpoint.import(left, *ago_ms, ctx) {
                    tracing::warn!(segment = %guard.segment, %error, "what the owner before has left is not readable");
                }
            }
            endpoint
        });
        let mut actor = SegmentActor {
            shared,
            guard,
            endpoint,
            installed: HashMap::new(),
            expected: HashMap::new(),
            commits: JoinSet::new(),
            reserving: false,
            wanted: HashMap::new(),
            half_open_told: 0,
            accounts: Accounts::new(guard),
            waiting_move: None,
        };
        let state = actor.shared.cluster.state();
        let mut orders = vec![WorkerOrder::Serve { segment: guard.segment, epoch: guard.epoch }];
        if state.holds(&guard) {
            for record in state.records_of(guard.segment) {
                actor.reconcile(&state, record, Some(&bag), &mut orders);
                actor.expect(record.spi, record.asked_child(), &mut orders);
            }
            actor.accounts.take_up(&actor.shared, &state, bag.accounts.clone());
        }
        // What was held for the segment meanwhile is judged by what is installed now.
        let forwarded = bag.forwarded.clone();
        orders.push(WorkerOrder::Release { segment: guard.segment, forwarded });
        actor.tell(orders).await;
        tracing::debug!(segment = %guard.segment, epoch = %guard.epoch, exact, "taken up");
        actor.follow_peers(&state, &bag).await;
        actor
    }

    /// Where packets of a peer came from, when its owner before us had no time to have that committed.
    async fn follow_peers(&mut self, state: &State, bag: &Bag) {
        for record in state.records_of(self.guard.segment) {
            let carried = record.children.iter().filter_map(|child| bag.children.get(&child.spi_in));
            if let Some(moved) = carried.filter(|it| it.confirmed).find(|it| it.peer != record.path.peer) {
                self.message(Message::PeerMoved { ike: record.spi, peer: moved.peer }).await;
            }
        }
    }

    /// Ends for a planned move. What is on its way through the log is waited for, but not long: it counts or not, and
    /// its peer asks again in either case.
    async fn close(mut self, to: NodeId, answer: oneshot::Sender<Part>) {
        self.settle(SETTLE_WITHIN).await;
        let Guard { segment, epoch, .. } = self.guard;
        // At the last epoch there is no move: nothing would come after it.
        let Some(next) = epoch.next() else { return };
        let next = Owner { node: Some(to), epoch: next };
        let (closed, told) = oneshot::channel();
        self.tell(vec![WorkerOrder::Close { segment, next, closed }]).await;
        // Without an answer there is no worker any more, and the process ends.
        let Ok(closed) = told.await else { return };
        let ike = self.engine(|endpoint, ctx| endpoint.export(ctx));
        // Who asked may have given up; then the segment comes back under a new epoch.
        let accounts = self.accounts.hand_over();
        let _ = answer.send(Part { accounts, ..Part::new(segment, epoch, closed, &ike) });
    }

    /// Waits for what is on its way through the log. The worker goes on meanwhile, and the roster tells us nothing any more:
    /// so this listens to the log itself, lest a child that has ended carry packets (I5).
    async fn settle(&mut self, within: Duration) {
        let deadline = tokio::time::Instant::now() + within;
        let (mut applied, segment) = (self.shared.cluster.applied(), self.guard.segment);
        let is_ours = |touched: &Touched| matches!(touched, Touched::Ike(spi) if spi.segment() == segment);
        let mut has_news = true;
        while !self.commits.is_empty() {
            if std::mem::take(&mut has_news) {
                self.touched_all().await;
            }
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(deadline) => return,
                told = applied.recv() => has_news = match told {
                    Ok(Applied::Command { touched, .. }) => touched.iter().any(is_ours),
                    Ok(Applied::Snapshot { .. }) | Err(RecvError::Lagged(_)) => true,
                    Err(RecvError::Closed) => return,
                },
                settled = self.commits.join_next() => {
                    let Some(Ok(settled)) = settled else { return };
                    self.wanted.clear();
                    self.settled(settled).await;
                }
            }
        }
    }

    /// Tells the standby of half-open IKE SAs, so that their clients get in after a crash of this node with no more
    /// than a retransmission. Best effort: a link that is slow or down costs the client a new start, as ever.
    fn mirror(&mut self) {
        let Some(fresh) = self.engine(|endpoint, ctx| endpoint.take_fresh(ctx)) else { return };
        let Some(standby) = self.shared.cluster.state().segment(self.guard.segment).standby else { return };
        let asks = self.shared.asks.clone();
        let half_open = half_open_sync::HalfOpen::new(self.guard.segment, &fresh);
        tokio::spawn(async move {
            let told: Result<half_open_sync::Kept, _> =
                asks.ask(standby, Topic::Mirror, &half_open, half_open_sync::WITHIN).await;
            if let Err(error) = told {
                tracing::debug!(%standby, %error, "half-open IKE SAs are not mirrored");
            }
        });
    }

    /// Until the mailbox closes.
    pub async fn run(mut self, mut mailbox: mpsc::Receiver<Message>) {
        loop {
            let timeout = self.endpoint.next_timeout().into_iter().chain(self.accounts.next_tick()).min();
            tokio::select! {
                message = mailbox.recv() => match message {
                    Some(Message::Close { to, answer }) => return self.close(to, answer).await,
                    Some(message) => self.message(message).await,
                    None => return,
                },
                // A task that panics takes the actor with it: its outcome is not known here.
                Some(settled) = self.commits.join_next() => match settled {
                    Ok(settled) => self.settled(settled).await,
                    Err(error) => return tracing::error!(%error, "a commit ended without an outcome"),
                },
                () = until(timeout) => {}
            }
            self.timeouts().await;
            self.waiting_move.take_if(|_| !self.endpoint.is_rekeying_stale());
            self.mirror();
            self.accounts.tick(&self.shared);
            self.tell_half_open();
        }
    }

    /// The gauge is of all segments together; each adds its own difference.
    fn tell_half_open(&mut self) {
        let now = self.endpoint.half_open() as i64;
        self.shared.observe.metrics().ike_half_open.inc_by(now - self.half_open_told);
        self.half_open_told = now;
    }

    async fn message(&mut self, message: Message) {
        match message {
            Message::Datagrams(datagrams) => {
                for datagram in datagrams {
                    let verdict = self.engine(|endpoint, ctx| endpoint.handle(&datagram, ctx));
                    self.carry_out(verdict).await;
                }
            }
            Message::Touched(spi) => self.touched(spi).await,
            Message::TouchedAll => self.touched_all().await,
            Message::NeedNumbers(needs) => {
                needs.into_iter().for_each(|wanted| self.want(wanted));
                self.reserve();
            }
            Message::PeerMoved { ike, peer } => {
                let verdict = self.engine(|endpoint, ctx| {
                    let path = ctx.view.record(ike)?.path;
                    endpoint.peer_moved(ike, Path { peer, ..path }, ctx)
                });
                if let Some(verdict) = verdict {
                    self.carry_out(verdict).await;
                }
            }
            Message::PauseRecovery(waiting) => {
                self.engine(|endpoint, ctx| endpoint.pause_recovery(ctx));
                self.waiting_move = Some(waiting);
            }
            Message::UnknownSpi(child) => self.unknown_spi(child),
            Message::Order(order, answer) => {
                let taken = self.engine(|endpoint, ctx| endpoint.order(order, ctx));
                // Who asked may have gone away: nothing is owed then.
                let _ = answer.map(|answer| answer.send(taken));
            }
            Message::Start { connection, caller, answer } => {
                let taken = self.engine(|endpoint, ctx| endpoint.start(&connection, caller, ctx));
                let _ = answer.map(|answer| answer.send(taken));
            }
            // Taken out of the mailbox by `run`: nothing follows it.
            Message::Close { .. } => {}
            Message::Reconfigured => self.reconfigured().await,
            Message::CheckCertificates(answer) => {
                let more = self.engine(|endpoint, ctx| endpoint.check_certificates(ctx));
                // Who asked may have gone away: nothing is owed then.
                let _ = answer.send(more);
            }
            #[cfg(test)]
            Message::Panic => panic!("as a test wants it"),
        }
    }

    async fn timeouts(&mut self) {
        while let Some(verdict) = self.engine(|endpoint, ctx| endpoint.timeout(ctx)) {
            self.carry_out(verdict).await;
        }
    }

    async fn carry_out(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Drop(reason) => self.shared.observe.metrics().esp_dropped(reason.label(), 1),
            Verdict::Wait => {}
            Verdict::Send { datagrams, events } => {
                self.tell(vec![WorkerOrder::Send(datagrams)]).await;
                ike_events::all(&self.shared.observe, events, 0);
            }
            Verdict::Commit(decision) => self.commit(decision),
            Verdict::Ask(question) => self.ask(*question),
        }
    }

    fn ask(&mut self, question: Question) {
        let servers = self.shared.radius.clone();
        self.commits.spawn(async move {
            Settled::Told { ticket: question.ticket, told: servers.ask(&question).await }
        });
    }

    /// Sends the change through the log; `settled` goes on when its outcome is known.
    fn commit(&mut self, Decision { change, replies, events }: Decision) {
        let (spi, addresses) = (change.spi, addresses_of(&change));
        let Some(pledge) = self.shared.promised.take(addresses.clone()) else {
            let promised = self.shared.promised.clone();
            self.commits.spawn(async move {
                promised.released(&addresses).await;
                Settled::Taken(spi)
            });
            return;
        };
        let cluster = self.shared.cluster.clone();
        self.commits.spawn(async move {
            let begun = Instant::now();
            let fate = match cluster.commit(change, replies).await {
                Ok((index, datagrams)) => Fate::Applied { index, datagrams },
                Err(ProposeError::Unknown) => {
                    while cluster.barrier().await.is_err() {
                        tokio::time::sleep(BARRIER_RETRY).await;
                    }
                    Fate::Known
                }
                Err(error) => Fate::Refused(error),
            };
            Settled::Change { spi, fate, events, pledge, begun }
        });
    }

    async fn settled(&mut self, settled: Settled) {
        let (spi, fate, events, pledge, begun) = match settled {
            Settled::Reserve => {
                self.reserving = false;
                return self.reserve();
            }
            Settled::Taken(spi) => return self.decide_anew(spi).await,
            Settled::Told { ticket, told } => {
                let verdict = self.engine(|endpoint, ctx| endpoint.told(ticket, told, ctx));
                return self.carry_out(verdict).await;
            }
            Settled::Change { spi, fate, events, pledge, begun } => (spi, fate, events, pledge, begun),
        };
        drop(pledge);
        match fate {
            Fate::Applied { index, datagrams } => {
                self.shared.observe.metrics().ike_reply_waited(begun.elapsed());
                let mut orders = self.follow(&self.shared.cluster.state(), spi);
                orders.push(WorkerOrder::Send(datagrams));
                self.tell(orders).await;
                self.engine(|endpoint, ctx| endpoint.committed(spi, ctx));
                ike_events::all(&self.shared.observe, events, index);
            }
            Fate::Known => {
                self.touched(spi).await;
                self.engine(|endpoint, ctx| endpoint.committed(spi, ctx));
            }
            Fate::Refused(error) => {
                tracing::debug!(%spi, %error, "a decision counts for nothing");
                match error {
                    ProposeError::Refused(Refusal::Record(record::Refusal::AddressTaken)) => {
                        self.decide_anew(spi).await;
                    }
                    _ => self.engine(|endpoint, ctx| endpoint.refused(spi, ctx)),
                }
            }
        }
    }

    /// Another client was quicker to get the inner address.
    async fn decide_anew(&mut self, spi: Spi) {
        if let Some(verdict) = self.engine(|endpoint, ctx| endpoint.taken(spi, ctx)) {
            self.carry_out(verdict).await;
        }
    }

    /// The last wish for either direction counts.
    fn want(&mut self, wanted: Wanted) {
        let known = self.wanted.entry(wanted.child).or_insert(wanted);
        known.ike = wanted.ike;
        known.upto = known.upto.max(wanted.upto);
        if wanted.count > 0 {
            known.count = wanted.count;
        }
    }

    /// Asks for all that is wanted in one entry; further wishes wait for its end.
    fn reserve(&mut self) {
        if self.reserving || self.wanted.is_empty() {
            return;
        }
        self.reserving = true;
        let children = self.wanted.drain().map(|(_, wanted)| wanted).take(RESERVE_BATCH).collect();
        let command = Command::Reserve(Reserve { guard: self.guard, children });
        let cluster = self.shared.cluster.clone();
        self.commits.spawn(async move {
            // Whatever became of it: the worker asks again for what it did not get.
            if let Err(error) = cluster.propose(command).await {
                tracing::debug!(%error, "no further numbers");
            }
            Settled::Reserve
        });
    }

    /// A worker that has ended has told so by itself, and the process ends with it.
    async fn tell(&self, orders: Vec<WorkerOrder>) {
        if self.shared.worker.tell(self.guard.segment, orders).await.is_err() {
            tracing::debug!(segment = %self.guard.segment, "the packet worker is gone");
        }
    }

    fn engine<T>(&mut self, run: impl FnOnce(&mut Endpoint, &mut Context<'_>) -> T) -> T {
        let endpoint = &mut self.endpoint;
        engine(&self.shared, self.guard.segment, |ctx| run(endpoint, ctx))
    }
}

impl Drop for SegmentActor {
    fn drop(&mut self) {
        self.shared.observe.metrics().ike_half_open.dec_by(self.half_open_told);
    }
}

impl std::fmt::Debug for SegmentActor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SegmentActor({:?}, {:?})", self.guard, self.endpoint)
    }
}

/// Children in one request for numbers.
const RESERVE_BATCH: usize = 256;

const _: () = assert!(limits::CHILDREN_PER_IKE_SA <= RESERVE_BATCH);

/// Calls the engine with time, randomness, policy and state as they are now.
fn engine<T>(shared: &Shared, segment: Segment, run: impl FnOnce(&mut Context<'_>) -> T) -> T {
    let gateway = shared.gateway.load();
    let view = SegmentView {
        state: shared.cluster.state(),
        segment,
        promised: &shared.promised,
        worker: &shared.worker,
    };
    let (now, utc) = (SystemClock.now(), shared.calendar.utc());
    run(&mut Context { now, utc, rng: &mut OsRng, gateway: &gateway, view: &view })
}

fn addresses_of(change: &Change) -> Vec<IpAddr> {
    let of_step = |step: &Step| match step {
        Step::Establish(record) => record.inner_addresses.clone(),
        _ => Vec::new(),
    };
    change.steps.iter().flat_map(of_step).collect()
}

/// Sleeps until the engine's deadline; for ever where there is none.
async fn until(deadline: Option<Millis>) {
    match deadline {
        Some(deadline) => {
            let left = deadline.since(SystemClock.now());
            tokio::time::sleep(Duration::from_millis(left)).await;
        }
        None => std::future::pending().await,
    }
}

#[cfg(test)]
pub(crate) mod tests;
