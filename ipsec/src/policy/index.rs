//! Indices over a configuration, so that a lookup visits only the few entries that may match.
//!
//! An index only excludes entries: the caller still compares each one that it returns. A `Gateway` without an index
//! therefore gives the same results, by visiting all entries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::identity::fold;
use super::typed::Typed;
use super::{Connection, Gateway, IdKind, IdPattern, IdPatterns, Identity, Matching, SecretKind, dn};

/// A connection is left out of a list if it is equivalent to one of the last few that the list has.
const COMPARED_MAX: usize = 8;

/// The indices of one `Gateway`, built by [`Gateway::indexed`].
#[derive(Clone, Debug, Default)]
pub struct Index(pub(super) Option<Arc<Tables>>);

/// All values are positions in the lists of the `Gateway`, in ascending order.
#[derive(Debug, Default)]
pub(super) struct Tables {
    pub connections: BTreeMap<String, usize>,
    pub pools: BTreeMap<String, usize>,
    /// By `SecretKind`.
    pub secrets: [PatternIndex; 4],
    /// Connections by the pattern for their peers, except those that accept any identity.
    pub named: PatternIndex,
    /// The connections that accept any identity.
    pub unnamed: AddressIndex,
    /// The connections that can admit an authenticated identity for which `named` does not return them.
    pub any_name: Vec<usize>,
    /// One connection for each set of proposals, CAs and `encap`. IKE_SA_INIT needs no more.
    pub offers: AddressIndex,
    /// One connection for each way to start EAP, among those that `named` finds only by a user name.
    pub eap_starts: AddressIndex,
    /// One connection for each local identity and chain of CAs.
    pub credentials: BTreeMap<Identity, Vec<usize>>,
}

/// Finds patterns by a text that every matching identity equals, starts with or ends with.
#[derive(Debug, Default)]
pub(super) struct PatternIndex {
    /// By `Anchor`.
    keys: [BTreeMap<Vec<u8>, Vec<usize>>; 3],
    /// The lengths of the starts and ends.
    lengths: BTreeSet<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Anchor {
    Whole,
    Start,
    End,
}

/// Finds connections by the peer's address.
#[derive(Debug, Default)]
pub(super) struct AddressIndex {
    hosts: BTreeMap<IpAddr, Vec<usize>>,
    /// Connections for any address, or with a name or a range.
    others: Vec<usize>,
}

impl Gateway {
    /// Builds the index. The connections, pools and secrets must not change afterwards.
    #[must_use]
    pub fn indexed(self) -> Gateway {
        let mut tables = Tables::default();
        for kind in [SecretKind::Psk, SecretKind::Password, SecretKind::Ppk] {
            for (at, owner) in self.owners(kind) {
                tables.secrets[kind as usize].add(at, owner, self.matching_of(kind));
            }
        }
        tables.pools = self.pools.iter().enumerate().map(|(at, pool)| (pool.name.clone(), at)).collect();
        (0..self.connections.len()).for_each(|at| tables.add_connection(at, &self.connections));
        Gateway { index: Index(Some(Arc::new(tables))), ..self }
    }

    /// Returns the connections that `find` selects from the index, in configuration order.
    pub(super) fn connections_in<'a>(
        &'a self,
        find: impl FnOnce(&'a Tables) -> Vec<&'a [usize]>,
    ) -> Vec<&'a Connection> {
        match self.index.0.as_deref() {
            Some(tables) => {
                merged(find(tables)).into_iter().filter_map(|at| self.connections.get(at)).collect()
            }
            None => self.connections.iter().collect(),
        }
    }
}

