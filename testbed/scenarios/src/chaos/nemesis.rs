//! The faults of a chaos run, and how each is healed.
//!
//! ```text
//!   halves            1 2 | 3 4 5        the seed picks the minority
//!   majority-ring     1-2-3-4-5-1        each node reaches a different majority
//!   bridge            1 2 - 3 - 4 5      only one node reaches all others
//!   mute, one-way     the leader cannot send; the leader cannot receive
//!   deaf              the leader receives no datagrams, but its connections work
//!   path-lost         the first of two paths between all nodes fails; a run with this fault has two throughout
//!   leader, owner     isolated on the cluster network; the clients still reach it
//!   killed, stopped   kill -9 of one or two nodes; SIGSTOP, then SIGCONT
//!   wiped, gone       a node loses its disk, or leaves; a new member replaces it
//!   restored          a minority is killed and restarts on an older copy of its disk
//!   restored-rebooted the same, and its high-water marks are lost
//!   restored-majority the same for a majority without the leader, and without a reboot
//!   starved           one busy loop per node, which also slows the switch
//!   rough, slow       on all paths: loss, duplication, corruption, reordering; delay and a rate limit
//!   distant           round trips of 150 ms on all paths
//!   pauses, bursts    the owner is suspended, or isolated, three times for longer than its profile's lease
//!   disk-slow         each flush of the leader's log takes 250 ms
//!   disk-failing      a flush fails: the node must exit
//!   disk-full         the same with a full disk
//!   clocks            clocks set hours ahead on two nodes and hours behind on two, then reset
//!   combined          one killed, one isolated, one with a slow disk, one with a skewed clock, on a bad network
//!   everything        one leaves; then, starved on a bad network, one is wiped, one killed, one stopped, and one is
//!                     isolated with a slow disk and a skewed clock, which leaves no majority
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use crypto::rng::Rng;
use testbed_net::world::clock;
use testbed_net::world::cluster::paths::LinkPath;
use testbed_net::world::disk::{DiskFault, DiskFaultGuard};
use testbed_net::world::switch::Impairment;
use testbed_support::now_us;
use testbed_support::outcome::Stop;

use super::restored::Restore;
use crate::prelude::*;

/// A path with a low rate of every kind of damage.
pub(super) const LOSSY_PATH: Impairment = Impairment {
    cut: false,
    cut_datagrams: false,
    lost: 0.02,
    duplicated: 0.02,
    corrupted: 0.005,
    delay: Duration::ZERO,
    jitter: Duration::from_millis(3),
    rate: None,
};

const SLOW_DISK: DiskFault = DiskFault::Slow(Duration::from_millis(250));

const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(150);

/// The length of each pause or burst, and of the time after it. The lease has grown to cover the last one.
const INTERRUPTION: Duration = Duration::from_millis(500);
const INTERRUPTIONS: usize = 3;

const COMPOUND_NODES_MIN: usize = 5;

/// Maximum delay between the faults of `everything`, so that each hits while the cluster is still handling the previous
/// one.
const STAGGER_MS_MAX: u32 = 800;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Nemesis {
    Halves,
    MajorityRing,
    Bridge,
    Mute,
    OneWay,
    Deaf,
    PathLost,
    LeaderAlone,
    OwnerAlone,
    Killed,
    Stopped,
    Wiped,
    Gone,
    Starved,
    Rough,
    Slow,
    DiskSlow,
    DiskFailing,
    DiskFull,
    Clocks,
    Combined,
    Everything,
    Restored,
    RestoredRebooted,
    RestoredMajority,
    Distant,
    Pauses,
    Bursts,
}

