//! Keeps the packet workers' view of the log current: each segment's owner, and the directory of all IKE SAs. Workers
//! use these to pass a packet to the node and worker that serve it. They also get the configuration's traps, by which a
//! packet without an SA initiates a connection.

use ipsec::policy::Selector;
use ipsec::types::{Segment, Spi};
use raft::state::{NodeId, State, Touched};
use raft::{Applied, Cluster};
use tokio::sync::broadcast::error::RecvError;

use crate::config::active::CurrentGateway;
use crate::datapath::relay::Owner;
use crate::datapath::traps::Trap;
use crate::datapath::{DatapathHandle, Stopped, WorkerCommand};

/// IKE SAs per update of the directory. Workers process packets between updates.
const SAS_PER_BATCH: usize = 256;

/// Runs until the cluster shuts down or the workers stop.
pub async fn run(cluster: Cluster, worker: DatapathHandle, gateway: CurrentGateway) {
    let (mut applied, mut enforced) = (cluster.applied(), gateway.enforced());
    let sync = OwnerSync { me: cluster.node(), worker };
    let mut result = sync.sync_all(&cluster.state()).await;
    // Treat the configuration already in force as a change.
    enforced.mark_changed();
    while result.is_ok() {
        result = tokio::select! {
            Ok(()) = enforced.changed() => {
                let traps = Trap::from_config(&gateway.load());
                sync.worker.broadcast(|| WorkerCommand::Traps(traps.clone())).await
            }
            result = applied.recv() => match result {
                Ok(Applied::Command { touched, .. }) => sync.on_applied(&cluster.state(), &touched).await,
                Ok(Applied::Snapshot { .. }) | Err(RecvError::Lagged(_)) => sync.sync_all(&cluster.state()).await,
                Err(RecvError::Closed) => return,
            },
        };
    }
}

struct OwnerSync {
    me: NodeId,
    worker: DatapathHandle,
}

impl OwnerSync {
    async fn sync_all(&self, state: &State) -> Result<(), Stopped> {
        self.sync_owners(state, &Segment::all().collect::<Vec<_>>()).await?;
        let mut spis = self.worker.directory().spis();
        spis.retain(|spi| state.record(*spi).is_none());
        spis.extend(state.records().map(|record| record.spi));
        self.sync_sas(state, &spis).await;
        Ok(())
    }

    async fn on_applied(&self, state: &State, touched: &[Touched]) -> Result<(), Stopped> {
        let of_segment = |touched: &Touched| match touched {
            Touched::Segment(segment) => Some(*segment),
            _ => None,
        };
        let of_sa = |touched: &Touched| match touched {
            Touched::Ike(spi) => Some(*spi),
            _ => None,
        };
        self.sync_owners(state, &touched.iter().filter_map(of_segment).collect::<Vec<_>>()).await?;
        self.sync_sas(state, &touched.iter().filter_map(of_sa).collect::<Vec<_>>()).await;
        Ok(())
    }

    async fn sync_owners(&self, state: &State, segments: &[Segment]) -> Result<(), Stopped> {
        if segments.is_empty() {
            return Ok(());
        }
        let owner = |segment: Segment| {
            let grant = state.segment(segment);
            let owner = grant.owner.filter(|owner| {
                grant.state.is_served() && state.members().is_running(owner.node, owner.incarnation)
            })?;
            let node = (owner.node != self.me).then_some(owner.node);
            Some(Owner { node, epoch: grant.epoch })
        };
        let owners: Vec<_> = segments.iter().map(|&segment| (segment, owner(segment))).collect();
        self.worker.broadcast(|| WorkerCommand::Owners(owners.clone())).await
    }

    async fn sync_sas(&self, state: &State, spis: &[Spi]) {
        for batch in spis.chunks(SAS_PER_BATCH) {
            let children = |spi| state.record(spi).map_or(&[][..], |record| &record.children);
            self.worker.directory().update(batch.iter().map(|&spi| (spi, children(spi))));
            if batch.len() == SAS_PER_BATCH {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Returns the remote selectors of an IKE SA's Child SAs, or none if the SA is gone.
pub fn remote_of(state: &State, spi: Spi) -> Vec<Selector> {
    let children = state.record(spi).into_iter().flat_map(|record| &record.children);
    let mut remote: Vec<Selector> = Vec::new();
    for selector in children.flat_map(|child| &child.remote_ts) {
        if !remote.contains(selector) {
            remote.push(*selector);
        }
    }
    remote
}
