//! `gateway.toml`, the cluster's configuration: from its text and the files it names to an `ipsec::policy::Gateway`.
//!
//! The same function runs in `pontoon check`, in the daemon before a configuration is proposed, and on every node when
//! it is applied: pure, so all nodes come to the same policy. What a later version will understand is refused by name.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use crypto::certificate::{Authorities, Credential};
use ipsec::limits::{DNS_SERVERS_MAX, SELECTORS_PER_SIDE};
use ipsec::policy::suites::{modern_esp, modern_ike};
use ipsec::policy::{
    Auth, Child, Connection, EspProposal, Gateway, IdPattern, Identity, IkeProposal, Network, Pool, Radius,
    Selector, Start, Unique,
};
use toml::de::DeValue;

use super::diagnostic::{Code, Diagnostic};
use super::reader::{At, Notes, Reader};
use super::source::GatewaySource;
use super::{networks, suites};
use crate::error::Fault;
use certificates::Trust;
use secrets::Secrets;

mod certificates;
mod domains;
mod enforceable;
mod ppk;
mod radius;
mod secrets;

/// The version of the file's format.
const VERSION: &str = "1";
const DPD_MS: u64 = 30_000;
const IKE_REKEY_MS: u64 = 4 * 3_600_000;
const CHILD_REKEY_MS: u64 = 3_600_000;
const CHILD_REKEY_OCTETS: u64 = 500 << 30;
/// Shorter lifetimes than this would make a node do little else.
const REKEY_MS_MIN: u64 = 60_000;
const REKEY_OCTETS_MIN: u64 = 1 << 20;
const DPD_MS_MIN: u64 = 1_000;
const IDENTITY_OCTETS_MAX: usize = 255;

/// The policy of a source; the errors when it has any.
pub fn compile(source: &GatewaySource, revision: u64) -> Result<Gateway, Vec<Diagnostic>> {
    let (gateway, diagnostics) = examine(source, revision);
    match gateway {
        Some(gateway) => Ok(gateway),
        None => Err(diagnostics),
    }
}

/// The policy of a committed revision, with the texts of its [`Code::Unenforceable`] errors, which an earlier release may
/// have accepted. Fails on any other error.
pub fn compile_committed(
    source: &GatewaySource,
    revision: u64,
) -> Result<(Gateway, Vec<String>), Vec<Diagnostic>> {
    let (gateway, mut errors) = read(source, revision, None);
    errors.retain(Diagnostic::is_error);
    if errors.iter().any(|error| error.code != Code::Unenforceable) {
        return Err(errors);
    }
    Ok((gateway, errors.into_iter().map(|error| error.text).collect()))
}

/// The error with which a daemon refuses a source that has these diagnostics.
pub fn refusal(diagnostics: &[Diagnostic]) -> Fault {
    let errors: Vec<&str> =
        diagnostics.iter().filter(|it| it.is_error()).map(|it| it.text.as_str()).collect();
    Fault::usage("the configuration has mistakes; nothing was changed")
        .why(errors.join("\n"))
        .attempt("pontoon check FILE")
}

/// The policy of a source when it has no error, and everything there is to say about it.
pub fn examine(source: &GatewaySource, revision: u64) -> (Option<Gateway>, Vec<Diagnostic>) {
    examine_at(source, revision, None)
}

/// The same on a certain day, in seconds since 1970: then certificates must be in date, too.
pub fn examine_at(
    source: &GatewaySource,
    revision: u64,
    now_s: Option<i64>,
) -> (Option<Gateway>, Vec<Diagnostic>) {
    let (gateway, diagnostics) = read(source, revision, now_s);
    let sound = !diagnostics.iter().any(Diagnostic::is_error);
    (sound.then_some(gateway), diagnostics)
}

fn read(source: &GatewaySource, revision: u64, now_s: Option<i64>) -> (Gateway, Vec<Diagnostic>) {
    let notes = Notes::default();
    let table = notes.parse(&source.toml);
    let mut gateway = Compiler { source, notes: &notes, now_s }.gateway(Reader::root(&table, &notes));
    gateway.revision = revision;
    (gateway, notes.take(&source.toml))
}

struct Compiler<'a> {
    source: &'a GatewaySource,
    notes: &'a Notes,
    now_s: Option<i64>,
}

