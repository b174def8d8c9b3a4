//! The `config` calls of the control API. Parsing a large configuration takes seconds, so it runs on blocking threads.

use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{PathRules, Revocations};
use ipsec::policy::{Connection, Dialect, Gateway};
use node_api as api;
use node_api::error::{Exit, UserError};
use node_api::text::abridged;
use node_config::crl_files::{self, CrlRemoval, CrlReview};
use node_config::source::PROVENANCE_MARKER;
use node_config::{GatewaySource, rejection_error};
use node_observe::Event;
use raft_base::blocking::run_blocking;
use tokio::time::timeout;

use super::backend::{Backend, ControlResult};
use super::radius_restrictions::{self, Support};
use super::wire::ExportContent;
use crate::outdated::{Renewed, gains, keep_renewed, undone, with_provenance};
use crate::{Handle, call};

pub use crate::outdated::discards_settings;

/// How long a read waits for a majority to confirm that this node is up to date.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Identifies the error of `revision_conflict`, also from daemons of earlier releases: never change it.
const CONFLICT: &str = "another configuration was applied in the meantime";

/// The replicated revisions, and the nodes that enforce them.
pub trait ConfigStore: Backend {
    /// Waits until this node has applied everything committed before the call. Fails without a quorum.
    fn catch_up(&self) -> impl Future<Output = ControlResult<()>> + Send;
    /// Returns the cluster version that this node has applied.
    fn cluster_version(&self) -> ControlResult<u32>;
    /// Returns the source of a revision, or of the newest for `None`. Fails with `NotFound` if it does not exist.
    fn config_source(&self, revision: Option<u64>) -> ControlResult<ConfigSource>;
    /// Returns a copy of the revocations that a policy would get from the cluster's records and from downloaded CRLs.
    fn other_revocations(&self, new: &Gateway) -> ControlResult<Revocations>;
    /// Returns the effect of a policy on established tunnels, and any settings that live nodes cannot enforce.
    fn config_preview(
        &self,
        new: Arc<Gateway>,
    ) -> impl Future<Output = ControlResult<api::ConfigPreview>> + Send;
    /// Replicates a source that has been compiled without an error, and returns when all live nodes enforce it.
    /// `compiled` is the result, which saves this node a second compilation.
    fn config_apply(
        &self,
        source: GatewaySource,
        compiled: Option<Gateway>,
        comment: Option<String>,
        if_revision: Option<u64>,
    ) -> impl Future<Output = ControlResult<Enforced>> + Send;
    /// Returns when all live nodes enforce a committed revision, with the errors of `config_apply`.
    fn config_confirm(&self, revision: u64) -> impl Future<Output = ControlResult<Enforced>> + Send;
    /// Returns who would gain or lose access under a policy.
    fn access_changes(
        &self,
        new: Arc<Gateway>,
    ) -> impl Future<Output = ControlResult<Vec<api::access::AccessChange>>> + Send;
    /// Returns the members that are not known to check RADIUS restrictions.
    fn restriction_support(&self) -> impl Future<Output = ControlResult<Support>> + Send;
    /// Returns the values of this node's timing profile.
    fn timing(&self) -> api::Timing;
}

/// A revision with its source, as the backend returns it. The control server redacts it before sending.
#[derive(Clone, Debug)]
pub struct ConfigSource {
    pub about: api::ConfigRevision,
    pub source: GatewaySource,
}

/// The most changed keys that an error names.
const KEYS_NAMED_MAX: usize = 20;

/// A committed revision. All live nodes enforce it, unless there is a `failure`.
#[derive(Clone, Debug)]
pub struct Enforced {
    pub about: api::ConfigRevision,
    /// The names of the other gateways.
    pub silent: Vec<String>,
    pub failure: Option<UserError>,
}

impl Enforced {
    /// `confirmed` has the names of the silent gateways, or the failure.
    pub fn new(about: api::ConfigRevision, confirmed: ControlResult<Vec<String>>) -> Enforced {
        Enforced { about, failure: confirmed.clone().err(), silent: confirmed.unwrap_or_default() }
    }
}

/// Builds the error for a change that was made for another revision than the current one.
pub fn revision_conflict(current: u64, wanted: u64) -> UserError {
    UserError::failed(format!("the current revision is {current}, not {wanted}; nothing was changed"))
        .why(CONFLICT)
        .hint("pontoon config diff FILE")
}

