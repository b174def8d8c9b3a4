//! Translates `connections`: the settings of the IKE SA, and the addresses that select a connection.

use std::net::IpAddr;
use std::ops::Range;

use ipsec::policy::Dialect;

use super::children::is_tunnel;
use super::output::string;
use super::secrets::ANY;
use super::{Names, Writer, children_of};
use crate::diagnostic::Code;
use crate::model;
use crate::swanctl::grammar::{Section, Value};
use crate::swanctl::proposals::{Protocol, reduce};
use crate::swanctl::unused;
use crate::swanctl::values::{addresses, duration, is_yes, list, method, seconds, subnet};

/// The shortest intervals between rekeys and between reauthentications that `gateway.toml` allows.
pub(super) const REKEY_S_MIN: u64 = 60;
const REAUTH_S_MIN: u64 = 10;
const ALL_V4: &str = "0.0.0.0/0";
const ALL_V6: &str = "::/0";

impl Writer<'_> {
    pub(super) fn connections(&mut self, connections: &Section, pools: &Section) {
        self.check_shunts(connections, pools);
        self.check_marks(connections);
        // A connection that only holds pass or drop policies never has an IKE SA.
        let has_sa = |connection: &Section| {
            children_of(connection).next().is_none()
                || children_of(connection).any(|(_, child)| is_tunnel(child))
        };
        let all: Vec<&(String, Section)> = connections.sections.iter().filter(|(_, it)| has_sa(it)).collect();
        let by_family =
            !all.iter().all(|(_, it)| self.keeps_local_addrs(it)) && self.check_local_addresses(&all);
        let is_ranked =
            self.is_v2() && all.windows(2).any(|pair| preference(&pair[0].1) != preference(&pair[1].1));
        if let [earlier @ .., _] = all.as_slice()
            && let Some((_, wide)) = earlier.iter().find(|(_, connection)| !names_one_peer(connection))
        {
            self.differs_in_v1(&wide.span, "a peer gets the first connection that matches, not the best");
        }
        let mut names = Names::default();
        for (name, connection) in all {
            let assigned = names.assign(name);
            if assigned != *name {
                let help = "a name has up to 64 letters, digits, - and _";
                let text = format!("connection {name:?} is renamed to {assigned:?}");
                self.notes.advice(&connection.span, text).help(help);
            }
            // An inherited setting may count for one connection and not for the next.
            let earlier = std::mem::take(&mut self.out.used);
            self.out.table(&["connections", &assigned], &connection.span);
            if is_ranked {
                self.out.number("preference", preference(connection), &connection.span);
            }
            self.connection(&assigned, connection, by_family);
            let used = std::mem::replace(&mut self.out.used, earlier);
            self.out.unused.extend(unused::in_entry(name, connection, &used, self.notes));
        }
    }

    fn connection(&mut self, name: &str, connection: &Section, by_family: bool) {
        self.proposals(Protocol::Ike, connection);
        if let Some(pools) = connection.value("pools") {
            self.use_pools(pools);
        }
        let unique = connection.value("unique");
        let at = unique.map_or(&connection.span, |value| &value.span);
        match unique.map_or("no", |value| value.text.as_str()).to_ascii_lowercase().as_str() {
            // An older SA is deleted only when the client sends INITIAL_CONTACT.
            "no" => self.out.text("unique", "keep", at),
            word @ ("never" | "replace") => self.out.text("unique", word, at),
            "keep" => {
                let text = "rejecting a user's second connection is not supported";
                self.notes
                    .error(Code::NotBuilt, at, text)
                    .ipsec_conf_help("write  uniqueids=yes  or  uniqueids=no")
                    .help("write  unique = replace  or  unique = no");
            }
            word => {
                let text = format!("{word:?} is not a valid value for unique");
                self.notes.error(Code::Value, at, text).help("never, no, keep or replace");
            }
        }
        self.timers(connection);
        self.ppk(connection);
        self.copy_df(connection);
        self.encap(connection);
        self.childless(connection);
        let starts = self.starts(connection);
        // A gateway that authenticates through EAP uses no other method.
        let by_eap = |side: &&(String, Section)| method(side.1.value("auth")) == "eap-tls";
        if let Some((_, side)) = connection.suffixed("local").find(by_eap) {
            self.out.flag("eap_only", true, &side.span);
        }
        self.local(name, connection);
        if self.remote(name, connection) {
            self.remote_address(connection, by_family);
        }
        self.children(name, connection, starts);
    }

    /// Writes the `ike` of a connection or the `esp` of a child.
    pub(super) fn proposals(&mut self, protocol: Protocol, section: &Section) {
        let (swanctl_key, key) =
            if protocol == Protocol::Ike { ("proposals", "ike") } else { ("esp_proposals", "esp") };
        let Some(Value { text, span }) = section.value(swanctl_key) else {
            return self.default_proposals(&section.span);
        };
        let dialect = self.dialect;
        let known = self.proposals.entry((protocol, text.clone()));
        let reduced = known.or_insert_with(|| reduce(text, protocol, dialect)).clone();
        let lacking = reduced.lacking.join(", ");
        let help = match self.is_v2() {
            true => "docs/reference/configuration.md lists the algorithms",
            false => "docs/reference/configuration.md lists the algorithms; some need `pontoon upgrade`",
        };
        if reduced.kept.is_empty() && reduced.errors.is_empty() {
            let text = format!("no proposal remains without the unsupported {lacking}");
            self.notes.error(Code::NotBuilt, span, text).help(help);
        } else if !lacking.is_empty() {
            self.notes.advice(span, format!("unsupported algorithms are left out: {lacking}")).help(help);
        }
        for (text, help) in reduced.errors {
            self.notes.error(Code::Value, span, text).help(help);
        }
        if reduced.kept.iter().any(|proposal| proposal == "modern") {
            self.default_proposals(span);
        }
        if !reduced.kept.is_empty() {
            self.out.list(key, reduced.kept, span);
        }
    }

    fn default_proposals(&mut self, at: &Range<usize>) {
        if !std::mem::replace(&mut self.uses_default_proposals, true) {
            let keys = ["proposals", "esp_proposals"].map(|key| self.notes.key(key, at)).join(" and ");
            let help = format!("if peers need SHA-1, AES-192, ecp521 or the like, name them in {keys}");
            self.notes.advice(at, "the default proposals are narrower than strongSwan's").help(help);
        }
    }

    fn timers(&mut self, connection: &Section) {
        if let Some(value) = connection.value("dpd_delay")
            && let Some(time) = self.parsed(value, seconds)
        {
            self.out.text("dpd", &duration(time), &value.span);
        }
        let rekey = connection.value("rekey_time");
        if let Some(value) = rekey
            && let Some(time) = self.interval(value, REKEY_S_MIN)
        {
            self.out.text("rekey", &time, &value.span);
        }
        let Some(value) = connection.value("reauth_time") else { return };
        if seconds(&value.text) == Ok(0) {
            return self.out.implies([value]);
        }
        if !self.is_v2() {
            let key = self.notes.key("reauth_time", &value.span);
            return self.differs_in_v1(&value.span, &format!("{key} is ignored"));
        }
        if let Some(time) = self.interval(value, REAUTH_S_MIN) {
            self.out.text("reauth", &time, &value.span);
            // As in strongSwan, reauthentication replaces the default rekeying.
            if rekey.is_none() {
                self.out.text("rekey", "0s", &value.span);
            }
        }
    }

    fn interval(&mut self, value: &Value, least: u64) -> Option<String> {
        let time = self.parsed(value, seconds)?;
        Some(duration(self.at_least(time, least, "seconds", &value.span)))
    }

    /// Raises a limit to the smallest that pontoon allows. Zero means never.
    pub(super) fn at_least(&mut self, given: u64, least: u64, unit: &str, at: &Range<usize>) -> u64 {
        if !(1..least).contains(&given) {
            return given;
        }
        let help = "less would keep a node busy with rekeying";
        self.notes.advice(at, format!("this is raised to {least} {unit}")).help(help);
        least
    }

    /// swanctl sets this per child. Without DF a packet always arrives, so one `no` decides for the connection.
    fn copy_df(&mut self, connection: &Section) {
        let values = children_of(connection).filter_map(|(_, child)| child.value("copy_df"));
        let (yes, no): (Vec<&Value>, Vec<&Value>) = values.partition(|value| is_yes(&value.text));
        let first = no.first().or(yes.first()).copied();
        self.out.implies(if no.is_empty() { yes } else { no });
        match first {
            Some(value) if self.is_v2() => self.out.flag("copy_df", is_yes(&value.text), &value.span),
            Some(value) if !is_yes(&value.text) => self.differs_in_v1(&value.span, "copy_df is ignored"),
            _ => {}
        }
    }

    fn encap(&mut self, connection: &Section) {
        let Some(value) = connection.value("encap") else { return };
        if !is_yes(&value.text) {
            self.out.implies([value]);
        } else if self.dialect >= Dialect::V5 {
            self.out.flag("encap", true, &value.span);
        } else {
            let text = format!("{} is ignored", self.notes.key("encap", &value.span));
            self.notes.advice(&value.span, text).help("run `pontoon upgrade` and apply the file again");
        }
    }

    fn childless(&mut self, connection: &Section) {
        let Some(value @ Value { text, span }) = connection.value("childless") else { return };
        match text.to_ascii_lowercase().as_str() {
            "allow" => self.out.implies([value]),
            // That is how version 1 behaves.
            "never" if !self.is_v2() => self.out.implies([value]),
            word @ ("never" | "force") => {
                if self.require_v2(span, "childless = force") {
                    self.out.text("childless", word, span);
                }
            }
            word => {
                self.notes.unsupported(span, &format!("childless = {word}")).help("allow, force or never")
            }
        }
    }

    fn ppk(&mut self, connection: &Section) {
        let (id, required) = (connection.value("ppk_id"), connection.value("ppk_required"));
        let Some(at) = id.or(required).map(|value| &value.span) else { return };
        let is_no =
            |text: &str| matches!(text.to_ascii_lowercase().as_str(), "no" | "false" | "disabled" | "0");
        if let Some(value) = required.filter(|value| !is_yes(&value.text) && !is_no(&value.text)) {
            self.unfaithful(&value.span, "ppk_required is neither yes nor no", "write  ppk_required = yes");
        }
        self.out.implies(required);
        let required = required.is_some_and(|required| is_yes(&required.text));
        if let Some(id) = id.map_or(Some(ANY.to_owned()), |id| self.identity(id)) {
            let entries = vec![("id", string(id)), ("required", model::Value::Boolean(required))];
            self.out.inline("ppk", entries, at);
        }
    }

    /// With `by_family`, a connection without `remote_addrs` is held to the address family of its `local_addrs`.
    fn remote_address(&mut self, connection: &Section, by_family: bool) {
        let value = connection.value("remote_addrs");
        let at = value.map_or(&connection.span, |value| &value.span);
        let mut all = remote_addresses(connection);
        if all.is_empty() && by_family {
            let local: Vec<bool> = local_addresses(connection).iter().map(|it| it.contains(':')).collect();
            if let Some(is_v6) = local.first().filter(|first| local.iter().all(|other| other == *first)) {
                all.push(if *is_v6 { ALL_V6 } else { ALL_V4 }.to_owned());
            }
        }
        let key = self.notes.key("remote_addrs", at);
        match all.as_slice() {
            [] => self.out.implies(value),
            [one] if one.parse::<IpAddr>().is_ok() => self.out.text("address", one, at),
            [one] if !self.is_v2() && (one == ALL_V4 || one == ALL_V6) => {
                self.differs_in_v1(at, "peers of both address families are admitted");
            }
            _ if self.require_v2(at, &format!("anything but one address in {key}")) => {
                self.out.one_or_more("address", &all, at);
            }
            _ => {}
        }
        // strongSwan checks the address only when a peer connects.
        if !all.is_empty() && self.is_v2() && connection.value("mobike").is_none_or(|it| is_yes(&it.text)) {
            self.out.flag("roams", true, at);
        }
    }

    /// Without `local.address`, a connection is served on every service address, so none may depend on different local
    /// addresses of one family. Returns true if both families occur.
    fn check_local_addresses(&mut self, connections: &[&(String, Section)]) -> bool {
        let mut first: [Option<Vec<String>>; 2] = [None, None];
        for (_, connection) in connections {
            let Some(value) = connection.value("local_addrs") else { continue };
            // A peer with its own address and identity gains nothing from reaching another local address.
            let is_pinned = names_one_peer(connection) && !remote_addresses(connection).is_empty();
            let (v6, v4): (Vec<String>, Vec<String>) =
                local_addresses(connection).into_iter().partition(|it| it.contains(':'));
            for (first, own) in first.iter_mut().zip([v4, v6]).filter(|(_, own)| !own.is_empty()) {
                if *first.get_or_insert_with(|| own.clone()) != own && !is_pinned {
                    let [local, remote] =
                        ["local_addrs", "remote_addrs"].map(|key| self.notes.key(key, &value.span));
                    let help = format!(
                        "every connection is served on every service address: select peers by {remote} or id"
                    );
                    let text = format!("connections cannot be told apart by {local}");
                    self.unfaithful(&value.span, text, &help);
                }
            }
        }
        first.iter().all(Option::is_some)
    }
}

