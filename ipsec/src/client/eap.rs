//! Password authentication with EAP-MSCHAPv2 inside IKE_AUTH (RFC 7296, 2.16). For certificates, see `eap_tls`.
//!
//! ```text
//!   IDi SAi2 TSi TSr ─> gateway AUTH ─> EAP identity ─> challenge response ─> authenticator response
//!     ─> EAP success ─> AUTH with the MSK, both ways ─> up
//! ```

use std::sync::Arc;

use crypto::Secret;
use crypto::hash::ct_eq;
use crypto::mschapv2::{CHALLENGE_LEN, Challenges, NT_RESPONSE_LEN, PasswordHash, session_key};
use crypto::rng::Rng;
use crypto::tls::Version;

use crate::ike::keys;
use crate::types::Millis;
use crate::wire::mschapv2::{ChallengeResponse, Request, Response};
use crate::wire::{Auth, AuthMethod, Eap, EapCode, EapType, ExchangeType, Id, Payloads};

use super::auth::{InitTranscript, PendingAuth};
use super::eap_tls::TlsSession;
use super::sa::{QueuedRequest, RequestState};
use super::{Client, EndReason};

/// A user's credentials.
#[derive(Clone, Debug)]
pub struct User {
    /// May have a Windows domain prefix: `CORP\anna`.
    pub name: String,
    pub password: PasswordHash,
}

/// An EAP peer outside the client, for methods that the client does not implement. `None` ends the attempt.
pub trait Supplicant: std::fmt::Debug + Send + Sync {
    /// Returns the response to an EAP request.
    fn respond(&self, request: &Eap) -> Option<Eap>;
    /// Takes the EAP-Success, and returns the MSK.
    fn key(&self, success: &Eap) -> Option<Secret>;
}

/// The client's EAP method and credentials.
#[derive(Clone, Debug)]
pub(super) enum EapCredentials {
    Password(User),
    External(Arc<dyn Supplicant>),
    /// EAP-TLS with the client's own certificate from `Certificates`.
    Certificate {
        name: String,
        version: Version,
        eap_only: bool,
    },
}

impl EapCredentials {
    /// Returns whether EAP alone authenticates the gateway.
    pub fn is_eap_only(&self) -> bool {
        matches!(self, EapCredentials::Certificate { eap_only: true, .. })
    }
}

/// The state of the EAP conversation within IKE_AUTH.
pub(super) struct EapState {
    pending_auth: PendingAuth,
    /// The gateway's identity, authenticated already or later within EAP.
    pub id_r: Id,
    /// Set once the challenge is answered or the TLS handshake is complete.
    pub secrets: Option<EapSecrets>,
    pub tls: Option<TlsSession>,
    /// Whether EAP is complete and the final AUTH has been sent.
    auth_sent: bool,
}

/// The secrets derived from the password and both challenges, or from TLS.
pub(super) struct EapSecrets {
    pub key: Secret,
    /// The authenticator response expected from the gateway.
    pub authenticator_response: String,
}

impl EapState {
    pub fn new(pending: PendingAuth, id_r: Id) -> EapState {
        EapState { pending_auth: pending, id_r, secrets: None, tls: None, auth_sent: false }
    }
}

impl Client {
    /// Like `log_in_as`, but leaves EAP to `supplicant`.
    pub fn log_in_through(&mut self, supplicant: Arc<dyn Supplicant>) {
        self.user = Some(EapCredentials::External(supplicant));
    }

    /// Processes one IKE_AUTH response of the EAP conversation on the IKE SA at index `at`.
    //= IK-48
    pub(super) fn handle_eap(
        &mut self,
        at: usize,
        mut state: EapState,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) {
        if state.auth_sent {
            return self.handle_final_auth(at, state, payloads, now, rng);
        }
        if let Some(error) = payloads.error() {
            return self.finish(EndReason::Refused(error.kind));
        }
        let received = payloads.eap();
        let answer: Option<Payloads> = received.and_then(|eap| match (eap.code, eap.method()) {
            (EapCode::SUCCESS, _) => {
                if let Some(EapCredentials::External(supplicant)) = &self.user {
                    let key = supplicant.key(eap)?;
                    state.secrets = Some(EapSecrets { key, authenticator_response: String::new() });
                }
                self.final_auth(at, &mut state)
            }
            (EapCode::REQUEST, _) if let Some(EapCredentials::External(supplicant)) = &self.user => {
                Some(Payloads::default().with(supplicant.respond(eap)?))
            }
            (EapCode::REQUEST, Some((EapType::TLS, _)))
                if matches!(self.user, Some(EapCredentials::Password(_))) =>
            {
                let nak = Eap::new(EapCode::RESPONSE, eap.identifier, EapType::NAK, &[EapType::MSCHAPV2.0]);
                Some(Payloads::default().with(nak))
            }
            (EapCode::REQUEST, Some((method, content))) => {
                let content = self.respond_to_eap(method, content, &mut state, now, rng)?;
                Some(Payloads::default().with(Eap::new(EapCode::RESPONSE, eap.identifier, method, &content)))
            }
            _ => None,
        });
        let Some(payloads) = answer else {
            return self
                .finish(EndReason::BadResponse("unsupported EAP message, or EAP authentication failed"));
        };
        let pending = RequestState::LogIn(Box::new(state));
        let retransmit = (&self.config.retransmit, now);
        match self.sas[at].request(ExchangeType::IKE_AUTH, payloads, pending, retransmit) {
            Some(octets) => self.send(&octets),
            None => self.finish(EndReason::BadResponse("the request could not be sealed")),
        }
    }

