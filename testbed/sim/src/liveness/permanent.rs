//! After random faults, heals a majority of the voters, makes all other faults permanent, and requires service.
//!
//! A node that works in part can keep a healthy majority from serving, and a run that ends all faults never shows that.

use raft::state::Draining;

use super::service::Service;
use crate::faults::Fault;
use crate::filter::{Drops, Filter};
use crate::network::{Host, PathQuality};
use crate::profile::scaled;
use crate::world::World;

/// The kinds of faults of the first phase. The others change the members, or need an operator.
const KINDS: [&str; 18] = [
    "crash",
    "power-cut",
    "blackout",
    "stopped",
    "hung-worker",
    "halves",
    "majority-ring",
    "one-way",
    "path-lost",
    "dead-port",
    "rough",
    "hears-late",
    "heard-late",
    "slow-disk",
    "stalled-disks",
    "bad-disk",
    "compact",
    "drain",
];

/// The time in which the service must be back. It covers grown leases, restarts and the rekeys after a blackout.
const BOUND_MS: u64 = 15_000;

/// The same with own addresses, where a node keeps its tunnels for longer.
const OWN_BOUND_MS: u64 = 50_000;

/// The time for which the service must last.
const OBSERVED_MS: u64 = 6_000;

/// The mean time between two changes of the filters.
const FILTER_INTERVAL_MS: u64 = 500;

impl World {
    /// Runs random faults for `storm_ms`, and returns the time from the healing until the service was back.
    pub fn run_permanent_faults(&mut self, storm_ms: u64) -> u64 {
        if !self.form() {
            self.require(Err("the cluster does not form".into()));
            return 0;
        }
        // The network checks need a first success.
        self.run_until(1_500, |_| false);
        self.only_faults = KINDS.map(str::to_owned).into();
        let end = self.now + storm_ms;
        while self.now < end && !self.has_violation() {
            self.advance_faults();
            if self.rng.between(1, FILTER_INTERVAL_MS) == 1 {
                let host = self.rng.index(self.hosts.len());
                self.replace_filters(host);
            }
            self.tick();
        }
        let majority = self.draw_majority();
        self.heal_only(&majority);

        let is_own = self.hosts[0].own_address.is_some();
        let (since, bound_ms) = (self.now, scaled(if is_own { OWN_BOUND_MS } else { BOUND_MS }));
        let mut service = Service::new(self);
        service.run_until_calm(self, OBSERVED_MS, since + bound_ms);
        let failure = service.last_failure();
        let outage_ms = failure.at.saturating_sub(since);
        if outage_ms > bound_ms {
            self.require(Err(format!("{} {outage_ms} ms after {majority:?} were healed", failure.what)));
        }
        if is_own { 0 } else { outage_ms }
    }

    /// Gives the links of `host` other filters: none, some, or one kind on all of them.
    fn replace_filters(&mut self, host: Host) {
        let drops = Drops::ALL[self.rng.index(Drops::ALL.len())];
        let per_mille = [0, 400, 1_000][self.rng.index(3)];
        let mut filters = Vec::new();
        for peer in (0..self.hosts.len()).filter(|peer| *peer != host) {
            let ends = [(host, peer), (peer, host)].into_iter().filter(|_| self.rng.chance(per_mille));
            filters.extend(ends.map(|(from, to)| Filter { from, to, network: None, drops }));
        }
        self.log_event("filters of", format!("machine {host}: {filters:?}"));
        let all = &mut self.network.lock().filters.0;
        all.retain(|filter| filter.from != host && filter.to != host);
        all.extend(filters);
    }

    /// Returns a smallest majority. It has a gateway, because there is at most one witness.
    fn draw_majority(&mut self) -> Vec<Host> {
        let mut hosts: Vec<Host> = (0..self.hosts.len()).collect();
        while hosts.len() > self.hosts.len() / 2 + 1 {
            hosts.remove(self.rng.index(hosts.len()));
        }
        hosts
    }

    /// Ends the faults of `majority` and of the links within it.
    fn heal_only(&mut self, majority: &[Host]) {
        self.log_event("healed", format!("{majority:?}"));
        let is_outside = |host: Host| !majority.contains(&host);
        for (_, fault) in std::mem::take(&mut self.faults) {
            match fault {
                Fault::Crash(host)
                | Fault::PowerCut(host)
                | Fault::Stopped(host)
                | Fault::HungWorker(host)
                | Fault::DeadPort(host, _)
                | Fault::BadDisk(host)
                    if is_outside(host) => {}
                Fault::Halves(_) | Fault::MajorityRing | Fault::OneWay(..) => {}
                Fault::Blackout | Fault::StalledDisks(_) => {}
                _ => self.end_fault(fault),
            }
        }
        for host in (0..self.hosts.len()).filter(|host| is_outside(*host)) {
            match self.rng.index(4) {
                0 => self.hosts[host].disk.set_stalled(true),
                1 => self.replace_filters(host),
                _ => {}
            }
        }
        for &host in majority {
            self.hosts[host].disk.set_stalled(false);
            self.start(host);
            self.drain(host, Draining::No);
            let mut network = self.network.lock();
            majority.iter().for_each(|to| network.paths[host][*to] = PathQuality::GOOD);
            network.filters.0.retain(|filter| is_outside(filter.from) || is_outside(filter.to));
        }
    }
}
