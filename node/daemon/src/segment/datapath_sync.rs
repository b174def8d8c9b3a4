//! Keeps the packet worker in sync with the segment's records: installs new and changed Child SAs and removes deleted
//! ones.

use super::*;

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
                commands.extend(self.sync_record(&state, record.spi));
            }
            self.send_to_worker(commands).await;
        }
        self.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
    }

    pub(super) async fn sync_all(&mut self) {
        let state = self.context.cluster.state();
        let mut spis: Vec<Spi> = state.records_of(self.guard.segment).map(|record| record.spi).collect();
        spis.extend(self.installed.keys());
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
        self.sync_record_with(state, spi, &[])
    }

    /// Like `sync_record`, and stops the traffic of the Child SAs in `expired` until the next call.
    pub(super) fn sync_record_with(
        &mut self,
        state: &State,
        spi: Spi,
        expired: &[ChildSpi],
    ) -> Vec<WorkerCommand> {
        if !state.holds(&self.guard) {
            return Vec::new();
        }
        let record = state.record(spi).filter(|record| record.segment() == self.guard.segment);
        let (before, mut commands) = (self.installed.remove(&spi), Vec::new());
        if let Some(record) = record {
            let (gateway, stats) =
                (self.context.gateway.load(), self.context.worker.segment_stats(spi.segment()));
            let now = Installed::new(record, state, &gateway, self.context.cluster_clock.certificate_time())
                .suspending(expired);
            let worker_counters = self.context.worker_counters(spi.segment());
            let installs = now.installs(before.as_ref(), state, &gateway, &stats, &worker_counters);
            commands.extend(installs.into_iter().map(|install| WorkerCommand::Install(Box::new(install))));
            self.installed.insert(spi, now);
        }
        for child in before.iter().flat_map(Installed::children).map(|child| child.spi_in) {
            match state.sas().ike_of(child) {
                Some(ike) if ike == spi => {}
                // The Child SA has moved to a rekeyed IKE SA, whose entry must list it before it can be deleted there.
                Some(ike) => commands.extend(self.sync_record(state, ike)),
                None => {
                    self.meters.on_child_removed(&self.context, spi, child);
                    self.context.checkpoints.forget(child);
                    commands.push(WorkerCommand::Remove { child });
                }
            }
        }
        self.expect(spi, record.and_then(|record| record.requested_child()), &mut commands);
        self.accounts.on_record_changed(&self.context, state, spi);
        self.meters.on_record_changed(&self.context, state, spi, before.as_ref().map(Installed::record));
        commands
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
}
