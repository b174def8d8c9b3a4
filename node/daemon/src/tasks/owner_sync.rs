//! Keeps the packet workers' view of the log current: each segment's owner, and the directory of all IKE SAs. Workers
//! use these to pass a packet to the node and worker that serve it. They also get the configuration's traps, by which a
//! packet without an SA initiates a connection, and the state by which the relay's budget recognises real peers.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipsec::types::{Segment, Spi};
use node_config::active::CurrentGateway;
use node_datapath::destinations::ChildRoutes;
use node_datapath::narrowed::NarrowedChildren;
use node_datapath::relay::Owner;
use node_datapath::relay::budget::Known;
use node_datapath::traps::Trap;
use node_datapath::{DatapathHandle, Stopped, WorkerCommand};
use raft::state::{NodeId, State, Touched};
use raft::{Applied, Cluster};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::oneshot;

use crate::failover::placement::running_owner;
use crate::runtime::notifications::next_applied;
use crate::segment::view::cookie_secrets;

/// IKE SAs per update of the directory. Workers process packets between updates.
const SAS_PER_BATCH: usize = 256;

/// The longest time for which the workers keep a state. Liveness checks send no notification, and an old state holds a
/// second copy of each record that they have changed.
const STATE_AGE_MAX: Duration = Duration::from_secs(1);

/// Runs until the cluster shuts down or the workers stop. Signals `filled` once the directory has all SAs. Only the holder
/// may send from the addresses in `held`.
pub async fn run(
    cluster: Cluster,
    worker: DatapathHandle,
    gateway: CurrentGateway,
    held: Vec<IpAddr>,
    filled: oneshot::Sender<()>,
) {
    let (mut applied, mut enforced) = (cluster.applied(), gateway.enforced());
    let mut sync = OwnerSync {
        me: cluster.node(),
        worker,
        gateway: gateway.clone(),
        routes: ChildRoutes::default(),
        narrowed: NarrowedChildren::default(),
        held,
        senders: Vec::new(),
    };
    sync.routes.update(&gateway.load());
    // The workers relay as soon as they know an owner, and the budget needs a state by then.
    sync.share_state(cluster.state());
    let mut result = sync.sync_all(&cluster.state()).await;
    // The caller may have stopped waiting.
    let _ = filled.send(());
    // Treat the configuration already in force as a change.
    enforced.mark_changed();
    while result.is_ok() {
        sync.share_state(cluster.state());
        result = tokio::select! {
            Ok(()) = enforced.changed() => {
                if sync.routes.update(&gateway.load()) {
                    sync.sync_all_sas(&cluster.state()).await;
                }
                sync.sync_traps(&cluster.state()).await
            }
            result = next_applied(&mut applied) => match result {
                Ok(Applied::Command { touched, .. }) => sync.on_applied(&cluster.state(), &touched).await,
                Ok(Applied::Snapshot { .. }) | Err(RecvError::Lagged(_)) => sync.sync_all(&cluster.state()).await,
                Err(RecvError::Closed) => return,
            },
            () = tokio::time::sleep(STATE_AGE_MAX) => Ok(()),
        };
    }
}

impl Drop for OwnerSync {
    /// The state has the keys of all SAs, which a node must not keep after it has left (I12).
    fn drop(&mut self) {
        self.worker.directory().known().store(None);
    }
}

struct OwnerSync {
    me: NodeId,
    worker: DatapathHandle,
    gateway: CurrentGateway,
    routes: ChildRoutes,
    narrowed: NarrowedChildren,
    held: Vec<IpAddr>,
    /// The addresses from which only another member may send, as the workers have them.
    senders: Vec<(IpAddr, NodeId)>,
}

impl OwnerSync {
    /// Replaces the state by which the relay's budget recognises real peers.
    fn share_state(&self, state: Arc<State>) {
        let secrets = cookie_secrets(&state);
        let known = Known { state, gateway: self.gateway.load().clone(), secrets };
        self.worker.directory().known().store(Some(Arc::new(known)));
    }

