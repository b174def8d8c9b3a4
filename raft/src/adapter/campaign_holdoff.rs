//! After granting a vote, a node does not start an election for one heartbeat interval.
//!
//! ```text
//!   vote request ── the vote is flushed ── granted ── one heartbeat ──>
//!   └───────────────────────── no campaign ──────────────────────────┘
//! ```
//!
//! Until a vote is on disk, the node's status still names the old leader, and no lease protects the new one. A campaign
//! at that point would depose the winner without reaching a majority itself, and all nodes would wait for a timeout.
//! The hold-off does not affect Raft's own timers.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::transport::Reply;

pub(super) struct CampaignHoldoff {
    duration: Duration,
    /// The time of the last granted vote or pre-vote. Locked while a request is being decided.
    granted_at: Mutex<Option<Instant>>,
}

impl CampaignHoldoff {
    pub fn new(duration: Duration) -> CampaignHoldoff {
        CampaignHoldoff { duration, granted_at: Mutex::new(None) }
    }

    /// Awaits the response to a vote request, and starts the hold-off if the vote was granted.
    pub async fn observe(
        &self,
        answer: impl Future<Output = Result<Reply, String>>,
    ) -> Result<Reply, String> {
        let mut granted_at = self.granted_at.lock().await;
        let reply = answer.await?;
        if matches!(reply, Reply::Vote(answer) if answer.granted) {
            *granted_at = Some(Instant::now());
        }
        Ok(reply)
    }

    pub fn allows_campaign(&self) -> bool {
        self.granted_at.try_lock().is_ok_and(|at| at.is_none_or(|at| at.elapsed() >= self.duration))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Vote;
    use crate::transport::RequestVoteReply;

    #[tokio::test]
    async fn granted_vote_holds_off_campaign() {
        let (running, over) = (Duration::MAX, Duration::ZERO);
        for (granted, duration, allowed) in
            [(true, running, false), (true, over, true), (false, running, true)]
        {
            let holdoff = CampaignHoldoff::new(duration);
            assert!(holdoff.allows_campaign());
            let answer = async {
                assert!(!holdoff.allows_campaign(), "while the vote is flushed");
                let vote = Vote { term: 2, node: 7, committed: false };
                Ok(Reply::Vote(RequestVoteReply { vote, granted, last: None, integrity: None }))
            };
            holdoff.observe(answer).await.unwrap();
            assert_eq!(holdoff.allows_campaign(), allowed, "granted: {granted}, for {duration:?}");
        }
    }
}
