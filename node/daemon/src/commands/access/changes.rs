//! For `config diff`: the groups, identity patterns, connections, users and connected peers that gain or lose access.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use ipsec::policy::access::Grant;
use ipsec::policy::{Connection, Gateway, IdPattern, ManagedUser, Selector};
use ipsec::types::Millis;
use node_api::access::AccessChange;
use node_config::networks::selector_text;
use raft::state::State;

use super::{Memberships, Peers, direction};

/// Compares the old and the new configuration. Returns nothing if neither enforces rules.
pub fn between(both: [&Gateway; 2], state: &State, utc: Millis) -> Vec<AccessChange> {
    if !enforces_rules(both) {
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

/// Returns a notice if `between` can miss a change. It cannot predict the login of a peer that is not a managed user.
pub fn incomplete(both: [&Gateway; 2]) -> Option<String> {
    let [old, new] = both.map(|it| &it.connections);
    let is_same = old.len() == new.len() && old.iter().zip(new).all(|(old, new)| serves_alike(old, new));
    (enforces_rules(both) && !old.is_empty() && !is_same).then(|| {
        "a peer's next login may get another connection or other networks, and so gain access; that is compared only for \
         managed users, so check other peers with `pontoon access NAME` once the change is applied; a tunnel that stays \
         open keeps its connection until `pontoon terminate`"
            .to_owned()
    })
}

fn enforces_rules(both: [&Gateway; 2]) -> bool {
    both.iter().flat_map(|it| &it.connections).any(|it| it.has_rules)
}

/// Returns true if two connections take the same peers, and offer them the same networks.
fn serves_alike(old: &Connection, new: &Connection) -> bool {
    let [old, new] = [old, new].map(|it| {
        let trusted = it.remote_auth.trust_store().map(|it| (it.certificates(), it.pinned()));
        let credential = (discriminant(&it.remote_auth), trusted, &it.ppk);
        let peers = (&it.remote_id, &it.remote_address, &it.criteria, &it.local_id, &it.ike);
        let networks = Vec::from_iter(it.children.iter().map(|child| child.mapped_local(&[]).into_vec()));
        (&it.name, credential, peers, networks)
    });
    old == new
}

/// Sorts the peers by their old and new memberships, so that equal ones are compared once.
fn classes(both: [&Gateway; 2], peers: &Peers<'_>) -> BTreeMap<[Memberships; 2], Vec<String>> {
    let mut classes: BTreeMap<_, Vec<String>> = BTreeMap::new();
    let mut add = |who, memberships| classes.entry(memberships).or_default().push(who);
    for name in both.iter().flat_map(|it| &it.connections).map(|it| &it.name) {
        add(format!("connection {name}"), both.map(|_| Memberships::from([(name.clone(), Vec::new())])));
    }
    let of_user = |user: &ManagedUser| both.map(|it| peers.of_name(&user.name.identity(), Some(user), it));
    for user in peers.state.users().after(None) {
        add(format!("user {}", user.name), of_user(user));
    }
    for record in peers.state.records() {
        let open = both.map(|it| peers.of_tunnel(record, it));
        // The entry of a user stands for the tunnel too, unless that keeps a connection that a login does not get.
        let stands_for = |user| open.iter().zip(of_user(user)).all(|(open, next)| open.is_subset(&next));
        if !peers.state.user_of(record).filter(|_| record.managed_user().is_some()).is_some_and(stands_for) {
            add(format!("peer {}", record.peer_id), open);
        }
    }
    classes
}

fn grants<'a>(gateway: &'a Gateway, memberships: &Memberships) -> Vec<Grant<'a>> {
    let lists = memberships
        .iter()
        .filter_map(|(name, groups)| Some(gateway.grants(gateway.connection(name)?, groups)));
    lists.flatten().collect()
}
