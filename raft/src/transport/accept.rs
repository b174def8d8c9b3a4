//! Accepts, authenticates and dispatches inbound connections.
//!
//! ```text
//!   TCP ──> ALPN ─┬─ pontoon/1       certificate ─> member? ─> Hello ─> Welcome ─> serve
//!                 ├─ pontoon-join/1  no certificate ─────────> the join handler
//!                 └─ anything else   refused
//! ```
//!
//! An unauthenticated peer costs at most one handshake, and handshakes are limited in number (`slots`) and duration. A valid
//! certificate is not enough: the node must be a current member and use its recorded key. Each refusal is
//! counted, logged, and reported to the peer if it speaks this protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rustls::server::Acceptor;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::{StartHandshake, TlsStream};

use super::configs::TlsConfigs;
use super::context::{Authenticated, LinksContext};
use super::counters::LinkRefusal;
use super::descriptor::raise_stream;
use super::frame::{self, FrameError, GREETING_LEN_MAX};
use super::message::{Body, Frame, Hello, Welcome};
use super::slots::{Slot, Slots};
use super::tls::{ALPN_JOIN, ALPN_MEMBER, VERSION, tls_reason};
use super::wire::NO_REQUEST;
use super::{BoxFuture, Lane, dial, notice, serve};
use crate::pki;
use crate::pki::Subject;
use crate::state::addresses;

/// The longest duration of a join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);

/// The pause after a failed `accept`, for example when no descriptor is available.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A TLS connection without a client certificate.
pub type JoinStream = TlsStream<TcpStream>;

/// A handler for connections from nodes that are not yet members.
pub trait JoinHandler: Send + Sync + 'static {
    /// Serves one join connection to completion.
    fn join(&self, stream: JoinStream, from: SocketAddr) -> BoxFuture<'static, ()>;
}

/// The reason why a connection is refused.
#[derive(Debug)]
struct Refusal {
    reason: LinkRefusal,
    why: String,
    /// A start or stop of either node can cause it, so it is not logged as a warning.
    is_routine: bool,
}

impl Refusal {
    fn new(reason: LinkRefusal, why: impl Into<String>) -> Refusal {
        Refusal { reason, why: why.into(), is_routine: reason == LinkRefusal::Uninitialized }
    }

    /// Distinguishes an error of TLS from a connection that has closed.
    fn of_io(reason: LinkRefusal, error: &std::io::Error) -> Refusal {
        let tls = tls_reason(error);
        Refusal { reason, is_routine: tls.is_none(), why: tls.unwrap_or_else(|| error.to_string()) }
    }
}

/// Accepts connections until the task is aborted.
pub async fn listen(shared: Arc<LinksContext>, listeners: Vec<TcpListener>) {
    let slots = Slots::new();
    join_all(listeners.iter().map(|listener| accept_all(&shared, listener, &slots))).await;
}

async fn accept_all(shared: &Arc<LinksContext>, listener: &TcpListener, slots: &Slots) {
    loop {
        let accepted = listener.accept().await.and_then(|(tcp, from)| Ok((raise_stream(tcp)?, from)));
        let (tcp, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // The error concerns one connection or the process; the listener remains usable.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        match slots.acquire(from.ip(), shared.is_member_address(from.ip())) {
            Some(slot) => {
                drop(crate::task::spawn(Inbound { shared: shared.clone(), from }.receive(tcp, slot)))
            }
            None => shared.refuse(LinkRefusal::Busy, from, "too many connections a second"),
        }
    }
}

struct Inbound {
    shared: Arc<LinksContext>,
    from: SocketAddr,
}

impl Inbound {
    async fn receive(self, tcp: TcpStream, mut slot: Slot) {
        let evicted = || self.refuse(&Refusal::new(LinkRefusal::Busy, "too many concurrent connections"));
        let handshake = tokio::time::timeout(self.shared.timing.handshake, self.admit(tcp));
        let Some(admitted) = slot.hold(handshake).await else { return evicted() };
        match admitted {
            Ok(Ok(Admitted::Member(stream, member, lane, announced))) => {
                drop(slot);
                serve::serve(&self.shared, stream, member, lane, announced).await;
            }
            Ok(Ok(Admitted::Joiner(stream))) => slot.hold(self.join(stream)).await.unwrap_or_else(evicted),
            Ok(Err(refusal)) => self.refuse(&refusal),
            Err(_) => self.refuse(&Refusal {
                is_routine: true,
                ..Refusal::new(LinkRefusal::Handshake, "the handshake timed out")
            }),
        }
    }

