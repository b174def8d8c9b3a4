//! Nodes whose `data_dir` goes back to a snapshot from before the round (`docs/internals/discontinuities.md`).
//!
//! These faults leave a running node with every committed entry. None may cause a discontinuity, so every checker applies
//! unchanged. Restores that lose entries are left to the simulation and to scenarios of their own.

use testbed_net::world::cluster::restore::Backup;

use super::TIMEOUT;
use super::nemesis::Nemesis;
use crate::prelude::*;

/// Entries that every node has applied beyond its snapshot before the restore.
const ENTRIES_LOST_MIN: u64 = 20;

/// The backups to restore when the fault ends.
#[derive(Debug, Default)]
pub struct Restore {
    backups: Vec<Backup>,
    /// The nodes lose their high-water marks as well.
    reboot: bool,
}

impl Restore {
    /// Takes a snapshot of every node, waits until the load has outdated them, and chooses the nodes to restore in the order of
    /// `shuffled`. Does nothing for any other kind of fault.
    ///
    /// A minority includes `owner`, and a majority excludes the leader.
    pub fn prepare(nemesis: Nemesis, cluster: &Cluster, shuffled: &[Edge], owner: Edge) -> Result<Restore> {
        if !nemesis.restores() {
            return Ok(Restore::default());
        }
        let snapshot = |edge: &Edge| cluster.back_up_running(*edge, "chaos");
        let mut backups: Vec<Backup> = shuffled.iter().map(snapshot).collect::<Result<_>>()?;
        for &edge in shuffled {
            let target = applied(cluster, edge)? + ENTRIES_LOST_MIN;
            wait_until!(TIMEOUT, applied(cluster, edge)? >= target, "{edge} has not applied entry {target}")?;
        }
        if nemesis == Nemesis::RestoredMajority {
            let leader = cluster.leader()?;
            backups.retain(|backup| backup.edge != leader);
            backups.truncate(shuffled.len() / 2 + 1);
        } else {
            backups.sort_by_key(|backup| backup.edge != owner);
            backups.truncate((shuffled.len() - 1) / 2);
        }
        Ok(Restore { backups, reboot: nemesis == Nemesis::RestoredRebooted })
    }

    pub fn edges(&self) -> Vec<Edge> {
        self.backups.iter().map(|backup| backup.edge).collect()
    }

    /// Restores the backups on the killed nodes, and starts them.
    pub fn finish(&self, cluster: &mut Cluster) -> Result {
        self.backups.iter().try_for_each(|backup| cluster.restore(backup))?;
        if self.reboot {
            self.backups.iter().try_for_each(|backup| cluster.reboot(backup.edge))?;
        }
        self.backups.iter().try_for_each(|backup| cluster.restart(backup.edge))
    }
}

fn applied(cluster: &Cluster, edge: Edge) -> Result<u64> {
    cluster.digest(edge).map(|(_, index, _)| index).context(edge)
}
