//! Proposes the engine's decisions, and handles the results of those proposals and of the actor's other background tasks.
//!
//! Commits for different IKE SAs run concurrently and share an entry; each IKE SA has at most one in flight. A commit with an
//! unknown outcome keeps its IKE SA busy until a barrier resolves it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use ipsec::datagram::Datagram;
use ipsec::ike::{CrlWait, Decision, RadiusQueryError, Ticket};
use ipsec::radius::AccessResponse;
use ipsec::record::{self, Change, Sealed, Step};
use ipsec::types::Spi;
use node_datapath::WorkerCommand;
use node_observe::ike_events;
use raft::ProposeError;
use raft::state::Refusal;
use raft::task::SpawnBoxed;

use super::pending_report::PendingReport;
use super::view::AddressReservation;
use super::{SegmentActor, peer_routes, window_commit};

/// Delay before retrying the barrier that resolves a proposal's outcome.
const BARRIER_RETRY: Duration = Duration::from_millis(50);

/// The result of a background task of the actor.
pub(super) enum Completion {
    Change {
        spi: Spi,
        outcome: CommitOutcome,
        events: PendingReport<Vec<ipsec::ike::Event>>,
        reservation: AddressReservation,
        started_at: Instant,
    },
    /// A change of `window_commit`.
    Window {
        spi: Spi,
        outcome: CommitOutcome,
        events: Vec<ipsec::ike::Event>,
        /// `None` if the change was meant to wait.
        started_at: Option<Instant>,
    },
    Reserve,
    /// The change was not proposed: another local segment had reserved its addresses. That reservation has now ended.
    AddressConflict(Spi),
    /// A held message whose CRLs have arrived or failed.
    Crls(Box<CrlWait>),
    /// The answers to the `SilenceQuery` of this IKE SA.
    Silence(Spi, BTreeMap<Spi, u64>),
    /// A RADIUS result. It is awaited with the proposals, so it is discarded when the segment changes owner.
    Radius {
        ticket: Ticket,
        result: Result<(SocketAddr, AccessResponse), RadiusQueryError>,
    },
}

pub(super) enum CommitOutcome {
    Applied {
        index: u64,
        datagrams: Vec<Datagram>,
    },
    /// The change was not applied.
    Refused(ProposeError),
    /// The outcome was unknown; the record now reflects it. The peer gets the reply when it retransmits.
    Resolved,
}

impl SegmentActor {
    /// Proposes the change. `on_completion` continues when the outcome is known.
    pub(super) fn commit(&mut self, decision: Decision) {
        if window_commit::is_suitable(&decision) {
            return self.commit_window(decision);
        }
        let Decision { change, replies, events, .. } = decision;
        let spi = change.spi;
        let addresses = addresses_of(&change);
        // Another segment of this node may be committing the same inner address. The decision is repeated after that.
        let Some(reservation) = self.context.reservations.reserve(addresses.clone()) else {
            let reservations = self.context.reservations.clone();
            self.commits.spawn_boxed(async move {
                reservations.released(&addresses).await;
                Completion::AddressConflict(spi)
            });
            return;
        };
        let cluster = self.context.cluster.clone();
        self.uncommitted.insert(spi);
        let receipt = cluster.receipt(&change);
        self.meters.on_decision(&self.context, &change, &events, &receipt);
        // The reply for a new Child SA may also have to wait for a route; see `peer_routes`.
        let adds_child = events.iter().any(|event| matches!(event, ipsec::ike::Event::ChildUp { .. }));
        let routing = adds_child.then(|| (self.context.rpc.clone(), self.context.gateway.load().clone()));
        let events = PendingReport::new(&self.context.observe, receipt, events, ike_events::report_all);
        self.commits.spawn_boxed(async move {
            let started_at = Instant::now();
            let outcome = commit(&cluster, change, replies, Duration::ZERO).await;
            if let (CommitOutcome::Applied { index, .. }, Some((rpc, gateway))) = (&outcome, routing) {
                peer_routes::wait(&cluster, &rpc, &gateway, spi, *index).await;
            }
            Completion::Change { spi, outcome, events, reservation, started_at }
        });
    }

