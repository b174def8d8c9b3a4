//! Answers the control API and the HTTP server from this node's own state; hands changes to the log and orders to
//! the actors of segments.

pub mod config;
pub mod forward;
pub mod initiate;
pub mod leave;
pub mod membership;
pub(crate) mod session_timeout;
pub mod status;
pub mod upgrade;

use std::sync::Arc;
use std::time::{Duration, Instant};

use crypto::Secret;
use crypto::prf::Prf;
use ipsec::ike::Order;
use ipsec::record::{ChildPhase, IkeRecord, Phase};
use ipsec::types::{ChildSpi, Segment};
use raft::state::{
    Cause, Command, Configuration, Configure, Draining, Effect, Member, NodeId, State, Touched,
};
use raft::{Applied, Cluster, ProposeError};
use tokio::sync::oneshot;

use self::status::Overview;
use crate::api;
use crate::api::SaRef;
use crate::cluster::drain;
use crate::cluster::propose::{propose, proposed};
use crate::cluster::stats::Wanted;
use crate::config::GatewaySource;
use crate::config::active::source_of;
use crate::control::radius_restrictions::Support;
use crate::control::{Answer, Backend, Call, ConfigSource, Ready};
use crate::daemon::Daemon;
use crate::error::Fault;
use crate::observe::{Event, Events, rfc3339};
use crate::segment::{Message, migration};

/// How often `wait` looks again.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

impl Backend for Daemon {
    async fn status(&self) -> Answer<api::Status> {
        let node = self.config.name.clone();
        let service_addresses = self.service_addresses();
        if self.cluster().is_none() {
            return Ok(api::Status {
                node,
                cluster: None,
                leader: None,
                quorum: api::Quorum::default(),
                nodes: Vec::new(),
                service_addresses,
                config_revision: 0,
                last_handover: None,
                health: self.observe.health(),
            });
        }
        let overview = self.overview(Wanted { digest: true, ..Wanted::default() }).await?;
        let state = &overview.state;
        Ok(api::Status {
            node,
            cluster: Some(self.member()?.identity().cluster_name.clone()),
            leader: overview.leader(),
            quorum: overview.quorum(),
            nodes: overview.nodes(),
            service_addresses,
            config_revision: state.configuration().map_or(0, |configuration| configuration.revision),
            last_handover: last_handover(self.observe.events()),
            health: self.observe.health(),
        })
    }

    async fn members(&self) -> Answer<api::Members> {
        let overview = self.overview(Wanted { digest: true, ..Wanted::default() }).await?;
        let cluster_version = overview.state.cluster().map_or(0, |cluster| cluster.version);
        Ok(api::Members { members: overview.members(), cluster_version })
    }

    async fn segments(&self) -> Answer<api::Segments> {
        Ok(api::Segments { segments: self.overview(Wanted::default()).await?.segments() })
    }

    async fn sas(&self, peer: Option<String>) -> Answer<api::Sas> {
        let overview = self.overview(Wanted { children: true, ..Wanted::default() }).await?;
        let wanted = |record: &IkeRecord| {
            peer.as_ref().is_none_or(|peer| record.peer_id.to_string().contains(peer.as_str()))
        };
        Ok(api::Sas { sas: overview.sas(self.calendar.utc(), wanted) })
    }

    fn events(&self) -> &Events {
        self.observe.events()
    }

    async fn init(&self, name: String) -> Answer<api::Initialized> {
        let (cluster, created) = self.found(&name).await?;
        let node = cluster.node();
        Ok(api::Initialized { cluster: name, node: self.config.name.clone(), id: node.0, created })
    }

    async fn create_token(&self, ttl: Duration, uses: u32, role: api::Vote) -> Answer<api::TokenCreated> {
        Daemon::create_token(self, ttl, uses, role).await
    }

    async fn join(&self, address: String, token: String) -> Answer<api::Joined> {
        self.join_cluster(address, token).await
    }

    async fn join_progress(&self) -> Answer<api::JoinProgress> {
        Ok(Daemon::join_progress(self))
    }

    async fn remove_member(&self, node: String, accept_risk: Vec<String>) -> Answer<api::Removed> {
        Daemon::remove_member(self, node, accept_risk).await
    }