impl Nemesis {
    pub const ALL: [Nemesis; 28] = [
        Nemesis::Halves,
        Nemesis::MajorityRing,
        Nemesis::Bridge,
        Nemesis::Mute,
        Nemesis::OneWay,
        Nemesis::Deaf,
        Nemesis::PathLost,
        Nemesis::LeaderAlone,
        Nemesis::OwnerAlone,
        Nemesis::Killed,
        Nemesis::Stopped,
        Nemesis::Wiped,
        Nemesis::Gone,
        Nemesis::Starved,
        Nemesis::Rough,
        Nemesis::Slow,
        Nemesis::DiskSlow,
        Nemesis::DiskFailing,
        Nemesis::DiskFull,
        Nemesis::Clocks,
        Nemesis::Combined,
        Nemesis::Everything,
        Nemesis::Restored,
        Nemesis::RestoredRebooted,
        Nemesis::RestoredMajority,
        Nemesis::Distant,
        Nemesis::Pauses,
        Nemesis::Bursts,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Nemesis::Halves => "halves",
            Nemesis::MajorityRing => "majority-ring",
            Nemesis::Bridge => "bridge",
            Nemesis::Mute => "mute",
            Nemesis::OneWay => "one-way",
            Nemesis::Deaf => "deaf",
            Nemesis::PathLost => "path-lost",
            Nemesis::LeaderAlone => "leader-alone",
            Nemesis::OwnerAlone => "owner-alone",
            Nemesis::Killed => "killed",
            Nemesis::Stopped => "stopped",
            Nemesis::Wiped => "wiped",
            Nemesis::Gone => "gone",
            Nemesis::Starved => "starved",
            Nemesis::Rough => "rough",
            Nemesis::Slow => "slow",
            Nemesis::DiskSlow => "disk-slow",
            Nemesis::DiskFailing => "disk-failing",
            Nemesis::DiskFull => "disk-full",
            Nemesis::Clocks => "clocks",
            Nemesis::Combined => "combined",
            Nemesis::Everything => "everything",
            Nemesis::Restored => "restored",
            Nemesis::RestoredRebooted => "restored-rebooted",
            Nemesis::RestoredMajority => "restored-majority",
            Nemesis::Distant => "distant",
            Nemesis::Pauses => "pauses",
            Nemesis::Bursts => "bursts",
        }
    }

    /// Returns whether it cuts paths between nodes.
    pub fn cuts_paths(self) -> bool {
        matches!(
            self,
            Nemesis::Halves
                | Nemesis::MajorityRing
                | Nemesis::Bridge
                | Nemesis::Mute
                | Nemesis::OneWay
                | Nemesis::Deaf
                | Nemesis::PathLost
                | Nemesis::LeaderAlone
                | Nemesis::OwnerAlone
                | Nemesis::Combined
        )
    }

    /// Returns whether it combines several faults.
    fn is_compound(self) -> bool {
        matches!(self, Nemesis::Combined | Nemesis::Everything)
    }

    /// Returns whether a majority can keep serving during the fault.
    pub fn leaves_majority(self) -> bool {
        !matches!(self, Nemesis::Everything | Nemesis::RestoredMajority)
    }

    /// Returns a skip with the reason if this machine lacks a required tool or the cluster has too few nodes.
    pub fn require(self, nodes: usize) -> Result {
        if self.is_compound() && nodes < COMPOUND_NODES_MIN {
            return Err(Stop::Skipped(format!("requires {COMPOUND_NODES_MIN} nodes")));
        }
        if self.is_compound() || matches!(self, Nemesis::DiskSlow | Nemesis::DiskFailing | Nemesis::DiskFull)
        {
            exec::require("strace")?;
        }
        if self.skews_clocks() {
            clock::require()?;
        }
        Ok(())
    }

    pub fn skews_clocks(self) -> bool {
        self.is_compound() || self == Nemesis::Clocks
    }

    /// Returns whether a process exits and restarts on its data.
    pub fn restarts(self) -> bool {
        self.is_compound()
            || self.restores()
            || matches!(self, Nemesis::Killed | Nemesis::DiskFailing | Nemesis::DiskFull)
    }

    /// Returns whether disks are restored to older copies.
    pub fn restores(self) -> bool {
        matches!(self, Nemesis::Restored | Nemesis::RestoredRebooted | Nemesis::RestoredMajority)
    }

    /// Returns whether some node is certain to lose segments.
    pub fn causes_takeover(self) -> bool {
        let cuts_off =
            self.cuts_paths() && !matches!(self, Nemesis::MajorityRing | Nemesis::Bridge | Nemesis::PathLost);
        cuts_off || self.restarts() || matches!(self, Nemesis::Stopped | Nemesis::Wiped)
    }

    /// Returns whether the leader must lose leadership.
    pub fn deposes_leader(self) -> bool {
        matches!(self, Nemesis::Mute | Nemesis::OneWay | Nemesis::Deaf | Nemesis::LeaderAlone)
    }

    /// Returns the target if it is known in advance and cannot commit from the start of the fault.
    pub fn victim(self, roles: Roles) -> Option<Edge> {
        match self {
            Nemesis::Mute | Nemesis::OneWay | Nemesis::LeaderAlone => Some(roles.leader),
            Nemesis::OwnerAlone => Some(roles.owner),
            _ => None,
        }
    }

    /// Returns whether healing includes a join.
    pub fn joins(self) -> bool {
        matches!(self, Nemesis::Wiped | Nemesis::Gone | Nemesis::Everything)
    }

    /// Returns whether a process may be suspended between its last clock check and its last write.
    pub fn stops_processes(self) -> bool {
        self.restores()
            || matches!(self, Nemesis::Stopped | Nemesis::Pauses | Nemesis::Starved | Nemesis::Everything)
    }
}

