//! Detects a packet worker, a control runtime or a segment actor that makes no progress on pending work.
//!
//! | part | pending work | progress |
//! |---|---|---|
//! | worker | a readable socket or TUN queue, a command, or an unfinished loop iteration | an iteration, command or batch |
//! | control runtime | the detector's periodic timer | that timer fires, the IKE engine is called, or a new task runs |
//! | segment actor | it occupies a thread; otherwise it waits for input or for a worker | it yields, or calls the IKE engine |
//!
//! The detector runs on the mesh thread. It counts heartbeat rounds and reads no clock, so a pause of the whole process
//! or machine is no hang. In the second half of the limit, a runnable control thread is charged only its CPU time: an endless
//! loop uses that up, and a thread that waits for a CPU does not.
//!
//! It detects neither a blocked task other than a segment actor, nor an actor that keeps calling the engine without effect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::time::Duration;

use ipsec::types::Segment;
use node_config::Timing;
use node_datapath::{Activity, DatapathHandle};
use node_observe::{HealthCode, Observe};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::cluster::drain;
use crate::cluster::member_watch::MemberWatch;
use crate::cluster::rpc::Rpc;
use crate::runtime;

/// The interval of the detector's timer on the control runtime.
const STEP_INTERVAL_MS: u64 = 250;

/// The shortest interval between samples.
const SAMPLE_INTERVAL_MS: u64 = 100;

/// A thread that gets no CPU is still charged one part in this many of the time.
const STARVATION_FACTOR: u64 = 10;

/// The interval at which a withdrawn node checks whether it leads.
const RESIGN_INTERVAL: Duration = Duration::from_millis(250);

/// The condition of the part that has gone longest without progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    #[default]
    Working,
    /// Half of the limit has passed.
    Slow,
    Hung,
}

/// What the detector shares with the runtimes. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct HangState {
    steps: Arc<AtomicU64>,
    actors: Arc<Actors>,
    has_hung_actor: watch::Sender<bool>,
    withdrawn: watch::Sender<bool>,
}

#[derive(Debug)]
struct Actors([ActorProgress; Segment::COUNT]);

impl Default for Actors {
    fn default() -> Self {
        Actors(std::array::from_fn(|_| ActorProgress::default()))
    }
}

#[derive(Debug, Default)]
struct ActorProgress {
    steps: AtomicU64,
    /// The ID of the thread that is polling the actor, or zero.
    thread: AtomicI32,
}

/// Marks the end of a poll, even if the actor panics.
struct Polling<'a>(&'a ActorProgress);

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        self.0.thread.store(0, Ordering::Relaxed);
        self.0.steps.fetch_add(1, Ordering::Relaxed);
    }
}

thread_local! {
    static THREAD_ID: i32 = rustix::thread::gettid().as_raw_nonzero().get();
}

impl HangState {
    /// Records progress of the control runtime.
    fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Records progress of a segment's actor, and thereby of the control runtime.
    pub fn step_actor(&self, segment: Segment) {
        self.actors.0[usize::from(segment.0)].steps.fetch_add(1, Ordering::Relaxed);
        self.step();
    }

    /// Wraps a segment's actor, so that the detector sees when it occupies a thread.
    pub fn watch_actor(self, segment: Segment, actor: impl Future<Output = ()>) -> impl Future<Output = ()> {
        let mut actor = Box::pin(actor);
        std::future::poll_fn(move |context| {
            let polling = Polling(&self.actors.0[usize::from(segment.0)]);
            polling.0.thread.store(THREAD_ID.with(|id| *id), Ordering::Relaxed);
            actor.as_mut().poll(context)
        })
    }

    /// Waits while a segment actor hangs.
    pub async fn actors_work(&self) {
        // Cannot fail, because `self` holds a sender.
        let _ = self.has_hung_actor.subscribe().wait_for(|hangs| !hangs).await;
    }