    async fn leave(&self, within: Duration, accept_risk: Vec<String>) -> Answer<api::Left> {
        self.leave_cluster(within, &accept_risk).await
    }

    fn begin_anew(&self) {
        self.vacate();
    }

    async fn catch_up(&self) -> Answer<()> {
        self.member()?.barrier().await.map_err(|error| match error {
            ProposeError::Unknown => {
                Fault::no_quorum("no majority has answered; nothing was changed").attempt("pontoon status")
            }
            other => proposed(other),
        })
    }

    async fn config_source(&self, revision: Option<u64>) -> Answer<ConfigSource> {
        let state = self.member()?.state();
        let configuration = match revision {
            None => state.configuration(),
            Some(revision) => state.revision(revision),
        };
        let configuration = configuration.ok_or_else(|| match revision {
            None => Fault::not_found("no gateway configuration has been applied yet")
                .attempt("pontoon config apply gateway.toml"),
            Some(revision) => {
                Fault::not_found(format!("there is no revision {revision}")).attempt("pontoon config history")
            }
        })?;
        Ok(ConfigSource { about: about(&state, configuration), source: source_of(configuration) })
    }

    async fn config_preview(&self, source: GatewaySource) -> Answer<api::ConfigPreview> {
        self.preview(source).await
    }

    async fn config_apply(
        &self,
        source: GatewaySource,
        comment: Option<String>,
        if_revision: Option<u64>,
    ) -> Answer<api::ConfigRevision> {
        let cluster = self.member()?;
        let current = cluster.state().configuration().map_or(0, |configuration| configuration.revision);
        if let Some(wanted) = if_revision.filter(|wanted| *wanted != current) {
            return Err(Fault::failed(format!("revision {current} is in force, not {wanted}"))
                .attempt("pontoon config diff   (shows what changed meanwhile)"));
        }
        let configure = Configure {
            expected_revision: current,
            toml: source.toml,
            files: source.files,
            comment: comment.unwrap_or_default(),
            at: self.calendar.utc(),
            by: self.config.name.clone(),
        };
        let committed = propose(&cluster, Command::Configure(configure)).await?;
        let state = cluster.state();
        let revision = match committed.effect {
            Effect::Configured(revision) => revision,
            _ => current,
        };
        let configuration = state
            .revision(revision)
            .ok_or_else(|| Fault::failed("another configuration was applied at the same time"))?;
        let about = about(&state, configuration);
        self.observe.emit(Event::ConfigApplied {
            revision,
            node: self.config.name.clone(),
            comment: about.comment.clone(),
            rollback_of: about.rollback_of,
        });
        self.confirm(&cluster, revision, committed.index).await?;
        Ok(about)
    }

    async fn config_history(&self) -> Answer<Vec<api::ConfigRevision>> {
        let state = self.member()?.state();
        Ok(state.history().rev().map(|configuration| about(&state, configuration)).collect())
    }

    async fn config_rollback(&self, revision: u64) -> Answer<api::ConfigRevision> {
        let older = self.config_source(Some(revision)).await?;
        self.config_apply(older.source, None, None).await
    }

    fn fingerprint_key(&self) -> Secret {
        match self.cluster().and_then(|cluster| cluster.state().cluster().map(fingerprint_key)) {
            Some(key) => key,
            None => self.fingerprint_key.clone(),
        }
    }

    fn timing(&self) -> api::Timing {
        self.config.timing.shown()
    }

    async fn terminate(&self, sa: SaRef) -> Answer<api::Acted> {
        let cluster = self.member()?;
        loop {
            let record = match self.order(sa, end).await? {
                Done::Here(record) => record,
                Done::Elsewhere(owner) => return self.relay(owner, Call::Terminate { sa }).await,
            };
            // An owner that fails or gives the segment away takes the order with it: then it is given again.
            let epoch = cluster.state().segment(record.segment()).epoch;
            let mut state = cluster.state();
            while !is_ending(&state, sa) && state.segment(record.segment()).epoch == epoch {
                tokio::time::sleep(LOOK_AGAIN).await;
                state = cluster.state();
            }
            if is_ending(&state, sa) {
                return Ok(acted(sa, &record, &state, state.applied()));
            }
        }
    }