/// Returns the entries of `remote_addrs` in `gateway.toml` syntax, or none for any peer.
pub(super) fn remote_addresses(connection: &Section) -> Vec<String> {
    let mut all = Vec::new();
    for entry in connection.value("remote_addrs").into_iter().flat_map(|value| list(&value.text)) {
        match entry {
            "%any" => all.extend([ALL_V4, ALL_V6].map(str::to_owned)),
            "%any4" | "0.0.0.0" => all.push(ALL_V4.to_owned()),
            "%any6" | "::" | "0::0" => all.push(ALL_V6.to_owned()),
            _ => all.push(addresses(entry)),
        }
    }
    let has = |wanted: &str| all.iter().any(|entry| entry == wanted);
    if all.len() == 2 && has(ALL_V4) && has(ALL_V6) { Vec::new() } else { all }
}

/// Returns the entries of `local_addrs` in sorted order, or none if one of them is a wildcard.
fn local_addresses(connection: &Section) -> Vec<String> {
    let all = connection.value("local_addrs").map(|value| list(&value.text)).unwrap_or_default();
    if all
        .iter()
        .any(|entry| entry.starts_with("%any") || matches!(*entry, "0.0.0.0" | "::" | ALL_V4 | ALL_V6))
    {
        return Vec::new();
    }
    let mut all: Vec<String> = all.into_iter().map(str::to_owned).collect();
    all.sort();
    all
}

/// Returns what strongSwan adds to the rank of a connection for naming the local address and the IKE version.
fn preference(connection: &Section) -> u32 {
    const PER_PREFIX_BIT: u32 = 8;
    const FOR_VERSION: u32 = 4;
    let bits =
        local_addresses(connection).iter().map(|entry| subnet(entry).map_or(128, |(_, prefix)| prefix)).max();
    let has_version = connection.value("version").is_some_and(|version| version.text == "2");
    u32::from(bits.unwrap_or(0)) * PER_PREFIX_BIT + u32::from(has_version) * FOR_VERSION
}

fn names_one_peer(connection: &Section) -> bool {
    let mut ids = connection.suffixed("remote").filter_map(|(_, side)| side.value("id"));
    ids.any(|id| !id.text.contains(['*', '%']))
}
