//! Keeps the packet worker in sync with the segment's records: installs new and changed Child SAs and removes deleted
//! ones. A Child SA is installed with only the selectors that the active configuration admits.

use ipsec::admission::{self, Denial};

use super::*;

/// A Child SA as installed in the worker.
#[derive(PartialEq)]
pub(super) struct Installed {
    ike: Spi,
    pub(super) child: ChildRecord,
    path: Path,
}

impl SegmentActor {
    pub(super) async fn on_record_changed(&mut self, spi: Spi) {
        let commands = self.sync_record(&self.context.cluster.state(), spi);
        self.send_to_worker(commands).await;
        self.engine(|endpoint, ctx| endpoint.refresh(spi, ctx));
    }

    /// Applies a new revision: restricts the installed Child SAs immediately, and lets the engine send the Deletes.
    pub(super) async fn reconfigured(&mut self) {
        let state = self.context.cluster.state();
        if state.holds(&self.guard) {
            let mut commands = Vec::new();
            for record in state.records_of(self.guard.segment) {
                self.reconcile(&state, record, None, &mut commands);
            }
            self.send_to_worker(commands).await;
        }
        self.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
    }

    pub(super) async fn sync_all(&mut self) {
        let state = self.context.cluster.state();
        let mut spis: Vec<Spi> = state.records_of(self.guard.segment).map(|record| record.spi).collect();
        spis.extend(self.installed.values().map(|installed| installed.ike));
        spis.extend(self.accounts.active_ike_sas());
        spis.sort();
        spis.dedup();
        for spi in spis {
            self.on_record_changed(spi).await;
        }
    }

    /// Returns the commands that sync the worker with one record. Returns none once the epoch has changed: a node that
    /// catches up applies that change in one batch with later entries, whose blocks it must not use or log.
    pub(super) fn sync_record(&mut self, state: &State, spi: Spi) -> Vec<WorkerCommand> {
        if !state.holds(&self.guard) {
            return Vec::new();
        }
        let record = state.record(spi).filter(|record| record.segment() == self.guard.segment);
        let gone: Vec<ChildSpi> = self
            .installed
            .iter()
            .filter(|(child, installed)| {
                installed.ike == spi && record.is_none_or(|record| record.child(**child).is_none())
            })
            .map(|(&child, _)| child)
            .collect();
        let mut commands = Vec::new();
        if let Some(record) = record {
            self.reconcile(state, record, None, &mut commands);
        }
        for child in gone {
            // The Child SA may have moved to a rekeyed IKE SA, whose record updates the worker.
            if state.find_child(child).is_none() {
                self.installed.remove(&child);
                self.context.checkpoints.forget(child);
                commands.push(WorkerCommand::Remove { child });
            }
        }
        self.expect(spi, record.and_then(|record| record.requested_child()), &mut commands);
        self.accounts.on_record_changed(&self.context, state, spi);
        commands
    }

    /// Installs the new or changed Child SAs of `record`, which must come from `state`.
    ///
    /// `inherited` is set when the segment comes from an earlier epoch. For a Child SA without exact state from a
    /// planned move (CL-13), all numbers up to the last replay checkpoint count as received; where no replay is
    /// allowed, all that could have been accepted do (CL-14). A stale Child SA is never installed: its sequence numbers
    /// and replay window may have been rolled back.
    pub(super) fn reconcile(
        &mut self,
        state: &State,
        record: &IkeRecord,
        inherited: Option<&MigratedSegment>,
        commands: &mut Vec<WorkerCommand>,
    ) {
        for child in
            self.admitted_children(record).iter().filter(|child| !state.stale().has_child(child.spi_in))
        {
            let now = Installed { ike: record.spi, child: child.clone(), path: record.path };
            if self.installed.get(&child.spi_in) == Some(&now) {
                continue;
            }
            let carried = inherited.and_then(|migrated| migrated.children.get(&child.spi_in));
            let stats = self.context.worker.stats(child.spi_in);
            let replay = match (carried, inherited) {
                (Some(carried), _) => {
                    stats.resume(carried, SystemClock.now());
                    Replay::Exact(carried.window.clone())
                }
                (None, Some(_)) => {
                    let floor = child.claimed.map(|claimed| claimed.floor);
                    let checkpoint = || self.context.checkpoints.last(child.spi_in);
                    Replay::After(floor.or_else(checkpoint).unwrap_or(EspSeq(0)))
                }
                (None, None) => Replay::Fresh,
            };
            let previous = self.installed.insert(child.spi_in, now).map(|installed| installed.child.block);
            if previous != Some(child.block) {
                let Block { epoch, first, last } = child.block;
                tracing::debug!(target: "pontoon::block", spi_out = %child.spi_out, %epoch, %first, %last, "block granted");
            }
            commands.push(WorkerCommand::Install(Box::new(Install {
                ike: record.spi,
                child: child.clone(),
                path: record.path,
                rekey_octets: self.rekey_octets(record, child),
                path_mtu: PATH_MTU,
                replay,
                stats,
            })));
            if carried.is_some_and(|carried| carried.confirmed) {
                commands.push(WorkerCommand::Confirm { child: child.spi_in });
            }
        }
    }

    /// Handles ESP for a Child SA that the worker lacks. If the SA is stale, its peer is waiting, so recover it first.
    pub(super) fn unknown_spi(&mut self, child: ChildSpi) {
        if let Some(ike) = self.context.cluster.state().find_child(child).map(|(record, _)| record.spi) {
            self.engine(|endpoint, ctx| endpoint.prioritize_recovery(ike, ctx));
        }
    }

    /// Makes the worker hold packets for this Child SA until it is installed, since the peer may send before the
    /// commit.
    pub(super) fn expect(&mut self, ike: Spi, child: Option<ChildSpi>, commands: &mut Vec<WorkerCommand>) {
        let previous = match child {
            Some(child) => self.expected.insert(ike, child),
            None => self.expected.remove(&ike),
        };
        if previous != child {
            commands.push(WorkerCommand::Expect { ike, child });
        }
    }

    /// Returns the Child SAs of `record` with the selectors that the active configuration admits. One that is not
    /// admitted stays installed without selectors, to keep its sealing key and replay window for a rollback.
    fn admitted_children(&self, record: &IkeRecord) -> Vec<ChildRecord> {
        let mut children = record.children.clone();
        if children.is_empty() {
            return children;
        }
        let gateway = self.context.gateway.load();
        let connection = admission::admit(&gateway, record, self.context.cluster_clock.utc());
        for child in &mut children {
            let (selectors, denial) = match connection {
                Ok(connection) => (admission::restricted(connection, record, child), Denial::Children),
                Err(denial) => (Some(Default::default()), denial),
            };
            let Some((local_ts, remote_ts)) = selectors else { continue };
            let known = self.installed.get(&child.spi_in).map(|installed| &installed.child);
            if known.is_none_or(|known| known.local_ts != local_ts || known.remote_ts != remote_ts) {
                let (revision, reason) = (gateway.revision, denial.text());
                tracing::info!(ike = %record.spi, child = %child.spi_in, revision, reason, "dropping traffic that the configuration does not admit");
            }
            (child.local_ts, child.remote_ts) = (local_ts, remote_ts);
        }
        children
    }

    fn rekey_octets(&self, record: &IkeRecord, child: &ChildRecord) -> u64 {
        let gateway = self.context.gateway.load();
        let policy = gateway
            .connection(&record.connection)
            .and_then(|connection| connection.children.iter().find(|policy| policy.name == child.name));
        policy.map_or(0, |policy| policy.rekey_bytes)
    }
}
