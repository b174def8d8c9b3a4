//! The control side's handle to the datapath workers.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use futures_util::future::select_all;
use ipsec::esp::{Checkpoint, ChildStats};
use ipsec::types::{ChildSpi, EspSeq, Segment};
use node_io::clock::{Clock, SystemClock};
use node_io::{Inside, Poller, Waker, worker_of};
use tokio::sync::{mpsc, oneshot};

use super::child_stats::{ChildStatsMap, SegmentStats};
use super::counters::Counters;
use super::directory::Directory;
use super::message::{WorkerCommand, WorkerReport};
use super::ports::Port;
use super::progress::Activity;
use super::relay::{Inlet, inlet};
use super::worker::{EventLoop, Next, Queues, Sources};
use crate::lease::Lease;

/// Capacity of a worker's queue, in batches of commands. Senders wait when it is full.
const COMMANDS_MAX: usize = 1_024;

/// Capacity of the report queue. When it is full, events wait in the worker and IKE messages are dropped.
pub(super) const REPORTS_MAX: usize = 1_024;

/// The sockets and TUN queue that one worker thread owns.
pub struct Worker {
    pub ports: Vec<Port>,
    pub inside: Box<dyn Inside>,
    pub shared_mac: SharedMacSides,
}

/// The sides on which every node receives every packet (steering `shared-mac`), so that no relaying is needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SharedMacSides {
    pub outside: bool,
    pub inside: bool,
}

/// The reports of all workers. Closes when all workers have exited.
pub type Reports = mpsc::Receiver<WorkerReport>;

/// The worker has exited: its thread failed, or the process is stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the datapath worker has stopped")]
pub struct Stopped;

/// A handle for sending commands to the workers. The workers exit when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct DatapathHandle(Arc<HandleState>);

/// A handle that keeps no worker alive.
#[derive(Clone, Debug)]
pub struct WeakDatapathHandle(Weak<HandleState>);

#[derive(Debug)]
struct HandleState {
    workers: Vec<WorkerChannel>,
    stats: ChildStatsMap,
    inlet: Inlet,
    directory: Directory,
    /// Whether every node receives every packet on either side.
    shared_mac: bool,
    lease: Lease,
}

/// The control side's channel to one worker.
#[derive(Debug)]
struct WorkerChannel {
    /// Taken on drop, so that the queue is closed before the worker is woken.
    commands: Option<mpsc::Sender<Vec<WorkerCommand>>>,
    waker: Waker,
    woken: Arc<AtomicBool>,
    counters: Arc<Counters>,
}

/// A worker that has no thread yet.
pub struct UnspawnedWorker {
    event_loop: EventLoop<SystemClock>,
    poller: Poller,
    woken: Arc<AtomicBool>,
}

/// Starts a thread for each worker. Workers serve no segment until commanded to.
pub fn start(workers: Vec<Worker>) -> std::io::Result<(DatapathHandle, Reports, Vec<JoinHandle<()>>)> {
    let (handle, reports, unspawned) = prepare(workers)?;
    let threads =
        unspawned.into_iter().enumerate().map(|(number, UnspawnedWorker { event_loop, poller, .. })| {
            std::thread::Builder::new()
                .name(format!("worker-{number}"))
                .spawn(move || event_loop.run(&Arc::new(poller)))
        });
    let threads: std::io::Result<Vec<_>> = threads.collect();
    Ok((handle, reports, threads?))
}

