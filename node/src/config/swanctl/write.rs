//! Generates a `gateway.toml` from a parsed `swanctl.conf`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;

use crypto::Secret;

use super::credentials::CredentialDirs;
use super::grammar::{Section, Value};
use super::words::{
    as_file, decode_secret, duration, is_yes, key, list, method, normalize_dn, prefixes, quoted, stem,
    suites, texts, uses_certificate,
};
use crate::config::diagnostic::{Code, Diagnostic};

/// The generated `gateway.toml`, the secret files that it references, and a source map.
#[derive(Default)]
pub struct Translation {
    pub toml: String,
    pub files: BTreeMap<String, Secret>,
    /// Pairs of byte ranges: (in `gateway.toml`, in `swanctl.conf`).
    pub source_map: Vec<(Range<usize>, Range<usize>)>,
}

impl Translation {
    fn table(&mut self, names: &[&str], at: &Range<usize>) {
        let names: Vec<String> = names.iter().map(|name| key(name)).collect();
        self.piece(format!("\n[{}]\n", names.join(".")), at);
    }

    fn entry(&mut self, name: &str, value: &str, at: &Range<usize>) {
        self.piece(format!("{name} = {value}\n"), at);
    }

    fn text(&mut self, name: &str, value: &str, at: &Range<usize>) {
        self.entry(name, &quoted(value), at);
    }

    fn piece(&mut self, piece: String, at: &Range<usize>) {
        let start = self.toml.len();
        self.toml.push_str(&piece);
        self.source_map.push((start..self.toml.len(), at.clone()));
    }
}

/// Translates as much as possible and reports the rest in `notes`.
pub fn gateway(whole: &Section, base: &Path, notes: &mut Vec<Diagnostic>) -> Translation {
    let none = Section::default();
    let [connections, secrets, pools, authorities] =
        ["connections", "secrets", "pools", "authorities"].map(|name| whole.section(name).unwrap_or(&none));
    let mut writer = Writer {
        out: Translation::default(),
        folders: CredentialDirs::of(base).with_secrets(secrets),
        notes,
        local_ids: BTreeSet::new(),
        authorities: BTreeMap::new(),
    };
    writer.out.piece("version = 1\n".to_owned(), &(0..0));
    writer.pools(pools, connections);
    if connections
        .sections
        .iter()
        .any(|(_, connection)| connection.suffixed("remote").any(|(_, side)| uses_certificate(side)))
    {
        writer.authorities(authorities);
    }
    for (name, connection) in &connections.sections {
        writer.connection(name, connection);
    }
    writer.secrets(secrets);
    writer.out
}

struct Writer<'a> {
    out: Translation,
    folders: CredentialDirs,
    notes: &'a mut Vec<Diagnostic>,
    /// The local identities, which a shared secret may list along with those of peers.
    local_ids: BTreeSet<String>,
    /// The CA name for each file.
    authorities: BTreeMap<String, String>,
}