    async fn rekey(&self, sa: SaRef) -> Answer<api::Acted> {
        match self.act(sa, renew).await? {
            Done::Here(acted) => Ok(acted),
            Done::Elsewhere(owner) => self.relay(owner, Call::Rekey { sa }).await,
        }
    }

    async fn initiate(&self, connection: String) -> Answer<api::Initiated> {
        self.begin_connection(connection).await
    }

    async fn drain(&self, node: Option<String>, within: Duration) -> Answer<api::Drained> {
        let cluster = self.member()?;
        let node = self.find_node(&cluster, node.as_deref())?;
        let wanted = Draining::UntilUndrain;
        let done = drain::drain(&cluster, &self.asks, node.id, wanted, within).await?;
        let overview = self.overview(Wanted::default()).await?;
        let share = |status: api::NodeStatus| api::Share { node: status.name, segments: status.segments };
        let quorum = overview.quorum();
        let votes = overview.raft.voters.contains(&node.id) && overview.replicates(node.id);
        let without = api::Quorum::of(quorum.voters, quorum.up - quorum.lagging - u32::from(votes));
        Ok(api::Drained {
            node: node.name,
            segments: done.segments as u32,
            took_ms: done.took.as_millis() as u64,
            owners: overview.nodes().into_iter().map(share).filter(|share| share.segments > 0).collect(),
            safe_to_stop: without.has_quorum,
            spare_without: without.spare,
        })
    }

    async fn undrain(&self, node: Option<String>) -> Answer<api::Undrained> {
        let cluster = self.member()?;
        let node = self.find_node(&cluster, node.as_deref())?;
        let drained = node.draining != Draining::No;
        propose(&cluster, Command::SetDraining { node: node.id, draining: Draining::No }).await?;
        Ok(api::Undrained { node: node.name, drained })
    }

    async fn upgrade(&self) -> Answer<api::Upgraded> {
        self.upgrade_cluster().await
    }

    async fn move_segment(&self, segment: u8, to: String) -> Answer<api::MovedSegment> {
        let cluster = self.member()?;
        let to = self.find_node(&cluster, Some(&to))?;
        let (begun, segment, state) = (Instant::now(), Segment(segment), cluster.state());
        let grant = state.segment(segment);
        let owner = grant.owner.filter(|_| grant.state.is_served()).ok_or_else(|| {
            Fault::no_quorum(format!("nobody serves segment {segment} at the moment"))
                .attempt("pontoon segments")
        })?;
        if !cluster.status().voters.contains(&to.id) {
            return Err(Fault::failed(format!("{} has no vote: only voters own segments", to.name))
                .attempt("pontoon members"));
        }
        if to.draining != Draining::No {
            return Err(Fault::failed(format!("{} is drained", to.name))
                .attempt(format!("pontoon undrain {}", to.name)));
        }
        if owner.node != to.id {
            let moved =
                migration::shift(&self.asks, owner.node, to.id, &[(segment, grant.epoch)], Cause::Moved)
                    .await;
            moved.map_err(|why| Fault::failed(format!("segment {segment} stays where it is")).why(why))?;
            // Another move may have been quicker.
            cluster.barrier().await.map_err(proposed)?;
            let owner = cluster.state().segment(segment).owner.map(|owner| owner.node);
            if owner != Some(to.id) {
                return Err(Fault::failed(format!("segment {segment} was given to another node meanwhile"))
                    .attempt("pontoon segments"));
            }
        }
        Ok(api::MovedSegment {
            segment: segment.0,
            from: name_of(&state, owner.node),
            to: to.name,
            took_ms: begun.elapsed().as_millis() as u64,
        })
    }

    async fn restriction_support(&self) -> Answer<Support> {
        Ok(self.overview(Wanted::default()).await?.restriction_support())
    }

