//! Translates `authorities`, and the directories x509ca, x509crl and x509ocsp.

use std::collections::HashSet;
use std::ops::Range;

use crypto::certificate::Certificate;
use crypto::container::Contents;

use super::rounds::files_of;
use super::{Names, Writer, remote_sides};
use crate::diagnostic::Code;
use crate::swanctl::grammar::{Section, Value};
use crate::swanctl::values::{list, stem, uses_certificate};

/// The encoded object identifier of the IP address delegation extension (RFC 3779, 2.2.1).
const ADDRESS_BLOCKS: [u8; 10] = [0x06, 0x08, 0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x01, 0x07];

#[derive(Default)]
struct Authority<'a> {
    name: String,
    file: String,
    at: Range<usize>,
    crl_uris: Option<&'a Value>,
    ocsp_uris: Option<&'a Value>,
}

impl Writer<'_> {
    /// Writes the named CAs, those in x509ca, and those that only `cacerts` names. strongSwan trusts them all.
    pub(super) fn authorities(&mut self, authorities: &Section, connections: &Section) {
        if !remote_sides(connections).any(uses_certificate) {
            return;
        }
        let mut all = Vec::new();
        for (name, authority) in &authorities.sections {
            if let Some(file) = authority.value("cacert").or(authority.value("file")) {
                let (at, file) = (file.span.clone(), self.folders.authority_path(&file.text));
                let (crl_uris, ocsp_uris) = (authority.value("crl_uris"), authority.value("ocsp_uris"));
                all.push(Authority { name: name.clone(), file, at, crl_uris, ocsp_uris });
            }
        }
        let unnamed = |file: String, at| Authority { name: stem(&file), file, at, ..Authority::default() };
        let mut known: HashSet<String> = all.iter().map(|it| it.file.clone()).collect();
        for file in self.folders.authorities().into_iter().filter(|file| known.insert(file.clone())) {
            // strongSwan also skips such a file.
            match self.folders.holds_certificates(&file) {
                true => all.push(unnamed(file, 0..0)),
                false => self.notes.ignored(&(0..0), &file).help("it contains no certificate"),
            }
        }
        for (name, at) in remote_sides(connections).flat_map(|side| files_of(side, "cacert")) {
            let file = self.folders.authority_path(name);
            if known.insert(file.clone()) {
                all.push(unnamed(file, at.clone()));
            }
        }
        let files: Vec<String> = all.iter().map(|it| it.file.clone()).collect();
        let known = self.folders.certificates_in(&files);
        for list in self.folders.orphaned_crls(&known) {
            let folder = self.notes.or_ipsec_conf("x509ca", "ipsec.d/cacerts");
            let text = format!("the CRL {list} was not issued by any configured CA");
            let help = format!("put its CA certificate in {folder}");
            self.notes.error(Code::Conflict, &(0..0), text).help(help);
        }
        all.retain(|authority| self.is_trusted(authority, &known));
        let mut names = Names::default();
        for Authority { name, file, at, crl_uris, ocsp_uris } in all {
            let name = names.assign(&name);
            self.out.table(&["authorities", &name], &at);
            self.out.text("file", &file, &at);
            if let Some(pem) = self.folders.bundled_authority(&file) {
                self.out.files.insert(file.clone(), pem);
            }
            let mut lists = self.folders.revocations_of(&file, &known);
            let uris = crl_uris.iter().flat_map(|uris| quoted_list(&uris.text));
            lists.extend(uris.map(|uri| uri.strip_prefix("file://").unwrap_or(uri).to_owned()));
            match crl_uris {
                Some(uris) if uris.text.contains("ldap://") && !self.require_v2(&uris.span, "LDAP") => {}
                _ if lists.is_empty() => {
                    let text = format!(
                        "the CA {file:?} has no CRL, and those that certificates name are not fetched"
                    );
                    self.differs_in_v1(&at, &text);
                }
                _ => self.out.list("crl", lists, crl_uris.map_or(&at, |uris| &uris.span)),
            }
            self.ocsp(ocsp_uris, &at);
            self.authorities.insert(file, name);
        }
        remote_sides(connections).for_each(|side| self.joined_authority(side, &mut names));
    }

    /// Writes the `ocsp` table of an authority.
    fn ocsp(&mut self, uris: Option<&Value>, at: &Range<usize>) {
        if !self.uses_ocsp {
            return;
        }
        if let Some(uris) = uris.filter(|uris| self.require_v2(&uris.span, "ocsp_uris")) {
            self.out.list("ocsp.url", quoted_list(&uris.text), &uris.span);
        }
        let signers = self.folders.ocsp_signers();
        if !signers.is_empty() && self.is_v2() {
            self.out.list("ocsp.cert", signers, at);
        }
    }

    /// Returns false for a CA that does not lead to a root, such as the public CA of the gateway's own certificate.
    /// strongSwan accepts no peer from it, whereas every CA in `gateway.toml` is a trust anchor.
    fn is_trusted(&mut self, Authority { file, at, .. }: &Authority<'_>, known: &[Certificate]) -> bool {
        // The compiler reports an unreadable file.
        let Ok(certificates) = self.folders.certificates(file) else { return true };
        if certificates
            .iter()
            .any(|it| it.as_der().windows(ADDRESS_BLOCKS.len()).any(|part| part == ADDRESS_BLOCKS))
        {
            let text = format!("the CA {file:?} delegates IP addresses, which are not checked");
            let key = self.notes.key("remote_ts", at);
            let help = format!("use a CA without the extension of RFC 3779, and restrict peers by {key}");
            self.unfaithful(at, text, &help);
        }
        if certificates.len() > 1 && self.folders.bundled_authority(file).is_none() {
            let text =
                format!("all certificates in {file:?} are trusted, whereas strongSwan reads only the first");
            self.notes.advice(at, text).help("keep one certificate in each file");
        }
        if certificates.iter().any(|certificate| has_root(certificate, known)) {
            return true;
        }
        match self.is_v2() {
            true => self
                .notes
                .advice(at, format!("the CA {file:?} admits no peer, because its root CA is missing"))
                .help("if it issues certificates of peers, add the root CA"),
            false => self
                .differs_in_v1(at, &format!("the CA {file:?} admits peers although its root CA is missing")),
        }
        !self.is_v2()
    }

    /// Writes one authority for a side with several `cacerts`, since a connection names only one.
    fn joined_authority(&mut self, side: &Section, names: &mut Names) {
        let Some((key, files, at)) = self.authority_files(side) else { return };
        if self.authorities.contains_key(&key)
            || !files.iter().all(|file| self.authorities.contains_key(file))
        {
            return;
        }
        let certificates = self.folders.certificates_in(&files);
        let name = names.assign(&files.iter().map(|file| stem(file)).collect::<Vec<_>>().join("-or-"));
        let file = format!("{name}.joined-ca.pem");
        self.out.table(&["authorities", &name], at);
        self.out.text("file", &file, at);
        self.out.files.insert(file, Contents { certificates, key: None }.to_pem());
        self.authorities.insert(key, name);
    }

    /// Writes the `authority` of a side that has `cacerts`.
    pub(super) fn use_authority(&mut self, side: &Section) {
        let Some((key, _, at)) = self.authority_files(side) else { return };
        match self.authorities.get(&key) {
            Some(name) => self.out.text("authority", name, at),
            None => self
                .notes
                .error(Code::Reference, at, "a CA in cacerts does not lead to a root CA")
                .help("add the root CA"),
        }
    }

    /// Returns the key in `authorities` for a side's `cacerts`, their paths, and their location.
    fn authority_files<'s>(&self, side: &'s Section) -> Option<(String, Vec<String>, &'s Range<usize>)> {
        let named = files_of(side, "cacert");
        let files: Vec<String> = named.iter().map(|(file, _)| self.folders.authority_path(file)).collect();
        Some((files.join("\n"), files, named.first()?.1))
    }
}

/// Splits a list whose entries may be in single quotes, as an LDAP URL with commas must be.
fn quoted_list(text: &str) -> Vec<&str> {
    let parts = text.split('\'').enumerate();
    parts.flat_map(|(at, part)| if at % 2 == 1 { vec![part] } else { list(part) }).collect()
}

/// Follows issuer names through `known` to a self-issued certificate.
fn has_root(certificate: &Certificate, known: &[Certificate]) -> bool {
    let mut issuers = vec![&certificate.issuer];
    let mut next = 0;
    while let Some(&name) = issuers.get(next) {
        next += 1;
        for issuer in known.iter().filter(|it| it.subject == *name) {
            if issuer.is_self_issued() {
                return true;
            }
            if !issuers.contains(&&issuer.issuer) {
                issuers.push(&issuer.issuer);
            }
        }
    }
    false
}