/// Creates the workers without threads, for callers that drive the event loops themselves.
pub fn prepare(workers: Vec<Worker>) -> std::io::Result<(DatapathHandle, Reports, Vec<UnspawnedWorker>)> {
    let (report, reports) = mpsc::channel(REPORTS_MAX);
    let (lease, directory) = (Lease::default(), Directory::default());
    let shared_mac = workers.iter().any(|worker| worker.shared_mac != SharedMacSides::default());
    let (mut channels, mut inlet_queues, mut parts) = (Vec::new(), Vec::new(), Vec::new());
    for worker in workers {
        let poller = Poller::new()?;
        let (commands, queue) = mpsc::channel(COMMANDS_MAX);
        let (counters, woken) = (Arc::new(Counters::default()), Arc::new(AtomicBool::new(false)));
        let (inlet_queue, outlet) =
            inlet::channel(poller.waker(), woken.clone(), counters.relay_lost.clone());
        inlet_queues.push(inlet_queue);
        channels.push(WorkerChannel { commands: Some(commands), waker: poller.waker(), woken, counters });
        parts.push((worker, poller, queue, outlet));
    }
    let (inlet, mut unspawned) = (Inlet::new(inlet_queues), Vec::new());
    for (index, ((worker, poller, commands, outlet), channel)) in parts.into_iter().zip(&channels).enumerate()
    {
        let queues = Queues {
            commands,
            reports: report.clone(),
            woken: channel.woken.clone(),
            lease: lease.clone(),
            directory: directory.clone(),
            index,
            inlet: inlet.clone(),
        };
        let event_loop = EventLoop::new(worker, SystemClock, channel.counters.clone(), queues, outlet)?;
        unspawned.push(UnspawnedWorker { event_loop, poller, woken: channel.woken.clone() });
    }
    let shared = HandleState {
        workers: channels,
        stats: ChildStatsMap::default(),
        inlet,
        directory,
        shared_mac,
        lease,
    };
    Ok((DatapathHandle(Arc::new(shared)), reports, unspawned))
}

impl UnspawnedWorker {
    /// Returns whether the worker was woken since its last iteration.
    pub fn is_woken(&self) -> bool {
        self.woken.load(Ordering::Acquire)
    }

    /// Runs one loop iteration over all sources. Returns the milliseconds until the next is due, unless input arrives
    /// earlier. An error means that a socket or the TUN device is gone.
    pub fn run_once(&mut self) -> std::io::Result<Option<u32>> {
        match self.event_loop.run_once(Sources::All)? {
            Next::Wait(ms) => Ok(ms),
            Next::Hold => Ok(Some(super::worker::HOLD_INTERVAL_MS)),
            Next::Exit => Ok(None),
        }
    }
}

impl DatapathHandle {
    /// Sends commands to the worker of `segment`, to be executed together and in order. Waits for room in its queue.
    pub async fn send(&self, segment: Segment, commands: Vec<WorkerCommand>) -> Result<(), Stopped> {
        if commands.is_empty() {
            return Ok(());
        }
        if self.0.shared_mac && self.worker_count() > 1 && commands.iter().any(WorkerCommand::needs_catch_up)
        {
            // The segment's inner packets may be in any worker's TUN queue.
            self.call_each(WorkerCommand::CatchUp).await?;
        }
        self.0.stats.forget(&commands);
        let channel = &self.0.workers[worker_of(segment, self.0.workers.len())];
        channel.commands.as_ref().ok_or(Stopped)?.send(commands).await.map_err(|_| Stopped)?;
        channel.wake();
        Ok(())
    }

    /// Like `send`, but does not wait. Returns false, and sends nothing, if the queue is full.
    pub fn try_send(&self, segment: Segment, commands: Vec<WorkerCommand>) -> bool {
        self.0.stats.forget(&commands);
        let channel = &self.0.workers[worker_of(segment, self.0.workers.len())];
        let taken = channel.commands.as_ref().is_some_and(|queue| queue.try_send(commands).is_ok());
        channel.wake();
        taken
    }

    pub fn downgrade(&self) -> WeakDatapathHandle {
        WeakDatapathHandle(Arc::downgrade(&self.0))
    }

    /// Returns the lease that the workers check before each write.
    pub fn lease(&self) -> &Lease {
        &self.0.lease
    }

    /// Wakes every worker to check its commands and the lease.
    pub fn wake_all(&self) {
        self.0.workers.iter().for_each(WorkerChannel::wake);
    }

    /// Sends one command, built by `command`, to every worker.
    pub async fn broadcast(&self, command: impl Fn() -> WorkerCommand) -> Result<(), Stopped> {
        self.send_each(|_| vec![command()]).await
    }

