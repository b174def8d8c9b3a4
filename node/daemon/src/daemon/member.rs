//! Starts a cluster member: from an opened log to a node that serves its assigned segments.
//!
//! ```text
//!   recovered ─> subscribe ─> Incarnate (committed) ─> supervisor follows grants ─> placement assigns (leader)
//! ```
//!
//! Every start commits a new incarnation before serving anything, so that a grant to the previous process has no effect
//! when it is replayed from the log.

use std::net::IpAddr;
use std::time::Duration;

use crypto::Secret;
use crypto::rng::{OsRng, Rng};
use ipsec::types::{Incarnation, Millis};
use node_api::error::UserError;
use node_io::clock::{Clock, SystemClock};
use node_observe::Event;
use raft::state::{Command, NewMember, ProcessStart, Refusal, RotateCookieSecret, Touched};
use raft::{Applied, Cluster, ProposeError, Role};
use tokio::sync::broadcast;

use crate::cluster::mesh::MeshPort;
use crate::cluster::time::ClusterClock;
use crate::daemon::node::Node;
use crate::daemon::{failover, witness};
use crate::failover::monitor::PeerMonitor;
use crate::failover::placement;
use crate::failover::placement::{LeaderView, Plan};
use crate::runtime::actor::Mailbox;
use crate::segment::migration::{CountLock, Migrator, MoveScheduler};
use crate::segment::supervisor::Supervisor;
use crate::segment::{
    NodeContext, accounting, half_open_sync, notices, own_addresses, supervisor, throttle_sync,
};
use crate::tasks::owner_sync;
use crate::tasks::{balance, carrier, time_sync};

/// Delay before a proposal is retried when there is no leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Interval at which the leader checks the placement, in addition to checking on each change.
const PLACEMENT_INTERVAL: Duration = Duration::from_millis(250);

/// The longest wait of a starting node for its routes.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(10);

/// The cookie secret length that the replicated state requires.
const COOKIE_SECRET_LEN: usize = 32;

