//! Resolves the DNS names in `remote.address` with the system's resolver, so that the IKE engine never waits for it.
//!
//! | a name is looked up | why |
//! |---|---|
//! | when the engine requests it | before each attempt to initiate, and for a new revision |
//! | after a peer's address was compared with it | a peer that has just moved is accepted when it retransmits |
//! | periodically | the first message of a peer usually finds its current address |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipsec::policy::{Gateway, PeerName};
use node_config::active::CurrentGateway;
use raft::task::SpawnBoxed;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use crate::segment::lookup::refresh;

/// Interval at which the names are checked for requests.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum interval between lookups of one name that unauthenticated messages can cause.
const CONSULTED_INTERVAL: Duration = Duration::from_secs(3);
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum concurrent lookups that were requested, and as many others.
const LOOKUPS_MAX: usize = 16;

/// One DNS name of the active revision.
#[derive(Default)]
struct Name {
    /// Its occurrences in the connections.
    uses: Vec<PeerName>,
    /// The start and the task of the last lookup.
    last: Option<(Instant, AbortHandle)>,
}

/// Runs until dropped.
pub async fn run(gateway: CurrentGateway) {
    let mut enforced = gateway.enforced();
    let [requested, background] = [(); 2].map(|()| Arc::new(Semaphore::new(LOOKUPS_MAX)));
    loop {
        enforced.mark_unchanged();
        let mut names = names_of(&gateway.load());
        let mut lookups = JoinSet::new();
        loop {
            while lookups.try_join_next().is_some() {}
            for name in &mut names {
                let is_requested = name.uses.iter().any(PeerName::is_pending);
                if name.is_due(is_requested) {
                    let limit = if is_requested { &requested } else { &background };
                    let task = lookups.spawn_boxed(refresh(name.uses.clone(), limit.clone()));
                    name.last = Some((Instant::now(), task));
                }
            }
            tokio::select! {
                // The sender lives as long as `gateway`.
                _ = enforced.changed() => break,
                () = tokio::time::sleep(POLL_INTERVAL), if !names.is_empty() => {}
            }
        }
    }
}

impl Name {
    fn is_due(&self, is_requested: bool) -> bool {
        let Some((started, task)) = &self.last else { return true };
        let consulted = self.uses.iter().any(PeerName::was_consulted);
        let interval = if consulted { CONSULTED_INTERVAL } else { REFRESH_INTERVAL };
        task.is_finished() && (is_requested || started.elapsed() >= interval)
    }
}

fn names_of(gateway: &Gateway) -> Vec<Name> {
    let mut names: BTreeMap<&str, Name> = BTreeMap::new();
    for name in gateway.peer_names() {
        names.entry(name.as_str()).or_default().uses.push(name.clone());
    }
    names.into_values().collect()
}
