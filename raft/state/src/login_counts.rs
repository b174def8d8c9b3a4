//! The number of logins of each peer on each connection, derived from the records. Not part of a snapshot.
//!
//! Commands depend on these counts. The key is therefore a cryptographic hash of the exact identity, and the same in every release.

use crypto::hash::sha256;
use imbl::OrdMap;
use ipsec::record::IkeRecord;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LoginCounts(OrdMap<[u8; 16], u32>);

impl LoginCounts {
    /// Returns the count for the connection and the peer of `record`.
    pub fn of(&self, record: &IkeRecord) -> u32 {
        self.0.get(&key(record)).copied().unwrap_or(0)
    }

    /// Follows the change of one record. `None` means that it does not exist.
    pub fn update(&mut self, old: Option<&IkeRecord>, new: Option<&IkeRecord>) {
        let [old, new] = [old, new].map(|record| record.filter(|it| it.is_login()));
        if old.map(|it| (&it.connection, &it.peer_id)) == new.map(|it| (&it.connection, &it.peer_id)) {
            return;
        }
        if let Some(key) = old.map(key) {
            match self.0.get_mut(&key).expect("each login is counted") {
                1 => drop(self.0.remove(&key)),
                count => *count -= 1,
            }
        }
        if let Some(key) = new.map(key) {
            *self.0.entry(key).or_insert(0) += 1;
        }
    }
}

fn key(IkeRecord { connection, peer_id, .. }: &IkeRecord) -> [u8; 16] {
    let name_len = (connection.len() as u64).to_be_bytes();
    let hash = sha256(&[&name_len, connection.as_bytes(), &[peer_id.kind as u8], &peer_id.data]);
    std::array::from_fn(|at| hash[at])
}
