//! Selects the pre-shared key, password or PPK for an identity.
//!
//! | matching | a secret is for | the one that is used |
//! |---|---|---|
//! | `Text`, `First` | the peers that its `ids` match | an exact match, or else the first |
//! | `Best` | any pair of which its `ids` match one side | the best for the peer, then the best for us, then the last |

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crypto::Secret;
use crypto::mschapv2::PasswordHash;

use super::index::{PatternIndex, merged};
use super::typed::{RANK_EXACT, Rank};
use super::{Gateway, IdPattern, Identity, Matching, SecretKind, ppk};

/// Of the secrets that match only the gateway's identity, this many of the last are considered. Every secret of a large
/// file may name the gateway, and a peer must not make it try them all.
const OWN_SECRETS_MAX: usize = 16;

/// A secret that matches a pair of identities.
#[derive(Clone, Copy)]
pub(crate) struct Found<'a> {
    /// The entry of `ids` that matches the peer best, or else the one that matches the gateway.
    pub pattern: &'a IdPattern,
    pub value: &'a [u8],
    /// How well it matches the peer.
    pub of_peer: Option<Rank>,
    of_local: Option<Rank>,
    /// Its position among the secrets of its kind.
    at: usize,
    /// The number of its `ids`.
    owners: usize,
}

impl Gateway {
    /// Returns the pre-shared key for a peer, whatever the gateway's identity.
    pub fn psk(&self, peer: &Identity) -> Option<&Secret> {
        self.psk_between(&Identity::ANY, peer)
    }

    /// Returns the password hash of a user, whatever the gateway's identity.
    pub fn password(&self, user: &Identity) -> Option<&PasswordHash> {
        self.password_between(&Identity::ANY, user)
    }

    /// Returns the post-quantum pre-shared key with this PPK_ID.
    pub fn ppk(&self, id: &[u8]) -> Option<&Secret> {
        self.secret(SecretKind::Ppk, &Identity::ANY, &ppk::identity(id)).map(|found| &self.ppks[found.at].psk)
    }

    /// Returns true if a secret of this kind is for every peer of the local identity.
    pub fn has_secret_of(&self, kind: SecretKind, local: &Identity) -> bool {
        self.secret(kind, local, &Identity::ANY).is_some()
    }

