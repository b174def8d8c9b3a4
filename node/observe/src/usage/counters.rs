//! The cumulative counters of each connection, and the series that are exported for them.
//!
//! Every connection is counted by itself, whether or not it has a label, so a new revision reinstalls no Child SA. What
//! a connection counts belongs to the series that it has at that time. No series therefore falls or jumps when a
//! revision gives a connection a label, takes it away, or removes the connection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipsec::esp::GroupCounters;
use ipsec::policy::Gateway;

use crate::proto::ConnectionTotals;

#[derive(Debug, Default)]
pub(super) struct Counters {
    /// The connections that this node has served.
    entries: BTreeMap<String, Entry>,
    labelled: BTreeSet<String>,
    /// The part of the overflow series that came from connections which no longer belong to it.
    settled: ConnectionTotals,
    /// Connections that are no longer configured. They are dropped once their Child SAs are gone.
    removed: Vec<String>,
}

#[derive(Debug, Default)]
struct Entry {
    setups: u64,
    /// By worker.
    by_worker: BTreeMap<usize, Arc<GroupCounters>>,
    /// The totals when the connection got its current series.
    base: ConnectionTotals,
}

impl Counters {
    pub fn count_setup(&mut self, connection: &str) {
        self.entries.entry(connection.to_owned()).or_default().setups += 1;
    }

    pub fn group_counters(&mut self, connection: &str, worker: usize) -> Arc<GroupCounters> {
        self.entries.entry(connection.to_owned()).or_default().by_worker.entry(worker).or_default().clone()
    }

    /// Applies a new revision, in which the connections `labelled` have their own series.
    pub fn relabel(&mut self, labelled: BTreeSet<String>, gateway: &Gateway) {
        for (name, entry) in &mut self.entries {
            let had_label = self.labelled.contains(name);
            if had_label != labelled.contains(name) {
                let now = entry.totals();
                if !had_label {
                    self.settled = self.settled.plus(&now.minus(&entry.base));
                }
                entry.base = now;
            }
        }
        self.labelled = labelled;
        self.removed =
            self.entries.keys().filter(|name| gateway.connection(name).is_none()).cloned().collect();
    }

    /// Frees the counters of removed connections that no Child SA uses any more.
    pub fn drop_removed(&mut self) {
        self.removed.retain(|name| {
            let Some(entry) = self.entries.get(name) else { return false };
            let is_used = entry.by_worker.values().any(|it| Arc::strong_count(it) > 1);
            if !is_used {
                self.settled = self.settled.plus(&entry.in_series());
                self.entries.remove(name);
            }
            is_used
        });
    }

    pub fn totals(&self) -> BTreeMap<String, ConnectionTotals> {
        self.entries.iter().map(|(name, entry)| (name.clone(), entry.totals())).collect()
    }

    /// Returns the series of a connection that has a label.
    pub fn series(&self, connection: &str) -> ConnectionTotals {
        self.entries.get(connection).map(Entry::in_series).unwrap_or_default()
    }

    /// Returns the series of the connections that have no label.
    pub fn overflow(&self) -> ConnectionTotals {
        let unlabelled = self.entries.iter().filter(|(name, _)| !self.labelled.contains(*name));
        unlabelled.fold(self.settled, |sum, (_, entry)| sum.plus(&entry.in_series()))
    }
}

impl Entry {
    fn totals(&self) -> ConnectionTotals {
        let mut totals = ConnectionTotals { setups: self.setups, ..ConnectionTotals::default() };
        for worker in self.by_worker.values() {
            totals.packets_in += worker.inbound.packets();
            totals.octets_in += worker.inbound.octets();
            totals.packets_out += worker.outbound.packets();
            totals.octets_out += worker.outbound.octets();
        }
        totals
    }

    fn in_series(&self) -> ConnectionTotals {
        self.totals().minus(&self.base)
    }
}

impl ConnectionTotals {
    pub fn plus(&self, other: &ConnectionTotals) -> ConnectionTotals {
        self.combine(other, u64::saturating_add)
    }

    fn minus(&self, other: &ConnectionTotals) -> ConnectionTotals {
        self.combine(other, u64::saturating_sub)
    }

    fn combine(&self, other: &ConnectionTotals, operation: fn(u64, u64) -> u64) -> ConnectionTotals {
        ConnectionTotals {
            setups: operation(self.setups, other.setups),
            packets_in: operation(self.packets_in, other.packets_in),
            octets_in: operation(self.octets_in, other.octets_in),
            packets_out: operation(self.packets_out, other.packets_out),
            octets_out: operation(self.octets_out, other.octets_out),
        }
    }
}
