//! The peer side of EAP-TLS within IKE_AUTH (RFC 5216, RFC 9190); the counterpart of `ike::eap::tls`.

use crypto::rng::Rng;
use crypto::tls::{self, FlightOutput, Version};

use crate::limits::EAP_TLS_FRAGMENT_LEN;
use crate::types::Millis;
use crate::wire::eap_tls::Fragment;

use super::Client;
use super::eap::{EapSecrets, EapState};

pub(super) struct TlsSession {
    client: tls::Client,
    /// The fragments of the gateway's flight received so far.
    received: Vec<u8>,
    /// The unsent part of the client's flight.
    rest: Vec<u8>,
}

impl Client {
    /// Returns the response to an EAP-TLS request, or `None` if the handshake cannot continue.
    pub(super) fn respond_to_tls(
        &self,
        content: &[u8],
        state: &mut EapState,
        version: Version,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Option<Vec<u8>> {
        let piece = Fragment::parse(content).ok()?;
        if piece.start {
            let mut client = tls::Client::new(self.certificates.own.as_ref(), version, rng).ok()?;
            let rest = client.start().ok()?;
            return Some(state.tls.insert(TlsSession { client, received: Vec::new(), rest }).next(true));
        }
        let session = state.tls.as_mut()?;
        if !session.rest.is_empty() {
            return piece.is_empty().then(|| session.next(false));
        }
        session.received.extend(piece.data);
        if piece.more {
            return Some(Fragment::default().emit());
        }
        let FlightOutput { response, established } =
            session.client.process(&std::mem::take(&mut session.received)).ok()?;
        session.rest = response;
        let reply = session.next(true);
        if let Some(established) = established {
            let gateway = state.id_r.identity()?;
            let wanted = self.config.gateway_id.as_ref().is_none_or(|wanted| *wanted == gateway);
            if !wanted || !self.certificates.verify_chain(&established.chain, &gateway, now) {
                return None;
            }
            state.secrets = Some(EapSecrets { key: established.key, authenticator_response: String::new() });
        }
        Some(reply)
    }
}

impl TlsSession {
    /// Returns the next fragment of the client's flight, or an acknowledgement if nothing is left.
    fn next(&mut self, first: bool) -> Vec<u8> {
        let length = u32::try_from(self.rest.len()).ok().filter(|length| first && *length > 0);
        let rest = self.rest.split_off(self.rest.len().min(EAP_TLS_FRAGMENT_LEN));
        let data = std::mem::replace(&mut self.rest, rest);
        Fragment { start: false, more: !self.rest.is_empty(), length, data }.emit()
    }
}
