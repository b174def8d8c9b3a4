//! One lasting fault of one node. Consecutive seeds go through the product of resource, direction, extent and role.
//!
//! The seed also chooses the machines, the steering, the networks, and an operation that follows the fault.

use raft::state::Draining;

use super::service::Service;
use crate::filter::{Drops, Filter};
use crate::network::Host;
use crate::profile::scaled;
use crate::rng::SimRng;
use crate::world::World;

/// The time after a fault, or after an operation during it, from which every probe must succeed.
const BOUND_MS: u64 = 3_000;

/// What the start of a healthy node adds. It sends no probes, so a leader that keeps it from starting is found only by a
/// timeout of 2.5 s. A failed transfer may precede that.
const START_MS: u64 = 5_500;

/// The same if it needs a new era, which is followed by the rekeys of all tunnels.
const BOOT_MS: u64 = 15_000;

/// The time for which a node with its own address keeps its tunnels at least, and at most.
const OWN_KEPT_MS: u64 = 30_000;
const OWN_BOUND_MS: u64 = 38_000;

/// The time for which the service must last.
const OBSERVED_MS: u64 = 3_000;

const SET_UP_TIMEOUT_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Disk,
    Link(Drops, Direction, Extent),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Inbound,
    Outbound,
    Both,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extent {
    AllPeers,
    OnePeer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    LeaderAndHolder,
    Leader,
    Holder,
    /// Neither of them. It may be the witness.
    Follower,
    /// It joins after the fault has begun.
    Newcomer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Steering {
    /// The holder relays.
    Announce,
    /// ESP reaches its owner without the relay, as with `shared-mac` or forwarding in the kernel.
    Direct,
    External,
    Own,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    None,
    /// Of a healthy gateway.
    Drain,
    /// Of a healthy machine.
    Join,
    /// Of the faulty node.
    Restart,
    /// Of a healthy node that has stopped when the fault began. It may complete the majority.
    Start,
    /// The same after a power cut, so that its log is unverified.
    Boot,
}

const OPERATIONS: [Operation; 6] = [
    Operation::None,
    Operation::Drain,
    Operation::Join,
    Operation::Restart,
    Operation::Start,
    Operation::Boot,
];

/// One run.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    fault: Fault,
    role: Role,
    voters: usize,
    has_witness: bool,
    steering: Steering,
    operation: Operation,
}

/// Returns every fault in every role.
fn product() -> Vec<(Fault, Role)> {
    let mut faults = vec![Fault::Disk];
    for drops in Drops::ALL {
        for direction in [Direction::Inbound, Direction::Outbound, Direction::Both] {
            faults.extend([Extent::AllPeers, Extent::OnePeer].map(|it| Fault::Link(drops, direction, it)));
        }
    }
    let roles = [Role::LeaderAndHolder, Role::Leader, Role::Holder, Role::Follower, Role::Newcomer];
    roles.into_iter().flat_map(|role| faults.iter().map(move |fault| (*fault, role))).collect()
}

impl Case {
    pub fn of(seed: u64) -> Case {
        // A stride that is prime to the product's size gives a short series a sample of all faults and roles.
        const STRIDE: u64 = 47;
        let (product, mut rng) = (product(), SimRng::derive(seed, "case"));
        let (fault, role) = product[(seed * STRIDE % product.len() as u64) as usize];
        let operation = match role {
            Role::Newcomer => Operation::None,
            _ => OPERATIONS[rng.index(OPERATIONS.len())],
        };
        let voters = if role == Role::Newcomer { [1, 2, 3][rng.index(3)] } else { [3, 3, 5][rng.index(3)] };
        let steering = match rng.index(20) {
            0 => Steering::Own,
            1..6 => Steering::External,
            6..9 => Steering::Direct,
            _ => Steering::Announce,
        };
        let case = Case { fault, role, voters, has_witness: false, steering, operation };
        // The witness is the last machine, and so is one that joins.
        Case { has_witness: case.machines().0 == voters && rng.chance(400), ..case }
    }

    /// Returns the number of machines, and whether the last is a witness.
    pub fn machines(self) -> (usize, bool) {
        let has_newcomer = self.role == Role::Newcomer || self.operation == Operation::Join;
        (self.voters + usize::from(has_newcomer), self.has_witness)
    }
}

