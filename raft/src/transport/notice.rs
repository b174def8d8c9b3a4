//! The notice with which a recovered node stops the members of its former cluster.
//!
//! ```text
//!   old member ── TLS, for this node's old name ──> former credentials ─> Hello ─> Refused(notice) ─> closed
//! ```
//!
//! An old member keeps dialling the survivor, so the survivor needs no list of them. The notice is authentic, because
//! it is read only from a connection to a node that the reader lists as a member, after that node's certificate has
//! been verified. The former credentials serve no other request.

use std::io;
use std::sync::Arc;

use rustls::ServerConfig;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::server::StartHandshake;

use super::frame::{self, GREETING_LEN_MAX};
use super::message::{Body, Frame};
use super::peers::{LinkState, PeerLink, REMOVED};
use super::tls::ALPN_MEMBER;
use super::wire::NO_REQUEST;
use crate::pki::{self, Credentials, PkiError};

/// Peers match this text, so it must not change.
const RECOVERED: &str = "the cluster was replaced by `pontoon recover`";

/// The identity that this node had in a former cluster.
#[derive(Clone, Debug)]
pub(super) struct FormerIdentity {
    name: String,
    config: Arc<ServerConfig>,
}

/// Returns the text of the notice. Its ending makes a release that does not know it report the health code `removed`.
pub fn recovery_notice() -> String {
    format!("{RECOVERED}, so this node {REMOVED}")
}

impl PeerLink {
    /// Returns whether the authenticated peer reports that it has replaced this node's cluster.
    pub fn reports_recovery(&self) -> bool {
        self.state != LinkState::Up && self.why.as_deref().is_some_and(|why| why.contains(RECOVERED))
    }
}

impl FormerIdentity {
    pub fn new(credentials: &Credentials) -> Result<FormerIdentity, PkiError> {
        let subject = credentials.subject()?;
        let mut config = credentials.server_config(ALPN_MEMBER)?;
        config.send_tls13_tickets = 0;
        let name = pki::server_name(subject.cluster, subject.node).to_str().into_owned();
        Ok(FormerIdentity { name, config: Arc::new(config) })
    }

    pub fn is_dialled_by(&self, start: &StartHandshake<TcpStream>) -> bool {
        start.client_hello().server_name() == Some(self.name.as_str())
    }

    /// Completes the handshake, which requires a certificate of the former cluster, and sends the notice.
    pub async fn notify(&self, start: StartHandshake<TcpStream>) -> io::Result<()> {
        let mut stream = start.into_stream(self.config.clone()).await?;
        // Closing with unread data would reset the connection before the peer has read the notice.
        frame::read(&mut stream, GREETING_LEN_MAX)
            .await
            .map_err(|error| io::Error::other(error.to_string()))?;
        let notice = Frame::new(NO_REQUEST, Body::Refused(recovery_notice()));
        if let Some(notice) = frame::encode(notice, GREETING_LEN_MAX) {
            stream.write_all(notice.as_bytes()).await?;
        }
        stream.shutdown().await
    }
}
