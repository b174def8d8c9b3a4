//! Implements the control API and HTTP endpoints. Answers queries from this node's state, proposes changes to the log,
//! and sends commands to segment actors.
//!
//! A command that involves other nodes also has a `serve_…` method for their side, which `daemon` calls at start-up.

mod access;
mod addresses;
mod api_certificate;
mod api_tokens;
mod applied;
mod audit;
mod backup;
mod capture;
pub mod config;
mod connections;
mod console;
mod diagnose;
mod events;
mod fan_out;
pub mod forward;
pub mod initiate;
pub mod leave;
mod log;
pub mod membership;
mod own_certificates;
mod path_rules;
mod pki;
mod profile;
mod readiness;
pub mod recover;
mod redirect;
pub mod rotate;
mod routes;
mod sa;
mod sas;
mod segments;
pub(crate) mod session_timeout;
mod sessions;
mod similar;
mod terminate;
mod trace;
pub mod upgrade;
mod usage;
mod users;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use crypto::Secret;
use crypto::prf::Prf;
use ipsec::types::Segment;
use node_api as api;
use node_api::error::UserError;
use node_control::{
    AuditArguments, Backend, BoxFuture, Call, Caller, ControlResult, Dispatch as _, Handle, Ready, Response,
    Row, call,
};
use node_observe::{Event, Observe, rfc3339};
use raft::Cluster;
use raft::state::{Member, NodeId, State};
use tokio_rustls::rustls;

use crate::cluster::stats::StatsRequest;
use crate::daemon::Daemon;
use crate::failover::load::ClusterLoad;
use crate::overview::Overview;

/// Interval at which waiting commands poll the state.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Backend for Daemon {
    fn execute(&self, call: Call) -> BoxFuture<'_, ControlResult<Response>> {
        call.dispatch(self)
    }

    fn audited<'a>(
        &'a self,
        caller: &'a Caller,
        row: &'a Row,
        arguments: Option<AuditArguments>,
        work: BoxFuture<'a, ControlResult<Response>>,
    ) -> BoxFuture<'a, ControlResult<Response>> {
        Box::pin(self.run_audited(caller, row, arguments, work))
    }

    fn api_token(&self, hash: &[u8; 32]) -> ControlResult<Option<api::admin::ApiToken>> {
        self.find_api_token(hash)
    }

    fn api_tls(&self, local: IpAddr) -> BoxFuture<'_, ControlResult<Arc<rustls::ServerConfig>>> {
        Box::pin(self.api_tls_config(local))
    }

    fn restore(&self, content: Secret) -> BoxFuture<'_, ControlResult<api::Initialized>> {
        Box::pin(self.restore_backup(content))
    }

    fn wait(&self, condition: api::Condition) -> BoxFuture<'_, ()> {
        Box::pin(self.wait_until(condition))
    }

    fn ready(&self) -> BoxFuture<'_, Ready> {
        Box::pin(self.readiness())
    }

    fn ready_for_traffic(&self) -> BoxFuture<'_, Ready> {
        Box::pin(self.traffic_readiness())
    }

    fn observe(&self) -> &Observe {
        &self.observe
    }

    fn restart_after_leave(&self) {
        self.reset_after_leave();
    }

    fn restart_after_recover(&self) {
        self.cluster().inspect(Cluster::request_restart);
    }

    fn fingerprint_key(&self) -> Secret {
        match self.cluster().and_then(|cluster| cluster.state().cluster().map(fingerprint_key)) {
            Some(key) => key,
            None => self.fingerprint_key.clone(),
        }
    }
}

impl Handle<call::Status> for Daemon {
    async fn handle(&self, _: call::Status) -> ControlResult<api::Status> {
        let wanted = StatsRequest { digest: true, ..StatsRequest::default() };
        // This fails only if the node is not a member.
        let (overview, addresses) = tokio::join!(self.overview(wanted), self.gateway_addresses());
        Ok(self.status_from(overview.ok().as_ref(), addresses))
    }
}

impl Handle<call::Members> for Daemon {
    async fn handle(&self, _: call::Members) -> ControlResult<api::Members> {
        let overview = self.overview(StatsRequest { digest: true, ..StatsRequest::default() }).await?;
        let cluster_version = overview.state.cluster().map_or(0, |cluster| cluster.version);
        Ok(api::Members { members: overview.members(), cluster_version })
    }
}

impl Handle<call::Segments> for Daemon {
    async fn handle(&self, _: call::Segments) -> ControlResult<api::Segments> {
        let cluster = self.member()?;
        let load = ClusterLoad::gather(&cluster, &self.rpc);
        let (overview, load) = tokio::join!(self.overview(StatsRequest::default()), load);
        Ok(api::Segments { segments: overview?.segments(&load) })
    }
}

