//! Translates `conn` and `ca` sections to the `connections`, `pools` and `authorities` of a `swanctl.conf`, with the
//! defaults of strongSwan's starter.
//!
//! A `conn` is one Child SA. As in strongSwan, sections that agree in everything else become the children of one
//! connection, which has the name of the first.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::ops::Range;

use ipsec::policy::{IdPattern, Identity, Matching};

use super::grammar::{Resolved, Setting};
use super::keywords::{self, Kind};
use super::values::{self, is_any};
use crate::diagnostic::Code;
use crate::notes::Notes;
use crate::swanctl::grammar::{Section, Value};
use crate::swanctl::unused::{Locations, NO_EFFECT};
use crate::swanctl::{CredentialDirs, list};

const IKE_LIFETIME_S: u64 = 3 * 3_600;
const LIFETIME_S: u64 = 3_600;
const MARGIN_S: u64 = 9 * 60;
const DPD_DELAY_S: u64 = 30;

/// Keywords that have no effect here but keep two sections apart in strongSwan, with their defaults.
const DISTINCTIONS: [(&str, &str); 5] = [
    ("keyexchange", "ike"),
    ("keyingtries", "3"),
    ("mobike", "yes"),
    ("fragmentation", "yes"),
    ("leftsendcert", "ifasked"),
];