    pub(super) async fn on_completion(&mut self, completion: Completion) {
        match completion {
            Completion::Reserve => {
                self.reserving = false;
                self.reserve();
            }
            Completion::AddressConflict(spi) => self.retry_address(spi).await,
            Completion::Crls(wait) => {
                let action = self.engine(|endpoint, ctx| endpoint.crls_settled(*wait, ctx));
                self.execute(action).await;
            }
            Completion::Silence(spi, silence_ms) => self.endpoint.silence_known(spi, silence_ms),
            Completion::Radius { ticket, result } => {
                let action = self.engine(|endpoint, ctx| endpoint.radius_response(ticket, result, ctx));
                self.execute(action).await;
            }
            Completion::Window { spi, outcome, events, started_at } => {
                self.on_window_outcome(spi, outcome, events, started_at).await;
            }
            Completion::Change { spi, outcome, events, reservation, started_at } => {
                drop(reservation);
                let CommitOutcome::Applied { index, datagrams } = outcome else {
                    return self.on_unconfirmed(spi, outcome).await;
                };
                self.uncommitted.remove(spi);
                self.context.observe.metrics().record_ike_reply_wait(started_at.elapsed());
                let mut commands = self.sync_record(&self.context.cluster.state(), spi);
                commands.extend((!datagrams.is_empty()).then_some(WorkerCommand::Send(datagrams)));
                self.send_to_worker(commands).await;
                self.engine(|endpoint, ctx| endpoint.committed(spi, ctx));
                ike_events::report_all(&self.context.observe, events.take(), index);
            }
        }
    }

    /// Handles any outcome other than `Applied`.
    pub(super) async fn on_unconfirmed(&mut self, spi: Spi, outcome: CommitOutcome) {
        if !matches!(outcome, CommitOutcome::Refused(ProposeError::NotLeader(_))) {
            self.uncommitted.remove(spi);
        }
        let CommitOutcome::Refused(error) = outcome else {
            self.on_record_changed(spi).await;
            return self.engine(|endpoint, ctx| endpoint.committed(spi, ctx));
        };
        tracing::debug!(%spi, %error, "IKE SA change was rejected");
        match error {
            ProposeError::Refused(Refusal::Record(record::Refusal::AddressTaken)) => {
                self.retry_address(spi).await
            }
            // The process is about to exit. The IKE SA stays busy, or a due timer would propose again at once.
            ProposeError::Fatal(_) => {}
            ProposeError::NotLeader(_) => self.engine(|endpoint, ctx| endpoint.log_unavailable(spi, ctx)),
            _ => self.engine(|endpoint, ctx| endpoint.refused(spi, ctx)),
        }
    }

    /// Decides again after another client has taken the inner address.
    async fn retry_address(&mut self, spi: Spi) {
        if let Some(action) = self.engine(|endpoint, ctx| endpoint.retry_after_conflict(spi, ctx)) {
            self.execute(action).await;
        }
    }
}

/// Commits a change, which may wait for others for `patience`.
pub(super) async fn commit(
    cluster: &raft::Cluster,
    change: Change,
    replies: Sealed<Vec<Datagram>>,
    patience: Duration,
) -> CommitOutcome {
    match cluster.commit_within(change, replies, patience).await {
        Ok((index, datagrams)) => CommitOutcome::Applied { index, datagrams },
        Err(ProposeError::Unknown) => {
            // Boxed, because the future is large and every commit task would otherwise have room for it.
            Box::pin(resolve_unknown(cluster)).await;
            CommitOutcome::Resolved
        }
        Err(error) => CommitOutcome::Refused(error),
    }
}

/// Waits until the state reflects a proposal whose outcome was unknown.
pub(super) async fn resolve_unknown(cluster: &raft::Cluster) {
    while cluster.barrier().await.is_err() {
        tokio::time::sleep(BARRIER_RETRY).await;
    }
}

fn addresses_of(change: &Change) -> Vec<IpAddr> {
    let of_step = |step: &Step| match step {
        Step::Establish(record) => record.inner_addresses.clone(),
        _ => Vec::new(),
    };
    change.steps.iter().flat_map(of_step).collect()
}
