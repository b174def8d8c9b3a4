//! Finds connections that no peer can select, because one earlier connection takes all of their peers.
//!
//! The comparison follows `selection`. Where it cannot decide, it takes the later connection to be in use.

use std::net::Ipv4Addr;

use super::typed::Typed;
use super::{Auth, Connection, Gateway, IdPattern, IdPatterns, Identity, Matching};

/// Connections that are compared from each list of the index, so that the cost is linear in the size of the file.
pub(super) const COMPARED_MAX: usize = 256;

impl Gateway {
    /// Returns the first connection that shadows the one at position `at`. Requires the index.
    pub fn shadowing(&self, at: usize) -> Option<&Connection> {
        let index = self.index.0.as_deref()?;
        let later = self.connections.get(at).filter(|it| !it.starts_automatically())?;
        let host = later.remote_address.hosts().next();
        let mut lists = index.unnamed.find(host.unwrap_or(Ipv4Addr::UNSPECIFIED.into()));
        for pattern in later.criteria.eap_id.iter().chain([&later.remote_id]).filter_map(|it| it.0.first()) {
            lists.extend(index.named.find_pattern(pattern, self.matching));
            lists.extend(index.named.find(&samples(self.matching, pattern).0));
        }
        let first_of = |list: &[usize]| {
            let mut earlier = list.iter().copied().take(COMPARED_MAX).take_while(|&other| other < at);
            earlier.find(|&other| self.shadows(&self.connections[other], later))
        };
        self.connections.get(lists.into_iter().filter_map(first_of).min()?)
    }

    fn shadows(&self, earlier: &Connection, later: &Connection) -> bool {
        // A RADIUS server can select among its connections by naming a pool.
        let is_selected_by_pool = matches!(later.verifier(), Some(Verifier::Radius(_)))
            && earlier.verifier() == later.verifier()
            && !is_subset(&later.pools, &earlier.pools);
        // The names that each of the others admits are not compared.
        !is_selected_by_pool
            && self.takes_peers(earlier, later, self.connections.iter())
            && earlier.admits_identities_of(later)
            && (self.matching != Matching::Best || earlier.names_as_closely_as(later))
    }

    /// Returns whether `later` loses a peer whose identity both admit, if `earlier` is tried first for that identity.
    /// `others` has the connections that may be tried before both. No RADIUS server is assumed to name a pool.
    pub(super) fn takes_peers<'a>(
        &self,
        earlier: &Connection,
        later: &Connection,
        others: impl ExactSizeIterator<Item = &'a Connection>,
    ) -> bool {
        // The first connection for an EAP name decides who verifies it. The login can go on to any with the same verifier.
        let takes_credentials = || match (earlier.verifier(), later.verifier()) {
            (Some(first), Some(second)) if first != second => match second {
                Verifier::Gateway => !self.may_share_verifier(earlier, later, others),
                // The server may return another name than the one for which it was chosen.
                Verifier::Radius(_) => !self.may_share_verifier(earlier, later, self.connections.iter()),
            },
            _ => earlier.accepts_credentials_of(later),
        };
        self.precedes(earlier, later) && takes_credentials()
    }

    /// Returns whether one of `others` has the verifier of `later`, and can be chosen for a name in spite of `earlier`.
    fn may_share_verifier<'a>(
        &self,
        earlier: &Connection,
        later: &Connection,
        mut others: impl ExactSizeIterator<Item = &'a Connection>,
    ) -> bool {
        let mut is_behind = false;
        others.len() > COMPARED_MAX
            || others.any(|it| {
                is_behind |= self.matching != Matching::Best && it.name == earlier.name;
                let is_hidden =
                    || is_behind && self.precedes(earlier, it) && earlier.admits_identities_of(it);
                it.name != later.name && it.verifier() == later.verifier() && !is_hidden()
            })
    }

    /// Returns whether `earlier` is a candidate before `later` for every peer whose identity both admit.
    fn precedes(&self, earlier: &Connection, later: &Connection) -> bool {
        let (own, other) = (&earlier.criteria, &later.criteria);
        let ranks_as_high = || {
            earlier.remote_address == later.remote_address
                && own.preference >= other.preference
                && earlier.local_id == later.local_id
                // With EAP, the rank is that of the IKE identity, which the peer chooses apart from its name.
                && (!later.remote_auth.is_eap() || earlier.names_as_closely_as(later))
        };
        earlier.remote_address.covers(&later.remote_address)
            && permits_all(&own.local_addresses, &other.local_addresses)
            && (earlier.local_id == later.local_id || earlier.local_id == Identity::ANY)
            && (self.matching != Matching::Best || ranks_as_high())
            && (earlier.ppk.id == later.ppk.id || earlier.ppk.id.0 == "*")
            && (later.ppk.required || !earlier.ppk.required)
            && is_subset(&later.ike, &earlier.ike)
            // A CERTREQ can ask for the later connection's certificate if that is from another CA.
            && later.credential().is_none_or(|theirs| {
                earlier.credential().is_some_and(|ours| ours.ca_key_hashes == theirs.ca_key_hashes)
            })
    }
}