/// The roles of the nodes when a fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Roles {
    pub leader: Edge,
    /// Owner of the tunnel that the owner faults target.
    pub owner: Edge,
}

/// An injected fault.
#[derive(Debug)]
pub struct Injection {
    pub nemesis: Nemesis,
    pub roles: Roles,
    pub started: Instant,
    /// Microseconds since 1970.
    pub started_us: u64,
    /// Nodes without quorum, which must stop sending.
    pub isolated: Vec<Edge>,
    /// Nodes that are down or suspended.
    pub down: Vec<Edge>,
    restore: Restore,
    starving: Option<CpuHog>,
    disk_fault: Option<DiskFaultGuard>,
}

impl Injection {
    pub fn start(
        nemesis: Nemesis,
        cluster: &mut Cluster,
        roles: Roles,
        rng: &mut dyn Rng,
    ) -> Result<Injection> {
        let all = shuffled(cluster.edges().collect(), rng);
        let (mut isolated, mut down, mut starving, mut disk_fault) = (Vec::new(), Vec::new(), None, None);
        let restore = Restore::prepare(nemesis, cluster, &all, roles.owner)?;
        let (started, started_us) = (Instant::now(), now_us());
        match nemesis {
            Nemesis::Halves => {
                isolated = all[..(all.len() - 1) / 2].to_vec();
                cluster.sever(&apart(&all, &isolated), &isolated)?;
            }
            Nemesis::MajorityRing => {
                // Each node reaches just enough neighbours on both sides to form a majority.
                let reach = (all.len() / 2).div_ceil(2);
                let near = |one: usize, other: usize| {
                    let steps = one.abs_diff(other);
                    steps.min(all.len() - steps) <= reach
                };
                cluster.sever(&pairs(&all, |one, other| !near(one, other)), &[])?;
            }
            Nemesis::Bridge => {
                let middle = all.len() / 2;
                let side = |index: usize| index.cmp(&middle);
                let apart = |one, other| one != middle && other != middle && side(one) != side(other);
                cluster.sever(&pairs(&all, apart), &[])?;
            }
            Nemesis::Mute | Nemesis::OneWay => {
                let deaf = nemesis == Nemesis::OneWay;
                let others = all.iter().filter(|edge| **edge != roles.leader);
                let way = |&other: &Edge| if deaf { (other, roles.leader) } else { (roles.leader, other) };
                isolated = vec![roles.leader];
                cluster.sever(&others.map(way).collect::<Vec<_>>(), &isolated)?;
            }
            Nemesis::Deaf => {
                isolated = vec![roles.leader];
                cluster.drop_datagrams_to(roles.leader)?;
            }
            Nemesis::PathLost => cluster.cut_path(LinkPath::First)?,
            Nemesis::LeaderAlone | Nemesis::OwnerAlone => {
                let alone = if nemesis == Nemesis::LeaderAlone { roles.leader } else { roles.owner };
                isolated = vec![alone];
                cluster.sever(&apart(&all, &isolated), &isolated)?;
            }
            Nemesis::Killed => {
                // Up to a minority of the nodes, often including the owner.
                let most = (all.len() - 1) / 2;
                down = all[..1 + rng.u32() as usize % most].to_vec();
                if rng.u32().is_multiple_of(2) && !down.contains(&roles.owner) {
                    down[0] = roles.owner;
                }
                for &edge in &down {
                    cluster.kill(edge)?;
                }
            }
            Nemesis::Stopped => {
                down = vec![if rng.u32().is_multiple_of(2) { roles.owner } else { all[0] }];
                cluster.pause(down[0])?;
            }
            Nemesis::Wiped => {
                down = vec![if rng.u32().is_multiple_of(2) { roles.owner } else { all[0] }];
                cluster.wipe(down[0])?;
            }
            Nemesis::Gone => {
                down = vec![if rng.u32().is_multiple_of(2) { roles.leader } else { all[0] }];
                cluster.leave(down[0])?;
            }
            Nemesis::Restored | Nemesis::RestoredRebooted | Nemesis::RestoredMajority => {
                down = restore.edges();
                down.iter().try_for_each(|&edge| cluster.kill(edge))?;
            }
            Nemesis::Starved => starving = Some(CpuHog::start(all.len())?),
            Nemesis::Rough => cluster.impair(LOSSY_PATH)?,
            Nemesis::Slow => cluster.impair(Impairment {
                delay: Duration::from_millis(5),
                rate: Some(1_000_000),
                ..Impairment::default()
            })?,
            Nemesis::Distant => cluster.set_round_trips(DISTANT_ROUND_TRIP, |_, _| true)?,
            Nemesis::Pauses => interrupt(cluster, |it| it.pause(roles.owner), |it| it.resume(roles.owner))?,
            Nemesis::Bursts => {
                interrupt(cluster, |it| it.sever(&apart(&all, &[roles.owner]), &[]), Cluster::heal)?;
            }
            Nemesis::DiskSlow => disk_fault = Some(cluster.inject_disk_fault(roles.leader, SLOW_DISK)?),
            Nemesis::DiskFailing | Nemesis::DiskFull => {
                down = vec![if rng.u32().is_multiple_of(2) { roles.owner } else { roles.leader }];
                let fault = if nemesis == Nemesis::DiskFailing { DiskFault::Fails } else { DiskFault::Full };
                let disk_fault = cluster.inject_disk_fault(down[0], fault)?;
                cluster.wait_failure_exit(down[0])?;
                disk_fault.end()?;
            }
            Nemesis::Clocks => {
                for (edge, hours) in all.iter().zip([2, 1, -1, -2]) {
                    cluster.set_clock_offset(*edge, hours)?;
                }
            }
            Nemesis::Combined => {
                let [killed, alone, slow, skewed] = [0, 1, 2, 3].map(|index| all[index]);
                (down, isolated) = (vec![killed], vec![alone]);
                cluster.set_clock_offset(skewed, 1)?;
                disk_fault = Some(cluster.inject_disk_fault(slow, SLOW_DISK)?);
                cluster.impair(LOSSY_PATH)?;
                cluster.sever(&apart(&all, &isolated), &isolated)?;
                cluster.kill(killed)?;
            }
            Nemesis::Everything => {
                let [gone, wiped, killed, stopped, alone] = [0, 1, 2, 3, 4].map(|index| all[index]);
                down = vec![gone, wiped, killed, stopped];
                cluster.leave(gone)?;
                cluster.set_clock_offset(alone, 1)?;
                disk_fault = Some(cluster.inject_disk_fault(alone, SLOW_DISK)?);
                cluster.impair(LOSSY_PATH)?;
                starving = Some(CpuHog::start(all.len())?);
                let mut random_pause =
                    || std::thread::sleep(Duration::from_millis((rng.u32() % STAGGER_MS_MAX).into()));
                cluster.wipe(wiped)?;
                random_pause();
                cluster.kill(killed)?;
                random_pause();
                cluster.pause(stopped)?;
                cluster.sever(&apart(&all, &[alone]), &[])?;
            }
        }
        Ok(Injection { nemesis, roles, started, started_us, isolated, down, restore, starving, disk_fault })
    }

