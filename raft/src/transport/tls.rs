//! `TlsLinks`: this node's connections to all other members, over mutual TLS 1.3.
//!
//! ```text
//!   bind ─> set_credentials ─┬─> accepts members and joining nodes
//!           attach ──────────┴─> follows the membership: one connection per lane to each other member
//!   detach ─> closes everything
//! ```
//!
//! Each node dials every other node on four lanes, so each pair has eight connections. A node sends requests on the
//! connections that it dialled and responds on those that it accepted. All are established in advance.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fmt, io};

use rustls::{AlertDescription, CertificateError};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use super::configs::{KEYS_CHANGED, TlsConfigs};
use super::context::{LinksContext, MemberState, PeerRpcHandler, StallAllowance, Task, follow_membership};
use super::counters::LinkCounters;
use super::message::Body;
use super::notice::FormerIdentity;
use super::paths::PathState;
use super::peers::Peers;
use super::session::Session;
use super::{Attachment, JoinHandler, Lane, Link, LinkError, Links, accept, listener};
use crate::pki::{Credentials, PkiError, Subject, Trust};
use crate::state::{NodeId, addresses};
use crate::store::Peer;
use crate::timing::Timing;

/// The ALPN identifiers (RFC 7301) for members and for joining nodes.
pub const ALPN_MEMBER: &[u8] = b"pontoon/1";
pub const ALPN_JOIN: &[u8] = b"pontoon-join/1";

/// The version of the protocol that follows the greeting.
pub const VERSION: u32 = 1;

/// A handle to this node's links. Clones share the same connections.
#[derive(Clone)]
pub struct TlsLinks {
    shared: Arc<LinksContext>,
}

impl TlsLinks {
    /// Listens on `advertise`. All connections are refused until this node is a member.
    pub async fn bind(advertise: SocketAddr, timing: &Timing) -> io::Result<TlsLinks> {
        TlsLinks::bind_all(advertise, &[], timing).await.map_err(|(_, error)| error)
    }

    /// Like `bind`, with the addresses of `further` paths. An error names the address that failed.
    pub async fn bind_all(
        first: SocketAddr,
        further: &[SocketAddr],
        timing: &Timing,
    ) -> Result<TlsLinks, (SocketAddr, io::Error)> {
        let listeners = listener::open_all(&[&[first], further].concat())?;
        let listening: io::Result<_> = listeners.iter().map(TcpListener::local_addr).collect();
        let shared = Arc::new(LinksContext::new(listening.map_err(|error| (first, error))?, timing));
        let listening = Task::spawn(accept::listen(shared.clone(), listeners));
        shared.member_state().listening = Some(listening);
        Ok(TlsLinks { shared })
    }

    /// Returns the first listening address.
    pub fn address(&self) -> SocketAddr {
        self.shared.listening[0]
    }

    /// Makes this node tell each member that it dials where it listens. Call it before the node becomes a member.
    pub fn announce(&self) {
        self.shared.announced.get_or_init(|| addresses::join(&self.shared.listening));
    }

    /// Sets the state of all paths to `node`. Connections on a path that has failed move to another.
    pub fn set_paths(&self, node: NodeId, paths: &[(SocketAddr, PathState)]) {
        self.shared.paths.set(node, paths);
    }

    /// Returns the reachability of the members, updated as soon as a connection is made or lost.
    pub fn peers(&self) -> watch::Receiver<Peers> {
        self.shared.peer_table.watch()
    }

    /// Returns the session for sealing datagrams to `node`, once it has been dialled.
    pub fn session_to(&self, node: NodeId) -> Option<Arc<Session>> {
        self.shared.sessions.to(node)
    }

    /// Returns the session with the id from an inbound datagram.
    pub fn session(&self, id: u64) -> Option<Arc<Session>> {
        self.shared.sessions.from(id)
    }

    /// Returns the ids that `session` may know.
    pub fn session_ids(&self) -> Vec<u64> {
        self.shared.sessions.inbound_ids()
    }