impl Writer<'_> {
    fn refuse(&mut self, code: Code, at: &Range<usize>, text: impl Into<String>, help: impl Into<String>) {
        self.notes.push(Diagnostic::error(code, at.clone(), text).help(help));
    }

    /// Writes the pools. swanctl allows several pools per connection and `gateway.toml` only one, so they are merged.
    fn pools(&mut self, pools: &Section, connections: &Section) {
        let mut written = BTreeSet::new();
        for (_, connection) in &connections.sections {
            let Some(value) = connection.value("pools") else { continue };
            let names = list(&value.text);
            let joined = names.join("-and-");
            if !written.insert(joined.clone()) {
                continue;
            }
            self.out.table(&["pools", &joined], &value.span);
            let (mut addresses, mut servers, mut domains) = (Vec::new(), Vec::new(), Vec::new());
            let mut place = value.span.clone();
            for name in names {
                let Some(pool) = pools.section(name) else {
                    self.refuse(
                        Code::Reference,
                        &value.span,
                        format!("pool {name} is not defined"),
                        "add it to pools { … }",
                    );
                    continue;
                };
                if let Some(range) = pool.value("addrs") {
                    place = range.span.clone();
                    match prefixes(&range.text) {
                        Ok(found) => addresses.extend(found),
                        Err((text, help)) => self.refuse(Code::Value, &range.span, text, help),
                    }
                }
                let all = |key| pool.value(key).into_iter().flat_map(|value| list(&value.text)).map(quoted);
                servers.extend(all("dns"));
                // swanctl has no name for INTERNAL_DNS_DOMAIN, only its number.
                domains.extend(all("25"));
            }
            self.out.entry("addresses", &format!("[{}]", addresses.join(", ")), &place);
            if !servers.is_empty() {
                self.out.entry("dns", &format!("[{}]", servers.join(", ")), &value.span);
            }
            if !domains.is_empty() {
                self.out.entry("domains", &format!("[{}]", domains.join(", ")), &value.span);
            }
        }
    }

    /// Writes the named CAs and all others in x509ca.
    fn authorities(&mut self, authorities: &Section) {
        let mut named: Vec<(String, String, Range<usize>, Option<&Value>)> = Vec::new();
        for (name, authority) in &authorities.sections {
            if let Some(file) = authority.value("cacert").or(authority.value("file")) {
                let file_name = CredentialDirs::resolve("x509ca", &file.text);
                named.push((name.clone(), file_name, file.span.clone(), authority.value("crl_uris")));
            }
        }
        for file in self.folders.authorities() {
            if named.iter().any(|(_, known, ..)| *known == file) {
                continue;
            }
            // strongSwan also skips such a file.
            if !self.folders.holds_certificates(&file) {
                let text = format!("{file} is ignored");
                let help = "it contains no PEM certificate";
                self.notes.push(Diagnostic::warning(Code::Advice, 0..0, text).help(help));
                continue;
            }
            let short = stem(&file);
            let taken = named.iter().any(|(name, ..)| *name == short);
            let name = if taken { file.trim_start_matches("x509ca/").to_owned() } else { short };
            named.push((name, file, 0..0, None));
        }
        let files: Vec<String> = named.iter().map(|(_, file, ..)| file.clone()).collect();
        for list in self.folders.orphaned_crls(&files) {
            self.refuse(
                Code::Conflict,
                &(0..0),
                format!("the CRL {list} was not issued by any configured CA"),
                "put its CA certificate in x509ca",
            );
        }
        for (name, file, at, uris) in named {
            self.out.table(&["authorities", &name], &at);
            self.authorities.insert(file.clone(), name);
            self.out.text("file", &file, &at);
            self.out.files.extend(self.folders.bundled_authority(&file).map(|pem| (file.clone(), pem)));
            let mut lists = self.folders.revocations_of(&file);
            let uris_of = uris.iter().flat_map(|uris| list(&uris.text));
            lists.extend(uris_of.map(|uri| uri.strip_prefix("file://").unwrap_or(uri).to_owned()));
            let lists: Vec<String> = lists.iter().map(quoted).collect();
            if !lists.is_empty() {
                self.out.entry(
                    "crl",
                    &format!("[{}]", lists.join(", ")),
                    uris.map_or(&at, |uris| &uris.span),
                );
            }
        }
    }

    fn connection(&mut self, name: &str, connection: &Section) {
        self.out.table(&["connections", name], &connection.span);
        if let Some(proposals) = connection.value("proposals") {
            self.out.entry("ike", &suites(&proposals.text), &proposals.span);
        }
        if let Some(pools) = connection.value("pools") {
            self.out.text("pool", &list(&pools.text).join("-and-"), &pools.span);
        }
        let unique = connection.value("unique");
        let at = unique.map_or(&connection.span, |value| &value.span);
        match unique.map_or("no", |value| value.text.as_str()) {
            // An older SA is deleted only when the client sends INITIAL_CONTACT.
            "no" => self.out.text("unique", "keep", at),
            word @ ("never" | "replace") => self.out.text("unique", word, at),
            "keep" => self.refuse(
                Code::NotBuilt,
                at,
                "rejecting a user's second connection is not supported",
                "write  unique = replace  or  unique = no",
            ),
            word => self.refuse(
                Code::Value,
                at,
                format!("{word:?} is not a valid value for unique"),
                "never, no, keep or replace",
            ),
        }
        for (swanctl_key, toml_key) in [("dpd_delay", "dpd"), ("rekey_time", "rekey")] {
            if let Some(time) = connection.value(swanctl_key) {
                self.out.text(toml_key, &duration(&time.text), &time.span);
            }
        }
        self.ppk(connection);
        self.start(connection);
        // A gateway that authenticates through EAP uses no other method.
        let by_eap = |side: &&(String, Section)| method(side.1.value("auth")) == "eap-tls";
        if let Some((_, side)) = connection.suffixed("local").find(by_eap) {
            self.out.entry("eap_only", "true", &side.span);
        }
        self.local(name, connection);
        self.remote(name, connection);
        let none = Section::default();
        for (child_name, child) in &connection.section("children").unwrap_or(&none).sections {
            self.child(name, child_name, child);
        }
    }

    fn ppk(&mut self, connection: &Section) {
        let (id, required) = (connection.value("ppk_id"), connection.value("ppk_required"));
        let Some(at) = id.or(required).map(|value| value.span.clone()) else { return };
        let id = match id {
            Some(id) => self.identity(id),
            None => Some("*".to_owned()),
        };
        let required = required.is_some_and(|required| is_yes(&required.text));
        if let Some(id) = id {
            self.out.entry("ppk", &format!("{{ id = {}, required = {required} }}", quoted(id)), &at);
        }
    }

    /// Writes `start`. swanctl sets this per child, `gateway.toml` per connection.
    fn start(&mut self, connection: &Section) {
        let children =
            connection.section("children").map(|children| children.sections.as_slice()).unwrap_or_default();
        let actions = children.iter().flat_map(|(_, child)| {
            ["start_action", "dpd_action", "close_action"].into_iter().filter_map(|key| child.value(key))
        });
        let mut start: Option<(&str, &Range<usize>)> = None;
        for value in actions {
            for word in value.text.split('|').map(str::trim) {
                match word {
                    "start" | "restart" => start = Some(("always", &value.span)),
                    "trap" => start = start.or(Some(("trap", &value.span))),
                    "none" | "clear" => {}
                    _ => self.refuse(
                        Code::Value,
                        &value.span,
                        format!("{word:?} is not a valid action"),
                        "none, trap or start",
                    ),
                }
            }
        }
        if let Some((word, at)) = start {
            self.out.text("start", word, at);
        }
    }

    fn local(&mut self, name: &str, connection: &Section) {
        let Some(side) = self.only_round(connection, "local") else { return };
        self.out.table(&["connections", name, "local"], &side.span);
        let id = side.value("id").and_then(|id| Some((self.identity(id)?, id.span.clone())));
        let auth = side.value("auth");
        let at = auth.map_or(&side.span, |value| &value.span).clone();
        match method(auth) {
            "psk" => {
                self.out.text("auth", "psk", &at);
                let address =
                    connection.value("local_addrs").filter(|value| value.text.parse::<IpAddr>().is_ok());
                match id.or(address.map(|value| (value.text.clone(), value.span.clone()))) {
                    Some((id, at)) => self.own_id(&id, &at),
                    None => self.refuse(
                        Code::Missing,
                        &side.span,
                        "the local section has no identity",
                        "add  id = gw.example.org",
                    ),
                }
            }
            "pubkey" | "eap-tls" => {
                self.out.text("auth", "cert", &at);
                let Some(certs) = side.value("certs") else {
                    return self.refuse(
                        Code::Missing,
                        &side.span,
                        "the local section has no certificate",
                        "add  certs = gw.pem",
                    );
                };
                let names = list(&certs.text);
                if names.len() > 1 {
                    let text = "only the first certificate is used";
                    self.notes.push(Diagnostic::warning(Code::Advice, certs.span.clone(), text));
                }
                match self.folders.credential(names.first().copied().unwrap_or_default()) {
                    Ok(found) => {
                        self.out.text("cert", &found.certificate, &certs.span);
                        self.out.text("key", &found.key, &certs.span);
                        self.out.files.extend(found.files);
                        let (id, at) = id.unwrap_or((found.subject, certs.span.clone()));
                        self.own_id(&id, &at);
                    }
                    Err((text, help)) => self.refuse(Code::File, &certs.span, text, help),
                }
            }
            _ => self.refuse(
                Code::Value,
                &at,
                "the gateway must authenticate with a pre-shared key or a certificate",
                "psk, pubkey or eap-tls",
            ),
        }
    }

    fn own_id(&mut self, id: &str, at: &Range<usize>) {
        self.local_ids.insert(id.to_ascii_lowercase());
        self.out.text("id", id, at);
    }

    fn remote(&mut self, name: &str, connection: &Section) {
        let Some(side) = self.only_round(connection, "remote") else { return };
        self.out.table(&["connections", name, "remote"], &side.span);
        let auth = side.value("auth");
        let at = auth.map_or(&side.span, |value| &value.span).clone();
        match method(auth) {
            "pubkey" => self.out.text("auth", "cert", &at),
            method if method == "psk" || method.starts_with("eap-") => self.out.text("auth", method, &at),
            "eap" => {
                self.refuse(Code::Value, &at, "a specific EAP method is required", "name one: eap-mschapv2")
            }
            _ => self.refuse(
                Code::Value,
                &at,
                "this authentication method is not supported for peers",
                "psk, pubkey, eap-tls or eap-mschapv2",
            ),
        }
        let id = side.value("id").and_then(|id| Some((self.identity(id)?, id.span.clone())));
        let (id, at) = id.unwrap_or(("*".to_owned(), side.span.clone()));
        self.out.text("id", &id, &at);
        if let Some(addresses) = connection
            .value("remote_addrs")
            .filter(|value| !matches!(value.text.as_str(), "%any" | "%any4" | "%any6" | "0.0.0.0/0" | "::/0"))
        {
            match addresses.text.parse::<IpAddr>() {
                Ok(address) => self.out.text("address", &address.to_string(), &addresses.span),
                Err(_) => self.refuse(
                    Code::NotBuilt,
                    &addresses.span,
                    "peers can be restricted only to a single address",
                    "write one address, or %any",
                ),
            }
        }
        if let Some(revocation) = side.value("revocation").filter(|_| uses_certificate(side)) {
            self.out.text("revocation", &revocation.text, &revocation.span);
        }
        if let Some(authority) = side.value("cacerts") {
            match list(&authority.text).as_slice() {
                [file] => {
                    let name = self.authorities.get(&CredentialDirs::resolve("x509ca", file)).cloned();
                    self.out.text("authority", &name.unwrap_or_else(|| stem(file)), &authority.span);
                }
                _ => self.refuse(
                    Code::NotBuilt,
                    &authority.span,
                    "cacerts supports only one file",
                    "put the certificates into one file",
                ),
            }
        }
    }

    /// Returns a side's single authentication round. Multiple rounds are rejected, since dropping one would change what
    /// the peer must prove.
    fn only_round<'s>(&mut self, connection: &'s Section, prefix: &'s str) -> Option<&'s Section> {
        let rounds: Vec<&(String, Section)> = connection.suffixed(prefix).collect();
        match rounds.as_slice() {
            [(_, one)] => Some(one),
            [] => {
                let example = format!("{prefix} {{ auth = psk }}");
                self.refuse(
                    Code::Missing,
                    &connection.span,
                    format!("the connection has no {prefix} section"),
                    format!("add  {example}"),
                );
                None
            }
            [_, (name, second), ..] => {
                self.refuse(
                    Code::NotBuilt,
                    &second.span,
                    format!("{name} is a second round of authentication"),
                    "only one round per side is supported",
                );
                None
            }
        }
    }

    fn child(&mut self, connection: &str, name: &str, child: &Section) {
        self.out.table(&["connections", connection, "children", name], &child.span);
        for value in [child.value("local_ts"), child.value("remote_ts")].into_iter().flatten() {
            if value.text != "dynamic" && value.text.contains("dynamic") {
                self.refuse(
                    Code::NotBuilt,
                    &value.span,
                    "dynamic cannot be combined with other selectors or ports",
                    "list the networks explicitly",
                );
            }
        }
        match child.value("local_ts").filter(|value| value.text != "dynamic") {
            Some(value) => self.out.entry("local_ts", &texts(&value.text), &value.span),
            None => self.refuse(
                Code::Missing,
                &child.span,
                "the child has no explicit local_ts",
                "add  local_ts = 10.10.0.0/24",
            ),
        }
        if let Some(value) = child.value("remote_ts").filter(|value| value.text != "dynamic") {
            self.out.entry("remote_ts", &texts(&value.text), &value.span);
        }
        if let Some(value) = child.value("esp_proposals") {
            self.out.entry("esp", &suites(&value.text), &value.span);
        }
        let time = child
            .value("rekey_time")
            .map(|value| (format!("after = {}", quoted(duration(&value.text))), &value.span));
        let bytes = child
            .value("rekey_bytes")
            .map(|value| (format!("bytes = {}", quoted(format!("{}B", value.text))), &value.span));
        if let Some((_, at)) = time.as_ref().or(bytes.as_ref()) {
            let both: Vec<&str> =
                [&time, &bytes].into_iter().flatten().map(|(text, _)| text.as_str()).collect();
            self.out.entry("rekey", &format!("{{ {} }}", both.join(", ")), at);
        }
    }

    fn secrets(&mut self, secrets: &Section) {
        for (name, secret) in &secrets.sections {
            let (key, ending) = match name {
                name if name.starts_with("ike") => ("psk", "psk"),
                name if name.starts_with("ppk") => ("ppk", "ppk"),
                name if name.starts_with("eap") || name.starts_with("xauth") => ("eap", "pw"),
                _ => continue,
            };
            let Some(value) = secret.value("secret") else {
                self.refuse(Code::Missing, &secret.span, format!("{name} has no secret"), "add  secret = …");
                continue;
            };
            let given: Vec<&Value> =
                secret.values.iter().filter(|(key, _)| key.starts_with("id")).map(|(_, id)| id).collect();
            let all: Vec<String> = given.iter().filter_map(|id| self.identity(id)).collect();
            let peers: Vec<&String> =
                all.iter().filter(|id| !self.local_ids.contains(&id.to_ascii_lowercase())).collect();
            let ids: Vec<String> = match (all.is_empty(), peers.is_empty(), key) {
                (true, _, "eap") => {
                    self.refuse(
                        Code::Missing,
                        &secret.span,
                        format!("{name} has no user id"),
                        "add  id = NAME",
                    );
                    continue;
                }
                (true, ..) => vec![quoted("*")],
                (_, true, _) | (.., "ppk") => all.iter().map(quoted).collect(),
                _ => peers.into_iter().map(quoted).collect(),
            };
            let Some(bytes) = decode_secret(&value.text) else {
                self.refuse(
                    Code::Secret,
                    &value.span,
                    "the secret does not match its encoding prefix",
                    "0x and hexadecimal digits, 0s and Base64, or text",
                );
                continue;
            };
            let file = format!("{name}.{ending}");
            let at = given.first().map_or(&secret.span, |id| &id.span);
            self.out.table(&["secrets", name], &secret.span);
            self.out.entry("ids", &format!("[{}]", ids.join(", ")), at);
            self.out.entry(key, &format!("{{ file = {} }}", quoted(&file)), &value.span);
            self.out.files.insert(file, as_file(bytes));
        }
    }

    /// Translates a swanctl identity to `gateway.toml` syntax.
    fn identity(&mut self, value: &Value) -> Option<String> {
        let text = value.text.as_str();
        let kind =
            text.split_once(':').filter(|(_, rest)| !rest.is_empty() && text.parse::<IpAddr>().is_err());
        let read = match (text, kind) {
            ("%any" | "%any6" | "*", _) => Some("*".to_owned()),
            (_, Some((_, rest))) if rest.starts_with(['^', '#']) => None,
            (_, Some(("fqdn" | "dns", name))) => Some(format!("@{name}")),
            (_, Some(("rfc822" | "email" | "userfqdn" | "asn1dn", name))) => Some(normalize_dn(name)),
            (_, Some(_)) => None,
            (text, None) if text.starts_with("@#") => None,
            (text, None) if text.starts_with("@@") => Some(text[2..].to_owned()),
            (text, None) => Some(normalize_dn(text)),
        };
        if read.is_none() {
            self.refuse(
                Code::NotBuilt,
                &value.span,
                "this identity format is not supported",
                "a name, user@host, an address or a distinguished name; * is a wildcard",
            );
        }
        read
    }
}