/// Starts all actors of a member. Returns once the incarnation is committed and they run, and waits for a majority
/// without a time limit. After an error the caller must stop Raft.
pub async fn start(node: &Node, ctx: NodeContext, port: MeshPort) -> Result<(), UserError> {
    let (me, mailboxes, stop) = (node.member_info(), node.mailboxes.clone(), node.stop.subscribe());
    let (cluster, clock) = (ctx.cluster.clone(), ctx.cluster_clock.clone());
    time_sync::register_handler(&ctx.rpc, clock.clone());
    ctx.rpc.serve_relay();
    cluster.recovered(None).await.map_err(|error| {
        UserError::failed("Raft stopped before this node had caught up").why(error.to_string())
    })?;
    // A founder may have been stopped in the middle of `init`.
    retry_proposal(|| async {
        cluster.finish_init(me.clone(), clock.utc()).await.map_err(|error| match error {
            raft::OpenError::Create(error) => error,
            other => ProposeError::Fatal(other.to_string()),
        })
    })
    .await
    .map_err(|error| UserError::failed("cannot create the cluster").why(error))?;
    let is_witness = node.config.is_witness();
    witness::check_role(&cluster, is_witness)?;
    ctx.gateway.inspect_host().await;
    activate_configuration(&ctx).await;
    if !is_witness {
        if node.config.has_own_addresses() {
            // A stopped worker has already reported its failure.
            let _ = ctx.worker.broadcast(|| node_datapath::WorkerCommand::KeepInitialRequests).await;
        }
        // The incarnation attracts segments, whose inner packets the workers would drop without the directory.
        let (filled, is_filled) = tokio::sync::oneshot::channel();
        let hooked = node.config.interfaces.iter().filter(|it| it.outside.hook.is_some());
        let held = hooked.flat_map(|it| &it.outside.addresses).map(|address| address.ip).collect();
        let owner_sync =
            owner_sync::run(cluster.clone(), ctx.worker.clone(), ctx.gateway.clone(), held, filled);
        node.spawn("owner-sync", owner_sync);
        // If the actor has failed, the process is stopping.
        let _ = is_filled.await;
    }

    // A leader that has rebooted leads again before its start is committed.
    cluster.set_stall_patience(ctx.monitor.patience_for_tunnels(&cluster.state()));
    // The leader needs this node's settings before the incarnation attracts segments.
    node.settings.exchange(&cluster.state(), &ctx.rpc, |_| true).await;
    let applied = cluster.applied();
    // This timestamp is only informational. Clocks are synchronized afterwards, once all members are known.
    let public = node.config.public_addresses();
    let incarnation = commit_incarnation(&cluster, &me, public, clock.utc())
        .await
        .map_err(|error| incarnation_error(error, public))?;
    // The incarnation has cleared the flag, and the first heartbeats would attract segments.
    if node.cannot_forward() {
        carrier::replicate_cut_off(&cluster, true).await;
    }
    // A joining node has the configuration only now.
    activate_configuration(&ctx).await;
    // With the incarnation, this node has applied every Child SA that its previous process knew.
    let (checkpoints, state) = (ctx.checkpoints.clone(), cluster.state());
    raft::blocking::run_blocking(move || checkpoints.migrate(&state))
        .await
        .map_err(|error| UserError::failed("cannot check the replay checkpoints").why(error.to_string()))?;
    // A joining node knows all members only now. It gets no segment before it has started.
    let exchange = async { node.settings.exchange(&cluster.state(), &ctx.rpc, |_| true).await };
    // The others can commit the incarnation alone. With a stalled disk, this node must not attract segments.
    let flush = cluster.until_flush();
    let (clocks, (), ()) = tokio::join!(time_sync::initial_sync(&cluster, &ctx.rpc, &clock), exchange, flush);
    let name = me.name;
    ctx.observe.emit(Event::Incarnation { node: name.clone(), incarnation: incarnation.0 });

    let peer_monitor = ctx.monitor.clone();
    let counts = CountLock::default();
    if !is_witness {
        balance::start(&ctx, mailboxes.clone(), counts.clone(), node.config.balance_by_load, &stop);
    }
    failover::start(node, &ctx, incarnation, port)
        .await
        .map_err(|error| UserError::failed("cannot send datagrams to the other nodes").why(error))?;
    let (requests, request_rx) = Mailbox::new(supervisor::REQUEST_QUEUE_LEN);
    let moves = Migrator::new(&ctx, requests, node.filter.clone());
    half_open_sync::register_handler(&ctx.rpc, ctx.migration_store.clone());
    accounting::register_handler(&ctx.rpc, ctx.migration_store.clone());
    notices::register_handler(&ctx, mailboxes.clone());
    crate::segment::activity::register_handler(&ctx.rpc, mailboxes.clone());
    if node.config.has_own_addresses() {
        own_addresses::register_handler(&ctx, mailboxes.clone());
        node.spawn("own-addresses", own_addresses::follow(ctx.clone(), mailboxes.clone()));
    }
    let supervisor = Supervisor::new(ctx.clone(), incarnation, mailboxes);
    node.spawn("supervisor", supervisor.run(applied, request_rx));
    node.spawn("placement", run_placement(cluster.clone(), moves, counts, peer_monitor, clock));
    let (rpc, observe) = (ctx.rpc.clone(), ctx.observe.clone());
    let time_sync = time_sync::run(cluster.clone(), rpc, ctx.cluster_clock.clone(), observe, clocks);
    node.spawn("time-sync", time_sync);
    if !is_witness {
        node.spawn("throttle-sync", throttle_sync::run(ctx.clone()));
        node.spawn("checkpoint-writer", ctx.checkpoints.clone().run_writer(ctx.worker.clone()));
    }
    let clock = ctx.cluster_clock.clone();
    node.spawn("rotation", cluster.follow_rotation(Box::new(move || clock.utc())));
    let (lease, lease_ms) = (ctx.worker.lease().clone(), node.config.timing.lease_ms);
    let set_alone = move |is_alone| match is_alone {
        true => lease.remove_expiry(SystemClock.now()),
        // This node is still the only voter, so this is the lease that its own acknowledgement gives.
        false => lease.restore_expiry(SystemClock.now().after(lease_ms)),
    };
    // Last: this marks the node as started.
    node.spawn("membership", cluster.follow_members(set_alone));
    Ok(())
}

/// Selects the newest revision, and waits until its networks and peers are routed. A segment that came earlier would
/// stall, and after a boot the packets for its peers could leave in cleartext (I8).
async fn activate_configuration(ctx: &NodeContext) {
    ctx.gateway.clone().follow_off_runtime(ctx.cluster.state()).await;
    let (selected, mut enforced) = (ctx.gateway.selected().revision, ctx.gateway.enforced());
    // If the routes cannot be installed, the node starts anyway, and the health code `steering` reports it.
    let _ = tokio::time::timeout(ROUTES_TIMEOUT, enforced.wait_for(|revision| *revision >= selected)).await;
}

/// Commits a new incarnation, as soon as there is a leader.
async fn commit_incarnation(
    cluster: &Cluster,
    me: &NewMember,
    public: &[IpAddr],
    at: Millis,
) -> Result<Incarnation, ProposeError> {
    let incarnation = Incarnation(OsRng.u64() | 1);
    let start = ProcessStart {
        incarnation,
        address: me.address.clone(),
        public: public.to_vec(),
        software: me.software.clone(),
        max_version: me.max_version,
        at,
    };
    let node = cluster.node();
    cluster.set_incarnation(incarnation);
    retry_proposal(|| async {
        let expected =
            cluster.state().members().get(node).map_or(Incarnation(0), |member| member.incarnation);
        if expected == incarnation {
            return Ok(incarnation);
        }
        let incarnate = Command::Incarnate { node, expected, start: start.clone() };
        if cluster.state().check_supported(&incarnate).is_err() {
            // This node may not have applied the upgrade yet.
            cluster.barrier().await?;
        }
        match cluster.propose(incarnate).await {
            // A new or lagging node may not have applied its previous incarnation yet.
            Err(ProposeError::Refused(Refusal::IncarnationChanged { .. })) => {
                cluster.barrier().await?;
                Err(ProposeError::Unknown)
            }
            proposed => proposed.map(|_| incarnation),
        }
    })
    .await
}

