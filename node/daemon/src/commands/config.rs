//! The cluster side of `config diff`, `apply` and `rollback`: checks a configuration against every live node, counts
//! the tunnels that it affects, and confirms after the commit that every live node enforces it.
//!
//! A node of an older release reports neither its host nor the revision that it enforces. It is checked against the
//! limits of that release, any response from it counts as confirmation, and its revoked tunnels are terminated from
//! here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use crypto::certificate::Revocations;
use futures_util::StreamExt;
use ipsec::admission::{self, Deletion};
use ipsec::policy::{Gateway, Network};
use ipsec::record::Phase;
use ipsec::types::Millis;
use node_api::access::AccessChange;
use node_api::error::{Exit, UserError};
use node_api::output::agreeing;
use node_api::text::abridged;
use node_api::{ConfigHistory, ConfigImpact, ConfigPreview, ConfigRevision, SaRef, Timing};
use node_config::GatewaySource;
use node_config::active::conflicts;
use node_config::active::conflicts::Conflict;
use node_config::active::source_of;
use node_control::config::{ConfigSource, ConfigStore, Enforced, blocking, revision_conflict};
use node_control::radius_restrictions::Support;
use node_control::{ControlResult, Handle, call};
use node_observe::Event;
use node_steering::RoutePlan;
use raft::state::{Configuration, Configure, Effect, NodeId, Refusal, State};
use raft::{Cluster, ProposeError};

use super::applied::FAULTY_OWNER;
use super::own_certificates::{newly_expired, newly_unacceptable};
use super::path_rules::PathReports;
use super::timestamp;
use crate::cluster::method;
use crate::cluster::propose::{proposal_error, propose};
use crate::cluster::stats;
use crate::cluster::stats::{NodeStats, StatsRequest};
use crate::commands::name_of;
use crate::daemon::Daemon;

/// Time allowed for live nodes to enforce a committed revision.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Additional time for each MiB of the new revision, which every node must compile, or of the previous one, whose
/// routes it must remove.
const ENFORCE_TIMEOUT_PER_MIB: Duration = Duration::from_secs(2);

/// Timeout and concurrency limit for terminating revoked tunnels on nodes of an older release.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_TERMINATIONS_MAX: usize = 16;

/// The most peers of one pool that a notice names.
const PEERS_NAMED_MAX: usize = 20;

impl Handle<call::ConfigHistory> for Daemon {
    async fn handle(&self, _: call::ConfigHistory) -> ControlResult<ConfigHistory> {
        let state = self.member()?.state();
        Ok(ConfigHistory { revisions: state.history().rev().map(|it| revision_info(&state, it)).collect() })
    }
}

impl ConfigStore for Daemon {
    async fn catch_up(&self) -> ControlResult<()> {
        self.member()?.barrier().await.map_err(|error| match error {
            ProposeError::Unknown => UserError::no_quorum("no response from a majority; nothing was changed")
                .hint("pontoon status"),
            other => proposal_error(other),
        })
    }

    fn cluster_version(&self) -> ControlResult<u32> {
        Ok(self.member()?.state().cluster().map_or(1, |cluster| cluster.version))
    }

