//! Sends the packet workers each segment's owner and each IKE SA's remote networks, as recorded in the log. Workers use
//! these to relay packets that belong to another node.
//!
//! A single node sends only its ownership: nothing needs relaying, and its SAs are already in the workers' tables. The
//! workers also get the configuration's traps, by which a packet without an SA initiates a connection.

use std::collections::{BTreeMap, BTreeSet};

use ipsec::policy::Selector;
use ipsec::types::{Segment, Spi};
use raft::state::{NodeId, State, Touched};
use raft::{Applied, Cluster};
use tokio::sync::broadcast::error::RecvError;

use crate::config::active::CurrentGateway;
use crate::datapath::relay::Owner;
use crate::datapath::traps::Trap;
use crate::datapath::{DatapathHandle, Stopped, WorkerCommand};

/// IKE SAs per batch of commands. Workers process packets between batches.
const SAS_PER_BATCH: usize = 256;

/// Runs until the cluster shuts down or the workers stop.
pub async fn run(cluster: Cluster, worker: DatapathHandle, gateway: CurrentGateway) {
    let (mut applied, mut enforced) = (cluster.applied(), gateway.enforced());
    let mut sync = OwnerSync { me: cluster.node(), worker, sent: None };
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
    /// The IKE SAs sent to the workers, or `None` while this node is the only member.
    sent: Option<BTreeSet<Spi>>,
}

impl OwnerSync {
    async fn sync_all(&mut self, state: &State) -> Result<(), Stopped> {
        self.sync_owners(state, &Segment::all().collect::<Vec<_>>()).await?;
        if state.members().len() < 2 {
            return Ok(());
        }
        let now: BTreeSet<Spi> = state.records().map(|record| record.spi).collect();
        let gone: Vec<Spi> = self.sent.get_or_insert_default().difference(&now).copied().collect();
        self.sync_sas(state, gone.into_iter().chain(now)).await
    }

    async fn on_applied(&mut self, state: &State, touched: &[Touched]) -> Result<(), Stopped> {
        if self.sent.is_none() && state.members().len() > 1 {
            return self.sync_all(state).await;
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
        self.sync_sas(state, touched.iter().filter_map(of_sa)).await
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

    async fn sync_sas(&mut self, state: &State, spis: impl Iterator<Item = Spi>) -> Result<(), Stopped> {
        let Some(result) = &mut self.sent else { return Ok(()) };
        let mut batch: BTreeMap<Spi, Vec<Selector>> = BTreeMap::new();
        for spi in spis {
            let remote = remote_of(state, spi);
            if remote.is_empty() {
                result.remove(&spi)
            } else {
                result.insert(spi)
            };
            batch.insert(spi, remote);
            if batch.len() == SAS_PER_BATCH {
                send_batch(&self.worker, std::mem::take(&mut batch)).await?;
            }
        }
        send_batch(&self.worker, batch).await
    }
}

async fn send_batch(worker: &DatapathHandle, batch: BTreeMap<Spi, Vec<Selector>>) -> Result<(), Stopped> {
    if batch.is_empty() {
        return Ok(());
    }
    let command = |(&ike, remote): (&Spi, &Vec<Selector>)| WorkerCommand::RemoteSelectors {
        ike,
        remote: remote.clone(),
    };
    worker.send_each(|_| batch.iter().map(command).collect()).await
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
