//! The session history (docs/operate/sessions.md): one record for each session, in a sled database on every gateway.
//!
//! ```text
//!   Raft apply ── transitions ──┐
//!   segment actors ── bytes ────┼─> recorder (a thread) ─> store ─> sled
//!   queries, exchange ── jobs ──┘        └─> exchange ~~> other gateways
//! ```
//!
//! Nothing here is replicated through the log. Each node derives start, end, reason, addresses and owners from the
//! entries that it applies. Only the bytes come from the owner. No sender on the path of a tunnel waits for the history.

mod exchange;
mod files;
pub mod gaps;
mod keys;
mod pace;
pub mod port_blocks;
mod recorder;
mod retention_clock;
mod search;
pub mod session;
mod store;
#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use files::remove;
use ipsec::types::{Millis, Spi};
use node_config::NodeConfig;
use node_io::clock::{Clock, SystemClock};
use node_observe::{HealthCode, Observe};
use raft::Cluster;
pub use search::PAGE_MAX;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use self::exchange::Exchange;
use self::recorder::{Job, Queues, Recorder, Setup, Signals};
use self::store::{Store, StoreResult};
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::cluster::time::ClusterClock;
use crate::proto::{SessionBytes, SessionRecord, SessionsRequest, SessionsResponse};

/// Capacities of the queues. Counts and sessions that do not fit are dropped; jobs wait.
const COUNTS_MAX: usize = 65_536;
const OUTBOX_MAX: usize = 16_384;
const JOBS_MAX: usize = 16;

/// A batch that takes longer than this raises `history-stopped`.
const STALL_MS: u64 = 120_000;

/// Time that a stop waits for a backlog to be written, and then for the last flush.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(15);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to this node's history. Clones share it. Until `start`, it records nothing.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<OnceLock<Channels>>);

#[derive(Debug)]
struct Channels {
    counts: mpsc::Sender<(Spi, SessionBytes)>,
    jobs: mpsc::Sender<Job>,
    urgent_jobs: mpsc::Sender<Job>,
    signals: Arc<Signals>,
    observe: Observe,
}

/// Whether a job waits for the thread's pauses.
#[derive(Clone, Copy)]
enum Priority {
    Background,
    Urgent,
}

impl History {
    /// Starts recording, unless the configuration turns it off. A failure only raises a health code.
    pub fn start(
        &self,
        config: &NodeConfig,
        cluster: &Cluster,
        rpc: &Rpc,
        clock: &ClusterClock,
        observe: &Observe,
    ) {
        if let Some((journal, retention)) = cluster.take_journal().zip(config.history) {
            let weak = cluster.downgrade();
            let node_keys = Box::new(move || {
                let cluster = weak.upgrade().ok_or("the node is stopping")?;
                cluster.derive_keys("pontoon session history").map_err(|error| error.to_string())
            });
            let (data_dir, observe) = (config.data_dir.clone(), observe.clone());
            let setup = Setup { data_dir, retention, node_keys, clock: clock.clone(), observe, journal };
            let (outbox, signals) = self.spawn_recorder(setup);
            let exchange = Exchange {
                history: self.clone(),
                cluster: cluster.clone(),
                rpc: rpc.clone(),
                clock: clock.clone(),
            };
            raft::task::spawn(exchange.clone().push(outbox));
            raft::task::spawn(async move { exchange.copy(&signals.copy_due).await });
        }
        let (history, observe) = (self.clone(), observe.clone());
        rpc.register(method::HISTORY, move |_, request| {
            exchange::respond(history.clone(), observe.clone(), request)
        });
    }

    fn is_on(&self) -> bool {
        self.0.get().is_some()
    }

    /// Reports the bytes of the session that the IKE SA `spi` belongs to. Never waits.
    pub fn count(&self, spi: Spi, bytes: SessionBytes) {
        if let Some(channels) = self.0.get()
            && channels.counts.try_send((spi, bytes)).is_err()
        {
            channels.observe.metrics().history_dropped.inc();
        }
    }

    /// Answers a query from this node's store.
    pub async fn search(&self, query: SessionsRequest) -> SessionsResponse {
        self.or_excuse(self.run(Priority::Urgent, false, move |store| store.search(&query)).await)
    }

