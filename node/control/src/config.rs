//! The `config` calls of the control API. Parsing a large configuration takes seconds, so it runs on blocking threads.

use std::sync::Arc;
use std::time::Duration;

use ipsec::policy::{Dialect, Gateway};
use node_api as api;
use node_api::error::{Exit, UserError};
use node_config::{GatewaySource, rejection_error};
use node_observe::Event;
use raft_base::blocking::run_blocking;
use tokio::time::timeout;

use super::backend::{Backend, ControlResult};
use super::radius_restrictions;
use super::wire::ExportContent;

/// How long a read waits for a majority to confirm that this node is up to date.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs CPU-bound work off the async runtime.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> ControlResult<T> {
    run_blocking(work).await.map_err(|error| UserError::failed("cannot process the configuration").why(error))
}

/// Returns whether a majority confirms in time that this node is up to date. Reads are answered either way, so that a
/// node in the minority can still be diagnosed.
pub(super) async fn is_confirmed<B: Backend>(backend: &B) -> bool {
    matches!(timeout(CONFIRM_TIMEOUT, backend.catch_up()).await, Ok(Ok(())))
}

/// Returns the cluster version, which determines the dialect of new revisions.
pub(super) async fn cluster_version<B: Backend>(backend: &B) -> ControlResult<u32> {
    // `pontoon upgrade` may just have returned on another node.
    if Dialect::of_cluster_version(backend.cluster_version()?) < Dialect::LATEST {
        is_confirmed(backend).await;
    }
    backend.cluster_version()
}

/// Returns the current revision with its secrets, and records that they have left the daemon.
pub(super) async fn export<B: Backend>(backend: &B) -> ControlResult<ExportContent> {
    let confirmed = is_confirmed(backend).await;
    let found = backend.config_source(None).await?;
    let revision = found.about.revision;
    backend.emit(Event::ConfigExported { revision });
    Ok(ExportContent { revision, confirmed, source: found.source.into() })
}

pub(super) async fn show<B: Backend>(backend: &B, revision: Option<u64>) -> ControlResult<api::ConfigShown> {
    let (key, timing) = (backend.fingerprint_key(), backend.timing());
    let confirmed = is_confirmed(backend).await;
    match backend.config_source(revision).await {
        Ok(found) => {
            blocking(move || api::ConfigShown {
                current: Some(found.about),
                confirmed,
                toml: found.source.redacted(&key),
                files: found.source.files_shown(&key),
                timing,
            })
            .await
        }
        Err(user_error) if revision.is_none() && user_error.exit == Exit::NotFound => {
            Ok(api::ConfigShown { current: None, confirmed, toml: String::new(), files: Vec::new(), timing })
        }
        Err(user_error) => Err(user_error),
    }
}

pub(super) async fn diff<B: Backend>(backend: &B, source: GatewaySource) -> ControlResult<api::ConfigDiff> {
    let Change { previous, changes, gateway, .. } = Change::new(backend, source).await?;
    let api::ConfigPreview { impact, conflicts } = backend.config_preview(gateway).await?;
    Ok(api::ConfigDiff { revision: previous, changes, impact: Some(impact), conflicts })
}

pub(super) async fn apply<B: Backend>(
    backend: &B,
    mut source: GatewaySource,
    comment: Option<String>,
    if_revision: Option<u64>,
) -> ControlResult<api::ConfigApplied> {
    let caught_up = backend.catch_up().await;
    radius_restrictions::mark(&mut source);
    let change = Change::new(backend, source.clone()).await?;
    caught_up?;
    radius_restrictions::unmark_if_unused(&mut source, &change.gateway);
    let previous = change.previous;
    if let Some(wanted) = if_revision.filter(|wanted| *wanted != previous) {
        return Err(UserError::failed(format!(
            "the current revision is {previous}, not {wanted}; nothing was changed"
        ))
        .why("another configuration was applied in the meantime")
        .hint("pontoon config diff FILE"));
    }
    change.commit(backend, |gateway| backend.config_apply(source, gateway, comment, Some(previous))).await
}

pub(super) async fn rollback<B: Backend>(backend: &B, revision: u64) -> ControlResult<api::ConfigApplied> {
    backend.catch_up().await?;
    let target = backend.config_source(Some(revision)).await?;
    Change::new(backend, target.source).await?.commit(backend, |_| backend.config_rollback(revision)).await
}

/// A valid source, compared with the current revision.
struct Change {
    /// The current revision, or 0.
    previous: u64,
    current: Arc<GatewaySource>,
    changes: Vec<api::ConfigChange>,
    gateway: Arc<Gateway>,
}

impl Change {
    /// The CLI has already validated `source`, but the daemon does not trust clients with what it replicates.
    async fn new<B: Backend>(backend: &B, source: GatewaySource) -> ControlResult<Change> {
        let (previous, current) = match backend.config_source(None).await {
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
        let (gateway, changes) = reviewed.map_err(|diagnostics| rejection_error(&diagnostics))?;
        Ok(Change { previous, current, changes, gateway: Arc::new(gateway) })
    }

    /// Runs `commit` with the new policy if every live node can enforce the change.
    async fn commit<B: Backend, F: Future<Output = ControlResult<api::ConfigRevision>>>(
        self,
        backend: &B,
        commit: impl FnOnce(Option<Gateway>) -> F,
    ) -> ControlResult<api::ConfigApplied> {
        let Change { previous, current, changes, gateway } = self;
        let is_new_dialect = previous > 0 && current.dialect() < gateway.dialect;
        let mut notices = radius_restrictions::review(backend, current, &gateway).await?;
        if is_new_dialect {
            let notice = "from this revision on, the configuration is read by the rules of cluster version 2; see \
                          docs/operate/upgrades.md";
            notices.push(notice.to_owned());
        }
        let api::ConfigPreview { impact, conflicts } = backend.config_preview(gateway.clone()).await?;
        if !conflicts.is_empty() {
            return Err(UserError::usage("the configuration cannot be enforced; nothing was changed")
                .why(conflicts.join("\n")));
        }
        let revision = commit(Arc::into_inner(gateway)).await?;
        Ok(api::ConfigApplied { revision, previous, notices, changes, impact: Some(impact) })
    }
}
