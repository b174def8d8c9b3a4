//! Evaluates the conditions of `/readyz` and `pontoon wait`.

use std::time::Duration;

use ipsec::types::Segment;
use node_api as api;
use node_control::Ready;
use node_observe::HealthCode;
use raft::state::Draining;
use tokio::time::Instant;

use super::POLL_INTERVAL;
use crate::cluster::stats::StatsRequest;
use crate::cluster::{drain, stranded};
use crate::daemon::Daemon;
use crate::tasks::health;

/// The time for which a check waits for entries to be applied and segments to start. A load balancer allows a second or more.
const SETTLE_TIME: Duration = Duration::from_millis(300);

impl Daemon {
    pub(super) async fn wait_until(&self, condition: api::Condition) {
        loop {
            let holds = match condition {
                api::Condition::Ready => self.readiness().await == Ready::Yes,
                api::Condition::Serving => {
                    let is_undrained = self.cluster().is_some_and(|cluster| {
                        cluster
                            .state()
                            .members()
                            .get(cluster.node())
                            .is_some_and(|me| me.draining == Draining::No)
                    });
                    is_undrained && self.traffic_readiness().await == Ready::Yes
                }
                api::Condition::Quorum => match self.overview(StatsRequest::default()).await {
                    Ok(overview) => overview.leader().is_some(),
                    Err(_) => false,
                },
                api::Condition::Drained => match self.cluster() {
                    Some(cluster) => {
                        drain::until_drained(&cluster, &self.rpc, cluster.node()).await;
                        stranded::until_none(&cluster, cluster.node()).await;
                        // An `undrain` ends that wait too, and leaves the peers at the node's address.
                        !cluster.state().members().has_own_addresses(cluster.node())
                            || drain::check_not_cancelled(&cluster, cluster.node()).is_ok()
                    }
                    None => false,
                },
            };
            if holds {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The condition of `pontoon wait --for ready`.
    pub(super) async fn readiness(&self) -> Ready {
        self.check_readiness(true).await
    }

    /// The condition of `/readyz`. A gateway with a lease carries its tunnels without a leader, and a load balancer that
    /// removed every node during an election would stop them.
    pub(super) async fn traffic_readiness(&self) -> Ready {
        self.check_readiness(self.config.is_witness() || !self.worker.holds_lease()).await
    }

    async fn check_readiness(&self, needs_leader: bool) -> Ready {
        let Some(cluster) = self.cluster() else { return Ready::No("not a member of a cluster".into()) };
        if self.is_stopping() {
            return Ready::No("the node is stopping".into());
        }
        // Under load, some entry is always being applied. So only those count that were committed before the question.
        let committed = cluster.status().committed;
        let segments = || {
            let served = Segment::all().filter(|segment| self.mailboxes.holds(*segment)).count();
            (served, cluster.state().segments().owned_by(cluster.node()).count())
        };
        let deadline = Instant::now() + SETTLE_TIME;
        let (raft, served, owned) = loop {
            let (raft, (served, owned)) = (cluster.status(), segments());
            if raft.applied >= committed && served >= owned || Instant::now() >= deadline {
                break (raft, served, owned);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let state = cluster.state();
        if needs_leader && raft.leader.is_none() {
            return Ready::No("no leader is known".into());
        }
        if raft.applied < committed {
            return Ready::No("not caught up with the log yet".into());
        }
        if !cluster.is_started() {
            return Ready::No("the node has not finished starting".into());
        }
        if self.peer_monitor.is_unproven_learner(&cluster) {
            return Ready::No("the node's links to the voters are not proven".into());
        }
        if served < owned {
            return Ready::No(format!("segments served: {served} of {owned}"));
        }
        // A node that owns no segments, because it has just joined or is drained, is ready too.
        if Segment::all().any(|segment| state.segment(segment).owner.is_none()) {
            return Ready::No("some segments have no owner yet".into());
        }
        if !self.gateway.is_recent(&state) || self.gateway.is_unusable() {
            return Ready::No("the configuration is not active yet".into());
        }
        if !self.steering_up() && !self.config.is_witness() {
            return Ready::No("the service addresses are not up, or the host cannot forward".into());
        }
        if let Some(reason) = self.observe.unready((!needs_leader).then_some(HealthCode::NoLeader)) {
            return Ready::No(reason);
        }
        if !needs_leader {
            return Ready::Yes;
        }
        // Checked last, because it queries the other nodes: an isolated leader still considers itself the leader.
        match self.overview(StatsRequest::default()).await {
            Ok(overview) if overview.leader().is_some() => {
                health::on_ready(&self.observe, &cluster, &raft, &overview);
                Ready::Yes
            }
            _ => Ready::No("no response from a majority".into()),
        }
    }
}