fn incarnation_error(error: ProposeError, public: &[IpAddr]) -> UserError {
    match error {
        ProposeError::Refused(Refusal::BadAddress) if !public.is_empty() => {
            UserError::failed(format!("another member already has one of the addresses {public:?}"))
                .hint("correct outside.address or outside.public in node.toml")
                .hint("pontoon members remove NAME   (if this node succeeds that member)")
        }
        ProposeError::Refused(refusal @ Refusal::VersionTooLow { .. }) if !public.is_empty() => {
            UserError::failed(format!("steering = \"own\" {refusal}"))
                .hint("keep the previous steering mode until `pontoon upgrade` has run")
        }
        ProposeError::Refused(refusal @ Refusal::VersionTooLow { .. }) => {
            UserError::failed("this node's configuration needs a newer cluster version")
                .why(format!("a list in `advertise` {refusal}"))
                .hint("advertise one address until `pontoon upgrade` has run")
        }
        error => UserError::failed("cannot commit this node's new incarnation").why(error),
    }
}

/// Retries a proposal while there is no leader or its outcome is unknown.
async fn retry_proposal<T, F: Future<Output = Result<T, ProposeError>>>(
    mut attempt: impl FnMut() -> F,
) -> Result<T, ProposeError> {
    loop {
        match attempt().await {
            Err(ProposeError::NotLeader(_) | ProposeError::Unknown) => {
                tokio::time::sleep(RETRY_INTERVAL).await
            }
            ended => return ended,
        }
    }
}

/// Runs the leader's periodic work: placing segments and rotating the cookie secret.
async fn run_placement(
    cluster: Cluster,
    moves: Migrator,
    counts: CountLock,
    peer_monitor: PeerMonitor,
    clock: ClusterClock,
) {
    let mut scheduler = MoveScheduler::new(moves);
    let (mut applied, mut changes) = (cluster.applied(), peer_monitor.subscribe());
    let mut ticker = crate::runtime::aligned_ticker(PLACEMENT_INTERVAL);
    // The inputs of the last plan, if it was empty.
    let mut settled = None;
    loop {
        tokio::select! {
            _ = ticker.tick() => {}
            () = scheduler.next_completion() => {}
            _ = changes.changed() => {}
            received = applied.recv() => match received {
                Ok(Applied::Command { touched, .. })
                    if touched.iter().all(|touched| matches!(touched, Touched::Ike(_) | Touched::Request(_) | Touched::Blocks(_) | Touched::Users)) => continue,
                Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
        // An isolated node cannot tell which peers could take a segment.
        if cluster.status().role != Role::Leader || peer_monitor.is_isolated() {
            continue;
        }
        let count_lock = counts.try_lock();
        let state = cluster.state();
        if state.cluster().is_none() {
            continue;
        }
        let voters = cluster.status().voters;
        let mut liveness = peer_monitor.liveness(&cluster);
        liveness.failed_moves.extend(scheduler.failed_moves());
        let seen = LeaderView { voters: &voters, liveness: &liveness };
        let now = clock.utc();
        let inputs = Some((state.applied(), voters.clone(), liveness.clone()));
        let plan = if inputs == settled { Plan::default() } else { placement::plan(&state, seen, now) };
        settled = inputs.filter(|_| plan.is_empty());
        for assign in plan.orphans {
            propose(&cluster, Command::Assign(assign)).await;
        }
        scheduler.start(plan.moves, count_lock.is_ok());
        drop(count_lock);
        for set in plan.standbys {
            propose(&cluster, Command::SetStandby(set)).await;
        }
        let cookies = state.cookies();
        if cookies.is_due(now) {
            let secret = Secret::from(OsRng.vec(COOKIE_SECRET_LEN));
            let expected_version = cookies.version;
            let rotate = RotateCookieSecret { expected_version, secret, at: now };
            propose(&cluster, Command::RotateCookieSecret(rotate)).await;
        }
        #[cfg(feature = "next-version")]
        sweep_tokens(&cluster, &state, now).await;
    }
}

/// Removes expired tokens, once the cluster version that supports this is active.
#[cfg(feature = "next-version")]
async fn sweep_tokens(cluster: &Cluster, state: &raft::state::State, now: Millis) {
    let (sweep, expired) = (Command::SweepTokens(now), |it: &raft::state::Token| it.expires_at <= now);
    if state.tokens().iter().any(expired) && state.check_supported(&sweep).is_ok() {
        tracing::info!("removing expired join tokens");
        propose(cluster, sweep).await;
    }
}

/// Proposes a command and only logs a failure: the next round proposes it again if it is still needed.
async fn propose(cluster: &Cluster, command: Command) {
    let kind = command.kind();
    if let Err(error) = cluster.propose(command).await {
        tracing::debug!(command = kind, %error, "proposal not committed");
    }
}
