//! Simulates how a machine joins: an administrator has created a token, and runs `pontoon join` there.
//!
//! ```text
//!   new node ── join client ──> in-memory connection ──> join server of any member ──> log
//! ```
//!
//! Both ends are the real code. The connection is simulated, without TLS (which has its own tests) or network faults.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use node_daemon::commands::membership::{JOIN_REQUEST_TIMEOUT, JOIN_RETRY_INTERVAL, TOKEN_TTL_MAX};
use node_io::clock::{Clock, SystemClock};
use parking_lot::{Mutex, MutexGuard};
use raft::join::{Applicant, JoinToken, request_admission_over};
use raft::state::{Command, CreateToken, NewMember, Suffrage};
use raft::{Admission, Cluster, Uninitialized};
use tokio::io::DuplexStream;

/// The token's use limit, more than any run needs.
const USES: u32 = 10_000;

/// Buffer size of a connection in each direction, in bytes.
const BUFFER_BYTES: usize = 64 * 1024;

/// The server end of a joining node's connection, and the node's address.
pub type PendingJoin = (DuplexStream, SocketAddr);

#[derive(Clone, Default)]
pub struct Joins(Arc<Mutex<JoinState>>);

#[derive(Default)]
struct JoinState {
    token: Option<JoinToken>,
    pending: VecDeque<PendingJoin>,
}

impl Joins {
    fn lock(&self) -> MutexGuard<'_, JoinState> {
        self.0.lock()
    }

    /// Creates the join token. Call it on the bootstrapping node.
    pub async fn create_token(&self, cluster: &Cluster) {
        let token = JoinToken::generate(cluster.ca_fingerprint());
        let (id, proof, at) = (token.id, token.proof(), SystemClock.utc());
        let expires_at = at.after(TOKEN_TTL_MAX.as_millis() as u64);
        let create = CreateToken { id, proof, role: Suffrage::Voter, uses: USES, expires_at, at };
        cluster.propose(Command::CreateToken(create)).await.expect("no fault is injected during bootstrap");
        self.lock().token = Some(token);
    }

    /// Replaces the token. Without one, no machine joins.
    pub fn replace_token(&self, token: Option<JoinToken>) -> Option<JoinToken> {
        std::mem::replace(&mut self.lock().token, token)
    }

    /// Returns the next pending join request.
    pub fn next_pending(&self) -> Option<PendingJoin> {
        self.lock().pending.pop_front()
    }

    /// Retries until a member admits this machine.
    pub async fn join(&self, uninitialized: Uninitialized, me: &NewMember, witness: bool) -> Cluster {
        let admission = loop {
            if let Some(admission) = self.request_admission(&uninitialized, me, witness).await {
                break admission;
            }
            tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
        };
        uninitialized.join(admission).await.expect("an empty directory can be bound")
    }

    async fn request_admission(
        &self,
        uninitialized: &Uninitialized,
        me: &NewMember,
        witness: bool,
    ) -> Option<Admission> {
        let token = self.lock().token.clone()?;
        let key = uninitialized.joining_key(&token.ca_fingerprint).expect("store the joining key");
        let (ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
        let from = raft::state::addresses::first(&me.address).parse().expect("machines have addresses");
        self.lock().pending.push_back((theirs, from));
        let applicant = Applicant { me, key: &key, token: &token, witness };
        // On any error, the administrator retries.
        request_admission_over(ours, "a member", &applicant, JOIN_REQUEST_TIMEOUT).await.ok()
    }
}
