//! Keeps the table of kernel forwarding (`steering::forward`) in sync with the log, the devices and the lease.
//!
//! ```text
//!   a segment or member changes, a probe returns or fails ─> members and owners
//!   an IKE SA or its configured routes change ─────────────> its prefixes and its outer address
//!   a device changes, or an update fails ──────────────────> the table is built again
//!   each probe round, while the lease is valid ────────────> the mesh thread extends forwarding
//! ```
//!
//! Every member forwards what it receives, so the table is ready when a node becomes the holder, and still serves the
//! neighbours that missed an announcement. The task has its own thread: its netlink calls block, and behind busy actors
//! its updates would be late.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use ipsec::record::Path;
use ipsec::types::{Segment, Spi};
use node_config::active::CurrentGateway;
use node_datapath::DatapathHandle;
use node_datapath::destinations::ChildRoutes;
use node_io::packet::FRAME_LEN_MAX;
use node_observe::{HealthCode, Observe};
use node_steering::Mode;
use node_steering::forward::{
    Forwarder, Ingress, Keepalive, Mac, Neighbours, PROBE_INTERVAL, Peers, PerSide, Port, PortWatch, Probe,
    Tunnel,
};
use raft::state::{Draining, NodeId, State, Touched};
use raft::{Applied, Cluster};
use tokio::runtime::{self, Handle};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::task::JoinSet;

use crate::cluster::member_watch::MemberWatch;
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::failover::monitor::PeerMonitor;
use crate::failover::placement::running_owner;
use crate::proto::MacAddresses;
use crate::runtime::notifications::next_applied;
use crate::runtime::ticker;

/// Interval at which a draining node reads the counters, to find the moment at which it may stop.
const DRAIN_INTERVAL: Duration = Duration::from_millis(20);

/// Delay before the table is built again after an error, unless the devices change.
const RETRY_DELAY: Duration = Duration::from_secs(2);

const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum IKE SAs, and log entries, per update.
const BATCH_MAX: usize = 1_024;

/// Capacity of the queue of other nodes' requests.
const REQUEST_QUEUE_LEN: usize = 16;

/// The handles that the forwarding task uses.
#[derive(Debug)]
pub struct ForwardingContext {
    pub member: MemberWatch,
    pub rpc: Rpc,
    pub gateway: CurrentGateway,
    pub worker: DatapathHandle,
    pub observe: Observe,
    pub monitor: PeerMonitor,
    pub ports: PortWatch,
    pub keepalive: Keepalive,
}

/// Another node's addresses, and the channel for this node's.
type Request = (NodeId, MacAddresses, oneshot::Sender<MacAddresses>);

/// Waits until this node is a member, then forwards until the daemon stops. No failure is fatal: the relay remains.
pub async fn run(forwarder: io::Result<Forwarder>, context: ForwardingContext, stop: watch::Receiver<bool>) {
    let (cluster, observe) = (context.member.wait().await, context.observe.clone());
    match forwarder.and_then(|forwarder| spawn(forwarder, context, cluster, stop)) {
        // The channel closes when the thread ends, also by a panic.
        Ok(ended) => drop(ended.await),
        Err(error) => {
            observe.raise(HealthCode::Relaying, format!("cannot forward in the kernel: {error}"));
            std::future::pending().await
        }
    }
}

fn spawn(
    forwarder: Forwarder,
    context: ForwardingContext,
    cluster: Cluster,
    mut stop: watch::Receiver<bool>,
) -> io::Result<oneshot::Receiver<()>> {
    let (sender, requests) = mpsc::channel::<Request>(REQUEST_QUEUE_LEN);
    context.rpc.register(method::MAC_ADDRESSES, move |from, theirs: MacAddresses| {
        let (reply, ours) = oneshot::channel();
        // Without a reply, the response offers no address and the caller tries again.
        let _ = sender.try_send((from, theirs, reply));
        async move { ours.await.unwrap_or_default() }
    });
    let (parked, unparked) = (context.keepalive.clone(), context.keepalive.clone());
    let mut task = Forwarding {
        forwarder,
        context,
        cluster,
        control: Handle::current(),
        peers: Peers::default(),
        probed_at: Instant::now(),
        synced_at: 0,
        routes: ChildRoutes::default(),
        exchanges: JoinSet::new(),
        wanted: PerSide::default(),
        failure: None,
    };
    let (running, ended) = oneshot::channel();
    let runtime = runtime::Builder::new_current_thread()
        .enable_time()
        .on_thread_park(move || parked.set_idle(true))
        .on_thread_unpark(move || unparked.set_idle(false))
        .build()?;
    std::thread::Builder::new().name("forwarding".into()).spawn(move || {
        let _running = running;
        runtime.block_on(async {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => {}
                () = task.run(requests) => {}
            }
        });
    })?;
    Ok(ended)
}