pub fn is_revision_conflict(error: &UserError) -> bool {
    error.why.as_deref() == Some(CONFLICT)
}

/// Runs CPU-bound work off the async runtime.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> ControlResult<T> {
    run_blocking(work).await.map_err(|error| UserError::failed("cannot process the configuration").why(error))
}

/// Returns whether a majority confirms in time that this node is up to date. Reads are answered either way, so that a
/// node in the minority can still be diagnosed.
pub async fn is_confirmed<B: ConfigStore>(backend: &B) -> bool {
    matches!(timeout(CONFIRM_TIMEOUT, backend.catch_up()).await, Ok(Ok(())))
}

impl<B: ConfigStore> Handle<call::ClusterVersion> for B {
    async fn handle(&self, _: call::ClusterVersion) -> ControlResult<u32> {
        // `pontoon upgrade` may just have returned on another node.
        if Dialect::of_cluster_version(self.cluster_version()?) < Dialect::LATEST {
            is_confirmed(self).await;
        }
        self.cluster_version()
    }
}

impl<B: ConfigStore> Handle<call::ConfigExport> for B {
    async fn handle(&self, _: call::ConfigExport) -> ControlResult<ExportContent> {
        let confirmed = is_confirmed(self).await;
        let found = self.config_source(None)?;
        let revision = found.about.revision;
        self.observe().emit(Event::ConfigExported { revision });
        Ok(ExportContent { revision, confirmed, source: found.source.into() })
    }
}

impl<B: ConfigStore> Handle<call::ConfigShow> for B {
    async fn handle(&self, call: call::ConfigShow) -> ControlResult<api::ConfigShown> {
        let call::ConfigShow { revision } = call;
        let (key, timing) = (self.fingerprint_key(), self.timing());
        let confirmed = is_confirmed(self).await;
        let (current, source) = match self.config_source(revision) {
            Ok(found) => (Some(found.about), found.source),
            Err(error) if revision.is_none() && error.exit == Exit::NotFound => {
                (None, GatewaySource::default())
            }
            Err(error) => return Err(error),
        };
        let (toml, files) = blocking(move || (source.redacted(&key), source.files_shown(&key))).await?;
        Ok(api::ConfigShown { current, confirmed, toml, files, timing })
    }
}

/// Returns a notice if `gateway` is read by other rules than `current`, the text of the revision `previous`.
fn new_rules_notice(previous: u64, current: &GatewaySource, gateway: &Gateway) -> Option<String> {
    let version = match gateway.dialect {
        Dialect::V1 => 1,
        Dialect::V2 => 2,
        Dialect::V3 => 3,
        Dialect::V4 => 4,
        Dialect::V5 => 5,
        Dialect::V6 => 6,
    };
    let is_checked_rarely = |it: &Connection| it.dpd_idle.is_for_nat_clients && !it.pools.is_empty();
    let liveness = if current.dialect() < Dialect::V6 && gateway.connections.iter().any(is_checked_rarely) {
        ", by which most idle clients behind a NAT are checked every 5 minutes unless their connection sets dpd"
    } else {
        ""
    };
    (previous > 0 && current.dialect() < gateway.dialect).then(|| {
        format!(
            "from this revision on, the configuration is read by the rules of cluster version {version}{liveness}; see \
             docs/operate/upgrades.md"
        )
    })
}

impl<B: ConfigStore> Handle<call::ConfigDiff> for B {
    async fn handle(&self, call: call::ConfigDiff) -> ControlResult<api::ConfigDiff> {
        let (source, renewed) = as_applied(self, call.source.into(), !call.exact).await?;
        let Change { previous, current, changes, gateway, crls } =
            Change::new(self, source, CrlRemoval::Allowed).await?;
        let api::ConfigPreview { impact, mut conflicts, mut notices } =
            self.config_preview(gateway.clone()).await?;
        conflicts.extend(crls.conflicts);
        notices.extend(crls.notices);
        notices.extend(renewed.notices());
        notices.extend(new_rules_notice(previous, &current, &gateway));
        let access = self.access_changes(gateway).await?;
        Ok(api::ConfigDiff {
            access,
            revision: previous,
            changes,
            impact: Some(impact),
            conflicts,
            notices,
            older_certificates: renewed.kept,
            returning_certificates: renewed.returning,
        })
    }
}