    /// Returns a Child SA's counters for its `Install` command, creating them if necessary.
    pub fn stats(&self, child: ChildSpi) -> Arc<ChildStats> {
        self.segment_stats(child.segment()).get_or_create(child)
    }

    /// Returns the counters of a segment's Child SAs.
    pub fn segment_stats(&self, segment: Segment) -> Arc<SegmentStats> {
        self.0.stats.segment(segment)
    }

    /// Returns the counters of an installed Child SA.
    pub fn known_stats(&self, child: ChildSpi) -> Option<Arc<ChildStats>> {
        self.segment_stats(child.segment()).get(child)
    }

    /// Returns the right edges of the anti-replay windows that have advanced since the last call.
    pub fn take_advanced_edges(&self) -> Vec<Checkpoint> {
        let advanced = self.counters().flat_map(|counters| counters.edges.take());
        advanced
            .map(|(child, generation, stats)| Checkpoint { child, generation, edge: stats.take_edge() })
            .collect()
    }

    /// Waits until an anti-replay window advances. Returns at once if one has advanced since the last wait.
    pub async fn edge_advanced(&self) {
        select_all(self.counters().map(|counters| Box::pin(counters.edges.added.notified()))).await;
    }

    /// Returns whether this node serves the Child SA and its window's right edge is below `edge`.
    pub fn is_behind(&self, child: ChildSpi, edge: EspSeq) -> bool {
        self.known_stats(child).is_some_and(|stats| stats.edge.load(Ordering::Relaxed) < edge.0)
    }

    /// Returns whether the lease currently allows workers to write.
    pub fn holds_lease(&self) -> bool {
        self.0.lease.holds(SystemClock.now())
    }

    /// Returns an inlet for frames from other nodes.
    pub fn inlet(&self) -> Inlet {
        self.0.inlet.clone()
    }

    /// Returns the directory of the cluster's IKE SAs, which the workers read.
    pub fn directory(&self) -> &Directory {
        &self.0.directory
    }

    /// Returns the number of workers.
    pub fn worker_count(&self) -> usize {
        self.0.workers.len()
    }

    /// Sends each worker the commands that `commands` builds for its index.
    pub async fn send_each(
        &self,
        mut commands: impl FnMut(usize) -> Vec<WorkerCommand>,
    ) -> Result<(), Stopped> {
        for (index, channel) in self.0.workers.iter().enumerate() {
            channel.commands.as_ref().ok_or(Stopped)?.send(commands(index)).await.map_err(|_| Stopped)?;
            channel.wake();
        }
        Ok(())
    }

    /// Sends every worker a command with a reply channel, and waits for all replies.
    pub async fn call_each(&self, command: fn(oneshot::Sender<()>) -> WorkerCommand) -> Result<(), Stopped> {
        let mut replies = Vec::new();
        self.send_each(|_| {
            let (sender, reply) = oneshot::channel();
            replies.push(reply);
            vec![command(sender)]
        })
        .await?;
        for reply in replies {
            reply.await.map_err(|_| Stopped)?;
        }
        Ok(())
    }

    /// Returns the activity of each worker. Takes no lock and wakes none.
    pub fn activity(&self) -> impl Iterator<Item = Activity> + '_ {
        self.0
            .workers
            .iter()
            .map(|channel| channel.counters.progress.activity(channel.woken.load(Ordering::Acquire)))
    }

    /// Returns the counters of each worker.
    pub fn counters(&self) -> impl Iterator<Item = &Counters> + '_ {
        self.0.workers.iter().map(|channel| &*channel.counters)
    }
}

impl WeakDatapathHandle {
    pub fn upgrade(&self) -> Option<DatapathHandle> {
        self.0.upgrade().map(DatapathHandle)
    }
}

impl WorkerChannel {
    /// Wakes the worker, with at most one system call per iteration of its loop.
    fn wake(&self) {
        if !self.woken.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }
}

impl Drop for HandleState {
    fn drop(&mut self) {
        for channel in &mut self.workers {
            channel.commands = None;
            channel.waker.wake();
        }
    }
}

impl fmt::Debug for UnspawnedWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnspawnedWorker")
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("ports", &self.ports).finish_non_exhaustive()
    }
}