struct Forwarding {
    forwarder: Forwarder,
    context: ForwardingContext,
    cluster: Cluster,
    /// The runtime for RPC calls.
    control: Handle,
    peers: Peers,
    /// When the probes of the last tick were sent.
    probed_at: Instant,
    /// The log index at which the members and owners were last written.
    synced_at: u64,
    routes: ChildRoutes,
    exchanges: JoinSet<(NodeId, Option<MacAddresses>)>,
    /// The ports of the last attempt to build the table.
    wanted: PerSide<Option<Port>>,
    /// The error that removed the table, and its time.
    failure: Option<(io::Error, Instant)>,
}

impl Forwarding {
    async fn run(&mut self, mut requests: mpsc::Receiver<Request>) {
        let (mut applied, replies) = (self.cluster.applied(), self.forwarder.replies());
        let (mut drain, mut probes) = (ticker(DRAIN_INTERVAL), ticker(PROBE_INTERVAL));
        let mut frame = [0; FRAME_LEN_MAX];
        let mut enforced = self.context.gateway.enforced();
        enforced.mark_changed();
        loop {
            let result = tokio::select! {
                notification = next_applied(&mut applied) => match notification {
                    Err(RecvError::Closed) => return,
                    notification => self.on_applied(notification.ok(), &mut applied),
                },
                _ = drain.tick(), if self.forwarder.is_installed() && self.is_draining() => self.count(),
                Ok(()) = enforced.changed() => {
                    let is_changed = self.routes.update(&self.context.gateway.load());
                    if is_changed { self.sync_all_sas() } else { Ok(()) }
                }
                _ = probes.tick() => self.on_tick(),
                () = self.context.ports.changed() => self.reconcile(),
                Some((from, theirs, reply)) = requests.recv() => self.on_request(from, &theirs, reply),
                Some(Ok((node, answer))) = self.exchanges.join_next() => match answer {
                    Some(theirs) => self.on_addresses(node, &theirs).map(drop),
                    None => {
                        self.peers.on_no_answer(node);
                        Ok(())
                    }
                },
                Ok(len) = replies.receive(&mut frame) => {
                    let delay = self.probed_at.elapsed();
                    let is_new = Probe::parse_reply(&frame[..len]).is_some_and(|reply| self.peers.on_reply(reply, delay));
                    if is_new { self.sync_neighbours() } else { Ok(()) }
                }
            };
            if let Err(error) = result {
                // If this fails too, the table forwards only until its timeout.
                let _ = self.forwarder.remove();
                self.peers.reset();
                self.failure = Some((error, Instant::now()));
                self.report();
            }
            self.context.keepalive.on_update(&self.forwarder);
        }
    }

    /// Builds or removes the table if the ports have changed. A single node has none.
    fn reconcile(&mut self) -> io::Result<()> {
        let is_alone = self.cluster.state().members().gateways().count() < 2;
        let wanted = if is_alone { PerSide::default() } else { self.context.ports.get() };
        let is_retry_due = self.failure.as_ref().is_some_and(|(_, at)| at.elapsed() >= RETRY_DELAY);
        let is_damaged = self.forwarder.is_installed() && !self.forwarder.is_intact();
        if wanted == self.wanted && !is_retry_due && !is_damaged {
            return Ok(());
        }
        // After damage the counters may be gone.
        let _ = self.count();
        (self.wanted, self.failure) = (wanted.clone(), None);
        self.peers.reset();
        if wanted.iter().next().is_none() {
            return if self.forwarder.is_installed() { self.forwarder.remove() } else { Ok(()) };
        }
        self.forwarder.install(wanted)?;
        self.sync_neighbours()?;
        self.sync_all_sas()
    }

