//! The member's side of the join protocol: checks the token and the name, commits the new member, and signs its
//! certificate.
//!
//! Any member can admit a node, because the command is forwarded to the leader and the CA key is replicated. Nothing is
//! written to the log for a peer that does not know a token's secret (I11).

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crypto::Secret;
use ipsec::types::Millis;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::Instant;

use super::message::{
    self, Admitted, Outcome, RefusalKind, Refused, Request, Response, VERSION, WITNESS_VERSION,
};
use super::token;
use crate::cluster::Cluster;
use crate::pki;
use crate::pki::PublicKey;
use crate::state::{AddMember, Command, Effect, NewMember, NodeId, Refusal, State, TokenId, TokenUse};
use crate::transport::{BoxFuture, JoinHandler, JoinStream, LinkState, Peers};
use crate::types::{ProposeError, Role};

/// The time that a joining node has to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The time for which a follower waits for a token that was just created on another node.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for which a member must be unreachable before its name can be reused, so that a flapping link is not
/// mistaken for a failure.
const DOWN_TIME_MIN: Duration = Duration::from_secs(1);

/// The time to wait for the takeover of a replaced member's segments, and the polling interval.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the current cluster handle, or `None` while this node is not a member.
type ClusterSource = Arc<dyn Fn() -> Option<Cluster> + Send + Sync>;

#[derive(Clone)]
pub struct JoinServer {
    peers: watch::Receiver<Peers>,
    member: ClusterSource,
    /// UTC, for expiry.
    now: Arc<dyn Fn() -> Millis + Send + Sync>,
}

/// The reason why a join is refused.
#[derive(Debug)]
struct Rejection(RefusalKind, String);

impl Rejection {
    fn permanent(why: impl Into<String>) -> Rejection {
        Rejection(RefusalKind::Final, why.into())
    }

    fn temporary(why: impl Into<String>) -> Rejection {
        Rejection(RefusalKind::Later, why.into())
    }
}

impl JoinServer {
    pub fn new(
        peers: watch::Receiver<Peers>,
        member: impl Fn() -> Option<Cluster> + Send + Sync + 'static,
        now: impl Fn() -> Millis + Send + Sync + 'static,
    ) -> JoinServer {
        JoinServer { peers, member: Arc::new(member), now: Arc::new(now) }
    }

    /// Serves a join request from a node that has already authenticated this member.
    pub async fn serve(self, mut stream: impl AsyncRead + AsyncWrite + Unpin, from: SocketAddr) {
        let received = tokio::time::timeout(REQUEST_TIMEOUT, message::receive::<Request>(&mut stream)).await;
        let Ok(Ok(request)) = received else {
            tracing::warn!(%from, "no valid join request received");
            return;
        };
        let name = request.name.clone();
        let outcome = match self.admit(request, from).await {
            Ok(admitted) => Outcome::Admitted(admitted),
            Err(Rejection(kind, why)) => {
                tracing::warn!(%from, name, %why, "refused a join");
                Outcome::Refused(Refused { kind: kind as u32, why })
            }
        };
        // If the response is lost, the joining node retries.
        let _ = message::send(&mut stream, &Response { outcome: Some(outcome) }).await;
        let _ = stream.shutdown().await;
    }

    async fn admit(&self, request: Request, from: SocketAddr) -> Result<Admitted, Rejection> {
        let Request { version, token, secret, name, software, max_version, public_key, witness, .. } =
            request;
        let address = if request.addresses.is_empty() { request.address } else { request.addresses };
        let proof = token::proof(&Secret::from(secret));
        if !(VERSION..=WITNESS_VERSION).contains(&version) {
            return Err(Rejection::permanent(format!(
                "this cluster supports join protocol versions {VERSION} to {WITNESS_VERSION}, not {version}"
            )));
        }
        let cluster = (self.member)()
            .ok_or_else(|| Rejection::temporary("the contacted node is not a member of a cluster yet"))?;
        let key = PublicKey::parse(&public_key).map_err(|error| Rejection::permanent(error.to_string()))?;
        let token = TokenUse { id: TokenId(token), proof };
        let known = cluster.state().members().by_name_and_key(&name, key.hash()).map(|member| member.id);
        let node = match known {
            // A retry after a lost response. The certificate is useless without the private key.
            Some(node) => {
                tracing::debug!(%from, name, node = node.0, "answered a repeated join");
                node
            }
            None => {
                self.check_token(&cluster, &token).await?;
                let member = NewMember { name: name.clone(), address, software, max_version };
                let node = self.add(&cluster, member, &key, token, witness).await?;
                tracing::info!(%from, name, node = node.0, "admitted a node to the cluster");
                node
            }
        };
        let state = cluster.state();
        let info =
            state.cluster().ok_or_else(|| Rejection::temporary("the cluster is still being created"))?;
        let certificate = pki::issue(info.id, &info.ca, node, &key)
            .map_err(|error| Rejection::permanent(error.to_string()))?;
        Ok(Admitted {
            cluster_name: info.name.clone(),
            node: node.0,
            certificate,
            ca_certificate: info.ca.certificate.clone(),
        })
    }

