//! The routes that children have learned from a routing daemon (docs/clients/bgp.md).
//!
//! ```text
//!   unknown ──> announced: sent into the child <──> withdrawn: still guarded (I8) ── ForgetRoutes ──> unknown
//! ```
//!
//! Routes belong to a child of the configuration and not to an SA, so they outlast rekeys and handovers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use imbl::OrdMap;
use ipsec::policy::{Network, Routing};
use ipsec::record::{ChildPhase, Guard, IkeRecord, Phase};
use ipsec::types::{Epoch, Incarnation};

use super::State;
use super::codec::{self, DecodeError, required};
use super::limits::{GUARDED_PER_CHILD_MAX, GUARDED_TOTAL_MAX};
use super::outcome::{Effect, Refusal, Touched};
use super::version::check_name;
use crate::proto::command as pb;

/// A child of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChildName {
    pub connection: String,
    pub child: String,
}

/// Prefixes, each with `true` if it is announced and `false` if it is withdrawn.
pub type Prefixes = BTreeMap<Network, bool>;

/// Changes the routes of a child. The guard keeps a deposed owner from withdrawing them.
#[derive(Clone, Debug, PartialEq)]
pub struct LearnRoutes {
    pub guard: Guard,
    pub name: ChildName,
    /// `None` removes all prefixes, because the child no longer learns routes.
    pub changes: Option<Prefixes>,
}

#[derive(Clone, Debug, Default)]
pub struct LearnedRoutes {
    /// No entry is empty.
    pub(super) table: OrdMap<ChildName, Arc<Prefixes>>,
    /// Derived from `table` on first use.
    redundant: Arc<OnceLock<BTreeSet<Vec<ChildName>>>>,
}

impl LearnedRoutes {
    pub fn iter(&self) -> impl Iterator<Item = (&ChildName, &Prefixes)> {
        self.table.iter().map(|(name, prefixes)| (name, &**prefixes))
    }

    pub fn get(&self, name: &ChildName) -> Option<&Prefixes> {
        self.table.get(name).map(|prefixes| &**prefixes)
    }

    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Returns the number of further prefixes that the child can have.
    pub fn room(&self, name: &ChildName) -> usize {
        let total: usize = self.table.values().map(|prefixes| prefixes.len()).sum();
        (GUARDED_TOTAL_MAX - total).min(GUARDED_PER_CHILD_MAX - self.get(name).map_or(0, Prefixes::len))
    }

    /// Returns true if a connection other than the named one has a prefix, announced or withdrawn, that contains `ip`. A default
    /// route and its two halves do not count.
    pub fn routes_elsewhere(&self, ip: IpAddr, connection: &str) -> bool {
        let networks: Vec<Network> = (2..=128).map_while(|prefix| Network::containing(ip, prefix)).collect();
        let mut others = self.iter().filter(|(name, _)| name.connection != connection);
        others.any(|(_, prefixes)| networks.iter().any(|network| prefixes.contains_key(network)))
    }

    /// Adds the announced routes of a child to its configured ones.
    pub fn added_to(&self, mut routing: Routing, connection: &str, child: &str) -> Routing {
        if let Some(routes) = routing.routes.as_mut().filter(|_| !self.is_empty()) {
            let prefixes = self.get(&ChildName::new(connection, child)).into_iter().flatten();
            routes.extend(prefixes.filter(|(_, announced)| **announced).map(|(prefix, _)| *prefix));
        }
        routing
    }

    /// Returns the groups of children that have learned the same prefix.
    pub fn redundant(&self) -> &BTreeSet<Vec<ChildName>> {
        self.redundant.get_or_init(|| {
            let mut by_prefix: BTreeMap<Network, Vec<&ChildName>> = BTreeMap::new();
            for (name, prefixes) in self.iter() {
                prefixes.keys().for_each(|prefix| by_prefix.entry(*prefix).or_default().push(name));
            }
            let groups: BTreeSet<_> = by_prefix.into_values().filter(|group| group.len() > 1).collect();
            groups.into_iter().map(|group| group.into_iter().cloned().collect()).collect()
        })
    }

    /// Removes the withdrawn prefixes of a connection.
    pub(super) fn forget(&mut self, connection: &str) {
        for (name, prefixes) in self.clone().iter().filter(|(name, _)| name.connection == connection) {
            let mut kept = prefixes.clone();
            kept.retain(|_, announced| *announced);
            self.set(name, kept);
        }
    }

    pub(super) fn records(&self) -> impl Iterator<Item = pb::Routes> {
        self.iter().map(|(name, prefixes)| encode(name, prefixes))
    }