impl<'a> Compiler<'a> {
    fn gateway(&self, mut file: Reader<'a, '_>) -> Gateway {
        self.version(&mut file);
        let pools = self.pools(&mut file);
        let trust = self.authorities(&mut file);
        let pool_names: BTreeSet<&str> = pools.iter().map(|pool| pool.name.as_str()).collect();
        let Secrets { psks: secrets, ppks, users } = self.secrets(&mut file);
        let radius = self.radius(&mut file);
        let connections: Vec<(Range<usize>, Connection)> = file
            .named_tables("connections")
            .into_iter()
            .filter_map(|(name, table)| {
                let span = table.span.clone();
                self.connection(name, table, &pool_names, (&trust, &radius))
                    .map(|connection| (span, connection))
            })
            .collect();
        file.finish();
        self.secrets_fit(&connections, &secrets, &users);
        self.ppks_fit(&connections, &ppks);
        self.enforceable(&connections, &pools);
        Gateway {
            revision: 0,
            connections: connections.into_iter().map(|(_, connection)| connection).collect(),
            pools,
            secrets,
            ppks,
            users,
            radius,
            crl_sources: trust.crl_sources,
            revocations: trust.revocations,
            // Of the machine's own file.
            addresses: Vec::new(),
        }
    }

    fn version(&self, file: &mut Reader<'a, '_>) {
        match file.value("version").map(|value| (value.span(), value.get_ref())) {
            None => file.missing("version", "version = 1"),
            Some((_, DeValue::Integer(number))) if number.as_str() == VERSION && number.radix() == 10 => {}
            Some((span, _)) => self.notes.add(
                Diagnostic::error(Code::Value, span, "this is no version of the format that is known here")
                    .help("write  version = 1"),
            ),
        }
    }

    /// A pool with a mistake is here too, so that who names it is not told off as well.
    fn pools(&self, file: &mut Reader<'a, '_>) -> Vec<Pool> {
        let mut pools: Vec<Pool> = Vec::new();
        for (name, mut table) in file.named_tables("pools") {
            if !table.has("addresses") {
                table.missing("addresses", "addresses = \"10.99.0.0/16\"");
            }
            let addresses = table.list("addresses", pool_network).unwrap_or_default();
            let dns = table.list("dns", networks::address).unwrap_or_default();
            self.at_most(&dns, DNS_SERVERS_MAX, "dns", "list fewer name servers");
            let domains = self.domains(&mut table, !dns.is_empty());
            for (at, later) in addresses.iter().enumerate() {
                self.routable(&Selector::network(later.value), &later.span);
                let elsewhere =
                    pools.iter().flat_map(|pool| pool.addresses.iter().map(|net| (pool.name.as_str(), net)));
                let here = addresses[..at].iter().map(|net| (name.as_str(), &net.value));
                if let Some((other, _)) =
                    elsewhere.chain(here).find(|(_, net)| networks::overlap(net, &later.value))
                {
                    let text = format!("{} is in the pool {other:?} already", later.value);
                    self.notes.error(Code::Conflict, later.span.clone(), text);
                }
            }
            table.finish();
            let addresses = addresses.into_iter().map(|at| at.value).collect();
            let dns = dns.into_iter().map(|at| at.value).collect();
            pools.push(Pool { name, addresses, dns, domains });
        }
        pools
    }

