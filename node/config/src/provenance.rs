//! Records in each revision which certificates those of the gateway have superseded. That outlasts the history.
//!
//! When a connection's chain changes, the new one follows the old one and all that this had followed. It *supersedes* those that
//! the administrator's file may still have: all of them if a command has bypassed the file, or else the one that it renews.

use std::collections::{BTreeMap, BTreeSet};

use crypto::Secret;
use crypto::certificate::Certificate;
use crypto::hash::sha256;
use ipsec::policy::Dialect;

use crate::GatewaySource;
use crate::model::Table;
use crate::renewal::{credential_files, is_renewal, is_same_gateway};
use crate::source::PROVENANCE_MARKER;

/// The most entries in the record. The oldest give way.
const ENTRIES_MAX: usize = 1_024;

/// A CA may backdate a certificate by this much.
const BACKDATING_S: i64 = 86_400;

type Fingerprint = [u8; 8];

/// As `chain`, stands for the certificates in the revisions that an earlier release has dropped. `leaf` is then the Unix time
/// before which they were issued.
const UNKNOWN: Fingerprint = [0; 8];

/// The chain of each connection.
type Chains = BTreeMap<String, Vec<Certificate>>;

/// Oldest first.
#[derive(Debug, Default)]
pub(crate) struct Provenance(Vec<Entry>);

#[derive(Clone, Copy, Debug)]
struct Entry {
    in_force: Fingerprint,
    /// What it follows.
    leaf: Fingerprint,
    chain: Fingerprint,
    is_superseded: bool,
}

/// What has made a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    File,
    /// `config certificate` or `config edit`.
    Command,
    /// An earlier release, which has not recorded that.
    Unknown,
}

impl Provenance {
    /// `history` begins with the revision in force, and goes back. If earlier revisions were dropped, `dropped_before_s` is the Unix
    /// time of its oldest.
    pub fn of(history: &[GatewaySource], dropped_before_s: Option<i64>) -> Provenance {
        // `config certificate` and a rollback keep an earlier dialect.
        let has_record =
            |it: &&GatewaySource| it.dialect() >= Dialect::V6 || it.files.contains_key(PROVENANCE_MARKER);
        if let Some(current) = history.first().filter(has_record) {
            return Provenance::stored_in(current);
        }
        let mut revisions = history.chunk_by(|a, b| a.files == b.files).rev().map(|it| it[0].chains());
        let mut before = revisions.next().unwrap_or_default();
        let mut record = Provenance::default();
        for (chain, at) in before.values().filter_map(|it| Some((it, dropped_before_s?.min(it[0].valid.0)))) {
            record.add(Entry {
                in_force: fingerprint(chain),
                leaf: at.to_be_bytes(),
                chain: UNKNOWN,
                is_superseded: true,
            });
        }
        for after in revisions {
            record.follow(&before, &after, Origin::Unknown);
            record.forget_replaced(&before, &after);
            before = after;
        }
        record
    }

    /// Returns `None` if `new` has not followed `old`, as far as the record knows.
    pub fn supersedes(&self, new: &[Certificate], old: &[Certificate]) -> Option<bool> {
        self.entries(new, old).map(|it| it.is_superseded).max()
    }

    /// Returns whether any chain has superseded `old`.
    pub fn is_superseded(&self, old: &[Certificate]) -> bool {
        let chain = fingerprint(old);
        self.0.iter().any(|it| it.is_superseded && it.chain == chain)
    }

    /// Returns whether `new` may have superseded `old` in a revision that an earlier release has dropped.
    pub fn may_have_dropped(&self, new: &[Certificate], old: &Certificate) -> bool {
        let in_force = fingerprint(new);
        let mut unknown = self.0.iter().filter(|it| it.in_force == in_force && it.chain == UNKNOWN);
        unknown.any(|it| old.valid.0 < i64::from_be_bytes(it.leaf))
    }

    /// Returns the entries by which `new` follows `old`.
    fn entries(&self, new: &[Certificate], old: &[Certificate]) -> impl Iterator<Item = &Entry> {
        let [in_force, leaf, chain] = [new, &old[..1], old].map(fingerprint);
        // A further chain for a certificate in force is new, but does not make a superseded certificate new.
        let is_same_leaf = old[0] == new[0];
        self.0.iter().filter(move |it| {
            it.in_force == in_force && (it.chain == chain || it.leaf == leaf && !is_same_leaf)
        })
    }

    fn follow(&mut self, before: &Chains, after: &Chains, origin: Origin) {
        let mut added = Vec::new();
        for (old, new) in changes(before, after) {
            let [in_force, leaf, chain] = [new, &old[..1], old].map(fingerprint);
            let (goes_back, newer_by_s) =
                (self.entries(old, new).next().is_some(), new[0].valid.0 - old[0].valid.0);
            let bypasses_file = match origin {
                Origin::File => false,
                Origin::Command => true,
                // That release let an outdated file bring back an old certificate.
                Origin::Unknown => newer_by_s > if goes_back { 0 } else { -BACKDATING_S },
            };
            let is_superseded = bypasses_file || newer_by_s >= 0 && is_renewal(old, new);
            let is_inherited = |it: &&Entry| {
                it.in_force == chain && it.chain != in_force && (is_superseded || it.chain != UNKNOWN)
            };
            let inherited = self.0.iter().filter(is_inherited);
            added.extend(inherited.map(|it| Entry {
                in_force,
                is_superseded: it.is_superseded || bypasses_file,
                ..*it
            }));
            added.extend((bypasses_file || !goes_back).then_some(Entry {
                in_force,
                leaf,
                chain,
                is_superseded,
            }));
        }
        added.into_iter().for_each(|entry| self.add(entry));
    }

