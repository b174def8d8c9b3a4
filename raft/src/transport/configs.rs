//! The TLS configurations of one set of credentials, and the peers that they admit.
//!
//! A key rotation replaces them. A connection is admitted only while the configurations of its handshake are current,
//! because TLS may have verified its certificate with a CA that has been retired since.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::{ClientConfig, ServerConfig};

use super::tls::{ALPN_JOIN, ALPN_MEMBER};
use super::{Attachment, LinkRefusal, notice};
use crate::pki::{Credentials, PkiError, Subject, Trust};

/// The reason for closing a connection, or abandoning a handshake, in a key rotation.
pub const KEYS_CHANGED: &str = "the keys have changed";

#[derive(Debug)]
pub struct TlsConfigs {
    pub client: Arc<ClientConfig>,
    pub member: Arc<ServerConfig>,
    pub join: Arc<ServerConfig>,
    ca_certificate: Vec<u8>,
    trust: Trust,
}

impl TlsConfigs {
    pub fn new(credentials: &Credentials, trust: &Trust) -> Result<TlsConfigs, PkiError> {
        let mut client = credentials.client_config(ALPN_MEMBER, trust)?;
        client.alpn_protocols.push(notice::ca_label(credentials));
        // Every connection has a full handshake and its own keys.
        client.resumption = Resumption::disabled();
        let server = |mut config: ServerConfig| {
            config.send_tls13_tickets = 0;
            Arc::new(config)
        };
        Ok(TlsConfigs {
            client: Arc::new(client),
            member: server(credentials.server_config(ALPN_MEMBER, trust)?),
            join: server(credentials.join_server_config(ALPN_JOIN)?),
            ca_certificate: credentials.ca_certificate.clone(),
            trust: trust.clone(),
        })
    }

    /// Checks a peer with a valid certificate, whichever side has dialled.
    pub fn authorize(&self, attachment: &Attachment, peer: &Subject) -> Result<(), (LinkRefusal, String)> {
        // A node that replays its log passes through states with the keys from before a rotation.
        let state = attachment.cluster.upgrade().map(|cluster| cluster.state()).unwrap_or_default();
        let is_replayed = state.cluster().is_none_or(|cluster| cluster.ca.certificate != self.ca_certificate);
        match attachment.authorize(peer) {
            Err((LinkRefusal::OtherKey, _)) if is_replayed || self.trust.is_pinned() => {}
            result => result?,
        }
        if self.trust.is_pinned() && !self.trust.pins.contains(&(peer.node, peer.key)) {
            return Err((
                LinkRefusal::OtherKey,
                format!("the key of node {} is not that of a member", peer.node),
            ));
        }
        Ok(())
    }
}