    /// Transfers leadership whenever this node leads while it is withdrawn. Spawn it on the Raft runtime: the control
    /// runtime may be the part that hangs, and Raft's heartbeats then still prevent an election.
    pub async fn resign_while_withdrawn(self, member: MemberWatch, rpc: Rpc) {
        let mut withdrawn = self.withdrawn.subscribe();
        while withdrawn.wait_for(|withdrawn| *withdrawn).await.is_ok() {
            if let Some(cluster) = member.get() {
                drain::transfer_leadership(&cluster, &rpc).await;
            }
            tokio::time::sleep(RESIGN_INTERVAL).await;
        }
    }
}

pub struct HangDetector {
    timing: Timing,
    datapath: DatapathHandle,
    shared: HangState,
    observe: Observe,
    runtime: Option<Handle>,
    read_threads: Box<dyn FnMut() -> BTreeMap<i32, u64> + Send + Sync>,
    /// The result of `read_threads` in the last sample, if a part was late.
    threads: BTreeMap<i32, u64>,
    /// The actors that occupied a thread in the last sample.
    actors: BTreeMap<Segment, Wait>,
    workers: Vec<Wait>,
    control: Wait,
    unsampled_ms: u64,
    condition: Condition,
    is_raised: bool,
}

impl HangDetector {
    /// Creates the detector and starts its timer. Must be called on the control runtime.
    pub fn start(
        timing: Timing,
        datapath: DatapathHandle,
        shared: HangState,
        observe: Observe,
    ) -> HangDetector {
        let progress = shared.clone();
        raft::task::spawn(async move {
            let mut ticker = runtime::aligned_ticker(Duration::from_millis(STEP_INTERVAL_MS));
            loop {
                ticker.tick().await;
                progress.step();
            }
        });
        HangDetector {
            runtime: Some(Handle::current()),
            ..HangDetector::new(timing, datapath, shared, observe)
        }
    }

    fn new(timing: Timing, datapath: DatapathHandle, shared: HangState, observe: Observe) -> HangDetector {
        HangDetector {
            workers: vec![Wait::default(); datapath.worker_count()],
            timing,
            datapath,
            shared,
            observe,
            runtime: None,
            read_threads: Box::new(|| runtime::runnable_threads(runtime::CONTROL)),
            threads: BTreeMap::new(),
            actors: BTreeMap::new(),
            control: Wait::default(),
            unsampled_ms: 0,
            condition: Condition::Working,
            is_raised: false,
        }
    }

    pub fn limit_ms(&self) -> u64 {
        self.timing.hang_ms
    }

    /// Counts one heartbeat round, and returns the node's condition.
    pub fn on_round(&mut self) -> Condition {
        self.unsampled_ms += self.timing.probe_ms;
        if self.unsampled_ms >= SAMPLE_INTERVAL_MS {
            let elapsed_ms = std::mem::take(&mut self.unsampled_ms);
            self.sample(elapsed_ms);
        }
        self.condition
    }

    /// Logs and publishes that the node has withdrawn or returned.
    pub fn on_withdrawal(&self, is_withdrawn: bool) {
        self.shared.withdrawn.send_replace(is_withdrawn);
        if is_withdrawn {
            tracing::warn!("giving up the lease because a thread hangs; other nodes take over");
        } else {
            tracing::info!("renewing the lease again");
        }
    }

