//! Measures until when the cluster fails to serve: traffic, logins, rekeys, commits and the segments themselves.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ipsec::types::Segment;
use parking_lot::Mutex;

use crate::client::SimClient;
use crate::network::{Host, HostState};
use crate::profile::{scaled, steps};
use crate::rng::SimRng;
use crate::world::World;

/// The time in which a probe must succeed. It covers one retransmission of a client.
const PATIENCE_MS: u64 = 600;

/// The interval of logins, of commits on each owner, and of the router's health checks.
const PROBE_INTERVAL_MS: u64 = 200;

const REKEY_INTERVAL_MS: u64 = 1_000;

/// The clients that keep logging in. Each has a turn every `PATIENCE_MS`.
const VISITORS: u64 = PATIENCE_MS / PROBE_INTERVAL_MS;

/// The start of the last probe that has failed, and what failed.
#[derive(Clone, Debug, Default)]
pub struct Failure {
    pub at: u64,
    pub what: String,
}

pub struct Service {
    /// The clients from this index on are visitors.
    first_visitor: usize,
    /// For each of the other clients, when its last rekey began.
    rekeys: Vec<u64>,
    /// Clients count too. With own addresses they do not, because they may dial the faulty node.
    checks_clients: bool,
    /// The segments that were not served at the last probe.
    unserved: BTreeSet<Segment>,
    failure: Arc<Mutex<Failure>>,
}

impl Service {
    /// Adds the visitors to `world`, and ends the random actions of its clients.
    pub fn new(world: &mut World) -> Service {
        let first_visitor = world.clients.len();
        let node_addresses = world.clients[0].node_addresses.clone();
        for index in (first_visitor as u64..).take(VISITORS as usize) {
            let mut visitor = SimClient::new(index, true, SimRng::derive(world.rng.next(), "visitor"));
            visitor.node_addresses.clone_from(&node_addresses);
            world.clients.push(visitor);
        }
        world.settled = true;
        let (rekeys, checks_clients) = (vec![0; first_visitor], node_addresses.is_empty());
        Service { first_visitor, rekeys, checks_clients, unserved: BTreeSet::new(), failure: Arc::default() }
    }

    pub fn last_failure(&self) -> Failure {
        self.failure.lock().clone()
    }

    /// Advances `world` by `ms` under the probes.
    pub fn run(&mut self, world: &mut World, ms: u64) {
        let end = world.now + scaled(ms);
        while world.now < end && !world.has_violation() {
            world.tick();
            if world.now % scaled(PROBE_INTERVAL_MS) < steps(1) {
                world.unready = (0..world.hosts.len()).filter(|host| !is_ready(world, *host)).collect();
                self.probe_owners(world);
                self.probe_login(world);
                self.probe_tunnels(world);
            }
        }
    }

    /// Runs until no probe has failed for `calm_ms`, or one fails that began after `deadline`.
    pub fn run_until_calm(&mut self, world: &mut World, calm_ms: u64, deadline: u64) {
        let started = world.now;
        let is_calm = |world: &World, at: u64| world.now >= at.max(started) + scaled(calm_ms + PATIENCE_MS);
        loop {
            let at = self.last_failure().at;
            if at > deadline || is_calm(world, at) || world.has_violation() {
                return;
            }
            self.run(world, PROBE_INTERVAL_MS);
        }
    }

    /// Every segment has an owner that serves it, and whose proposals commit.
    fn probe_owners(&mut self, world: &World) {
        let (state, now) = (world.checker.lock().state().clone(), world.now);
        let mut served = BTreeSet::new();
        for (host, member) in world.members() {
            let owned = state.segments().owned_by(member.cluster.node()).map(|(segment, _)| segment);
            let owned: Vec<Segment> = owned.collect();
            if owned.is_empty() || !has_lease(world, host) {
                continue;
            }
            served.extend(owned.into_iter().filter(|segment| member.node.mailboxes.get(*segment).is_some()));
            let (failure, name) = (self.failure.clone(), world.hosts[host].name());
            world.hosts[host].spawn(now, async move {
                let patience = Duration::from_millis(scaled(PATIENCE_MS));
                if !matches!(tokio::time::timeout(patience, member.cluster.barrier()).await, Ok(Ok(()))) {
                    record(&failure, now, format!("{name} owns segments, and cannot commit"));
                }
            });
        }
        // A planned move closes a segment for a moment, so only a second miss counts.
        let unserved: BTreeSet<Segment> = Segment::all().filter(|it| !served.contains(it)).collect();
        let lasting = unserved.intersection(&self.unserved).count();
        if lasting > 0 {
            record(&self.failure, now, format!("{lasting} segments are not served"));
        }
        self.unserved = unserved;
    }

    fn probe_login(&self, world: &mut World) {
        let (now, patience_ms) = (world.now, scaled(PATIENCE_MS));
        let turn = (now / scaled(PROBE_INTERVAL_MS) % VISITORS) as usize;
        let visitor = &mut world.clients[self.first_visitor + turn];
        if self.checks_clients && !visitor.is_up() {
            record(&self.failure, now.saturating_sub(patience_ms), "a login fails".to_owned());
        }
        visitor.start_over(now);
    }

    fn probe_tunnels(&mut self, world: &mut World) {
        let (now, mut out) = (world.now, Vec::new());
        let overdue = now.saturating_sub(scaled(PATIENCE_MS));
        for (index, rekeyed_at) in self.rekeys.iter_mut().enumerate() {
            let client = &mut world.clients[index];
            if !client.has_psk || !self.checks_clients {
                continue;
            }
            if client.answered_at < overdue {
                record(&self.failure, overdue, format!("the tunnel of client {index} is silent"));
            } else if client.is_rekeying() && *rekeyed_at < overdue {
                record(&self.failure, overdue, format!("the rekey of client {index} does not end"));
            }
            if !client.is_rekeying() && now >= *rekeyed_at + scaled(REKEY_INTERVAL_MS) {
                *rekeyed_at = now;
                client.rekey(now, &world.checker, &mut out);
                world.send_from_client(index, &mut out);
            }
        }
    }
}

fn record(failure: &Mutex<Failure>, at: u64, what: String) {
    let mut last = failure.lock();
    if at >= last.at {
        *last = Failure { at, what };
    }
}

fn has_lease(world: &World, host: Host) -> bool {
    let now = world.hosts[host].monotonic(world.now);
    world.network.lock().states[host] == HostState::Running
        && world.hosts[host].node().is_some_and(|node| node.worker.lease().holds(now))
}

/// Stands for `/readyz`, of which the simulation runs only some checks.
fn is_ready(world: &World, host: Host) -> bool {
    let member = world.hosts[host].member();
    let member = member.filter(|it| !it.node.peer_monitor.is_unproven_learner(&it.cluster));
    member.is_some_and(|it| it.node.observe.unready(None).is_none()) && has_lease(world, host)
}