/// The party that checks the credentials of an EAP login.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verifier<'a> {
    Gateway,
    Radius(&'a str),
}

impl Connection {
    fn verifier(&self) -> Option<Verifier<'_>> {
        match &self.remote_auth {
            Auth::Eap | Auth::Tls(_) => Some(Verifier::Gateway),
            Auth::Radius(servers) => Some(Verifier::Radius(&servers.name)),
            Auth::Psk | Auth::Certificate(_) => None,
        }
    }

    fn names_as_closely_as(&self, later: &Connection) -> bool {
        let is_unnamed = later.remote_id.only().is_some_and(|it| Matching::Best.is_any(it));
        is_subset(&later.remote_id.0, &self.remote_id.0)
            || is_unnamed && self.remote_id.is_any(Matching::Best)
    }

    fn accepts_credentials_of(&self, later: &Connection) -> bool {
        let has_groups = permits_all(&self.criteria.groups, &later.criteria.groups);
        match (&self.remote_auth, &later.remote_auth) {
            (Auth::Psk, Auth::Psk) | (Auth::Eap, Auth::Eap) | (Auth::Radius(_), Auth::Radius(_)) => {
                has_groups
            }
            (Auth::Certificate(own), Auth::Certificate(other)) | (Auth::Tls(own), Auth::Tls(other)) => {
                has_groups
                    && own.covers(other)
                    && (!own.binds_raw_keys() || self.remote_id == later.remote_id)
            }
            _ => false,
        }
    }

    fn admits_identities_of(&self, later: &Connection) -> bool {
        let matching = self.criteria.matching;
        let is_certified = self.remote_auth.trust_store().is_some();
        let covers = |wide: &IdPatterns, narrow: &IdPattern| {
            let (first, last) = samples(matching, narrow);
            let fits = |pattern: &IdPattern| {
                matching.matches(pattern, &first)
                    && (!is_certified || matching.has_type(pattern, &first))
                    // A glob can match both ends of a range and miss an address between them.
                    && last.as_ref().is_none_or(|last| pattern.is_exact() && matching.matches(pattern, last))
            };
            wide.0.contains(narrow) || !matching.is_any(narrow) && wide.0.iter().any(fits)
        };
        self.peer_patterns().all(|wide| {
            wide.is_any(matching) || later.peer_patterns().any(|all| all.0.iter().all(|it| covers(wide, it)))
        })
    }
}

/// Returns a pattern as an identity whose `*` only a wildcard can match, or the two ends of a range.
fn samples(matching: Matching, pattern: &IdPattern) -> (Identity, Option<Identity>) {
    match matching.typed(pattern) {
        Some(Typed::Identity(id)) => (id, None),
        Some(Typed::Range(first, last)) => (first, Some(last)),
        Some(Typed::Any) | None => (Identity::parse(&pattern.0), None),
    }
}

/// Compares two lists that permit everything if they are empty.
fn permits_all<T: PartialEq>(wide: &[T], narrow: &[T]) -> bool {
    wide.is_empty() || !narrow.is_empty() && is_subset(narrow, wide)
}

fn is_subset<T: PartialEq>(part: &[T], whole: &[T]) -> bool {
    // Most connections have the same long list of proposals.
    part == whole || part.iter().all(|item| whole.contains(item))
}
