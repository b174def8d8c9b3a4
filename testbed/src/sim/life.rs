//! The life of a process on a machine: what `node::daemon` does with what it has opened.
//!
//! ```text
//!   log ─┬─ a member ──────────────────────────┬─> seat ──> at work ──> member
//!        └─ vacant ── founds, or is taken in ──┘     └── leave ──> log closed, directory cleared ──> begun anew
//! ```

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use node::cluster::rpc::Asks;
use node::cluster::time::Calendar;
use node::config::active::CurrentGateway;
use node::daemon::commands::leave::Seat;
use node::daemon::failover::Wires;
use node::daemon::member;
use node::daemon::tasks::stats;
use node::datapath;
use node::failover::monitor::Lookout;
use node::failover::replay_checkpoint::Marks;
use node::io::clock::{Clock, SystemClock};
use node::observe::Observe;
use node::radius::Servers;
use node::segment::migration::Luggage;
use node::segment::supervisor::Routes;
use node::segment::view::Promised;
use node::segment::{Shared, dispatch};
use node::steering::filter_handle::Opener;
use raft::join::Door;
use raft::state::NewMember;
use raft::{Cluster, Fatal, Opened, Options};
use tokio::sync::watch;

use super::disk::Disk;
use super::lobby::Lobby;
use super::profile::stretched;

/// How long `pontoon leave` may take, and how long it is until a person gives it again.
const LEAVES_WITHIN_MS: u64 = 10_000;
const SAID_AGAIN: Duration = Duration::from_millis(300);

/// As the daemon: how long a log may take to be closed.
const CLOSED_WITHIN: Duration = Duration::from_secs(5);

/// What a process is born with.
pub struct Birth {
    pub founds: bool,
    pub options: Options,
    pub me: NewMember,
    pub disk: Disk,
    pub lobby: Lobby,
    pub asks: Asks,
    pub worker: datapath::Handle,
    pub wires: Wires,
    pub stop: watch::Receiver<bool>,
    pub progress: Progress,
}

/// What a task leaves for the machine.
type Slot<T> = Arc<Mutex<Option<T>>>;

/// How far a process has come.
#[derive(Clone, Default)]
pub struct Progress {
    seat: Slot<Seat>,
    member: Slot<Member>,
    leaves: Arc<AtomicBool>,
    end: Slot<End>,
}

/// A node that is a member, and at work.
#[derive(Clone)]
pub struct Member {
    pub cluster: Cluster,
    pub routes: Routes,
    pub observe: Observe,
    /// Takes newcomers in.
    pub door: Door,
}

/// Why a process that nobody has killed is at its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Out of its cluster, with nothing left of it: it becomes a process without a past.
    Left,
    /// It cannot go on. What supervises it starts it again.
    Failed,
    /// It has asked for a new process after a discontinuity.
    Restart,
}

impl Progress {
    /// The node here, once it is at work.
    pub fn member(&self) -> Option<Member> {
        take_a_look(&self.member)
    }

    pub fn end(&self) -> Option<End> {
        take_a_look(&self.end)
    }

    /// `pontoon leave`, again and again until it is done. `None` while there is nothing to leave, or it is being done.
    pub fn leave(&self, stop: watch::Sender<bool>) -> Option<impl Future<Output = ()> + Send + use<>> {
        let seat = take_a_look(&self.seat)?;
        if self.leaves.swap(true, Ordering::Relaxed) {
            return None;
        }
        let end = self.end.clone();
        Some(async move {
            while seat.leave(Duration::from_millis(stretched(LEAVES_WITHIN_MS)), &[]).await.is_err() {
                tokio::time::sleep(SAID_AGAIN).await;
            }
            // Whoever asked is answered: the daemon ends, and leaves nothing behind.
            stop.send_replace(true);
            // Late or not: it is not needed any more.
            let _ = tokio::time::timeout(CLOSED_WITHIN, seat.cluster.shutdown()).await;
            seat.cluster.forget().expect("a directory can be cleared");
            put(&end, End::Left);
        })
    }
}

/// As `node::daemon`: opens the log, becomes a member, and starts what a member consists of.
pub async fn live(birth: Birth, reports: datapath::Reports) {
    let Birth { founds, options, me, disk, lobby, asks, worker, wires, stop, progress } = birth;
    let data_dir = options.data_dir.clone();
    let mark_dir = options.mark_dir.clone().expect("each machine keeps a high-water mark");
    let opened = Cluster::open_on(options, Arc::new(disk)).await.expect("the directory is whole");
    let cluster = match opened {
        Opened::Member(cluster) => cluster,
        Opened::Vacant(vacant) if founds => {
            let founded = vacant.init("sim", me.clone(), SystemClock.utc()).await;
            let cluster = founded.expect("nothing fails so early");
            lobby.open(&cluster).await;
            cluster
        }
        Opened::Vacant(vacant) => {
            Marks::remove(&data_dir);
            lobby.join(vacant, &me).await
        }
    };
    tokio::spawn(restart_on_request(cluster.clone(), progress.end.clone()));
    let (routes, observe, gateway) = (Routes::default(), Observe::new(), CurrentGateway::default());
    let calendar = Calendar::default();
    let shared = Shared {
        cluster: cluster.clone(),
        gateway: gateway.clone(),
        worker: worker.clone(),
        observe: observe.clone(),
        promised: Promised::default(),
        marks: Marks::open(&data_dir).with_copy_in(&mark_dir, cluster.identity().cluster, cluster.node()),
        luggage: Luggage::default(),
        asks: asks.clone(),
        lookout: Lookout::new(wires.timing.suspect_ms, wires.timing.probe_ms),
        calendar: calendar.clone(),
        radius: Servers::new(observe.clone()),
    };
    asks.is(cluster.node());
    let Shared { cluster: own, worker: datapath, gateway: active, lookout: monitor, .. } = shared.clone();
    stats::answer(&asks, own, datapath, active, monitor, routes.clone());
    tokio::spawn(dispatch::run(reports, routes.clone(), observe.clone()));
    tokio::spawn(route(gateway.clone()));
    // Also who does not get to work can leave.
    let (name, peers) = (me.name.clone(), wires.links.peers());
    put(
        &progress.seat,
        Seat {
            name,
            cluster: cluster.clone(),
            gateway,
            worker,
            asks,
            peers: peers.clone(),
            replication: Default::default(),
        },
    );
    match member::start(shared, me, routes.clone(), Opener::new().0, wires, stop.clone()).await {
        Ok(_) => {
            let weak = cluster.downgrade();
            let door = Door::new(peers, move || weak.upgrade(), move || calendar.utc());
            put(&progress.member, Member { cluster, routes, observe, door });
        }
        // The log was closed under it.
        Err(_) if *stop.borrow() => {}
        Err(_) => put(&progress.end, End::Failed),
    }
}

/// The machine notices a failed disk itself, and `leave` closes the log on purpose.
async fn restart_on_request(cluster: Cluster, end: Slot<End>) {
    if let Fatal::Restart(reason) = cluster.fatal().await {
        tracing::warn!(reason, "restarting");
        put(&end, End::Restart);
    }
}

/// Steering's part: what the configuration names is routed at once.
async fn route(gateway: CurrentGateway) {
    loop {
        gateway.agreed().await;
        if let Some(next) = gateway.next() {
            gateway.enforce(next);
        }
    }
}

fn put<T>(slot: &Slot<T>, value: T) {
    *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
}

fn take_a_look<T: Clone>(slot: &Slot<T>) -> Option<T> {
    slot.lock().unwrap_or_else(PoisonError::into_inner).clone()
}