impl World {
    /// Runs `case`, and returns the time from the fault or the operation until the service was back.
    pub fn run_single_fault(&mut self, case: Case) -> u64 {
        self.log_event("case", format!("{case:?}"));
        let outcome = self.survive(case).map_err(|what| format!("{case:?}: {what}"));
        let outage_ms = *outcome.as_ref().unwrap_or(&0);
        self.require(outcome.map(drop));
        outage_ms
    }

    fn survive(&mut self, case: Case) -> Result<u64, String> {
        self.sprays = case.steering == Steering::External;
        self.delivers_to_owner = case.steering == Steering::Direct;
        if case.steering == Steering::Own {
            self.use_own_addresses();
        }
        let victim = self.set_up(case)?;
        let mut service = Service::new(self);
        service.run_until_calm(self, 0, self.now + scaled(SET_UP_TIMEOUT_MS));

        let (began, owned) = (self.now, self.owned_by(victim));
        let affected = self.inject(case, victim);
        let drained = self.operate(case, victim, &mut service);
        let (since, is_own) = (self.now, case.steering == Steering::Own);
        if is_own && case.fault == Fault::Disk && matches!(case.operation, Operation::None | Operation::Boot)
        {
            service.run(self, OWN_KEPT_MS - (since - began));
            if self.owned_by(victim) < owned {
                return Err(format!("the node has lost its tunnels {} ms after the stall", self.now - began));
            }
        }
        let mut bound_ms = scaled(if is_own { OWN_BOUND_MS } else { BOUND_MS });
        bound_ms += match case.operation {
            Operation::Start => scaled(START_MS),
            Operation::Boot => scaled(BOOT_MS),
            _ => 0,
        };
        service.run(self, BOUND_MS);
        // A grown lease adds its time: once to the takeover, and twice to the patience with a connection.
        let growth = self.members().map(|(_, it)| it.node.peer_monitor.own_status().lease.growth_ms).max();
        bound_ms += 3 * growth.unwrap_or(0);
        service.run_until_calm(self, OBSERVED_MS, since + bound_ms);
        let failure = service.last_failure();
        let outage_ms = failure.at.saturating_sub(since);
        if outage_ms > bound_ms {
            return Err(format!("{} after {outage_ms} ms", failure.what));
        }
        // A node that joins over a faulty link may have been promoted just now.
        if case.operation == Operation::Join {
            self.run_until(BOUND_MS, |world| world.check_only_one_is_out(victim, affected, drained).is_ok());
        }
        self.check_only_one_is_out(victim, affected, drained)?;
        Ok(if is_own { 0 } else { outage_ms })
    }

    /// Forms the cluster, and returns the machine that has the role of `case`.
    fn set_up(&mut self, case: Case) -> Result<Host, String> {
        let gateways = case.voters - usize::from(case.has_witness);
        let is_even = |world: &World| (0..gateways).all(|host| world.owned_by(host) >= 256 / gateways);
        if !self.form_first(case.voters) || !self.run_until(SET_UP_TIMEOUT_MS, is_even) {
            return Err("the cluster does not form".into());
        }
        // The neighbours follow the last move.
        self.run_until(100, |_| false);
        let holder = self.holder;
        let is_together = case.role == Role::LeaderAndHolder
            || matches!(case.role, Role::Follower | Role::Newcomer) && self.rng.chance(500);
        let leader = if is_together { holder } else { (holder + 1) % gateways };
        self.make_leader(leader)?;
        let followers: Vec<Host> = (0..case.voters).filter(|host| ![holder, leader].contains(host)).collect();
        Ok(match case.role {
            Role::LeaderAndHolder | Role::Holder => holder,
            Role::Leader => leader,
            Role::Follower => followers[self.rng.index(followers.len())],
            Role::Newcomer => case.voters,
        })
    }

