//! Selects the connections that may admit a peer, in the order in which they are tried.
//!
//! With [`Matching::Best`] a connection has two ranks, one for its addresses and one for its identities. It goes before
//! the first earlier connection that it exceeds in one rank and at least equals in the other, as in strongSwan.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crypto::certificate::{Certificate, Credential};

use super::typed::{RANK_ANY, RANK_EXACT};
use super::{Auth, Connection, Gateway, IdKind, IdPatterns, Identity, IkeProposal, Matching};

/// One step in the rank of `remote.address` counts as much as this many of `preference`.
const ADDRESS_WEIGHT: u32 = 16;

/// The settings that select a connection, besides its identities and the peer's address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Criteria {
    /// The same as that of the `Gateway`.
    pub matching: Matching,
    /// The EAP user names that the connection admits.
    pub eap_id: Option<IdPatterns>,
    /// If not empty, one of these must be a Class attribute from the RADIUS server.
    pub groups: Vec<String>,
    /// The service addresses at which the connection is served. Empty for all.
    pub local_addresses: Vec<IpAddr>,
    /// Whether a peer may leave `remote.address` after its login.
    pub roams: bool,
    /// Added to the rank of the address.
    pub preference: u32,
}

/// What a peer has sent so far.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claims<'a> {
    /// The source of its IKE_SA_INIT. Only there it has proven to receive packets (I15).
    pub address: IpAddr,
    /// The service address that the peer has called.
    pub local: IpAddr,
    pub suite: IkeProposal,
    pub id_i: &'a Identity,
    pub id_r: Option<&'a Identity>,
    pub method: Claimed<'a>,
}

/// How a peer authenticates.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Claimed<'a> {
    /// With an AUTH payload for its IDi.
    Auth,
    /// With EAP, before its user name is known. Of connections that differ only in their users, some are left out.
    EapStart,
    EapUser(&'a Identity),
}

/// The ranks of a connection's addresses and of its identities.
type Ranks = (u32, u8);

impl Gateway {
    /// Returns connections that together have all proposals and CAs for a peer at this address.
    pub(crate) fn offers_for(&self, peer: IpAddr) -> Vec<&Connection> {
        let mut found = self.connections_in(|index| index.offers.find(peer));
        found.retain(|connection| connection.remote_address.accepts(peer));
        if self.matching == Matching::Best {
            found.sort_by_cached_key(|connection| Reverse(connection.address_rank(peer)));
        }
        found
    }

    /// Returns the connections that match the claims, in the order in which they are tried.
    pub(crate) fn candidates(&self, claims: &Claims<'_>) -> Vec<&Connection> {
        let found = self.connections_in(|index| {
            let by_eap = match claims.method {
                Claimed::Auth => Vec::new(),
                Claimed::EapStart => index.eap_starts.find(claims.address),
                Claimed::EapUser(user) => index.named.find(user),
            };
            [index.named.find(claims.id_i), index.unnamed.find(claims.address), by_eap].concat()
        });
        let exceeds = |new: Ranks, old: Ranks| new != old && new.0 >= old.0 && new.1 >= old.1;
        let (mut order, mut seen) = (Vec::<(Ranks, &Connection)>::new(), BTreeSet::new());
        for connection in found.into_iter().filter(|it| it.is_served_at(claims.local)) {
            let Some(new) = connection.ranks(claims) else { continue };
            let overtakes = self.matching == Matching::Best && seen.iter().any(|&old| exceeds(new, old));
            let at = if overtakes { order.iter().position(|(old, _)| exceeds(new, *old)) } else { None };
            order.insert(at.unwrap_or(order.len()), (new, connection));
            seen.insert(new);
        }
        let order = order.into_iter().map(|(_, connection)| connection);
        order.filter(|connection| connection.ike.contains(&claims.suite)).collect()
    }

    /// Returns the certificates with which the gateway can prove this local identity.
    pub(crate) fn credentials_of(&self, id: &Identity) -> Vec<&Arc<Credential>> {
        let found =
            self.connections_in(|index| index.credentials.get(id).map(Vec::as_slice).into_iter().collect());
        found.into_iter().filter(|it| it.local_id == *id).filter_map(Connection::credential).collect()
    }
}

impl Connection {
    /// Returns true if `local.address` permits this service address.
    pub(crate) fn is_served_at(&self, local: IpAddr) -> bool {
        let own = &self.criteria.local_addresses;
        own.is_empty() || own.contains(&local.to_canonical())
    }

