//! Fault injection. The seed determines each fault's kind, time, target and duration. Faults end automatically, and
//! several may overlap.
//!
//! Two kinds remove a node permanently, and its machine rejoins as a new node. At most a minority is being replaced at
//! any time, because entries acknowledged only by those nodes would be lost.

use raft::Role;
use raft::state::{Command, Draining};

use super::checker::Invariant;
use super::disk::Health;
use super::network::{Host, HostState, PathQuality};
use super::paths::PathLoss;
use super::profile::scaled;
use super::restore::{Hosts, Scope};
use super::world::World;

/// Range of a fault's duration. `PAUSE_MS` is the range of the time until the next fault.
const DURATION_MS: (u64, u64) = (20, 3_000);
const PAUSE_MS: (u64, u64) = (50, 2_500);
/// A run with only some kinds of faults divides both by this, to repeat them more often.
const FOCUSED_RATE: u64 = 4;
/// Draws after which the requested kinds are considered not to exist.
const DRAWS_MAX: usize = 10_000;

/// Entries kept behind a snapshot: so few that a node that was down needs the snapshot.
const KEPT_BEHIND_SNAPSHOT: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// kill -9, then a restart.
    Crash(Host),
    /// The machine loses power: its peers get no reset, and its high-water mark is lost.
    PowerCut(Host),
    /// A power cut of all machines.
    Blackout,
    /// SIGSTOP, SIGCONT.
    Stopped(Host),
    /// The packet worker stops, and the rest of the process runs.
    HungWorker(Host),
    /// A partition into two groups, given as a bit mask.
    Halves(u64),
    /// Each node reaches a different majority.
    MajorityRing,
    /// A path is cut in one direction.
    OneWay(Host, Host),
    /// One of two networks fails.
    PathLost(PathLoss),
    /// The switch port of one side, 0 for the outside, drops all frames to the host.
    DeadPort(Host, usize),
    /// Loss, delay and duplication on all paths.
    Rough,
    /// All packets to the host are delayed by this many milliseconds, about the length of a lease.
    HearsLate(Host, u64),
    /// The same for all packets from the host.
    HeardLate(Host, u64),
    SlowDisk(Host),
    /// No flush completes on the hosts of one storage system.
    StalledDisks(Hosts),
    /// Their writes fail for lack of space, except to the log. A snapshot is due meanwhile.
    FullDisks(Hosts),
    /// Every write fails, and the process exits on the first failure.
    BadDisk(Host),
    /// UTC steps forward or back.
    ClockJump(Host, i64),
    /// A snapshot, followed by a log purge.
    Compact(Host),
    Drain(Host),
    /// `pontoon leave`, repeated until it completes, then `join`.
    Leave(Host),
    /// The machine loses its disk and rejoins in place of the dead member.
    LostDisk(Host),
    /// The hosts' disks are copied while they run. The fault phase starts with a backup of all hosts.
    Backup(Hosts),
    /// The hosts stop, are restored from their backups, and start. The `rebooted` ones lose their high-water marks too.
    Restore {
        scope: Scope,
        hosts: Hosts,
        rebooted: Hosts,
    },
}

impl Fault {
    pub const KINDS: usize = 26;

    pub fn name(self) -> &'static str {
        match self {
            Fault::Crash(_) => "crash",
            Fault::PowerCut(_) => "power-cut",
            Fault::Blackout => "blackout",
            Fault::Stopped(_) => "stopped",
            Fault::HungWorker(_) => "hung-worker",
            Fault::Halves(_) => "halves",
            Fault::MajorityRing => "majority-ring",
            Fault::OneWay(..) => "one-way",
            Fault::PathLost(_) => "path-lost",
            Fault::DeadPort(..) => "dead-port",
            Fault::Rough => "rough",
            Fault::HearsLate(..) => "hears-late",
            Fault::HeardLate(..) => "heard-late",
            Fault::SlowDisk(_) => "slow-disk",
            Fault::StalledDisks(_) => "stalled-disks",
            Fault::FullDisks(_) => "full-disks",
            Fault::BadDisk(_) => "bad-disk",
            Fault::ClockJump(..) => "clock-jump",
            Fault::Compact(_) => "compact",
            Fault::Drain(_) => "drain",
            Fault::Leave(_) => "leave",
            Fault::LostDisk(_) => "lost-disk",
            Fault::Backup(_) => "backup",
            Fault::Restore { scope: Scope::Minority, .. } => "restore-minority",
            Fault::Restore { scope: Scope::Majority, .. } => "restore-majority",
            Fault::Restore { scope: Scope::All, .. } => "restore-all",
        }
    }
}

