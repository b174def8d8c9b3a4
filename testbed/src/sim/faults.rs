//! What goes wrong in a run: which fault, when, to whom and for how long follows from the seed. Each ends by itself, and
//! several may go on at a time.
//!
//! Two of them take a node away for good, and its machine comes back as another one. Of those there is never more than a
//! minority on the way: what only they had acknowledged would be lost.

use raft::Role;
use raft::state::{Command, Draining};

use super::checker::Invariant;
use super::disk::Health;
use super::network::{Host, Life, Way};
use super::profile::stretched;
use super::restore::{Hosts, Scope};
use super::world::World;

/// How long faults last, and how long until the next one begins.
const LASTS_MS: (u64, u64) = (20, 3_000);
const PAUSE_MS: (u64, u64) = (50, 2_500);

/// Entries that stay behind a snapshot here: so few that who was away needs the snapshot.
const KEPT_BEHIND_SNAPSHOT: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// kill -9, and a start.
    Crash(Host),
    /// The machine goes out: its connections notice nothing, and its high-water mark is lost.
    PowerCut(Host),
    /// All of them at once.
    Blackout,
    /// SIGSTOP, SIGCONT.
    Stopped(Host),
    /// Two parts that do not reach each other.
    Halves(u64),
    /// Each reaches a majority, and no two of them the same.
    MajorityRing,
    /// One direction only.
    OneWay(Host, Host),
    /// Loss, delay, repetition on all ways.
    Rough,
    /// All that the others send to it comes so many milliseconds late: around the length of a lease.
    HearsLate(Host, u64),
    /// The same with all that it sends.
    HeardLate(Host, u64),
    SlowDisk(Host),
    /// Every write fails; the process ends with the first one.
    BadDisk(Host),
    /// UTC steps, there or back.
    ClockJump(Host, i64),
    /// A snapshot, and the log behind it goes.
    Compact(Host),
    Drain(Host),
    /// `pontoon leave`, given again until it is done, then `join`.
    Leave(Host),
    /// The machine loses its disk, and comes in the place of the dead member.
    LostDisk(Host),
    /// Their disks are copied while they run. The storm begins with a backup of all.
    Backup(Hosts),
    /// They stop, get their backups back, and start. The `rebooted` ones lose their high-water marks too.
    Restore {
        scope: Scope,
        hosts: Hosts,
        rebooted: Hosts,
    },
}

impl Fault {
    pub const KINDS: usize = 21;