    async fn sync_all(&mut self, state: &State) -> Result<(), Stopped> {
        self.sync_senders(state).await?;
        self.sync_owners(state, &Segment::all().collect::<Vec<_>>()).await?;
        self.sync_all_sas(state).await;
        self.narrowed.reload(state, &self.gateway.load());
        self.send_narrowed().await
    }

    async fn sync_traps(&mut self, state: &State) -> Result<(), Stopped> {
        let traps = Trap::from_config(&self.gateway.load());
        self.worker.broadcast(|| WorkerCommand::Traps(traps.clone())).await?;
        self.narrowed.reload(state, &self.gateway.load());
        self.send_narrowed().await
    }

    async fn send_narrowed(&self) -> Result<(), Stopped> {
        let narrowed = self.narrowed.traps(&self.gateway.load());
        self.worker.broadcast(|| WorkerCommand::Narrowed(narrowed.clone())).await
    }

    async fn sync_all_sas(&self, state: &State) {
        let mut spis = self.worker.directory().spis();
        spis.retain(|spi| state.record(*spi).is_none());
        spis.extend(state.records().map(|record| record.spi));
        self.sync_sas(state, &spis).await;
    }

    async fn on_applied(&mut self, state: &State, touched: &[Touched]) -> Result<(), Stopped> {
        if touched.iter().any(|it| matches!(it, Touched::Members | Touched::Segment(Segment(0)))) {
            self.sync_senders(state).await?;
        }
        let of_segment = |touched: &Touched| match touched {
            Touched::Segment(segment) => Some(*segment),
            _ => None,
        };
        let of_sa = |touched: &Touched| match touched {
            Touched::Ike(spi) => Some(*spi),
            _ => None,
        };
        self.sync_owners(state, &touched.iter().filter_map(of_segment).collect::<Vec<_>>()).await?;
        let spis: BTreeSet<Spi> = touched.iter().filter_map(of_sa).collect();
        let has_narrowed = self.narrowed.update(state, &self.gateway.load(), spis.iter().copied());
        self.sync_sas(state, &Vec::from_iter(spis)).await;
        if has_narrowed { self.send_narrowed().await } else { Ok(()) }
    }

    async fn sync_senders(&mut self, state: &State) -> Result<(), Stopped> {
        // A member in another steering mode must not divert the packets of a service address.
        let is_own = state.members().has_own_addresses(self.me);
        let others = state.members().iter().filter(|member| is_own && member.id != self.me);
        let mut senders: Vec<_> =
            others.flat_map(|member| member.public.iter().map(|ip| (*ip, member.id))).collect();
        if let Some(holder) = running_owner(state, Segment(0)).filter(|holder| *holder != self.me) {
            senders.extend(self.held.iter().map(|ip| (*ip, holder)));
        }
        if senders == self.senders {
            return Ok(());
        }
        self.senders.clone_from(&senders);
        self.worker.broadcast(|| WorkerCommand::Senders(senders.clone())).await
    }

    async fn sync_owners(&self, state: &State, segments: &[Segment]) -> Result<(), Stopped> {
        if segments.is_empty() {
            return Ok(());
        }
        let owner = |segment: Segment| {
            let owner = running_owner(state, segment)?;
            let node = (owner != self.me).then_some(owner);
            Some(Owner { node, epoch: state.segment(segment).epoch })
        };
        let owners: Vec<_> = segments.iter().map(|&segment| (segment, owner(segment))).collect();
        self.worker.broadcast(|| WorkerCommand::Owners(owners.clone())).await
    }

    async fn sync_sas(&self, state: &State, spis: &[Spi]) {
        // Removals come last across batches too; see `Directory::update`.
        let has_children = |spi: &&Spi| state.record(**spi).is_some_and(|record| !record.children.is_empty());
        let (mut spis, removed): (Vec<Spi>, Vec<Spi>) = spis.iter().partition(has_children);
        spis.extend(removed);
        for batch in spis.chunks(SAS_PER_BATCH) {
            self.worker.directory().update(batch.iter().map(|&spi| self.routes.entry(state, spi)));
            if batch.len() == SAS_PER_BATCH {
                tokio::task::yield_now().await;
            }
        }
    }
}
