//! Follows the children with `start = "always"` of whose networks a peer has accepted only a part.
//!
//! The rest is requested when traffic needs it, so its packets must reach the connection's segment as those of a trap do.
//! Matching all such children instead would cost every packet without an SA a search through them.

use std::collections::{BTreeMap, BTreeSet};

use ipsec::policy::{Child, Connection, Gateway, Selector, Start};
use ipsec::record::IkeRecord;
use ipsec::types::Spi;
use raft_state::State;

use super::traps::Trap;

/// The connections of the IKE SAs that have a narrowed child.
#[derive(Debug, Default)]
pub struct NarrowedChildren(BTreeMap<Spi, String>);

impl NarrowedChildren {
    /// Follows a change of these IKE SAs. Returns true if `traps` may have changed.
    pub fn update(&mut self, state: &State, gateway: &Gateway, spis: impl Iterator<Item = Spi>) -> bool {
        let mut has_changed = false;
        for spi in spis {
            has_changed |= match state.record(spi).filter(|record| is_narrowed(record, gateway)) {
                Some(record) => self.0.insert(spi, record.connection.clone()).is_none(),
                None => self.0.remove(&spi).is_some(),
            };
        }
        has_changed
    }

    /// Compares all IKE SAs again, after a snapshot or a change of the configuration.
    pub fn reload(&mut self, state: &State, gateway: &Gateway) {
        self.0.clear();
        let permanent = gateway.connections.iter().filter(|connection| connection.starts_always());
        let records = permanent.flat_map(|connection| state.sas().of_connection(&connection.name));
        self.update(state, gateway, records.map(|record| record.spi));
    }

    /// Returns the networks of the permanent children of these connections.
    pub fn traps(&self, gateway: &Gateway) -> Vec<Trap> {
        let names: BTreeSet<&String> = self.0.values().collect();
        let connections = names.into_iter().filter_map(|name| gateway.connection(name));
        connections.flat_map(|it| permanent(it).map(move |child| Trap::new(gateway, it, child))).collect()
    }
}

fn permanent(connection: &Connection) -> impl Iterator<Item = &Child> {
    connection.children.iter().filter(|child| connection.start_of(child) == Start::Always)
}

fn is_narrowed(record: &IkeRecord, gateway: &Gateway) -> bool {
    let Some(connection) = gateway.connection(&record.connection) else { return false };
    permanent(connection).any(|policy| {
        let mut sas = record.children.iter().filter(|sa| sa.name == policy.name);
        sas.any(|sa| has_part(&sa.local_ts, &policy.local_ts) || has_part(&sa.remote_ts, &policy.remote_ts))
    })
}

/// Returns true if one of the `agreed` selectors is only a part of a `configured` one.
fn has_part(agreed: &[Selector], configured: &[Selector]) -> bool {
    let is_part = |it: &Selector| !configured.contains(it) && configured.iter().any(|whole| whole.covers(it));
    agreed != configured && agreed.iter().any(is_part)
}
