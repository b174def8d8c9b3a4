//! Captures one peer's packets on every gateway (docs/operate/troubleshooting.md).
//!
//! ```text
//!   command ── poll ──> any node ── poll ──> each gateway: session <── copies ── a tap in each worker
//! ```
//!
//! The first poll that reaches a node starts its session, and a session without polls ends. So a node that restarts or
//! joins takes part without further steps, and no capture outlives its command. Nothing is written to the log.
//!
//! | file | contents |
//! |---|---|
//! | `session` | one capture on one node |
//! | `attribution` | the IKE messages that precede their peer's authentication |
//! | `ip` | the outer headers of a captured packet |
//! | `keys` | the lines of Wireshark's key tables |

mod attribution;
mod ip;
mod keys;
mod session;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;

use ipsec::record::IkeRecord;
use ipsec::types::{ChildSpi, Spi};
use node_api::capture::{Batch, Captured, NodePoll};
use node_api::error::UserError;
use node_control::{ControlResult, Handle, call};
use node_datapath::DatapathHandle;
use node_datapath::tap::Records;
use node_observe::Observe;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use self::session::{Poll, Session};
use crate::cluster::member_watch::MemberWatch;
use crate::cluster::method;
use crate::daemon::Daemon;
use crate::segment::mailboxes::Mailboxes;

/// Maximum number of concurrent captures.
const CAPTURES_MAX: usize = 4;

/// Number of polls that may wait for a session.
const POLLS_MAX: usize = 4;

/// The handles that sessions use, and the running sessions by the ID of their capture.
struct Sessions {
    member: MemberWatch,
    worker: DatapathHandle,
    mailboxes: Mailboxes,
    observe: Observe,
    running: Mutex<HashMap<u64, mpsc::Sender<Poll>>>,
}

impl Handle<call::Capture> for Daemon {
    async fn handle(&self, call::Capture(poll): call::Capture) -> ControlResult<Captured> {
        self.member()?;
        let gateways = self.all_gateways();
        let (batches, unanswered) = self
            .fan_out_documents(gateways, method::CAPTURE, |member| NodePoll {
                capture: poll.capture.clone(),
                stop: poll.stop,
                received: poll.received.get(&member.name).copied(),
            })
            .await;
        Ok(Captured { batches: batches.into_iter().collect(), unanswered })
    }
}

impl Daemon {
    /// Registers the handler of a gateway's polls.
    pub(crate) fn serve_captures(&self) {
        let sessions = Arc::new(Sessions {
            member: self.member.clone(),
            worker: self.worker.clone(),
            mailboxes: self.mailboxes.clone(),
            observe: self.observe.clone(),
            running: Mutex::default(),
        });
        self.serve_documents(method::CAPTURE, move |poll: NodePoll, via: String| {
            let sessions = sessions.clone();
            async move { sessions.poll(poll, via).await }
        });
    }
}

impl Sessions {
    async fn poll(&self, poll: NodePoll, via: String) -> ControlResult<Batch> {
        let session = self.find_or_start(&poll, via)?;
        let (reply, batch) = oneshot::channel();
        let ended = || UserError::failed("the capture has ended there");
        session.send((poll, reply)).await.map_err(|_| ended())?;
        batch.await.map_err(|_| ended())
    }

    fn find_or_start(&self, poll: &NodePoll, via: String) -> ControlResult<mpsc::Sender<Poll>> {
        let mut running = self.running.lock();
        running.retain(|_, session| !session.is_closed());
        if let Some(session) = running.get(&poll.capture.id) {
            return Ok(session.clone());
        }
        if poll.stop {
            return Err(UserError::failed("the capture was not running there"));
        }
        if running.len() >= CAPTURES_MAX {
            return Err(UserError::failed(format!("it already runs {CAPTURES_MAX} captures")));
        }
        let cluster = self.member.get().ok_or_else(|| UserError::failed("it is still starting"))?;
        let (polls, queue) = mpsc::channel(POLLS_MAX);
        let (mailboxes, observe) = (self.mailboxes.clone(), self.observe.clone());
        let session =
            Session::new(poll.capture.clone(), via, Arc::new(ClusterRecords(cluster)), mailboxes, observe);
        raft::task::spawn(session.run(self.worker.clone(), queue));
        running.insert(poll.capture.id, polls.clone());
        Ok(polls)
    }
}

/// The records of the replicated state.
#[derive(Debug)]
struct ClusterRecords(raft::Cluster);

impl Records for ClusterRecords {
    fn ike(&self, spi: Spi) -> Option<Arc<IkeRecord>> {
        self.0.state().record(spi).cloned()
    }

    fn of_child(&self, spi_in: ChildSpi) -> Option<Arc<IkeRecord>> {
        self.0.state().find_child(spi_in).map(|(record, _)| record.clone())
    }
}
