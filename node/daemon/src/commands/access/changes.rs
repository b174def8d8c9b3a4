//! For `config diff`: the groups, identity patterns, connections, users and connected peers that gain or lose access.

use std::collections::{BTreeMap, BTreeSet};

use ipsec::policy::access::Grant;
use ipsec::policy::{Gateway, IdPattern, Identity, Selector, UserName};
use ipsec::types::Millis;
use node_api::access::AccessChange;
use node_config::networks::selector_text;
use raft::state::State;

use super::{Memberships, Peers, direction};

/// Compares the old and the new configuration. Returns nothing if neither enforces rules.
pub fn between(both: [&Gateway; 2], state: &State, utc: Millis) -> Vec<AccessChange> {
    if !both.iter().flat_map(|it| &it.connections).any(|it| it.has_rules) {
        return Vec::new();
    }
    let mut effects: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    let mut compare = |who: Vec<String>, [old, new]: [Vec<Grant<'_>>; 2]| {
        let effect = (Grant::beyond(&new, &old), Grant::beyond(&old, &new));
        if !(effect.0.is_empty() && effect.1.is_empty()) {
            effects.entry(effect).or_default().extend(who);
        }
    };
    for name in both.iter().flat_map(|it| it.access.names()).collect::<BTreeSet<_>>() {
        compare(vec![format!("group {name}")], both.map(|it| it.access.grants(&[name.as_str()])));
    }
    let mut patterns: BTreeMap<&IdPattern, [Vec<&str>; 2]> = BTreeMap::new();
    for (side, gateway) in both.iter().enumerate() {
        gateway.access.patterns().for_each(|(it, group)| patterns.entry(it).or_default()[side].push(group));
    }
    for (pattern, groups) in patterns.iter().filter(|(_, [old, new])| old != new) {
        compare(vec![format!("ids {pattern}")], [0, 1].map(|side| both[side].access.grants(&groups[side])));
    }
    for (memberships, who) in classes(both, &Peers { state, utc }) {
        compare(who, [0, 1].map(|side| grants(both[side], &memberships[side])));
    }
    let show = |list: BTreeSet<(bool, Selector)>| {
        list.iter().map(|(is_from, it)| format!("{} {}", direction(*is_from), selector_text(it))).collect()
    };
    let change = |((gains, loses), who)| AccessChange {
        who: Vec::from_iter(who),
        gains: show(gains),
        loses: show(loses),
    };
    effects.into_iter().map(change).collect()
}

/// Sorts the peers by their old and new memberships, so that equal ones are compared once.
fn classes(both: [&Gateway; 2], peers: &Peers<'_>) -> BTreeMap<[Memberships; 2], Vec<String>> {
    let mut classes: BTreeMap<_, Vec<String>> = BTreeMap::new();
    let mut add = |who, memberships| classes.entry(memberships).or_default().push(who);
    for name in both.iter().flat_map(|it| &it.connections).map(|it| &it.name) {
        add(format!("connection {name}"), both.map(|_| Memberships::from([(name.clone(), Vec::new())])));
    }
    for user in peers.state.users().after(None) {
        add(
            format!("user {}", user.name),
            both.map(|it| peers.of_name(&user.name.identity(), Some(user), it)),
        );
    }
    for pattern in moved_patterns(both) {
        // An identity with a literal `*` stands for all that the wildcard matches.
        let id = both[1].matching.identity(pattern).unwrap_or_else(|| Identity::parse(&pattern.0));
        if peers.state.users().get(&UserName::of_identity(&id)).is_some() {
            continue;
        }
        let memberships = both.map(|it| peers.of_name(&id, None, it));
        // The line of a connection already reports the peers that have no other one.
        if !memberships.iter().any(Memberships::is_empty) {
            add(format!("ids {pattern}"), memberships);
        }
    }
    for record in peers.state.records().filter(|record| record.managed_user().is_none()) {
        add(format!("peer {}", record.peer_id), both.map(|it| peers.of_tunnel(record, it)));
    }
    classes
}

/// Returns the patterns that a connection lists in only one of the configurations. Their peers may get another connection.
fn moved_patterns(both: [&Gateway; 2]) -> BTreeSet<&IdPattern> {
    let [old, new] = both.map(|gateway| {
        let mut listed = BTreeSet::new();
        for connection in &gateway.connections {
            let named = connection.peer_patterns().filter(|it| !it.is_any(gateway.matching));
            listed.extend(named.flat_map(|it| &it.0).map(|pattern| (&connection.name, pattern)));
        }
        listed
    });
    old.symmetric_difference(&new).map(|&(_, pattern)| pattern).collect()
}

fn grants<'a>(gateway: &'a Gateway, memberships: &Memberships) -> Vec<Grant<'a>> {
    let lists = memberships
        .iter()
        .filter_map(|(name, groups)| Some(gateway.grants(gateway.connection(name)?, groups)));
    lists.flatten().collect()
}