impl<B: ConfigStore> Handle<call::ConfigApply> for B {
    async fn handle(&self, call: call::ConfigApply) -> ControlResult<api::ConfigApplied> {
        let call::ConfigApply { source, comment, if_revision, exact, is_file } = call;
        let caught_up = self.catch_up().await;
        let compared = self.config_source(None).map_or(0, |it| it.about.revision);
        let (mut source, renewed) = as_applied(self, source.into(), !exact).await?;
        let mut notices = renewed.notices();
        let change = Change::new(self, source.clone(), CrlRemoval::Allowed).await?;
        caught_up?;
        radius_restrictions::unmark_if_unused(&mut source, &change.gateway);
        source.unmark_unused_path_rules(&change.gateway);
        let installs = if_revision.is_some() && !is_file;
        let (source, previous) = (with_provenance(self, source, installs).await?, change.previous);
        // A revision that came after `as_applied` may have renewed the certificate.
        if let Some(wanted) = if_revision.into_iter().chain([compared]).find(|wanted| *wanted != previous) {
            return Err(revision_conflict(previous, wanted));
        }
        if !(installs && exact) && discards_settings(&change.changes) {
            notices.extend(undone(&change.changes));
            notices.extend(gains(&self.access_changes(change.gateway.clone()).await?));
        }
        if change.is_stored(&source).await? {
            notices.extend(comment.map(|_| "the comment was not stored".to_owned()));
            return change.commit(self, notices, |_| self.config_confirm(previous)).await;
        }
        change
            .commit(self, notices, |gateway| self.config_apply(source, gateway, comment, Some(previous)))
            .await
    }
}

impl<B: ConfigStore> Handle<call::ConfigRollback> for B {
    async fn handle(&self, call: call::ConfigRollback) -> ControlResult<api::ConfigApplied> {
        let call::ConfigRollback { revision, exact } = call;
        self.catch_up().await?;
        let source = self.config_source(Some(revision))?.source;
        // Only the undo of the last change asks for the certificate that it has replaced.
        let checked = self.config_source(None)?.about.revision;
        let is_undo = checked <= revision.saturating_add(1);
        let (source, renewed) = keep_renewed(self, source, !is_undo && !exact).await?;
        let mut notices = renewed.notices();
        let change = Change::new(self, source.clone(), CrlRemoval::Refused).await?;
        let source = with_provenance(self, source, false).await?;
        let sets_key = |it: &api::ConfigChange| {
            it.new.is_some() && it.key.starts_with("authorities.") && it.key.ends_with(".key")
        };
        let restores_key = change.changes.iter().any(sets_key);
        notices.extend(restores_key.then(|| {
            "if the CA's directory has issued certificates without the cluster, run `pontoon pki list --dir DIR`, \
             or the cluster cannot revoke them"
                .to_owned()
        }));
        notices.extend(gains(&self.access_changes(change.gateway.clone()).await?));
        // A revision that came after the checks may have revoked or renewed a certificate.
        change.commit(self, notices, |_| self.config_apply(source, None, None, Some(checked))).await
    }
}

/// Returns `source` as `apply` stores it, and what has become of its renewed certificates.
async fn as_applied<B: ConfigStore>(
    backend: &B,
    source: GatewaySource,
    may_be_outdated: bool,
) -> ControlResult<(GatewaySource, Renewed)> {
    let mut source = with_path_rules(backend, source);
    radius_restrictions::mark(&mut source);
    keep_renewed(backend, source, may_be_outdated).await
}

/// Marks `source` for the rules of RFC 5280, unless it has the text of a lenient revision in force. Then the client
/// decides: `config apply` sends the mark, and `config certificate` does not.
fn with_path_rules<B: ConfigStore>(backend: &B, mut source: GatewaySource) -> GatewaySource {
    let current = backend.config_source(None).map(|it| it.source);
    if !current.is_ok_and(|it| it.path_rules() == PathRules::Lenient && it.toml == source.toml) {
        source.mark_path_rules();
    }
    source
}

/// A valid source, compared with the current revision.
struct Change {
    /// The current revision, or 0.
    previous: u64,
    current: Arc<GatewaySource>,
    changes: Vec<api::ConfigChange>,
    gateway: Arc<Gateway>,
    crls: CrlReview,
}