    pub fn name(self) -> &'static str {
        match self {
            Fault::Crash(_) => "crash",
            Fault::PowerCut(_) => "power-cut",
            Fault::Blackout => "blackout",
            Fault::Stopped(_) => "stopped",
            Fault::Halves(_) => "halves",
            Fault::MajorityRing => "majority-ring",
            Fault::OneWay(..) => "one-way",
            Fault::Rough => "rough",
            Fault::HearsLate(..) => "hears-late",
            Fault::HeardLate(..) => "heard-late",
            Fault::SlowDisk(_) => "slow-disk",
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
    /// Ends the faults that are over, and begins another one when it is time.
    pub fn storm(&mut self) {
        let now = self.now;
        let over: Vec<Fault> =
            self.faults.extract_if(.., |(until, _)| *until <= now).map(|(_, fault)| fault).collect();
        for fault in over {
            self.tell("end of", format!("{fault:?}"));
            self.judge.lock().search_files(&self.dir);
            self.end(fault);
        }
        if now < self.next_fault {
            return;
        }
        self.next_fault = now + stretched(self.dice.between(PAUSE_MS.0, PAUSE_MS.1));
        let fault = self.draw();
        // Two of a kind would end each other.
        let same = self.faults.iter().any(|(_, other)| other.name() == fault.name());
        let may_begin = match fault {
            Fault::Leave(host) | Fault::LostDisk(host) => self.can_spare(host),
            Fault::Restore { scope, hosts, .. } => self.can_restore(scope, hosts),
            _ => true,
        };
        if same || !may_begin {
            return;
        }
        let until = now + stretched(self.dice.between(LASTS_MS.0, LASTS_MS.1));
        self.tell("fault", format!("{fault:?} for {} ms", until - now));
        *self.counts.entry(fault.name()).or_default() += 1;
        self.begin(fault);
        self.faults.push((until, fault));
    }

    /// The planted faults that need a restore get one of all machines, as their only fault. Returns whether this run has one.
    ///
    /// `Log`: the marks are restored with the disks, which defeats the protection. `Durable` and `Continuity`: the judge is
    /// told only of a reboot, or of nothing.
    pub fn plant_restore(&mut self) -> bool {
        let needs_one = [Invariant::Log, Invariant::Durable, Invariant::Continuity];
        let planted = needs_one.into_iter().any(|fault| self.judge.lock().is_planted(fault));
        if planted {
            // The backups must lack at least one committed entry.
            let before = self.judge.lock().commits;
            self.drain(0, Draining::No);
            self.pass(LASTS_MS.1, |world| world.judge.lock().commits > before);
            let all = Hosts::first(self.hosts.len());
            self.restore(all, all);
        }
        planted
    }

    /// All is well from now on.
    pub fn calm(&mut self) {
        for (_, fault) in std::mem::take(&mut self.faults) {
            self.end(fault);
        }
        self.network.lock().heal();
        self.tell("all is well", String::new());
    }

    fn draw(&mut self) -> Fault {
        let hosts = self.hosts.len();
        let host = self.dice.index(hosts);
        let other = (host + 1 + self.dice.index(hosts - 1)) % hosts;
        match self.dice.index(Fault::KINDS) {
            0 => Fault::Crash(host),
            1 => Fault::PowerCut(host),
            2 => Fault::Blackout,
            3 => Fault::Stopped(host),
            4 => Fault::Halves(self.dice.between(1, (1 << hosts) - 2)),
            5 => Fault::MajorityRing,
            6 => Fault::OneWay(host, other),
            7 => Fault::Rough,
            8 => Fault::SlowDisk(host),
            9 => Fault::BadDisk(host),
            10 => Fault::ClockJump(host, self.dice.between(0, 7_200_000) as i64 - 3_600_000),
            11 => Fault::Compact(host),
            12 => Fault::Drain(host),
            13 => Fault::Leave(host),
            14 => Fault::HearsLate(host, stretched(self.dice.between(20, 150))),
            15 => Fault::HeardLate(host, stretched(self.dice.between(20, 300))),
            16 => Fault::LostDisk(host),
            17 => Fault::Backup(self.draw_hosts()),
            18 => self.draw_restore(Scope::Minority),
            19 => self.draw_restore(Scope::Majority),
            _ => self.draw_restore(Scope::All),
        }
    }

    /// Whether the node on `host` may go for good: it is one, and a majority of those that vote remains.
    fn can_spare(&self, host: Host) -> bool {
        let gone = self.hosts.iter().filter(|host| host.gone.is_some()).count();
        let minority = (self.hosts.len() - 1) / 2;
        // A discontinuity could undo the change of members.
        let is_final = !self.judge.lock().restore_pending();
        is_final
            && gone < minority
            && self.hosts[host].gone.is_none()
            && self.network.lock().nodes[host].is_some()
    }

    fn begin(&mut self, fault: Fault) {
        let (now, hosts) = (self.now, self.hosts.len());
        match fault {
            Fault::Crash(host) => self.hosts[host].kill(now),
            Fault::PowerCut(host) => self.cut_power(host),
            Fault::Blackout => (0..hosts).for_each(|host| self.cut_power(host)),
            Fault::Stopped(host) => {
                let mut network = self.network.lock();
                if network.lives[host] == Life::Runs {
                    network.set_life(host, Life::Stopped);
                }
            }
            Fault::Halves(one) => self.sever(|from, to| (one >> from ^ one >> to) & 1 == 1),
            Fault::MajorityRing => {
                // Of three the one in the middle reaches both.
                let parted = |distance: usize| distance == 2 || (hosts > 3 && hosts - distance == 2);
                self.sever(|from, to| parted(from.abs_diff(to)));
            }
            Fault::OneWay(from, to) => self.network.lock().sever(from, to),
            Fault::Rough => {
                let (loss_per_mille, most) = (self.dice.between(5, 200), stretched(self.dice.between(2, 40)));
                let rough = Way { severed: false, loss_per_mille, twice_per_mille: 50, delay_ms: (1, most) };
                for way in self.network.lock().ways.iter_mut().flatten() {
                    *way = Way { severed: way.severed, ..rough };
                }
                self.clients_way = rough;
            }
            Fault::HearsLate(host, ms) => self.delay_to(host, (ms, ms)),
            Fault::HeardLate(host, ms) => self.delay_from(host, (ms, ms)),
            Fault::SlowDisk(host) => {
                let most = stretched(self.dice.between(10, 200));
                self.hosts[host].disk.set_health(Health { flush_ms: (5, most), broken: false });
            }
            Fault::BadDisk(host) => {
                self.hosts[host].disk.set_health(Health { broken: true, ..Health::GOOD });
            }
            Fault::ClockJump(host, ms) => self.hosts[host].utc_skew_ms = ms,
            Fault::Compact(host) => {
                if let Some(member) = self.hosts[host].member() {
                    self.hosts[host].spawn(now, async move {
                        // Without a quorum there is none this time.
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

    fn end(&mut self, fault: Fault) {
        match fault {
            Fault::Crash(host) | Fault::PowerCut(host) | Fault::LostDisk(host) => self.start(host),
            Fault::Blackout => (0..self.hosts.len()).for_each(|host| self.start(host)),
            Fault::Stopped(host) => {
                let mut network = self.network.lock();
                if network.lives[host] == Life::Stopped {
                    network.set_life(host, Life::Runs);
                }
            }
            Fault::Halves(_) | Fault::MajorityRing | Fault::OneWay(..) => {
                self.network.lock().ways.iter_mut().flatten().for_each(|way| way.severed = false);
            }
            Fault::Rough => {
                for way in self.network.lock().ways.iter_mut().flatten() {
                    *way = Way { severed: way.severed, ..Way::GOOD };
                }
                self.clients_way = Way::GOOD;
            }
            Fault::HearsLate(host, _) => self.delay_to(host, Way::GOOD.delay_ms),
            Fault::HeardLate(host, _) => self.delay_from(host, Way::GOOD.delay_ms),
            Fault::SlowDisk(host) => self.hosts[host].disk.set_health(Health::GOOD),
            Fault::BadDisk(host) => {
                self.hosts[host].disk.set_health(Health::GOOD);
                self.start(host);
            }
            Fault::ClockJump(host, _) => self.hosts[host].utc_skew_ms = 0,
            // Who leaves is told so until it is gone.
            Fault::Compact(_) | Fault::Leave(_) | Fault::Backup(_) => {}
            Fault::Restore { hosts, .. } => hosts.iter().for_each(|host| self.start(host)),
            Fault::Drain(host) => self.drain(host, Draining::No),
        }
    }

    /// The node on `host` goes for good, so its backup is of no use.
    fn retire(&mut self, host: Host) {
        self.hosts[host].gone = self.network.lock().nodes[host];
        self.hosts[host].backup = None;
        self.replacements += 1;
    }

    fn delay_to(&mut self, host: Host, delay_ms: (u64, u64)) {
        self.network.lock().ways.iter_mut().for_each(|from| from[host].delay_ms = delay_ms);
    }

    fn delay_from(&mut self, host: Host, delay_ms: (u64, u64)) {
        self.network.lock().ways[host].iter_mut().for_each(|way| way.delay_ms = delay_ms);
    }

    fn sever(&mut self, parted: impl Fn(Host, Host) -> bool) {
        let mut network = self.network.lock();
        for from in 0..self.hosts.len() {
            for to in (0..self.hosts.len()).filter(|to| *to != from && parted(from, *to)) {
                network.sever(from, to);
            }
        }
    }

    /// An administrator asks until it is so.
    fn drain(&mut self, host: Host, draining: Draining) {
        let Some(node) = self.network.lock().nodes[host] else { return };
        let leads = |host: &Host| {
            let member = self.hosts[*host].member();
            member.is_some_and(|member| member.cluster.status().role == Role::Leader)
        };
        let Some(leader) = (0..self.hosts.len()).find(leads) else { return };
        let Some(member) = self.hosts[leader].member() else { return };
        self.hosts[leader].spawn(self.now, async move {
            // Where it is refused or unknown, `settle` asks again.
            let _ = member.cluster.propose(Command::SetDraining { node, draining }).await;
        });
    }
}
