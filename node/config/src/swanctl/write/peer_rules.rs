//! Translates the keys of a remote round that select peers by raw public key, CA name, certificate policy or group.

use std::ops::Range;

use super::Writer;
use super::rounds::files_of;
use crate::diagnostic::Code;
use crate::swanctl::grammar::Section;
use crate::swanctl::values::{list, uses_certificate};

/// strongSwan takes no longer Class attribute as a group.
const GROUP_LEN_MAX: usize = 43;

impl Writer<'_> {
    /// Writes `ca_id`, `cert_policy` and `groups`.
    pub(super) fn peer_rules(&mut self, side: &Section, method: &str) {
        for key in ["ca_id", "cert_policy"] {
            let Some(value) = side.value(key).filter(|value| self.require_v2(&value.span, key)) else {
                continue;
            };
            if !uses_certificate(side) {
                self.cannot_check(&value.span, method, "certificate");
            } else if key == "ca_id" {
                self.out.text(key, &value.text, &value.span);
            } else {
                self.out.list(key, list(&value.text), &value.span);
            }
        }
        let Some(value) = side.value("groups") else { return };
        let groups = list(&value.text);
        if method != "eap-radius" || !self.class_is_group || groups.iter().any(|it| it.len() > GROUP_LEN_MAX)
        {
            let help = "groups come only from short RADIUS Class attributes: use eap-radius with class_group in strongswan.conf";
            self.notes.unsupported(&value.span, "groups").help(help);
        } else if self.require_v2(&value.span, "groups") {
            self.out.list("groups", groups, &value.span);
        }
    }

    /// Writes the raw keys of a side that authenticates by signature. Returns the key ID of the first one in `pubkeys`,
    /// which is the default identity.
    pub(super) fn peer_keys<'s>(&mut self, side: &'s Section) -> Option<(String, &'s Range<usize>)> {
        let needs_certificate = !files_of(side, "cert").is_empty()
            || !files_of(side, "cacert").is_empty()
            || side.value("ca_id").or(side.value("cert_policy")).is_some()
            || side.value("revocation").is_some_and(|it| !it.text.eq_ignore_ascii_case("relaxed"));
        let Some(value) = side.value("pubkeys") else {
            // strongSwan trusts every key in this directory, under its key ID.
            let all = self.folders.public_keys();
            if !needs_certificate && !all.is_empty() && self.is_v2() {
                self.out.list("pubkey", all, &side.span);
            }
            return None;
        };
        if needs_certificate {
            let text = "pubkeys cannot be combined with rules for certificates";
            self.notes.error(Code::Conflict, &value.span, text).help("write one connection for each");
        }
        let files: Vec<String> =
            list(&value.text).into_iter().map(|it| self.folders.public_key_path(it)).collect();
        self.require_v2(&value.span, "pubkeys").then_some(())?;
        self.out.list("pubkey", &files, &value.span);
        // The compiler reports an unreadable file.
        let first = self.folders.public_key(files.first()?).ok()?;
        Some((format!("@#{}", hex::encode(first.key_id)), &value.span))
    }
}