impl Daemon {
    pub fn member(&self) -> ControlResult<Cluster> {
        self.cluster().ok_or_else(|| {
            UserError::failed("this node is not a member of a cluster")
                .hint("pontoon init   (creates a cluster with this node as its first member)")
                .hint("pontoon join ADDR --token T   (adds it to a cluster)")
        })
    }

    /// Gathers the replicated state and the statistics of all reachable nodes.
    pub async fn overview(&self, wanted: StatsRequest) -> ControlResult<Overview> {
        Ok(Overview::gather(&self.member()?, &self.rpc, &self.replication, &wanted).await)
    }

    /// Builds the status document. There is no overview before `init` or `join`.
    fn status_from(
        &self,
        overview: Option<&Overview>,
        addresses: addresses::ServiceAddresses,
    ) -> api::Status {
        api::Status {
            node: self.config.name.clone(),
            cluster: overview.and(self.cluster()).map(|cluster| cluster.identity().cluster_name.clone()),
            leader: overview.and_then(Overview::leader),
            quorum: overview.map(Overview::quorum).unwrap_or_default(),
            nodes: overview.map(Overview::nodes).unwrap_or_default(),
            service_addresses: addresses.all,
            outside_addresses: addresses.outside,
            config_revision: overview.and_then(|it| it.state.configuration()).map_or(0, |it| it.revision),
            redirects: overview.map(|it| redirect::rules(&it.state)).unwrap_or_default(),
            last_handover: last_handover(&self.observe),
            health: self.observe.health(),
            witness: self.config.is_witness(),
        }
    }

    /// Finds a member by name or ID. Defaults to this node.
    pub fn find_node(&self, cluster: &Cluster, node: Option<&str>) -> ControlResult<Member> {
        let state = cluster.state();
        let member = match node {
            None => state.members().get(cluster.node()),
            Some(text) => {
                state.members().by_name(text).or_else(|| state.members().get(NodeId(text.parse().ok()?)))
            }
        };
        let unknown = || {
            UserError::not_found(format!("there is no node {}", node.unwrap_or_default()))
                .hint("pontoon members   (lists them)")
        };
        member.cloned().ok_or_else(unknown)
    }
}

/// Derives the fingerprint key from the cluster CA's key. It is the same on every node and across restarts, and only
/// holders of that key can compute a fingerprint.
fn fingerprint_key(cluster: &raft::state::Cluster) -> Secret {
    let key = cluster.ca.key.as_bytes();
    Prf::HmacSha256.prf(key, &[b"pontoon: the key of fingerprints", &cluster.id.0])
}

/// Returns the most recent handover to this node, with the segments that other nodes have received in it.
fn last_handover(observe: &Observe) -> Option<api::Handover> {
    node_observe::moves::last_handover(observe.events()).and_then(|stamped| match &stamped.event {
        Event::Handover { from, to, segments, cause, detect_ms, commit_ms, resume_ms } => {
            let shares = from.as_ref().and_then(|from| observe.moves().shares(from, to, *cause));
            let shares = shares.unwrap_or_else(|| vec![api::Share { node: to.clone(), segments: *segments }]);
            Some(api::Handover {
                at: rfc3339(stamped.at),
                from: from.clone(),
                to: to.clone(),
                segments: shares.iter().map(|share| share.segments).sum(),
                shares,
                cause: cause.name().to_owned(),
                detect_ms: *detect_ms,
                commit_ms: *commit_ms,
                resume_ms: *resume_ms,
            })
        }
        _ => None,
    })
}

pub fn name_of(state: &State, id: NodeId) -> Option<String> {
    state.members().get(id).map(|member| member.name.clone())
}

/// Returns the owner of a segment whose actor does not run on this node. Fails if no other node owns it.
fn remote_owner(state: &State, segment: Segment, this_node: NodeId) -> ControlResult<NodeId> {
    let owner = state.segment(segment).owner.map(|owner| owner.node);
    owner.filter(|owner| *owner != this_node).ok_or_else(|| unserved_error(segment))
}

fn unserved_error(segment: Segment) -> UserError {
    UserError::no_quorum(format!("segment {segment} is not currently served by any node"))
        .hint("pontoon segments")
}

/// Formats Unix milliseconds as in RFC 3339, up to the last time that it can express.
fn timestamp(unix_ms: u64) -> String {
    rfc3339(UNIX_EPOCH + Duration::from_millis(unix_ms.min(api::sessions::NO_END)))
}
