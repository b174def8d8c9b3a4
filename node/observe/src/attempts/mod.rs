//! This node's recent connection attempts, for `pontoon diagnose`. They are kept in memory only.
//!
//! There are three bounded lists, so that neither a flood nor many logins evict the failures of real peers:
//!
//! | list | content | limit |
//! |---|---|---|
//! | failed | failures of peers that completed IKE_SA_INIT, and our own | `FAILED_KEPT` |
//! | established | successes | `ESTABLISHED_KEPT` |
//! | unverified | failures before that, whose source may be spoofed | `UNVERIFIED_KEPT`, at a limited rate |
//!
//! A full list of failures evicts from the source that has the most, and each source gets a share of the log lines (I13).

mod remedy;
mod report;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

use ipsec::ike::Cause;
use ipsec::rate::{Rate, RecentUse, source_prefix};
use ipsec::types::Millis;
use node_api::diagnose::{Attempt, Attempts, LISTED_MAX, UNVERIFIED_LISTED_MAX};
use parking_lot::Mutex;
pub use report::{
    Details, record_refused_traffic, record_success, report_failure, report_misdialled, report_unverified,
};

use super::rfc3339;

const FAILED_KEPT: usize = 2_048;
const ESTABLISHED_KEPT: usize = 4_096;
const UNVERIFIED_KEPT: usize = 512;
/// Unverified failures of one cause that are described and logged in each `WINDOW`. The others are only counted.
const UNVERIFIED_PER_WINDOW: u32 = 20;
const WINDOW: Duration = Duration::from_secs(10);
/// Minimum time between two descriptions of the same unverified address and cause.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);

/// The events and log lines for the failures of verified addresses, in thousandths. A lone source gets 512 at once, and
/// then 4 a second.
const EVENTS: Rate = Rate { burst: 1_024_000, per_second: 8_000 };
const EVENT_COST: u64 = 1_000;

/// The facts of one attempt. The fields are those of `api::diagnose::Attempt`.
#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub struct Outcome {
    pub peer_id: Option<String>,
    pub ike_id: Option<String>,
    pub address: Option<IpAddr>,
    pub connection: Option<String>,
    /// Whether the gateway sent the request.
    pub ours: bool,
    pub cause: Option<Cause>,
    pub why: String,
    pub notify: Option<String>,
    pub offered: Option<String>,
    pub accepted: Option<String>,
}

#[derive(Debug, Default)]
pub struct AttemptLog(Mutex<Lists>);

#[derive(Debug, Default)]
struct Lists {
    failed: List,
    established: List,
    unverified: List,
    /// The position of the next entry. The lists share it, which orders their entries.
    next: u64,
    /// For each cause, the start of its window and the descriptions in it.
    windows: BTreeMap<Cause, (Instant, u32)>,
    unrecorded: u64,
    /// The time of the first failure, and the events since.
    events: Option<(Instant, RecentUse<IpAddr>)>,
}

#[derive(Debug, Default)]
struct List {
    entries: BTreeMap<u64, Entry>,
    positions: BTreeMap<Key, u64>,
    /// The positions of each source's entries. Only the list of failures tells sources apart.
    by_source: BTreeMap<Option<IpAddr>, BTreeSet<u64>>,
}

/// Identifies repeats: the address, the cause and, unless the address is unverified, a hash of all other facts.
type Key = (Option<IpAddr>, Option<Cause>, u64);

#[derive(Clone, Debug)]
struct Entry {
    key: Key,
    source: Option<IpAddr>,
    outcome: Outcome,
    first_at: SystemTime,
    at: SystemTime,
    count: u64,
    described: Instant,
}

impl AttemptLog {
    /// Stores an attempt of a peer that completed IKE_SA_INIT, or one of ours.
    pub fn record(&self, outcome: Outcome) {
        let mut hasher = DefaultHasher::new();
        outcome.hash(&mut hasher);
        let key = (outcome.address, outcome.cause, hasher.finish());
        let mut lists = self.0.lock();
        let position = lists.advance();
        match outcome.cause {
            Some(_) => {
                lists.failed.put(position, key, outcome.address.map(source_prefix), outcome, FAILED_KEPT)
            }
            None => lists.established.put(position, key, None, outcome, ESTABLISHED_KEPT),
        }
    }

    /// Returns true if a failure from a verified address is within its share of the events.
    pub fn admit_event(&self, address: IpAddr, now: Instant) -> bool {
        let mut lists = self.0.lock();
        let (since, events) = lists.events.get_or_insert_with(|| (now, RecentUse::new(EVENTS)));
        let now = Millis(now.saturating_duration_since(*since).as_millis() as u64);
        events.at(now).take(source_prefix(address), EVENT_COST)
    }