    /// Raises `history-stopped` if the thread is stuck, which it cannot report itself.
    pub fn check_progress(&self) {
        let Some(Channels { signals, observe, .. }) = self.0.get() else { return };
        let since = signals.busy_since.load(Relaxed);
        if since != 0 && SystemClock.now().since(Millis(since)) > STALL_MS {
            observe.raise(
                HealthCode::HistoryStopped,
                "this node records no sessions: the store does not respond",
            );
        }
    }

    /// Writes the backlog before the process exits. The next start replays only what follows the log's last snapshot.
    pub async fn flush(&self) {
        let Some(Channels { observe, .. }) = self.0.get() else { return };
        let backlog = || observe.metrics().history_backlog.get();
        // A batch precedes each urgent job, without a pause, and updates the gauge.
        let write_batch = || self.run(Priority::Urgent, true, |_| Ok(()));
        let write_all = async { while write_batch().await.is_some() && backlog() > 0 {} };
        if timeout(BACKLOG_TIMEOUT, write_all).await.is_err() {
            tracing::warn!(updates = backlog(), "the backlog of the session history was not written in time");
        }
        if timeout(FLUSH_TIMEOUT, self.run(Priority::Urgent, true, Store::flush)).await.is_err() {
            tracing::warn!("the session history was not flushed in time");
        }
    }

    fn spawn_recorder(&self, setup: Setup) -> (mpsc::Receiver<SessionRecord>, Arc<Signals>) {
        let (count_sender, counts) = mpsc::channel(COUNTS_MAX);
        let (job_sender, jobs) = mpsc::channel(JOBS_MAX);
        let (urgent_sender, urgent_jobs) = mpsc::channel(JOBS_MAX);
        let (outbox, outgoing) = mpsc::channel(OUTBOX_MAX);
        let (signals, observe) = (Arc::<Signals>::default(), setup.observe.clone());
        let recorder = Recorder::new(setup, Queues { counts, jobs, urgent_jobs, outbox }, signals.clone());
        let failed = |observe: &Observe, error: std::io::Error| {
            observe.raise(HealthCode::HistoryStopped, format!("cannot start the history's thread: {error}"));
        };
        let own = observe.clone();
        let spawned = std::thread::Builder::new().name("history".into()).spawn(move || {
            // Linux applies this to the calling thread only.
            if let Err(error) = rustix::process::nice(raft::blocking::BACKGROUND_NICENESS) {
                tracing::debug!(%error, "cannot lower the priority of the history's thread");
            }
            match tokio::runtime::Builder::new_current_thread().enable_time().build() {
                Ok(runtime) => runtime.block_on(recorder.run()),
                Err(error) => failed(&own, error),
            }
        });
        if let Err(error) = spawned {
            failed(&observe, error);
        }
        self.0.get_or_init(|| Channels {
            counts: count_sender,
            jobs: job_sender,
            urgent_jobs: urgent_sender,
            signals: signals.clone(),
            observe,
        });
        (outgoing, signals)
    }

    /// Runs `work` on the thread, after a batch of the queued entries. Returns `None` if there is no usable store.
    async fn run<T: Send + 'static>(
        &self,
        priority: Priority,
        writes: bool,
        work: impl FnOnce(&mut Store) -> StoreResult<T> + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = oneshot::channel();
        // The caller may have given up.
        let run = Box::new(move |store: &mut Store| work(store).map(|value| drop(sender.send(value))));
        let queue = match priority {
            Priority::Background => &self.0.get()?.jobs,
            Priority::Urgent => &self.0.get()?.urgent_jobs,
        };
        queue.send(Job { writes, run }).await.ok()?;
        result.await.ok()
    }

    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> StoreResult<T> + Send + 'static,
    ) -> Option<T> {
        self.run(Priority::Background, false, move |store| work(store)).await
    }

    async fn write<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Store) -> StoreResult<T> + Send + 'static,
    ) -> Option<T> {
        self.run(Priority::Background, true, work).await
    }

    /// Returns the response, or one that says why there is none.
    fn or_excuse(&self, response: Option<SessionsResponse>) -> SessionsResponse {
        response.unwrap_or_else(|| SessionsResponse {
            off: !self.is_on(),
            unavailable: self.is_on(),
            ..SessionsResponse::default()
        })
    }
}
