//! Translates the authentication rounds `local` and `remote` of a connection.

use std::net::IpAddr;
use std::ops::Range;

use ipsec::policy::Identity;

use super::Writer;
use super::secrets::ANY;
use crate::diagnostic::{Code, InvalidValue};
use crate::swanctl::credentials::CredentialFiles;
use crate::swanctl::grammar::{Section, Value};
use crate::swanctl::values::{constraints, list, method, uses_certificate};

/// What names the gateway's credential.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Lookup {
    CertificateFile,
    PublicKeyFile,
    Identity,
}

/// Returns the files that a round names in `certs` and `cert… { file }`, or in `cacerts` and `cacert… { file }`.
pub(super) fn files_of<'s>(side: &'s Section, kind: &'s str) -> Vec<(&'s str, &'s Range<usize>)> {
    let listed = side.value(&format!("{kind}s")).into_iter();
    let listed = listed.flat_map(|value| list(&value.text).into_iter().map(move |file| (file, &value.span)));
    let single = side.suffixed(kind).filter_map(|(_, section)| section.value("file"));
    listed.chain(single.map(|value| (value.text.as_str(), &value.span))).collect()
}

impl Writer<'_> {
    pub(super) fn local(&mut self, name: &str, connection: &Section) {
        let Some(side) = self.only_round(connection, "local") else { return };
        self.out.table(&["connections", name, "local"], &side.span);
        self.local_address(connection);
        // It is written below, or is the default.
        self.out.implies(side.value("id"));
        let [own, _] = self.notes.sides(&side.span);
        let mut id =
            side.value("id").and_then(|id| Some((self.identity(id).filter(|id| id != ANY)?, &id.span)));
        let auth = side.value("auth");
        let at = auth.map_or(&side.span, |value| &value.span);
        match method(auth).as_str() {
            "psk" => {
                self.out.text("auth", "psk", at);
                let address = connection.value("local_addrs");
                let address =
                    address.filter(|value| value.text.parse::<IpAddr>().is_ok_and(|it| !it.is_unspecified()));
                id = id.or(address.map(|value| (value.text.clone(), &value.span)));
                if id.is_none() {
                    let conn = format!("a conn without {own}id");
                    self.require_v2(
                        &side.span,
                        self.notes.or_ipsec_conf("a local section without id", &conn),
                    );
                }
            }
            "pubkey"
                if let Some(keys) = side.value("pubkeys").filter(|_| files_of(side, "cert").is_empty()) =>
            {
                self.require_v2(&keys.span, "pubkeys");
                self.out.text("auth", "pubkey", at);
                let first = list(&keys.text).first().copied().unwrap_or_default();
                match self.credential(first, Lookup::PublicKeyFile) {
                    Ok(found) => {
                        self.out.text("key", &found.key, &keys.span);
                        id = id.or(Some((found.subject, &keys.span)));
                    }
                    Err((text, help)) => self.notes.error(Code::File, &keys.span, text).help(help),
                }
            }
            "pubkey" | "eap-tls" => {
                self.out.text("auth", "cert", at);
                if auth.is_some_and(|auth| !constraints(&auth.text).is_empty()) {
                    let help = "it follows from the key and the peer's hashes";
                    self.notes.ignored(at, "the gateway's signature scheme").help(help);
                }
                let files = files_of(side, "cert");
                let by_id = id.as_ref().map(|(id, at)| (id.as_str(), *at));
                let Some((wanted, at)) = files.first().copied().or(by_id) else {
                    let holder = self.notes.or_ipsec_conf("the local section", "the gateway");
                    let error =
                        self.notes.error(Code::Missing, &side.span, format!("{holder} has no certificate"));
                    let help = format!("add  {own}cert=gw.pem, or  authby=secret  for a pre-shared key");
                    return error.ipsec_conf_help(help).help("add  certs = gw.pem");
                };
                if files.len() > 1 {
                    let help = "write one connection for each certificate";
                    self.notes.advice(at, "only the first certificate is used").help(help);
                }
                let lookup = if files.is_empty() { Lookup::Identity } else { Lookup::CertificateFile };
                match self.credential(wanted, lookup) {
                    Ok(found) => {
                        if let Some(file) = &found.passed_over {
                            let text =
                                format!("{} is used, because {file} is not valid now", found.certificate);
                            self.notes.advice(at, text).help("remove the file that peers do not expect");
                        }
                        self.out.text("cert", &found.certificate, at);
                        self.out.text("key", &found.key, at);
                        id = id.or((!self.is_v2()).then_some((found.subject, at)));
                    }
                    Err((text, help)) => self.notes.error(Code::File, at, text).help(help),
                }
            }
            _ => {
                let text = "the gateway must authenticate with a pre-shared key or a certificate";
                self.notes.error(Code::NotBuilt, at, text).help("psk, pubkey or eap-tls");
            }
        }
        if let Some((id, at)) = id {
            self.out.text("id", &id, at);
            self.local_ids.insert(id.to_ascii_lowercase());
        }
    }

    fn credential(&mut self, wanted: &str, lookup: Lookup) -> Result<CredentialFiles, InvalidValue> {
        let key = (lookup, wanted.to_owned());
        if let Some(known) = self.credentials.get(&key) {
            return known.clone();
        }
        let found = match lookup {
            Lookup::PublicKeyFile => self.folders.raw_credential(wanted),
            Lookup::Identity => self.folders.credential_named_by(&Identity::parse(wanted)),
            Lookup::CertificateFile => self.folders.credential(wanted),
        };
        let found = found.map(|mut found| {
            self.out.files.extend(found.files.drain(..));
            found
        });
        self.credentials.insert(key, found.clone());
        found
    }

    /// Writes the remote table, up to its `address`. Returns false if there is none.
    pub(super) fn remote(&mut self, name: &str, connection: &Section) -> bool {
        let Some(side) = self.only_round(connection, "remote") else { return false };
        self.out.table(&["connections", name, "remote"], &side.span);
        let auth = side.value("auth");
        let at = auth.map_or(&side.span, |value| &value.span);
        let method = method(auth);
        let raw_keys = side.value("pubkeys");
        if let Some(keys) = raw_keys.filter(|_| method != "pubkey") {
            self.cannot_check(&keys.span, &method, "raw public key");
        }
        match method.as_str() {
            "pubkey" if raw_keys.is_some() => self.out.text("auth", "pubkey", at),
            "pubkey" => self.out.text("auth", "cert", at),
            "psk" | "eap-mschapv2" | "eap-tls" | "eap-radius" => self.out.text("auth", &method, at),
            "eap-dynamic" => {
                self.out.text("auth", "eap-mschapv2", at);
                let secrets = self.notes.or_ipsec_conf("secrets", "ipsec.secrets");
                let help = format!(
                    "users log in with the passwords in {secrets}; a client that asks for EAP-TLS gets a connection with eap-tls, if there is one"
                );
                self.notes.advice(at, "eap-dynamic offers only EAP-MSCHAPv2").help(help);
            }
            _ => {
                let help = "psk, pubkey, eap-tls, eap-mschapv2 or eap-radius";
                self.notes.unsupported(at, &self.peer_auth(at, &method)).help(help);
            }
        }
        let id = side.value("id").and_then(|id| Some((self.identity(id)?, &id.span)));
        let subject = if uses_certificate(side) { self.peer_certificates(side) } else { None };
        let key_id = if method == "pubkey" { self.peer_keys(side) } else { None };
        self.peer_rules(side, &method);
        let (id, at) = id.or(subject).or(key_id).unwrap_or((ANY.to_owned(), &side.span));
        self.out.text("id", &id, at);
        if let Some(value) = side.value("eap_id") {
            self.eap_id(value, &method);
        }
        // strongSwan would reject every peer, since none can meet such a constraint.
        if !uses_certificate(side)
            && let Some((_, at)) = [files_of(side, "cert"), files_of(side, "cacert")].concat().first()
        {
            self.cannot_check(at, &method, "certificate");
        }
        true
    }

    fn eap_id(&mut self, value: &Value, method: &str) {
        let Some(id) = self.identity(value) else { return };
        let at = &value.span;
        if !method.starts_with("eap") {
            if id != ANY {
                let text =
                    format!("{} has no EAP identity to compare with eap_id", self.peer_auth(at, method));
                self.unfaithful(
                    at,
                    text,
                    "strongSwan admits no such peer: name the peer in id, and remove eap_id",
                );
            }
        } else if id == ANY && !self.is_v2() {
            self.out.implies([value]);
        } else if self.require_v2(at, "eap_id") {
            self.out.text("eap_id", &id, at);
        }
    }

    /// Rejects a rule for a credential that the peer's method does not have.
    pub(super) fn cannot_check(&self, at: &Range<usize>, method: &str, credential: &str) {
        let text = format!("{} has no {credential} to check", self.peer_auth(at, method));
        let help = format!("remove this key, or write  {}", self.peer_auth(at, "pubkey"));
        self.notes.error(Code::Conflict, at, text).help(help);
    }

    /// Spells the setting for the peer's method as the file would.
    fn peer_auth(&self, at: &Range<usize>, method: &str) -> String {
        let [_, peer] = self.notes.sides(at);
        self.notes.or_ipsec_conf(format!("auth = {method}"), format!("{peer}auth={method}"))
    }

    /// Writes the constraints on a peer's certificate. Returns the subject of the first pinned one, which is the default
    /// identity.
    fn peer_certificates<'s>(&mut self, side: &'s Section) -> Option<(String, &'s Range<usize>)> {
        if let Some(auth) = side.value("auth") {
            match constraints(&auth.text).as_slice() {
                [] => {}
                all if self.is_v2() => self.out.list("signatures", all, &auth.span),
                _ => self
                    .differs_in_v1(&auth.span, "key lengths and signature schemes of peers are not checked"),
            }
        }
        if let Some(revocation) = side.value("revocation").filter(|_| side.value("pubkeys").is_none()) {
            self.out.text("revocation", &revocation.text.to_ascii_lowercase(), &revocation.span);
        }
        self.use_authority(side);
        let pinned = files_of(side, "cert");
        // The files of several settings become one key.
        self.out.used.extend(files_of(side, "cacert").iter().chain(&pinned).map(|&(_, at)| at.clone()));
        let &(first, at) = pinned.first()?;
        let [_, peer] = self.notes.sides(at);
        if !self.require_v2(at, self.notes.or_ipsec_conf("a peer's certs", &format!("{peer}cert"))) {
            return None;
        }
        self.out.list("cert", pinned.iter().map(|(file, _)| self.folders.certificate_path(file)), at);
        let certificates = self.folders.certificates(&self.folders.certificate_path(first)).ok()?;
        Some((Identity::subject_of(certificates.first()?).to_string(), at))
    }

    /// Returns a side's single authentication round. Multiple rounds are rejected, since dropping one would change what
    /// the peer must prove.
    fn only_round<'s>(&mut self, connection: &'s Section, prefix: &'s str) -> Option<&'s Section> {
        let mut rounds = connection.suffixed(prefix);
        let first = rounds.next().map(|(_, round)| round);
        self.out.implies(first.and_then(|round| round.value("round")));
        if first.is_none() {
            let text = format!("the connection has no {prefix} section");
            let help = format!("add  {prefix} {{ auth = psk }}");
            self.notes.error(Code::Missing, &connection.span, text).help(help);
        }
        if let Some((name, second)) = rounds.next() {
            let text = format!("{name} is a second round of authentication");
            self.notes.error(Code::NotBuilt, &second.span, text).help("only one round per side is supported");
        }
        first
    }
}
