//! Transfers the leadership to another voter.
//!
//! openraft's target refuses a transfer unless it has flushed the leader's last entry within an election timeout. The leader
//! then campaigns, and wins with its longer log.

use std::time::Duration;

use tokio::time::Instant;

use super::{Cluster, PROPOSALS_MAX};
use crate::state::NodeId;
use crate::types::{ProposeError, Role};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Cluster {
    /// Transfers leadership to `to`, a voter with the complete log, without an election timeout. Returns once this node
    /// has stepped down, or fails after the proposal timeout if it is still the leader.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ProposeError> {
        self.inner.raft.transfer_leader(to).await?;
        self.until_stepped_down().await
    }

    /// Like `transfer_leader`, but first pauses new proposals until `to` has the complete log. Over a lossy link, it would
    /// otherwise always lag.
    pub async fn transfer_leader_after_catch_up(&self, to: NodeId) -> Result<(), ProposeError> {
        // The semaphore is fair, so later proposals wait from the first poll on.
        let pause = async {
            let _slots = self.inner.proposals.acquire_many(PROPOSALS_MAX as u32).await;
            std::future::pending().await
        };
        let request = async {
            self.until_caught_up(to).await;
            self.inner.raft.transfer_leader(to).await
        };
        tokio::select! {
            biased;
            () = pause => {}
            requested = request => requested?,
        }
        self.until_stepped_down().await
    }

    /// The wait is short if proposals could commit without `node`, because followers would report a longer one as a fault.
    async fn until_caught_up(&self, node: NodeId) {
        let (started, timing) = (Instant::now(), self.inner.timing);
        loop {
            let status = self.status();
            let lags = self.matched().get(&node).is_some_and(|matched| *matched < status.last_log);
            let could_commit = status.committed >= status.last_log;
            let limit = if could_commit { 3 * timing.election_min } else { timing.lag_max() };
            if !lags || started.elapsed() >= limit {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn until_stepped_down(&self) -> Result<(), ProposeError> {
        let stepped_down = async {
            while self.status().role == Role::Leader {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(self.inner.timing.proposal, stepped_down)
            .await
            .map_err(|_| ProposeError::Unknown)
    }
}
