//! Translates `authorities`, and the directories x509ca and x509crl.

use std::collections::HashSet;
use std::ops::Range;

use super::rounds::files_of;
use super::{Names, Writer, remote_sides};
use crate::config::diagnostic::Code;

use crate::config::swanctl::grammar::{Section, Value};
use crate::config::swanctl::words::{list, stem, texts, uses_certificate};

struct Authority<'a> {
    name: String,
    file: String,
    at: Range<usize>,
    crl_uris: Option<&'a Value>,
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
                all.push(Authority { name: name.clone(), file, at, crl_uris: authority.value("crl_uris") });
            }
        }
        let mut known: HashSet<String> = all.iter().map(|it| it.file.clone()).collect();
        for file in self.folders.authorities().into_iter().filter(|file| known.insert(file.clone())) {
            // strongSwan also skips such a file.
            match self.folders.holds_certificates(&file) {
                true => all.push(Authority { name: stem(&file), file, at: 0..0, crl_uris: None }),
                false => self.warn(&(0..0), format!("{file} is ignored"), "it contains no certificate"),
            }
        }
        for (name, at) in remote_sides(connections).flat_map(|side| files_of(side, "cacert")) {
            let file = self.folders.authority_path(name);
            if known.insert(file.clone()) {
                all.push(Authority { name: stem(&file), file, at: at.clone(), crl_uris: None });
            }
        }
        let files: Vec<String> = all.iter().map(|it| it.file.clone()).collect();
        for list in self.folders.orphaned_crls(&files) {
            let text = format!("the CRL {list} was not issued by any configured CA");
            self.refuse(Code::Conflict, &(0..0), text, "put its CA certificate in x509ca");
        }
        let mut names = Names::default();
        for Authority { name, file, at, crl_uris } in all {
            let name = names.assign(&name);
            self.out.table(&["authorities", &name], &at);
            self.out.text("file", &file, &at);
            if let Some(pem) = self.folders.bundled_authority(&file) {
                self.out.files.insert(file.clone(), pem);
            }
            let mut lists = self.folders.revocations_of(&file);
            let uris = crl_uris.iter().flat_map(|uris| list(&uris.text));
            lists.extend(uris.map(|uri| uri.strip_prefix("file://").unwrap_or(uri).to_owned()));
            match crl_uris {
                Some(uris) if uris.text.contains("ldap://") || uris.text.contains("ldaps://") => {
                    let help = "name an http URL in crl_uris, or put the CRL in x509crl";
                    self.refuse(Code::NotBuilt, &uris.span, "CRLs cannot be fetched by LDAP", help);
                }
                _ if lists.is_empty() => {
                    let text = format!(
                        "the CA {file:?} has no CRL, and those that certificates name are not fetched"
                    );
                    self.differs_in_v1(&at, &text);
                }
                _ => self.out.entry("crl", &texts(lists), crl_uris.map_or(&at, |uris| &uris.span)),
            }
            self.authorities.insert(file, name);
        }
    }
}