    pub(super) fn restore(&mut self, record: pb::Routes) -> Result<(), &'static str> {
        let (name, prefixes) = decode(record).map_err(|_| "a malformed learned route")?;
        self.merge(&name, &prefixes).map_err(|_| "invalid learned routes")
    }

    fn merge(&mut self, name: &ChildName, changes: &Prefixes) -> Result<(), Refusal> {
        check_name(&name.connection).and(check_name(&name.child))?;
        let mut prefixes = self.get(name).cloned().unwrap_or_default();
        let limit = prefixes.len() + self.room(name);
        prefixes.extend(changes);
        if prefixes.len() > limit {
            return Err(Refusal::TooLarge);
        }
        self.set(name, prefixes);
        Ok(())
    }

    fn set(&mut self, name: &ChildName, prefixes: Prefixes) {
        self.redundant = Arc::default();
        if prefixes.is_empty() {
            self.table.remove(name);
        } else {
            self.table.insert(name.clone(), Arc::new(prefixes));
        }
    }
}

impl State {
    pub fn learned(&self) -> &LearnedRoutes {
        &self.learned
    }

    /// Returns the IKE SA that carries the outbound packets of a child: the one with its newest Child SA.
    pub fn tunnel_of(&self, name: &ChildName) -> Option<&IkeRecord> {
        let newest = |record: &IkeRecord| {
            let live = record.children.iter().filter(|it| !matches!(it.phase, ChildPhase::Closing { .. }));
            live.filter(|it| it.name == name.child).map(|it| it.established_at).max()
        };
        let open =
            self.sas.of_connection(&name.connection).filter(|it| !matches!(it.phase, Phase::Closing { .. }));
        let (_, spi) = open.filter_map(|record| Some((newest(record)?, record.spi))).max()?;
        self.sas.get(spi).map(|record| &**record)
    }

    pub(super) fn learn_routes(&mut self, learn: &LearnRoutes) -> Result<(Effect, Vec<Touched>), Refusal> {
        self.segments.check_guard(&learn.guard, &self.members)?;
        match &learn.changes {
            Some(changes) => self.learned.merge(&learn.name, changes)?,
            None => self.learned.set(&learn.name, Prefixes::new()),
        }
        // The destinations of these SAs have changed.
        let sas = self.sas.of_connection(&learn.name.connection).map(|record| Touched::Ike(record.spi));
        Ok((Effect::Done, sas.chain([Touched::Routes]).collect()))
    }
}

impl ChildName {
    pub fn new(connection: &str, child: &str) -> ChildName {
        ChildName { connection: connection.to_owned(), child: child.to_owned() }
    }
}

impl std::fmt::Display for ChildName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.connection, self.child)
    }
}

impl From<&LearnRoutes> for pb::LearnRoutes {
    fn from(it: &LearnRoutes) -> Self {
        pb::LearnRoutes {
            segment: it.guard.segment.0.into(),
            epoch: it.guard.epoch.0,
            incarnation: it.guard.incarnation.0,
            changes: Some(encode(&it.name, it.changes.as_ref().unwrap_or(&Prefixes::new()))),
            removes_all: it.changes.is_none(),
        }
    }
}

impl TryFrom<pb::LearnRoutes> for LearnRoutes {
    type Error = DecodeError;
    fn try_from(it: pb::LearnRoutes) -> Result<Self, DecodeError> {
        let (segment, incarnation) = (codec::segment(it.segment)?, Incarnation(it.incarnation));
        let guard = Guard { segment, epoch: Epoch(it.epoch), incarnation };
        let (name, changes) = decode(required(it.changes, "the learned routes")?)?;
        Ok(LearnRoutes { guard, name, changes: (!it.removes_all).then_some(changes) })
    }
}

pub(super) fn encode(name: &ChildName, prefixes: &Prefixes) -> pb::Routes {
    let prefix = |(network, announced): (&Network, &bool)| pb::Prefix {
        address: match network.address {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        },
        length: network.prefix.into(),
        announced: *announced,
    };
    let ChildName { connection, child } = name.clone();
    pb::Routes { connection, child, prefixes: prefixes.iter().map(prefix).collect() }
}

fn decode(routes: pb::Routes) -> Result<(ChildName, Prefixes), DecodeError> {
    let prefix = |it: &pb::Prefix| {
        let address = match <[u8; 4]>::try_from(&it.address[..]) {
            Ok(bytes) => IpAddr::from(bytes),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(&it.address[..]).ok()?),
        };
        let network = Network::containing(address, u8::try_from(it.length).ok()?)?;
        (network.address == address).then_some((network, it.announced))
    };
    let prefixes: Option<Prefixes> = routes.prefixes.iter().map(prefix).collect();
    let name = ChildName { connection: routes.connection, child: routes.child };
    Ok((name, prefixes.ok_or(DecodeError::Malformed("a prefix"))?))
}