impl Change {
    /// The CLI has already validated `source`, but the daemon does not trust clients with what it replicates.
    async fn new<B: ConfigStore>(
        backend: &B,
        source: GatewaySource,
        removal: CrlRemoval,
    ) -> ControlResult<Change> {
        let (previous, current) = match backend.config_source(None) {
            Ok(current) => (current.about.revision, Arc::new(current.source)),
            Err(user_error) if user_error.exit == Exit::NotFound => (0, Arc::default()),
            Err(user_error) => return Err(user_error),
        };
        let version = backend.cluster_version()?;
        if source.dialect() > Dialect::of_cluster_version(version) {
            let what = format!(
                "a cluster of version {version} cannot store this configuration; nothing was changed"
            );
            return Err(UserError::usage(what).hint("pontoon upgrade"));
        }
        let (key, old) = (backend.fingerprint_key(), current.clone());
        let reviewed = blocking(move || old.review(&source, &key)).await?;
        let (gateway, mut changes) = reviewed.map_err(|diagnostics| rejection_error(&diagnostics))?;
        if !changes.is_empty() {
            let stored = |revision| Some(backend.config_source(Some(revision)).ok()?.source);
            let older: Vec<_> = (1..previous).rev().map_while(stored).collect();
            let (key, old) = (backend.fingerprint_key(), current.clone());
            let trace = move || {
                old.trace_origins(previous, &older, &mut changes, &key);
                changes
            };
            changes = blocking(trace).await?;
        }
        let gateway = Arc::new(gateway);
        let (old, new) = (current.clone(), gateway.clone());
        let kept = backend.other_revocations(&gateway)?;
        let crls = blocking(move || crl_files::review(&old, &new, kept, removal)).await?;
        Ok(Change { previous, current, changes, gateway, crls })
    }

    /// Returns true if `source` is the current revision or its export. The comparison includes the marks that decide
    /// by which rules the text is read.
    async fn is_stored(&self, source: &GatewaySource) -> ControlResult<bool> {
        if !self.changes.is_empty() {
            return Ok(false);
        }
        let without_record = |mut it: GatewaySource| {
            it.files.remove(PROVENANCE_MARKER);
            it
        };
        let [current, source] = [&*self.current, source].map(GatewaySource::clone).map(without_record);
        Ok(current == source || blocking(move || current.relocated()).await? == Some(source))
    }

    /// Runs `commit` with the new policy if every live node can enforce the change. The result has `more_notices` too.
    async fn commit<B: ConfigStore, F: Future<Output = ControlResult<Enforced>>>(
        self,
        backend: &B,
        more_notices: Vec<String>,
        commit: impl FnOnce(Option<Gateway>) -> F,
    ) -> ControlResult<api::ConfigApplied> {
        let Change { previous, current, changes, gateway, crls } = self;
        let new_rules = new_rules_notice(previous, &current, &gateway);
        let mut notices = radius_restrictions::review(backend, current, &gateway).await?;
        notices.extend(new_rules);
        let api::ConfigPreview { impact, mut conflicts, notices: of_paths } =
            backend.config_preview(gateway.clone()).await?;
        notices.extend(of_paths);
        conflicts.extend(crls.conflicts);
        notices.extend(crls.notices);
        if !conflicts.is_empty() {
            return Err(UserError::usage("the configuration cannot be enforced; nothing was changed")
                .why(conflicts.join("\n")));
        }
        let Enforced { about: revision, silent, failure } = commit(Arc::into_inner(gateway)).await?;
        notices.extend(
            silent.iter().map(|name| format!("{name} has not confirmed it; it follows once it is back")),
        );
        notices.extend(more_notices);
        if let Some(error) = failure {
            // A second attempt would find no change, and so have nothing to report.
            let keys = Vec::from_iter(changes.into_iter().map(|change| change.key));
            let keys =
                (!keys.is_empty()).then(|| format!("changed: {}", abridged(&keys, KEYS_NAMED_MAX, ", ")));
            let notes = notices.iter().map(|notice| format!("note: {notice}"));
            let why = Vec::from_iter(error.why.clone().into_iter().chain(keys).chain(notes));
            return Err(error.why(why.join("\n")));
        }
        let changed = revision.revision != previous;
        Ok(api::ConfigApplied { revision, changed, previous, notices, changes, impact: Some(impact) })
    }
}
