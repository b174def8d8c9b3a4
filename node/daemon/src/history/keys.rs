//! The layout of the history in sled. Numbers are big-endian, so that keys sort by them.
//!
//! ```text
//!   STATE                              HistoryState
//!   ENDED   | end | id                 -                        for retention and copies
//!   OPEN    | id                       updated | current SPI    for reconciliation and copies
//!   SESSION | id                       SessionRecord, sealed
//!   SA      | SPI                      id                       for the later IKE SAs of a session
//!   OWNERS  | segment                  SegmentOwners
//!   INDEX   | term | class | start | id    end                  for queries
//! ```
//!
//! A term is a keyed hash of an identity or an address, so no key reveals either. A class bounds the duration of its
//! sessions. Those that were open at a given time therefore lie in one short range of starts in each class.

use std::collections::BTreeMap;

use crypto::Secret;
use crypto::prf::Prf;

use crate::proto::SessionRecord;

pub const STATE: u8 = 0;
pub const ENDED: u8 = 1;
pub const OPEN: u8 = 2;
pub const SESSION: u8 = 3;
pub const SA: u8 = 4;
pub const OWNERS: u8 = 5;
const INDEX: u8 = 6;

/// The class of open sessions, and of any that lasted more than 34 years.
pub const CLASS_MAX: u8 = 16;

const TERM_LEN: usize = 8;

/// What an index is searched for.
#[derive(Clone, Copy, Debug)]
pub enum Term<'a> {
    Any,
    Peer(&'a str),
    Address(&'a str),
}

pub fn key(kind: u8, numbers: &[u64]) -> Vec<u8> {
    std::iter::once(kind).chain(numbers.iter().flat_map(|number| number.to_be_bytes())).collect()
}

/// Reads the last two numbers of a key or value. Missing ones are zero.
pub fn last_numbers(octets: &[u8]) -> (u64, u64) {
    let (_, numbers) = octets.as_rchunks::<8>();
    let mut numbers = numbers.iter().rev().map(|number| u64::from_be_bytes(*number));
    let last = numbers.next().unwrap_or(0);
    (numbers.next().unwrap_or(0), last)
}

/// Returns the longest duration of a class, in milliseconds.
pub fn longest(class: u8) -> u64 {
    if class < CLASS_MAX { 1_000 << (2 * class) } else { u64::MAX }
}

/// Returns the prefix of a term's index entries. Readers check each record, so a collision costs only time.
pub fn term_prefix(index_key: &Secret, term: Term<'_>) -> Vec<u8> {
    let (kind, text) = match term {
        Term::Any => return vec![INDEX, 0],
        Term::Peer(peer) => (1, peer.to_lowercase()),
        Term::Address(address) => (2, address.to_owned()),
    };
    let hash = Prf::HmacSha256.prf(index_key.as_bytes(), &[&[kind], text.as_bytes()]);
    [&[INDEX, kind], &hash.as_bytes()[..TERM_LEN]].concat()
}

pub fn index_entry(prefix: &[u8], class: u8, start: u64, id: u64) -> Vec<u8> {
    [prefix, &key(class, &[start, id])].concat()
}

/// Returns all entries that refer to a session.
pub fn references(index_key: &Secret, session: &SessionRecord) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let (id, end) = (session.id(), session.ending().map_or(u64::MAX, |end| end.at));
    let mut entries = BTreeMap::from([match session.ending() {
        Some(_) => (key(ENDED, &[end, id]), Vec::new()),
        None => (key(OPEN, &[id]), [session.updated, session.current().0].map(u64::to_be_bytes).concat()),
    }]);
    entries.extend(session.sas.iter().skip(1).map(|sa| (key(SA, &[sa.spi]), id.to_be_bytes().to_vec())));
    let duration = end.saturating_sub(session.start);
    let class = (0..CLASS_MAX).find(|&class| duration <= longest(class)).unwrap_or(CLASS_MAX);
    for term in
        [Term::Any, Term::Peer(&session.peer_id)].into_iter().chain(session.addresses().map(Term::Address))
    {
        let entry = index_entry(&term_prefix(index_key, term), class, session.start, id);
        entries.insert(entry, end.to_be_bytes().to_vec());
    }
    entries
}
