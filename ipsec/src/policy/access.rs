//! Groups and access rules (`docs/clients/access.md`).
//!
//! ```text
//!   Peer (what was authenticated) ─> its groups ─> Permit ─┬─> `esp` checks each packet
//!                                                          └─> `grants` lists it for administrators
//! ```
//!
//! Rules only allow, so their order has no effect. All SAs share one lookup table for each revision, and a permit adds
//! only the numbers of its groups.

mod grants;
mod logins;
mod lookup;
mod peer;

pub use grants::Grant;
pub use logins::Issued;
pub(crate) use lookup::Target;
pub use peer::Peer;

use std::collections::BTreeMap;
use std::sync::Arc;

use lookup::Lookup;

use super::index::{PatternIndex, merged};
use super::{IdPattern, Matching, Selector};

/// The group of all peers.
pub const EVERYONE: &str = "*";

/// One `[access.NAME]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    pub name: String,
    pub groups: Vec<String>,
    pub to: Vec<Selector>,
    /// The networks that may open TCP connections to the members, and ping them.
    pub from: Vec<Selector>,
}

/// One `[groups.NAME]`.
#[derive(Clone, Debug)]
pub struct Group {
    pub name: String,
    pub ids: Vec<IdPattern>,
}

/// The groups and rules of one revision.
#[derive(Debug, Default)]
pub struct Rules {
    rules: Vec<Rule>,
    /// The names of the known groups in lower case, sorted. A group's number is its position.
    names: Vec<String>,
    /// The positions of each group's rules.
    of_group: BTreeMap<usize, Vec<usize>>,
    /// Each pattern with its group.
    patterns: Vec<(IdPattern, usize)>,
    index: PatternIndex,
    matching: Matching,
    to: Lookup,
    from: Lookup,
}

/// What the members of some groups may send. The default allows nothing.
#[derive(Clone, Default)]
pub struct Permit {
    rules: Arc<Rules>,
    /// Sorted.
    groups: Arc<[usize]>,
}

impl Rules {
    pub fn new(groups: Vec<Group>, rules: Vec<Rule>, matching: Matching) -> Rules {
        let named = groups.iter().map(|group| &group.name).chain(rules.iter().flat_map(|rule| &rule.groups));
        let mut names: Vec<String> = named.map(|name| name.to_ascii_lowercase()).collect();
        names.sort();
        names.dedup();
        let mut all = Rules { names, matching, ..Rules::default() };
        for Group { name, ids } in groups {
            let Some(group) = all.number(&name) else { continue };
            for pattern in ids {
                all.index.add(all.patterns.len(), &pattern, matching);
                all.patterns.push((pattern, group));
            }
        }
        let (mut to, mut from) = (Vec::new(), Vec::new());
        for (at, rule) in rules.iter().enumerate() {
            for name in &rule.groups {
                let Some(group) = all.number(name) else { continue };
                all.of_group.entry(group).or_default().push(at);
                to.extend(rule.to.iter().map(|selector| (selector, group)));
                from.extend(rule.from.iter().map(|selector| (selector, group)));
            }
        }
        Rules { to: Lookup::new(&to), from: Lookup::new(&from), rules, ..all }
    }

    /// Returns the groups that `[groups]` or a rule names, in lower case.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns the `ids` of all groups, each with the name of its group.
    pub fn patterns(&self) -> impl Iterator<Item = (&IdPattern, &str)> {
        self.patterns.iter().map(|(pattern, group)| (pattern, self.names[*group].as_str()))
    }

    /// Returns true if `name` is a known group other than `EVERYONE`.
    pub fn knows(&self, name: &str) -> bool {
        name != EVERYONE && self.number(name).is_some()
    }

    /// Returns true if a rule names the group `name`.
    pub fn has_rule_for(&self, name: &str) -> bool {
        self.number(name).is_some_and(|group| self.of_group.contains_key(&group))
    }

    pub fn permit(self: &Arc<Rules>, peer: &Peer<'_>) -> Permit {
        let mut groups: Vec<usize> =
            peer.groups.iter().chain(&[EVERYONE]).filter_map(|name| self.number(name)).collect();
        if let Some(id) = peer.id.filter(|_| !self.patterns.is_empty()) {
            for (pattern, group) in merged(self.index.find(id)).into_iter().map(|at| &self.patterns[at]) {
                if self.matching.matches(pattern, id)
                    && (!peer.is_certified || self.matching.has_type(pattern, id))
                {
                    groups.push(*group);
                }
            }
        }
        groups.sort_unstable();
        groups.dedup();
        Permit { rules: self.clone(), groups: groups.into() }
    }

    fn number(&self, name: &str) -> Option<usize> {
        self.names.binary_search(&name.to_ascii_lowercase()).ok()
    }
}

impl Permit {
    /// Returns the names of its groups, other than `EVERYONE`.
    pub fn groups(&self) -> Vec<String> {
        let names = self.groups.iter().map(|&group| &self.rules.names[group]);
        names.filter(|name| *name != EVERYONE).cloned().collect()
    }

    /// Returns true if a `to` contains `target`.
    pub(crate) fn may_reach(&self, target: Target) -> bool {
        self.rules.to.contains(target, &self.groups)
    }

    /// Returns true if a `from` contains `target`.
    pub(crate) fn may_answer(&self, target: Target) -> bool {
        self.rules.from.contains(target, &self.groups)
    }
}

impl PartialEq for Permit {
    /// Permits of different revisions always differ.
    fn eq(&self, other: &Permit) -> bool {
        Arc::ptr_eq(&self.rules, &other.rules) && self.groups == other.groups
    }
}

impl std::fmt::Debug for Permit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Permit({:?})", self.groups())
    }
}
