//! How a machine gets into the cluster: an administrator has made a token, and says `pontoon join` there.
//!
//! ```text
//!   newcomer ── raft::join::ask_over ──> visitor ──> raft::join::Door of any member ──> log
//! ```
//!
//! Both ends are the real ones. What is between them is not: no TLS, which has tests of its own, and no broken network.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use node::daemon::commands::membership::{ANSWER_WITHIN, ASK_AGAIN, TOKEN_TTL_MAX};
use node::io::clock::{Clock, SystemClock};
use raft::join::{Applicant, JoinToken, ask_over};
use raft::state::{Command, CreateToken, NewMember, Suffrage};
use raft::{Admission, Cluster, Vacant};
use tokio::io::DuplexStream;

/// More than any run needs.
const USES: u32 = 10_000;

/// Octets that may be on their way to one end.
const ROOM: usize = 64 * 1024;

/// The newcomer's connection, and its address.
pub type Visitor = (DuplexStream, SocketAddr);

#[derive(Clone, Default)]
pub struct Lobby(Arc<Mutex<Room>>);

#[derive(Default)]
struct Room {
    token: Option<JoinToken>,
    visitors: VecDeque<Visitor>,
}

impl Lobby {
    fn lock(&self) -> MutexGuard<'_, Room> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the token. On the founder.
    pub async fn open(&self, cluster: &Cluster) {
        let token = JoinToken::generate(cluster.authority());
        let (id, proof, at) = (token.id, token.proof(), SystemClock.utc());
        let expires_at = at.after(TOKEN_TTL_MAX.as_millis() as u64);
        let create = CreateToken { id, proof, role: Suffrage::Voter, uses: USES, expires_at, at };
        cluster.propose(Command::CreateToken(create)).await.expect("nothing fails so early");
        self.lock().token = Some(token);
    }

    /// The next one that wants to be taken in.
    pub fn visitor(&self) -> Option<Visitor> {
        self.lock().visitors.pop_front()
    }

    /// Asks until somebody takes this machine in.
    pub async fn join(&self, vacant: Vacant, me: &NewMember) -> Cluster {
        let admission = loop {
            if let Some(admission) = self.ask(&vacant, me).await {
                break admission;
            }
            tokio::time::sleep(ASK_AGAIN).await;
        };
        vacant.join(admission).await.expect("an empty directory can be bound")
    }

    async fn ask(&self, vacant: &Vacant, me: &NewMember) -> Option<Admission> {
        let token = self.lock().token.clone()?;
        let key = vacant.joining_key(&token.authority).expect("there is room for a key");
        let (ours, theirs) = tokio::io::duplex(ROOM);
        let from = me.address.parse().expect("machines have addresses");
        self.lock().visitors.push_back((theirs, from));
        let applicant = Applicant { me, key: &key, token: &token };
        // Whatever is wrong now: the administrator tries again.
        ask_over(ours, "a member", &applicant, ANSWER_WITHIN).await.ok()
    }
}
