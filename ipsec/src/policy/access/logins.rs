//! Predicts the connections of a peer that is not connected, for `pontoon access`, `config diff` and `pontoon user`.
//!
//! [`Gateway::logins`] gives the expected ones. [`Gateway::other_ways_in`] is for warnings, so it omits a connection only
//! if no spelling of the name can select it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::iter::once;

use crypto::certificate::{Certificate, IssuerId, TrustStore};

use super::Peer;
use crate::policy::shadowing::COMPARED_MAX;
use crate::policy::typed::RANK_EXACT;
use crate::policy::{
    Auth, Connection, Gateway, IdKind, IdPattern, Identity, ManagedUser, Matching, SecretKind,
};

/// A valid certificate that the cluster has issued.
#[derive(Clone, Debug)]
pub struct Issued {
    issuer: IssuerId,
    alternative_names: Vec<Identity>,
    subject: Option<Identity>,
}

/// How likely it is that a name logs in on a connection, which often admits every name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    /// It would need a certificate of the cluster's CA that has no record under this name.
    Unrecorded,
    /// It needs a credential that the cluster does not know, or one that is for all names.
    Possible,
    /// The connection or the credential is meant for this name.
    Own,
}

impl Issued {
    /// `name` is the certificate's common name and its first alternative name.
    pub fn new(issuer: IssuerId, name: &str, further_names: &[String]) -> Issued {
        let names = once(name).chain(further_names.iter().map(String::as_str));
        Issued {
            issuer,
            alternative_names: names.map(Identity::parse).collect(),
            subject: Matching::Best.identity(&IdPattern(format!("CN={name}"))),
        }
    }
}

