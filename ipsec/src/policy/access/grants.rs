//! Lists what a peer may reach, for `pontoon access` and `config diff`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::{Peer, Rules};
use crate::admission::is_covered;
use crate::policy::typed::RANK_EXACT;
use crate::policy::{Auth, Connection, Gateway, Identity, ManagedUser, Matching, SecretKind, Selector};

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

    /// Returns the connections on which a peer that is not connected could log in, each with what it would prove.
    ///
    /// A connection often admits every name. So if some connections name this one exactly, or take a credential that is
    /// for it alone, only those count. `has_certificate` is true if the cluster has issued one for the name.
    pub fn logins<'a>(
        &self,
        id: &'a Identity,
        user: Option<&'a ManagedUser>,
        has_certificate: bool,
    ) -> Vec<(&Connection, Peer<'a>)> {
        let has_password = user.is_some() || self.password(id).is_some();
        let key = self.secret(SecretKind::Psk, &Identity::ANY, id);
        let mut possible = self.selectable(id);
        possible.retain(|it| match it.remote_auth {
            Auth::Eap => has_password,
            Auth::Psk => key.is_some(),
            Auth::Certificate(_) | Auth::Tls(_) => (has_certificate || user.is_none()) && it.admits_type(id),
            Auth::Radius(_) => true,
        });
        let is_own = |it: &&Connection| {
            let has_own_credential = match it.remote_auth {
                Auth::Eap => true,
                Auth::Psk => key.is_some_and(|key| key.of_peer == Some(RANK_EXACT)),
                Auth::Certificate(_) | Auth::Tls(_) => has_certificate,
                Auth::Radius(_) => false,
            };
            has_own_credential || it.peer_patterns().any(|it| it.rank(self.matching, id) == Some(RANK_EXACT))
        };
        if possible.iter().any(is_own) {
            possible.retain(is_own);
        }
        let peer = |connection: &Connection| {
            let user = user.filter(|_| connection.remote_auth.knows_managed_users());
            let is_proven = match &connection.remote_auth {
                Auth::Radius(radius) => radius.can_verify_names() && !connection.is_unverified(id),
                _ => true,
            };
            Peer {
                id: is_proven.then_some(id),
                is_certified: connection.remote_auth.trust_store().is_some(),
                groups: user.into_iter().flat_map(|it| &it.groups).map(String::as_str).collect(),
            }
        };
        possible.into_iter().map(|it| (it, peer(it))).collect()
    }

    /// Returns the connections that admit `id`, without those whose peers an earlier one takes.
    fn selectable(&self, id: &Identity) -> Vec<&Connection> {
        let mut admitting: Vec<&Connection> = self.connections.iter().filter(|it| it.admits(id)).collect();
        admitting.retain(|it| !matches!(it.remote_auth, Auth::Certificate(_)) || it.admits_type(id));
        if self.matching == Matching::Best {
            admitting.sort_by_key(|it| Reverse(it.remote_id.rank(self.matching, id)));
        }
        let mut selectable: Vec<&Connection> = Vec::new();
        for &later in &admitting {
            let takes_peers = |(at, earlier): (usize, &&Connection)| {
                // With `Best`, the peer's address and IKE identity can put any connection first.
                let others = if self.matching == Matching::Best { &admitting[..] } else { &selectable[..at] };
                self.takes_peers(earlier, later, others.iter().copied())
            };
            if !selectable.iter().enumerate().any(takes_peers) {
                selectable.push(later);
            }
        }
        selectable
    }
}

impl<C> Auth<C> {
    /// Returns true if a login can show a managed user's credential, and so has that user's groups and state.
    pub fn knows_managed_users(&self) -> bool {
        !matches!(self, Auth::Psk | Auth::Radius(_))
    }
}
