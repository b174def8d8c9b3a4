//! Finds the connection that came nearest to admitting a peer, to explain a refusal. It admits nothing.

use super::selection::{Claimed, Claims};
use super::{Connection, Gateway, Identity, Matching};

/// Connections that are compared besides those that the index finds, so that a refusal has a bounded cost.
const COMPARED_MAX: usize = 256;

/// A condition of a connection that a peer does not meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mismatch {
    Method,
    Identity,
    Address,
    LocalAddress,
    GatewayId,
    Suite,
}

impl Gateway {
    /// Returns the nearest connection and its first mismatch. `has_method` tells whether it has the peer's method.
    pub(crate) fn nearest(
        &self,
        claims: &Claims<'_>,
        has_method: impl Fn(&Connection) -> bool,
    ) -> Option<(&Connection, Mismatch)> {
        let named = self.connections_in(|index| index.named.find(claims.id_i));
        let compared = named.into_iter().take(COMPARED_MAX).chain(self.connections.iter().take(COMPARED_MAX));
        let rated = compared.filter_map(|it| Some((it, it.distance(claims, has_method(it))?)));
        rated.min_by_key(|(_, (distance, _))| *distance).map(|(it, (_, mismatch))| (it, mismatch))
    }
}

impl Connection {
    /// Rates the mismatches, and returns the first. A connection that names the peer is the nearest even with another
    /// method. One for any identity and another method is farther than one with the peer's method and another identity.
    fn distance(&self, claims: &Claims<'_>, has_method: bool) -> Option<(u32, Mismatch)> {
        let matching = self.criteria.matching;
        let ignores_id_i = !matches!(claims.method, Claimed::Auth)
            && self.remote_auth.is_eap()
            && matching != Matching::Best;
        let has_identity = ignores_id_i || self.remote_id.matches(matching, claims.id_i);
        let is_named = has_identity && !ignores_id_i && !self.remote_id.is_any(matching);
        let requested = claims.id_r.filter(|_| self.local_id != Identity::ANY);
        let conditions = [
            (has_method, 4, Mismatch::Method),
            (has_identity, 3, Mismatch::Identity),
            (self.remote_address.accepts(claims.address), 5, Mismatch::Address),
            (self.is_served_at(claims.local), 2, Mismatch::LocalAddress),
            (requested.is_none_or(|id| matching.is_same(&self.local_id, id)), 2, Mismatch::GatewayId),
            (self.ike.contains(&claims.suite), 1, Mismatch::Suite),
        ];
        let unmet = || conditions.iter().filter(|(is_met, ..)| !is_met);
        let distance = unmet().map(|(_, weight, _)| weight).sum::<u32>() + if is_named { 0 } else { 3 };
        unmet().next().map(|(.., mismatch)| (distance, *mismatch))
    }
}
