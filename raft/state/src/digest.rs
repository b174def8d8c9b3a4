//! Digests of the state, which are equal on all nodes with the same applied index (I10).
//!
//! Both kinds are computed from the hashes of the snapshot records. They exclude the applied index, so a command
//! without an effect does not change them.
//!
//! | digest | combines the hashes | cost | used by |
//! |---|---|---|---|
//! | `State::digest` | in order | visits every entry | snapshots, joins, and comparisons at cluster version 1 |
//! | `RunningDigest` | of the large tables by XOR | visits the changed entries | comparisons from version 2 |
//!
//! The comparisons detect defects, not forgery: a member can report any digest.

use crypto::hash::sha256;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use ipsec::policy::ManagedUser;
use ipsec::record::Window;
use ipsec::types::Segment;

use super::State;
use super::pools::StoredLease;
use super::snapshot::{
    encode_lease, encode_record, encode_revision, encode_sa, encode_upload, encode_user, pb,
};
use super::stored::{SegmentRecords, StoredRecord};
use super::upload::Hashed;

/// The first cluster version whose nodes all have `RunningDigest`.
const RUNNING_DIGEST_VERSION: u32 = 2;

/// The first cluster version whose `RunningDigest` hashes a record's window apart from the rest of it.
const WINDOW_DIGEST_VERSION: u32 = 4;

type Hash = [u8; 32];

/// The digest that nodes compare, updated from one state to a later one. It keeps the last state in memory.
#[derive(Debug, Default)]
pub struct RunningDigest {
    state: State,
    /// The XOR of the hashes of the entries in the large tables of `state`.
    sum: Hash,
}

impl RunningDigest {
    /// Returns true if `follow` visits only the changes of this state, and false if it visits every entry.
    pub fn is_incremental(state: &State) -> bool {
        state.cluster().is_some_and(|cluster| cluster.version >= RUNNING_DIGEST_VERSION)
    }

    /// Returns the digest of `state`. The result does not depend on earlier calls.
    pub fn follow(&mut self, state: &State) -> Hash {
        if !RunningDigest::is_incremental(state) {
            return state.digest();
        }
        if hashes_windows(state) != hashes_windows(&self.state) {
            *self = RunningDigest::default();
        }
        let hash_sa = if hashes_windows(state) { hash_with_window } else { hash_sa };
        let (old, sum) = (std::mem::replace(&mut self.state, state.clone()), &mut self.sum);
        let empty = SegmentRecords::new();
        for segment in Segment::all() {
            let [old, new] = [&old, state].map(|it| it.sas.records.of_segment(segment).unwrap_or(&empty));
            toggle(sum, old, new, |_, stored| hash_sa(stored));
        }
        toggle(sum, &old.leases.table, &state.leases.table, |_, stored| hash_lease(stored));
        toggle(sum, &old.users.by_name, &state.users.by_name, |_, stored| sha256(&[hash_user(stored)]));
        toggle(sum, &old.certificates.table, &state.certificates.table, |_, certificate| {
            sha256(&[&encode_record(pb::Kind::Certificate((&**certificate).into()))])
        });
        toggle(sum, &old.learned.table, &state.learned.table, |name, prefixes| {
            sha256(&[&encode_record(pb::Kind::Routes(super::learned::encode(name, prefixes)))])
        });
        for (old, new) in old.audit.tables.iter().zip(&state.audit.tables) {
            toggle(sum, old, new, |_, record| sha256(&[&encode_record(pb::Kind::Audit((**record).clone()))]));
        }
        toggle(sum, &old.tombstones.table, &state.tombstones.table, |&(index, _), tombstone| {
            sha256(&[&encode_record(pb::Kind::Tombstone((index, tombstone).into()))])
        });

        let mut digest = Digest(sum.to_vec());
        state.before_sas().for_each(|record| digest.add(&record));
        digest.add_configurations(state);
        digest.add(&encode_record(pb::Kind::Cookies((&state.cookies).into())));
        state.tokens.iter().for_each(|token| digest.add(&encode_record(pb::Kind::Token(token.into()))));
        digest.finish()
    }
}

impl State {
    /// Returns the digest of a snapshot of this state. Encodes only the SAs, leases, users and revisions that have
    /// changed since the last call, but visits all of them.
    pub fn digest(&self) -> Hash {
        let mut digest = Digest(Vec::with_capacity(32 * (self.sas.len() + self.leases.held_len())));
        self.before_sas().for_each(|record| digest.add(&record));
        self.sas.records.iter().for_each(|(_, stored)| digest.0.extend(hash_sa(stored)));
        self.leases.table.values().for_each(|stored| digest.0.extend(hash_lease(stored)));
        self.users.by_name.values().for_each(|stored| digest.0.extend(hash_user(stored)));
        digest.add_configurations(self);
        self.after_configurations().for_each(|record| digest.add(&record));
        digest.finish()
    }
}