    /// Returns true if a failure from an unverified address is within the rate limit: the caller then describes it and
    /// calls `record_unverified`. Otherwise counts it.
    ///
    /// This runs for each refused packet, on a segment's actor. It takes one short lock and allocates nothing.
    pub fn admit_unverified(&self, address: IpAddr, cause: Cause, now: Instant) -> bool {
        let mut lists = self.0.lock();
        let Lists { unverified, windows, unrecorded, .. } = &mut *lists;
        let position = unverified.positions.get(&(Some(address), Some(cause), 0));
        let known = position.and_then(|position| unverified.entries.get_mut(position));
        let (start, used) = windows.entry(cause).or_insert((now, 0));
        if now.saturating_duration_since(*start) >= WINDOW {
            (*start, *used) = (now, 0);
        }
        let is_recent =
            known.as_ref().is_some_and(|it| now.saturating_duration_since(it.described) < REPEAT_INTERVAL);
        if !is_recent && *used < UNVERIFIED_PER_WINDOW {
            *used += 1;
            return true;
        }
        match known {
            Some(entry) => (entry.count, entry.at) = (entry.count + 1, SystemTime::now()),
            None => *unrecorded += 1,
        }
        false
    }

    /// Stores a failure that `admit_unverified` has admitted.
    pub fn record_unverified(&self, outcome: Outcome) {
        let mut lists = self.0.lock();
        let position = lists.advance();
        lists.unverified.put(position, (outcome.address, outcome.cause, 0), None, outcome, UNVERIFIED_KEPT);
    }

    /// Returns the attempts of `peer`, or the failures of all peers, newest first. `node` is this node's name.
    pub fn list(&self, node: &str, peer: Option<&str>) -> Attempts {
        let wanted = peer.map(|peer| (peer.to_lowercase(), peer.parse::<IpAddr>().ok()));
        let is_wanted = |outcome: &Outcome| match &wanted {
            Some((text, address)) => outcome.concerns(text, *address),
            None => outcome.cause.is_some(),
        };
        let (mut found, mut omitted) = (Vec::new(), 0);
        let lists = self.0.lock();
        for (list, verified) in
            [(&lists.failed, true), (&lists.established, true), (&lists.unverified, false)]
        {
            let limit = if verified { LISTED_MAX } else { UNVERIFIED_LISTED_MAX };
            let mut matching = list.entries.iter().rev().filter(|(_, entry)| is_wanted(&entry.outcome));
            found.extend(matching.by_ref().take(limit).map(|(at, entry)| (*at, entry.clone(), verified)));
            omitted += matching.count() as u64;
        }
        let unrecorded = lists.unrecorded;
        drop(lists);
        found.sort_by_key(|(position, ..)| Reverse(*position));
        let attempts = found.into_iter().map(|(_, entry, verified)| entry.into_api(node, verified)).collect();
        Attempts { peer: peer.map(str::to_owned), attempts, omitted, unrecorded, ..Attempts::default() }
    }
}

impl Lists {
    fn advance(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

impl List {
    /// Adds an entry or replaces its repeat. If there are more than `kept`, evicts the oldest of the source with the most.
    fn put(&mut self, position: u64, key: Key, source: Option<IpAddr>, outcome: Outcome, kept: usize) {
        let at = SystemTime::now();
        let earlier = self.positions.get(&key).copied().and_then(|old| self.remove(old));
        let (first_at, count) = earlier.map_or((at, 1), |it| (it.first_at, it.count + 1));
        let entry = Entry { key, source, outcome, first_at, at, count, described: Instant::now() };
        self.entries.insert(position, entry);
        self.positions.insert(key, position);
        self.by_source.entry(source).or_default().insert(position);
        if self.entries.len() > kept {
            let oldest =
                self.by_source.values().filter_map(|all| Some((all.len(), Reverse(*all.first()?)))).max();
            if let Some((_, Reverse(oldest))) = oldest {
                self.remove(oldest);
            }
        }
    }

    fn remove(&mut self, position: u64) -> Option<Entry> {
        let entry = self.entries.remove(&position)?;
        self.positions.remove(&entry.key);
        let of_source = self.by_source.get_mut(&entry.source)?;
        of_source.remove(&position);
        if of_source.is_empty() {
            self.by_source.remove(&entry.source);
        }
        Some(entry)
    }
}

impl Outcome {
    /// Matches a query in lower case: an address exactly, else a part of an identity or the name of the connection.
    fn concerns(&self, text: &str, address: Option<IpAddr>) -> bool {
        let mut identities = self.peer_id.iter().chain(&self.ike_id);
        match address {
            Some(address) => self.address == Some(address.to_canonical()) || identities.any(|id| id == text),
            None => {
                identities.any(|id| id.to_lowercase().contains(text))
                    || self.connection.as_ref().is_some_and(|name| name.eq_ignore_ascii_case(text))
            }
        }
    }
}

impl Entry {
    fn into_api(self, node: &str, verified: bool) -> Attempt {
        let fix = self.outcome.cause.map(|cause| remedy::of(cause, &self.outcome));
        let Outcome { peer_id, ike_id, address, connection, ours, cause, why, notify, offered, accepted } =
            self.outcome;
        Attempt {
            at: rfc3339(self.at),
            first_at: rfc3339(self.first_at),
            count: self.count,
            node: node.to_owned(),
            peer_id,
            ike_id,
            peer_address: address,
            verified,
            connection,
            initiator: if ours { "us" } else { "peer" }.to_owned(),
            cause: cause.map(|cause| cause.code().to_owned()),
            why,
            notify,
            offered,
            accepted,
            fix,
        }
    }
}