    /// Returns the response data for an EAP request.
    //= IK-50
    fn respond_to_eap(
        &self,
        method: EapType,
        content: &[u8],
        state: &mut EapState,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Option<Vec<u8>> {
        let user = match self.user.as_ref()? {
            _ if method == EapType::IDENTITY && self.config.hides_eap_identity => return Some(Vec::new()),
            EapCredentials::Password(User { name, .. }) | EapCredentials::Certificate { name, .. }
                if method == EapType::IDENTITY =>
            {
                return Some(name.clone().into_bytes());
            }
            EapCredentials::Password(user) => user,
            EapCredentials::External(_) => return None,
            EapCredentials::Certificate { version, .. } => {
                let tls_data = (method == EapType::TLS).then_some(content)?;
                return self.respond_to_tls(tls_data, state, *version, now, rng);
            }
        };
        let request = Request::parse(content).ok().filter(|_| method == EapType::MSCHAPV2)?;
        let response = match request {
            Request::Challenge { id, challenge, .. } => {
                let mut peer_challenge = [0; CHALLENGE_LEN];
                rng.fill(&mut peer_challenge);
                let name = user.name.clone().into_bytes();
                let mut answer =
                    ChallengeResponse { id, peer_challenge, nt_response: [0; NT_RESPONSE_LEN], name };
                let challenges =
                    Challenges { authenticator: &challenge, peer: &peer_challenge, user: answer.user() };
                let nt_response = challenges.nt_response(&user.password);
                let authenticator_response = challenges.authenticator_response(&user.password, &nt_response);
                state.secrets = Some(EapSecrets {
                    key: session_key(&user.password, &nt_response),
                    authenticator_response,
                });
                answer.nt_response = nt_response;
                Response::Challenge(answer)
            }
            Request::Success { text, .. } => {
                let authenticator_response = state.secrets.as_ref()?.authenticator_response.as_bytes();
                let received = text.split(|octet| *octet == b' ').next()?;
                ct_eq(received, authenticator_response).then_some(Response::Success)?
            }
            // The gateway ends the exchange after this acknowledgement.
            Request::Failure { .. } => Response::Failure,
        };
        Some(response.emit())
    }

    fn final_auth(&self, at: usize, state: &mut EapState) -> Option<Payloads> {
        let (sa, first) = (&self.sas[at], &state.pending_auth.first);
        let key = &state.secrets.as_ref()?.key;
        let id_i = Id::new(&self.config.local_id).body();
        let InitTranscript { request, nonce_r, int_auth, .. } = first;
        let auth = self.auth_with_ppk(sa, first, |pi| {
            let value = keys::auth_psk(sa.suite.prf, key, request, nonce_r, pi, &id_i, int_auth);
            Some(Auth { method: AuthMethod::SHARED_KEY, data: value.as_bytes().to_vec() })
        })?;
        state.auth_sent = true;
        Some(auth)
    }

    /// Verifies the gateway's final AUTH, which proves that it has the same MSK.
    fn handle_final_auth(
        &mut self,
        at: usize,
        state: EapState,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) {
        let (sa, first) = (&self.sas[at], &state.pending_auth.first);
        let verified = payloads.auth().zip(state.secrets.as_ref()).and_then(|(auth, shared)| {
            let keys = self.response_keys(sa, first, payloads)?;
            let InitTranscript { response, nonce_i, int_auth, .. } = first;
            let (prf, id_r) = (sa.suite.prf, state.id_r.body());
            let value = keys::auth_psk(prf, &shared.key, response, nonce_i, &keys.pr, &id_r, int_auth);
            let fits = auth.method == AuthMethod::SHARED_KEY && ct_eq(value.as_bytes(), &auth.data);
            fits.then_some(keys)
        });
        if let Some(keys) = verified {
            self.sas[at].keys = keys;
            return self.complete_auth(at, &state.pending_auth, payloads, now, rng);
        }
        match payloads.error() {
            Some(error) => self.finish(EndReason::Refused(error.kind)),
            None => self.sas[at].queue.push_front(QueuedRequest::Reject),
        }
    }
}
