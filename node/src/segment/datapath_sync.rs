//! Keeps the packet worker in step with the records of the segment: each child that is new or different is installed, each
//! that is gone is removed. A child is installed with only those selectors that the active configuration admits.

use ipsec::admission::{self, Denial};

use super::*;

/// A child as the worker was told of it.
#[derive(PartialEq)]
pub(super) struct Installed {
    ike: Spi,
    pub(super) child: ChildRecord,
    path: Path,
}

impl SegmentActor {
    pub(super) async fn touched(&mut self, spi: Spi) {
        let orders = self.follow(&self.shared.cluster.state(), spi);
        self.tell(orders).await;
        self.engine(|endpoint, ctx| endpoint.refresh(spi, ctx));
    }

    /// Another revision is in force: restricts the installed children at once, and lets the engine send the Deletes.
    pub(super) async fn reconfigured(&mut self) {
        let state = self.shared.cluster.state();
        if state.holds(&self.guard) {
            let mut orders = Vec::new();
            for record in state.records_of(self.guard.segment) {
                self.reconcile(&state, record, None, &mut orders);
            }
            self.tell(orders).await;
        }
        self.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
    }

    pub(super) async fn touched_all(&mut self) {
        let state = self.shared.cluster.state();
        let mut spis: Vec<Spi> = state.records_of(self.guard.segment).map(|record| record.spi).collect();
        spis.extend(self.installed.values().map(|installed| installed.ike));
        spis.extend(self.accounts.holders());
        spis.sort();
        spis.dedup();
        for spi in spis {
            self.touched(spi).await;
        }
    }

    /// What brings the worker in step with one record. Nothing once the segment has gone on to another epoch: a node that
    /// catches up applies that in one batch with all that follows, and its blocks are not ours to use or to tell of.
    pub(super) fn follow(&mut self, state: &State, spi: Spi) -> Vec<WorkerOrder> {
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
        let mut orders = Vec::new();
        if let Some(record) = record {
            self.reconcile(state, record, None, &mut orders);
        }
        for child in gone {
            // It may have gone over to a successor, which tells the worker itself.
            if state.find_child(child).is_none() {
                self.installed.remove(&child);
                self.shared.marks.forget(child);
                orders.push(WorkerOrder::Remove { child });
            }
        }
        self.expect(spi, record.and_then(|record| record.asked_child()), &mut orders);
        self.accounts.follow(&self.shared, state, spi);
        orders
    }

    /// Installs what is new or different. `taken_up`: the segment comes from an earlier epoch, so of a child that is not
    /// in the bag of a planned move (CL-13) what was received up to the last mark counts as seen, or all that could have
    /// been accepted where nothing may come twice (CL-14). A stale child is never installed: its sequence numbers and its
    /// replay window may have gone back. `record` is from `state`.
    pub(super) fn reconcile(
        &mut self,
        state: &State,
        record: &IkeRecord,
        taken_up: Option<&Bag>,
        orders: &mut Vec<WorkerOrder>,
    ) {
        for child in
            self.admitted_children(record).iter().filter(|child| !state.stale().has_child(child.spi_in))
        {
            let now = Installed { ike: record.spi, child: child.clone(), path: record.path };
            if self.installed.get(&child.spi_in) == Some(&now) {
                continue;
            }
            let carried = taken_up.and_then(|bag| bag.children.get(&child.spi_in));
            let stats = self.shared.worker.stats(child.spi_in);
            let replay = match (carried, taken_up) {
                (Some(carried), _) => {
                    stats.go_on(carried, SystemClock.now());
                    Replay::Exact(carried.window.clone())
                }
                (None, Some(_)) => {
                    let floor = child.claimed.map(|claimed| claimed.floor);
                    let mark = || self.shared.marks.last(child.spi_in);
                    Replay::After(floor.or_else(mark).unwrap_or(EspSeq(0)))
                }
                (None, None) => Replay::Fresh,
            };
            let told = self.installed.insert(child.spi_in, now).map(|installed| installed.child.block);
            if told != Some(child.block) {
                let Block { epoch, first, last } = child.block;
                tracing::debug!(target: "pontoon::block", spi_out = %child.spi_out, %epoch, %first, %last, "block granted");
            }
            orders.push(WorkerOrder::Install(Box::new(Install {
                ike: record.spi,
                child: child.clone(),
                path: record.path,
                rekey_octets: self.rekey_octets(record, child),
                path_mtu: PATH_MTU,
                replay,
                stats,
            })));
            if carried.is_some_and(|carried| carried.confirmed) {
                orders.push(WorkerOrder::Confirm { child: child.spi_in });
            }
        }
    }

    /// ESP has arrived for a child that the worker does not have. If it is a stale one, its peer is waiting.
    pub(super) fn unknown_spi(&mut self, child: ChildSpi) {
        if let Some(ike) = self.shared.cluster.state().find_child(child).map(|(record, _)| record.spi) {
            self.engine(|endpoint, ctx| endpoint.prioritize_recovery(ike, ctx));
        }
    }

    /// Has the worker keep what comes for this child until it is installed: its peer may be quicker than our commit.
    pub(super) fn expect(&mut self, ike: Spi, child: Option<ChildSpi>, orders: &mut Vec<WorkerOrder>) {
        let told = match child {
            Some(child) => self.expected.insert(ike, child),
            None => self.expected.remove(&ike),
        };
        if told != child {
            orders.push(WorkerOrder::Expect { ike, child });
        }
    }

    /// The children of `record`, each with the selectors that the active configuration leaves it. A child that is not
    /// admitted stays installed without selectors: it keeps its sealing key and replay window for a rollback.
    fn admitted_children(&self, record: &IkeRecord) -> Vec<ChildRecord> {
        let mut children = record.children.clone();
        if children.is_empty() {
            return children;
        }
        let gateway = self.shared.gateway.load();
        let connection = admission::admit(&gateway, record, self.shared.calendar.utc());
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
        let gateway = self.shared.gateway.load();
        let policy = gateway
            .connection(&record.connection)
            .and_then(|connection| connection.children.iter().find(|policy| policy.name == child.name));
        policy.map_or(0, |policy| policy.rekey_bytes)
    }
}