    async fn admit(&self, tcp: TcpStream) -> Result<Admitted, Refusal> {
        let failed = |error| Refusal::of_io(LinkRefusal::Handshake, &error);
        let (me, configs) = self.shared.identity().ok_or_else(|| {
            Refusal::new(LinkRefusal::Uninitialized, "this node is starting or has not joined a cluster")
        })?;
        dial::configure_socket(&tcp, self.shared.timing.bulk.dead_after).map_err(failed)?;
        let start = LazyConfigAcceptor::new(Acceptor::default(), tcp).await.map_err(failed)?;
        if let Some(former) = notice::dialled_identity(self.shared.former_identities(), me.cluster, &start) {
            let (reason, why) = former.notify(me.cluster, start).await.map_err(failed)?;
            return Err(Refusal::new(reason, why));
        }
        match offered_alpn(&start) {
            Some(ALPN_MEMBER) => {
                let stream = start.into_stream(configs.member.clone()).await.map_err(failed)?;
                self.greet(stream, me, configs).await
            }
            Some(ALPN_JOIN) => {
                let stream = start.into_stream(configs.join.clone()).await.map_err(failed)?;
                Ok(Admitted::Joiner(stream))
            }
            _ => {
                // The handshake fails with an alert that informs the peer.
                drop(start.into_stream(configs.member.clone()).await);
                Err(Refusal::new(LinkRefusal::Protocol, "the peer offers no supported protocol"))
            }
        }
    }

    async fn greet(
        &self,
        mut stream: TlsStream<TcpStream>,
        me: Subject,
        configs: Arc<TlsConfigs>,
    ) -> Result<Admitted, Refusal> {
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let subject = certificate
            .ok_or_else(|| Refusal::new(LinkRefusal::Handshake, "the peer sent no certificate"))
            .and_then(|certificate| {
                pki::subject_of(certificate)
                    .map_err(|error| Refusal::new(LinkRefusal::OtherNode, error.to_string()))
            })?;
        let hello = match frame::read(&mut stream, GREETING_LEN_MAX).await {
            Ok((_, Body::Hello(hello))) => hello,
            Ok(_) => {
                return Err(Refusal::new(LinkRefusal::Greeting, "the peer's first message is not a Hello"));
            }
            Err(FrameError::Io(error)) => return Err(Refusal::of_io(LinkRefusal::Greeting, &error)),
            Err(error) => {
                let is_routine = matches!(error, FrameError::Closed);
                return Err(Refusal { reason: LinkRefusal::Greeting, why: error.to_string(), is_routine });
            }
        };
        let member = Authenticated { peer: subject, configs };
        let (answer, outcome) = match self.check_hello(&me, &member, &hello) {
            Ok(lane) => (Body::Welcome(Welcome { version: VERSION }), Ok(lane)),
            Err(refusal) => (Body::Refused(refusal.why.clone()), Err(refusal)),
        };
        let lost = |error| Refusal::of_io(LinkRefusal::Greeting, &error);
        if let Ok(Lane::Urgent) = outcome {
            // Register the session before the Welcome, because the peer's first datagram may overtake this connection.
            let session = self.shared.session(stream.get_ref().1, subject.node, me.node);
            session
                .and_then(|session| self.shared.register_session(&member, session))
                .map_err(|why| Refusal::new(LinkRefusal::Handshake, why))?;
        }
        if let Some(answer) = frame::encode(Frame::new(NO_REQUEST, answer), GREETING_LEN_MAX) {
            stream.write_all(answer.as_bytes()).await.map_err(lost)?;
            stream.flush().await.map_err(lost)?;
        }
        match outcome {
            Ok(lane) => Ok(Admitted::Member(stream, member, lane, addresses::parse(&hello.addresses))),
            Err(refusal) => {
                // The refused peer may already have disconnected.
                let _ = stream.shutdown().await;
                Err(refusal)
            }
        }
    }

