//! Implements the control API and HTTP endpoints. Answers queries from this node's state, proposes changes to the log,
//! and sends commands to segment actors.

mod applied;
mod backup;
mod capture;
pub mod config;
mod console;
mod diagnose;
mod events;
mod fan_out;
pub mod forward;
pub mod initiate;
pub mod leave;
mod log;
pub mod membership;
mod pki;
mod profile;
pub mod recover;
mod sa;
mod sas;
pub(crate) mod session_timeout;
mod sessions;
pub mod status;
mod terminate;
pub mod upgrade;
mod usage;
mod users;

use std::sync::Arc;
use std::time::{Duration, Instant};

use crypto::Secret;
use crypto::prf::Prf;
use ipsec::policy::Gateway;
use ipsec::types::Segment;
use node_api as api;
use node_api::SaRef;
use node_api::error::UserError;
use node_config::GatewaySource;
use node_config::active::source_of;
use node_control::radius_restrictions::Support;
use node_control::wire::{BackupContent, ProfileCall, ProfileReply, SasPage};
use node_control::{Backend, ConfigSource, ControlResult, Ready};
use node_observe::{Event, Events, rfc3339};
use raft::state::{Cause, Command, Draining, Member, NodeId, State};
use raft::{Cluster, ProposeError};

use self::config::revision_info;
use self::status::Overview;
use crate::cluster::drain;
use crate::cluster::propose::{proposal_error, propose_idempotent};
use crate::cluster::stats::StatsRequest;
use crate::daemon::Daemon;
use crate::failover::load::ClusterLoad;
use crate::segment::migration;