/// Hash of the hashes of the records, so that their boundaries count too.
#[derive(Default)]
pub(super) struct Digest(Vec<u8>);

impl Digest {
    pub fn add(&mut self, record: &[u8]) {
        self.0.extend_from_slice(&sha256(&[record]));
    }

    pub fn finish(self) -> Hash {
        sha256(&[&self.0])
    }

    fn add_configurations(&mut self, state: &State) {
        for stored in state.configurations.stored() {
            let hashes =
                || encode_revision(&stored.value.configuration).iter().flat_map(|it| sha256(&[it])).collect();
            self.0.extend_from_slice(stored.hashes.get_or_init(hashes));
        }
        for stored in state.configurations.upload.parts() {
            let hashes = || sha256(&[&encode_upload(&stored.value)]).to_vec();
            self.0.extend_from_slice(stored.hashes.get_or_init(hashes));
        }
    }
}

/// Turns the XOR of the hashes of `old` into that of `new`. Skips the parts that the two tables share.
fn toggle<K: Ord, V: PartialEq>(
    sum: &mut Hash,
    old: &OrdMap<K, V>,
    new: &OrdMap<K, V>,
    hash: impl Fn(&K, &V) -> Hash,
) {
    let mut flip = |key, value| sum.iter_mut().zip(hash(key, value)).for_each(|(sum, octet)| *sum ^= octet);
    for change in old.diff(new) {
        match change {
            DiffItem::Add(key, value) | DiffItem::Remove(key, value) => flip(key, value),
            DiffItem::Update { old, new } => [old, new].into_iter().for_each(|(key, value)| flip(key, value)),
        }
    }
}

fn hash_sa(stored: &StoredRecord) -> Hash {
    *stored.hash.get_or_init(|| sha256(&[&encode_sa(stored.get())]))
}

fn hashes_windows(state: &State) -> bool {
    state.cluster().is_some_and(|cluster| cluster.version >= WINDOW_DIGEST_VERSION)
}

/// After a liveness check, this neither copies nor encodes the record.
fn hash_with_window(stored: &StoredRecord) -> Hash {
    let shared = stored.shared_hash.get_or_init(|| sha256(&[&stored.get().encode_without_window()]));
    let (record, Window { revision, next_request, outstanding, expected, last_reply }) = stored.parts();
    let request = outstanding.map(|request| request.encode()).unwrap_or_default();
    let reply = last_reply.as_ref().or(record.last_reply.as_ref());
    let (reply_id, reply) = reply.map_or((u64::MAX, &[][..]), |it| (it.message_id.0.into(), &it.octets));
    let numbers = [revision.0, next_request.0.into(), expected.0.into(), reply_id, reply.len() as u64];
    sha256(&[shared, numbers.map(u64::to_be_bytes).as_flattened(), reply, &request])
}

fn hash_lease(stored: &StoredLease) -> Hash {
    *stored.hash.get_or_init(|| sha256(&[&encode_lease(&stored.lease)]))
}

fn hash_user(stored: &Hashed<ManagedUser>) -> &[u8] {
    stored.hashes.get_or_init(|| sha256(&[&encode_user(&stored.value)]).to_vec())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The table grows to several levels of nodes, which split and merge.
    #[test]
    fn toggle_visits_exactly_the_changed_entries() {
        let (mut table, mut sum, visits) = (OrdMap::<u32, u32>::new(), Hash::default(), Cell::new(0));
        let hash = |key: &u32, value: &u32| sha256(&[&key.to_be_bytes(), &value.to_be_bytes()]);
        let mut random = 1_u32;
        for round in 1..=400 {
            let old = table.clone();
            for _ in 0..round % 7 * 20 {
                random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                let (key, removes) = (random >> 19, (random >> 8) % 400 < round);
                let _ = if removes { table.remove(&key) } else { table.insert(key, round) };
            }
            toggle(&mut sum, &old, &table, |key, value| {
                visits.set(visits.get() + 1);
                hash(key, value)
            });
            let lacks = |of: &OrdMap<u32, u32>, other: &OrdMap<u32, u32>| {
                of.iter().filter(|(key, value)| other.get(*key) != Some(*value)).count()
            };
            assert_eq!(visits.take(), lacks(&old, &table) + lacks(&table, &old), "round {round}");
        }
        toggle(&mut sum, &table, &OrdMap::new(), hash);
        assert_eq!(sum, Hash::default());
    }
}
