//! Which discontinuities and which losses the reboots and restores of a run justify.
//!
//! | since all nodes were last intact | a discontinuity | committed entries |
//! |---|---|---|
//! | no reboot and no restore | none | none is lost |
//! | reboots | only while no intact majority is connected | none is lost |
//! | restores | the same | only entries that a restored copy lacks, and only in a discontinuity |

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipsec::types::Spi;
use raft::continuity::era;
use raft::state::{ClusterId, NodeId};
use raft::store::LogId;

use super::{Checker, Invariant};
use crate::profile::scaled;

/// Time for a campaign that began without an intact majority to commit its first entry.
const CAMPAIGN_MS: u64 = 1_500;

#[derive(Default)]
pub struct RestoreState {
    /// A node has rebooted or was restored since all nodes were last intact.
    in_doubt: bool,
    /// The lowest index to which a disk was restored in that time.
    restored_to: Option<u64>,
    /// Since when a majority is intact and connected.
    majority_since: Option<u64>,
    /// IKE SAs with an exchange that a discontinuity has lost or interrupted.
    pub damaged: BTreeSet<Spi>,
}

impl Checker {
    /// Returns the era of the current branch.
    pub fn era(&self) -> u64 {
        self.history.head().map_or(0, |head| era(head.term))
    }

    /// Records that a machine has lost its high-water mark.
    pub fn on_reboot(&mut self) {
        self.restores.in_doubt |= !self.is_injected(Invariant::Continuity);
    }

    /// Records that a disk was replaced by a copy whose log was committed up to `committed`.
    pub fn on_restore(&mut self, committed: Option<LogId>) {
        self.on_reboot();
        if !self.is_injected(Invariant::Durable) {
            let index = self.history.last_shared(committed).map_or(0, |id| id.index);
            self.restores.restored_to = Some(self.restores.restored_to.map_or(index, |it| it.min(index)));
        }
    }

    pub fn is_replaced(&self, cluster: ClusterId) -> bool {
        self.replaced.contains(&cluster)
    }

    /// Withdraws the violations from position `first` on, if they concern a packet of a replaced `cluster`. It follows a
    /// log of its own, so only the invariants that span both clusters apply: I1 and I12.
    pub fn excuse_replaced(&mut self, cluster: Option<ClusterId>, first: usize) {
        if cluster.is_some_and(|cluster| self.is_replaced(cluster)) {
            let found = self.violations.split_off(first).into_iter();
            self.violations.extend(found.filter(|it| matches!(it.invariant, Invariant::I1 | Invariant::I12)));
        }
    }

    /// Returns whether a node has not yet recovered from a restore.
    pub fn restore_pending(&self) -> bool {
        self.restores.restored_to.is_some()
    }

    /// Records the groups of intact nodes that are currently connected, and whether every machine is intact.
    pub fn track_intact(&mut self, mut groups: impl Iterator<Item = Vec<NodeId>>, all: bool) {
        let has_majority = groups.any(|group| {
            let votes = |set: &BTreeSet<u64>| group.iter().filter(|node| set.contains(&node.0)).count();
            self.current.voters.iter().all(|set| 2 * votes(set) > set.len())
        });
        let state = &mut self.restores;
        state.majority_since = has_majority.then(|| state.majority_since.unwrap_or(self.now));
        if all {
            (state.in_doubt, state.restored_to) = (false, None);
        }
    }

    /// Returns whether this IKE SA or one of its Child SAs has not been rekeyed since a discontinuity.
    pub fn is_stale(&self, spi: Spi) -> bool {
        let state = &self.current.state;
        let mut children = state.record(spi).into_iter().flat_map(|record| &record.children);
        state.stale().has_ike(spi) || children.any(|child| state.stale().has_child(child.spi_in))
    }

    /// Returns whether the gateway may be unable to recover this IKE SA of a client at `peer`. A stale SA does not
    /// follow a client to another address, because it cannot distinguish the client's packets from replayed ones.
    pub fn is_damaged(&self, spi: Spi, peer: IpAddr) -> bool {
        let moved = self.current.state.record(spi).is_some_and(|record| record.path.peer.ip() != peer);
        self.restores.damaged.contains(&spi) || (moved && self.is_stale(spi))
    }

    /// Checks a discontinuity: `first` is committed in a new era, whose log lacks the entries `lost`, newest first.
    pub(super) fn check_discontinuity(&mut self, first: LogId, lost: &[LogId]) {
        self.discontinuities += 1;
        self.lost_entries += lost.len() as u64;
        self.retire_children();
        let since = self.restores.majority_since.take();
        if !self.restores.in_doubt {
            self.report(
                Invariant::Continuity,
                format!("{first} begins an era without a reboot or a restore"),
            );
        } else if let Some(since) = since.filter(|since| self.now > since + scaled(CAMPAIGN_MS)) {
            let what = format!("{first} begins an era, although a majority has been intact since {since} ms");
            self.report(Invariant::Continuity, what);
        }
        if let Some(oldest) = lost.last()
            && self.restores.restored_to.is_none_or(|index| oldest.index <= index)
        {
            self.report(Invariant::Durable, format!("{oldest} is lost, although no restore removed it"));
        }
    }
}
