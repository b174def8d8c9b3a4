//! Exchanges records between nodes, so that the history outlives each of them.
//!
//! ```text
//!   an owner has counted bytes            ── push ──> all other gateways
//!   a start, a gap, or a missed push      ── copy <── each other gateway ─> reconcile with the replicated state
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use ipsec::types::Segment;
use node_observe::Observe;
use raft::Cluster;
use raft::state::NodeId;
use raft::timing::Backoff;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{History, gaps};
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::cluster::time::ClusterClock;
use crate::proto::history_request::Kind;
use crate::proto::{HistoryCopy, HistoryPush, HistoryRequest, SessionRecord, SessionsResponse};

const PUSH_MAX: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(5);

/// After a failed push, the node gets none for this long, so that it does not delay those to the others.
const PUSH_PAUSE: Duration = Duration::from_secs(20);

/// The delay before a failed copy is repeated.
const COPY_RETRY: Backoff = Backoff { first: Duration::from_millis(500), longest: Duration::from_secs(300) };

#[derive(Clone)]
pub(super) struct Exchange {
    pub history: History,
    pub cluster: Cluster,
    pub rpc: Rpc,
    pub clock: ClusterClock,
}

/// Answers the method `HISTORY`.
pub(super) async fn respond(history: History, observe: Observe, request: HistoryRequest) -> SessionsResponse {
    let response = match request.kind {
        Some(Kind::Copy(copy)) => history.read(move |store| store.export(&copy)).await,
        Some(Kind::Push(HistoryPush { sessions, missed_since })) => {
            let count = sessions.len() as u64;
            let stored = history.write(move |store| {
                if let Some(from) = missed_since {
                    store.want_copy(from);
                }
                sessions
                    .into_iter()
                    .try_for_each(|session| store.import(SessionRecord { lost: None, ..session }))
            });
            stored.await.map(|()| {
                observe.metrics().history_received.inc_by(count);
                SessionsResponse::default()
            })
        }
        None => None,
    };
    history.or_excuse(response)
}

impl Exchange {
    /// Sends the sessions from `outbox` to the other gateways.
    pub async fn push(self, mut outbox: mpsc::Receiver<SessionRecord>) {
        // For each node whose last push failed: since when it has missed pushes, and when to try again.
        let mut behind: BTreeMap<NodeId, (u64, Instant)> = BTreeMap::new();
        let mut sessions = Vec::new();
        while outbox.recv_many(&mut sessions, PUSH_MAX).await > 0 {
            let (mut peers, began) = (self.peers(), self.clock.utc().0);
            behind.retain(|node, _| peers.contains(node));
            peers.retain(|node| behind.get(node).is_none_or(|(_, retry_at)| *retry_at <= Instant::now()));
            let push = |node: &NodeId| {
                let missed_since = behind.get(node).map(|(since, _)| *since);
                self.call(*node, Kind::Push(HistoryPush { sessions: sessions.clone(), missed_since }))
            };
            let responses = join_all(peers.iter().map(push)).await;
            for (node, response) in peers.into_iter().zip(responses) {
                let since = behind.remove(&node).map_or(began, |(since, _)| since);
                if response.is_none() {
                    behind.insert(node, (since, Instant::now() + PUSH_PAUSE));
                }
            }
            sessions.clear();
        }
    }

    /// Copies from the other gateways whenever the store asks for it, until each has supplied its records.
    pub async fn copy(self, copy_due: &tokio::sync::Notify) {
        if self.cluster.recovered(None).await.is_err() {
            return;
        }
        copy_due.notified().await;
        loop {
            // A new request supersedes the copy in progress: the store keeps the earlier start.
            tokio::select! {
                () = self.copy_from_all() => copy_due.notified().await,
                () = copy_due.notified() => {}
            }
        }
    }

    async fn copy_from_all(&self) {
        let (mut done, mut delay, mut is_reconciled) = (BTreeSet::new(), COPY_RETRY.first, false);
        loop {
            let due =
                self.history.read(|store| Ok(store.state.copy_from.map(|from| (from, store.copies_due))));
            // A store that is opened again repeats its request.
            let Some((from, request)) = due.await.flatten() else { return };
            for node in self.peers() {
                if !done.contains(&node) && self.copy_from(node, from, request).await.is_some() {
                    done.insert(node);
                    is_reconciled = false;
                }
            }
            is_reconciled = is_reconciled || self.reconcile().await.is_some();
            if is_reconciled && self.peers().iter().all(|node| done.contains(node)) {
                let finished = self.history.write(move |store| {
                    Ok(store.state.copy_from.take_if(|_| store.copies_due == request).is_some())
                });
                if finished.await.is_some() {
                    return tracing::debug!("the session history is in step with the other nodes");
                }
            }
            tokio::time::sleep(delay).await;
            delay = COPY_RETRY.after(delay);
        }
    }

    /// Copies one node's changes since `from`, and closes the gaps that this node does not have.
    async fn copy_from(&self, node: NodeId, from: u64, request: u64) -> Option<()> {
        let (mut cursor, mut their_gaps) = (Vec::new(), None);
        loop {
            let page = self.call(node, Kind::Copy(HistoryCopy { from, cursor })).await?;
            if page.off {
                return Some(());
            }
            their_gaps.get_or_insert(page.gaps);
            let (sessions, layouts) = (page.sessions, page.port_layouts);
            let imported = self.history.write(move |store| {
                super::port_blocks::merge(&mut store.state.port_layouts, layouts);
                sessions.into_iter().try_for_each(|it| store.import(it))
            });
            imported.await?;
            cursor = page.cursor;
            if cursor.is_empty() {
                break;
            }
        }
        let mut uncovered = their_gaps?;
        gaps::add(&mut uncovered, 0, from);
        let closed = self.history.write(move |store| {
            if store.copies_due == request {
                store.state.gaps = gaps::common(&store.state.gaps, &uncovered);
            }
            Ok(())
        });
        closed.await
    }

    /// Reconciles one segment at a time, so that queries are answered in between.
    async fn reconcile(&self) -> Option<()> {
        for segment in Segment::all() {
            let (cluster, clock) = (self.cluster.clone(), self.clock.clone());
            self.history.write(move |store| store.reconcile(segment, &cluster.state(), clock.utc())).await?;
        }
        Some(())
    }

    /// Returns `None` if the node does not respond, or cannot use its store.
    async fn call(&self, node: NodeId, kind: Kind) -> Option<SessionsResponse> {
        let request = HistoryRequest { kind: Some(kind) };
        let response = self.rpc.call(node, method::HISTORY, &request, TIMEOUT).await;
        response.ok().filter(|response| !response.unavailable)
    }

    fn peers(&self) -> Vec<NodeId> {
        let state = self.cluster.state();
        let others =
            state.members().iter().filter(|member| !member.witness && member.id != self.cluster.node());
        others.map(|member| member.id).collect()
    }
}
