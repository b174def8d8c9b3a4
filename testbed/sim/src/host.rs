//! A simulated machine: a disk, a clock, and usually a process that runs a complete node.
//!
//! ```text
//!   network ─> links, mesh socket, service address, device ─┐
//!                                                           ├─> step: deliver input, poll the mesh and the worker once,
//!   disk    ─> completed flushes ───────────────────────────┘         then run all tasks until they are idle
//! ```
//!
//! The process runs the daemon's `Node`, without the parts that need a kernel (netlink, the control socket). It has its
//! own single-threaded tokio runtime; dropping the runtime kills the process.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipsec::types::Millis;
use node_config::NodeConfig;
use node_config::active::CurrentGateway;
use node_daemon::cluster::mesh;
use node_daemon::cluster::mesh::MeshLoop;
use node_daemon::cluster::rpc::Rpc;
use node_daemon::daemon::node::{ExitReason, Node, raft_options};
use node_datapath::{self as datapath, Port, PortKind, UnspawnedWorker, Worker};
use node_io::clock::{Clock, SystemClock};
use node_io::fake::{FakeInside, FakeOutside, InsideHandle, OutsideHandle};
use node_io::{Offload, Outside, Route};
use node_observe::Observe;
use node_steering::filter_handle::FilterHandle;
use parking_lot::Mutex;
use raft::Cluster;
use raft::state::NodeId;
use raft::transport::Links;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::disk::Disk;
use super::joins::Joins;
use super::libc;
use super::links::SimLinks;
use super::network::{self, Delivery, HostState};
use super::ports::Sides;
use super::process::{Member, Progress};
use super::restore::Backup;

/// The service address, followed by its ports.
pub const SERVICE: [u8; 4] = [192, 0, 2, 1];
pub const IKE: u16 = ipsec::spec::PORT_IKE;
pub const NAT_T: u16 = ipsec::spec::PORT_NAT_T;

/// The supervisor's delay before it restarts a failed process.
const RESTART_DELAY_MS: u64 = 100;

/// UTC at the start of a run: 2025-01-01.
const UTC_START_MS: u64 = 1_735_689_600_000;

const NODE_TOML: &str = include_str!("../../../node/dist/node.toml");
const WITNESS_TOML: &str = include_str!("../../../node/dist/witness.toml");

pub struct Host {
    pub index: network::Host,
    pub disk: Disk,
    pub witness: bool,
    pub adapts: bool,
    /// Replaces the service address; see `own`.
    pub own_address: Option<IpAddr>,
    /// Offset of its UTC from the true time.
    pub utc_skew_ms: i64,
    /// The machine's uptime at the start of the run.
    age_ms: u64,
    address: SocketAddr,
    pub dir: PathBuf,
    /// Holds the high-water mark, as `/run` does.
    pub mark_dir: PathBuf,
    pub backup: Option<Backup>,
    /// It has rebooted or was restored, and has not been a working member since.
    pub in_doubt: bool,
    network: network::SharedNetwork,
    joins: Joins,
    process: Option<Process>,
    processes: u64,
    /// When to restart a process that exited on its own.
    restart_at: Option<u64>,
    /// The machine's previous node, which left or was lost. Cleared once its replacement is a voter.
    pub retired_node: Option<NodeId>,
    pub retired_at: u64,
}

/// A running process. The field order is the drop order.
struct Process {
    parts: Parts,
    runtime: Runtime,
}

/// The parts of a process that `step` drives directly, outside of tasks.
struct Parts {
    links: SimLinks,
    disk: Disk,
    rounds: RoundsSlot,
    rounds_due: u64,
    mesh: OutsideHandle,
    post: MeshSender,
    /// `None` on a witness.
    worker: Option<UnspawnedWorker>,
    worker_due: u64,
    worker_hangs: bool,
    outside: [(u16, OutsideHandle); 2],
    inside: InsideHandle,
    node: Arc<Node>,
    progress: Arc<Progress>,
}

/// Filled by the task that starts the mesh.
type RoundsSlot = Arc<Mutex<Option<MeshLoop>>>;

/// A packet that a process sent to a client or to the protected network.
pub enum Sent {
    Outer { port: u16, to: SocketAddr, octets: Vec<u8> },
    Inner(Vec<u8>),
}

