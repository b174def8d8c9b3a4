//! An IKE SA as the packet worker has it, and the commands that bring the worker from one version to the next.
//!
//! A Child SA is installed with only the selectors that the active configuration admits. One that is not admitted stays
//! installed without selectors, to keep its sealing key and replay window for a rollback.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipsec::admission::{self, Denial};
use ipsec::esp::{Install, Replay};
use ipsec::peer_address::Following;
use ipsec::policy::access::{Peer, Permit};
use ipsec::policy::{Gateway, Routing, Sizing};
use ipsec::record::{Block, ChildRecord, IkeRecord};
use ipsec::types::{ChildSpi, Millis};
use node_datapath::SegmentStats;
use node_observe::usage::WorkerCounters;
use raft::state::State;

pub(super) struct Installed {
    /// Shared with the replicated state.
    record: Arc<IkeRecord>,
    /// The Child SAs whose selectors differ from the record's, each with the reason.
    restricted: Vec<(ChildRecord, &'static str)>,
    /// The routing of the children that do not have the default, by name. Many Child SAs may share thousands of routes.
    routed: BTreeMap<String, Routing>,
    following: Following,
    sizing: Sizing,
    permit: Option<Permit>,
}

impl Installed {
    /// Restricts `record` to what `gateway` admits at the time `utc`.
    pub fn new(record: &Arc<IkeRecord>, state: &State, gateway: &Gateway, utc: Millis) -> Installed {
        let connection = (!record.children.is_empty()).then(|| admission::admit(gateway, record, utc));
        let restrict = |child: &ChildRecord| {
            let ((local_ts, remote_ts), denial) = match connection? {
                Ok(connection) => {
                    (admission::restricted(gateway, connection, record, child)?, Denial::Children)
                }
                Err(denial) => (Default::default(), denial),
            };
            Some((ChildRecord { local_ts, remote_ts, ..child.clone() }, denial.text()))
        };
        let route = |name: &String| {
            let policy = connection?.ok()?.children.iter().find(|policy| policy.name == *name)?;
            let routing = admission::routing(Some(&policy.routing), record);
            let routing = state.learned().added_to(routing, &record.connection, name);
            (routing != Routing::default()).then(|| (name.clone(), routing))
        };
        let names: BTreeSet<&String> = record.children.iter().map(|child| &child.name).collect();
        let permit = connection
            .and_then(Result::ok)
            .filter(|it| it.has_rules)
            .map(|it| gateway.access.permit(&Peer::of(record, state.user_of(record), it, gateway)));
        Installed {
            permit,
            routed: names.into_iter().filter_map(route).collect(),
            record: record.clone(),
            following: connection
                .and_then(Result::ok)
                .map_or(Following::Never, |it| Following::of(it, record)),
            sizing: connection.and_then(Result::ok).map(|connection| connection.sizing).unwrap_or_default(),
            restricted: record.children.iter().filter_map(restrict).collect(),
        }
    }

    /// Removes all selectors of the Child SAs in `expired`.
    pub fn suspending(mut self, expired: &[ChildSpi]) -> Installed {
        for child in expired.iter().filter_map(|&spi_in| self.record.child(spi_in)) {
            let suspended = ChildRecord { local_ts: Vec::new(), remote_ts: Vec::new(), ..child.clone() };
            self.restricted.insert(0, (suspended, "its lifetime has ended"));
        }
        self
    }

    /// Takes a later version of the record if that changes nothing for the worker. Returns whether it did.
    pub fn follow(&mut self, record: &Arc<IkeRecord>) -> bool {
        let old = &self.record;
        let is_same = self.restricted.is_empty()
            && (old.phase, old.path) == (record.phase, record.path)
            && old.requested_child() == record.requested_child()
            && old.children == record.children;
        if is_same {
            self.record = record.clone();
        }
        is_same
    }

    pub fn record(&self) -> &IkeRecord {
        &self.record
    }

    /// Returns the Child SAs with their admitted selectors.
    pub fn children(&self) -> impl Iterator<Item = &ChildRecord> {
        self.record.children.iter().map(|child| self.restriction(child.spi_in).map_or(child, |(it, _)| it))
    }

    /// Returns the Child SAs that are new or have changed since `before`, with empty replay windows. A stale Child SA
    /// is never installed: its sequence numbers and replay window may have been rolled back.
    pub fn installs(
        &self,
        before: Option<&Installed>,
        state: &State,
        gateway: &Gateway,
        stats: &SegmentStats,
        worker_counters: &WorkerCounters,
    ) -> Vec<Install> {
        let (record, mut installs) = (&self.record, Vec::new());
        let rerouted = before.map(|before| self.rerouted_since(before)).unwrap_or_default();
        for child in self.children().filter(|child| !state.stale().has_child(child.spi_in)) {
            let known =
                before.and_then(|before| before.children().find(|known| known.spi_in == child.spi_in));
            if known == Some(child)
                && before.is_some_and(|before| {
                    before.record.path == record.path
                        && !rerouted.contains(&child.name)
                        && before.following == self.following
                        && before.sizing == self.sizing
                        && before.permit == self.permit
                })
            {
                continue;
            }
            self.log_changes(known, child, gateway.revision);
            let connection = gateway.connection(&record.connection);
            let policy =
                connection.and_then(|it| it.children.iter().find(|policy| policy.name == child.name));
            installs.push(Install {
                ike: record.spi,
                child: child.clone(),
                routing: self.routed.get(&child.name).cloned().unwrap_or_default(),
                path: record.path,
                following: self.following,
                rekey_octets: policy.map_or(0, |policy| policy.rekey_bytes),
                sizing: self.sizing,
                permit: self.permit.clone(),
                replay: Replay::Fresh,
                stats: stats.get_or_create(child.spi_in),
                group_counters: connection.map(|connection| worker_counters.of(&connection.name)),
            });
        }
        installs
    }

    /// Returns the names of the children whose routing differs from that in `before`.
    fn rerouted_since<'a>(&'a self, before: &'a Installed) -> BTreeSet<&'a String> {
        let names: BTreeSet<&String> = self.routed.keys().chain(before.routed.keys()).collect();
        names.into_iter().filter(|name| self.routed.get(*name) != before.routed.get(*name)).collect()
    }

    fn log_changes(&self, known: Option<&ChildRecord>, child: &ChildRecord, revision: u64) {
        if let Some((_, reason)) = self.restriction(child.spi_in)
            && known
                .is_none_or(|known| known.local_ts != child.local_ts || known.remote_ts != child.remote_ts)
        {
            tracing::info!(ike = %self.record.spi, child = %child.spi_in, revision, reason, "dropping traffic that the configuration does not admit");
        }
        if known.is_none_or(|known| known.block != child.block) {
            let Block { epoch, first, last } = child.block;
            tracing::debug!(target: "pontoon::block", spi_out = %child.spi_out, %epoch, %first, %last, "block granted");
        }
    }

    fn restriction(&self, spi_in: ChildSpi) -> Option<&(ChildRecord, &'static str)> {
        self.restricted.iter().find(|(child, _)| child.spi_in == spi_in)
    }
}