    fn config_source(&self, revision: Option<u64>) -> ControlResult<ConfigSource> {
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

    fn other_revocations(&self, new: &Gateway) -> ControlResult<Revocations> {
        Ok(self.gateway.other_revocations(new, &self.member()?.state()))
    }

    async fn config_preview(&self, new: Arc<Gateway>) -> ControlResult<ConfigPreview> {
        let cluster = self.member()?;
        let wanted = StatsRequest { host: true, ..StatsRequest::default() };
        let nodes = stats::gather(&cluster, &self.rpc, &wanted, stats::RPC_TIMEOUT).await;
        let (state, old, utc) = (cluster.state(), self.gateway.newest(), self.clock.certificate_time());
        let (paths, now_s) = (PathReports::new(&state, &nodes), self.clock.certificate_time_s());
        blocking(move || {
            let (impact, mut notices) = impact(&state, &old, &new, utc);
            notices.extend(paths.notices(&old, &new, now_s));
            notices.extend(newly_unacceptable(&old, &new));
            notices.extend(super::access::changes::incomplete([&old, &new]));
            let conflicts = new_conflicts(&state, &nodes, &old, &new).into_iter().chain(paths.conflict(&new));
            let conflicts = conflicts.chain(newly_expired(&old, &new, now_s)).collect();
            ConfigPreview { impact, conflicts, notices }
        })
        .await
    }

    async fn config_apply(
        &self,
        source: GatewaySource,
        compiled: Option<Gateway>,
        comment: Option<String>,
        if_revision: Option<u64>,
    ) -> ControlResult<Enforced> {
        let _offer = compiled.map(|gateway| self.gateway.offer(source.clone(), gateway));
        let cluster = self.member()?;
        let current = cluster.state().configuration().map_or(0, |configuration| configuration.revision);
        if let Some(wanted) = if_revision.filter(|wanted| *wanted != current) {
            return Err(revision_conflict(current, wanted));
        }
        let replaced = cluster.state().configuration().map_or(0, |configuration| configuration.toml.len());
        let timeout = enforce_timeout(&self.config.timing, source.size().max(replaced));
        let configure = Configure {
            expected_revision: current,
            toml: source.toml,
            files: source.files,
            comment: comment.unwrap_or_default(),
            at: self.clock.utc(),
            by: self.config.name.clone(),
        };
        let version = self.cluster_version()?;
        let mut commands = blocking(move || configure.commands(version)).await?;
        let last = commands.pop().expect("a revision has a command");
        for part in commands {
            // Only the last part changes the configuration.
            propose(&cluster, part).await.map_err(|error| match error.exit {
                Exit::TimedOut => UserError::no_quorum("no response from a majority; nothing was changed")
                    .hint("pontoon status"),
                _ => error,
            })?;
        }
        let committed = cluster.propose(last).await.map_err(|error| match error {
            ProposeError::Refused(Refusal::ConfigurationChanged { current: newer }) => {
                revision_conflict(newer, current)
            }
            other => proposal_error(other),
        })?;
        let state = cluster.state();
        let revision = match committed.effect {
            Effect::Configured(revision) => revision,
            _ => current,
        };
        let configuration = state
            .revision(revision)
            .ok_or_else(|| UserError::failed("another configuration was applied at the same time"))?;
        let about = revision_info(&state, configuration);
        self.observe.emit(Event::ConfigApplied {
            revision,
            node: self.config.name.clone(),
            comment: about.comment.clone(),
            rollback_of: about.rollback_of,
        });
        Ok(Enforced::new(about, self.confirm(&cluster, revision, committed.index, timeout).await))
    }

    async fn config_confirm(&self, revision: u64) -> ControlResult<Enforced> {
        let (cluster, stored) = (self.member()?, self.config_source(Some(revision))?);
        let index = cluster.state().applied();
        let timeout = enforce_timeout(&self.config.timing, stored.source.size());
        let confirmed = self.confirm(&cluster, revision, index, timeout).await;
        // A node that does not respond copies the new CRLs from the others.
        self.fan_out(self.all_gateways(), method::REFRESH_REVOCATIONS, |_| ()).await;
        Ok(Enforced::new(stored.about, confirmed))
    }

    async fn access_changes(&self, new: Arc<Gateway>) -> ControlResult<Vec<AccessChange>> {
        let (state, old, utc) = (self.member()?.state(), self.gateway.newest(), self.clock.utc());
        blocking(move || {
            let new = Gateway { addresses: old.addresses.clone(), ..Arc::unwrap_or_clone(new) };
            super::access::changes::between([&old, &new], &state, utc)
        })
        .await
    }

    async fn restriction_support(&self) -> ControlResult<Support> {
        Ok(self.overview(StatsRequest::default()).await?.restriction_support())
    }

    fn timing(&self) -> Timing {
        self.config.timing.to_api()
    }
}

impl Daemon {
    /// Waits until every live node enforces `revision`, which was committed at log index `index`. Returns the names of
    /// the other gateways.
    async fn confirm(
        &self,
        cluster: &Cluster,
        revision: u64,
        index: u64,
        timeout: Duration,
    ) -> ControlResult<Vec<String>> {
        let state = cluster.state();
        let probe = StatsRequest::default();
        let awaited = || state.members().iter().map(|member| member.id).filter(|id| self.must_confirm(*id));
        let live = stats::gather_from(awaited(), &self.rpc, &probe, stats::RPC_TIMEOUT).await;
        let wanted = StatsRequest { applied: index, ..StatsRequest::default() };
        let confirmed = stats::gather_from(live.into_keys(), &self.rpc, &wanted, timeout).await;
        // A node that has failed in the meantime is not live; it decides at its next start.
        let silent = awaited().filter(|id| !confirmed.contains_key(id));
        let late = stats::gather_from(silent, &self.rpc, &probe, stats::RPC_TIMEOUT).await;

        let (mut exit, mut problems) = (Exit::TimedOut, Vec::new());
        let (mut upgraded, mut has_older) = (BTreeSet::new(), false);
        for (&node, node_stats) in confirmed.iter().chain(&late) {
            let name = name_of(&state, node).unwrap_or_default();
            match (node_stats.enforced_revision, &node_stats.config_problem) {
                (Some(enforced), _) if enforced >= revision => {
                    upgraded.insert(node);
                }
                (None, _) if confirmed.contains_key(&node) => has_older = true,
                (_, Some(problem)) => {
                    exit = Exit::Failed;
                    problems.push(format!("{name}: {problem}"));
                }
                (_, None) => problems.push(format!("{name}: not confirmed within {timeout:?}")),
            }
        }
        let silent = awaited().filter(|id| !confirmed.contains_key(id) && !late.contains_key(id));
        let owners = silent.filter(|id| self.is_faulty_owner(*id)).filter_map(|id| name_of(&state, id));
        problems.extend(owners.map(|name| format!("{name}: {FAULTY_OWNER}")));
        let remaining =
            if has_older { self.terminate_elsewhere(&upgraded, &cluster.state(), revision).await } else { 0 };
        if remaining > 0 {
            problems.push(format!(
                "{} on nodes of an older release; drain or upgrade those nodes",
                agreeing(remaining, "revoked SA remains", "revoked SAs remain")
            ));
        }
        if problems.is_empty() {
            let gateways = state.members().gateways();
            let silent = gateways.filter(|it| !confirmed.contains_key(&it.id) && !late.contains_key(&it.id));
            return Ok(silent.map(|it| it.name.clone()).collect());
        }
        let error = UserError::new(
            exit,
            format!("revision {revision} is committed, but not in force on all live nodes"),
        );
        let error = error.why(problems.join("\n")).hint("pontoon status   (on the nodes named above)");
        Err(match revision - 1 {
            0 => error,
            previous => {
                error.hint(format!("pontoon config rollback {previous}   (unless that undoes a revocation)"))
            }
        })
    }

