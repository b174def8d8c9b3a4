//! Authenticates the client and verifies the gateway, with the pre-shared key in `Config` or with certificates. The two
//! sides may use different methods.

use std::sync::Arc;

use crypto::certificate::{Certificate, Credential, SERVER_AUTH, TrustStore};
use crypto::hash::ct_eq;

use crate::ike::keys;
use crate::policy::Identity;
use crate::record::IkeKeys;
use crate::types::Millis;
use crate::wire::{Auth, AuthMethod, Cert, CertEncoding, Id, Payloads};

use super::Client;
use super::auth::InitTranscript;
use super::sa::IkeSa;

/// The client's certificate settings.
#[derive(Clone, Debug, Default)]
pub struct Certificates {
    /// The client's certificate and key. Without them it uses the pre-shared key.
    pub own: Option<Arc<Credential>>,
    /// The CAs for the gateway's signature. Without them the gateway must use the pre-shared key.
    pub trust_store: Option<Arc<TrustStore>>,
    /// The Unix time in seconds at time zero of the caller's clock, for checking certificate validity.
    pub epoch_s: u64,
}

impl Client {
    /// Returns the CERT and AUTH payloads for the request. Empty with EAP, where AUTH comes later.
    //= IK-42
    //= IK-43
    pub(super) fn auth_payloads(&self, sa: &IkeSa, first: &InitTranscript, id_i: &Id) -> Option<Payloads> {
        if self.user.is_some() {
            return Some(Payloads::default());
        }
        let InitTranscript { request, nonce_r, int_auth, .. } = first;
        let (prf, id_i) = (sa.suite.prf, id_i.body());
        let Some(own) = &self.certificates.own else {
            return self.auth_with_ppk(sa, first, |pi| {
                let value = keys::auth_psk(prf, &self.config.psk, request, nonce_r, pi, &id_i, int_auth);
                Some(Auth { method: AuthMethod::SHARED_KEY, data: value.as_bytes().to_vec() })
            });
        };
        let cert = |certificate: &Certificate| Cert {
            encoding: CertEncoding::X509_SIGNATURE,
            data: certificate.as_der().to_vec(),
        };
        let auth = self.auth_with_ppk(sa, first, |pi| {
            let octets = keys::signed_octets(prf, request, nonce_r, pi, &id_i, int_auth);
            Auth::sign(&own.key, &first.hashes, &octets)
        })?;
        let chain = own.chain.iter().map(|certificate| cert(certificate).into());
        Some(chain.chain(auth.iter().cloned()).collect())
    }

    /// Verifies the gateway's identity and AUTH. Returns the keys to continue with, or `None` if either check fails.
    //= IK-42
    //= PP-4
    pub(super) fn verify_gateway(
        &self,
        sa: &IkeSa,
        first: &InitTranscript,
        response: &Payloads,
        now: Millis,
    ) -> Option<IkeKeys> {
        let (id_r, auth) = response.id_r().zip(response.auth())?;
        let identity = id_r.identity()?;
        if self.config.gateway_id.as_ref().is_some_and(|wanted| *wanted != identity) {
            return None;
        }
        // With EAP, the PPK is mixed in only at the final AUTH.
        let keys = match self.user {
            Some(_) => sa.keys.clone(),
            None => self.response_keys(sa, first, response)?,
        };
        let InitTranscript { response: message, nonce_i, int_auth, .. } = first;
        let (prf, pr, id_r) = (sa.suite.prf, &keys.pr, id_r.body());
        let is_valid = match &self.certificates.trust_store {
            None => {
                let psk = &self.config.psk;
                let expected = keys::auth_psk(prf, psk, message, nonce_i, pr, &id_r, int_auth);
                auth.method == AuthMethod::SHARED_KEY && ct_eq(expected.as_bytes(), &auth.data)
            }
            Some(trust_store) => {
                let octets = keys::signed_octets(prf, message, nonce_i, pr, &id_r, int_auth);
                let now_s = self.certificates.epoch_s + now.0 / 1_000;
                verify_signature(trust_store, response, &identity, auth, &octets, now_s).is_some()
            }
        };
        is_valid.then_some(keys)
    }
}

impl Certificates {
    /// Returns whether `chain` is trusted and its first certificate names `identity`.
    pub(super) fn verify_chain(&self, chain: &[Certificate], identity: &Identity, now: Millis) -> bool {
        let now_s = self.epoch_s + now.0 / 1_000;
        let trusted = |it: &Arc<TrustStore>| it.verify(chain, &[SERVER_AUTH], now_s).is_ok();
        self.trust_store.as_ref().is_some_and(trusted)
            && chain.first().is_some_and(|it| identity.is_named_by(it))
    }
}

fn verify_signature(
    trust_store: &TrustStore,
    response: &Payloads,
    identity: &Identity,
    auth: &Auth,
    octets: &[u8],
    now_s: u64,
) -> Option<()> {
    let chain = response.certs().map(|cert| Certificate::from_der(&cert.data));
    let chain: Vec<Certificate> = chain.collect::<Result<_, _>>().ok()?;
    trust_store.verify(&chain, &[SERVER_AUTH], now_s).ok()?;
    let own = chain.first().filter(|certificate| identity.is_named_by(certificate))?;
    let (scheme, signature) = auth.signature()?;
    own.key.as_ref()?.verify(scheme, octets, signature).then_some(())
}
