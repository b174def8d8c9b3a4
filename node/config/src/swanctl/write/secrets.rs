//! Translates `secrets`, and identities.

use std::net::IpAddr;

use crypto::Secret;
use ipsec::policy::Dialect;

use super::{Names, Writer};
use crate::diagnostic::Code;
use crate::swanctl::grammar::{Section, Value};
use crate::swanctl::values::{decode_secret, normalize_dn};

/// The identity that matches all others in `gateway.toml`.
pub(super) const ANY: &str = "*";

/// With more secrets than this, which version 1 cannot store, plain ones are written inline. A file for each would double
/// the time and memory of every compilation.
const FILES_MAX: usize = raft_state::limits::FILES_MAX;

impl Writer<'_> {
    pub(super) fn secrets(&mut self, secrets: &Section) {
        let mut names = Names::default();
        let (mut keys, mut has_pattern) = (0, None);
        let is_large = self.is_v2() && secrets.sections.len() > FILES_MAX;
        for (name, secret) in &secrets.sections {
            let (key, ending) = match name {
                name if name.starts_with("ike") => ("psk", "psk"),
                name if name.starts_with("ppk") => ("ppk", "ppk"),
                name if name.starts_with("eap") || name.starts_with("xauth") => ("eap", "pw"),
                name if name.starts_with("ntlm") => ("ntlm", "ntlm"),
                _ => {
                    self.key_file(secret);
                    continue;
                }
            };
            let Some(value) = secret.value("secret") else {
                let help = "add  secret = …";
                self.notes.error(Code::Missing, &secret.span, format!("{name:?} has no secret")).help(help);
                continue;
            };
            let given = secret.values.iter().filter(|(key, id)| key.starts_with("id") && !id.text.is_empty());
            let given: Vec<&Value> = given.map(|(_, id)| id).collect();
            let at = given.first().map_or(&secret.span, |id| &id.span);
            // From here on, the secret is written or has an error.
            self.out.implies(given.iter().copied().chain([value]));
            let mut ids: Vec<String> = given.iter().filter_map(|id| self.identity(id)).collect();
            let Some(bytes) = decode_secret(&value.text) else {
                let help = "0x and hexadecimal digits, 0s and Base64, or text";
                let text = "the secret does not match its encoding prefix";
                self.notes.error(Code::Secret, &value.span, text).help(help);
                continue;
            };
            if key == "ntlm" && self.dialect < Dialect::V3 {
                let text = "an NT hash needs cluster version 3";
                self.notes.error(Code::NotBuilt, &secret.span, text).help("run `pontoon upgrade` first");
                continue;
            }
            let bytes =
                if key == "ntlm" { Secret::from(hex::encode(bytes.as_bytes()).into_bytes()) } else { bytes };
            if ids.len() < given.len() {
                continue;
            }
            if ids.is_empty() {
                if matches!(key, "eap" | "ntlm") {
                    let text = format!("{name:?} has no id, so its password is valid for any user");
                    let help =
                        self.notes.or_ipsec_conf("add  id = NAME", "put the user name before the colon");
                    self.notes.advice(at, text).help(help);
                }
                ids.push(ANY.to_owned());
            }
            if !self.is_v2() && key != "ppk" {
                let is_peer = |id: &String| !self.local_ids.contains(&id.to_ascii_lowercase());
                match ids.iter().any(is_peer) {
                    true => ids.retain(is_peer),
                    false => self
                        .differs_in_v1(at, "a secret that names only the gateway is not used for any peer"),
                }
                keys += 1;
                has_pattern = has_pattern.or(ids.iter().any(|id| id.contains('*')).then_some(at));
            }
            let name = names.assign(name);
            self.out.table(&["secrets", &name], &secret.span);
            self.out.list("ids", ids, at);
            if is_large && bytes.as_bytes().iter().all(u8::is_ascii_graphic) {
                self.out.text(key, &String::from_utf8_lossy(bytes.as_bytes()), &value.span);
                continue;
            }
            // The compiler removes one byte order mark from a file, so a secret that starts with one gets a second.
            let mark = "\u{feff}".as_bytes();
            let is_marked = self.is_v2() && bytes.as_bytes().starts_with(mark);
            let bytes = if is_marked { [mark, bytes.as_bytes()].concat().into() } else { bytes };
            self.out.secret_file(key, format!("{name}.{ending}"), bytes.as_bytes(), &value.span);
        }
        if let Some(at) = has_pattern.filter(|_| keys > 1) {
            self.differs_in_v1(
                at,
                "among secrets with wildcards, the first that matches is used, not the best",
            );
        }
    }

    /// Records a section with a key file and its passphrase, if a connection uses the key or a CA in that file, or
    /// lacks a key.
    fn key_file(&mut self, secret: &Section) {
        let Some(file) = secret.value("file") else { return };
        let mut keys = self.credentials.values().map(|found| found.as_ref().ok().map(|it| &it.key));
        if keys.any(|key| key.is_none_or(|key| key.ends_with(&file.text)))
            || self.authorities.keys().any(|name| name.contains(&file.text))
        {
            self.out.implies(secret.value("secret").into_iter().chain([file]));
        }
    }

    /// Translates an identity. From version 2 on, `gateway.toml` has strongSwan's syntax.
    pub(super) fn identity(&mut self, value: &Value) -> Option<String> {
        let text = value.text.as_str();
        if matches!(text, "%any" | "%any6" | "0.0.0.0" | "::" | "0::0" | ANY)
            && (self.is_v2() || text.starts_with(['%', '*']))
        {
            return Some(ANY.to_owned());
        }
        let prefixed =
            text.split_once(':').filter(|(_, rest)| !rest.is_empty() && text.parse::<IpAddr>().is_err());
        if prefixed.is_some_and(|(_, rest)| rest.starts_with('^')) {
            let help = "write the identity, with * as a wildcard";
            let text = "regular expressions in identities are not supported";
            self.notes.error(Code::NotBuilt, &value.span, text).help(help);
            return None;
        }
        if self.is_v2() {
            return Some(text.to_owned());
        }
        let is_structured =
            text.contains(['=', '/']) || text == "0.0.0.0" || text.parse::<std::net::Ipv6Addr>().is_ok();
        if is_structured {
            self.differs_in_v1(&value.span, "this identity is compared as text, not part by part");
        }
        let read = match prefixed {
            Some((_, rest)) if rest.starts_with('#') => None,
            Some(("fqdn" | "dns", name)) => Some(format!("@{name}")),
            Some(("rfc822" | "email" | "userfqdn" | "asn1dn", name)) => Some(normalize_dn(name)),
            Some(_) => None,
            None if text.starts_with("@#") => None,
            None => Some(text.strip_prefix("").map_or_else(|| normalize_dn(text), str::to_owned)),
        };
        if read.is_none() {
            self.require_v2(&value.span, "this identity format");
        }
        read
    }
}
