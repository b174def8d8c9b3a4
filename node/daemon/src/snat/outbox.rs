//! The entries that wait to be copied to one node, and their form in a request.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use node_io::nftables::conntrack::{Entry, Tuple};

use crate::proto::SnatCopy;

/// The most entries in one request.
pub const BATCH_MAX: usize = 2_048;

/// Holds the latest state of each connection. Changes leave before the entries of a complete copy.
#[derive(Debug, Default)]
pub struct Outbox {
    changed: BTreeMap<Tuple, Entry>,
    listed: BTreeMap<Tuple, Entry>,
}

impl Outbox {
    pub fn len(&self) -> usize {
        self.changed.len() + self.listed.len()
    }

    pub fn push_changed(&mut self, entry: Entry) {
        self.listed.remove(&entry.original);
        self.changed.insert(entry.original, entry);
    }

    pub fn push_listed(&mut self, entry: Entry) {
        let queue =
            if self.changed.contains_key(&entry.original) { &mut self.changed } else { &mut self.listed };
        queue.insert(entry.original, entry);
    }

    pub fn take(&mut self) -> Vec<Entry> {
        let all = std::iter::from_fn(|| self.changed.pop_first().or_else(|| self.listed.pop_first()));
        all.take(BATCH_MAX).map(|(_, entry)| entry).collect()
    }

    /// Queues the entries of a failed request again, unless they are outdated.
    pub fn put_back(&mut self, entries: Vec<Entry>) {
        for entry in entries.into_iter().filter(|entry| !self.listed.contains_key(&entry.original)) {
            self.changed.entry(entry.original).or_insert(entry);
        }
    }
}

pub fn encode(entry: &Entry) -> Option<SnatCopy> {
    let number = |end: SocketAddr| match end {
        SocketAddr::V4(end) => Some(u64::from(end.ip().to_bits()) << 16 | u64::from(end.port())),
        SocketAddr::V6(_) => None,
    };
    Some(SnatCopy {
        client: number(entry.original.source)?,
        server: number(entry.original.destination)?,
        public: number(entry.public)?,
        protocol: entry.original.protocol.into(),
        status: entry.status,
        tcp_state: entry.tcp_state.into(),
        is_closed: entry.is_closed,
        timeout_s: Some(entry.timeout_s),
    })
}

pub fn decode(copy: &SnatCopy) -> Option<Entry> {
    let end = |number: u64| {
        Some(SocketAddr::from((Ipv4Addr::from_bits((number >> 16).try_into().ok()?), number as u16)))
    };
    Some(Entry {
        original: Tuple {
            source: end(copy.client)?,
            destination: end(copy.server)?,
            protocol: copy.protocol.try_into().ok()?,
        },
        public: end(copy.public)?,
        status: copy.status,
        tcp_state: copy.tcp_state.try_into().ok()?,
        timeout_s: copy.timeout_s.unwrap_or(u32::MAX),
        is_closed: copy.is_closed,
        is_labelled: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_leave_first_and_are_never_overwritten_by_a_retry() {
        let entry =
            |client, is_closed| decode(&SnatCopy { client, is_closed, ..SnatCopy::default() }).unwrap();
        let mut outbox = Outbox::default();
        (1..=3).for_each(|client| outbox.push_listed(entry(client, false)));
        outbox.push_changed(entry(3, true));
        let failed = outbox.take();
        assert_eq!(failed, [entry(3, true), entry(1, false), entry(2, false)]);
        outbox.push_changed(entry(1, true));
        outbox.put_back(failed);
        assert_eq!(outbox.take(), [entry(1, true), entry(2, false), entry(3, true)]);
    }
}