impl Tables {
    fn add_connection(&mut self, at: usize, all: &[Connection]) {
        let new = &all[at];
        let matching = new.criteria.matching;
        self.connections.insert(new.name.clone(), at);
        let same_offer = |old: &Connection| {
            old.remote_address == new.remote_address
                && old.criteria.preference == new.criteria.preference
                && old.criteria.local_addresses == new.criteria.local_addresses
                && old.ike == new.ike
                && (old.encap, old.pools.is_empty()) == (new.encap, new.pools.is_empty())
        };
        self.offers.add(at, all, |old| same_offer(old) && old.requested_cas() == new.requested_cas());

        let is_named = |patterns: &&IdPatterns| !patterns.is_any(matching);
        let by_id_i = Some(&new.remote_id).filter(is_named);
        let names = by_id_i.or(new.criteria.eap_id.as_ref().filter(is_named));
        if !new.peer_patterns().any(|it| Some(it) == names) {
            self.any_name.push(at);
        }
        match names {
            Some(patterns) => patterns.0.iter().for_each(|pattern| self.named.add(at, pattern, matching)),
            None => self.unnamed.add(at, all, |_| false),
        }
        if new.remote_auth.is_eap() && (matching != Matching::Best || by_id_i.is_none()) {
            self.eap_starts.add(at, all, |old| {
                same_offer(old)
                    && old.local_id == new.local_id
                    && old.allows_eap_only() == new.allows_eap_only()
            });
        }
        if let Some(own) = new.credential() {
            let list = self.credentials.entry(new.local_id.clone()).or_default();
            push_distinct(list, at, |old| {
                all[old].credential().is_some_and(|it| it.ca_key_hashes == own.ca_key_hashes)
            });
        }
    }
}

impl PatternIndex {
    pub fn add(&mut self, at: usize, pattern: &IdPattern, matching: Matching) {
        for (anchor, key) in keys(pattern, matching) {
            if anchor != Anchor::Whole {
                self.lengths.insert(key.len());
            }
            let list = self.keys[anchor as usize].entry(key).or_default();
            if list.last() != Some(&at) {
                list.push(at);
            }
        }
    }

    /// Returns lists that together contain every pattern that matches `id`.
    pub fn find(&self, id: &Identity) -> Vec<&[usize]> {
        let mut texts = vec![fold(&id.ascii_text()), fold(&id.to_string()), data_key(id)];
        texts.dedup();
        let mut lists = Vec::new();
        for text in &texts {
            lists.extend(self.get(Anchor::Whole, text));
            for &len in self.lengths.range(..=text.len()) {
                lists.extend(self.get(Anchor::Start, &text[..len]));
                lists.extend(self.get(Anchor::End, &text[text.len() - len..]));
            }
        }
        if id.kind == IdKind::Dn {
            lists.extend(
                dn::values(&id.data).iter().filter_map(|it| self.get(Anchor::Whole, &fold_bytes(it))),
            );
        }
        lists
    }

    /// Returns a list that contains every entry with this pattern.
    pub fn find_pattern(&self, pattern: &IdPattern, matching: Matching) -> Option<&[usize]> {
        keys(pattern, matching).next().and_then(|(anchor, key)| self.get(anchor, &key))
    }

    fn get(&self, anchor: Anchor, key: &[u8]) -> Option<&[usize]> {
        self.keys[anchor as usize].get(key).map(Vec::as_slice)
    }
}

impl AddressIndex {
    fn add(&mut self, at: usize, all: &[Connection], is_equivalent: impl Fn(&Connection) -> bool) {
        let address = &all[at].remote_address;
        if address.is_any() || address.hosts().count() < address.0.len() {
            return push_distinct(&mut self.others, at, |old| is_equivalent(&all[old]));
        }
        for host in address.hosts() {
            push_distinct(self.hosts.entry(host).or_default(), at, |old| is_equivalent(&all[old]));
        }
    }

    pub fn find(&self, peer: IpAddr) -> Vec<&[usize]> {
        self.hosts.get(&peer.to_canonical()).into_iter().chain([&self.others]).map(Vec::as_slice).collect()
    }
}

/// Returns the positions of all lists, each once, in ascending order.
pub(super) fn merged(lists: Vec<&[usize]>) -> Vec<usize> {
    let mut all = lists.concat();
    all.sort_unstable();
    all.dedup();
    all
}

fn push_distinct(list: &mut Vec<usize>, at: usize, is_equivalent: impl Fn(usize) -> bool) {
    if !list.iter().rev().take(COMPARED_MAX).any(|&old| is_equivalent(old)) {
        list.push(at);
    }
}

