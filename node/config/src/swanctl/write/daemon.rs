//! The parts of `strongswan.conf` that belong to a gateway's meaning: RADIUS servers, name servers, and plugins that
//! decide who is admitted.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::path::Path;

use super::{Writer, remote_sides};
use crate::diagnostic::{Code, Diagnostic};
use crate::files::{Files, decode};
use crate::notes::Notes;
use crate::source::{TEXT_LEN_MAX, read_bounded};
use crate::swanctl::grammar::{Section, Value, parse};
use crate::swanctl::values::{is_yes, method};

/// The top-level sections that the daemon reads, in order of precedence.
const NAMESPACES: [&str; 3] = ["charon-systemd", "charon", "libstrongswan"];
const RADIUS: &str = "plugins.eap-radius";
const RADIUS_PORT: u16 = 1812;
const RADIUS_SECRET_FILE: &str = "radius.secret";

/// Settings with which strongSwan rejects peers that the connections admit, and whether each is a boolean.
const RESTRICTIONS: [(&str, bool); 4] = [
    ("plugins.whitelist.enable", true),
    ("plugins.ext-auth.script", false),
    ("plugins.coupling.file", false),
    ("initiator_only", true),
];

/// Settings that only widen or move what strongSwan accepts, with their defaults.
const IGNORED: [(&str, &str); 6] = [
    ("rdn_matching", "strict"),
    ("signature_authentication_constraints", "yes"),
    ("x509.enforce_critical", "yes"),
    ("plugins.revocation.enable_crl", "yes"),
    ("port", "500"),
    ("port_nat_t", "4500"),
];

/// A parsed `strongswan.conf`; empty if there is none.
#[derive(Default)]
pub struct DaemonSettings {
    pub root: Section,
    /// Why it could not be read completely.
    problems: Vec<Diagnostic>,
}

impl DaemonSettings {
    /// Reads the `strongswan.conf` in `base` or in its parent, and appends its text to `files`.
    pub fn find(base: &Path, files: &mut Files) -> DaemonSettings {
        let paths = ["strongswan.conf", "../strongswan.conf"].map(|name| base.join(name));
        let Some(path) = paths.iter().find(|path| path.is_file()) else { return DaemonSettings::default() };
        let mut root = Section::default();
        match read_bounded(path, TEXT_LEN_MAX) {
            Ok(bytes) => root = parse(files, path, &decode(&bytes)),
            Err(why) => {
                _ = files.notes.error(Code::File, &(0..0), format!("cannot read {}: {why}", path.display()))
            }
        }
        DaemonSettings { root, problems: files.notes.take() }
    }

    /// Returns the name servers that every client receives.
    pub(super) fn name_servers(&self) -> Vec<&Value> {
        ["dns1", "dns2", "plugins.attr.dns"].iter().filter_map(|path| self.value(path)).collect()
    }

    fn sections<'s>(&'s self, path: &str) -> Vec<&'s Section> {
        let below = |top| path.split('.').filter(|name| !name.is_empty()).try_fold(top, Section::section);
        NAMESPACES.iter().filter_map(|name| self.root.section(name)).filter_map(below).collect()
    }

    fn value(&self, path: &str) -> Option<&Value> {
        let (outer, key) = path.rsplit_once('.').unwrap_or(("", path));
        self.sections(outer).into_iter().find_map(|section| section.value(key))
    }

    fn radius(&self, key: &str) -> Option<&Value> {
        self.value(&format!("{RADIUS}.{key}"))
    }
}

/// One RADIUS server as strongSwan reads it.
struct Server<'s> {
    address: &'s Value,
    secret: Option<&'s Value>,
    port: Option<&'s Value>,
    /// Its own section, unless it is the single `server`.
    own: Option<&'s Section>,
}