    /// Removes the fault. Does not wait for the cluster to converge.
    pub fn end(&mut self, cluster: &mut Cluster) -> Result {
        self.starving = None;
        self.disk_fault.take().map_or(Ok(()), DiskFaultGuard::end)?;
        if self.nemesis.skews_clocks() {
            cluster.edges().try_for_each(|edge| cluster.set_clock_offset(edge, 0))?;
        }
        match self.nemesis {
            Nemesis::Killed | Nemesis::DiskFailing | Nemesis::DiskFull => {
                self.down.iter().try_for_each(|&edge| cluster.restart(edge))
            }
            Nemesis::Stopped => self.down.iter().try_for_each(|&edge| cluster.resume(edge)),
            Nemesis::Wiped => self.down.iter().try_for_each(|&edge| cluster.replace(edge)),
            Nemesis::Gone => self.down.iter().try_for_each(|&edge| cluster.join(edge)),
            Nemesis::Restored | Nemesis::RestoredRebooted | Nemesis::RestoredMajority => {
                self.restore.finish(cluster)
            }
            Nemesis::Starved => Ok(()),
            Nemesis::Combined => {
                cluster.heal()?;
                self.down.iter().try_for_each(|&edge| cluster.restart(edge))
            }
            Nemesis::Everything => {
                let [gone, wiped, killed, stopped] = [0, 1, 2, 3].map(|index| self.down[index]);
                cluster.fabric.heal()?;
                cluster.resume(stopped)?;
                cluster.restart(killed)?;
                cluster.wait_ready()?;
                cluster.replace(wiped)?;
                cluster.join(gone)
            }
            _ => cluster.heal(),
        }
    }

