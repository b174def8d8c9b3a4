//! One machine: a disk, a clock, and mostly a process on it that is a whole node.
//!
//! ```text
//!   network ─> links, mesh socket, service address, device ─┐
//!                                                           ├─> step: what came, the mesh's rounds, a lap of the worker,
//!   disk    ─> flushes that are over ───────────────────────┘         then all tasks until nobody has anything to do
//! ```
//!
//! The process is what `node::daemon` makes (`life`), without what only a kernel has (netlink, a control socket). It has a
//! tokio runtime of its own with one thread; to drop that is to kill the process.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use node::cluster::mesh;
use node::cluster::mesh::Rounds;
use node::cluster::rpc::Asks;
use node::daemon::failover::Wires;
use node::datapath::{self, Carries, Idle, Port, Worker};
use node::io::fake::{FakeInside, FakeOutside, InsideHand, OutsideHand};
use node::io::{Offload, Outside, Route};
use raft::Options;
use raft::state::{NewMember, NodeId, speaks};
use raft::transport::Links;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::disk::Disk;
use super::kernel;
use super::life::{Birth, End, Member, Progress, live};
use super::links::Lines;
use super::lobby::Lobby;
use super::network::{self, Life, Parcel};
use super::restore::Backup;

/// The address that clients know, and the ports of it.
pub const SERVICE: [u8; 4] = [192, 0, 2, 1];
pub const IKE: u16 = ipsec::spec::PORT_IKE;
pub const NAT_T: u16 = ipsec::spec::PORT_NAT_T;

/// How long a supervisor lets a process rest that has failed.
const RESTARTED_AFTER_MS: u64 = 100;

/// UTC when a run begins: 2025-01-01.
const UTC_START_MS: u64 = 1_735_689_600_000;

pub struct Host {
    pub place: network::Host,
    pub disk: Disk,
    /// How far its UTC is from the right one.
    pub utc_skew_ms: i64,
    /// Milliseconds between its start and that of the run.
    age_ms: u64,
    address: SocketAddr,
    pub dir: PathBuf,
    /// Holds the high-water mark, as `/run` does.
    pub mark_dir: PathBuf,
    pub backup: Option<Backup>,
    /// It has rebooted or was restored, and has not been a working member since.
    pub in_doubt: bool,
    network: network::Shared,
    lobby: Lobby,
    process: Option<Process>,
    processes: u64,
    /// When the process that has ended by itself is started again.
    again_at: Option<u64>,
    /// The node that this machine was, until it is another one and has a vote: for good out of its cluster, or lost.
    pub gone: Option<NodeId>,
}

/// In this order they end.
struct Process {
    parts: Parts,
    runtime: Runtime,
}

/// What is done between the tasks.
struct Parts {
    lines: Lines,
    disk: Disk,
    rounds: Employed,
    rounds_due: u64,
    mesh: OutsideHand,
    post: Post,
    worker: Idle,
    worker_due: u64,
    outside: [(u16, OutsideHand); 2],
    inside: InsideHand,
    asks: Asks,
    progress: Progress,
    stop: watch::Sender<bool>,
}

/// Filled by the task that starts the mesh.
type Employed = Arc<Mutex<Option<Rounds>>>;

/// What a process has sent towards clients and the protected network.
pub enum Sent {
    Outer { port: u16, to: SocketAddr, octets: Vec<u8> },
    Inner(Vec<u8>),
}

impl Host {
    pub fn new(
        place: network::Host,
        disk: Disk,
        dir: PathBuf,
        age_ms: u64,
        network: network::Shared,
        lobby: Lobby,
    ) -> Host {
        let address = network.lock().addresses[place];
        Host {
            place,
            disk,
            utc_skew_ms: 0,
            age_ms,
            address,
            mark_dir: dir.with_extension("run"),
            backup: None,
            in_doubt: false,
            dir,
            network,
            lobby,
            process: None,
            processes: 0,
            again_at: None,
            gone: None,
        }
    }

    pub fn name(&self) -> String {
        format!("edge-{}", self.place + 1)
    }

    pub fn runs(&self) -> bool {
        self.process.is_some()
    }

    /// The node here, once it is at work.
    pub fn member(&self) -> Option<Member> {
        self.process.as_ref().and_then(|process| process.parts.progress.member())
    }

