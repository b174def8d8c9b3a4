//! Keeps the kernel filter of `shared-mac` mode in sync with the log: which segments this node owns, and which inner
//! addresses belong to each segment. A segment arriving by a planned move is admitted early, because its packets are
//! held (`migration`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use ipsec::policy::Gateway;
use ipsec::types::{Epoch, Segment, Spi};
use node_config::active::CurrentGateway;
use node_datapath::destinations::ChildRoutes;
use node_datapath::directory::Directory;
use node_datapath::narrowed::NarrowedChildren;
use node_datapath::traps::Trap;
use node_io::clock::{Clock, SystemClock};
use node_observe::{HealthCode, Observe};
use node_steering::Filter;
use node_steering::filter_handle::FilterRequest;
use raft::state::{State, Touched};
use raft::{Applied, Cluster};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};

use crate::cluster::member_watch::MemberWatch;
use crate::runtime::notifications::next_applied;

/// Pause before the filter is rebuilt after a failed update.
const REBUILD_DELAY: Duration = Duration::from_millis(500);

/// Waits until this node is a member, then syncs the filter until the cluster shuts down.
pub async fn run(
    filter: Filter,
    directory: Directory,
    member: MemberWatch,
    gateway: CurrentGateway,
    observe: Observe,
    mut requests: mpsc::Receiver<FilterRequest>,
) {
    let cluster = member.wait().await;
    let mut applied = cluster.applied();
    let mut enforced = gateway.enforced();
    enforced.mark_changed();
    let mut sync = FilterSync {
        filter,
        directory,
        cluster,
        gateway: gateway.clone(),
        routes: ChildRoutes::default(),
        narrowed: NarrowedChildren::default(),
        opened: IncomingSegments::default(),
        known: BTreeSet::new(),
    };
    sync.routes.update(&gateway.load());
    let mut done = sync.sync_all();
    loop {
        // Updates are incremental, so a failed one requires a rebuild.
        while let Err(error) = done {
            observe.raise(HealthCode::SteeringFilter, error.to_string());
            tokio::time::sleep(REBUILD_DELAY).await;
            done = sync.rebuild();
        }
        observe.clear(HealthCode::SteeringFilter);
        done = tokio::select! {
            notification = next_applied(&mut applied) => match notification {
                Ok(Applied::Command { touched, .. }) => match with_queued(&touched, &mut applied) {
                    Some(touched) => sync.on_applied(&touched),
                    None => sync.sync_all(),
                },
                Ok(_) | Err(RecvError::Lagged(_)) => sync.sync_all(),
                Err(RecvError::Closed) => return,
            },
            Some(request) = requests.recv() => sync.handle_request(request),
            Ok(()) = enforced.changed() => sync.reconfigure(&gateway.load()),
        };
    }
}

/// Adds what the queued notifications have touched, so that a takeover waits for at most one update of the networks.
/// Returns `None` after a snapshot or lost notifications.
fn with_queued(first: &[Touched], applied: &mut broadcast::Receiver<Applied>) -> Option<Vec<Touched>> {
    let mut all = first.to_vec();
    for _ in 0..applied.len() {
        let Ok(Applied::Command { touched, .. }) = applied.try_recv() else { return None };
        all.extend(touched.iter().copied());
    }
    Some(all)
}

struct FilterSync {
    filter: Filter,
    directory: Directory,
    cluster: Cluster,
    gateway: CurrentGateway,
    routes: ChildRoutes,
    narrowed: NarrowedChildren,
    opened: IncomingSegments,
    known: BTreeSet<Spi>,
}

impl FilterSync {
    fn rebuild(&mut self) -> io::Result<()> {
        self.filter.clear()?;
        self.sync_all()
    }

    /// Returns false until this process has routed a revision and its peers. After a boot, the kernel would forward the
    /// packets for a connected peer's outer address in cleartext (I8).
    fn has_routes(&self) -> bool {
        self.gateway.load().revision > 0 || self.cluster.state().configuration().is_none()
    }

    fn reconfigure(&mut self, gateway: &Gateway) -> io::Result<()> {
        if self.routes.update(gateway) {
            return self.sync_all();
        }
        let state = self.cluster.state();
        self.sync_owned(&state)?;
        self.narrowed.reload(&state, gateway);
        self.sync_traps()
    }

