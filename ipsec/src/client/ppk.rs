//! Post-quantum pre-shared keys in IKE_AUTH (RFC 8784), if the gateway supports them.

use crypto::Secret;

use crate::ike::keys;
use crate::record::IkeKeys;
use crate::wire::{Auth, Notify, NotifyType, Payloads};

use super::Client;
use super::auth::InitTranscript;
use super::sa::IkeSa;

#[derive(Clone, Debug)]
pub struct Ppk {
    /// The PPK_ID by which the gateway looks it up.
    pub id: String,
    pub key: Secret,
    /// Whether the connection fails without it.
    pub required: bool,
}

impl Client {
    /// Returns the AUTH payload, which `sign` computes from SK_pi, and the PPK notifies.
    //= PP-2
    //= PP-3
    pub(super) fn auth_with_ppk(
        &self,
        sa: &IkeSa,
        first: &InitTranscript,
        sign: impl Fn(&Secret) -> Option<Auth>,
    ) -> Option<Payloads> {
        let Some((ppk, mixed)) = self.mix_ppk(sa, first) else {
            return Some(Payloads::default().with(sign(&sa.keys.pi)?));
        };
        let named = Notify::ppk_identity(ppk.id.as_bytes());
        let mut payloads = Payloads::default().with(sign(&mixed.pi)?).with(named);
        if !ppk.required {
            payloads.push(Notify::new(NotifyType::NO_PPK_AUTH, sign(&sa.keys.pi)?.data));
        }
        Some(payloads)
    }

    /// Returns the keys for verifying the gateway's AUTH, or `None` if the gateway did not use a required PPK.
    pub(super) fn response_keys(
        &self,
        sa: &IkeSa,
        first: &InitTranscript,
        response: &Payloads,
    ) -> Option<IkeKeys> {
        match self.mix_ppk(sa, first).filter(|_| response.has_notify(NotifyType::PPK_IDENTITY)) {
            Some((_, mixed)) => Some(mixed),
            None => self.config.ppk.as_ref().is_none_or(|ppk| !ppk.required).then(|| sa.keys.clone()),
        }
    }

    fn mix_ppk(&self, sa: &IkeSa, first: &InitTranscript) -> Option<(&Ppk, IkeKeys)> {
        let ppk = self.config.ppk.as_ref().filter(|_| first.ppk)?;
        Some((ppk, keys::mixed(sa.suite.prf, &sa.keys, &ppk.key)))
    }
}
