//! Lists what a peer may reach, for `pontoon access` and `config diff`.

use std::collections::BTreeSet;

use super::Rules;
use crate::admission::is_covered;
use crate::policy::{Connection, Gateway, Selector};

/// One destination that a peer may reach, or one network that may reach the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant<'a> {
    /// `None` on a connection with `access = "all"`.
    pub rule: Option<&'a str>,
    /// It is an entry of `from`.
    pub is_from: bool,
    pub selector: Selector,
}

impl Grant<'_> {
    /// Returns `is_from` and the selector of those `grants` that `others` do not contain completely.
    pub fn beyond(grants: &[Grant<'_>], others: &[Grant<'_>]) -> BTreeSet<(bool, Selector)> {
        let [own, known] = [grants, others]
            .map(|list| list.iter().map(|it| (it.is_from, it.selector)).collect::<BTreeSet<_>>());
        // Whatever `to` contains, a peer may also answer.
        let covering = [false, true].map(|is_from| {
            others.iter().filter(|it| is_from || !it.is_from).map(|it| it.selector).collect::<Vec<_>>()
        });
        let differing = own.difference(&known).copied();
        differing.filter(|(is_from, it)| !is_covered(it, &covering[usize::from(*is_from)])).collect()
    }
}

impl Rules {
    /// Returns the entries of the rules of these groups, in the order of the file.
    pub fn grants(&self, groups: &[&str]) -> Vec<Grant<'_>> {
        let lists = groups.iter().filter_map(|name| self.of_group.get(&self.number(name)?));
        let mut grants = Vec::new();
        for at in lists.flatten().collect::<BTreeSet<_>>() {
            let (own, rule) = (&self.rules[*at], Some(self.rules[*at].name.as_str()));
            grants.extend(own.to.iter().map(|&selector| Grant { rule, is_from: false, selector }));
            grants.extend(own.from.iter().map(|&selector| Grant { rule, is_from: true, selector }));
        }
        grants
    }
}

impl Gateway {
    /// Returns what a member of `groups` may reach within the `local_ts` of `connection`.
    pub fn grants(&self, connection: &Connection, groups: &[String]) -> Vec<Grant<'_>> {
        let service = connection.service_addresses(self);
        let networks: BTreeSet<Selector> =
            connection.children.iter().flat_map(|child| child.mapped_local(service).into_vec()).collect();
        if !connection.has_rules {
            return networks
                .into_iter()
                .map(|selector| Grant { rule: None, is_from: false, selector })
                .collect();
        }
        let groups: Vec<&str> = groups.iter().map(String::as_str).chain([super::EVERYONE]).collect();
        let mut grants = Vec::new();
        for grant in self.access.grants(&groups) {
            let within = networks.iter().filter_map(|network| network.intersect(&grant.selector));
            grants.extend(within.map(|selector| Grant { selector, ..grant }));
        }
        grants.dedup();
        grants
    }
}