    fn add(&mut self, entry: Entry) {
        match self.0.iter_mut().find(|it| (it.in_force, it.chain) == (entry.in_force, entry.chain)) {
            Some(known) => known.is_superseded |= entry.is_superseded,
            None => self.0.push(entry),
        }
    }

    /// The entries of a chain that has only left with its connections stay, because those can return, until a predecessor is in force.
    fn forget_replaced(&mut self, before: &Chains, after: &Chains) {
        let in_force = BTreeSet::from_iter(after.values().map(|it| fingerprint(it)));
        let replaced =
            before.iter().filter(|(name, _)| after.contains_key(*name)).map(|(_, it)| fingerprint(it));
        let replaced = BTreeSet::from_iter(replaced.filter(|it| !in_force.contains(it)));
        let is_overruled = |it: &Entry| in_force.contains(&it.chain) && !in_force.contains(&it.in_force);
        self.0.retain(|it| !replaced.contains(&it.in_force) && !is_overruled(it));
    }

    fn stored_in(source: &GatewaySource) -> Provenance {
        let decode = |bytes: &[u8; 25]| {
            let (all, flag) = bytes.as_chunks();
            Entry { in_force: all[0], leaf: all[1], chain: all[2], is_superseded: flag == [1] }
        };
        let bytes = source.files.get(PROVENANCE_MARKER).map_or(&[][..], Secret::as_bytes);
        Provenance(bytes.as_chunks().0.iter().map(decode).collect())
    }

    fn store_in(&self, source: &mut GatewaySource) {
        source.files.remove(PROVENANCE_MARKER);
        if !self.0.is_empty() {
            let newest = &self.0[self.0.len().saturating_sub(ENTRIES_MAX)..];
            let encode =
                |it: &Entry| [&it.in_force[..], &it.leaf, &it.chain, &[it.is_superseded.into()]].concat();
            source.files.insert(
                PROVENANCE_MARKER.to_owned(),
                Secret::from(Vec::from_iter(newest.iter().flat_map(encode))),
            );
        }
    }
}

impl GatewaySource {
    /// Continues the record of `history`, as `Provenance::of` reads it. A change that `installs` has bypassed the file.
    /// Needs cluster version 6.
    pub fn note_provenance(
        &mut self,
        history: &[GatewaySource],
        dropped_before_s: Option<i64>,
        installs: bool,
    ) {
        let mut record = Provenance::of(history, dropped_before_s);
        let (before, after) = (history.first().map(GatewaySource::chains).unwrap_or_default(), self.chains());
        record.follow(&before, &after, if installs { Origin::Command } else { Origin::File });
        // A rollback has the record of its own revision.
        let in_force = BTreeSet::from_iter(after.values().map(|it| fingerprint(it)));
        let own = Provenance::stored_in(self).0.into_iter().filter(|it| in_force.contains(&it.in_force));
        own.for_each(|entry| record.add(entry));
        record.forget_replaced(&before, &after);
        record.store_in(self);
    }

    pub(crate) fn chains(&self) -> Chains {
        let (model, mut found) = (Table::parse(&self.toml).0, Chains::new());
        for ([file, _], connections) in credential_files(&model) {
            let Some(chain) = self.files.get(file).and_then(chain_of) else { continue };
            found.extend(connections.into_iter().map(|name| (name.to_owned(), chain.clone())));
        }
        found
    }
}

/// Returns the distinct pairs of a connection's old and new chain. A chain that arrives under a new name, while another leaves
/// with its name, may be that of a renamed connection.
fn changes<'a>(before: &'a Chains, after: &'a Chains) -> Vec<(&'a [Certificate], &'a [Certificate])> {
    let lacks = |chains: &Chains, chain: &Vec<Certificate>| chains.values().all(|it| it != chain);
    let gone = before.iter().filter(|(name, old)| !after.contains_key(*name) && lacks(after, old));
    let mut gone = Vec::from_iter(gone.map(|(_, old)| old));
    gone.dedup();
    let mut pairs = Vec::new();
    for (name, new) in after {
        let old = before
            .get(name)
            .or_else(|| gone.first().copied().filter(|_| gone.len() == 1 && lacks(before, new)));
        let Some(pair) = old.map(|old| (&old[..], &new[..])) else { continue };
        if pair.0 != pair.1 && !pairs.contains(&pair) && is_same_gateway(&pair.0[0], &new[0]) {
            pairs.push(pair);
        }
    }
    pairs
}

/// Returns the certificates of a PEM file, if it has any.
pub(crate) fn chain_of(file: &Secret) -> Option<Vec<Certificate>> {
    Certificate::from_pem(file.as_bytes()).ok().filter(|it| !it.is_empty())
}

fn fingerprint(chain: &[Certificate]) -> Fingerprint {
    sha256(&Vec::from_iter(chain.iter().map(Certificate::as_der))).as_chunks().0[0]
}