    fn make_leader(&mut self, host: Host) -> Result<(), String> {
        let node = self.network.lock().nodes[host].ok_or("the machine is not a member")?;
        for (other, member) in self.members().filter(|(other, _)| *other != host) {
            self.hosts[other]
                .spawn(self.now, async move { drop(member.cluster.transfer_leader(node).await) });
        }
        let leads = |world: &World| world.members().all(|(_, it)| it.cluster.status().leader == Some(node));
        self.run_until(SET_UP_TIMEOUT_MS, leads).then_some(()).ok_or_else(|| "the transfer fails".into())
    }

    /// Starts the fault. Returns the peer, if it is that of a single link.
    fn inject(&mut self, case: Case, victim: Host) -> Option<Host> {
        let Fault::Link(drops, direction, extent) = case.fault else {
            self.log_event("the disk stalls on", self.hosts[victim].name());
            self.hosts[victim].disk.set_stalled(true);
            return None;
        };
        let mut peers: Vec<Host> = (0..self.hosts.len()).filter(|host| *host != victim).collect();
        if extent == Extent::OnePeer {
            peers = vec![peers[self.rng.index(peers.len())]];
        }
        // With two networks, the fault is on the preferred one, or on both.
        let network = self.rng.chance(500).then_some(0);
        self.log_event("the fault begins on", format!("machine {victim}, to {peers:?}, network {network:?}"));
        let filters = &mut self.network.lock().filters.0;
        for &peer in &peers {
            if direction != Direction::Outbound {
                filters.push(Filter { from: peer, to: victim, network, drops });
            }
            if direction != Direction::Inbound {
                filters.push(Filter { from: victim, to: peer, network, drops });
            }
        }
        // A witness gets no large datagrams, so beside it their loss can be the fault of a single link.
        let is_affected = |peer: &Host| drops != Drops::SomeLarge || !self.hosts[*peer].witness;
        match peers.into_iter().filter(is_affected).collect::<Vec<_>>()[..] {
            [peer] if extent == Extent::OnePeer || drops == Drops::SomeLarge => Some(peer),
            _ => None,
        }
    }

    /// Starts the operation of `case`, before or after the cluster has reacted. Returns the machine that it drains.
    fn operate(&mut self, case: Case, victim: Host, service: &mut Service) -> Option<Host> {
        if matches!(case.operation, Operation::Start | Operation::Boot) {
            let healthy: Vec<Host> = (0..case.voters).filter(|host| *host != victim).collect();
            let host = healthy[self.rng.index(healthy.len())];
            if case.operation == Operation::Boot {
                self.cut_power(host)
            } else {
                self.hosts[host].kill(self.now)
            }
        }
        if case.operation != Operation::None {
            let delay_ms = self.rng.between(0, BOUND_MS);
            service.run(self, delay_ms);
            self.log_event("operation", format!("{:?}", case.operation));
        }
        if case.operation == Operation::Restart {
            self.hosts[victim].kill(self.now);
        }
        (0..self.hosts.len()).for_each(|host| self.start(host));
        let healthy = (0..case.voters).filter(|host| *host != victim && !self.hosts[*host].witness);
        let drained = healthy.max().filter(|_| case.operation == Operation::Drain)?;
        self.drain(drained, Draining::UntilUndrain);
        Some(drained)
    }

    /// Fails if a healthy gateway has no segments. Of the two ends of a faulty link, either may be without.
    fn check_only_one_is_out(
        &self,
        victim: Host,
        peer: Option<Host>,
        drained: Option<Host>,
    ) -> Result<(), String> {
        let is_out = |host: &Host| {
            let votes = |it: crate::process::Member| it.cluster.status().voters.contains(&it.cluster.node());
            let machine = &self.hosts[*host];
            !machine.witness
                && machine.member().is_some_and(votes)
                && Some(*host) != drained
                && self.owned_by(*host) == 0
        };
        match (0..self.hosts.len()).filter(is_out).collect::<Vec<_>>()[..] {
            [] => Ok(()),
            [host] if host == victim || Some(host) == peer => Ok(()),
            ref hosts => Err(format!("the machines {hosts:?} have no segments, and {victim} is faulty")),
        }
    }

    /// Returns the number of segments that the log assigns to the node on `host`.
    pub fn owned_by(&self, host: Host) -> usize {
        let node = self.network.lock().nodes[host];
        node.map_or(0, |node| self.checker.lock().state().segments().owned_by(node).count())
    }
}