impl Gateway {
    /// Returns the connections with the best `Fit` for a name, each with what the peer would prove on it.
    ///
    /// `issued` is `None` if the cluster has never issued a certificate for the name.
    pub fn logins<'a>(
        &self,
        id: &'a Identity,
        user: Option<&'a ManagedUser>,
        issued: Option<&'a [Issued]>,
    ) -> Vec<(&Connection, Peer<'a>)> {
        let certified = issued.unwrap_or_default().iter().flat_map(|it| self.certified_logins(id, it));
        let mut logins = Vec::from_iter(certified.map(|(it, id)| (Fit::Own, it, id)));

        let fit = |it: &Connection| self.fit(it, id, user.is_some(), issued.is_some());
        let others = self.selectable(id, |it| fit(it).is_some());
        logins.extend(others.into_iter().filter_map(|it| Some((fit(it)?, it, id))));

        let best = logins.iter().map(|(fit, ..)| *fit).max();
        let mut seen = BTreeSet::new();
        logins.retain(|&(fit, it, _)| Some(fit) == best && seen.insert(&it.name));
        logins.into_iter().map(|(_, it, id)| (it, self.expected_peer(it, id, user))).collect()
    }

    /// Like `logins`, for a client that sends the subject of `certificate` as its identity.
    pub fn subject_logins<'a>(
        &self,
        user: Option<&'a ManagedUser>,
        certificate: &'a Issued,
    ) -> Vec<(&Connection, Peer<'a>)> {
        let Some(subject) = &certificate.subject else { return Vec::new() };
        let connections = self.selectable(subject, |it| self.takes_certificate(it, certificate));
        connections.into_iter().map(|it| (it, self.expected_peer(it, subject, user))).collect()
    }

    /// Returns the connections that take `certificate`, each with the first of its identities that the connection admits.
    fn certified_logins<'a>(
        &self,
        id: &'a Identity,
        certificate: &'a Issued,
    ) -> Vec<(&Connection, &'a Identity)> {
        let others = certificate.alternative_names.iter().chain(&certificate.subject).filter(|it| *it != id);
        let identities = Vec::from_iter(once(id).chain(others));
        let mut logins = Vec::new();
        for (at, &id) in identities.iter().enumerate() {
            let mut connections = self.selectable(id, |it| self.takes_certificate(it, certificate));
            connections.retain(|it| !identities[..at].iter().any(|earlier| it.can_authenticate(earlier)));
            logins.extend(connections.into_iter().map(|it| (it, id)));
        }
        logins
    }

    /// Rates a login without an issued certificate. For a managed user, only the user's password counts.
    fn fit(
        &self,
        connection: &Connection,
        id: &Identity,
        is_managed: bool,
        has_records: bool,
    ) -> Option<Fit> {
        let (matching, local) = (self.matching, &connection.local_id);
        let own_if_named = |otherwise: Fit| {
            let is_named = connection.peer_patterns().any(|it| it.rank(matching, id) == Some(RANK_EXACT));
            if is_named { Fit::Own } else { otherwise }
        };
        match &connection.remote_auth {
            Auth::Eap => (is_managed || self.password_between(local, id).is_some()).then_some(Fit::Own),
            _ if is_managed => None,
            Auth::Psk => {
                let key = self.secret(SecretKind::Psk, local, id)?;
                let is_narrow_key = key.of_peer.is_some() && !matching.is_any(key.pattern);
                let is_narrow = is_narrow_key || connection.peer_patterns().any(|it| !it.is_any(matching));
                Some(if is_narrow { Fit::Own } else { Fit::Possible })
            }
            Auth::Radius(radius) => {
                let can_verify = radius.name_checks().contains(&true);
                (can_verify || connection.admits(&id.unverified())).then(|| own_if_named(Fit::Possible))
            }
            // The records have no subjects, so they say nothing about a DN.
            Auth::Certificate(trusted) | Auth::Tls(trusted)
                if self.trusts_others(trusted) || id.kind == IdKind::Dn =>
            {
                Some(own_if_named(Fit::Possible))
            }
            Auth::Certificate(_) | Auth::Tls(_) => (!has_records).then(|| own_if_named(Fit::Unrecorded)),
        }
    }

    /// Returns the connections that can admit `name` with a credential other than those of `pontoon user` and `pontoon pki`.
    pub fn other_ways_in(&self, name: &str) -> Vec<&Connection> {
        let lowercase = name.to_lowercase();
        // Another CA can put the name into a subject, and a RADIUS server can accept it after a Windows domain.
        let can_contain_name = |pattern: &IdPattern| {
            let mut parts = pattern.0.split([',', '/', '=', '\\']).skip(1);
            parts.any(|it| it.contains('*') || it.trim().to_lowercase() == lowercase)
        };
        let can_admit = |it: &Connection| {
            self.client_identities(it, name).is_some()
                || it.peer_patterns().any(|patterns| patterns.0.iter().any(can_contain_name))
        };
        let takes_other_credential = |it: &Connection| match &it.remote_auth {
            Auth::Eap => false,
            Auth::Psk => {
                self.client_identities(it, name).is_some_and(|id| self.client_key(it, &id).is_some())
            }
            Auth::Radius(_) => can_admit(it),
            Auth::Certificate(trusted) | Auth::Tls(trusted) => self.trusts_others(trusted) && can_admit(it),
        };
        let numbered = self.connections.iter().enumerate();
        let usable = numbered.filter(|&(at, it)| takes_other_credential(it) && self.shadowing(at).is_none());
        usable.map(|(_, it)| it).collect()
    }

    /// Returns the connections that would admit `id` with a certificate, and that trust only the cluster's CA.
    pub fn own_ca_connections(&self, id: &Identity) -> Vec<&Connection> {
        self.selectable(id, |it| it.remote_auth.trust_store().is_some_and(|it| !self.trusts_others(it)))
    }

    /// Returns true if `connection` trusts the certificate's issuer, or a CA above it if that is the cluster's.
    fn takes_certificate(&self, connection: &Connection, certificate: &Issued) -> bool {
        let own = self.issuing_ca.as_ref().filter(|ca| ca.id == certificate.issuer);
        let is_parent = |ca: &Certificate| own.is_some_and(|own| own.parents.contains(&ca.subject));
        let trusted = connection.remote_auth.trust_store().map_or(&[][..], TrustStore::certificates);
        trusted.iter().any(|ca| IssuerId::of(ca) == certificate.issuer || is_parent(ca))
    }

    /// Returns true if `trusted` accepts a certificate or key that the cluster has not issued.
    fn trusts_others(&self, trusted: &TrustStore) -> bool {
        let own = self.issuing_ca.as_ref().map(|ca| ca.id);
        trusted.certificates().iter().any(|ca| Some(IssuerId::of(ca)) != own)
            || !trusted.pinned().is_empty()
            || !trusted.raw_keys().is_empty()
    }

    /// Returns the connections that admit `id` and take the peer's credential, without those whose peers an earlier one
    /// takes. Like `shadowing`, it keeps a connection unless one of the first `COMPARED_MAX` does that.
    fn selectable(&self, id: &Identity, takes_credential: impl Fn(&Connection) -> bool) -> Vec<&Connection> {
        let mut admitting = self
            .connections_in(|index| index.named.find(id).into_iter().chain([&index.any_name[..]]).collect());
        // The first EAP connection for a name decides who verifies it, whatever its method.
        admitting.retain(|it| (it.remote_auth.is_eap() || takes_credential(it)) && it.can_authenticate(id));
        if self.matching == Matching::Best {
            admitting.sort_by_key(|it| Reverse(it.remote_id.rank(self.matching, id)));
        }
        let is_taken = |at: usize| {
            // With `Best`, the peer's address and IKE identity can put any connection first.
            let takes_peers = |(before, earlier): (usize, &&Connection)| {
                let others =
                    if self.matching == Matching::Best { &admitting[..] } else { &admitting[..before] };
                self.takes_peers(earlier, admitting[at], others.iter().copied())
            };
            admitting[..at].iter().enumerate().take(COMPARED_MAX).any(takes_peers)
        };
        let usable = (0..admitting.len()).filter(|&at| takes_credential(admitting[at]) && !is_taken(at));
        usable.map(|at| admitting[at]).collect()
    }

    /// Returns what a login as `id` would prove on `connection`, as `Peer::of` does for a tunnel.
    fn expected_peer<'a>(
        &self,
        connection: &Connection,
        id: &'a Identity,
        user: Option<&'a ManagedUser>,
    ) -> Peer<'a> {
        let has_own_secret =
            |kind| self.secret(kind, &connection.local_id, id).is_some_and(|it| it.of_peer.is_some());
        let is_proven = match &connection.remote_auth {
            Auth::Certificate(_) | Auth::Tls(_) => true,
            Auth::Psk => has_own_secret(SecretKind::Psk),
            Auth::Eap => user.is_some() || has_own_secret(SecretKind::Password),
            Auth::Radius(radius) => radius.name_checks().contains(&true) && !connection.is_unverified(id),
        };
        Peer {
            id: is_proven.then_some(id),
            is_certified: connection.remote_auth.trust_store().is_some(),
            groups: user.into_iter().flat_map(|it| &it.groups).map(String::as_str).collect(),
        }
    }
}

impl Connection {
    /// Returns true if the connection admits `id`, and the certificates that it accepts can have that identity.
    fn can_authenticate(&self, id: &Identity) -> bool {
        let is_certifiable = match &self.remote_auth {
            Auth::Certificate(trusted) if !trusted.pinned().is_empty() && trusted.raw_keys().is_empty() => {
                self.admits_type(id) && trusted.pinned().iter().any(|it| id.is_named_by(it))
            }
            Auth::Certificate(_) | Auth::Tls(_) => self.admits_type(id),
            Auth::Psk | Auth::Eap | Auth::Radius(_) => true,
        };
        is_certifiable && self.admits(id)
    }
}
