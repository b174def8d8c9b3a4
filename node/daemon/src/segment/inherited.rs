//! A segment at the start of an epoch: its records, the configuration, and the state from the previous owner.
//!
//! Serving starts by passing this to the worker, which takes no time per SA (`datapath::backlog`). The segment's actor
//! starts later from the same values, so it knows what the worker has and sends only the changes.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipsec::esp::{Generation, Replay};
use ipsec::policy::Gateway;
use ipsec::record::{ChildRecord, Guard, IkeRecord};
use ipsec::types::{ChildSpi, EspSeq, Millis, Spi};
use node_datapath::{InheritedSas, SegmentStats, WorkerCommand};
use node_io::clock::{Clock, SystemClock};
use node_observe::usage::WorkerCounters;
use raft::state::State;

use super::NodeContext;
use super::installed::Installed;
use super::migration::MigratedSegment;
use crate::failover::replay_checkpoint::ReplayCheckpoints;

pub(super) struct Inherited {
    pub guard: Guard,
    pub state: Arc<State>,
    pub migrated: MigratedSegment,
    /// When serving started, on the monotonic clock and in cluster time.
    pub since: Millis,
    utc: Millis,
    gateway: Arc<Gateway>,
    stats: Arc<SegmentStats>,
    worker_counters: WorkerCounters,
    checkpoints: ReplayCheckpoints,
}

impl Inherited {
    /// Makes the worker serve the segment under `guard`.
    pub async fn serve(context: &NodeContext, guard: Guard) -> Arc<Inherited> {
        let (Guard { segment, epoch, .. }, since) = (guard, SystemClock.now());
        let (migrated, exact) = context.migration_store.take(segment, epoch, since);
        let inherited = Arc::new(Inherited {
            guard,
            state: context.cluster.state(),
            migrated,
            since,
            utc: context.cluster_clock.certificate_time(),
            gateway: context.gateway.load().clone(),
            stats: context.worker.segment_stats(segment),
            worker_counters: context.worker_counters(segment),
            checkpoints: context.checkpoints.clone(),
        });
        let mut commands = vec![WorkerCommand::Serve { segment, epoch }];
        if inherited.state.holds(&guard) {
            inherited.resume_counters();
            commands.push(WorkerCommand::Inherit { segment, sas: inherited.clone() });
        }
        // Packets held for the segment are now processed against the inherited SAs.
        commands.push(WorkerCommand::Release { segment, forwarded: inherited.migrated.forwarded.clone() });
        // A stopped worker reports its own failure, which ends the process.
        let _ = context.worker.send(segment, commands).await;
        tracing::debug!(%segment, %epoch, exact, "serving segment");
        inherited
    }

    /// Returns the segment's records, or none if the epoch had already ended.
    pub fn records(&self) -> impl Iterator<Item = &Arc<IkeRecord>> {
        let holds = self.state.holds(&self.guard);
        holds.then(|| self.state.records_of(self.guard.segment)).into_iter().flatten()
    }

    /// Returns one of `records` as the worker installs it.
    pub fn installed(&self, record: &Arc<IkeRecord>) -> Installed {
        Installed::new(record, &self.state, &self.gateway, self.utc)
    }

    fn resume_counters(&self) {
        for carried in self.migrated.children.values().filter(|it| self.ike_of_child(it.spi_in).is_some()) {
            self.stats.get_or_create(carried.spi_in).resume(carried, self.since);
        }
    }

    /// Returns the first replay window of a Child SA. Without exact state from a planned move (CL-13), all numbers up
    /// to the last replay checkpoint count as received; where no replay is allowed, all that could have been accepted
    /// do (CL-14). The counters must exist by now: a checkpoint that arrives later finds the Child SA through them.
    fn replay(&self, child: &ChildRecord) -> Replay {
        if let Some(carried) = self.migrated.children.get(&child.spi_in) {
            return Replay::Exact(carried.window.clone());
        }
        let floor = child.claimed.map(|claimed| claimed.floor);
        Replay::After(
            floor.or_else(|| self.checkpoints.last(child.spi_in, Generation::of(child))).unwrap_or(EspSeq(0)),
        )
    }
}

impl InheritedSas for Inherited {
    fn ike_of_child(&self, child: ChildSpi) -> Option<Spi> {
        self.state.sas().ike_of(child)
    }

    fn ike_of_address(&self, address: IpAddr) -> Option<Spi> {
        self.state.leases().holder(address)
    }

    fn requesting(&self) -> Vec<Spi> {
        self.state.sas().requesting(self.guard.segment).collect()
    }

    fn first_from(&self, spi: Spi) -> Option<Spi> {
        self.state.sas().spis_from(self.guard.segment, spi).next()
    }

    fn commands(&self, ike: Spi) -> Vec<WorkerCommand> {
        let Some(record) = self.state.record(ike) else { return Vec::new() };
        let mut commands = Vec::new();
        let installed = self.installed(record);
        for mut install in
            installed.installs(None, &self.state, &self.gateway, &self.stats, &self.worker_counters)
        {
            let child = install.child.spi_in;
            install.replay = self.replay(&install.child);
            commands.push(WorkerCommand::Install(Box::new(install)));
            if self.migrated.children.get(&child).is_some_and(|carried| carried.confirmed) {
                commands.push(WorkerCommand::Confirm { child });
            }
        }
        commands
            .extend(record.requested_child().map(|child| WorkerCommand::Expect { ike, child: Some(child) }));
        commands
    }
}

impl fmt::Debug for Inherited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Inherited({:?}, applied {})", self.guard, self.state.applied())
    }
}
