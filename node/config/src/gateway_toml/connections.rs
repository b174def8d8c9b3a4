//! Reads `[connections.NAME]`: the two sides, the timers and the children.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crypto::certificate::{Credential, TrustStore};
use ipsec::limits::AUTH_LIFETIME_MS_MIN;
use ipsec::policy::suites::{modern_esp, modern_ike};
use ipsec::policy::{
    Auth, Child, Childless, Connection, Criteria, Dialect, EspProposal, IdPattern, IdPatterns, Identity,
    IkeProposal, Radius, RemoteAddress, Start, Unique,
};

use super::Compiler;
use super::certificates::Trust;
use super::selectors::Traffic;
use crate::diagnostic::{Code, InvalidValue};
use crate::model::Located;
use crate::notes::Format;
use crate::reader::Reader;
use crate::suites;

/// The highest `max_tunnels`. Each login reads all IKE SAs of its identity.
const MAX_TUNNELS_MAX: usize = 10_000;

const IKE_REKEY_MS: u64 = 4 * 3_600_000;
const CHILD_REKEY_MS: u64 = 3_600_000;
const CHILD_REKEY_OCTETS: u64 = 500 << 30;
/// Shorter lifetimes would keep a node busy with rekeying.
const REKEY_MS_MIN: u64 = 60_000;
const REKEY_OCTETS_MIN: u64 = 1 << 20;
const STARTS: [(&str, Start); 3] = [("none", Start::None), ("trap", Start::Trap), ("always", Start::Always)];
const CHILDLESS: [(&str, Childless); 3] =
    [("allow", Childless::Allow), ("force", Childless::Force), ("never", Childless::Never)];
const IDLE_MS_MIN: u64 = 1_000;

