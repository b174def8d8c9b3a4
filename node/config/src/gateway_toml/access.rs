//! Reads `[groups.NAME]`, `[access.NAME]` and a connection's `access`, all from cluster version 3.

use std::collections::BTreeSet;
use std::ops::Range;

use ipsec::limits::ACCESS_ENTRIES_MAX;
use ipsec::policy::access::{EVERYONE, Group, Rule, Rules};
use ipsec::policy::{Auth, Connection, Gateway, IdPattern, Selector};

use super::{Compiler, id_pattern};
use crate::diagnostic::{Code, InvalidValue, invalid};
use crate::model::values;
use crate::networks;
use crate::reader::Reader;

impl<'a> Compiler<'a> {
    /// Reads `access` of a connection.
    pub(super) fn has_rules(&self, table: &mut Reader<'a>) -> bool {
        self.is_v3()
            && table.word("access", &[("all", false), ("rules", true)], &[]).is_some_and(|it| it.value)
    }

    pub(super) fn access(&self, file: &mut Reader<'a>, connections: &[(Range<usize>, Connection)]) -> Rules {
        if !self.is_v3() {
            return Rules::default();
        }
        let groups = file.named_tables("groups").into_iter().map(|(name, it)| self.group(name, it)).collect();
        let rules: Vec<Rule> =
            file.named_tables("access").into_iter().map(|(name, it)| rule(name, it)).collect();
        let entries: usize = rules.iter().map(|it| it.groups.len() * (it.to.len() + it.from.len())).sum();
        if entries > ACCESS_ENTRIES_MAX {
            let text = format!("the access rules have {entries} entries; the limit is {ACCESS_ENTRIES_MAX}");
            file.error(Code::Value, "access", text)
                .help("each network counts once for each group of its rule");
            return Rules::default();
        }
        match connections.iter().find(|(_, connection)| connection.has_rules) {
            None if !rules.is_empty() => self
                .notes
                .advice(file.key_span("access"), "the access rules restrict no connection")
                .help("add  access = \"rules\"  to each connection that they apply to"),
            Some((span, Connection { name, .. })) if rules.is_empty() => self
                .notes
                .advice(span, format!("connection {name:?} denies all traffic: there is no access rule"))
                .help("add an [access.NAME] with groups and to"),
            _ => {}
        }
        Rules::new(groups, rules, self.matching)
    }

    /// Warns if the holders of a shared secret can join a group by choosing their identity.
    pub(super) fn check_shared_secrets(&self, gateway: &Gateway, spans: &[Range<usize>]) {
        let keys: Vec<_> = gateway.secrets.iter().map(|it| (&it.name, &it.ids[..])).collect();
        let passwords: Vec<_> = gateway.users.iter().map(|it| (&it.name, &it.ids[..])).collect();
        for (secrets, is_key) in [(keys, true), (passwords, false)] {
            let uses_them = |it: &Connection| {
                it.has_rules && matches!((&it.remote_auth, is_key), (Auth::Psk, true) | (Auth::Eap, false))
            };
            if let Some(at) = gateway.connections.iter().position(uses_them)
                && let Some((secret, pattern, group)) = self.claimable(&secrets, &gateway.access)
            {
                let text = format!(
                    "any holder of the secret {secret:?} can claim the identity {:?} and join the group {group:?}",
                    pattern.0
                );
                let help = "give the members a secret of their own, or certificates";
                self.notes.warning(Code::Secret, &spans[at], text).help(help);
            }
        }
    }

    /// Finds a secret with a wildcard that includes both members and non-members of a group.
    fn claimable<'g>(
        &self,
        secrets: &[(&'g String, &'g [IdPattern])],
        rules: &'g Rules,
    ) -> Option<(&'g String, &'g IdPattern, &'g str)> {
        let entries = secrets.iter().flat_map(|&(name, ids)| ids.iter().map(move |id| (name, id)));
        let (exact, shared): (Vec<_>, Vec<_>) =
            entries.partition(|(_, id)| self.matching.identity(id).is_some());
        let exact: BTreeSet<&IdPattern> = exact.into_iter().map(|(_, id)| id).collect();
        let listed: BTreeSet<(&IdPattern, &str)> = rules.patterns().collect();
        listed.iter().filter(|(pattern, _)| !exact.contains(pattern)).find_map(|&(pattern, group)| {
            let member = self.identity(&pattern.0.replace('*', "0"));
            let (secret, wildcard) = shared.iter().find(|(_, id)| self.matching.matches(id, &member))?;
            (!listed.contains(&(*wildcard, group))).then_some((*secret, pattern, group))
        })
    }

    fn group(&self, name: String, mut table: Reader<'a>) -> Group {
        let ids = table.list("ids", id_pattern).unwrap_or_default();
        for pattern in &ids {
            self.check_pattern(pattern);
            self.check_comma(pattern, "for several, write a list:  ids = [\"a\", \"b\"]");
        }
        table.finish();
        Group { name, ids: values(ids) }
    }
}