    /// Applies a notification and those queued behind it. `None` means that some were lost.
    fn on_applied(
        &mut self,
        first: Option<Applied>,
        queue: &mut broadcast::Receiver<Applied>,
    ) -> io::Result<()> {
        let queued = queue.len().min(BATCH_MAX);
        let (mut spis, mut members, mut segments, mut is_complete) = (BTreeSet::new(), false, false, true);
        for notification in [first].into_iter().chain((0..queued).map(|_| queue.try_recv().ok())) {
            let Some(Applied::Command { touched, .. }) = notification else {
                is_complete = false;
                continue;
            };
            for touched in touched.iter() {
                match touched {
                    Touched::Ike(spi) => spis.extend([*spi]),
                    Touched::Members => members = true,
                    Touched::Segment(_) => segments = true,
                    _ => {}
                }
            }
        }
        if members || segments || !is_complete {
            self.sync_neighbours()?;
        }
        if (members || !is_complete) && !self.forwarder.is_installed() {
            return self.reconcile();
        }
        if is_complete { self.sync_sas(&self.cluster.state(), spis) } else { self.sync_all_sas() }
    }

    fn is_draining(&self) -> bool {
        let state = self.cluster.state();
        let me = state.members().get(self.cluster.node());
        me.is_some_and(|me| me.draining != Draining::No)
    }

    fn on_tick(&mut self) -> io::Result<()> {
        if self.forwarder.is_installed() && self.context.worker.holds_lease() {
            self.forwarder.refresh()?;
        }
        let proven = |peers: &Peers| Ingress::ALL.map(|side| peers.proven(side));
        let (before, probes) = (proven(&self.peers), self.peers.tick());
        if proven(&self.peers) != before || self.cluster.state().applied() != self.synced_at {
            self.sync_neighbours()?;
        } else if self.forwarder.is_installed() {
            self.start_exchanges();
        }
        self.report();
        self.count()?;
        // Last, so that nothing delays the reading of the replies.
        self.probed_at = Instant::now();
        self.send(probes);
        Ok(())
    }

    /// Responds only once the kernel knows the caller's addresses, so that its first probe is returned.
    fn on_request(
        &mut self,
        from: NodeId,
        theirs: &MacAddresses,
        reply: oneshot::Sender<MacAddresses>,
    ) -> io::Result<()> {
        if self.on_addresses(from, theirs)? {
            // The caller may have stopped waiting.
            let _ = reply.send(self.own_addresses());
        }
        Ok(())
    }

    /// Returns false if the node is not known as a member.
    fn on_addresses(&mut self, node: NodeId, theirs: &MacAddresses) -> io::Result<bool> {
        let macs = PerSide([&theirs.outside, &theirs.inside].map(|mac| Mac::try_from(&mac[..]).ok()));
        let Some(probes) = self.peers.on_addresses(node, macs) else { return Ok(false) };
        self.sync_neighbours()?;
        self.send(probes);
        Ok(true)
    }

    fn own_addresses(&self) -> MacAddresses {
        let mac = |side: Ingress| self.forwarder.ports()[side].iter().flat_map(|port| port.mac).collect();
        MacAddresses { outside: mac(Ingress::Outside), inside: mac(Ingress::Inside) }
    }

    fn send(&self, probes: Vec<Probe>) {
        for probe in probes {
            // A probe that cannot be sent counts as unanswered.
            if let Err(error) = self.forwarder.send_probe(probe) {
                tracing::debug!(side = probe.side.name(), %error, "cannot send a forwarding probe");
            }
        }
    }

    /// Writes the members and owners, and starts the exchanges that are due.
    fn sync_neighbours(&mut self) -> io::Result<()> {
        if !self.forwarder.is_installed() {
            return Ok(());
        }
        let state = self.cluster.state();
        let others = state.members().gateways().filter(|member| member.id != self.cluster.node());
        self.peers.set_members(&others.map(|member| (member.id, member.incarnation)).collect());
        let owners = Ingress::ALL.map(|side| {
            let proven = self.peers.proven(side);
            let mac = |segment| Some((segment, *proven.get(&running_owner(&state, segment)?)?));
            Segment::all().filter_map(mac).collect()
        });
        self.forwarder.set_neighbours(Neighbours { members: self.peers.macs(), owners: PerSide(owners) })?;
        self.synced_at = state.applied();
        self.start_exchanges();
        Ok(())
    }

