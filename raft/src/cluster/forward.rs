//! Forwards proposals to the leader.
//!
//! ```text
//!   propose ──> own log ── not the leader ──> link to the leader ──> its log ──> index
//!                  │                                                               │
//!                  └──> outcome <──── applied here, up to that index <─────────────┘
//! ```
//!
//! The leader returns only the index. Every node computes the same outcome, so the proposer takes it from its own
//! apply, by which time the published state includes it.
//!
//! A proposal that was certainly not appended is retried for a short time, until there is a leader. One that may have
//! been appended fails with `Unknown`. A leader appends or refuses a forwarded proposal; it never forwards it again.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::adapter::{MembershipWatch, Proposal};
use crate::cluster::{Cluster, Inner};
use crate::state::{NodeId, Outcome};
use crate::store::Peer;
use crate::timing::Backoff;
use crate::transport::{Lane, LinkError, ProposalFailure, Reply, Request, TRANSFER_LEN_MIN};
use crate::types::ProposeError;

/// The number of election timeouts for which a proposal waits for a leader. A successful election takes two.
const LEADER_WAIT_TIMEOUTS: u32 = 4;

/// The first pause between attempts, which doubles up to a heartbeat interval. A new leader refuses proposals until a
/// majority has acknowledged it.
const PAUSE_MIN: Duration = Duration::from_millis(1);

type Leader = (NodeId, Peer);

pub async fn propose(cluster: &Cluster, proposal: Proposal) -> Result<Outcome, ProposeError> {
    let inner = &cluster.inner;
    let mut retry = Retry::new(inner);
    loop {
        let refused = match cluster.propose_local(proposal.clone()).await {
            Err(ProposeError::NotLeader(Some(leader))) if leader.0 != inner.identity.node => {
                let awaiting = inner.published.await_outcomes();
                match forward(inner, &leader, Request::Propose(proposal.0.clone())).await {
                    Ok(index) => return awaiting.outcome(index).ok_or(ProposeError::Unknown),
                    Err(error) => error,
                }
            }
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };
        retry.wait_for_leader(refused).await?;
    }
}

pub async fn barrier(inner: &Arc<Inner>) -> Result<(), ProposeError> {
    let mut retry = Retry::new(inner);
    loop {
        let written = tokio::time::timeout(inner.timing.proposal, inner.write_blank()).await;
        let refused = match written.unwrap_or(Err(ProposeError::Unknown)) {
            Err(ProposeError::NotLeader(Some(leader))) if leader.0 != inner.identity.node => {
                match forward(inner, &leader, Request::Barrier).await {
                    Ok(_) => return Ok(()),
                    Err(error) => error,
                }
            }
            Ok(_) => return Ok(()),
            Err(error) => error,
        };
        retry.wait_for_leader(refused).await?;
    }
}

/// Sends `request` to the leader, waits until its entry is applied locally, and returns the index.
async fn forward(inner: &Inner, (leader, peer): &Leader, request: Request) -> Result<u64, ProposeError> {
    let deadline = Instant::now() + inner.timing.proposal;
    let not_leader = || ProposeError::NotLeader(Some((*leader, peer.clone())));
    let link = inner.links.link(*leader, peer, Lane::Append).ok_or_else(not_leader)?;
    let is_long = matches!(&request, Request::Propose(command) if command.len() >= TRANSFER_LEN_MIN);
    let pending = if is_long { &inner.progress.long_proposals } else { &inner.progress.proposals }.begin();
    let reply = tokio::select! {
        biased;
        reply = link.call(request, inner.timing.proposal) => reply,
        () = until_replaced(inner, *leader) => Err(LinkError::TimedOut),
    };
    if reply.is_ok() {
        pending.complete()
    } else {
        drop(pending)
    }
    let index = match reply {
        Ok(Reply::Proposed(Ok(index))) => index,
        Ok(Reply::Proposed(Err(ProposalFailure::NotLeader(other)))) => {
            return Err(ProposeError::NotLeader(other));
        }
        Err(LinkError::Unreachable(_)) => return Err(not_leader()),
        Ok(_) | Err(LinkError::Failed(_) | LinkError::TimedOut) => return Err(ProposeError::Unknown),
    };
    let applied = tokio::time::timeout_at(deadline, inner.published.reached(index)).await;
    applied.map(|()| index).map_err(|_| ProposeError::Unknown)
}

/// Resolves when another node has led for a while. A former leader answers at once, unless the link to it has failed.
async fn until_replaced(inner: &Inner, leader: NodeId) {
    let mut was_replaced = false;
    loop {
        tokio::time::sleep(inner.timing.election_max).await;
        let is_replaced = inner.raft.status().leader.is_some_and(|current| current != leader);
        if std::mem::replace(&mut was_replaced, is_replaced) && is_replaced {
            return;
        }
    }
}

/// The retry state of a proposal that has not been appended.
struct Retry {
    until: Instant,
    pause: Duration,
    backoff: Backoff,
    /// Reused across attempts: a new receiver would report a change immediately and never wait.
    changes: MembershipWatch,
}

impl Retry {
    fn new(inner: &Inner) -> Retry {
        let until = Instant::now() + LEADER_WAIT_TIMEOUTS * inner.timing.election_max;
        Retry {
            until,
            pause: PAUSE_MIN,
            backoff: Backoff { first: PAUSE_MIN, longest: inner.timing.heartbeat },
            changes: inner.raft.membership_changes(),
        }
    }

    /// Waits until a retry may succeed. Returns `refused` if it is not `NotLeader` or the deadline has passed.
    async fn wait_for_leader(&mut self, refused: ProposeError) -> Result<(), ProposeError> {
        let ProposeError::NotLeader(_) = refused else { return Err(refused) };
        let left = self.until.saturating_duration_since(Instant::now());
        if left == Duration::ZERO {
            return Err(refused);
        }
        // Retry after a change of leader or members, or after a pause in case a link has come up.
        self.pause = match tokio::time::timeout(left.min(self.pause), self.changes.changed()).await {
            Ok(_) => PAUSE_MIN,
            Err(_) => self.backoff.after(self.pause),
        };
        Ok(())
    }
}