fn rule(name: String, mut table: Reader<'_>) -> Rule {
    let lacks = |key: &str| !table.has(key) || table.is_empty_list(key);
    if lacks("groups") {
        table.missing("groups", "groups = [\"staff\"]   (\"*\" is every peer)");
    }
    if lacks("to") && lacks("from") {
        table.missing("to", "to = [\"10.10.0.5[tcp/443]\"]");
    }
    let groups = values(table.list("groups", group_name).unwrap_or_default());
    let to = values(table.list("to", destination).unwrap_or_default());
    let from = values(table.list("from", source).unwrap_or_default());
    table.finish();
    Rule { name, groups, to, from }
}

/// Accepts more than the name of a table, because a RADIUS `Class` such as `OU=sales;` is a group too.
fn group_name(text: &str) -> Result<String, InvalidValue> {
    let is_plain =
        !text.is_empty() && text.trim() == text && !text.contains(|c: char| c == '*' || c.is_control());
    if !is_plain && text != EVERYONE {
        return invalid(format!("{text:?} is not a group name"), "list each group, or \"*\" for every peer");
    }
    Ok(text.to_owned())
}

fn destination(text: &str) -> Result<Selector, InvalidValue> {
    if let Ok(it) = text.parse::<std::net::SocketAddr>() {
        return invalid(format!("{text} has no protocol"), format!("write {}[tcp/{}]", it.ip(), it.port()));
    }
    let selector = networks::selector(text)?;
    if selector.is_opaque() {
        return invalid(
            "a rule cannot have opaque ports",
            "fragments follow the rule of their first fragment",
        );
    }
    Ok(selector)
}

fn source(text: &str) -> Result<Selector, InvalidValue> {
    let selector = networks::selector(text)?;
    if selector.protocol != 0 {
        return invalid(
            "from takes no protocol or port",
            "it covers all of TCP, and ping; list UDP under to",
        );
    }
    Ok(selector)
}

#[cfg(test)]
mod tests {
    use ipsec::policy::access::{Grant, Peer};
    use ipsec::policy::{Dialect, IdKind, Identity};

    use super::*;
    use crate::GatewaySource;
    use crate::gateway_toml::examine;

    const FILE: &str = "version = 1
[connections.c]
local = { id = 'gw', auth = 'psk' }
remote = { auth = 'psk' }
access = 'rules'
children.net.local_ts = '10.10.0.0/24'
[secrets.s]
ids = ['*.example.org']
psk = 'a secret of decent length'
[groups.Sites]
ids = '*.example.org'
[access.wiki]
groups = ['sites']
to = ['10.10.0.5[tcp/443]', '10.11.0.5']
from = '10.0.0.0/8'
";

    fn edited(old: &str, new: &str, dialect: Dialect) -> (Option<Gateway>, String) {
        let source = GatewaySource { toml: FILE.replace(old, new), ..GatewaySource::default() };
        let (gateway, diagnostics) = examine(&source.with_dialect(dialect), 1);
        (gateway, diagnostics.into_iter().map(|it| it.text + "\n").collect())
    }

    #[test]
    fn mistakes_are_named() {
        let many = format!("[{}]", "'g',".repeat(ACCESS_ENTRIES_MAX / 3 + 1));
        for (old, new, is_valid, expected) in [
            ("['sites']", "[]", false, "has no groups"),
            ("['sites']", "'site*'", false, "not a group name"),
            ("['sites']", many.as_str(), false, "the limit is"),
            ("[tcp/443]", ":443", false, "has no protocol"),
            ("443", "opaque", false, "opaque ports"),
            ("/8", "/8[udp]", false, "no protocol or port"),
            ("'rules'", "'all'", true, "restrict no connection"),
            ("['*.example.org']", "'*'", true, "can claim the identity"),
        ] {
            let (gateway, notes) = edited(old, new, Dialect::V3);
            assert!(gateway.is_some() == is_valid && notes.contains(expected), "{expected}: {notes}");
            assert!(!edited("", "", Dialect::V3).1.contains(expected));
        }
        assert_eq!(edited("", "", Dialect::V2).1.matches("unknown key").count(), 3);
    }

    #[test]
    fn certified_identity_must_have_the_type_of_the_pattern() {
        let gateway = edited("", "", Dialect::V3).0.unwrap();
        for (kind, groups) in [(IdKind::Fqdn, 1), (IdKind::KeyId, 0)] {
            let id = Identity { kind, data: b"lyon.example.org".to_vec() };
            let peer = Peer { id: Some(&id), is_certified: true, groups: Vec::new() };
            assert_eq!(gateway.access.permit(&peer).groups().len(), groups, "{kind:?}");
        }
    }

    #[test]
    fn grants_lie_within_local_ts() {
        let [ruled, open] = ["'rules'", "'all'"].map(|mode| edited("'rules'", mode, Dialect::V3).0.unwrap());
        let [few, all] = [&ruled, &open].map(|it| it.grants(&it.connections[0], &["sites".to_owned()]));
        let shown: Vec<String> = few.iter().map(|it| networks::selector_text(&it.selector)).collect();
        assert_eq!(shown, ["10.10.0.5[tcp/443]", "10.10.0.0/24"]);
        assert_eq!((Grant::beyond(&few, &all).len(), Grant::beyond(&all, &few).len()), (0, 1));
    }
}