    fn sample(&mut self, elapsed_ms: u64) {
        let limit_ms = self.limit_ms();
        self.sample_control(elapsed_ms);
        for (wait, activity) in self.workers.iter_mut().zip(self.datapath.activity()) {
            wait.update(activity, elapsed_ms);
        }
        let actor = self.actors.iter().find(|(_, wait)| wait.ms >= limit_ms).map(|(segment, _)| *segment);
        self.shared.has_hung_actor.send_if_modified(|flag| std::mem::replace(flag, actor.is_some()) != *flag);
        let waits = self.workers.iter().chain(self.actors.values());
        self.condition = match waits.map(|wait| wait.ms).fold(self.control_ms(), u64::max) {
            ms if ms >= limit_ms => Condition::Hung,
            ms if ms >= limit_ms / 2 => Condition::Slow,
            _ => Condition::Working,
        };
        let is_failing = self.condition == Condition::Hung || *self.shared.withdrawn.borrow();
        if std::mem::replace(&mut self.is_raised, is_failing) != is_failing {
            self.observe.check(HealthCode::Hung, is_failing, || {
                let worker = self.workers.iter().position(|wait| wait.ms >= limit_ms);
                let part = match (worker, actor) {
                    (Some(index), _) => format!("packet worker {index}"),
                    (None, Some(segment)) => format!("segment {segment} of the IKE runtime"),
                    (None, None) => "the IKE runtime".to_owned(),
                };
                format!("{part} made no progress for {limit_ms} ms")
            });
        }
    }

    fn sample_control(&mut self, elapsed_ms: u64) {
        let late = self.limit_ms() / 2..self.limit_ms();
        let is_runtime_late = late.contains(&self.control_ms());
        let is_any_late = is_runtime_late || self.actors.values().any(|wait| late.contains(&wait.ms));
        let now = if is_any_late { (self.read_threads)() } else { BTreeMap::new() };
        let before = std::mem::replace(&mut self.threads, now);
        let charge = |thread: &i32| {
            let cpu_ms = self.threads.get(thread)?;
            let used_ms = cpu_ms.saturating_sub(*before.get(thread).unwrap_or(cpu_ms));
            Some(used_ms.clamp(elapsed_ms / STARVATION_FACTOR, elapsed_ms))
        };
        let earlier = std::mem::take(&mut self.actors);
        for (segment, actor) in Segment::all().zip(&self.shared.actors.0) {
            let thread = actor.thread.load(Ordering::Relaxed);
            if thread != 0 {
                let mut wait = earlier.get(&segment).copied().unwrap_or_default();
                let activity = Activity { steps: actor.steps.load(Ordering::Relaxed), has_work: true };
                wait.update(activity, charge(&thread).unwrap_or(elapsed_ms));
                self.actors.insert(segment, wait);
            }
        }
        let charged_ms = self.threads.keys().filter_map(charge).max().filter(|_| is_runtime_late);
        let steps = self.shared.steps.load(Ordering::Relaxed);
        self.control.update(Activity { steps, has_work: true }, charged_ms.unwrap_or(elapsed_ms));
        // While one thread computes, tokio's idle threads may poll neither timers nor sockets. A new task wakes one.
        if let Some(runtime) = self.runtime.as_ref().filter(|_| (1..late.end).contains(&self.control_ms())) {
            let shared = self.shared.clone();
            runtime.spawn(async move { shared.step() });
        }
    }

    /// Returns the time for which the control runtime's timer is overdue.
    fn control_ms(&self) -> u64 {
        self.control.ms.saturating_sub(STEP_INTERVAL_MS)
    }
}

/// The time for which one part has had work and made no progress.
#[derive(Clone, Copy, Default)]
struct Wait {
    last: Option<Activity>,
    ms: u64,
}

impl Wait {
    fn update(&mut self, activity: Activity, elapsed_ms: u64) {
        let is_unchanged = self.last.replace(activity) == Some(activity);
        self.ms = if is_unchanged && activity.has_work { self.ms + elapsed_ms } else { 0 };
    }
}

#[cfg(test)]
pub(super) mod tests {
    use node_datapath::{UnspawnedWorker, Worker};
    use node_io::Offload;
    use node_io::fake::FakeInside;

    use super::*;

    /// Returns a detector whose worker and control runtime make progress only when the test says so.
    pub fn detector() -> (HangDetector, UnspawnedWorker) {
        let (inside, _) = FakeInside::new(Offload::default());
        let worker = Worker { ports: Vec::new(), inside: Box::new(inside), shared_mac: Default::default() };
        let (datapath, _, mut workers) = node_datapath::prepare(vec![worker]).unwrap();
        let detector = HangDetector::new(Timing::LAN, datapath, HangState::default(), Observe::new());
        (HangDetector { read_threads: Box::new(BTreeMap::new), ..detector }, workers.remove(0))
    }

