//! The record of one session, and the merging of records.
//!
//! Everything that a node learns is a partial record: a transition, a count of bytes, or another node's copy. Merging
//! is idempotent and does not depend on the order, so neither a replay of the log nor a repeated copy changes a record.

use ipsec::types::{Millis, Segment, Spi};
use node_observe::ike_events::close_reason_text;
use raft::state::{Carrier, Transition};

use crate::proto::{
    SessionAddress, SessionBytes, SessionEnd, SessionOwner, SessionPosition, SessionRecord, SessionSa,
    SessionsRequest,
};

/// IKE SAs by which a session can be found: its first and its latest ones.
const SAS_MAX: usize = 16;

/// Outer addresses, owners and counts of bytes that a record keeps.
pub const LIST_MAX: usize = 32;

impl SessionRecord {
    /// Returns what an IKE SA says about its session, seen at the time `at`.
    pub fn of_carrier(sa: &Carrier, at: Millis) -> SessionRecord {
        let ip = sa.outer.ip().to_canonical().to_string();
        SessionRecord {
            sas: vec![SessionSa { since: sa.established_at.0, spi: sa.spi.0 }],
            connection: sa.connection.clone(),
            peer_id: sa.peer_id.to_string(),
            start: sa.established_at.0,
            outer: vec![SessionAddress { since: at.0, ip, port: sa.outer.port().into() }],
            inner: sa.inner.iter().map(ToString::to_string).collect(),
            first_epoch: sa.epoch.0,
            updated: at.0,
            ..SessionRecord::default()
        }
    }

    /// Returns what a transition says about its session.
    pub fn of_transition(transition: &Transition, at: Millis) -> Option<SessionRecord> {
        Some(match transition {
            Transition::Started(sa) => {
                SessionRecord { start: at.0, start_known: true, ..SessionRecord::of_carrier(sa, at) }
            }
            Transition::Rekeyed { old: (spi, since), new } => {
                let mut record = SessionRecord { start: since.0, ..SessionRecord::of_carrier(new, at) };
                record.sas.insert(0, SessionSa { since: since.0, spi: spi.0 });
                record
            }
            Transition::Moved(sa) => SessionRecord::of_carrier(sa, at),
            Transition::Ended(sa, why) => {
                let end = SessionEnd { at: at.0, epoch: sa.epoch.0, reason: close_reason_text(*why).into() };
                SessionRecord { end: Some(end), ..SessionRecord::of_carrier(sa, at) }
            }
            Transition::Assigned { .. } => return None,
        })
    }

    /// Returns the SPI of the first known IKE SA.
    pub fn id(&self) -> u64 {
        self.sas.first().map_or(0, |sa| sa.spi)
    }

    /// Returns the SPI of the latest known IKE SA.
    pub fn current(&self) -> Spi {
        Spi(self.sas.last().map_or(0, |sa| sa.spi))
    }

    pub fn segment(&self) -> Segment {
        self.current().segment()
    }

    pub fn has_sa(&self, spi: u64) -> bool {
        self.sas.iter().any(|sa| sa.spi == spi)
    }

    /// Returns the end, or the latest possible one. `None` while the session is open.
    pub fn ending(&self) -> Option<&SessionEnd> {
        self.end.as_ref().or(self.lost.as_ref())
    }

    pub fn position(&self) -> SessionPosition {
        SessionPosition { start: self.start, id: self.id() }
    }

    /// Returns the inner and the outer IP addresses.
    pub fn addresses(&self) -> impl Iterator<Item = &str> {
        self.inner.iter().chain(self.outer.iter().map(|outer| &outer.ip)).map(String::as_str)
    }

    pub fn matches(&self, query: &SessionsRequest) -> bool {
        self.start < query.to
            && self.ending().is_none_or(|end| end.at >= query.from)
            && query.before.is_none_or(|before| self.position().rank() < before.rank())
            && query.peer.as_ref().is_none_or(|peer| peer.to_lowercase() == self.peer_id.to_lowercase())
            && query.address.as_ref().is_none_or(|wanted| self.addresses().any(|address| address == wanted))
    }

    /// Returns the bytes received and sent, if any owner has reported them.
    pub fn total_bytes(&self) -> Option<(u64, u64)> {
        let counts = self.bytes.iter().map(|count| (count.bytes_in, count.bytes_out));
        counts.reduce(|sum, count| (sum.0.saturating_add(count.0), sum.1.saturating_add(count.1)))
    }

