//! Backups of a machine's disk, restores and reboots, and which nodes are intact afterwards.
//!
//! A backup is a snapshot of a running machine: its flushed log and its data directory. The high-water mark is in neither.

use std::path::{Path, PathBuf};
use std::{fs, io};

use ipsec::mutants::Mutant;
use raft::continuity::era;
use raft::state::NodeId;

use super::checker::Invariant;
use super::disk::Content;
use super::faults::Fault;
use super::network::{Host, HostState};
use super::world::World;

/// A set of machines, as a bit mask.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Hosts(u64);

/// The number of machines that a restore affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Minority,
    /// Enough that the others are not a majority, but not all.
    Majority,
    All,
}

pub struct Backup {
    log: Content,
    dir: PathBuf,
    /// The value of `World::replacements` at the time of the backup.
    replacements: u64,
}

impl Hosts {
    pub fn first(count: usize) -> Hosts {
        Hosts((1 << count) - 1)
    }

    pub fn iter(self) -> impl Iterator<Item = Host> + Clone {
        (0..u64::BITS as usize).take_while(move |at| self.0 >> at != 0).filter(move |at| self.contains(*at))
    }

    fn contains(self, host: Host) -> bool {
        self.0 >> host & 1 == 1
    }
}

impl std::fmt::Debug for Hosts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl World {
    /// Draws a random non-empty set of machines.
    pub fn draw_hosts(&mut self) -> Hosts {
        Hosts(self.rng.between(1, Hosts::first(self.hosts.len()).0))
    }

    /// Draws a restore in which none, some or all of the machines reboot.
    pub fn draw_restore(&mut self, scope: Scope) -> Fault {
        let all = self.hosts.len() as u64;
        let minority = (all - 1) / 2;
        let count = match scope {
            Scope::Minority => self.rng.between(1, minority),
            Scope::Majority => self.rng.between(minority + 1, all - 1),
            Scope::All => all,
        };
        let mut hosts = Hosts(0);
        while u64::from(hosts.0.count_ones()) < count {
            hosts.0 |= 1 << self.rng.index(self.hosts.len());
        }
        let rebooted = Hosts(hosts.0 & [0, u64::MAX, self.rng.next()][self.rng.index(3)]);
        Fault::Restore { scope, hosts, rebooted }
    }

    /// Replaces the backups of those `hosts` that run a member.
    pub fn back_up(&mut self, hosts: Hosts) {
        if self.is_replacing_member() {
            return;
        }
        let with_mark = self.checker.lock().is_injected(Invariant::Log);
        for host in hosts.iter() {
            let host = &mut self.hosts[host];
            if host.member().is_none() {
                continue;
            }
            let dir = host.dir.with_extension("backup");
            replace_tree(&host.dir, &dir).expect("copy the data directory");
            if with_mark {
                replace_tree(&host.mark_dir, &dir.with_extension("mark")).expect("copy the high-water mark");
            }
            host.backup = Some(Backup { log: host.disk.image(), dir, replacements: self.replacements });
        }
    }

    /// A cluster that returns to an earlier membership needs an operator to readmit the newer members. So only a
    /// minority of an otherwise healthy cluster may be restored to a backup from before a member was replaced.
    pub fn can_restore(&self, scope: Scope, hosts: Hosts) -> bool {
        let any_backup = scope == Scope::Minority && self.all_intact();
        let fits = |backup: &Backup| any_backup || backup.replacements == self.replacements;
        !self.is_replacing_member()
            && hosts.iter().all(|host| self.hosts[host].backup.as_ref().is_some_and(fits))
    }

    /// Stops `hosts` and restores their backups. They stay down until the fault ends.
    pub fn restore(&mut self, hosts: Hosts, rebooted: Hosts) {
        let with_mark = self.checker.lock().is_injected(Invariant::Log);
        for index in hosts.iter() {
            match rebooted.contains(index) {
                true => self.cut_power(index),
                false => self.hosts[index].kill(self.now),
            }
            let host = &mut self.hosts[index];
            let backup = host.backup.as_ref().expect("every restored host has a backup");
            replace_tree(&backup.dir, &host.dir).expect("copy the backup");
            if with_mark {
                replace_tree(&backup.dir.with_extension("mark"), &host.mark_dir)
                    .expect("copy the high-water mark");
            }
            host.disk.restore(backup.log.clone());
            host.in_doubt = true;
            self.checker.lock().on_restore(host.disk.flushed().committed);
        }
    }

    /// Cuts the machine's power, which also erases its high-water mark.
    pub fn cut_power(&mut self, index: Host) {
        let host = &mut self.hosts[index];
        host.kill(self.now);
        // This mutant shows only when all nodes elect a leader after losing their votes. A new era's high term would
        // hide it.
        if !Mutant::LostVote.is_injected() {
            remove_tree(&host.mark_dir).expect("remove the high-water mark");
        }
        host.in_doubt = true;
        self.network.lock().set_state(index, HostState::Off);
        self.checker.lock().on_reboot();
    }

    /// Reports to the checker which nodes could elect a leader without a discontinuity.
    pub fn report_intact(&mut self) {
        // A member has applied its own start, which follows everything that its machine acknowledged before.
        self.hosts.iter_mut().for_each(|host| host.in_doubt &= host.member().is_none());
        let intact: Vec<Option<NodeId>> = (0..self.hosts.len()).map(|host| self.intact(host)).collect();
        let all = self.all_intact();
        let network = self.network.lock();
        let connected = |group: &Hosts| {
            group.iter().all(|from| group.iter().all(|to| from == to || network.is_good(from, to)))
        };
        let groups = (1..=Hosts::first(intact.len()).0).rev().map(Hosts).filter(connected);
        self.checker
            .lock()
            .track_intact(groups.filter_map(|it| it.iter().map(|host| intact[host]).collect()), all);
    }

    /// Returns the node on machine `index`, if it runs on a good disk with a verified log of the current era.
    fn intact(&self, index: Host) -> Option<NodeId> {
        let (host, current) = (&self.hosts[index], self.checker.lock().era());
        let bounds = host.disk.flushed();
        let in_era = [bounds.vote?.term, bounds.last?.term].map(era) == [current; 2];
        let network = self.network.lock();
        let works = network.states[index] == HostState::Running && host.disk.is_good();
        network.nodes[index].filter(|_| works && in_era && !host.in_doubt)
    }

    fn all_intact(&self) -> bool {
        (0..self.hosts.len()).all(|host| self.intact(host).is_some() && self.hosts[host].member().is_some())
    }

    fn is_replacing_member(&self) -> bool {
        self.hosts.iter().any(|host| host.retired_node.is_some())
    }
}

fn remove_tree(dir: &Path) -> io::Result<()> {
    if dir.exists() { fs::remove_dir_all(dir) } else { Ok(()) }
}

/// Makes `to` a copy of `from`, with the same permissions.
fn replace_tree(from: &Path, to: &Path) -> io::Result<()> {
    remove_tree(to)?;
    fs::create_dir(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        match entry.file_type()?.is_dir() {
            true => replace_tree(&from, &to)?,
            false => drop(fs::copy(&from, &to)?),
        }
    }
    Ok(())
}