/// The gateway's identity and authentication method.
pub(super) type Local = (Identity, Auth<Arc<Credential>>);
/// The requirements on a peer: its address, its identity, its other criteria, and its authentication method.
type Remote = (RemoteAddress, IdPatterns, Criteria, Auth<Arc<TrustStore>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum AuthMethod {
    Psk,
    Certificate,
    RawKey,
    Eap,
    Radius,
    Tls,
}

const CERT: (&str, AuthMethod) = ("cert", AuthMethod::Certificate);
const PUBKEY: (&str, AuthMethod) = ("pubkey", AuthMethod::RawKey);
const RADIUS: (&str, AuthMethod) = ("eap-radius", AuthMethod::Radius);
const TLS: (&str, AuthMethod) = ("eap-tls", AuthMethod::Tls);

/// The EAP methods are valid only for the remote side.
const METHODS: [(&str, AuthMethod); 5] =
    [("psk", AuthMethod::Psk), CERT, ("eap-mschapv2", AuthMethod::Eap), RADIUS, TLS];

impl<'a> Compiler<'a> {
    pub(super) fn connection(
        &self,
        name: String,
        mut table: Reader<'a>,
        pools: &BTreeSet<&str>,
        known: (&Trust<'a>, &[Arc<Radius>]),
    ) -> Option<Connection> {
        let (local, local_addresses) = self.local(&mut table, known.0).unzip();
        let remote = self.remote(&mut table, known);
        let ike = self.proposals(&mut table, "ike", suites::ike, modern_ike, IkeProposal::is_legacy);
        let ppk = self.ppk(&mut table);
        let has_rules = self.has_rules(&mut table);
        let sizing = self.sizing(&mut table);
        let criteria = self.criteria(&mut table);
        let pools = self.pool_names(&mut table, pools);
        let has_pool = table.has("pool");
        let words = [("replace", Unique::Replace), ("keep", Unique::Keep), ("never", Unique::Never)];
        let unique = table.word("unique", &words, &[]).map_or(Unique::Replace, |word| word.value);
        let max_tunnels = if self.is_v5() { table.integer("max_tunnels", 0..=MAX_TUNNELS_MAX) } else { None };
        let encap = self.is_v5() && table.flag("encap").is_some_and(|flag| flag.value);
        let idle = if self.is_v3() { table.duration_ms("idle") } else { None };
        self.at_least(&idle, IDLE_MS_MIN, "idle", "1s");
        let rekey = table.duration_ms("rekey");
        self.at_least(&rekey, REKEY_MS_MIN, "rekey", "1m");
        let reauth = if self.is_v2() { table.duration_ms("reauth") } else { None };
        self.at_least(&reauth, AUTH_LIFETIME_MS_MIN, "reauth", "10s");
        let childless = if self.is_v2() { table.word("childless", &CHILDLESS, &[]) } else { None };
        let start = table.word("start", &STARTS, &[]);
        let mut starts = Vec::from_iter(start.as_ref().map(|start| (start.value, start.span.clone())));

        let mut children = Vec::new();
        let example = format!("[connections.{name}.children.net]\nlocal_ts = [\"10.10.0.0/24\"]");
        table.require("children", &example);
        for (child_name, mut child) in table.named_tables("children") {
            let own = if self.is_v2() { child.word("start", &STARTS, &[]) } else { None };
            let start = own.as_ref().map(|own| own.value);
            starts.extend(own.map(|own| (own.value, own.span)));
            children.extend(self.child(child_name, child, has_pool).map(|child| Child { start, ..child }));
        }
        let (dpd_ms, dpd_idle) =
            self.dpd(&mut table, &name, remote.as_ref().map(|(.., auth)| auth), &children);
        if let Some(idle) = idle.as_ref().filter(|idle| idle.value > 0)
            && starts.iter().any(|(start, _)| *start == Start::Always)
        {
            let text = format!("connection {name:?} starts again whenever idle has closed it");
            self.notes.advice(&idle.span, text).help("write  start = \"trap\", or remove idle");
        }
        let local = self.eap_only(&mut table, local, remote.as_ref());
        if let (Some((_, own)), Some((.., users))) = (&local, &remote)
            && !matches!(own, Auth::Certificate(own) | Auth::Tls(own) if !own.chain.is_empty())
            && users.is_eap()
        {
            let text = match users {
                Auth::Tls(_) => "EAP-TLS requires a certificate on both sides",
                _ if !matches!(own, Auth::Psk) => "passwords require a gateway certificate, not a raw key",
                _ => {
                    "passwords require a gateway certificate: any holder of the pre-shared key could \
                     pose as the gateway"
                }
            };
            let [local, _] = self.notes.sides(table.key_span("local"));
            let example =
                r#"local = { id = "gw.example.org", auth = "cert", cert = "gw.pem", key = "gw.key" }"#;
            table
                .error(Code::Conflict, "local", text)
                .toml_help(example)
                .ipsec_conf_help(format!("write  {local}auth=pubkey  and  {local}cert=gw.pem"))
                .help("write  auth = pubkey  and  certs = gw.pem  in the local section");
        }
        table.finish();

        let ((local_id, local_auth), (remote_address, remote_id, of_peer, remote_auth)) = (local?, remote?);
        let connection = Connection {
            name,
            local_id,
            local_auth,
            remote_address,
            remote_id,
            criteria: Criteria {
                matching: criteria.matching,
                preference: criteria.preference,
                local_addresses: local_addresses?,
                ..of_peer
            },
            remote_auth,
            ppk,
            has_rules,
            ike,
            pools,
            unique,
            max_tunnels: max_tunnels.unwrap_or(0),
            encap,
            sizing,
            dpd_ms,
            dpd_idle,
            idle_ms: idle.map_or(0, |idle| idle.value),
            rekey_ms: rekey.map_or(IKE_REKEY_MS, |rekey| rekey.value),
            reauth_ms: reauth.map_or(0, |reauth| reauth.value),
            childless: childless.map_or(Childless::Allow, |word| word.value),
            start: start.as_ref().map_or(Start::None, |start| start.value),
            children,
        };
        if let Some((_, span)) = starts.into_iter().find(|(start, _)| *start != Start::None)
            && let Err(why) = connection.initiation_target()
        {
            let text = format!("connection {:?} cannot be initiated: {why}", connection.name);
            let [_, peer] = self.notes.sides(&span);
            let example = r#"remote = { address = "198.51.100.40", id = "branch1", auth = "psk" }"#;
            self.notes
                .error(Code::Conflict, &span, text)
                .toml_help(format!("{example}, or remove start"))
                .ipsec_conf_help(format!(
                    "give the connection {peer} and an exact {peer}id, or write  auto=add"
                ))
                .help("give the connection remote_addrs and an exact remote id, or remove start_action");
        }
        Some(connection)
    }

    /// Reads the gateway's identity, authentication method and service addresses.
    fn local(&self, table: &mut Reader<'a>, trust: &Trust<'a>) -> Option<(Local, Vec<IpAddr>)> {
        table.require("local", "local = { id = \"gw.example.org\", auth = \"psk\" }");
        let mut side = table.table("local")?;
        let id = self.local_id(&mut side);
        let id = id.as_ref().map(|id| id.as_ref().map(|id| id.0.as_str()));
        let only: [(_, &[_]); 2] =
            [("cert", &[CERT]), ("key", if self.is_v2() { &[CERT, PUBKEY] } else { &[CERT] })];
        let local = match self.method(&mut side, &METHODS[..2], &[], &only) {
            Some(AuthMethod::RawKey) => self.local_raw_key(&mut side, id),
            None | Some(AuthMethod::Eap | AuthMethod::Radius | AuthMethod::Tls) => None,
            Some(AuthMethod::Psk) => {
                id.map(|id| (id.map_or(Identity::ANY, |text| self.identity(text)), Auth::Psk))
            }
            Some(AuthMethod::Certificate) => {
                let credential = self.credential(&mut side, id, trust);
                credential.map(|(credential, id)| (id, Auth::Certificate(credential)))
            }
        };
        let addresses = self.local_addresses(&mut side);
        side.finish();
        Some((local?, addresses))
    }

    /// Reads `eap_only`: the gateway authenticates through EAP alone. This requires EAP-TLS, which uses the gateway's
    /// certificate.
    //= TL-5
    fn eap_only(
        &self,
        table: &mut Reader<'a>,
        local: Option<Local>,
        remote: Option<&Remote>,
    ) -> Option<Local> {
        let Some(flag) = table.flag("eap_only").filter(|flag| flag.value) else { return local };
        match (local, remote) {
            (Some((id, Auth::Certificate(own))), Some((.., Auth::Tls(_)))) => Some((id, Auth::Tls(own))),
            (local, Some((.., Auth::Tls(_))) | None) => local,
            (local, Some(_)) => {
                let [side, _] = self.notes.sides(&flag.span);
                let rule = match self.notes.format {
                    Format::Toml => "eap_only requires auth = \"eap-tls\"",
                    Format::Swanctl => "local auth = eap-tls requires the same for the peer",
                    Format::IpsecConf(_) => &format!("{side}auth=eap-tls requires the same for the peer"),
                };
                let text = format!("{rule}: other methods do not authenticate the gateway");
                self.notes.error(Code::Conflict, &flag.span, text);
                local
            }
        }
    }

    /// Reads the peer's address, identity and authentication method.
    fn remote(
        &self,
        table: &mut Reader<'a>,
        (trust, radius): (&Trust<'a>, &[Arc<Radius>]),
    ) -> Option<Remote> {
        table.require("remote", "remote = { id = \"*\", auth = \"psk\" }");
        let mut side = table.table("remote")?;
        let id = self.patterns(&mut side, "id");
        let address = self.remote_address(&mut side);
        let only: [(_, &[_]); 3] =
            [("authority", &[CERT, TLS]), ("revocation", &[CERT, TLS]), ("radius", &[RADIUS])];
        let since_v2: [(_, &[_]); 2] = [("pubkey", &[CERT, PUBKEY]), ("groups", &[RADIUS])];
        let only: Vec<_> = only.into_iter().chain(since_v2.into_iter().filter(|_| self.is_v2())).collect();
        let auth = match self.method(&mut side, &METHODS, &["eap-peap", "eap-ttls"], &only) {
            None => None,
            Some(AuthMethod::RawKey) => {
                Some(Auth::Certificate(self.only_raw_keys(&mut side, id.as_ref(), trust)))
            }
            Some(AuthMethod::Psk) => Some(Auth::Psk),
            Some(AuthMethod::Eap) => Some(Auth::Eap),
            Some(AuthMethod::Radius) => self.select_radius(&mut side, radius).map(Auth::Radius),
            Some(AuthMethod::Certificate) => self.trusted_cas(&mut side, trust).map(Auth::Certificate),
            Some(AuthMethod::Tls) => self.trusted_cas(&mut side, trust).map(Auth::Tls),
        };
        let eap_id = self.eap_id(&mut side, auth.as_ref().map(Auth::is_eap));
        let roams = self.is_v2() && side.flag("roams").is_some_and(|flag| flag.value);
        let of_peer = Criteria { eap_id, groups: self.groups(&mut side), roams, ..Criteria::default() };
        side.finish();
        let id = id.unwrap_or_else(|| IdPattern("*".to_owned()).into());
        Some((address, id, of_peer, auth?))
    }

    /// Reads a side's authentication method. `only` lists keys that apply to specific methods; with any other method
    /// they are rejected rather than ignored.
    fn method(
        &self,
        side: &mut Reader<'a>,
        words: &[(&str, AuthMethod)],
        unsupported: &[&str],
        only: &[(&'static str, &[(&str, AuthMethod)])],
    ) -> Option<AuthMethod> {
        side.require("auth", "auth = \"psk\"");
        let words: Vec<_> = words.iter().copied().chain(self.is_v2().then_some(PUBKEY)).collect();
        let method = side.word("auth", &words, unsupported).map(|word| word.value);
        for &(key, its) in only {
            let fits = |method| its.iter().any(|(_, known)| *known == method);
            if side.value(key).is_some() && method.is_some_and(|method| !fits(method)) {
                let words: Vec<String> = its.iter().map(|(word, _)| format!("{word:?}")).collect();
                let text = format!("{key} requires auth = {}", words.join(" or "));
                side.error(Code::Conflict, key, text);
            }
        }
        method
    }

    fn child(&self, name: String, mut table: Reader<'a>, has_pool: bool) -> Option<Child> {
        let mut traffic = self.traffic(&mut table, has_pool);
        let link = self.link(&mut table, &mut traffic, has_pool);
        let Traffic { local_ts, remote_ts, dynamic, mapping, routing } = traffic;
        let esp = self.proposals(&mut table, "esp", suites::esp, modern_esp, EspProposal::is_legacy);
        let (rekey_after_ms, rekey_bytes) = self.child_rekey(&mut table);
        let strict = table.word("replay", &[("bounded", false), ("strict", true)], &[]);
        table.finish();
        Some(Child {
            name,
            local_ts,
            remote_ts,
            dynamic,
            mapping,
            routing,
            link,
            esp,
            rekey_after_ms,
            rekey_bytes,
            strict_replay: strict.is_some_and(|strict| strict.value),
            start: None,
        })
    }

    fn child_rekey(&self, table: &mut Reader<'a>) -> (u64, u64) {
        let (mut after, mut bytes) = (CHILD_REKEY_MS, CHILD_REKEY_OCTETS);
        // A bare duration sets the time limit.
        if table.value("rekey").and_then(Located::as_str).is_some() {
            let time = table.duration_ms("rekey");
            self.at_least(&time, REKEY_MS_MIN, "rekey", "1m");
            return (time.map_or(after, |time| time.value), bytes);
        }
        if let Some(mut rekey) = table.table("rekey") {
            let time = rekey.duration_ms("after");
            self.at_least(&time, REKEY_MS_MIN, "rekey.after", "1m");
            let volume = rekey.bytes("bytes");
            self.at_least(&volume, REKEY_OCTETS_MIN, "rekey.bytes", "1MiB");
            after = time.map_or(after, |time| time.value);
            bytes = volume.map_or(bytes, |volume| volume.value);
            rekey.finish();
        }
        (after, bytes)
    }

    /// Reports a value below `least`. Zero means never and is accepted.
    pub(super) fn at_least(&self, given: &Option<Located<u64>>, least: u64, key: &str, least_text: &str) {
        if let Some(given) = given.as_ref().filter(|given| (1..least).contains(&given.value)) {
            let text = format!("{key} is too small");
            let help = format!("at least {least_text}; 0 with a unit means never");
            self.notes.error(Code::Value, &given.span, text).help(help);
        }
    }

    /// Reads the proposals of `key` in the order written, without duplicates. Warns about legacy proposals.
    //= IN-2
    fn proposals<T: PartialEq>(
        &self,
        table: &mut Reader<'a>,
        key: &'static str,
        read: fn(&str, Dialect) -> Result<Vec<T>, InvalidValue>,
        default: fn() -> Vec<T>,
        is_legacy: fn(&T) -> bool,
    ) -> Vec<T> {
        if table.is_empty_list(key) {
            let text = format!("{key} is empty, so no proposal can match");
            table.error(Code::Value, key, text).help("write \"modern\", or remove the key");
        }
        let Some(lists) = table.list(key, |text| read(text, self.dialect)) else { return default() };
        for weak in lists.iter().filter(|list| list.value.iter().any(is_legacy)) {
            let text = "this allows SHA-1 or a 1024-bit group: recorded traffic may be decrypted later";
            let help = "use it only for clients that cannot be reconfigured; see docs/clients/clients.md for Windows";
            self.notes.warning(Code::Weak, &weak.span, text).help(help);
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
