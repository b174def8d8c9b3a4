//! Who has just backed a candidate does not campaign against it.
//!
//! ```text
//!   a ballot comes ── the vote is flushed ── granted ── one heartbeat ──>
//!   └───────────────────── no campaign of our own ─────────────────────┘
//! ```
//!
//! Until a vote is on the disk the status of a node names the old leader, and no lease protects the new one yet. A campaign
//! then deposes the winner and finds no majority itself: all wait for a timeout. Raft's own timers are not held back by this.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::transport::Reply;

pub(super) struct Courtesy {
    lasts: Duration,
    /// When a vote or a pre-vote was last granted. Locked while one is being decided.
    granted_at: Mutex<Option<Instant>>,
}

impl Courtesy {
    pub fn new(lasts: Duration) -> Courtesy {
        Courtesy { lasts, granted_at: Mutex::new(None) }
    }

    /// Waits for the answer to a ballot, and notes it.
    pub async fn note(&self, answer: impl Future<Output = Result<Reply, String>>) -> Result<Reply, String> {
        let mut granted_at = self.granted_at.lock().await;
        let reply = answer.await?;
        if matches!(reply, Reply::Vote(answer) if answer.granted) {
            *granted_at = Some(Instant::now());
        }
        Ok(reply)
    }

    pub fn allows_campaign(&self) -> bool {
        self.granted_at.try_lock().is_ok_and(|at| at.is_none_or(|at| at.elapsed() >= self.lasts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Vote;
    use crate::transport::BallotAnswer;

    #[tokio::test]
    async fn nobody_campaigns_against_whom_he_backs() {
        let (running, over) = (Duration::MAX, Duration::ZERO);
        for (granted, lasts, allowed) in [(true, running, false), (true, over, true), (false, running, true)]
        {
            let courtesy = Courtesy::new(lasts);
            assert!(courtesy.allows_campaign());
            let answer = async {
                assert!(!courtesy.allows_campaign(), "while the vote is flushed");
                let vote = Vote { term: 2, node: 7, committed: false };
                Ok(Reply::Vote(BallotAnswer { vote, granted, last: None, integrity: None }))
            };
            courtesy.note(answer).await.unwrap();
            assert_eq!(courtesy.allows_campaign(), allowed, "granted: {granted}, for {lasts:?}");
        }
    }
}