impl World {
    /// Ends expired faults, and starts a new one when it is due.
    pub fn advance_faults(&mut self) {
        let now = self.now;
        let expired: Vec<Fault> =
            self.faults.extract_if(.., |(until, _)| *until <= now).map(|(_, fault)| fault).collect();
        for fault in expired {
            self.log_event("end of", format!("{fault:?}"));
            self.checker.lock().search_files(&self.dir);
            self.end_fault(fault);
        }
        if now < self.next_fault {
            return;
        }
        let only = self.only_faults.clone();
        let rate = if only.is_empty() { 1 } else { FOCUSED_RATE };
        self.next_fault = now + scaled(self.rng.between(PAUSE_MS.0, PAUSE_MS.1)) / rate;
        let mut drawn = std::iter::repeat_with(|| self.draw_fault()).take(DRAWS_MAX);
        let fault = drawn
            .find(|it| only.is_empty() || only.iter().any(|name| name == it.name()))
            .expect("a known fault");
        // Two faults of one kind would end each other.
        let same = self.faults.iter().any(|(_, other)| other.name() == fault.name());
        let may_start = match fault {
            Fault::Leave(host) | Fault::LostDisk(host) => self.can_spare(host),
            Fault::Restore { scope, hosts, .. } => self.can_restore(scope, hosts),
            Fault::PathLost(_) => self.network.lock().networks > 1,
            _ => true,
        };
        if same || !may_start {
            return;
        }
        // A partition must last long enough for an isolated node to campaign.
        let rate = if matches!(fault, Fault::Halves(_)) { 1 } else { rate };
        let until = now + scaled(self.rng.between(DURATION_MS.0, DURATION_MS.1)) / rate;
        self.log_event("fault", format!("{fault:?} for {} ms", until - now));
        *self.counts.entry(fault.name()).or_default() += 1;
        self.start_fault(fault);
        self.faults.push((until, fault));
    }

    /// For self-tests that need a restore, restores all machines as the run's only fault. Returns whether it did.
    ///
    /// `Log`: the marks are restored with the disks, which defeats the protection. `Durable` and `Continuity`: the
    /// checker is notified only of a reboot, or not at all.
    pub fn inject_self_test_restore(&mut self) -> bool {
        let needs_one = [Invariant::Log, Invariant::Durable, Invariant::Continuity];
        let injected = needs_one.into_iter().any(|fault| self.checker.lock().is_injected(fault));
        if injected {
            // The backups must lack at least one committed entry.
            let before = self.checker.lock().commits;
            self.drain(0, Draining::No);
            self.run_until(DURATION_MS.1, |world| world.checker.lock().commits > before);
            let all = Hosts::first(self.hosts.len());
            self.restore(all, all);
        }
        injected
    }

    /// Ends all faults.
    pub fn end_all_faults(&mut self) {
        for (_, fault) in std::mem::take(&mut self.faults) {
            self.end_fault(fault);
        }
        self.network.lock().heal();
        self.log_event("all faults ended", String::new());
    }

    fn draw_fault(&mut self) -> Fault {
        let hosts = self.hosts.len();
        let host = self.rng.index(hosts);
        let other = (host + 1 + self.rng.index(hosts - 1)) % hosts;
        match self.rng.index(Fault::KINDS) {
            0 => Fault::Crash(host),
            1 => Fault::PowerCut(host),
            2 => Fault::Blackout,
            3 => Fault::Stopped(host),
            4 => Fault::Halves(self.rng.between(1, (1 << hosts) - 2)),
            5 => Fault::MajorityRing,
            6 => Fault::OneWay(host, other),
            7 => Fault::Rough,
            8 => Fault::SlowDisk(host),
            9 => Fault::BadDisk(host),
            10 => Fault::ClockJump(host, self.rng.between(0, 7_200_000) as i64 - 3_600_000),
            11 => Fault::Compact(host),
            12 => Fault::Drain(host),
            13 => Fault::Leave(host),
            14 => Fault::HearsLate(host, scaled(self.rng.between(20, 150))),
            15 => Fault::HeardLate(host, scaled(self.rng.between(20, 300))),
            16 => Fault::LostDisk(host),
            17 => Fault::Backup(self.draw_hosts()),
            18 => self.draw_restore(Scope::Minority),
            19 => self.draw_restore(Scope::Majority),
            20 => {
                let network = self.rng.index(2);
                Fault::PathLost(PathLoss { network, host: self.rng.chance(500).then_some(host) })
            }
            21 => Fault::DeadPort(host, self.rng.index(2)),
            22 => Fault::HungWorker(host),
            23 => Fault::StalledDisks(self.draw_hosts()),
            24 => Fault::FullDisks(self.draw_hosts()),
            _ => self.draw_restore(Scope::All),
        }
    }