    fn start_exchanges(&mut self) {
        for node in self.peers.take_exchanges(self.forwarder.ports()) {
            let (rpc, ours) = (self.context.rpc.clone(), self.own_addresses());
            let call = async move {
                (node, rpc.call(node, method::MAC_ADDRESSES, &ours, EXCHANGE_TIMEOUT).await.ok())
            };
            self.exchanges.spawn_on(call, &self.control);
        }
    }

    /// Compares all SAs with the table. Needed only for a new table, after a snapshot, or if notifications were lost.
    fn sync_all_sas(&mut self) -> io::Result<()> {
        if !self.forwarder.is_installed() {
            return Ok(());
        }
        let (state, mut spis) = (self.cluster.state(), self.forwarder.sas());
        spis.extend(state.records().map(|record| record.spi));
        self.sync_sas(&state, spis)
    }

    fn sync_sas(&mut self, state: &State, spis: BTreeSet<Spi>) -> io::Result<()> {
        for batch in Vec::from_iter(spis).chunks(BATCH_MAX) {
            let tunnel = |&spi: &Spi| {
                let path = state.record(spi).map(|record| record.path).filter(Path::encapsulates);
                let sender = path.map(|it| it.peer.ip());
                Tunnel { spi, sender, destinations: self.routes.destinations(state, spi) }
            };
            self.forwarder.set_tunnels(batch.iter().map(tunnel).collect())?;
        }
        Ok(())
    }

    fn count(&mut self) -> io::Result<()> {
        for side in Ingress::ALL {
            let count = self.forwarder.take_count(side)?;
            self.context.observe.metrics().kernel_forwarded(side.name(), count.packets, count.bytes);
        }
        Ok(())
    }

    /// Publishes the number of proven peers, and the reasons why packets take the relay.
    fn report(&self) {
        let (observe, state) = (&self.context.observe, self.cluster.state());
        let mut problems: Vec<String> = self.failure.iter().map(|(error, _)| explain(error)).collect();
        for side in Ingress::ALL {
            observe.metrics().kernel_forwarding_peers(side.name(), self.peers.proven(side).len());
        }
        let owners = state.members().gateways().map(|it| it.id);
        let owners =
            owners.filter(|it| *it != self.cluster.node() && state.segments().owned_by(*it).next().is_some());
        let owners = Vec::from_iter(owners);
        let needs_no_relay = |side: Ingress| {
            let proven = self.peers.proven(side);
            let forwards = self.failure.is_none() && self.forwarder.ports()[side].is_some();
            self.context.ports.is_direct(side) || forwards && owners.iter().all(|it| proven.contains_key(it))
        };
        self.context.monitor.set_needs_no_relay(Ingress::ALL.into_iter().all(needs_no_relay));
        // In mode `external` the nodes need not share a link.
        for (side, port) in self.forwarder.ports().iter().filter(|(_, port)| port.mode == Mode::Announce) {
            for member in self.peers.blocked(side).filter_map(|node| state.members().get(node)) {
                problems.push(format!(
                    "frames of {} bytes with a foreign source address do not reach {} on {}, or many are lost",
                    port.mtu, member.name, port.name
                ));
            }
        }
        observe.check(HealthCode::Relaying, !problems.is_empty(), || problems.join("; "));
        let mut lossy = Vec::new();
        for (side, port) in self.forwarder.ports().iter() {
            let members = self.peers.lossy(side).filter_map(|node| state.members().get(node));
            lossy.extend(
                members.map(|it| format!("many frames to or from {} on {} are lost", it.name, port.name)),
            );
        }
        observe.check(HealthCode::ForwardingLossy, !lossy.is_empty(), || lossy.join("; "));
    }
}

fn explain(error: &io::Error) -> String {
    let needs = match error.raw_os_error() {
        Some(libc::ENOENT | libc::EOPNOTSUPP | libc::EINVAL | libc::EAFNOSUPPORT) => {
            "; it needs the kernel modules nft_fwd_netdev and nft_fib_netdev"
        }
        Some(libc::EPERM) => {
            "; some kernels forbid rewriting frames in a user namespace, as in a rootless container"
        }
        _ => "",
    };
    format!("cannot forward in the kernel: {error}{needs}")
}