/// Returns one key for each way in which `matching` reads the pattern.
fn keys(pattern: &IdPattern, matching: Matching) -> impl Iterator<Item = (Anchor, Vec<u8>)> {
    let as_text = (matching != Matching::Best).then(|| glob_key(pattern.text()));
    as_text.into_iter().chain(matching.typed(pattern).map(typed_key))
}

fn glob_key(text: &str) -> (Anchor, Vec<u8>) {
    match text.split_once('*').zip(text.rsplit_once('*')) {
        None => (Anchor::Whole, fold(text)),
        Some(((start, _), (_, end))) if start.len() > end.len() => (Anchor::Start, fold(start)),
        Some((_, (_, end))) => (Anchor::End, fold(end)),
    }
}

fn typed_key(typed: Typed) -> (Anchor, Vec<u8>) {
    let any = (Anchor::End, Vec::new());
    match typed {
        Typed::Any => any,
        Typed::Range(first, last) => {
            let common = data_key(&first).into_iter().zip(data_key(&last)).take_while(|(a, b)| a == b);
            (Anchor::Start, common.map(|(octet, _)| octet).collect())
        }
        Typed::Identity(id) => match (id.kind, id.data.strip_prefix(b"*")) {
            (IdKind::Fqdn | IdKind::Rfc822, Some(end)) => (Anchor::End, fold_bytes(end)),
            (IdKind::Dn, _) if dn::values(&id.data).iter().any(|value| dn::is_wildcard(value)) => {
                let last = dn::values(&id.data).into_iter().rfind(|value| !dn::is_wildcard(value));
                last.map_or(any, |value| (Anchor::Whole, fold_bytes(&value)))
            }
            _ => (Anchor::Whole, data_key(&id)),
        },
    }
}

/// Returns a key that is equal for identities with the same structure.
fn data_key(id: &Identity) -> Vec<u8> {
    match id.kind {
        IdKind::Ipv4 | IdKind::Ipv6 => id.data.clone(),
        IdKind::Dn => fold_bytes(&dn::values(&id.data).join(&b',')),
        IdKind::Fqdn | IdKind::Rfc822 | IdKind::KeyId => fold_bytes(&id.data),
    }
}

fn fold_bytes(data: &[u8]) -> Vec<u8> {
    fold(&String::from_utf8_lossy(data))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::matching::tests::{CASES, identity};

    #[test]
    fn index_finds_every_matching_pattern() {
        let patterns: Vec<IdPattern> = CASES.iter().map(|case| IdPattern(case.0.into())).collect();
        for matching in [Matching::Text, Matching::First, Matching::Best] {
            let mut index = PatternIndex::default();
            patterns.iter().enumerate().for_each(|(at, pattern)| index.add(at, pattern, matching));
            for id in CASES.iter().map(|case| identity(case.1)) {
                let found = merged(index.find(&id));
                for (at, pattern) in patterns.iter().enumerate() {
                    assert!(
                        found.contains(&at) || !matching.matches(pattern, &id),
                        "{matching:?} {pattern} {id}"
                    );
                }
            }
        }
    }

    #[test]
    fn index_excludes_other_patterns() {
        type Form = fn(usize) -> (String, String);
        let forms: [Form; 5] = [
            |n| (format!("user{n}"), format!("User{n}")),
            |n| (format!("*@site{n}.org"), format!("anna@site{n}.org")),
            |n| (format!("10.{n}.0.0/16"), format!("10.{n}.3.4")),
            |n| (format!("CN=user{n}, O=Corp"), format!("CN=user{n}, O=Corp")),
            |n| (format!("O=Corp, OU=site{n}, CN=*"), format!("O=Corp, OU=site{n}, CN=anna")),
        ];
        for matching in [Matching::First, Matching::Best] {
            for form in forms {
                let mut index = PatternIndex::default();
                (0..250).for_each(|n| index.add(n, &IdPattern(form(n).0), matching));
                assert_eq!(merged(index.find(&identity(&form(77).1))), [77], "{matching:?} {:?}", form(77));
            }
        }
    }
}