    /// Returns a finished injection that hit the leader.
    #[cfg(test)]
    pub fn for_test(nemesis: Nemesis, leader: Edge, started_us: u64) -> Injection {
        let (roles, isolated) = (Roles { leader, owner: leader }, vec![leader]);
        let (started, down) = (Instant::now(), Vec::new());
        Injection {
            nemesis,
            roles,
            started,
            started_us,
            isolated,
            down,
            restore: Restore::default(),
            starving: None,
            disk_fault: None,
        }
    }

    /// Returns whether a node was isolated, down or suspended.
    pub fn affects(&self, edge: Edge) -> bool {
        self.isolated.contains(&edge) || self.down.contains(&edge)
    }
}

/// Begins and ends a fault `INTERRUPTIONS` times.
fn interrupt(
    cluster: &mut Cluster,
    begin: impl Fn(&mut Cluster) -> Result,
    end: impl Fn(&mut Cluster) -> Result,
) -> Result {
    for _ in 0..INTERRUPTIONS {
        begin(cluster)?;
        std::thread::sleep(INTERRUPTION);
        end(cluster)?;
        std::thread::sleep(INTERRUPTION);
    }
    Ok(())
}

/// Returns the directed paths between nodes whose indexes satisfy `apart`, which must be symmetric.
fn pairs(all: &[Edge], apart: impl Fn(usize, usize) -> bool) -> Vec<(Edge, Edge)> {
    let indexes = 0..all.len();
    let both = indexes.clone().flat_map(|one| indexes.clone().map(move |other| (one, other)));
    both.filter(|&(one, other)| one != other && apart(one, other))
        .map(|(one, other)| (all[one], all[other]))
        .collect()
}

/// Returns the paths between `island` and the other nodes, in both directions.
fn apart(all: &[Edge], island: &[Edge]) -> Vec<(Edge, Edge)> {
    let on = |index: usize| island.contains(&all[index]);
    pairs(all, |one, other| on(one) != on(other))
}

fn shuffled(mut all: Vec<Edge>, rng: &mut dyn Rng) -> Vec<Edge> {
    for index in (1..all.len()).rev() {
        all.swap(index, rng.u32() as usize % (index + 1));
    }
    all
}

/// Busy-looping threads that starve the nodes of CPU until dropped.
#[derive(Debug)]
struct CpuHog {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl CpuHog {
    fn start(count: usize) -> Result<CpuHog> {
        let stop = Arc::new(AtomicBool::new(false));
        let busy = |_| {
            let seen = stop.clone();
            std::thread::Builder::new().name("busy".into()).spawn(move || {
                while !seen.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            })
        };
        let threads = (0..count).map(busy).collect::<std::io::Result<_>>().context("thread")?;
        Ok(CpuHog { stop, threads })
    }
}

impl Drop for CpuHog {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use crypto::rng::SeededRng;

    use super::*;

    fn edges(count: usize) -> Vec<Edge> {
        (1..=count).map(|number| Edge::named(&format!("edge-{number}")).unwrap()).collect()
    }

    fn reachable(all: &[Edge], severed: &[(Edge, Edge)], by: Edge) -> usize {
        all.iter().filter(|other| **other == by || !severed.contains(&(**other, by))).count()
    }

    #[test]
    fn partitions_have_expected_connectivity() {
        let all = edges(5);
        let halves = apart(&all, &all[..2]);
        assert_eq!(halves.len(), 2 * 2 * 3);
        assert_eq!(
            all.iter().map(|&edge| reachable(&all, &halves, edge)).collect::<Vec<_>>(),
            [2, 2, 3, 3, 3]
        );
        let near = |one: usize, other: usize| [1, 4].contains(&one.abs_diff(other));
        let ring = pairs(&all, |one, other| !near(one, other));
        assert!(all.iter().all(|&edge| reachable(&all, &ring, edge) == 3), "each sees a majority");
    }

    #[test]
    fn shuffle_is_a_seeded_permutation() {
        let all = edges(7);
        let of = |seed| shuffled(all.clone(), &mut SeededRng::new(seed));
        assert_eq!(of(1), of(1));
        assert!((2..9).any(|seed| of(seed) != of(1)));
        let mut sorted = of(5);
        sorted.sort();
        assert_eq!(sorted, all);
    }
}