    /// Returns whether `host` has a member that may be removed permanently while a majority of the voters remains.
    fn can_spare(&self, host: Host) -> bool {
        let gone = self.hosts.iter().filter(|host| host.retired_node.is_some()).count();
        let minority = (self.hosts.len() - 1) / 2;
        // A discontinuity could undo the membership change.
        let is_final = !self.checker.lock().restore_pending();
        is_final
            && gone < minority
            && self.hosts[host].retired_node.is_none()
            && self.network.lock().nodes[host].is_some()
    }

    pub fn start_fault(&mut self, fault: Fault) {
        let (now, hosts) = (self.now, self.hosts.len());
        match fault {
            Fault::Crash(host) => self.hosts[host].kill(now),
            Fault::PowerCut(host) => self.cut_power(host),
            Fault::Blackout => (0..hosts).for_each(|host| self.cut_power(host)),
            Fault::Stopped(host) => {
                let mut network = self.network.lock();
                if network.states[host] == HostState::Running {
                    network.set_state(host, HostState::Stopped);
                }
            }
            Fault::HungWorker(host) => self.hosts[host].hang_worker(true),
            Fault::Halves(one) => self.sever(|from, to| (one >> from ^ one >> to) & 1 == 1),
            Fault::MajorityRing => {
                // With three nodes, the middle one reaches both others.
                let is_cut = |distance: usize| distance == 2 || (hosts > 3 && hosts - distance == 2);
                self.sever(|from, to| is_cut(from.abs_diff(to)));
            }
            Fault::OneWay(from, to) => self.network.lock().sever(from, to),
            Fault::PathLost(loss) => self.network.lock().path_loss = Some(loss),
            Fault::DeadPort(host, side) => self.network.lock().dead_port = Some((host, side)),
            Fault::Rough => {
                let (loss_per_mille, max_ms) = (self.rng.between(5, 200), scaled(self.rng.between(2, 40)));
                let rough = PathQuality {
                    severed: false,
                    loss_per_mille,
                    duplicate_per_mille: 50,
                    delay_ms: (1, max_ms),
                };
                for path in self.network.lock().paths.iter_mut().flatten() {
                    *path = PathQuality { severed: path.severed, ..rough };
                }
                self.client_path = rough;
            }
            Fault::HearsLate(host, ms) => self.delay_to(host, (ms, ms)),
            Fault::HeardLate(host, ms) => self.delay_from(host, (ms, ms)),
            Fault::SlowDisk(host) => {
                let max_ms = scaled(self.rng.between(10, 200));
                self.hosts[host].disk.set_health(Health { flush_ms: (5, max_ms), broken: false });
            }
            Fault::BadDisk(host) => {
                self.hosts[host].disk.set_health(Health { broken: true, ..Health::GOOD });
            }
            Fault::StalledDisks(hosts) => {
                hosts.iter().for_each(|host| self.hosts[host].disk.set_stalled(true))
            }
            Fault::FullDisks(hosts) => {
                for host in hosts.iter() {
                    self.hosts[host].disk.set_full(true);
                    self.start_fault(Fault::Compact(host));
                }
            }
            Fault::ClockJump(host, ms) => self.hosts[host].utc_skew_ms = ms,
            Fault::Compact(host) => {
                if let Some(member) = self.hosts[host].member() {
                    self.hosts[host].spawn(now, async move {
                        // Without a quorum, this compaction is skipped.
                        let _ = member.cluster.compact(KEPT_BEHIND_SNAPSHOT).await;
                    });
                }
            }
            Fault::Drain(host) => self.drain(host, Draining::UntilUndrain),
            Fault::Leave(host) => self.retire(host),
            Fault::LostDisk(host) => {
                self.retire(host);
                self.hosts[host].lose_disk(now);
            }
            Fault::Backup(hosts) => self.back_up(hosts),
            Fault::Restore { hosts, rebooted, .. } => self.restore(hosts, rebooted),
        }
    }