/// The keys of one `swanctl.conf` section.
type Keys = Vec<(&'static str, Value)>;

pub struct Translator<'a> {
    pub whole: Section,
    notes: &'a Notes,
    /// The start offsets of the sections in which `right` is the gateway, and of their settings.
    pub swapped: HashSet<usize>,
    setup: Option<Resolved<'a>>,
    folders: &'a CredentialDirs,
    /// The addresses by which a side is recognized as the gateway.
    own: &'a [IpAddr],
    /// The name of each connection, by its settings.
    connections: HashMap<Vec<(&'static str, String)>, &'a str>,
    /// The file and the subject of each CA.
    authorities: Vec<(String, Identity)>,
    /// The settings that must be in `whole`, be `implied` or have a diagnostic.
    expected: Vec<&'a Setting>,
    /// The settings whose meaning `whole` has at another location.
    implied: Locations,
}

impl<'a> Translator<'a> {
    pub fn new(
        setup: Option<Resolved<'a>>,
        folders: &'a CredentialDirs,
        own: &'a [IpAddr],
        notes: &'a Notes,
    ) -> Translator<'a> {
        let mut translator = Translator {
            whole: Section::default(),
            notes,
            swapped: HashSet::new(),
            setup,
            folders,
            own,
            connections: HashMap::new(),
            authorities: Vec::new(),
            expected: Vec::new(),
            implied: Locations::new(),
        };
        if let Some(setup) = &translator.setup {
            translator.expected = keywords::check(Kind::Setup, setup, notes);
        }
        for path in folders.authorities() {
            translator.add_authority(path.strip_prefix(&folders.authority_path("")).unwrap_or(&path));
        }
        translator
    }

    pub fn ca(&mut self, ca: &Resolved<'a>) {
        if !self.is_loaded(ca) {
            return;
        }
        self.expected.extend(keywords::check(Kind::Ca, ca, self.notes));
        let Some(file) = ca.get("cacert") else {
            let help = "add  cacert=FILE";
            return self.notes.error(Code::Missing, &ca.span, "the ca section has no cacert").help(help);
        };
        self.add_authority(&file.text);
        let mut keys = vec![("cacert", copy(file))];
        for (key, names) in [("crl_uris", ["crluri", "crluri2"]), ("ocsp_uris", ["ocspuri", "ocspuri2"])] {
            let all: Vec<&Setting> = names.iter().filter_map(|name| ca.get(name)).collect();
            let text = all.iter().map(|uri| format!("'{}'", uri.text)).collect::<Vec<_>>().join(",");
            keys.extend(all.first().map(|first| (key, value(text, &first.span))));
        }
        fill(self.whole.open("authorities", 0..0).open(ca.name, ca.span.clone()), keys);
    }

    pub fn conn(&mut self, mut conn: Resolved<'a>) {
        if !self.is_loaded(&conn) || keywords::refuse_ikev1(&conn, self.notes) {
            return;
        }
        self.put_gateway_left(&mut conn);
        let expected = keywords::check(Kind::Conn, &conn, self.notes);
        let mut child = self.child(&conn);
        let mode = match conn.text("type") {
            Some("passthrough" | "pass") => Some("pass"),
            Some("drop" | "reject") => Some("drop"),
            _ => None,
        };
        let mut name = conn.name;
        if let Some(mode) = mode {
            child.push(("mode", value(mode, &conn.span)));
        } else {
            let (ike, local, remote) = (self.ike(&conn), self.side(&conn, "left"), self.side(&conn, "right"));
            self.expected.extend(expected);
            // An earlier section may have the same values.
            self.implied.extend([&ike, &local, &remote].into_iter().flatten().map(|(_, it)| it.span.clone()));
            let translated =
                [&ike, &local, &remote].into_iter().flatten().map(|(key, it)| (*key, it.text.clone()));
            let others =
                DISTINCTIONS.map(|(key, default)| (key, conn.text(key).unwrap_or(default).to_owned()));
            name = *self.connections.entry(translated.chain(others).collect()).or_insert(conn.name);
            if name == conn.name {
                self.pools(&conn);
                let connection = self.whole.open("connections", 0..0).open(name, conn.span.clone());
                fill(connection, ike);
                fill(connection.open("local", conn.span.clone()), local);
                fill(connection.open("remote", conn.span.clone()), remote);
            }
        }
        let connection = self.whole.open("connections", 0..0).open(name, conn.span.clone());
        fill(connection.open("children", conn.span.clone()).open(conn.name, conn.span.clone()), child);
    }

    /// Warns about each setting of a loaded section that has had no effect on any section. `swanctl::unused` does the
    /// same for the next step of the translation.
    pub fn report_unused(&mut self) {
        let mut known = std::mem::take(&mut self.implied);
        known.extend(self.notes.locations());
        self.whole.walk(&mut |_, _, value| _ = known.insert(value.span.clone()));
        for setting in self.expected.iter().filter(|it| known.insert(it.span.clone())) {
            self.notes.advice(&setting.span, format!("{} is ignored", setting.keyword)).help(NO_EFFECT);
        }
    }

    /// Returns false for `auto=ignore`, which is the default.
    fn is_loaded(&mut self, section: &Resolved<'_>) -> bool {
        if section.get("auto").is_none() && !section.is_template {
            let text = format!("{:?} is left out", section.name);
            let help = "without  auto=add  strongSwan does not load it either";
            self.notes.advice(&section.span, text).help(help);
        }
        section.text("auto").is_some_and(|auto| auto != "ignore")
    }

    /// Exchanges the sides if `right` is one of our addresses.
    fn put_gateway_left(&mut self, conn: &mut Resolved<'a>) {
        let is_own = |side: &str| {
            let hosts = conn.text(side).unwrap_or_default().trim_start_matches('%').split(',');
            hosts.filter_map(|host| host.trim().parse().ok()).any(|ip: IpAddr| self.own.contains(&ip))
        };
        if is_own("right") {
            self.swapped
                .extend(conn.settings.values().map(|setting| setting.span.start).chain([conn.span.start]));
            let settings = std::mem::take(&mut conn.settings).into_iter();
            conn.settings =
                settings.map(|(keyword, setting)| (keywords::of_other_side(keyword), setting)).collect();
        } else if !is_own("left")
            && let Some(left) = conn.get("left").filter(|left| !is_any(&left.text))
            && conn.text("right").is_some_and(|right| !is_any(right))
        {
            let help =
                "neither side has an address of this host; if the gateway is the other side, exchange them";
            self.notes.advice(&left.span, "this side is assumed to be the gateway").help(help);
        }
    }

    /// Returns the settings of the IKE SA.
    fn ike(&mut self, conn: &Resolved<'a>) -> Keys {
        let mut keys = Keys::new();
        for (key, side) in [("local_addrs", "left"), ("remote_addrs", "right")] {
            let allows_any = conn.text(&format!("{side}allowany")) == Some("yes");
            let host = conn.get(side).map(|host| value(values::hosts(&host.text, allows_any), &host.span));
            keys.extend(host.filter(|host| host.text != "%any").map(|host| (key, host)));
        }
        keys.extend(conn.get("ike").map(|ike| ("proposals", value(values::proposals(&ike.text), &ike.span))));
        keys.extend(conn.get("mobike").filter(|it| it.text == "no").map(|it| ("mobike", copy(it))));
        match conn.get("forceencaps") {
            Some(forced) if forced.text == "yes" => keys.push(("encap", copy(forced))),
            other => self.implied.extend(other.map(|it| it.span.clone())),
        }
        let unique = self.setup.as_ref().and_then(|setup| setup.get("uniqueids"));
        let word = unique.map(|it| it.text.as_str()).filter(|word| matches!(*word, "no" | "never" | "keep"));
        keys.push(("unique", value(word.unwrap_or("replace"), unique.map_or(&conn.span, |it| &it.span))));
        let dpd = self.number(conn, "dpddelay", values::seconds, DPD_DELAY_S);
        if conn.text("dpdaction").is_some_and(|action| action != "none") {
            keys.push(("dpd_delay", value(dpd.0, &dpd.1)));
        }
        let reauthenticates = conn.text("reauth") != Some("no") && conn.text("rekey") != Some("no");
        let time = self.renewal(conn, "ikelifetime", IKE_LIFETIME_S);
        keys.push((if reauthenticates { "reauth_time" } else { "rekey_time" }, time));
        match (conn.get("rightsourceip"), conn.get("leftsourceip")) {
            (Some(pools), unused) => {
                let ranges: Vec<&str> = list(&pools.text)
                    .into_iter()
                    .filter(|it| !it.starts_with('%') || *it == "%radius")
                    .collect();
                keys.push(("pools", value(ranges.join(","), &pools.span)));
                if let Some(Setting { keyword, span, .. }) = unused {
                    let help = "as in strongSwan, only one side gets an address";
                    self.notes.ignored(span, keyword).help(help);
                }
            }
            (None, Some(Setting { keyword, span, .. })) => {
                let help = "this side is the gateway, which requests no address from its peer";
                self.notes.unsupported(span, keyword).help(help);
            }
            (None, None) => {}
        }
        keys
    }

    /// Defines one pool for each range. Sections that name the same range share it.
    fn pools(&mut self, conn: &Resolved<'a>) {
        let mut dns = conn.get("rightdns");
        let ranges = conn.get("rightsourceip");
        for (range, at) in
            ranges.iter().flat_map(|it| list(&it.text).into_iter().map(|range| (range, &it.span)))
        {
            if range.starts_with('%') && range != "%radius" {
                let help = "name a network or a range from which the gateway assigns addresses";
                let text = format!("addresses from {range} are not supported");
                self.notes.error(Code::NotBuilt, at, text).help(help);
                continue;
            }
            let pools = self.whole.open("pools", 0..0);
            let is_new = pools.section(range).is_none();
            let (pool, servers) = (pools.open(range, at.clone()), dns.take());
            self.implied.extend(servers.map(|it| it.span.clone()));
            if is_new {
                let keys = servers.map(|servers| ("dns", copy(servers))).into_iter();
                fill(pool, keys.chain([("addrs", value(range, at))]).collect());
            } else if pool.value("dns").map(|it| &it.text) != servers.map(|it| &it.text) {
                let text = format!("the name servers are those of the first conn that uses {range}");
                let help = "give each conn its own range";
                self.notes.advice(servers.map_or(&conn.span, |it| &it.span), text).help(help);
            }
        }
        if let Some(Setting { keyword, span, .. }) = dns {
            self.notes.ignored(span, keyword).help("name servers are sent only with an assigned address");
        }
    }

    /// Returns how one side authenticates. The keys always start with `auth`.
    fn side(&mut self, conn: &Resolved<'a>, side: &str) -> Keys {
        let get = |suffix: &str| conn.get(&format!("{side}{suffix}"));
        let is_peer = side == "right";
        // `authby` counts only if neither side names a method.
        let authby = conn.get("authby").filter(|_| conn.get("leftauth").or(conn.get("rightauth")).is_none());
        let auth = match (get("auth"), authby) {
            (Some(it), _) | (_, Some(it)) if matches!(it.text.as_str(), "psk" | "secret") => {
                value("psk", &it.span)
            }
            (Some(auth), _) => copy(auth),
            (None, authby) => value("pubkey", authby.map_or(&conn.span, |it| &it.span)),
        };
        let is_eap = auth.text.starts_with("eap");
        let has_certificate = !is_eap && auth.text != "psk";
        let sends_certificate = has_certificate || auth.text.starts_with("eap-tls");
        let mut keys = vec![("auth", auth)];
        keys.extend(self.identity(conn, side, is_peer || sends_certificate).map(|id| ("id", id)));
        // A certificate of the gateway that is not used only supplies the identity.
        keys.extend(get("cert").filter(|_| is_peer || sends_certificate).map(|cert| ("certs", copy(cert))));
        if !is_peer {
            return keys;
        }
        if let Some(id) = conn.get("eap_identity").filter(|_| is_eap) {
            keys.push(("eap_id", value(if id.text == "%identity" { "%any" } else { &id.text }, &id.span)));
        }
        let ca = get("ca").and_then(|ca| if ca.text == "%same" { conn.get("leftca") } else { Some(ca) });
        if let Some(Setting { text, span, .. }) = ca.filter(|ca| ca.text != "%any") {
            self.implied.extend(get("ca").map(|it| it.span.clone()));
            let pattern = IdPattern(text.clone());
            match self.authorities.iter().find(|(_, subject)| Matching::Best.matches(&pattern, subject)) {
                Some((file, _)) => keys.push(("cacerts", value(file, span))),
                None => {
                    let help = "write the subject of a certificate in ipsec.d/cacerts or in a ca section";
                    self.notes
                        .error(Code::Reference, span, format!("no CA has the subject {text:?}"))
                        .help(help);
                }
            }
        }
        let policy =
            self.setup.as_ref().and_then(|setup| setup.get("strictcrlpolicy")).filter(|_| has_certificate);
        match policy.map(|it| (it.text.as_str(), &it.span)) {
            Some(("yes", at)) => keys.push(("revocation", value("strict", at))),
            Some(("ifuri", at)) => keys.push(("revocation", value("ifuri", at))),
            _ => {}
        }
        keys
    }

    /// Returns a side's identity: the configured one, or else its address. With a certificate that does not contain
    /// that identity, it is the certificate's subject, which is the default if the side `uses_certificate`.
    fn identity(&mut self, conn: &Resolved<'a>, side: &str, uses_certificate: bool) -> Option<Value> {
        let configured = conn.get(&format!("{side}id"));
        let given = configured.or(conn.get(side)).filter(|it| !is_any(&it.text));
        // The prefix % only keeps an initiator from sending the identity that it expects.
        let id = given.map(|it| value(it.text.trim_start_matches('%'), &it.span));
        if let Some(cert) = conn.get(&format!("{side}cert")) {
            let read = |file| self.folders.certificates(&self.folders.certificate_path(file)).ok();
            let all: Vec<_> =
                list(&cert.text).into_iter().filter_map(|file| read(file)?.into_iter().next()).collect();
            let pattern = id.as_ref().map(|id| IdPattern(id.text.clone()));
            let mut names = all.iter().flat_map(Identity::all_of);
            let is_confirmed = pattern.is_some_and(|pattern| {
                let exact = Matching::Best.identity(&pattern);
                !Matching::Best.is_any(&pattern) && names.any(|name| Matching::Best.matches(&pattern, &name))
                    || exact.is_some_and(|exact| all.iter().any(|certificate| exact.is_named_by(certificate)))
            });
            if let Some(subject) = all.first().map(Identity::subject_of).filter(|_| !is_confirmed) {
                if let Some(Setting { keyword, span, .. }) = configured.filter(|_| id.is_some()) {
                    let help =
                        format!("as in strongSwan, the identity is its subject, {:?}", subject.to_string());
                    self.notes.advice(span, format!("{keyword} is not in the certificate")).help(help);
                }
                return (!uses_certificate).then(|| value(subject, &cert.span));
            }
        }
        if let Some(Setting { keyword, text, span }) = conn.get(side).filter(|_| configured.is_none())
            && (text.contains(',') || text == "%any4")
        {
            let help = format!("add  {keyword}id=IDENTITY, or  {keyword}id=%any");
            self.notes
                .error(Code::Missing, span, format!("{keyword}={text} cannot serve as an identity"))
                .help(help);
        }
        id
    }

    /// Returns the settings of the Child SA.
    fn child(&mut self, conn: &Resolved<'a>) -> Keys {
        let mut keys = Keys::new();
        for (key, side) in [("local_ts", "left"), ("remote_ts", "right")] {
            let [subnets, ports] = ["subnet", "protoport"].map(|suffix| conn.get(&format!("{side}{suffix}")));
            let text =
                values::selectors(subnets.map(|it| it.text.as_str()), ports.map(|it| it.text.as_str()));
            keys.extend(subnets.or(ports).map(|it| (key, value(text, &it.span))));
        }
        keys.extend(
            conn.get("esp").map(|esp| ("esp_proposals", value(values::proposals(&esp.text), &esp.span))),
        );
        keys.push(("rekey_time", self.renewal(conn, "lifetime", LIFETIME_S)));
        let [(limit, at), (margin, margin_at)] =
            ["lifebytes", "marginbytes"].map(|keyword| self.number(conn, keyword, values::integer, 0));
        if limit > 0 && conn.text("rekey") != Some("no") {
            self.implied.insert(margin_at);
            keys.push(("rekey_bytes", value(values::before(limit, margin), &at)));
        }
        for (key, keyword) in
            [("start_action", "auto"), ("dpd_action", "dpdaction"), ("close_action", "closeaction")]
        {
            match conn.get(keyword).map(|it| (it.text.as_str(), &it.span)) {
                Some(("start" | "restart", at)) => keys.push((key, value("start", at))),
                Some(("route" | "hold", at)) => keys.push((key, value("trap", at))),
                _ => {}
            }
        }
        keys.extend(conn.get("installpolicy").map(|flag| ("policies", copy(flag))));
        for key in ["mark_in", "mark_out"] {
            keys.extend(conn.get(key).or(conn.get("mark")).map(|mark| (key, copy(mark))));
        }
        keys
    }

    /// Returns the seconds after which an SA is renewed: `margintime` before its lifetime ends, or 0 for never.
    fn renewal(&mut self, conn: &Resolved<'a>, keyword: &str, default: u64) -> Value {
        let (lifetime, at) = self.number(conn, keyword, values::seconds, default);
        let (margin, _) = self.number(conn, "margintime", values::seconds, MARGIN_S);
        value(if conn.text("rekey") == Some("no") { 0 } else { values::before(lifetime, margin) }, &at)
    }

    fn number(
        &mut self,
        conn: &Resolved<'a>,
        keyword: &str,
        parse: fn(&str) -> Result<u64, &'static str>,
        default: u64,
    ) -> (u64, Range<usize>) {
        let Some(Setting { keyword, text, span }) = conn.get(keyword) else {
            return (default, conn.span.clone());
        };
        let invalid = |help| {
            self.notes
                .error(Code::Value, span, format!("{text:?} is not a valid value for {keyword}"))
                .help(help)
        };
        (parse(text).map_err(invalid).unwrap_or(default), span.clone())
    }

    fn add_authority(&mut self, file: &str) {
        let certificates = self.folders.certificates(&self.folders.authority_path(file)).unwrap_or_default();
        // A file with several CAs would admit more than the one that is named.
        if let [only] = certificates.as_slice() {
            self.authorities.push((file.to_owned(), Identity::subject_of(only)));
        }
    }
}

fn value(text: impl ToString, span: &Range<usize>) -> Value {
    Value { text: text.to_string(), span: span.clone() }
}

fn copy(setting: &Setting) -> Value {
    value(&setting.text, &setting.span)
}

fn fill(section: &mut Section, keys: Keys) {
    keys.into_iter().for_each(|(key, value)| section.set(key.to_owned(), value));
}
