//! The cluster side of `config diff`, `apply` and `rollback`: checks a configuration against every live node, counts
//! the tunnels that it affects, and confirms after the commit that every live node enforces it.
//!
//! A node of an older release neither describes its host nor names the revision that it enforces. It is checked against
//! the limits of that release, it confirms by answering at all, and its revoked tunnels are terminated from here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use ipsec::admission::{self, Deletion};
use ipsec::policy::Gateway;
use ipsec::record::Phase;
use ipsec::types::Millis;
use raft::Cluster;
use raft::state::{NodeId, State};

use crate::api::{ConfigImpact, ConfigPreview, SaRef};
use crate::cluster::stats;
use crate::cluster::stats::{Figures, Wanted};
use crate::config::active::conflicts;
use crate::config::active::conflicts::Conflict;
use crate::config::{self, GatewaySource};
use crate::control::{Answer, Backend};
use crate::daemon::Daemon;
use crate::daemon::commands::name_of;
use crate::error::{Exit, Fault};

/// How long live nodes may take to enforce a committed revision.
const ENFORCED_WITHIN: Duration = Duration::from_secs(3);

/// How long nodes of an older release get to terminate revoked tunnels, and how many requests run at a time.
const TERMINATED_WITHIN: Duration = Duration::from_secs(2);
const TERMINATIONS_AT_ONCE: usize = 16;

impl Daemon {
    /// What applying `source` would do. Changes nothing.
    pub(crate) async fn preview(&self, source: GatewaySource) -> Answer<ConfigPreview> {
        let cluster = self.member()?;
        let wanted = Wanted { host: true, ..Wanted::default() };
        let nodes = stats::gather(&cluster, &self.asks, &wanted, stats::WITHIN).await;
        let (state, old, utc) = (cluster.state(), self.gateway.load().clone(), self.calendar.utc());
        let preview = tokio::task::spawn_blocking(move || {
            let new = config::compile(&source, 0).map_err(|found| config::refusal(&found))?;
            Ok(ConfigPreview {
                impact: impact(&state, &old, &new, utc),
                conflicts: new_conflicts(&state, &nodes, &old, &new),
            })
        });
        preview.await.map_err(|error| Fault::failed("the configuration could not be checked").why(error))?
    }

    /// Waits until every live node enforces `revision`, which was committed at log index `index`.
    pub(crate) async fn confirm(&self, cluster: &Cluster, revision: u64, index: u64) -> Answer<()> {
        let state = cluster.state();
        let probe = Wanted::default();
        let live = stats::gather(cluster, &self.asks, &probe, stats::WITHIN).await;
        let wanted = Wanted { applied: index, ..Wanted::default() };
        let confirmed = stats::gather_from(live.into_keys(), &self.asks, &wanted, ENFORCED_WITHIN).await;
        // A node that has failed in the meantime is not live; it decides at its next start.
        let silent = state.members().iter().map(|member| member.id).filter(|id| !confirmed.contains_key(id));
        let late = stats::gather_from(silent, &self.asks, &probe, stats::WITHIN).await;

        let (mut exit, mut problems) = (Exit::TimedOut, Vec::new());
        let (mut upgraded, mut has_older) = (BTreeSet::new(), false);
        for (&node, figures) in confirmed.iter().chain(&late) {
            let name = name_of(&state, node).unwrap_or_default();
            match (figures.enforced_revision, &figures.config_problem) {
                (Some(enforced), _) if enforced >= revision => {
                    upgraded.insert(node);
                }
                (None, _) if confirmed.contains_key(&node) => has_older = true,
                (_, Some(problem)) => {
                    exit = Exit::Failed;
                    problems.push(format!("{name}: {problem}"));
                }
                (_, None) => problems.push(format!("{name}: not confirmed within {ENFORCED_WITHIN:?}")),
            }
        }
        let left =
            if has_older { self.terminate_elsewhere(&upgraded, &cluster.state(), revision).await } else { 0 };
        if left > 0 {
            problems.push(format!(
                "{left} revoked SAs remain on nodes of an older release; drain or upgrade those nodes"
            ));
        }
        if problems.is_empty() {
            return Ok(());
        }
        let fault =
            Fault::new(exit, format!("revision {revision} is committed, but not in force on all live nodes"));
        let fault = fault.why(problems.join("\n")).attempt("pontoon status   (on the nodes named above)");
        Err(match revision - 1 {
            0 => fault,
            previous => fault.attempt(format!("pontoon config rollback {previous}")),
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
                match admission::deletion(&gateway, record, self.calendar.utc()) {
                    Some(Deletion::Ike(_)) => revoked.push(SaRef::Ike(record.spi)),
                    Some(Deletion::Children(children)) => {
                        revoked.extend(children.into_iter().map(SaRef::Child))
                    }
                    None => {}
                }
            }
        }
        let mut left = revoked.len();
        let requests = futures_util::stream::iter(revoked).map(|sa| self.terminate(sa));
        let ended =
            requests.buffer_unordered(TERMINATIONS_AT_ONCE).take_until(tokio::time::sleep(TERMINATED_WITHIN));
        let mut ended = std::pin::pin!(ended);
        while let Some(result) = ended.next().await {
            left -= usize::from(result.err().is_none_or(|fault| fault.exit == Exit::NotFound));
        }
        left
    }
}

/// The conflicts of `new` on `nodes`, each with the names of its nodes. A conflict that is not fatal and that `old` has
/// too is left out: it must not block an unrelated change, such as a revocation.
fn new_conflicts(
    state: &State,
    nodes: &BTreeMap<NodeId, Figures>,
    old: &Gateway,
    new: &Gateway,
) -> Vec<String> {
    let members = conflicts::members(state);
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (&node, figures) in nodes {
        let host = figures.host().unwrap_or_default();
        let of = |gateway| -> BTreeSet<Conflict> {
            let older =
                figures.enforced_revision.is_none().then(|| conflicts::conflicts_of_older_release(gateway));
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

fn impact(state: &State, old: &Arc<Gateway>, new: &Gateway, utc: Millis) -> ConfigImpact {
    let mut impact = ConfigImpact::default();
    for record in state.records().filter(|record| record.phase == Phase::Established) {
        match admission::deletion(new, record, utc) {
            Some(Deletion::Ike(_)) => {
                impact.tunnels_ended += 1;
                continue;
            }
            Some(Deletion::Children(children)) => impact.children_ended += children.len() as u64,
            None => {}
        }
        impact.tunnels_with_replaced_secret += u64::from(admission::uses_replaced_secret(old, new, record));
    }
    impact
}