    /// Terminates the SAs that `revision` does not admit, except on `upgraded` nodes, which do that themselves. That includes
    /// the SAs of a failed node, because a node of an older release may take them over. Returns how many remain.
    async fn terminate_elsewhere(&self, upgraded: &BTreeSet<NodeId>, state: &State, revision: u64) -> usize {
        let gateway = self.gateway.load().clone();
        if gateway.revision < revision {
            return 0;
        }
        let mut revoked = Vec::new();
        for record in state.records() {
            if state.segment(record.segment()).owner.is_none_or(|owner| !upgraded.contains(&owner.node)) {
                match admission::deletion(&gateway, record, self.clock.certificate_time()) {
                    Some(Deletion::Ike(_)) => revoked.push(SaRef::Ike(record.spi)),
                    Some(Deletion::Children(children)) => {
                        revoked.extend(children.into_iter().map(SaRef::Child))
                    }
                    None => {}
                }
            }
        }
        let mut remaining = revoked.len();
        let requests = futures_util::stream::iter(revoked).map(|sa| self.handle(call::Terminate { sa }));
        let ended = requests
            .buffer_unordered(CONCURRENT_TERMINATIONS_MAX)
            .take_until(tokio::time::sleep(TERMINATE_TIMEOUT));
        let mut ended = std::pin::pin!(ended);
        while let Some(result) = ended.next().await {
            remaining -= usize::from(result.err().is_none_or(|error| error.exit == Exit::NotFound));
        }
        remaining
    }
}

/// The profiles for slow links and machines allow more time. The first `snat` also waits for the kernel to load modules.
fn enforce_timeout(timing: &node_config::Timing, bytes: usize) -> Duration {
    ENFORCE_TIMEOUT.max(timing.raft.lag_max()) + ENFORCE_TIMEOUT_PER_MIB * (bytes >> 20) as u32
}

/// The record of the gateway's certificates also tells what came between a revision and its rollback.
fn without_record(configuration: &Configuration) -> impl Iterator<Item = (&String, &Secret)> {
    configuration.files.iter().filter(|(name, _)| *name != node_config::source::PROVENANCE_MARKER)
}

fn revision_info(state: &State, configuration: &Configuration) -> ConfigRevision {
    let same = |older: &&Arc<Configuration>| {
        older.revision < configuration.revision
            && older.toml == configuration.toml
            && without_record(older).eq(without_record(configuration))
    };
    ConfigRevision {
        revision: configuration.revision,
        applied_at: timestamp(configuration.at.0),
        node: configuration.by.clone(),
        comment: (!configuration.comment.is_empty()).then(|| configuration.comment.clone()),
        rollback_of: state.history().find(same).map(|older| older.revision),
    }
}

/// Returns the conflicts of `new` on `nodes`, each with the names of the affected nodes. Non-fatal conflicts that `old`
/// also has are omitted: they must not block an unrelated change, such as a revocation.
fn new_conflicts(
    state: &State,
    nodes: &BTreeMap<NodeId, NodeStats>,
    old: &Gateway,
    new: &Gateway,
) -> Vec<String> {
    let members = conflicts::members(state);
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (&node, node_stats) in nodes.iter().filter(|(node, _)| !state.members().is_witness(**node)) {
        let host = node_stats.host().unwrap_or_default();
        let of = |gateway| -> BTreeSet<Conflict> {
            let older = node_stats
                .enforced_revision
                .is_none()
                .then(|| conflicts::conflicts_of_older_release(gateway));
            conflicts::conflicts(gateway, &host, &members)
                .into_iter()
                .chain(older.unwrap_or_default())
                .collect()
        };
        let known = of(old);
        for conflict in of(new).into_iter().filter(|conflict| conflict.fatal || !known.contains(conflict)) {
            found.entry(conflict.text).or_default().extend(name_of(state, node));
        }
    }
    found.into_iter().map(|(text, names)| format!("on {}: {text}", names.join(", "))).collect()
}

/// Returns the counts, and notices that name the peers whose connections end or that may lack a required PPK, and
/// the learned prefixes that lose their routes.
fn impact(state: &State, old: &Arc<Gateway>, new: &Gateway, utc: Millis) -> (ConfigImpact, Vec<String>) {
    let mut interrupted: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    let (mut unknown_ppk, mut remapped) = (BTreeSet::new(), BTreeSet::new());
    let fixed_addresses_lost = super::users::addresses_lost(state, old, new);
    let mut impact = ConfigImpact { fixed_addresses_lost, ..ConfigImpact::default() };
    for record in state.records().filter(|record| record.phase == Phase::Established) {
        for policy in new.connection(&record.connection).into_iter().flat_map(|it| &it.children) {
            if record.children.iter().any(|it| it.name == policy.name && admission::is_remapped(policy, it)) {
                remapped.insert(format!("{}.{}", record.connection, policy.name));
            }
        }
        match admission::deletion(new, record, utc) {
            Some(Deletion::Ike(_)) => {
                impact.tunnels_ended += 1;
                continue;
            }
            Some(Deletion::Children(children)) => impact.children_ended += children.len() as u64,
            None => {}
        }
        impact.tunnels_with_replaced_secret += u64::from(admission::uses_replaced_secret(old, new, record));
        if record.has_used_ppk().is_none()
            && new.connection(&record.connection).is_some_and(|it| it.ppk.required)
        {
            unknown_ppk.insert(record.peer_id.to_string());
        }
        let changed = record.inner_addresses.iter().find(|&&ip| {
            let stays =
                |it: Network| new.snat.exceptions_of(ip).any(|to| to.prefix <= it.prefix && to.overlaps(&it));
            old.snat.translation(ip) != new.snat.translation(ip) || !old.snat.exceptions_of(ip).all(stays)
        });
        if let Some(pool) = changed.and_then(|ip| new.pools.iter().find(|pool| pool.contains(*ip))) {
            impact.tunnels_with_changed_snat += 1;
            interrupted.entry(&pool.name).or_default().insert(record.peer_id.to_string());
        }
    }
    let notices = interrupted.into_iter().map(|(pool, peers)| {
        let peers = abridged(&Vec::from_iter(peers), PEERS_NAMED_MAX, ", ");
        format!("snat changes for pool {pool}, which ends the affected connections of {peers}")
    });
    let notices = notices.chain((!remapped.is_empty()).then(|| {
        let children = abridged(&Vec::from_iter(remapped), PEERS_NAMED_MAX, ", ");
        format!("a change of local_map or remote_map closes the Child SAs of {children}")
    }));
    let ppk_notice = (!unknown_ppk.is_empty()).then(|| {
        let peers = abridged(&Vec::from_iter(unknown_ppk), PEERS_NAMED_MAX, ", ");
        format!("the tunnels of {peers} stay up but may lack the required PPK; pontoon terminate ends them")
    });
    let unrouted = RoutePlan::unrouted_networks([old, new], state.learned());
    let route_notice = (!unrouted.is_empty()).then(|| {
        let prefixes = Vec::from_iter(unrouted.iter().map(ToString::to_string));
        let prefixes = abridged(&prefixes, PEERS_NAMED_MAX, ", ");
        format!("these networks lose their routes, so packets to them can leave in clear unless they are learned: {prefixes}")
    });
    (impact, notices.chain(ppk_notice).chain(route_notice).collect())
}