    async fn check_token(&self, cluster: &Cluster, token: &TokenUse) -> Result<(), Rejection> {
        let deadline = Instant::now() + TOKEN_TIMEOUT;
        loop {
            let checked = cluster.state().tokens().check_use(token, (self.now)()).map(drop);
            match checked {
                Err(Refusal::TokenUnknown)
                    if cluster.status().role != Role::Leader && Instant::now() < deadline =>
                {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                checked => return checked.map_err(|refusal| Rejection::permanent(refusal.to_string())),
            }
        }
    }

    /// Commits `AddMember` or `AddWitness`, and returns the id of the new member.
    async fn add(
        &self,
        cluster: &Cluster,
        member: NewMember,
        key: &PublicKey,
        token: TokenUse,
        witness: bool,
    ) -> Result<NodeId, Rejection> {
        let deadline = Instant::now() + TAKEOVER_TIMEOUT;
        loop {
            let state = cluster.state();
            let replaces = self.predecessor(cluster, &state, &member.name).await?;
            // Check locally first, because a refused command would also occupy a log entry.
            let owns = replaces.is_some_and(|node| state.segments().owned_by(node).next().is_some());
            if owns && Instant::now() < deadline {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            if owns {
                return Err(Rejection::temporary(Refusal::OwnsSegments.to_string()));
            }
            let add =
                AddMember { member: member.clone(), key: key.hash(), token, replaces, at: (self.now)() };
            let command = if witness { Command::AddWitness(add) } else { Command::AddMember(add) };
            match cluster.propose(command).await {
                Ok(committed) => match committed.effect {
                    Effect::Joined(node) => return Ok(node),
                    other => {
                        return Err(Rejection::temporary(format!(
                            "unexpected result of the join: {other:?}"
                        )));
                    }
                },
                Err(ProposeError::Refused(Refusal::OwnsSegments)) => {
                    return Err(Rejection::temporary(Refusal::OwnsSegments.to_string()));
                }
                Err(ProposeError::Refused(refusal @ Refusal::SoftwareTooOld { .. })) => {
                    return Err(Rejection(RefusalKind::TooOld, refusal.to_string()));
                }
                Err(ProposeError::Refused(refusal @ Refusal::VersionTooLow { .. })) => {
                    return Err(Rejection::permanent(format!(
                        "a list in `advertise` {refusal}: run `pontoon upgrade` first, or advertise one address"
                    )));
                }
                Err(ProposeError::Refused(refusal)) => return Err(Rejection::permanent(refusal.to_string())),
                Err(ProposeError::NotLeader(_)) => {
                    return Err(Rejection(RefusalKind::NoQuorum, "the cluster has no leader".into()));
                }
                Err(error) => return Err(Rejection::temporary(error.to_string())),
            }
        }
    }

    /// Returns the member with this name if it is down and can be replaced. Fails if it is up.
    async fn predecessor(
        &self,
        cluster: &Cluster,
        state: &State,
        name: &str,
    ) -> Result<Option<NodeId>, Rejection> {
        let Some(member) = state.members().by_name(name) else { return Ok(None) };
        let up = || Rejection::permanent(format!("a member named {name} is up (node {})", member.id));
        if member.id == cluster.node() {
            return Err(up());
        }
        let deadline = Instant::now() + 2 * DOWN_TIME_MIN;
        loop {
            let link = self.peers.borrow().get(&member.id).cloned();
            match link {
                Some(link) if link.state == LinkState::Up => return Err(up()),
                Some(link) if link.since.elapsed() < DOWN_TIME_MIN && Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                _ => return Ok(Some(member.id)),
            }
        }
    }
}

impl JoinHandler for JoinServer {
    fn join(&self, stream: JoinStream, from: SocketAddr) -> BoxFuture<'static, ()> {
        Box::pin(self.clone().serve(stream, from))
    }
}

impl fmt::Debug for JoinServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinServer")
    }
}