    /// Has the node leave its cluster, whatever becomes of this process meanwhile: to be said until it is gone.
    pub fn leave(&self, now: u64) {
        let Some(Process { parts, .. }) = &self.process else { return };
        if let Some(leave) = parts.progress.leave(parts.stop.clone()) {
            self.spawn(now, leave);
        }
    }

    /// The disk is gone, with the process and all that it knew.
    pub fn lose_disk(&mut self, now: u64) {
        self.kill(now);
        std::fs::remove_dir_all(&self.dir).expect("a directory of ours can be removed");
    }

    /// What supervises the process starts it again when it has ended by itself.
    pub fn supervise(&mut self, now: u64) {
        if self.again_at.is_some_and(|at| at <= now) {
            self.start(now, false).expect("a process can be started");
        }
    }

    /// This thread is this machine from now on.
    fn be_here(&self, now: u64) {
        let utc = (UTC_START_MS + now).saturating_add_signed(self.utc_skew_ms);
        kernel::be(self.age_ms + now, utc);
    }

    /// Starts a process. The first of all makes the cluster; others join it, or go on as what they were.
    pub fn start(&mut self, now: u64, founds: bool) -> std::io::Result<()> {
        self.be_here(now);
        self.again_at = None;
        self.processes += 1;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let parts = {
            let _here = runtime.enter();
            self.assemble(now, founds)?
        };
        self.network.lock().set_life(self.place, Life::Runs);
        self.process = Some(Process { parts, runtime });
        Ok(())
    }

    /// The process is gone, with all that it had not written.
    pub fn kill(&mut self, now: u64) {
        self.be_here(now);
        self.again_at = None;
        if let Some(Process { parts, runtime }) = self.process.take() {
            // No actor takes the end of another one for a fault; and what answers others would keep the log open.
            parts.stop.send_replace(true);
            parts.asks.leave();
            parts.lines.detach();
            drop(parts);
            drop(runtime);
        }
        self.disk.crash();
        self.network.lock().detach(self.place);
        self.network.lock().set_life(self.place, Life::NoProcess);
    }

    /// Has a task run on the node here.
    pub fn spawn(&self, now: u64, task: impl Future<Output = ()> + Send + 'static) {
        self.be_here(now);
        if let Some(process) = &self.process {
            process.runtime.spawn(task);
        }
    }

    /// One step of this machine. What it has sent goes to `sent`.
    pub fn step(&mut self, now: u64, sent: &mut Vec<Sent>) {
        self.be_here(now);
        let (place, network) = (self.place, &self.network);
        let Some(Process { parts, runtime }) = &mut self.process else { return };
        runtime.block_on(async {
            parts.turn(place, network, now, sent);
            tokio::time::sleep(Duration::from_millis(1)).await;
        });
        let end = parts.progress.end();
        if self.disk.has_failed() {
            // As the daemon does: the process ends, since others would take it for alive.
            self.kill(now);
        } else if let Some(end) = end {
            self.kill(now);
            self.again_at = Some(now + if end == End::Failed { RESTARTED_AFTER_MS } else { 1 });
        }
    }

    fn assemble(&self, now: u64, founds: bool) -> std::io::Result<Parts> {
        let lines = Lines::new(self.place, self.processes, self.network.clone());
        let asks = Asks::new(Arc::new(lines.clone()));
        lines.on_ask(asks.handler());

        let (mut outside, mut ports) = (Vec::new(), Vec::new());
        for (port, carries) in [(IKE, Carries::Ike), (NAT_T, Carries::NatT)] {
            let (socket, hand) = FakeOutside::new();
            ports.push(Port::new((SERVICE, port).into(), carries, Box::new(socket)));
            outside.push((port, hand));
        }
        let (device, inside) = FakeInside::new(Offload::default());
        let worker = Worker { ports, inside: Box::new(device), seen_by_all: Default::default() };
        let (handle, reports, mut workers) = datapath::prepare(vec![worker])?;

        let (socket, mesh) = FakeOutside::new();
        let post = Post { host: self.place, network: self.network.clone(), senders: Arc::default() };
        let rounds = Employed::default();
        let employed = rounds.clone();
        let employ: mesh::Employ = Box::new(move |rounds, _| {
            *employed.lock().unwrap_or_else(PoisonError::into_inner) = Some(rounds);
            Ok(())
        });
        let port = mesh::Port::on(self.address, Box::new(socket), Arc::new(post.clone()), employ);

        let (stop, progress) = (watch::Sender::new(false), Progress::default());
        let timing = super::profile::timing();
        let birth = Birth {
            founds,
            options: Options {
                data_dir: self.dir.clone(),
                storage_key_file: None,
                mark_dir: Some(self.mark_dir.clone()),
                engine: Default::default(),
                timing: timing.raft,
                links: Arc::new(lines.clone()),
            },
            me: NewMember {
                name: self.name(),
                address: self.address.to_string(),
                software: env!("CARGO_PKG_VERSION").into(),
                speaks: speaks(),
            },
            disk: self.disk.clone(),
            lobby: self.lobby.clone(),
            asks: asks.clone(),
            worker: handle,
            wires: Wires { port, links: Arc::new(lines.clone()), timing },
            stop: stop.subscribe(),
            progress: progress.clone(),
        };
        tokio::spawn(live(birth, reports));
        Ok(Parts {
            lines,
            disk: self.disk.clone(),
            rounds,
            rounds_due: now,
            mesh,
            post,
            worker: workers.remove(0),
            worker_due: now,
            outside: outside.try_into().map_err(|_| std::io::ErrorKind::Other)?,
            inside,
            asks,
            progress,
            stop,
        })
    }
}

