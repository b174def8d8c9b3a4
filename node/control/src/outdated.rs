//! Limits the harm of a `gateway.toml` that predates what `config edit` and `config certificate` have changed.

use ipsec::policy::Dialect;
use node_api::ConfigChange;
use node_api::access::AccessChange;
use node_api::text::abridged;
use node_config::GatewaySource;

use crate::ControlResult;
use crate::config::{ConfigStore, blocking};

/// The most peers, networks and changes of access that the notices list.
const LISTED_MAX: usize = 10;

/// Returns true if `changes` remove or replace a setting of the revision in force, or undo a removal.
pub fn discards_settings(changes: &[ConfigChange]) -> bool {
    changes.iter().any(|change| change.old.is_some() || change.undoes.is_some())
}

/// Returns a notice of the keys that return to an earlier state, such as the secret of a removed user, or a `crl` that goes.
pub(crate) fn undone(changes: &[ConfigChange]) -> Option<String> {
    let mut undoing = Vec::from_iter(changes.iter().filter(|change| change.undoes.is_some()));
    // The list may be abridged, and what returns or changes can readmit a peer.
    undoing.sort_by_key(|change| (change.new.is_none(), !change.key.starts_with("secrets.")));
    let keys: Vec<String> = undoing.into_iter().map(|change| change.key.clone()).collect();
    (!keys.is_empty())
        .then(|| format!("this undoes earlier changes of {}", abridged(&keys, LISTED_MAX, ", ")))
}

/// Returns a notice of who gains access, if anyone does.
pub(crate) fn gains(changes: &[AccessChange]) -> Option<String> {
    let list = |items: &[String]| abridged(items, LISTED_MAX, ", ");
    let gaining = changes.iter().filter(|it| !it.gains.is_empty());
    let parts: Vec<String> = gaining.map(|it| format!("{}: {}", list(&it.who), list(&it.gains))).collect();
    (!parts.is_empty()).then(|| format!("this widens the access of {}", abridged(&parts, LISTED_MAX, "; ")))
}

fn kept_notice(file: &String) -> String {
    format!(
        "{file} is older than the certificate in force, which stays; to install {file} anyway, give `apply` or `rollback` the \
         option `--accept-risk older-certificate`"
    )
}

/// What has become of the renewed certificates in a source.
#[derive(Default)]
pub(crate) struct Renewed {
    /// The files that have given way.
    pub kept: Vec<String>,
    /// Those that are in force again.
    pub returning: Vec<String>,
}

impl Renewed {
    pub fn notices(&self) -> Vec<String> {
        let returning =
            self.returning.iter().map(|file| format!("this brings back {file}, which had been renewed"));
        self.kept.iter().map(kept_notice).chain(returning).collect()
    }
}

/// If it `keeps`, returns `source` with the certificates in force in place of those that they have renewed.
pub(crate) async fn keep_renewed<B: ConfigStore>(
    backend: &B,
    mut source: GatewaySource,
    keeps: bool,
) -> ControlResult<(GatewaySource, Renewed)> {
    let Ok(current) = backend.config_source(None) else { return Ok((source, Renewed::default())) };
    let is_stored = |(name, content)| {
        source.toml == current.source.toml && current.source.files.get(name) == Some(content)
    };
    if source.named_files().all(is_stored) {
        return Ok((source, Renewed::default()));
    }
    let (history, dropped_before_s) = history(backend);
    blocking(move || {
        let kept = if keeps { source.keep_renewed(&history, dropped_before_s)? } else { Vec::new() };
        let returning = source.returning_certificates(&history, dropped_before_s);
        Ok((source, Renewed { kept, returning }))
    })
    .await?
}

/// Returns `source` with the record of the gateway's certificates. A change that `installs` has bypassed the file.
pub(crate) async fn with_provenance<B: ConfigStore>(
    backend: &B,
    mut source: GatewaySource,
    installs: bool,
) -> ControlResult<GatewaySource> {
    if Dialect::of_cluster_version(backend.cluster_version()?) < Dialect::V6 {
        return Ok(source);
    }
    let (history, dropped_before_s) = history(backend);
    blocking(move || {
        source.note_provenance(&history, dropped_before_s, installs);
        source
    })
    .await
}

/// Returns the stored revisions, newest first, and the Unix time of the oldest if earlier ones were dropped.
fn history<B: ConfigStore>(backend: &B) -> (Vec<GatewaySource>, Option<i64>) {
    let current = backend.config_source(None).map_or(0, |it| it.about.revision);
    let stored =
        Vec::from_iter((1..=current).rev().map_while(|revision| backend.config_source(Some(revision)).ok()));
    let oldest = stored.last().map(|it| &it.about).filter(|it| it.revision > 1);
    let dropped_before_s = oldest.and_then(|it| unix_time_s(&it.applied_at));
    (stored.into_iter().map(|it| it.source).collect(), dropped_before_s)
}

fn unix_time_s(rfc3339: &str) -> Option<i64> {
    let since = humantime::parse_rfc3339(rfc3339).ok()?.duration_since(std::time::UNIX_EPOCH).ok()?;
    since.as_secs().try_into().ok()
}
