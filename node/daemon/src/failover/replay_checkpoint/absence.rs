//! Withholds this node's old checkpoints after a long isolation or pause, until it has caught up with the log.
//!
//! A newer Child SA may have drawn the SPI of one that ended meanwhile, and the old checkpoint would block its packets.
//! A checkpoint that has advanced since then belongs to a current Child SA, so it is neither withheld nor removed (I7).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipsec::types::{ChildSpi, EspSeq, Millis, Segment};
use raft::Cluster;
use tokio::task::JoinSet;

use super::schedule::Outbox;
use super::{ReplayCheckpoints, established_until, is_outdated};

/// After a shorter absence, reuse of an SPI is improbable, and the new owners need the checkpoints at once (I7).
const LONG_ABSENCE: Duration = Duration::from_secs(60);

const BARRIER_RETRY: Duration = Duration::from_millis(200);

type Withheld = Arc<HashSet<(ChildSpi, EspSeq)>>;

pub(super) struct Absence {
    checkpoints: ReplayCheckpoints,
    cluster: Cluster,
    /// The last round before the absence.
    present_at: Instant,
    /// The value of `established_until` in that round.
    until: Millis,
    withheld: Option<Withheld>,
    /// At most one `prune` task.
    pruning: JoinSet<()>,
}

impl Absence {
    pub fn new(checkpoints: ReplayCheckpoints, cluster: Cluster, now: Instant, utc: Millis) -> Absence {
        let until = established_until(&cluster.state(), utc);
        Absence { checkpoints, cluster, present_at: now, until, withheld: None, pruning: JoinSet::new() }
    }

    /// Must precede each round. Returns true when the withholding ends, so that all checkpoints must be resent.
    pub fn update(&mut self, is_isolated: bool, now: Instant, utc: Millis) -> bool {
        let is_pruned = self.pruning.try_join_next().is_some();
        if is_pruned {
            self.withheld = None;
        } else if self.withheld.is_none() && now >= self.present_at + LONG_ABSENCE {
            let all = Segment::all().flat_map(|segment| self.checkpoints.lock().of_segment(segment));
            self.withheld = Some(Arc::new(all.collect()));
        }
        if let Some(withheld) = &self.withheld {
            if !is_isolated && self.pruning.is_empty() {
                let task =
                    prune(self.checkpoints.clone(), self.cluster.clone(), withheld.clone(), self.until);
                self.pruning.spawn(task);
            }
        } else if is_pruned || !is_isolated {
            self.present_at = now;
            self.until = established_until(&self.cluster.state(), utc);
        }
        is_pruned
    }

    /// Removes the withheld checkpoints from `outbox`.
    pub fn withhold(&self, outbox: &mut Outbox) {
        let Some(withheld) = &self.withheld else { return };
        for checkpoints in outbox.values_mut() {
            checkpoints.retain(|checkpoint| !withheld.contains(checkpoint));
        }
    }
}

/// Waits until this node has caught up, and removes the withheld checkpoints whose Child SAs have ended.
async fn prune(checkpoints: ReplayCheckpoints, cluster: Cluster, withheld: Withheld, until: Millis) {
    while cluster.barrier().await.is_err() {
        tokio::time::sleep(BARRIER_RETRY).await;
    }
    let state = cluster.state();
    if state.sas().newest_child() <= until {
        return;
    }
    let remove = move || {
        for &(child, edge) in withheld.iter().filter(|(child, _)| is_outdated(&state, *child, until)) {
            let mut table = checkpoints.lock();
            if table.get(child) == Some(edge) {
                table.remove(child);
            }
        }
    };
    // This fails only while the process is stopping.
    let _ = raft::blocking::run_blocking(remove).await;
}

#[cfg(test)]
mod tests {
    use raft::state::NodeId;

    use super::*;
    use crate::cluster::time::ClusterClock;
    use crate::segment::tests::{establish, established};
    use crate::test_support::TestMember;

    #[tokio::test(flavor = "multi_thread")]
    async fn old_checkpoint_is_withheld_and_removed_only_for_a_newer_child_sa() {
        let member = TestMember::serving().await;
        let start = Instant::now();
        let utc = ClusterClock::default().utc();
        let hour_ago = Millis(utc.0 - 3_600_000);
        let mut record = established();
        record.established_at = utc;
        record.children[0].established_at = utc;
        let child = record.children[0].spi_in;
        let dir = tempfile::tempdir().unwrap();
        let since =
            |utc| Absence::new(ReplayCheckpoints::open(dir.path()), member.cluster.clone(), start, utc);
        let cases = [
            ("the SPI was drawn again", since(hour_ago), 2, false, None),
            ("the newer Child SA has passed the edge", since(hour_ago), 10, true, Some(EspSeq(10))),
            ("the Child SA is the same", since(utc), 2, false, Some(EspSeq(9))),
        ];
        establish(&member.cluster, record).await;
        let is_sent = |absence: &Absence| {
            let all = absence.checkpoints.lock().of_segment(child.segment());
            let mut outbox = Outbox::from([(NodeId(2), all)]);
            absence.withhold(&mut outbox);
            !outbox[&NodeId(2)].is_empty()
        };
        for (case, mut absence, received, is_sent_at_once, kept) in cases {
            absence.checkpoints.raise([(child, EspSeq(9))].into_iter());
            absence.update(true, start + LONG_ABSENCE / 2, utc);
            assert!(is_sent(&absence), "a short isolation withholds nothing");
            let now = start + LONG_ABSENCE;
            absence.update(true, now, utc);
            absence.checkpoints.raise([(child, EspSeq(received))].into_iter());
            assert!(!absence.update(false, now, utc));
            assert_eq!(is_sent(&absence), is_sent_at_once, "{case}");
            while !absence.update(false, now, utc) {
                assert!(start.elapsed() < Duration::from_secs(30), "{case}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            assert_eq!(absence.checkpoints.last(child), kept, "{case}");
            assert_eq!(is_sent(&absence), kept.is_some(), "{case}");
        }
        member.end().await;
    }
}