    fn sync_all(&mut self) -> io::Result<()> {
        let state = self.cluster.state();
        self.sync_owned(&state)?;
        let now: BTreeSet<Spi> = state.records().map(|record| record.spi).collect();
        let gone: Vec<Spi> = self.known.difference(&now).copied().collect();
        self.sync_networks(&state, gone.into_iter().chain(now))?;
        self.narrowed.reload(&state, &self.gateway.load());
        self.sync_traps()
    }

    fn on_applied(&mut self, touched: &[Touched]) -> io::Result<()> {
        let state = self.cluster.state();
        if touched.iter().any(|touched| matches!(touched, Touched::Segment(_))) {
            self.sync_owned(&state)?;
        }
        let spis = touched.iter().filter_map(|touched| match touched {
            Touched::Ike(spi) => Some(*spi),
            _ => None,
        });
        self.sync_networks(&state, spis.clone())?;
        if self.narrowed.update(&state, &self.gateway.load(), spis) { self.sync_traps() } else { Ok(()) }
    }

    fn handle_request(&mut self, FilterRequest { segments, open, done }: FilterRequest) -> io::Result<()> {
        for (segment, epoch) in segments {
            if open {
                self.opened.0.insert(segment, epoch)
            } else {
                self.opened.0.remove(&segment)
            };
        }
        let result = self.sync_owned(&self.cluster.state());
        // A requester that has stopped waiting has also abandoned the move.
        let _ = done.send(());
        result
    }

    /// Steers traffic that has no SA to the node that initiates its connection.
    fn sync_traps(&mut self) -> io::Result<()> {
        let gateway = self.gateway.load();
        let traps = [Trap::from_config(&gateway), self.narrowed.traps(&gateway)].concat();
        let remote_of = |segment: Segment| {
            let own = traps.iter().filter(move |trap| trap.segment == segment);
            (segment, own.flat_map(|trap| trap.remote.clone()).collect())
        };
        self.filter.set_traps(Segment::all().map(remote_of))
    }

    fn sync_owned(&mut self, state: &State) -> io::Result<()> {
        self.opened.settle(|segment| state.segment(segment).epoch);
        let is_owned = |segment: &Segment| {
            let grant = state.segment(*segment);
            grant.state.is_served() && grant.owner.is_some_and(|owner| owner.node == self.cluster.node())
        };
        let opened = |segment: &Segment| self.opened.0.contains_key(segment);
        let has_routes = self.has_routes();
        let admitted: BTreeSet<Segment> =
            Segment::all().filter(|segment| has_routes && (is_owned(segment) || opened(segment))).collect();
        self.directory.set_admitted(|segment| admitted.contains(&segment), SystemClock.now());
        self.filter.set_owned(admitted)
    }

    fn sync_networks(&mut self, state: &State, spis: impl Iterator<Item = Spi>) -> io::Result<()> {
        let spis: BTreeSet<Spi> = spis.collect();
        let sas: BTreeMap<_, _> =
            spis.into_iter().map(|spi| (spi, self.routes.destinations(state, spi))).collect();
        for (spi, remote) in &sas {
            if remote.is_empty() {
                self.known.remove(spi)
            } else {
                self.known.insert(*spi)
            };
        }
        if sas.is_empty() { Ok(()) } else { self.filter.set_remote_selectors(sas.into_iter()) }
    }
}

/// Segments being moved to this node, with the epoch that the move ends.
#[derive(Debug, Default)]
struct IncomingSegments(BTreeMap<Segment, Epoch>);

impl IncomingSegments {
    /// Removes segments that have a later epoch, which settles ownership however the move ended. A change of standby
    /// does not.
    fn settle(&mut self, epoch_now: impl Fn(Segment) -> Epoch) {
        self.0.retain(|segment, epoch| epoch_now(*segment) <= *epoch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Closing on a change of standby would drop packets until the new epoch is applied here.
    #[test]
    fn incoming_segment_stays_open_until_epoch_changes() {
        let (is_owned, other) = (Segment(7), Segment(8));
        let mut opened = IncomingSegments(BTreeMap::from([(is_owned, Epoch(3)), (other, Epoch(5))]));
        opened.settle(|segment| if segment == is_owned { Epoch(3) } else { Epoch(6) });
        assert_eq!(opened.0.into_keys().collect::<Vec<_>>(), [is_owned]);
    }
}
