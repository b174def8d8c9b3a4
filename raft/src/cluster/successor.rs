//! Replaces a cluster that has lost its majority with a cluster of one survivor (`docs/operate/disasters.md`).
//!
//! ```text
//!   survivor     whole log ─> state ─> new id, CA and era ─> seed ─> restart ─> cluster of one
//!   old member   dials the survivor ─> notice (`transport::notice`) ─> marker in data_dir ─> exit
//! ```
//!
//! Nothing here checks that the majority is gone, and I1 does not depend on it: the new cluster shares no CA with the
//! old one, and rekeys every SA before it uses it. `testbed`'s `recover` model checks these rules.

use std::time::{Duration, SystemTime};

use crypto::rng::{OsRng, Rng};
use ipsec::types::Millis;
use tokio::sync::watch;

use super::bootstrap::new_cluster;
use super::{Cluster, Inner, OpenError};
use crate::adapter::StateMachine;
use crate::blocking::run_blocking;
use crate::continuity::rules::{era, first_term, next_era};
use crate::state::{NewMember, Refusal, State};
use crate::store::credentials;
use crate::store::seed::Seed;
use crate::store::{LogId, StoreError};
use crate::transport::Peers;
use crate::types::ProposeError;

/// The time for which a reverted node keeps refusing connections before it exits, so that every member learns the reason.
const REVERTED_NOTICE_TIME: Duration = Duration::from_secs(1);

/// A new cluster that is committed to disk, and starts with the next process.
#[derive(Clone, Debug)]
pub struct Successor {
    /// The last entry of the old log, which `state` includes.
    pub replaces: LogId,
    /// The position of `state` in the new log.
    pub first: LogId,
    pub state: State,
}

impl Cluster {
    /// Commits this node to a new cluster with the state of its whole log. This process remains a member of the old
    /// cluster, so the caller must then call `request_restart`. After an error, nothing has changed.
    pub async fn found_successor(&self, me: NewMember, at: Millis) -> Result<Successor, OpenError> {
        let inner = self.inner.clone();
        run_blocking(move || write_seed(&inner, me, at))
            .await
            .map_err(|error| OpenError::Raft(error.to_string()))?
    }

    /// Makes `fatal` request a new process.
    pub fn request_restart(&self) {
        self.inner.published.superseded.send_replace(true);
    }

    /// Resolves when this node turns out to have run as a second cluster, on a copy from before the leader had joined. The
    /// data directory is then quarantined, which preserves the changes that only it has, and the process must exit.
    pub async fn reverted(&self) -> StoreError {
        let leader = self.inner.reverted.subscribe().wait_for(Option::is_some).await.ok().and_then(|it| *it);
        let Some(leader) = leader else { return std::future::pending().await };
        let what = format!(
            "it was reverted to before the leader, node {leader}, joined, and has run as a second cluster since"
        );
        let error = self.inner.dir.quarantine(StoreError::damaged(self.inner.dir.path(), what));
        tokio::time::sleep(REVERTED_NOTICE_TIME).await;
        error
    }

    /// Resolves when a member reports that it has replaced this cluster. The data directory is then marked, so that no
    /// later start uses it, and the process must exit.
    pub async fn replaced(&self, mut peers: watch::Receiver<Peers>) -> StoreError {
        let notifier = |peers: &Peers| peers.iter().find(|(_, link)| link.reports_recovery()).map(|it| *it.0);
        let node = peers.wait_for(|peers| notifier(peers).is_some()).await.ok().and_then(|it| notifier(&it));
        let Some(node) = node else { return std::future::pending().await };
        let name = self.membership().borrow().get(&node).map(|peer| peer.name.clone());
        self.inner.dir.mark_replaced(&name.unwrap_or_else(|| format!("node {node}")))
    }
}

fn write_seed(node: &Inner, me: NewMember, at: Millis) -> Result<Successor, OpenError> {
    let log = node.log.upgrade().ok_or_else(|| OpenError::Raft("the log is closed".into()))?;
    // An entry that this node does not know to be committed may be committed all the same.
    let (old, replaces) = StateMachine::replay(node.snapshots.clone(), &*log)?;
    let id = node.identity.node;
    let replaces = replaces.filter(|_| old.members().get(id).is_some());
    let replaces = replaces.ok_or(ProposeError::Refused(Refusal::UnknownNode))?;
    let known_era = era(node.raft.status().term.max(replaces.term));
    let clock = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    let era = next_era(known_era, clock, OsRng.u64() as u16);
    let first = LogId { term: first_term(era), node: id.0, index: replaces.index + 1 };

    let (create, credentials) = new_cluster(&node.identity.cluster_name, id, me, at)?;
    let state = old.successor(&create, first.index, era).map_err(ProposeError::Refused)?;
    let mut stored = credentials::load(&node.dir, &node.keyring)?;
    stored.replace(credentials);
    let seed = Seed { state, term: first.term, credentials: stored };
    seed.write(&node.dir, &node.keyring)?;
    tracing::warn!(old = %node.identity.cluster, new = %create.id, last = %replaces, "cluster recovered");
    Ok(Successor { replaces, first, state: seed.state })
}
