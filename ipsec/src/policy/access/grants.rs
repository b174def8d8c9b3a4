//! Lists what a peer may reach, for `pontoon access` and `config diff`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crypto::certificate::{Certificate, IssuerId, TrustStore};

use super::{Peer, Rules};
use crate::admission::is_covered;
use crate::policy::shadowing::COMPARED_MAX;
use crate::policy::typed::RANK_EXACT;
use crate::policy::{
    Auth, Connection, Gateway, IdKind, Identity, ManagedUser, Matching, SecretKind, Selector,
};

/// One destination that a peer may reach, or one network that may reach the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant<'a> {
    /// `None` on a connection with `access = "all"`.
    pub rule: Option<&'a str>,
    /// It is an entry of `from`.
    pub is_from: bool,
    pub selector: Selector,
}

/// How likely it is that a name logs in on a connection, which often admits every name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    /// It would need a certificate of the cluster's CA that has no record under this name.
    Unrecorded,
    /// It needs a credential that the cluster does not know, or one that is for many names.
    Possible,
    /// The connection or the credential is meant for this name.
    Own,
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
    /// For a managed user, only that user's password and issued certificates count. Of the connections that remain, those
    /// with the best `Fit` are returned. `issuers` has the CAs of the valid certificates that the cluster has issued for
    /// the name, and is `None` if it has never issued one.
    pub fn logins<'a>(
        &self,
        id: &'a Identity,
        user: Option<&'a ManagedUser>,
        issuers: Option<&[IssuerId]>,
    ) -> Vec<(&Connection, Peer<'a>)> {
        let has_password = user.is_some() || self.password(id).is_some();
        let key = self.secret(SecretKind::Psk, &Identity::ANY, id);
        let fit = |it: &Connection| {
            let rank = it.peer_patterns().filter_map(|it| it.rank(self.matching, id)).max();
            let by_name = if rank == Some(RANK_EXACT) { Fit::Own } else { Fit::Possible };
            match (&it.remote_auth, it.remote_auth.trust_store()) {
                (Auth::Eap, _) => has_password.then_some(Fit::Own),
                (_, Some(_)) if !it.admits_type(id) => None,
                (_, Some(trusted)) if issuers.is_some_and(|it| self.trusts(trusted, it)) => Some(Fit::Own),
                _ if user.is_some() => None,
                // The records have no subjects.
                (_, Some(trusted)) if self.trusts_others(trusted) || id.kind == IdKind::Dn => Some(by_name),
                (_, Some(_)) => {
                    issuers.is_none().then_some(if by_name == Fit::Own { by_name } else { Fit::Unrecorded })
                }
                (Auth::Radius(radius), _) => {
                    (radius.name_checks().contains(&true) || it.admits(&id.unverified())).then_some(by_name)
                }
                _ => key.map(|key| {
                    let is_narrow = it.peer_patterns().any(|it| !it.is_any(self.matching));
                    if is_narrow || key.of_peer == Some(RANK_EXACT) { Fit::Own } else { Fit::Possible }
                }),
            }
        };
        let fits = Vec::from_iter(self.selectable(id).into_iter().filter_map(|it| Some((fit(it)?, it))));
        let best = fits.iter().map(|(fit, _)| *fit).max();
        let peer = |connection: &Connection| {
            let is_proven = match &connection.remote_auth {
                Auth::Radius(radius) => radius.name_checks().contains(&true) && !connection.is_unverified(id),
                _ => true,
            };
            Peer {
                id: is_proven.then_some(id),
                is_certified: connection.remote_auth.trust_store().is_some(),
                groups: user.into_iter().flat_map(|it| &it.groups).map(String::as_str).collect(),
            }
        };
        fits.into_iter().filter(|(fit, _)| Some(*fit) == best).map(|(_, it)| (it, peer(it))).collect()
    }

    /// Returns true if `trusted` has one of `issuers`, or a CA above the cluster's if that is one of them.
    fn trusts(&self, trusted: &TrustStore, issuers: &[IssuerId]) -> bool {
        let own = self.issuing_ca.as_ref().filter(|ca| issuers.contains(&ca.id));
        let is_parent = |ca: &Certificate| own.is_some_and(|own| own.parents.contains(&ca.subject));
        trusted.certificates().iter().any(|ca| issuers.contains(&IssuerId::of(ca)) || is_parent(ca))
    }

    /// Returns true if `trusted` accepts a certificate or key that the cluster has not issued.
    pub fn trusts_others(&self, trusted: &TrustStore) -> bool {
        let own = self.issuing_ca.as_ref().map(|ca| ca.id);
        trusted.certificates().iter().any(|ca| Some(IssuerId::of(ca)) != own)
            || !trusted.pinned().is_empty()
            || !trusted.raw_keys().is_empty()
    }

    /// Returns the connections that admit `id`, without those whose peers an earlier one takes.
    pub fn selectable(&self, id: &Identity) -> Vec<&Connection> {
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
            if !selectable.iter().enumerate().take(COMPARED_MAX).any(takes_peers) {
                selectable.push(later);
            }
        }
        selectable
    }
}
