//! The notice with which a recovered node stops the members of its former cluster.
//!
//! ```text
//!   old member ── TLS, for this node's old name ──> former credentials ─> Hello ─> Refused(notice) ─> closed
//! ```
//!
//! An old member keeps dialling the survivor, so the survivor needs no list of them. The notice is authentic, because
//! it is read only from a connection to a node that the reader lists as a member, after that node's certificate has
//! been verified. The former credentials serve no other request.
//!
//! A node whose CA a key rotation has retired is told in the same way that it is no longer a member. A rotation keeps
//! the names, so a dialling node names its CA in a second ALPN entry, which is never selected.

use std::io;
use std::sync::Arc;

use rustls::ServerConfig;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::server::StartHandshake;

use super::LinkRefusal;
use super::frame::{self, GREETING_LEN_MAX};
use super::message::{Body, Frame};
use super::peers::{LinkState, PeerLink, REMOVED};
use super::tls::ALPN_MEMBER;
use super::wire::NO_REQUEST;
use crate::pki::{self, Credentials, PkiError, Trust};
use crate::state::ClusterId;

/// Peers match this text, so it must not change.
const RECOVERED: &str = "the cluster was replaced by `pontoon recover`";

/// The identity that this node had in a former cluster, or under a former CA.
#[derive(Clone, Debug)]
pub(super) struct FormerIdentity {
    cluster: ClusterId,
    name: String,
    ca_label: Vec<u8>,
    config: Arc<ServerConfig>,
}

/// Returns the text of the notice. Its ending makes a release that does not know it report the health code `removed`.
pub fn recovery_notice() -> String {
    format!("{RECOVERED}, so this node {REMOVED}")
}

/// Returns the ALPN entry that names the CA of `credentials`.
pub(super) fn ca_label(credentials: &Credentials) -> Vec<u8> {
    format!("pontoon-ca/{}", hex::encode(&pki::fingerprint(&credentials.ca_certificate)[..8])).into_bytes()
}

/// Returns the former identity that a peer dials, if any. Earlier releases name no CA.
pub(super) fn dialled_identity(
    former: Vec<FormerIdentity>,
    current: ClusterId,
    start: &StartHandshake<TcpStream>,
) -> Option<FormerIdentity> {
    let hello = start.client_hello();
    let names_ca =
        |it: &FormerIdentity| hello.alpn().is_some_and(|mut all| all.any(|name| name == it.ca_label));
    let named = former.into_iter().filter(|it| hello.server_name() == Some(it.name.as_str()));
    named.filter(|it| it.cluster != current || names_ca(it)).max_by_key(names_ca)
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
        let mut config = credentials.server_config(ALPN_MEMBER, &Trust::default())?;
        config.send_tls13_tickets = 0;
        let name = pki::server_name(subject.cluster, subject.node).to_str().into_owned();
        Ok(FormerIdentity {
            cluster: subject.cluster,
            name,
            ca_label: ca_label(credentials),
            config: Arc::new(config),
        })
    }

    /// Completes the handshake, which requires a certificate of the former CA, and sends the notice. Returns the refusal.
    pub async fn notify(
        &self,
        current: ClusterId,
        start: StartHandshake<TcpStream>,
    ) -> io::Result<(LinkRefusal, &'static str)> {
        let (notice, reason, why) = if self.cluster == current {
            (
                format!("`pontoon rotate` has replaced the keys, so this node {REMOVED}"),
                LinkRefusal::NotMember,
                "the peer's certificate is from before a key rotation",
            )
        } else {
            (
                recovery_notice(),
                LinkRefusal::OtherCluster,
                "the peer belongs to the cluster that this node has replaced",
            )
        };
        let mut stream = start.into_stream(self.config.clone()).await?;
        // Closing with unread data would reset the connection before the peer has read the notice.
        frame::read(&mut stream, GREETING_LEN_MAX)
            .await
            .map_err(|error| io::Error::other(error.to_string()))?;
        let notice = Frame::new(NO_REQUEST, Body::Refused(notice));
        if let Some(notice) = frame::encode(notice, GREETING_LEN_MAX) {
            stream.write_all(notice.as_bytes()).await?;
        }
        stream.shutdown().await.map(|()| (reason, why))
    }
}