    pub fn end_fault(&mut self, fault: Fault) {
        match fault {
            Fault::Crash(host) | Fault::PowerCut(host) | Fault::LostDisk(host) => self.start(host),
            Fault::Blackout => (0..self.hosts.len()).for_each(|host| self.start(host)),
            Fault::Stopped(host) => {
                let mut network = self.network.lock();
                if network.states[host] == HostState::Stopped {
                    network.set_state(host, HostState::Running);
                }
            }
            Fault::HungWorker(host) => self.hosts[host].hang_worker(false),
            Fault::Halves(_) | Fault::MajorityRing | Fault::OneWay(..) => {
                self.network.lock().paths.iter_mut().flatten().for_each(|path| path.severed = false);
            }
            Fault::Rough => {
                for path in self.network.lock().paths.iter_mut().flatten() {
                    *path = PathQuality { severed: path.severed, ..PathQuality::GOOD };
                }
                self.client_path = PathQuality::GOOD;
            }
            Fault::PathLost(_) => self.network.lock().path_loss = None,
            Fault::DeadPort(..) => self.network.lock().dead_port = None,
            Fault::HearsLate(host, _) => self.delay_to(host, PathQuality::GOOD.delay_ms),
            Fault::HeardLate(host, _) => self.delay_from(host, PathQuality::GOOD.delay_ms),
            Fault::SlowDisk(host) => self.hosts[host].disk.set_health(Health::GOOD),
            Fault::BadDisk(host) => {
                self.hosts[host].disk.set_health(Health::GOOD);
                self.start(host);
            }
            Fault::StalledDisks(hosts) => {
                hosts.iter().for_each(|host| self.hosts[host].disk.set_stalled(false))
            }
            Fault::FullDisks(hosts) => hosts.iter().for_each(|host| self.hosts[host].disk.set_full(false)),
            Fault::ClockJump(host, _) => self.hosts[host].utc_skew_ms = 0,
            // A leaving node keeps getting the command until it has left.
            Fault::Compact(_) | Fault::Leave(_) | Fault::Backup(_) => {}
            Fault::Restore { hosts, .. } => hosts.iter().for_each(|host| self.start(host)),
            Fault::Drain(host) => self.drain(host, Draining::No),
        }
    }

    /// Marks the node on `host` for permanent removal, which makes its backup useless.
    fn retire(&mut self, host: Host) {
        self.hosts[host].retired_node = self.network.lock().nodes[host];
        self.hosts[host].retired_at = self.now;
        self.hosts[host].backup = None;
        self.replacements += 1;
    }

    fn delay_to(&mut self, host: Host, delay_ms: (u64, u64)) {
        self.network.lock().paths.iter_mut().for_each(|from| from[host].delay_ms = delay_ms);
    }

    fn delay_from(&mut self, host: Host, delay_ms: (u64, u64)) {
        self.network.lock().paths[host].iter_mut().for_each(|path| path.delay_ms = delay_ms);
    }

    pub fn sever(&mut self, is_cut: impl Fn(Host, Host) -> bool) {
        let mut network = self.network.lock();
        for from in 0..self.hosts.len() {
            for to in (0..self.hosts.len()).filter(|to| *to != from && is_cut(from, *to)) {
                network.sever(from, to);
            }
        }
    }

    /// Proposes the drain state of `host` through the current leader, if there is one.
    pub(super) fn drain(&mut self, host: Host, draining: Draining) {
        let Some(node) = self.network.lock().nodes[host] else { return };
        let leads = |host: &Host| {
            let member = self.hosts[*host].member();
            member.is_some_and(|member| member.cluster.status().role == Role::Leader)
        };
        let Some(leader) = (0..self.hosts.len()).find(leads) else { return };
        let Some(member) = self.hosts[leader].member() else { return };
        self.hosts[leader].spawn(self.now, async move {
            // If it is refused or its outcome is unknown, `settle` retries.
            let _ = member.cluster.propose(Command::SetDraining { node, draining }).await;
        });
    }
}