    /// Returns the connection's service addresses. It initiates from the first of the peer's family.
    pub fn service_addresses<'a>(&'a self, gateway: &'a Gateway) -> &'a [IpAddr] {
        let own = &self.criteria.local_addresses;
        if own.is_empty() { &gateway.addresses } else { own }
    }

    /// Returns the gateway's identity towards a peer that reaches it at `address`, and that may have sent an IDr.
    pub(crate) fn own_identity(&self, requested: Option<Identity>, address: IpAddr) -> Identity {
        match self.local_id == Identity::ANY {
            true => requested.unwrap_or_else(|| address.to_canonical().into()),
            false => self.local_id.clone(),
        }
    }

    /// Returns the identity to request from the peer as initiator, if `remote_id` determines one.
    pub(crate) fn peer_identity(&self) -> Option<Identity> {
        let pattern = self.remote_id.only()?;
        match self.criteria.matching {
            Matching::Text => pattern.identity(),
            // A certificate may encode its subject differently, so a subject is requested only to select a key.
            matching => matching.identity(pattern).filter(|id| match id.kind {
                IdKind::Dn => self.uses_psk(),
                _ => matching == Matching::Best || !pattern.0.contains('='),
            }),
        }
    }

    pub fn uses_psk(&self) -> bool {
        matches!(self.local_auth, Auth::Psk) || matches!(self.remote_auth, Auth::Psk)
    }

    /// Returns true if the connection admits this authenticated identity: an EAP user, or else an IKE identity.
    pub(crate) fn admits(&self, id: &Identity) -> bool {
        if self.is_unverified(id) {
            return self.peer_patterns().all(|patterns| patterns.is_any(self.criteria.matching));
        }
        self.peer_patterns().all(|patterns| patterns.matches(self.criteria.matching, id))
    }

    /// Returns true if the connection admits a user with these RADIUS Class attributes.
    pub(crate) fn admits_class(&self, class: &[Vec<u8>]) -> bool {
        let is_member = |group: &String| class.iter().any(|it| it.eq_ignore_ascii_case(group.as_bytes()));
        self.criteria.groups.is_empty() || self.criteria.groups.iter().any(is_member)
    }

    /// Returns true if an admitted identity also has the type that the patterns imply.
    pub(crate) fn admits_type(&self, id: &Identity) -> bool {
        self.peer_patterns().all(|patterns| patterns.has_type(self.criteria.matching, id))
    }

    /// Returns the patterns that the authenticated identity must match. With `Best`, `remote_id` is for IDi, which EAP
    /// does not authenticate. Without `eap_id`, IDi is also the name that EAP-TLS or a RADIUS server must confirm.
    pub fn peer_patterns(&self) -> impl Iterator<Item = &IdPatterns> {
        let Criteria { matching, eap_id, .. } = &self.criteria;
        let only_id_i =
            *matching == Matching::Best && (eap_id.is_some() || matches!(self.remote_auth, Auth::Eap));
        eap_id.iter().chain((!only_id_i).then_some(&self.remote_id))
    }

    /// Returns the CAs that a CERTREQ names for this connection.
    pub(crate) fn requested_cas(&self) -> &[Certificate] {
        match &self.remote_auth {
            Auth::Certificate(authorities) => authorities.certificates(),
            Auth::Psk | Auth::Eap | Auth::Radius(_) | Auth::Tls(_) => &[],
        }
    }

    fn address_rank(&self, peer: IpAddr) -> Option<u32> {
        Some(u32::from(self.remote_address.rank(peer)?) * ADDRESS_WEIGHT + self.criteria.preference)
    }

    /// Returns `None` if the connection does not match.
    fn ranks(&self, claims: &Claims<'_>) -> Option<Ranks> {
        let matching = self.criteria.matching;
        let remote = match claims.method {
            Claimed::Auth => self.remote_id.rank(matching, claims.id_i)?,
            _ if !self.remote_auth.is_eap() => return None,
            Claimed::EapUser(user) if !self.admits(user) => return None,
            _ if matching == Matching::Best => self.remote_id.rank(matching, claims.id_i)?,
            _ => RANK_ANY,
        };
        let local = match claims.id_r.filter(|_| self.local_id != Identity::ANY) {
            Some(requested) => matching.is_same(&self.local_id, requested).then_some(RANK_EXACT)?,
            None => RANK_ANY,
        };
        Some((self.address_rank(claims.address)?, local + remote))
    }
}