    async fn wait(&self, condition: api::Condition) -> Answer<()> {
        loop {
            let holds = match condition {
                api::Condition::Ready => self.ready().await == Ready::Yes,
                api::Condition::Quorum => match self.overview(Wanted::default()).await {
                    Ok(overview) => overview.leader().is_some(),
                    Err(_) => false,
                },
                api::Condition::Drained => match self.cluster() {
                    Some(cluster) => {
                        drain::until_drained(&cluster, &self.asks, cluster.node()).await;
                        true
                    }
                    None => false,
                },
            };
            if holds {
                return Ok(());
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    async fn ready(&self) -> Ready {
        let Some(cluster) = self.cluster() else { return Ready::No("not a member of a cluster".into()) };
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
        if self.routes.served() < owned {
            return Ready::No(format!("{} of {owned} segments are served", self.routes.served()));
        }
        // A node that owns nothing is ready too: it has just joined, or it is drained.
        if Segment::all().any(|segment| state.segment(segment).owner.is_none()) {
            return Ready::No("some segments have no owner yet".into());
        }
        if !self.gateway.has(&state) || self.gateway.is_unusable() {
            return Ready::No("the configuration is not in force yet".into());
        }
        if !self.steering_up() {
            return Ready::No("the service addresses are not up yet".into());
        }
        if let Some(reason) = self.observe.unready() {
            return Ready::No(reason);
        }
        // Last, since it asks the others: a leader that nobody answers still takes itself for one.
        match self.overview(Wanted::default()).await {
            Ok(overview) if overview.leader().is_some() => Ready::Yes,
            _ => Ready::No("no majority answers".into()),
        }
    }
}

impl Daemon {
    pub fn member(&self) -> Answer<Cluster> {
        self.cluster().ok_or_else(|| {
            Fault::failed("this node is not a member of a cluster")
                .attempt("pontoon init   (makes a cluster whose first member is this node)")
                .attempt("pontoon join ADDR --token T   (adds it to a cluster)")
        })
    }

    /// What is replicated, and what the nodes that are up say of themselves.
    pub async fn overview(&self, wanted: Wanted) -> Answer<Overview> {
        Ok(Overview::gather(&self.member()?, &self.asks, &self.gateway, &self.replication, &wanted).await)
    }

    /// By name or id; this node where nothing is said.
    pub fn find_node(&self, cluster: &Cluster, node: Option<&str>) -> Answer<Member> {
        let state = cluster.state();
        let member = match node {
            None => state.members().get(cluster.node()),
            Some(text) => {
                state.members().by_name(text).or_else(|| state.members().get(NodeId(text.parse().ok()?)))
            }
        };
        let unknown = || {
            Fault::not_found(format!("there is no node {}", node.unwrap_or_default()))
                .attempt("pontoon members   (lists them)")
        };
        member.cloned().ok_or_else(unknown)
    }

    /// Whether the actor of the SA's segment runs here.
    pub fn serves(&self, sa: SaRef) -> bool {
        let Some(cluster) = self.cluster() else { return false };
        find(&cluster.state(), sa).is_some_and(|(record, _)| self.routes.to(record.segment()).is_some())
    }

    /// Hands an order to the owner of the SA, if that is this node, and waits until something is committed for it.
    pub(crate) async fn act(
        &self,
        sa: SaRef,
        order: impl Fn(&IkeRecord, Option<ChildSpi>) -> Order,
    ) -> Answer<Done> {
        let cluster = self.member()?;
        let mut applied = cluster.applied();
        let record = match self.order(sa, order).await? {
            Done::Here(record) => record,
            Done::Elsewhere(owner) => return Ok(Done::Elsewhere(owner)),
        };
        let index = loop {
            match applied.recv().await {
                Ok(Applied::Command { index, touched }) if touched.contains(&Touched::Ike(record.spi)) => {
                    break index;
                }
                Ok(_) => {}
                Err(_) => break cluster.state().applied(),
            }
        };
        Ok(Done::Here(acted(sa, &record, &cluster.state(), index)))
    }

    /// Hands an order to the owner of the SA, if that is this node.
    async fn order(
        &self,
        sa: SaRef,
        order: impl Fn(&IkeRecord, Option<ChildSpi>) -> Order,
    ) -> Answer<Done<Arc<IkeRecord>>> {
        let cluster = self.member()?;
        let mut refused = None;
        loop {
            let state = cluster.state();
            // A child goes over to another IKE SA when its own is rekeyed, maybe just now: who was refused looks again.
            let found = find(&state, sa).filter(|(record, _)| refused != Some(record.spi));
            let (record, child) = found.ok_or_else(|| {
                Fault::not_found(format!("no SA {sa}")).attempt("pontoon sas   (lists them)")
            })?;
            let Some(mailbox) = self.routes.to(record.segment()) else {
                let owner = state.segment(record.segment()).owner.map(|owner| owner.node);
                let elsewhere = owner.filter(|owner| *owner != cluster.node()).map(Done::Elsewhere);
                return elsewhere.ok_or_else(|| {
                    let segment = record.segment();
                    Fault::no_quorum(format!("nobody serves segment {segment} at the moment"))
                        .attempt("pontoon segments")
                });
            };
            let (answer, taken) = oneshot::channel();
            mailbox.send(Message::Order(order(&record, child), Some(answer))).await;
            match taken.await {
                Ok(true) => return Ok(Done::Here(record)),
                Ok(false) => refused = Some(record.spi),
                // Its actor has ended before it came to it.
                Err(_) => tokio::time::sleep(LOOK_AGAIN).await,
            }
        }
    }
}

/// Who carries out a command on an SA: this node, with what has come of it so far, or another one.
pub(crate) enum Done<T = api::Acted> {
    Here(T),
    Elsewhere(NodeId),
}

fn acted(sa: SaRef, record: &IkeRecord, state: &State, index: u64) -> api::Acted {
    api::Acted {
        spi: sa,
        connection: record.connection.clone(),
        peer_id: record.peer_id.to_string(),
        owner: state.segment(record.segment()).owner.and_then(|owner| name_of(state, owner.node)),
        index,
    }
}

fn end(record: &IkeRecord, child: Option<ChildSpi>) -> Order {
    match child {
        None => Order::Terminate(record.spi),
        Some(child) => Order::TerminateChild(record.spi, child),
    }
}

/// True from the commit on that begins its end.
fn is_ending(state: &State, sa: SaRef) -> bool {
    let Some((record, child)) = find(state, sa) else { return true };
    match (record.phase, child.and_then(|child| record.child(child))) {
        (Phase::Closing { .. }, _) => true,
        (_, Some(child)) => matches!(child.phase, ChildPhase::Closing { .. }),
        (Phase::Replaced { successor }, None) => is_ending(state, SaRef::Ike(successor)),
        _ => false,
    }
}

fn renew(record: &IkeRecord, child: Option<ChildSpi>) -> Order {
    match child {
        None => Order::RekeyIke(record.spi),
        Some(child) => Order::RekeyChild(record.spi, child),
    }
}

/// The same on every node and after every start: only who has the cluster's own secret can compute a fingerprint.
fn fingerprint_key(cluster: &raft::state::Cluster) -> Secret {
    let key = cluster.authority.key.as_bytes();
    Prf::HmacSha256.prf(key, &[b"pontoon: the key of fingerprints", &cluster.id.0])
}

/// The newest handover among the events that are still kept.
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

fn find(state: &State, sa: SaRef) -> Option<(Arc<IkeRecord>, Option<ChildSpi>)> {
    match sa {
        SaRef::Ike(spi) => {
            // The peer chooses its own, and could choose that of another IKE SA here: ours comes first.
            let theirs = || state.records().find(|record| record.peer_spi == spi);
            state.record(spi).or_else(theirs).map(|record| (record.clone(), None))
        }
        SaRef::Child(spi) => {
            state.find_child(spi).map(|(record, child)| (record.clone(), Some(child.spi_in)))
        }
    }
}

fn about(state: &State, configuration: &Configuration) -> api::ConfigRevision {
    let same = |older: &&Arc<Configuration>| {
        older.revision < configuration.revision
            && older.toml == configuration.toml
            && older.files == configuration.files
    };
    api::ConfigRevision {
        revision: configuration.revision,
        applied_at: rfc3339(std::time::UNIX_EPOCH + Duration::from_millis(configuration.at.0)),
        node: configuration.by.clone(),
        comment: (!configuration.comment.is_empty()).then(|| configuration.comment.clone()),
        rollback_of: state.history().find(same).map(|older| older.revision),
    }
}

pub fn name_of(state: &State, id: NodeId) -> Option<String> {
    state.members().get(id).map(|member| member.name.clone())
}
