//! The real packet table and directory, kept in sync with the records as the daemon does it.
//!
//! The daemon also suspends expired Child SAs while it cannot commit. Here every commit has an outcome in time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use crypto::rng::Rng;
use ipsec::admission;
use ipsec::esp::{Arrival, Event, Flow, Install, Origin, Table};
use ipsec::peer_address::Following;
use ipsec::policy::{Gateway, Selector};
use ipsec::record::{ChildRecord, IkeRecord};
use ipsec::types::{ChildSpi, Millis, Segment, Spi};
use node_datapath::DatapathHandle;
use node_datapath::destinations::ChildRoutes;
use raft_state::State;

use crate::config::{self, GATEWAY_NAT_T};
use crate::fault::Fault;
use crate::work;

pub struct Tables {
    /// A handle without workers. It has the directory, and the counters that the engines read.
    pub worker: DatapathHandle,
    table: Table,
    installed: BTreeMap<Spi, Arc<IkeRecord>>,
}

impl Default for Tables {
    fn default() -> Tables {
        let (worker, ..) = node_datapath::prepare(Vec::new()).expect("no worker needs a socket");
        Tables { worker, table: Table::new(), installed: BTreeMap::new() }
    }
}

impl Tables {
    pub fn serve_all(&mut self, state: &State) {
        for segment in Segment::all() {
            self.table.serve(segment, state.segment(segment).epoch).expect("the table is new");
        }
    }

    /// Follows a change to the record `spi`. `policy` is the configuration, and the UTC time at which it is applied.
    pub fn sync(&mut self, state: &State, spi: Spi, policy: (&Gateway, Millis), rng: &mut dyn Rng) {
        work::bounded("the packet table", || self.install(state, spi, policy, rng));
        let entry = || ChildRoutes::default().entry(state, spi);
        work::bounded("the directory", || self.worker.directory().update([entry()]));
    }

    fn install(&mut self, state: &State, spi: Spi, policy: (&Gateway, Millis), rng: &mut dyn Rng) {
        let before = self.installed.remove(&spi);
        if let Some(record) = state.record(spi) {
            let connection = policy.0.connection(&record.connection);
            let known =
                before.as_ref().filter(|before| (before.path, before.phase) == (record.path, record.phase));
            for child in
                record.children.iter().filter(|it| known.is_none_or(|old| !old.children.contains(it)))
            {
                let install = Install {
                    routing: admission::routing(None, record),
                    following: connection.map_or(Following::Never, |it| Following::of(it, record)),
                    stats: self.worker.stats(child.spi_in),
                    ..Install::new(spi, admitted(record, child, policy), record.path)
                };
                self.table.install(install, rng).expect("a committed Child SA is valid");
            }
            self.installed.insert(spi, record.clone());
        }
        let children = before.iter().flat_map(|before| &before.children);
        for gone in children.filter(|child| state.sas().ike_of(child.spi_in).is_none()) {
            self.table.remove(gone.spi_in).expect("the Child SA was installed");
        }
    }

    /// Returns the inner packets that an ESP packet delivers or releases, and the table's events.
    pub fn open(&mut self, mut packet: Vec<u8>, peer: SocketAddr, now: Millis) -> (Vec<Vec<u8>>, Vec<Event>) {
        let origin = Origin { local: GATEWAY_NAT_T, udp: true };
        let arrivals = [Arrival { range: 0..packet.len(), peer, tos: 0 }];
        let mut delivered = Vec::new();
        self.table.fragments().expire(now);
        self.table.open(now, origin, &mut packet, &arrivals, &mut |arena, range| {
            delivered.push(arena[range].to_vec());
        });
        delivered.extend(self.table.take_released().into_iter().map(|(_, fragment)| fragment.into_vec()));
        (delivered, self.table.events().collect())
    }

    /// Returns the inbound SPI of the Child SA that carries `inner`, and the ESP packet.
    pub fn seal(&mut self, inner: &[u8], now: Millis) -> Option<(ChildSpi, Vec<u8>)> {
        let index = self.table.select(&Flow::of(inner).ok()?).ok()?;
        let mut sealer = self.table.sealer(index, now).ok()?;
        let mut packet = vec![0; sealer.sealed_len(inner.len())];
        sealer.seal(inner, &mut packet).ok()?;
        Some((sealer.child().spi_in(), packet))
    }
}

/// Returns `child` with only the selectors that the configuration admits.
fn admitted(record: &IkeRecord, child: &ChildRecord, (gateway, utc): (&Gateway, Millis)) -> ChildRecord {
    if Fault::AnySource.is_planted() && record.connection != "bystander" {
        return ChildRecord {
            remote_ts: vec![Selector::network(config::network("0.0.0.0/0"))],
            ..child.clone()
        };
    }
    let restricted = match admission::admit(gateway, record, utc) {
        Ok(connection) => admission::restricted(gateway, connection, record, child),
        Err(_) => Some(Default::default()),
    };
    let Some((local_ts, remote_ts)) = restricted else { return child.clone() };
    ChildRecord { local_ts, remote_ts, ..child.clone() }
}