    /// Returns those of `patterns` for which no identity has a secret of this kind. Two wildcards are assumed to overlap.
    pub fn without_secret<'p>(
        &self,
        kind: SecretKind,
        patterns: impl Iterator<Item = &'p IdPattern>,
    ) -> BTreeSet<&'p IdPattern> {
        let matching = self.matching_of(kind);
        let (mut missing, mut wildcards, mut index) = (BTreeSet::new(), Vec::new(), PatternIndex::default());
        for pattern in patterns.collect::<BTreeSet<_>>() {
            match matching.identity(pattern) {
                Some(id) if self.secret(kind, &Identity::ANY, &id).is_some() => {}
                Some(_) => drop(missing.insert(pattern)),
                None => {
                    index.add(wildcards.len(), pattern, matching);
                    wildcards.push(pattern);
                }
            }
        }
        let mut open: BTreeSet<usize> = (0..wildcards.len()).collect();
        for (_, owner) in self.owners(kind) {
            let Some(id) = matching.identity(owner).filter(|_| !open.is_empty()) else { return missing };
            for at in merged(index.find(&id)) {
                if open.contains(&at) && matching.matches(wildcards[at], &id) {
                    open.remove(&at);
                }
            }
        }
        missing.extend(open.into_iter().map(|at| wildcards[at]));
        missing
    }

    /// Returns the key with which the gateway authenticates itself to `peer`.
    pub(crate) fn psk_between(&self, local: &Identity, peer: &Identity) -> Option<&Secret> {
        self.secret(SecretKind::Psk, local, peer).map(|found| &self.secrets[found.at].psk)
    }

    pub(crate) fn password_between(&self, local: &Identity, user: &Identity) -> Option<&PasswordHash> {
        self.secret(SecretKind::Password, local, user).map(|found| &self.users[found.at].password)
    }

    /// Returns the keys with which `peer` may authenticate, best first.
    ///
    /// If the gateway authenticates with a key too (`mutual`), that is the best one, and a peer that holds only a less
    /// specific key cannot complete the exchange. It is refused at once, except with a key that belongs to the gateway
    /// alone: each side may have a key of its own.
    pub(crate) fn peer_keys(
        &self,
        local: &Identity,
        peer: &Identity,
        mutual: bool,
    ) -> Vec<(Found<'_>, &Secret)> {
        let is_ours = |found: &Found<'_>| found.owners == 1 && found.of_local == Some(RANK_EXACT);
        let all = self.secrets_between(SecretKind::Psk, local, peer).into_iter().enumerate();
        let accepted = all.filter(|(place, found)| *place == 0 || !mutual || is_ours(found));
        accepted.map(|(_, found)| (found, &self.secrets[found.at].psk)).collect()
    }

    pub(crate) fn secret(&self, kind: SecretKind, local: &Identity, peer: &Identity) -> Option<Found<'_>> {
        self.secrets_between(kind, local, peer).into_iter().next()
    }

    /// Returns the secrets of this kind for a pair of identities, best first. Only `Best` returns more than one.
    pub(crate) fn secrets_between(
        &self,
        kind: SecretKind,
        local: &Identity,
        peer: &Identity,
    ) -> Vec<Found<'_>> {
        let matching = self.matching_of(kind);
        let local = (matching == Matching::Best).then_some(local);
        let positions = self.secrets_in(kind, |index| {
            let own = local.map(|local| index.find(local)).unwrap_or_default().into_iter();
            own.map(|list| &list[list.len().saturating_sub(OWN_SECRETS_MAX)..])
                .chain(index.find(peer))
                .collect()
        });
        // Without `Best`, all wildcards rank alike.
        let grade = |rank: Rank| if matching == Matching::Best || rank == RANK_EXACT { rank } else { 0 };
        let rate = |at| {
            let (ids, value) = self.entry(kind, at)?;
            let best = |id: &Identity| {
                let ranked =
                    ids.iter().filter_map(|pattern| Some((grade(matching.rank(pattern, id)?), pattern)));
                ranked.min_by_key(|(rank, _)| Reverse(*rank))
            };
            let (of_peer, of_local) = (best(peer), local.and_then(best));
            let (_, pattern) = of_peer.or(of_local)?;
            let (of_peer, of_local) = (of_peer.map(|it| it.0), of_local.map(|it| it.0));
            Some(Found { pattern, value, of_peer, of_local, at, owners: ids.len() })
        };
        let mut found: Vec<Found<'_>> = positions.into_iter().filter_map(rate).collect();
        if matching == Matching::Best {
            found.sort_by_key(|it| Reverse((it.of_peer, it.of_local, it.at)));
        } else {
            found.sort_by_key(|it| Reverse(it.of_peer));
            found.truncate(1);
        }
        found
    }

    /// Returns true if a secret of this kind lists `pattern` in its `ids`.
    pub(crate) fn has_secret_for(&self, kind: SecretKind, pattern: &IdPattern) -> bool {
        let matching = self.matching_of(kind);
        let positions =
            self.secrets_in(kind, |index| index.find_pattern(pattern, matching).into_iter().collect());
        let mut ids = positions.into_iter().filter_map(|at| self.entry(kind, at)).flat_map(|(ids, _)| ids);
        ids.any(|id| id.0.eq_ignore_ascii_case(&pattern.0))
    }

    /// A PPK_ID has no type or structure.
    pub(super) fn matching_of(&self, kind: SecretKind) -> Matching {
        if kind == SecretKind::Ppk { Matching::Text } else { self.matching }
    }

    /// Iterates over the `ids` of all secrets of this kind, each with the position of its secret.
    pub(super) fn owners(&self, kind: SecretKind) -> impl Iterator<Item = (usize, &IdPattern)> {
        let entries = (0..).map_while(move |at| self.entry(kind, at)).enumerate();
        entries.flat_map(|(at, (ids, _))| ids.iter().map(move |id| (at, id)))
    }

    /// Returns the positions of the secrets that `find` selects from the index.
    fn secrets_in<'a>(
        &'a self,
        kind: SecretKind,
        find: impl FnOnce(&'a PatternIndex) -> Vec<&'a [usize]>,
    ) -> Vec<usize> {
        match self.index.0.as_deref() {
            Some(tables) => merged(find(&tables.secrets[kind as usize])),
            None => (0..).take_while(|&at| self.entry(kind, at).is_some()).collect(),
        }
    }

    fn entry(&self, kind: SecretKind, at: usize) -> Option<(&[IdPattern], &[u8])> {
        match kind {
            SecretKind::Psk => self.secrets.get(at).map(|key| (&key.ids[..], key.psk.as_bytes())),
            SecretKind::Ppk => self.ppks.get(at).map(|key| (&key.ids[..], key.psk.as_bytes())),
            SecretKind::Managed => None,
            SecretKind::Password => self.users.get(at).map(|user| (&user.ids[..], user.password.as_bytes())),
        }
    }
}