impl Parts {
    fn turn(&mut self, place: network::Host, network: &network::Shared, now: u64, sent: &mut Vec<Sent>) {
        let (mut frames, mut packets) = (false, false);
        self.lines.follow_roll();
        loop {
            let arrived = network.lock().arrived(place);
            let Some(parcel) = arrived else { break };
            match parcel {
                Parcel::Frame { from, octets } => {
                    self.mesh.deliver(Route { peer: from, tos: 0 }, &octets);
                    frames = true;
                }
                Parcel::Outer { port, from, octets } => {
                    if let Some((_, hand)) = self.outside.iter().find(|(known, _)| *known == port) {
                        hand.deliver(Route { peer: from, tos: 0 }, &octets);
                        packets = true;
                    }
                }
                Parcel::Inner { octets } => {
                    self.inside.deliver(&octets);
                    packets = true;
                }
                Parcel::Question { from, node, call, question } => {
                    self.lines.asked(from, node, call, question)
                }
                Parcel::Answer { call, answer } => self.lines.answered(call, answer),
                Parcel::Line { to, state, why } => self.lines.changed(to, state, why),
            }
        }
        self.disk.turn(now);
        if (frames || now >= self.rounds_due)
            && let Some(rounds) = self.rounds.lock().unwrap_or_else(PoisonError::into_inner).as_mut()
        {
            let wait = rounds.turn().expect("a socket of memory does not fail");
            self.rounds_due = now + u64::from(wait).max(1);
            let sent = self.mesh.take();
            let mut network = network.lock();
            sent.into_iter().for_each(|(route, octets)| network.frame(place, route.peer, octets));
        }
        if packets || self.worker.is_woken() || now >= self.worker_due {
            let wait = self.worker.lap().expect("a device of memory does not fail");
            self.worker_due = wait.map_or(u64::MAX, |ms| now + u64::from(ms).max(1));
            for (port, hand) in &self.outside {
                let outer = |(route, octets): (Route, _)| Sent::Outer { port: *port, to: route.peer, octets };
                sent.extend(hand.take().into_iter().map(outer));
            }
            sent.extend(self.inside.take().into_iter().map(Sent::Inner));
            self.post.collect();
        }
    }
}

/// Sends from the port of `advertise`.
#[derive(Clone)]
struct Post {
    host: network::Host,
    network: network::Shared,
    /// The sockets that workers send relayed packets by.
    senders: Arc<Mutex<Vec<OutsideHand>>>,
}

impl Post {
    fn collect(&self) {
        for sender in self.senders.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            for (route, octets) in sender.take() {
                self.network.lock().frame(self.host, route.peer, octets);
            }
        }
    }
}

impl mesh::Post for Post {
    fn send(&self, to: SocketAddr, frame: &[u8]) -> std::io::Result<()> {
        self.network.lock().frame(self.host, to, frame.to_vec());
        Ok(())
    }

    fn sender(&self) -> std::io::Result<Box<dyn Outside>> {
        let (socket, hand) = FakeOutside::new();
        self.senders.lock().unwrap_or_else(PoisonError::into_inner).push(hand);
        Ok(Box::new(socket))
    }
}