    /// Runs the rounds of `ms` with a working control runtime.
    fn pass(detector: &mut HangDetector, ms: u64) -> Condition {
        for _ in 0..ms / Timing::LAN.probe_ms {
            detector.shared.step();
            detector.on_round();
        }
        detector.condition
    }

    #[test]
    fn worker_hangs_only_without_progress_on_pending_work() {
        let (mut detector, mut worker) = detector();
        assert_eq!(pass(&mut detector, 10_000), Condition::Working, "idle");
        for _ in 0..10 {
            worker.run_once().unwrap();
            detector.datapath.wake_all();
            assert_eq!(pass(&mut detector, 990), Condition::Slow, "overloaded");
        }
        assert_eq!(pass(&mut detector, 210), Condition::Hung);
        assert_eq!(
            detector.observe.unready(None).unwrap(),
            "hung: packet worker 0 made no progress for 1000 ms"
        );
        worker.run_once().unwrap();
        assert_eq!((pass(&mut detector, 210), detector.observe.unready(None)), (Condition::Working, None));
    }

    #[tokio::test]
    async fn idle_runtime_shows_progress_without_help_from_other_tasks() {
        let (HangDetector { timing, datapath, shared, observe, .. }, _worker) = detector();
        let mut detector = HangDetector::start(timing, datapath, shared.clone(), observe);
        crate::test_support::until(|| shared.steps.load(Ordering::Relaxed) >= 3).await;
        // This loop occupies the runtime's only thread, so the timer stops.
        assert!((0..1_000).any(|_| detector.on_round() == Condition::Hung));
    }

    #[test]
    fn spinning_runtime_hangs_like_a_blocked_one_and_a_starved_one_gets_time() {
        for (cpu_per_sample, expected_ms) in
            [(None, 1_250..1_600), (Some(100), 1_250..1_700), (Some(0), 4_000..6_000)]
        {
            let ((mut detector, _worker), mut cpu_ms) = (detector(), 0);
            detector.read_threads = Box::new(move || {
                cpu_ms += cpu_per_sample.unwrap_or(0);
                cpu_per_sample.map(|_| (1, cpu_ms)).into_iter().collect()
            });
            let rounds = (1..1_000_u64).find(|_| detector.on_round() == Condition::Hung).unwrap();
            assert!(expected_ms.contains(&(rounds * Timing::LAN.probe_ms)), "{rounds} rounds");
        }
    }

    #[test]
    fn spinning_actor_hangs_although_the_runtime_works() {
        let ((mut detector, _worker), segment) = (detector(), Segment(7));
        let runtime = runtime::build("spinning", None).unwrap();
        let (release, held) = std::sync::mpsc::channel::<()>();
        let actor = runtime.spawn(detector.shared.clone().watch_actor(segment, async move {
            while held.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {}
            panic!("a panic ends the poll too");
        }));
        let shared = detector.shared.clone();
        let cpu_ms = || {
            runtime::runnable_threads("spinning").remove(&shared.actors.0[7].thread.load(Ordering::Relaxed))
        };
        runtime.block_on(crate::test_support::until(|| cpu_ms() > Some(0)));
        for _ in 0..10 {
            shared.step_actor(segment);
            assert_eq!(pass(&mut detector, 900), Condition::Slow, "a long computation");
        }
        assert_eq!(pass(&mut detector, 450), Condition::Hung);
        assert!(detector.observe.unready(None).unwrap().contains(&format!("segment {segment} ")));
        drop(release);
        runtime.block_on(actor).unwrap_err();
        assert_eq!(pass(&mut detector, 210), Condition::Working);
        runtime.block_on(shared.actors_work());
    }
}