impl Host {
    pub fn new(
        index: network::Host,
        disk: Disk,
        dir: PathBuf,
        age_ms: u64,
        network: network::SharedNetwork,
        joins: Joins,
    ) -> Host {
        let address = network.lock().addresses[index];
        let witness = network.lock().witness == Some(index);
        Host {
            index,
            disk,
            witness,
            adapts: true,
            own_address: None,
            utc_skew_ms: 0,
            age_ms,
            address,
            mark_dir: dir.with_extension("run"),
            backup: None,
            in_doubt: false,
            dir,
            network,
            joins,
            process: None,
            processes: 0,
            restart_at: None,
            retired_node: None,
            retired_at: 0,
        }
    }

    pub fn name(&self) -> String {
        format!("edge-{}", self.index + 1)
    }

    pub fn outside_address(&self) -> IpAddr {
        self.own_address.unwrap_or(SERVICE.into())
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the node on this machine, once it has started.
    pub fn member(&self) -> Option<Member> {
        self.process.as_ref().and_then(|process| process.parts.progress.member.get().cloned())
    }

    /// Returns the running node, even if it has not finished starting.
    pub fn node(&self) -> Option<Arc<Node>> {
        Some(self.process.as_ref()?.parts.node.clone())
    }

    /// Returns the packaged `node.toml`, with this machine's name, addresses and directories.
    fn config(&self) -> NodeConfig {
        let text = if self.witness { WITNESS_TOML } else { NODE_TOML };
        let rest: Vec<&str> = text.lines().filter(|line| !line.starts_with("advertise")).collect();
        let advertised = self.network.lock().advertised(self.index).replace(',', "', '");
        let mut text = format!("advertise = ['{advertised}']\n{}", rest.join("\n"));
        if let Some(ip) = self.own_address {
            text = text.replace("192.0.2.1/", &format!("{ip}/")).replacen(
                "\nsteering = \"announce\"",
                "\nsteering = 'own'",
                1,
            );
        }
        NodeConfig {
            name: self.name(),
            data_dir: self.dir.clone(),
            control_socket: self.mark_dir.join("control.sock"),
            timing: node_config::Timing { adapts: self.adapts, ..super::profile::timing() },
            ..NodeConfig::parse("node.toml", &text, &self.dir).0.expect("the settings are valid")
        }
    }

    /// Makes the node leave its cluster. Call it repeatedly until the node has left, because the process may crash.
    pub fn leave(&self, now: u64) {
        let Some(Process { parts, .. }) = &self.process else { return };
        if let Some(leave) = parts.progress.leave(parts.node.clone()) {
            self.spawn(now, leave);
        }
    }

    /// Stops or continues the packet worker of the running process.
    pub fn hang_worker(&mut self, hangs: bool) {
        if let Some(process) = &mut self.process {
            process.parts.worker_hangs = hangs;
        }
    }

    /// Kills the process and erases its disk.
    pub fn lose_disk(&mut self, now: u64) {
        self.kill(now);
        std::fs::remove_dir_all(&self.dir).expect("remove the data directory");
    }

    /// Restarts a process that exited on its own, once the restart is due.
    pub fn supervise(&mut self, now: u64) {
        if self.restart_at.is_some_and(|at| at <= now) {
            self.start(now, false).expect("start the process");
        }
    }

    /// Returns the reading of this machine's monotonic clock at the run's time `now`.
    pub fn monotonic(&self, now: u64) -> Millis {
        self.enter_clock(now);
        SystemClock.now()
    }

    /// Switches this thread's simulated clocks to this machine's.
    fn enter_clock(&self, now: u64) {
        let utc = (UTC_START_MS + now).saturating_add_signed(self.utc_skew_ms);
        libc::set_clocks(self.age_ms + now, utc);
    }

    /// Starts a process. With `bootstrap` it creates the cluster; otherwise it joins, or resumes as the member it was.
    pub fn start(&mut self, now: u64, bootstrap: bool) -> std::io::Result<()> {
        self.enter_clock(now);
        self.restart_at = None;
        self.processes += 1;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let parts = {
            let _here = runtime.enter();
            self.assemble(now, bootstrap)?
        };
        self.network.lock().set_state(self.index, HostState::Running);
        self.process = Some(Process { parts, runtime });
        Ok(())
    }

    /// Kills the process, which loses unflushed writes.
    pub fn kill(&mut self, now: u64) {
        self.enter_clock(now);
        self.restart_at = None;
        if let Some(Process { parts, runtime }) = self.process.take() {
            // Stop first, so that no actor treats another's exit as a failure. RPC handlers would keep the log open.
            parts.node.stop.send_replace(true);
            parts.node.rpc.leave();
            parts.links.detach();
            drop(parts);
            drop(runtime);
        }
        self.disk.crash();
        self.network.lock().detach(self.index);
        self.network.lock().set_state(self.index, HostState::NoProcess);
    }

    /// Spawns a task on this machine's process.
    pub fn spawn(&self, now: u64, task: impl Future<Output = ()> + Send + 'static) {
        self.enter_clock(now);
        if let Some(process) = &self.process {
            process.runtime.spawn(task);
        }
    }

    /// Runs one step of this machine and appends its outgoing packets to `sent`.
    pub fn step(&mut self, now: u64, sent: &mut Vec<Sent>) {
        self.enter_clock(now);
        let (index, network) = (self.index, &self.network);
        let Some(Process { parts, runtime }) = &mut self.process else { return };
        // `join` fails on a full disk, so the administrator makes room first.
        libc::set_full((self.disk.is_full() && self.retired_node.is_none()).then(|| self.dir.clone()));
        runtime.block_on(async {
            parts.poll(index, network, now, sent);
            tokio::time::sleep(Duration::from_millis(1)).await;
        });
        libc::set_full(None);
        let end = parts.progress.exit.get().cloned();
        if self.disk.has_failed() {
            // Exit as the daemon does, because other nodes would otherwise consider this one alive.
            self.kill(now);
        } else if let Some(end) = end {
            self.kill(now);
            self.restart_at = match end {
                ExitReason::LeftCluster | ExitReason::Restarting => Some(now + 1),
                ExitReason::StartFailed(_) | ExitReason::LogStopped(_) => Some(now + RESTART_DELAY_MS),
                ExitReason::Replaced(_) | ExitReason::Stopped | ExitReason::HungUp => None,
            };
        }
    }

    fn assemble(&self, now: u64, bootstrap: bool) -> std::io::Result<Parts> {
        let links = SimLinks::new(self.index, self.processes, self.network.clone());
        let rpc = Rpc::new(Arc::new(links.clone()));
        links.set_rpc_handler(rpc.handler());

        let (mut outside, mut ports) = (Vec::new(), Vec::new());
        for (port, carries) in [(IKE, PortKind::Ike), (NAT_T, PortKind::NatT)] {
            let (socket, control) = FakeOutside::new();
            ports.push(Port::new((self.outside_address(), port).into(), carries, Box::new(socket)));
            outside.push((port, control));
        }
        let (device, inside) = FakeInside::new(Offload::default());
        let worker = Worker { ports, inside: Box::new(device), shared_mac: Default::default() };
        let (handle, reports, mut workers) =
            datapath::prepare(if self.witness { Vec::new() } else { vec![worker] })?;

        let (socket, mesh) = FakeOutside::new();
        let post = MeshSender { host: self.index, network: self.network.clone(), senders: Arc::default() };
        let rounds = RoundsSlot::default();
        let spawned = rounds.clone();
        let spawner: mesh::Spawner = Box::new(move |rounds, _| {
            *spawned.lock() = Some(rounds);
            Ok(())
        });
        let port =
            mesh::MeshPort::from_parts(self.address, Box::new(socket), Arc::new(post.clone()), spawner);

        let (config, shared_links) = (self.config(), Arc::new(links.clone()));
        let open = Cluster::open_on(raft_options(&config, shared_links.clone()), Arc::new(self.disk.clone()));
        let (gateway, filter) =
            (CurrentGateway::without_host(config.public_addresses().to_vec()), FilterHandle::new().0);
        let node = Node::new(config, gateway, Observe::new(), handle, filter, shared_links, rpc);
        node.accept_configurations();
        if !self.witness {
            node.dispatch(reports);
            node.watch_network(Box::new(Sides(self.index, self.network.clone())), watch::channel(false).1);
        }
        let progress = Arc::<Progress>::default();
        let (process, own_node, joins) = (progress.clone(), node.clone(), self.joins.clone());
        tokio::spawn(async move {
            let opened = open.await.expect("the data directory is intact");
            process.run(own_node, opened, port, joins, bootstrap).await;
        });
        Ok(Parts {
            links,
            disk: self.disk.clone(),
            rounds,
            rounds_due: now,
            mesh,
            post,
            worker: workers.pop(),
            worker_due: now,
            worker_hangs: false,
            outside: outside.try_into().map_err(|_| std::io::ErrorKind::Other)?,
            inside,
            node,
            progress,
        })
    }
}

impl Parts {
    fn poll(
        &mut self,
        index: network::Host,
        network: &network::SharedNetwork,
        now: u64,
        sent: &mut Vec<Sent>,
    ) {
        let (mut frames, mut packets) = (false, false);
        let dead_side = network.lock().dead_port.filter(|(host, _)| *host == index).map(|(_, side)| side);
        self.links.sync_membership();
        loop {
            let arrived = network.lock().arrived(index);
            let Some(delivery) = arrived else { break };
            match delivery {
                Delivery::Frame { from, octets } => {
                    self.mesh.deliver(Route { peer: from, tos: 0 }, &octets);
                    frames = true;
                }
                Delivery::Outer { .. } if dead_side == Some(0) => {}
                Delivery::Inner { .. } if dead_side == Some(1) => {}
                Delivery::Outer { port, from, octets } => {
                    if let Some((_, control)) = self.outside.iter().find(|(known, _)| *known == port) {
                        control.deliver(Route { peer: from, tos: 0 }, &octets);
                        packets = true;
                    }
                }
                Delivery::Inner { octets } => {
                    self.inside.deliver(&octets);
                    packets = true;
                }
                Delivery::Request { from, node, call, lane, request } => {
                    self.links.on_request(from, node, call, lane, request)
                }
                Delivery::Response { call, response } => self.links.on_response(call, response),
                Delivery::LinkChange { to, state, why } => self.links.on_state_change(to, state, why),
            }
        }
        self.disk.poll(now);
        if (frames || now >= self.rounds_due)
            && let Some(rounds) = self.rounds.lock().as_mut()
        {
            let wait = rounds.run_once().expect("an in-memory socket does not fail");
            self.rounds_due = now + u64::from(wait).max(1);
            let sent = self.mesh.take();
            let mut network = network.lock();
            sent.into_iter().for_each(|(route, octets)| network.frame(index, route.peer, octets));
        }
        if self.worker_hangs && packets {
            // An in-memory socket has no descriptor that shows the pending input.
            self.node.worker.wake_all();
        }
        if let Some(worker) = &mut self.worker
            && !self.worker_hangs
            && (packets || worker.is_woken() || now >= self.worker_due)
        {
            let wait = worker.run_once().expect("an in-memory device does not fail");
            self.worker_due = wait.map_or(u64::MAX, |ms| now + u64::from(ms).max(1));
            for (port, control) in &self.outside {
                let outer = |(route, octets): (Route, _)| Sent::Outer { port: *port, to: route.peer, octets };
                sent.extend(control.take().into_iter().map(outer));
            }
            sent.extend(self.inside.take().into_iter().map(Sent::Inner));
            self.post.collect();
        }
    }
}

/// Sends datagrams from the `advertise` port.
#[derive(Clone)]
struct MeshSender {
    host: network::Host,
    network: network::SharedNetwork,
    /// The sockets through which workers send relayed packets.
    senders: Arc<Mutex<Vec<OutsideHandle>>>,
}

impl MeshSender {
    fn collect(&self) {
        for sender in self.senders.lock().iter() {
            for (route, octets) in sender.take() {
                self.network.lock().frame(self.host, route.peer, octets);
            }
        }
    }
}

impl mesh::MeshSender for MeshSender {
    fn send(&self, to: SocketAddr, frame: &[u8]) -> std::io::Result<()> {
        self.network.lock().frame(self.host, to, frame.to_vec());
        Ok(())
    }

    fn sender(&self) -> std::io::Result<Box<dyn Outside>> {
        let (socket, control) = FakeOutside::new();
        self.senders.lock().push(control);
        Ok(Box::new(socket))
    }
}