impl Writer<'_> {
    pub(super) fn daemon(&mut self, daemon: &DaemonSettings, connections: &Section) {
        let mut methods = remote_sides(connections).filter_map(|side| side.value("auth"));
        let radius = methods.find(|auth| method(Some(auth)) == "eap-radius");
        for problem @ Diagnostic { code, span, text, .. } in &daemon.problems {
            // Earlier releases accepted an include that cannot be listed.
            let is_skipped_include = *code == Code::File && !problem.is_error();
            let report = if radius.is_some() && !is_skipped_include { Notes::error } else { Notes::warning };
            report(self.notes, *code, span, text).help("settings in strongswan.conf may be missed");
        }
        for (path, is_flag) in RESTRICTIONS {
            self.out.implies(daemon.value(path));
            if let Some(value) = daemon.value(path).filter(|value| !is_flag || is_yes(&value.text)) {
                let help =
                    "peers that it keeps out would be admitted: restrict the connections, and remove it";
                self.unfaithful(&value.span, format!("{path} in strongswan.conf is not supported"), help);
            }
        }
        for (path, default) in IGNORED {
            self.out.implies(daemon.value(path));
            let is_default =
                |text: &str| text.eq_ignore_ascii_case(default) || default == "yes" && is_yes(text);
            if let Some(value) = daemon.value(path).filter(|value| !is_default(&value.text)) {
                self.notes.ignored(&value.span, path).help(format!("pontoon behaves as with {default}"));
            }
        }
        if let Some(value) = daemon.name_servers().first() {
            self.differs_in_v1(&value.span, "the name servers in strongswan.conf are not sent to clients");
        }
        if let Some(value) = daemon.value("plugins.revocation.enable_ocsp").filter(|it| !is_yes(&it.text)) {
            self.uses_ocsp = false;
            if self.is_v2() {
                self.out.list("certificate_urls", ["crl"], &value.span);
            }
        }
        self.out.implies(daemon.value("plugins.revocation.enable_ocsp"));
        self.class_is_group = daemon.radius("class_group").is_some_and(|value| is_yes(&value.text));
        // Without a certificate of its own, such a gateway depends on the plugin for all peers.
        let mut locals = connections.sections.iter().flat_map(|(_, connection)| connection.suffixed("local"));
        if let Some(value) = daemon.value("plugins.ipseckey.enable").filter(|value| is_yes(&value.text))
            && locals.any(|(_, side)| side.value("pubkeys").is_some())
        {
            let help = "name the keys of the peers in pubkeys, and disable the plugin";
            let text = "public keys from DNS are not supported";
            self.notes.error(Code::NotBuilt, &value.span, text).help(help);
        }
        if let Some(auth) = radius {
            self.radius(daemon, &auth.span);
        }
    }

    fn radius(&mut self, daemon: &DaemonSettings, at: &Range<usize>) {
        let mut servers: Vec<Server<'_>> = match daemon.radius("server") {
            Some(address) => vec![Server { address, secret: daemon.radius("secret"), port: None, own: None }],
            None => {
                let all =
                    daemon.sections(&format!("{RADIUS}.servers")).into_iter().flat_map(|it| &it.sections);
                all.filter_map(|(_, own)| {
                    let port = own.value("auth_port").or(own.value("port"));
                    Some(Server {
                        address: own.value("address")?,
                        secret: own.value("secret"),
                        port,
                        own: Some(own),
                    })
                })
                .collect()
            }
        };
        let preference = |server: &Server<'_>| server.own?.value("preference")?.text.parse::<i64>().ok();
        servers.sort_by_key(|server| std::cmp::Reverse(preference(server).unwrap_or(0)));
        let Some(first) = servers.first() else {
            let help = "put the strongswan.conf with charon.plugins.eap-radius next to this file or one directory above";
            return self.notes.error(Code::Missing, at, "no RADIUS server is configured").help(help);
        };
        let Some(secret) = first.secret else {
            let text = "the RADIUS server has no secret";
            return self.notes.error(Code::Missing, &first.address.span, text).help("add  secret = …");
        };
        self.out
            .implies(["accounting", "class_group", "dae.enable"].iter().filter_map(|key| daemon.radius(key)));
        let accounting = daemon.radius("accounting").filter(|value| is_yes(&value.text));
        let addresses: Vec<SocketAddr> = servers
            .iter()
            .filter_map(|server| self.radius_server(daemon, server, secret, accounting.is_some()))
            .collect();
        self.out.table(&["radius", "strongswan"], at);
        self.out.list("servers", addresses, &first.address.span);
        self.out.secret_file("secret", RADIUS_SECRET_FILE.to_owned(), secret.text.as_bytes(), &secret.span);
        if let Some(value) = accounting {
            self.out.flag("accounting", true, &value.span);
        }
        if self.is_v2() {
            self.out.flag("keyless_eap", true, at);
        }
        self.radius_timeout(daemon, first, at);
        if let Some(value) = daemon.radius("id_prefix") {
            self.notes.unsupported(&value.span, "id_prefix").help("user names are sent unchanged");
        }
        if let Some(value) = daemon.radius("dae.enable").filter(|value| is_yes(&value.text)) {
            self.out.implies(daemon.radius("dae.secret"));
            match daemon.radius("dae.secret").is_some_and(|own| own.text == secret.text) {
                true => self.out.flag("requests", true, &value.span),
                false => self
                    .notes
                    .ignored(&value.span, "dae")
                    .help("its secret must be that of the RADIUS servers"),
            }
        }
        for key in ["nas_identifier", "source"] {
            if let Some(value) = first.own.and_then(|own| own.value(key)).or(daemon.radius(key)) {
                self.notes.ignored(&value.span, key).help("docs/clients/radius.md describes the requests");
            }
        }
    }

    fn radius_server(
        &mut self,
        daemon: &DaemonSettings,
        server: &Server<'_>,
        secret: &Value,
        accounts: bool,
    ) -> Option<SocketAddr> {
        let at = &server.address.span;
        let preference = server.own.and_then(|own| own.value("preference"));
        self.out.implies([Some(server.address), server.secret, preference].into_iter().flatten());
        if server.secret.is_none_or(|own| own.text != secret.text) {
            let help = "give all servers the same secret";
            self.notes.error(Code::NotBuilt, at, "the RADIUS servers have different secrets").help(help);
        }
        let mut port = |value: Option<&Value>, default: u16| {
            let parse = |text: &str| {
                text.parse::<u16>().map_err(|_| (format!("{text:?} is not a port"), "write 1812".to_owned()))
            };
            self.out.implies(value);
            value.map_or(Some(default), |value| self.parsed(value, parse))
        };
        let authentication = port(server.port.or(daemon.radius("port")), RADIUS_PORT)?;
        let accounting = port(server.own.and_then(|own| own.value("acct_port")), RADIUS_PORT + 1)?;
        if accounts && authentication.checked_add(1) != Some(accounting) {
            let help = "accounting is sent to the port after auth_port";
            self.notes.unsupported(at, &format!("accounting on port {accounting}")).help(help);
        }
        let address: IpAddr = self.parsed(server.address, crate::networks::address)?;
        Some(SocketAddr::new(address, authentication))
    }

    /// Writes the time for which strongSwan would retransmit to one server, also by its defaults.
    fn radius_timeout(&mut self, daemon: &DaemonSettings, server: &Server<'_>, at: &Range<usize>) {
        let given = ["retransmit_timeout", "retransmit_base", "retransmit_tries"]
            .map(|key| server.own.and_then(|own| own.value(key)).or(daemon.radius(key)));
        self.out.implies(given.into_iter().flatten());
        let at = given.iter().flatten().next().map_or(at, |value| &value.span);
        let number =
            |at: usize, default: f64| given[at].and_then(|value| value.text.parse().ok()).unwrap_or(default);
        let (first, base, tries) = (number(0, 2.0), number(1, 1.4), number(2, 4.0));
        let total: f64 = (0..100).take_while(|n| f64::from(*n) < tries).map(|n| first * base.powi(n)).sum();
        let longest = if self.is_v2() { 120.0 } else { 15.0 };
        if total > longest {
            let text = format!("the wait for a RADIUS server is cut to {longest} seconds");
            self.notes.advice(at, text).help("no longer wait is supported");
        }
        self.out.text("timeout", &format!("{:.0}s", total.clamp(1.0, longest).ceil()), at);
    }
}