    /// Sends an RPC to `node`. After `Unreachable`, nothing was sent; after any other error, the request may have
    /// arrived.
    pub async fn rpc(&self, node: NodeId, payload: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, LinkError> {
        let started = Instant::now();
        let unreachable = || LinkError::Unreachable(format!("no link to node {node}"));
        let lanes = self.shared.lanes(node).ok_or_else(unreachable)?;
        let wire = lanes.wire_after_switch(Lane::Rpc, self.shared.timing.connect.min(timeout)).await;
        let (wire, left) = (wire.ok_or_else(unreachable)?, timeout.saturating_sub(started.elapsed()));
        match wire.request(Body::RpcRequest(payload), left).await? {
            Body::RpcResponse(payload) => Ok(payload),
            _ => Err(LinkError::Failed("the response does not match the request".into())),
        }
    }

    /// Sets the handler for inbound RPCs. Call it once, before the node becomes a member. The handler runs on the
    /// caller's runtime, so that it cannot delay the links.
    pub fn on_rpc(&self, handler: PeerRpcHandler) {
        let set = self.shared.on_rpc.set((handler, Handle::current()));
        assert!(set.is_ok(), "the RPC handler is set only once");
    }

    /// Sets the handler for joining nodes. Call it once.
    pub fn on_join(&self, handler: Arc<dyn JoinHandler>) {
        assert!(self.shared.on_join.set(handler).is_ok(), "the join handler is set only once");
    }

    /// Keeps a silent connection open for that much longer. Only the first call has an effect.
    pub fn allow_stalls(&self, allowance: StallAllowance) {
        let _ = self.shared.stall_allowance.set(allowance);
    }

    pub fn counters(&self) -> &LinkCounters {
        &self.shared.counters
    }
}

impl Links for TlsLinks {
    fn link(&self, to: NodeId, _: &Peer, lane: Lane) -> Option<Arc<dyn Link>> {
        self.shared.lanes(to)?.open_wire(lane).map(|wire| wire as Arc<dyn Link>)
    }

    fn set_credentials(&self, credentials: &Credentials, trust: &Trust) -> Result<(), PkiError> {
        let (me, configs) = (credentials.subject()?, Arc::new(TlsConfigs::new(credentials, trust)?));
        let mut member_state = self.shared.member_state();
        let MemberState { identity, attachment, peers, accepted, outbound, .. } = &mut *member_state;
        let has_new_key = identity.replace((me, configs.clone())).is_some_and(|(before, _)| before != me);
        let Some(attachment) = attachment.as_ref() else { return Ok(()) };
        let is_admitted = |peer: &Subject| configs.authorize(attachment, peer).is_ok();
        accepted.retain(|_, inbound| is_admitted(&inbound.peer));
        self.shared.sessions.retain_inbound(|node, key| is_admitted(&Subject { node, key, ..me }));
        for (_, (peer, wire)) in outbound.extract_if(|_, (peer, _)| has_new_key || !is_admitted(peer)) {
            if let Some((dialled, wire)) = peers.get(&peer.node).zip(wire.upgrade()) {
                dialled.lanes.begin_switch();
                wire.end(KEYS_CHANGED);
            }
        }
        Ok(())
    }

    fn set_former_credentials(&self, former: &[Credentials]) -> Result<(), PkiError> {
        self.shared.member_state().former =
            former.iter().map(FormerIdentity::new).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn appended_bytes(&self) -> u64 {
        self.shared.appended_bytes.load(Ordering::Relaxed)
    }

    fn attach(&self, attachment: Attachment) {
        let membership = attachment.membership.clone();
        let mut member_state = self.shared.member_state();
        member_state.attachment = Some(attachment);
        member_state.following = Some(Task::spawn(follow_membership(self.shared.clone(), membership)));
        if member_state.listening.is_none() {
            member_state.listening = Some(Task::spawn(listen_again(self.shared.clone())));
        }
    }

    fn detach(&self) {
        let mut member_state = std::mem::take(&mut *self.shared.member_state());
        for node in std::mem::take(&mut member_state.peers).into_keys() {
            self.shared.peer_table.remove(node);
            self.shared.sessions.forget(node);
        }
    }
}

/// Listens again after a `detach`.
async fn listen_again(shared: Arc<LinksContext>) {
    const RETRY: Duration = Duration::from_secs(1);
    loop {
        match listener::open_all(&shared.listening) {
            Ok(listeners) => return accept::listen(shared, listeners).await,
            Err((address, error)) => tracing::error!(%address, %error, "cannot listen"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Describes a TLS rejection by either side. Returns `None` for a network error.
pub fn tls_reason(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    Some(match error {
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "the peer's certificate is not from this cluster".into(),
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => "another node answers at this address".into(),
        rustls::Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::DecryptError | AlertDescription::BadCertificate,
        ) => "the peer rejected this node's certificate as not from its cluster".into(),
        rustls::Error::NoCertificatesPresented => "the peer sent no certificate".into(),
        other => other.to_string(),
    })
}

impl fmt::Debug for TlsLinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peers = self.shared.peer_table.watch();
        f.debug_struct("TlsLinks").field("peers", &*peers.borrow()).finish_non_exhaustive()
    }
}