    fn check_hello(&self, me: &Subject, member: &Authenticated, hello: &Hello) -> Result<Lane, Refusal> {
        let peer = &member.peer;
        if !(hello.version_min..=hello.version_max).contains(&VERSION) {
            let supported =
                format!("the peer supports protocol versions {} to {}", hello.version_min, hello.version_max);
            return Err(Refusal::new(
                LinkRefusal::Greeting,
                format!("{supported}, this node only {VERSION}"),
            ));
        }
        if peer.cluster != me.cluster || hello.cluster != me.cluster.0 {
            let why = format!("the peer belongs to cluster {}, this node to {}", peer.cluster, me.cluster);
            return Err(Refusal::new(LinkRefusal::OtherCluster, why));
        }
        if hello.from != peer.node.0 {
            let why = format!(
                "the peer claims to be node {}, but its certificate is for node {}",
                hello.from, peer.node
            );
            return Err(Refusal::new(LinkRefusal::OtherNode, why));
        }
        if hello.to != me.node.0 || peer.node == me.node {
            let why = format!("node {} dialled node {}, but this is node {}", peer.node, hello.to, me.node);
            return Err(Refusal::new(LinkRefusal::OtherNode, why));
        }
        if let Err((reason, why)) = self.shared.authorize(member) {
            // A peer without a majority may be left over from before a deliberate restore, and must not stop this node.
            if reason == LinkRefusal::NotMember
                && hello.leads
                && let Some(cluster) = self.shared.cluster().filter(|it| it.lacks_join_of(peer.node))
            {
                cluster.report_reverted(peer.node);
            }
            return Err(Refusal::new(reason, why));
        }
        // Two processes with one identity, as after a disk was cloned, could each cast its vote.
        if let Some(address) = self.shared.connected_elsewhere(peer.node, &addresses::parse(&hello.addresses))
        {
            let why = format!("node {} still answers at {address}", peer.node);
            return Err(Refusal::new(LinkRefusal::OtherNode, why));
        }
        // A peer that is too old would compute a different state, and is about to stop for that reason.
        let current_version =
            self.shared.cluster().and_then(|cluster| Some(cluster.state().cluster()?.version));
        if let Some(needs) = current_version.filter(|needs| hello.max_cluster_version < *needs) {
            let supported =
                format!("node {} supports cluster version {}", peer.node, hello.max_cluster_version);
            return Err(Refusal::new(
                LinkRefusal::TooOld,
                format!("{supported}, but the cluster is at version {needs}"),
            ));
        }
        Lane::from_number(hello.lane)
            .ok_or_else(|| Refusal::new(LinkRefusal::Greeting, format!("unknown lane {}", hello.lane)))
    }

    async fn join(&self, stream: JoinStream) {
        let Some(handler) = self.shared.join_handler() else {
            self.refuse(&Refusal::new(LinkRefusal::Uninitialized, "this node does not accept joins"));
            return;
        };
        if tokio::time::timeout(JOIN_TIMEOUT, handler.join(stream, self.from)).await.is_err() {
            self.refuse(&Refusal::new(LinkRefusal::Handshake, "the join timed out"));
        }
    }

    fn refuse(&self, refusal: &Refusal) {
        let Refusal { reason, why, is_routine } = refusal;
        if !is_routine {
            self.shared.refuse(*reason, self.from, why);
        } else if self.shared.counters.count(*reason) {
            tracing::info!(from = %self.from, reason = reason.label(), %why, "refused a connection");
        }
    }
}

enum Admitted {
    Member(TlsStream<TcpStream>, Authenticated, Lane, Vec<SocketAddr>),
    Joiner(JoinStream),
}

/// Returns the first of the peer's protocols that this node supports.
fn offered_alpn(start: &StartHandshake<TcpStream>) -> Option<&'static [u8]> {
    start.client_hello().alpn()?.find_map(|name| [ALPN_MEMBER, ALPN_JOIN].into_iter().find(|it| *it == name))
}
