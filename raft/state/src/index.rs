//! A secondary index that stores a hash of each key instead of the key.
//!
//! Every command copies the tree nodes that it changes. Entries without heap data make that copy cheap, and the index
//! small. The hash is local to this process: it affects no result, because callers compare the real key.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::ops::RangeInclusive;

use imbl::OrdSet;

#[derive(Clone, Debug)]
pub(super) struct Index<V: Ord>(OrdSet<(u64, V)>);

impl<V: Ord> Default for Index<V> {
    fn default() -> Self {
        Index(OrdSet::new())
    }
}

impl<V: Copy + Ord> Index<V> {
    /// Returns the values within `all` that are listed under `key` or under another key with the same hash, in order.
    pub fn candidates<K: Hash + ?Sized>(
        &self,
        key: &K,
        all: RangeInclusive<V>,
    ) -> impl Iterator<Item = V> + use<'_, K, V> {
        let hash = hash(key);
        self.0.range((hash, *all.start())..=(hash, *all.end())).map(|&(_, value)| value)
    }

    pub fn contains(&self, key: &impl Hash, value: V) -> bool {
        self.0.contains(&(hash(key), value))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Moves `value` from the key `old` to the key `new`. `None` means that it is not listed.
    pub fn update<K: Hash + PartialEq>(&mut self, value: V, old: Option<K>, new: Option<K>) {
        if old == new {
            return;
        }
        if let Some(old) = old {
            assert!(self.0.remove(&(hash(&old), value)).is_some(), "each value is listed under its key");
        }
        if let Some(new) = new {
            self.0.insert((hash(&new), value));
        }
    }
}

fn hash<K: Hash + ?Sized>(key: &K) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}