    fn connection(
        &self,
        name: String,
        mut table: Reader<'a, '_>,
        pools: &BTreeSet<&str>,
        known: (&Trust<'a>, &[Arc<Radius>]),
    ) -> Option<Connection> {
        let local = self.local(&mut table);
        let remote = self.remote(&mut table, known);
        let ike = self.proposals(&mut table, "ike", suites::ike, modern_ike, IkeProposal::is_legacy);
        let ppk = self.ppk(&mut table);
        let pool = table.string("pool").filter(|pool| {
            let known = pools.contains(pool.value.as_str());
            if !known {
                let text = format!("there is no [pools.{}]", pool.value);
                let near = super::reader::nearest(&pool.value, pools.iter().copied());
                let help = near
                    .map_or("add it, or leave pool out".to_owned(), |near| format!("did you mean {near:?}?"));
                self.notes.add(Diagnostic::error(Code::Reference, pool.span.clone(), text).help(help));
            }
            known
        });
        let has_pool = table.has("pool");
        let words = [("replace", Unique::Replace), ("keep", Unique::Keep), ("never", Unique::Never)];
        let unique = table.word("unique", &words, &[]).map_or(Unique::Replace, |word| word.value);
        let dpd = table.duration_ms("dpd");
        self.at_least(&dpd, DPD_MS_MIN, "dpd", "1s");
        if let Some(zero) = dpd.as_ref().filter(|dpd| dpd.value == 0) {
            let text = format!("connection {name:?} has no dpd: a dead peer is noticed only at rekey");
            self.notes
                .add(Diagnostic::warning(Code::Advice, zero.span.clone(), text).help("write  dpd = \"30s\""));
        }
        let rekey = table.duration_ms("rekey");
        self.at_least(&rekey, REKEY_MS_MIN, "rekey", "1m");
        let words = [("none", Start::None), ("trap", Start::Trap), ("always", Start::Always)];
        let start = table.word("start", &words, &[]);

        let mut children = Vec::new();
        let named = table.named_tables("children");
        if named.is_empty() && !table.has("children") {
            table.missing(
                "children",
                &format!("[connections.{name}.children.net]\nlocal_ts = [\"10.10.0.0/24\"]"),
            );
        }
        for (child_name, child) in named {
            children.extend(self.child(child_name, child, has_pool));
        }
        let local = self.eap_only(&mut table, local, remote.as_ref());
        if let (Some((_, Auth::Psk)), Some((.., users))) = (&local, &remote)
            && users.is_eap()
        {
            let text = match users {
                Auth::Tls(_) => "EAP-TLS takes a certificate on both sides",
                _ => "who asks for passwords must show a certificate first: anybody with the key could ask",
            };
            self.notes.add(Diagnostic::error(Code::Conflict, table.key_span("local"), text).help(
                "local = { id = \"gw.example.org\", auth = \"cert\", cert = \"gw.pem\", key = \"gw.key\" }",
            ));
        }
        table.finish();

        let ((local_id, local_auth), (remote_address, remote_id, remote_auth)) = (local?, remote?);
        let connection = Connection {
            name,
            local_id,
            local_auth,
            remote_address,
            remote_id,
            remote_auth,
            ppk,
            ike,
            pool: pool.map(|pool| pool.value),
            unique,
            dpd_ms: dpd.map_or(DPD_MS, |dpd| dpd.value),
            rekey_ms: rekey.map_or(IKE_REKEY_MS, |rekey| rekey.value),
            start: start.as_ref().map_or(Start::None, |start| start.value),
            children,
        };
        if let Some(start) = start.filter(|start| start.value != Start::None)
            && let Err(why) = connection.callee()
        {
            let text = format!("connection {:?} cannot be begun from here: {why}", connection.name);
            self.notes.add(Diagnostic::error(Code::Conflict, start.span, text).help(
                "remote = { address = \"198.51.100.40\", id = \"branch1\", auth = \"psk\" }, or leave start out",
            ));
        }
        Some(connection)
    }

    /// Who we say that we are, and how we prove it.
    fn local(&self, table: &mut Reader<'a, '_>) -> Option<Local> {
        if !table.has("local") {
            table.missing("local", "local = { id = \"gw.example.org\", auth = \"psk\" }");
        }
        let mut side = table.table("local")?;
        let id = side.string("id").and_then(|id| side.parsed(id, id_pattern));
        if !side.has("id") {
            side.missing("id", "id = \"gw.example.org\"   (who we say that we are)");
        } else if let Some(pattern) = id.as_ref().filter(|id| id.value.0.contains('*')) {
            let text = format!("{:?} is a pattern; our own identity must be exact", pattern.value.0);
            self.notes.error(Code::Value, pattern.span.clone(), text);
        }
        let id = id.map(|id| id.value.0);
        let only: [(_, &[_]); 2] = [("cert", &[CERT]), ("key", &[CERT])];
        let proven = match self.method(&mut side, &METHODS[..2], &[], &only) {
            None | Some(Method::Eap | Method::Radius | Method::Tls) => None,
            Some(Method::Psk) => id.map(|id| (Identity::parse(&id), Auth::Psk)),
            Some(Method::Certificate) => {
                let credential = self.credential(&mut side, id.as_deref());
                credential.map(|(credential, id)| (id, Auth::Certificate(credential)))
            }
        };
        side.finish();
        proven
    }

    /// Where EAP may be the only proof of the gateway: with a method that proves it, and by the certificate that it has anyway.
    //= TL-5
    fn eap_only(
        &self,
        table: &mut Reader<'a, '_>,
        local: Option<Local>,
        remote: Option<&Remote>,
    ) -> Option<Local> {
        let Some(flag) = table.flag("eap_only").filter(|flag| flag.value) else { return local };
        match (local, remote) {
            (Some((id, Auth::Certificate(own))), Some((.., Auth::Tls(_)))) => Some((id, Auth::Tls(own))),
            (local, Some((.., Auth::Tls(_))) | None) => local,
            (local, Some(_)) => {
                let text = "eap_only goes with auth = \"eap-tls\": other methods would not prove the gateway";
                self.notes.error(Code::Conflict, flag.span, text);
                local
            }
        }
    }

    /// Who may come from where, and how it proves who it is.
    fn remote(
        &self,
        table: &mut Reader<'a, '_>,
        (trust, radius): (&Trust<'a>, &[Arc<Radius>]),
    ) -> Option<Remote> {
        if !table.has("remote") {
            table.missing("remote", "remote = { id = \"*\", auth = \"psk\" }");
        }
        let mut side = table.table("remote")?;
        let id = side.string("id").and_then(|id| side.parsed(id, id_pattern));
        let address = side.string("address").and_then(|address| side.parsed(address, networks::address));
        let only: [(_, &[_]); 3] =
            [("authority", &[CERT, TLS]), ("revocation", &[CERT, TLS]), ("radius", &[RADIUS])];
        let auth = match self.method(&mut side, &METHODS, &["eap-peap", "eap-ttls"], &only) {
            None => None,
            Some(Method::Psk) => Some(Auth::Psk),
            Some(Method::Eap) => Some(Auth::Eap),
            Some(Method::Radius) => self.asked(&mut side, radius).map(Auth::Radius),
            Some(Method::Certificate) => self.trusted(&mut side, trust).map(Auth::Certificate),
            Some(Method::Tls) => self.trusted(&mut side, trust).map(Auth::Tls),
        };
        side.finish();
        let id = id.map_or_else(|| IdPattern("*".to_owned()), |id| id.value);
        Some((address.map(|address| address.value), id, auth?))
    }

    /// How a side proves who it is. `only`: keys that go with some methods alone; with others they would be ignored.
    fn method(
        &self,
        side: &mut Reader<'a, '_>,
        words: &[(&str, Method)],
        later: &[&str],
        only: &[(&'static str, &[(&str, Method)])],
    ) -> Option<Method> {
        if !side.has("auth") {
            side.missing("auth", "auth = \"psk\"");
        }
        let method = side.word("auth", words, later).map(|word| word.value);
        for &(key, its) in only {
            let fits = |method| its.iter().any(|(_, known)| *known == method);
            if side.value(key).is_some() && method.is_some_and(|method| !fits(method)) {
                let words: Vec<String> = its.iter().map(|(word, _)| format!("{word:?}")).collect();
                let text = format!("{key} goes with auth = {}", words.join(" or "));
                self.notes.error(Code::Conflict, side.key_span(key), text);
            }
        }
        method
    }

    fn child(&self, name: String, mut table: Reader<'a, '_>, has_pool: bool) -> Option<Child> {
        if !table.has("local_ts") || table.is_empty_list("local_ts") {
            table.missing("local_ts", "local_ts = [\"10.10.0.0/24\"]");
        }
        let local_ts = table.list("local_ts", networks::selector).unwrap_or_default();
        let given = table.has("remote_ts");
        let remote_ts = table.list("remote_ts", networks::selector).unwrap_or_default();
        for (key, list) in [("local_ts", &local_ts), ("remote_ts", &remote_ts)] {
            self.at_most(
                list,
                SELECTORS_PER_SIDE,
                key,
                "merge adjacent networks, or split them over several children",
            );
        }
        remote_ts.iter().for_each(|at| self.routable(&at.value, &at.span));
        if !given && !has_pool {
            self.notes.add(
                Diagnostic::error(Code::Missing, table.span.clone(), format!("{} has no remote_ts, and its connection no pool", table.path))
                    .help("add  remote_ts = [\"10.20.0.0/16\"], or a pool: then it is the address that the client gets"),
            );
        }
        let esp = self.proposals(&mut table, "esp", suites::esp, modern_esp, EspProposal::is_legacy);
        let (rekey_after_ms, rekey_bytes) = self.child_rekey(&mut table);
        let strict = table.word("replay", &[("bounded", false), ("strict", true)], &[]);
        table.finish();
        let values = |list: Vec<At<Selector>>| list.into_iter().map(|at| at.value).collect();
        Some(Child {
            name,
            local_ts: values(local_ts),
            remote_ts: values(remote_ts),
            esp,
            rekey_after_ms,
            rekey_bytes,
            strict_replay: strict.is_some_and(|strict| strict.value),
        })
    }

    fn child_rekey(&self, table: &mut Reader<'a, '_>) -> (u64, u64) {
        let (mut after, mut bytes) = (CHILD_REKEY_MS, CHILD_REKEY_OCTETS);
        // A duration alone is the time.
        if matches!(table.value("rekey").map(|value| value.get_ref()), Some(DeValue::String(_))) {
            let time = table.duration_ms("rekey");
            self.at_least(&time, REKEY_MS_MIN, "rekey", "1m");
            return (time.map_or(after, |time| time.value), bytes);
        }
        if let Some(mut rekey) = table.table("rekey") {
            let time = rekey.duration_ms("after");
            self.at_least(&time, REKEY_MS_MIN, "rekey.after", "1m");
            let volume = rekey.octets("bytes");
            self.at_least(&volume, REKEY_OCTETS_MIN, "rekey.bytes", "1MiB");
            after = time.map_or(after, |time| time.value);
            bytes = volume.map_or(bytes, |volume| volume.value);
            rekey.finish();
        }
        (after, bytes)
    }

    /// 0 means never, and is left alone.
    fn at_least(&self, given: &Option<At<u64>>, least: u64, key: &str, least_text: &str) {
        if let Some(given) = given.as_ref().filter(|given| (1..least).contains(&given.value)) {
            let text = format!("{key} is too small");
            let help = format!("at least {least_text}; 0 with a unit means never");
            self.notes.add(Diagnostic::error(Code::Value, given.span.clone(), text).help(help));
        }
    }

    /// All proposals of a key, without repetitions, in the order written. Those for old clients are not passed over in
    /// silence.
    //= IN-2
    fn proposals<T: PartialEq>(
        &self,
        table: &mut Reader<'a, '_>,
        key: &'static str,
        read: fn(&str) -> Result<Vec<T>, suites::Wrong>,
        default: fn() -> Vec<T>,
        is_legacy: fn(&T) -> bool,
    ) -> Vec<T> {
        if table.is_empty_list(key) {
            let text = format!("an empty {key} accepts nobody");
            self.notes.add(
                Diagnostic::error(Code::Value, table.key_span(key), text)
                    .help("write \"modern\", or leave it out"),
            );
        }
        let Some(lists) = table.list(key, read) else { return default() };
        for weak in lists.iter().filter(|list| list.value.iter().any(is_legacy)) {
            let text = "this accepts SHA-1, and for IKE a group of 1024 bits: recorded today, it may be read tomorrow";
            self.notes.add(
                Diagnostic::warning(Code::Weak, weak.span.clone(), text).help(
                    "only for clients that nobody can set up; the README says how Windows learns better",
                ),
            );
        }
        let mut proposals: Vec<T> = Vec::new();
        for proposal in lists.into_iter().flat_map(|list| list.value) {
            if !proposals.contains(&proposal) {
                proposals.push(proposal);
            }
        }
        proposals
    }
}

/// Who we are, and how we prove it.
type Local = (Identity, Auth<Arc<Credential>>);
/// What a peer must be: its address where that is fixed, its identity, and its proof.
type Remote = (Option<IpAddr>, IdPattern, Auth<Arc<Authorities>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    Psk,
    Certificate,
    Eap,
    Radius,
    Tls,
}

const CERT: (&str, Method) = ("cert", Method::Certificate);
const RADIUS: (&str, Method) = ("eap-radius", Method::Radius);
const TLS: (&str, Method) = ("eap-tls", Method::Tls);

/// Those of users are for peers only.
const METHODS: [(&str, Method); 5] = [("psk", Method::Psk), CERT, ("eap-mschapv2", Method::Eap), RADIUS, TLS];

fn id_pattern(text: &str) -> Result<IdPattern, suites::Wrong> {
    let fits = !text.is_empty() && text.len() <= IDENTITY_OCTETS_MAX && !text.chars().any(char::is_control);
    if fits {
        Ok(IdPattern(text.to_owned()))
    } else {
        Err((
            format!("{text:?} is no identity"),
            "a name, user@host, an address, or \"*\" for any".to_owned(),
        ))
    }
}

fn pool_network(text: &str) -> Result<Network, suites::Wrong> {
    if text.contains('-') {
        return Err((
            format!("a pool as a range ({text}) is not built yet"),
            "write it as a prefix: 10.99.0.0/16".to_owned(),
        ));
    }
    networks::network(text)
}

#[cfg(test)]
pub(super) mod tests;
