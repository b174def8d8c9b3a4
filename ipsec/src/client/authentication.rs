//! How the client proves who it is and believes the gateway: with the pre-shared key of its `Config`, or with certificates.
//! Each side has its own way, so a gateway with a certificate may ask for a key, and the reverse.

use std::sync::Arc;

use crypto::certificate::{Authorities, Certificate, Credential};
use crypto::hash::ct_eq;

use crate::ike::keys;
use crate::policy::Identity;
use crate::record::IkeKeys;
use crate::types::Millis;
use crate::wire::{Auth, AuthMethod, Cert, CertEncoding, Id, Payloads};

use super::Client;
use super::auth::FirstMessages;
use super::sa::IkeSa;

/// What a client has besides the key in its `Config`.
#[derive(Clone, Debug, Default)]
pub struct Certificates {
    /// With it we sign; without it the pre-shared key proves us.
    pub own: Option<Arc<Credential>>,
    /// With them the gateway must sign; without them it must know the pre-shared key.
    pub authorities: Option<Arc<Authorities>>,
    /// Seconds since 1970 at the time zero of the caller's clock: certificates have their time.
    pub epoch_s: u64,
}

impl Client {
    /// Certificates and AUTH for our request; nothing for a user, whose turn comes later.
    //= IK-42
    //= IK-43
    pub(super) fn proof(&self, sa: &IkeSa, first: &FirstMessages, id_i: &Id) -> Option<Payloads> {
        if self.user.is_some() {
            return Some(Payloads::default());
        }
        let FirstMessages { request, nonce_r, int_auth, .. } = first;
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

    /// The keys to go on with, when the gateway has proved to be `id_r`, and that is whom we want.
    //= IK-42
    //= PP-4
    pub(super) fn believes(
        &self,
        sa: &IkeSa,
        first: &FirstMessages,
        answer: &Payloads,
        now: Millis,
    ) -> Option<IkeKeys> {
        let (id_r, auth) = answer.id_r().zip(answer.auth())?;
        let identity = id_r.identity()?;
        if self.config.gateway_id.as_ref().is_some_and(|wanted| *wanted != identity) {
            return None;
        }
        // For a user the other key comes later.
        let keys = match self.user {
            Some(_) => sa.keys.clone(),
            None => self.keys_of_answer(sa, first, answer)?,
        };
        let FirstMessages { answer: message, nonce_i, int_auth, .. } = first;
        let (prf, pr, id_r) = (sa.suite.prf, &keys.pr, id_r.body());
        let proven = match &self.certificates.authorities {
            None => {
                let psk = &self.config.psk;
                let expected = keys::auth_psk(prf, psk, message, nonce_i, pr, &id_r, int_auth);
                auth.method == AuthMethod::SHARED_KEY && ct_eq(expected.as_bytes(), &auth.data)
            }
            Some(authorities) => {
                let octets = keys::signed_octets(prf, message, nonce_i, pr, &id_r, int_auth);
                let now_s = self.certificates.epoch_s + now.0 / 1_000;
                signed(authorities, answer, &identity, auth, &octets, now_s).is_some()
            }
        };
        proven.then_some(keys)
    }
}

impl Certificates {
    /// True when the first of these is the gateway's, as far as its authority can tell.
    pub(super) fn vouch_for(&self, chain: &[Certificate], identity: &Identity, now: Millis) -> bool {
        let now_s = self.epoch_s + now.0 / 1_000;
        let trusted = |it: &Arc<Authorities>| it.verify(chain, &[SERVER_AUTH], now_s).is_ok();
        self.authorities.as_ref().is_some_and(trusted)
            && chain.first().is_some_and(|it| identity.is_named_by(it))
    }
}

const SERVER_AUTH: &[usize] = &[1, 3, 6, 1, 5, 5, 7, 3, 1];

fn signed(
    authorities: &Authorities,
    answer: &Payloads,
    identity: &Identity,
    auth: &Auth,
    octets: &[u8],
    now_s: u64,
) -> Option<()> {
    let chain = answer.certs().map(|cert| Certificate::from_der(&cert.data));
    let chain: Vec<Certificate> = chain.collect::<Result<_, _>>().ok()?;
    authorities.verify(&chain, &[SERVER_AUTH], now_s).ok()?;
    let own = chain.first().filter(|certificate| identity.is_named_by(certificate))?;
    let (scheme, signature) = auth.signature()?;
    own.key.as_ref()?.verify(scheme, octets, signature).then_some(())
}