/// Interval at which waiting commands poll the state.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Backend for Daemon {
    async fn status(&self) -> ControlResult<api::Status> {
        let wanted = StatsRequest { digest: true, ..StatsRequest::default() };
        // This fails only if the node is not a member.
        Ok(self.status_from(self.overview(wanted).await.ok().as_ref()))
    }

    async fn members(&self) -> ControlResult<api::Members> {
        let overview = self.overview(StatsRequest { digest: true, ..StatsRequest::default() }).await?;
        let cluster_version = overview.state.cluster().map_or(0, |cluster| cluster.version);
        Ok(api::Members { members: overview.members(), cluster_version })
    }

    async fn segments(&self) -> ControlResult<api::Segments> {
        let cluster = self.member()?;
        let load = ClusterLoad::gather(&cluster, &self.rpc);
        let (overview, load) = tokio::join!(self.overview(StatsRequest::default()), load);
        Ok(api::Segments { segments: overview?.segments(&load) })
    }

    async fn usage(&self) -> ControlResult<api::usage::Usage> {
        self.gather_usage().await
    }

    async fn sas(&self, peer: Option<&str>, first_segment: u8) -> ControlResult<SasPage> {
        self.list_sas(peer, first_segment).await
    }

    async fn sessions(
        &self,
        query: api::sessions::SessionQuery,
    ) -> ControlResult<api::sessions::SessionsPage> {
        self.find_sessions(query).await
    }

    fn events(&self) -> &Events {
        self.observe.events()
    }

    async fn cluster_events(&self, cursor: api::events::EventCursor) -> api::events::ClusterEvents {
        self.gather_events(cursor).await
    }

    async fn log_level(
        &self,
        change: api::log::LevelChange,
        all: bool,
    ) -> ControlResult<api::log::LogLevels> {
        self.change_log_level(change, all).await
    }

    async fn capture(&self, poll: api::capture::CapturePoll) -> ControlResult<api::capture::Captured> {
        self.poll_capture(poll).await
    }

    fn emit(&self, event: Event) {
        self.observe.emit(event);
    }

    async fn init(&self, name: String) -> ControlResult<api::Initialized> {
        let (cluster, created) = self.init_cluster(&name).await?;
        let node = cluster.node();
        Ok(api::Initialized { cluster: name, node: self.config.name.clone(), id: node.0, created })
    }

    async fn create_token(
        &self,
        ttl: Duration,
        uses: u32,
        role: api::Vote,
    ) -> ControlResult<api::TokenCreated> {
        Daemon::create_token(self, ttl, uses, role).await
    }

    async fn join(&self, address: String, token: String) -> ControlResult<api::Joined> {
        self.join_cluster(address, token).await
    }

    async fn join_progress(&self) -> ControlResult<api::JoinProgress> {
        Ok(Daemon::join_progress(self))
    }

    async fn remove_member(&self, node: String, accept_risk: Vec<String>) -> ControlResult<api::Removed> {
        Daemon::remove_member(self, node, accept_risk).await
    }

    async fn promote_member(&self, node: String) -> ControlResult<api::Promoted> {
        Daemon::promote_member(self, node).await
    }

    async fn leave(&self, timeout: Duration, accept_risk: Vec<String>) -> ControlResult<api::Left> {
        self.leave_cluster(timeout, &accept_risk).await
    }

    fn restart_after_leave(&self) {
        self.reset_after_leave();
    }

    async fn recover(&self, accept_risk: Vec<String>) -> ControlResult<api::Recovered> {
        self.recover_cluster(&accept_risk).await
    }

    fn restart_after_recover(&self) {
        self.cluster().inspect(Cluster::request_restart);
    }

    async fn backup(&self, accept_risk: Vec<String>) -> ControlResult<BackupContent> {
        self.back_up(&accept_risk).await
    }

    async fn restore(&self, content: Secret) -> ControlResult<api::Initialized> {
        self.restore_backup(content).await
    }

    async fn catch_up(&self) -> ControlResult<()> {
        self.member()?.barrier().await.map_err(|error| match error {
            ProposeError::Unknown => UserError::no_quorum("no response from a majority; nothing was changed")
                .hint("pontoon status"),
            other => proposal_error(other),
        })
    }

    async fn config_source(&self, revision: Option<u64>) -> ControlResult<ConfigSource> {
        let state = self.member()?.state();
        let configuration = match revision {
            None => state.configuration(),
            Some(revision) => state.revision(revision),
        };
        let configuration = configuration.ok_or_else(|| match revision {
            None => UserError::not_found("no gateway configuration has been applied yet")
                .hint("pontoon config apply gateway.toml"),
            Some(revision) => UserError::not_found(format!("there is no revision {revision}"))
                .hint("pontoon config history"),
        })?;
        Ok(ConfigSource { about: revision_info(&state, configuration), source: source_of(configuration) })
    }

    fn cluster_version(&self) -> ControlResult<u32> {
        Ok(self.member()?.state().cluster().map_or(1, |cluster| cluster.version))
    }

    async fn config_preview(&self, gateway: Arc<Gateway>) -> ControlResult<api::ConfigPreview> {
        self.preview(gateway).await
    }

    async fn config_apply(
        &self,
        source: GatewaySource,
        compiled: Option<Gateway>,
        comment: Option<String>,
        if_revision: Option<u64>,
    ) -> ControlResult<api::ConfigRevision> {
        let _offer = compiled.map(|gateway| self.gateway.offer(source.clone(), gateway));
        self.configure(source, comment, if_revision).await
    }

    async fn config_history(&self) -> ControlResult<Vec<api::ConfigRevision>> {
        let state = self.member()?.state();
        Ok(state.history().rev().map(|configuration| revision_info(&state, configuration)).collect())
    }

    async fn config_rollback(&self, revision: u64) -> ControlResult<api::ConfigRevision> {
        let older = self.config_source(Some(revision)).await?;
        self.config_apply(older.source, None, None, None).await
    }

    async fn profile(&self, call: ProfileCall) -> ControlResult<ProfileReply> {
        self.write_profile(call).await
    }

    async fn pki(&self, call: node_control::wire::PkiCall) -> ControlResult<node_control::wire::PkiReply> {
        self.pki_call(call).await
    }

    fn fingerprint_key(&self) -> Secret {
        match self.cluster().and_then(|cluster| cluster.state().cluster().map(fingerprint_key)) {
            Some(key) => key,
            None => self.fingerprint_key.clone(),
        }
    }

    fn timing(&self) -> api::Timing {
        self.config.timing.to_api()
    }

    async fn terminate(&self, sa: SaRef) -> ControlResult<api::SaActionResult> {
        self.terminate_sa(sa).await
    }

    async fn terminate_all(&self, selection: api::SaSelection) -> ControlResult<api::Terminated> {
        self.terminate_selected(selection).await
    }

    async fn user(&self, call: node_control::users::UserCall) -> ControlResult<serde_json::Value> {
        self.user_call(call).await
    }

    async fn rekey(&self, sa: SaRef) -> ControlResult<api::SaActionResult> {
        self.rekey_sa(sa).await
    }

    async fn initiate(&self, connection: String) -> ControlResult<api::Initiated> {
        self.initiate_connection(connection).await
    }

    async fn attempts(&self, peer: Option<String>) -> ControlResult<api::diagnose::Attempts> {
        self.gather_attempts(peer).await
    }

    async fn drain(&self, node: Option<String>, timeout: Duration) -> ControlResult<api::Drained> {
        let cluster = self.member()?;
        let node = self.find_node(&cluster, node.as_deref())?;
        let wanted = Draining::UntilUndrain;
        let done = drain::drain(&cluster, &self.rpc, node.id, wanted, timeout).await?;
        let overview = self.overview(StatsRequest::default()).await?;
        let share = |status: api::NodeStatus| api::Share { node: status.name, segments: status.segments };
        let without = overview.quorum_while_stopped(node.id);
        Ok(api::Drained {
            node: node.name,
            segments: done.segments as u32,
            took_ms: done.took.as_millis() as u64,
            owners: overview.nodes().into_iter().map(share).filter(|share| share.segments > 0).collect(),
            safe_to_stop: without.has_quorum,
            spare_without: without.spare,
        })
    }

    async fn undrain(&self, node: Option<String>) -> ControlResult<api::Undrained> {
        let cluster = self.member()?;
        let node = self.find_node(&cluster, node.as_deref())?;
        let drained = node.draining != Draining::No;
        propose_idempotent(&cluster, Command::SetDraining { node: node.id, draining: Draining::No }).await?;
        Ok(api::Undrained { node: node.name, drained })
    }

    async fn upgrade(&self) -> ControlResult<api::Upgraded> {
        self.upgrade_cluster().await
    }

    async fn move_segment(&self, segment: u8, to: String) -> ControlResult<api::MovedSegment> {
        let cluster = self.member()?;
        let to = self.find_node(&cluster, Some(&to))?;
        let (started, segment, state) = (Instant::now(), Segment(segment), cluster.state());
        let grant = state.segment(segment);
        let owner = grant.owner.filter(|_| grant.state.is_served()).ok_or_else(|| {
            UserError::no_quorum(format!("segment {segment} is not currently served by any node"))
                .hint("pontoon segments")
        })?;
        if to.witness || !cluster.status().voters.contains(&to.id) {
            let why = if to.witness { "a witness: only gateways" } else { "not a voter: only voters" };
            return Err(
                UserError::failed(format!("{} is {why} own segments", to.name)).hint("pontoon members")
            );
        }
        if to.draining != Draining::No {
            return Err(UserError::failed(format!("{} is drained", to.name))
                .hint(format!("pontoon undrain {}", to.name)));
        }
        if owner.node != to.id {
            let moved = migration::request_move(
                &self.rpc,
                owner.node,
                to.id,
                &[(segment, grant.epoch)],
                Cause::Moved,
            )
            .await;
            moved.map_err(|why| UserError::failed(format!("segment {segment} was not moved")).why(why))?;
            // A concurrent move may have won.
            cluster.barrier().await.map_err(proposal_error)?;
            let owner = cluster.state().segment(segment).owner.map(|owner| owner.node);
            if owner != Some(to.id) {
                return Err(UserError::failed(format!(
                    "segment {segment} was concurrently moved to another node"
                ))
                .hint("pontoon segments"));
            }
        }
        Ok(api::MovedSegment {
            segment: segment.0,
            from: name_of(&state, owner.node),
            to: to.name,
            took_ms: started.elapsed().as_millis() as u64,
        })
    }

    async fn restriction_support(&self) -> ControlResult<Support> {
        Ok(self.overview(StatsRequest::default()).await?.restriction_support())
    }

    async fn wait(&self, condition: api::Condition) -> ControlResult<()> {
        loop {
            let holds = match condition {
                api::Condition::Ready => self.ready().await == Ready::Yes,
                api::Condition::Serving => {
                    let is_undrained = self.cluster().is_some_and(|cluster| {
                        cluster
                            .state()
                            .members()
                            .get(cluster.node())
                            .is_some_and(|me| me.draining == Draining::No)
                    });
                    is_undrained && self.ready().await == Ready::Yes
                }
                api::Condition::Quorum => match self.overview(StatsRequest::default()).await {
                    Ok(overview) => overview.leader().is_some(),
                    Err(_) => false,
                },
                api::Condition::Drained => match self.cluster() {
                    Some(cluster) => {
                        drain::until_drained(&cluster, &self.rpc, cluster.node()).await;
                        true
                    }
                    None => false,
                },
            };
            if holds {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn ready(&self) -> Ready {
        let Some(cluster) = self.cluster() else { return Ready::No("not a member of a cluster".into()) };
        if self.is_stopping() {
            return Ready::No("the node is stopping".into());
        }
        let (state, raft) = (cluster.state(), cluster.status());
        if raft.leader.is_none() {
            return Ready::No("no leader is known".into());
        }
        if raft.applied < raft.committed {
            return Ready::No("not caught up with the log yet".into());
        }
        if !cluster.is_started() {
            return Ready::No("the node has not finished starting".into());
        }
        let owned = state.segments().owned_by(cluster.node()).count();
        if self.mailboxes.served() < owned {
            return Ready::No(format!("{} of {owned} segments are served", self.mailboxes.served()));
        }
        // A node that owns no segments, because it has just joined or is drained, is ready too.
        if Segment::all().any(|segment| state.segment(segment).owner.is_none()) {
            return Ready::No("some segments have no owner yet".into());
        }
        if !self.gateway.is_recent(&state) || self.gateway.is_unusable() {
            return Ready::No("the configuration is not active yet".into());
        }
        if !self.steering_up() && !self.config.is_witness() {
            return Ready::No("the service addresses are not up yet".into());
        }
        if let Some(reason) = self.observe.unready() {
            return Ready::No(reason);
        }
        // Checked last, because it queries the other nodes: an isolated leader still considers itself the leader.
        match self.overview(StatsRequest::default()).await {
            Ok(overview) if overview.leader().is_some() => Ready::Yes,
            _ => Ready::No("no response from a majority".into()),
        }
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
    fn status_from(&self, overview: Option<&Overview>) -> api::Status {
        api::Status {
            node: self.config.name.clone(),
            cluster: overview.and(self.cluster()).map(|cluster| cluster.identity().cluster_name.clone()),
            leader: overview.and_then(Overview::leader),
            quorum: overview.map(Overview::quorum).unwrap_or_default(),
            nodes: overview.map(Overview::nodes).unwrap_or_default(),
            service_addresses: self.service_addresses(),
            config_revision: overview.and_then(|it| it.state.configuration()).map_or(0, |it| it.revision),
            last_handover: last_handover(self.observe.events()),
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

/// Returns the most recent handover in the event buffer.
fn last_handover(events: &Events) -> Option<api::Handover> {
    events.past().iter().rev().find_map(|stamped| match &stamped.event {
        Event::Handover { from, to, segments, cause, detect_ms, commit_ms, resume_ms } => {
            Some(api::Handover {
                at: rfc3339(stamped.at),
                from: from.clone(),
                to: to.clone(),
                segments: *segments,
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
