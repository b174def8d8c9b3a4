//! Raw public keys, and the rules for the CAs and policies of a peer's certificate.

use std::sync::Arc;

use crypto::certificate::{Credential, CredentialError, PeerRules, RawKey, TrustStore};
use ipsec::policy::{Auth, IdKind, IdPatterns};

use super::Compiler;
use super::certificates::Trust;
use super::connections::Local;
use crate::diagnostic::{Code, InvalidValue, invalid};
use crate::reader::Reader;

impl<'a> Compiler<'a> {
    /// Reads a `local` table with `auth = "pubkey"`.
    pub(super) fn local_raw_key(&self, side: &mut Reader<'a>, id: Option<Option<&str>>) -> Option<Local> {
        if id == Some(None) {
            side.missing("id", "id = \"gw.example.org\"   (the identity under which peers know the key)");
        }
        let (at, id) = (side.required("key", "key = \"gw.key\""), id.flatten());
        self.passphrase(side);
        let at = at?;
        let key = self.file(&at)?;
        let load = || Credential::without_certificate(key.as_bytes()).map(Arc::new);
        let loaded =
            self.credentials.borrow_mut().entry((String::new(), at.value)).or_insert_with(load).clone();
        if let Err(CredentialError::Key(why)) = &loaded {
            self.notes.error(Code::File, &at.span, why.to_string());
        }
        Some((self.identity(id?), Auth::Certificate(loaded.ok()?)))
    }

    /// Reads a `remote` table with `auth = "pubkey"`, which trusts no CA.
    pub(super) fn only_raw_keys(
        &self,
        side: &mut Reader<'a>,
        ids: Option<&IdPatterns>,
        trust: &Trust<'a>,
    ) -> Arc<TrustStore> {
        if ids.is_some_and(|ids| ids.0.len() > 1) {
            side.error(Code::Conflict, "id", "a raw key stands for one identity, not for a list")
                .help("define a connection for each identity");
        }
        side.require("pubkey", "pubkey = \"branch.pub\"   (the peer's public key)");
        for key in ["cert", "ca_id", "cert_policy"].into_iter().filter(|key| side.has(key)) {
            side.error(Code::Conflict, key, format!("{key} requires auth = \"cert\""));
        }
        let rules = self.peer_rules(side, trust);
        Arc::new(TrustStore::default().with_rules(PeerRules { binds_raw_keys: true, ..rules }))
    }

    /// Reads `remote.pubkey`.
    pub(super) fn raw_keys(&self, side: &mut Reader<'a>) -> Vec<RawKey> {
        let mut keys = Vec::new();
        for at in side.strings("pubkey").unwrap_or_default() {
            match self.file(&at).map(|file| RawKey::read(file.as_bytes())) {
                Some(Some(key)) => keys.push(key),
                Some(None) => {
                    self.notes.error(Code::File, &at.span, "the file contains no supported public key").help(
                        "RSA (2048 bits or more), ECDSA or Ed25519, as  openssl pkey -pubout  writes it",
                    );
                }
                None => {}
            }
        }
        keys
    }

    /// Reads `remote.ca_id` as a DER name.
    pub(super) fn ca_name(&self, side: &mut Reader<'a>) -> Option<Vec<u8>> {
        let pattern = self.pattern(side, "ca_id")?;
        let name = self.matching.identity(&pattern.value).filter(|id| id.kind == IdKind::Dn);
        if name.is_none() {
            let text = "ca_id must be the exact subject of a CA";
            self.notes.error(Code::Value, &pattern.span, text).help("as in O=Example, CN=Sales CA");
        }
        name.map(|id| id.data)
    }
}

/// Checks one entry of `remote.cert_policy`.
pub(super) fn policy_oid(text: &str) -> Result<String, InvalidValue> {
    let is_arc = |arc: &str| arc.parse::<u64>().is_ok_and(|number| number.to_string() == arc);
    match text.contains('.') && text.split('.').all(is_arc) {
        true => Ok(text.to_owned()),
        false => invalid(format!("{text:?} is not an object identifier"), "as in 1.3.6.1.4.1.32473.1"),
    }
}