    /// Returns whether one count covers the whole session.
    pub fn has_exact_bytes(&self) -> bool {
        matches!(self.bytes[..], [SessionBytes { from_start: true, to_end: true, .. }])
    }

    pub fn add_bytes(&mut self, count: SessionBytes) {
        match self.bytes.iter_mut().find(|known| known.epoch == count.epoch) {
            Some(known) => {
                known.bytes_in = known.bytes_in.max(count.bytes_in);
                known.bytes_out = known.bytes_out.max(count.bytes_out);
                known.from_start |= count.from_start;
                known.to_end |= count.to_end;
            }
            None => self.bytes.push(count),
        }
        // The sum of several counts is a lower bound in any case, so the smallest can be left out.
        self.bytes.sort_by_key(|it| (std::cmp::Reverse(it.bytes_in.saturating_add(it.bytes_out)), it.epoch));
        self.bytes.truncate(LIST_MAX);
    }

    /// Adds those of `owners` whose epoch lies within the session.
    pub fn add_owners(&mut self, owners: &[SessionOwner]) {
        let epochs = self.first_epoch..=self.ending().map_or(u32::MAX, |end| end.epoch);
        self.owners.extend_from_slice(owners);
        self.owners.retain(|owner| epochs.contains(&owner.epoch));
        self.owners.sort_by(|a, b| (&a.node, a.epoch).cmp(&(&b.node, b.epoch)));
        self.owners.dedup_by(|later, earlier| later.node == earlier.node);
        self.owners.sort_by_key(|owner| owner.epoch);
        self.owners.truncate(LIST_MAX);
    }

    /// Adds what another record of the same session knows.
    pub fn merge(&mut self, other: &SessionRecord) {
        let currents = [self.current(), other.current()];
        self.sas.extend_from_slice(&other.sas);
        self.sas.sort_by_key(|sa| (sa.since, sa.spi));
        self.sas.dedup();
        keep_first_and_latest(&mut self.sas, SAS_MAX);

        if (!other.start_known, other.start) < (!self.start_known, self.start) {
            (self.start, self.start_known) = (other.start, other.start_known);
        }
        self.end = self.end.iter().chain(&other.end).min_by_key(|end| (end.at, &end.reason)).cloned();
        // An IKE SA that disappeared because it was rekeyed did not end the session.
        let current = self.current();
        let lost = [&self.lost, &other.lost].into_iter().zip(currents).filter(|(_, of)| *of == current);
        let lost = lost.filter_map(|(lost, _)| lost.clone()).min_by_key(|lost| lost.at);
        self.lost = lost.filter(|_| self.end.is_none());

        self.outer.extend_from_slice(&other.outer);
        self.outer.sort_by(|a, b| (&a.ip, a.since, a.port).cmp(&(&b.ip, b.since, b.port)));
        self.outer.dedup_by(|later, earlier| later.ip == earlier.ip);
        self.outer.sort_by_key(|outer| outer.since);
        self.outer_omitted |= keep_first_and_latest(&mut self.outer, LIST_MAX) | other.outer_omitted;
        self.inner.extend_from_slice(&other.inner);
        self.inner.sort();
        self.inner.dedup();

        self.first_epoch = self.first_epoch.min(other.first_epoch);
        self.add_owners(&other.owners);
        other.bytes.iter().for_each(|count| self.add_bytes(*count));
        self.updated = self.updated.max(other.updated);
    }
}

impl SessionPosition {
    /// Listings descend by this value.
    pub fn rank(self) -> (u64, u64) {
        (self.start, self.id)
    }
}

/// Shortens a list to `max` items. Returns whether it was longer.
fn keep_first_and_latest<T>(list: &mut Vec<T>, max: usize) -> bool {
    let excess = list.len().saturating_sub(max);
    if excess > 0 {
        list.drain(1..=excess);
    }
    excess > 0
}

/// Merges the records that share an IKE SA.
pub fn merge_all(records: impl IntoIterator<Item = SessionRecord>) -> Vec<SessionRecord> {
    let mut merged: Vec<Option<SessionRecord>> = Vec::new();
    let mut slots = std::collections::HashMap::<u64, usize>::new();
    for mut record in records {
        let related: Vec<usize> = record.sas.iter().filter_map(|sa| slots.get(&sa.spi).copied()).collect();
        related.into_iter().filter_map(|slot| merged[slot].take()).for_each(|other| record.merge(&other));
        slots.extend(record.sas.iter().map(|sa| (sa.spi, merged.len())));
        merged.push(Some(record));
    }
    merged.into_iter().flatten().collect()
}
