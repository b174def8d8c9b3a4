//! The lease: permission to write to a socket or the TUN. Each probe asks for an expiry, counted from its *sending*, and
//! the lease lasts until the latest one that a majority of the voters has acknowledged (docs/internals/architecture.md). A
//! node that gets no acknowledgements thus stops sending on its own.
//!
//! ```text
//!   latest acknowledged expiry   V2: 190   V3: 170   V4: 205   this node: 210   (5 voters)
//!   the third latest of 5 is 190, so the lease lasts until then
//! ```
//!
//! The lease does not involve the leader, so an election does not interrupt traffic. `Renewals` computes it in the mesh
//! thread. The datapath workers check `Lease` before each write, using two atomics and no queue.
//!
//! During a lapse, the workers leave their input in the kernel's buffers. If the node has kept all its segments, they then
//! process it. Otherwise a new generation of the lease starts, even if the lapse went unnoticed because the process was
//! paused. Packets received in an earlier generation are discarded, since other nodes may have processed them.
//!
//! No node can take over from a cluster's only member, so its lease has no expiry until it admits a second one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ipsec::mutants::Mutant;
use ipsec::types::Millis;
use raft_state::NodeId;

const NO_EXPIRY: u64 = u64::MAX;

/// The longest lapse whose input is kept. Older packets are useless to their receivers.
pub const HOLD_MAX_MS: u64 = 2_000;

/// The lease of this node. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Lease(Arc<LeaseState>);

#[derive(Debug, Default)]
struct LeaseState {
    /// The expiry time, on the scale of `Clock::now`. Initially zero, meaning no lease.
    until: AtomicU64,
    /// Incremented when the lease is acquired, and when it is regained after a lapse whose input is discarded.
    generation: AtomicU64,
}

/// The lease as one worker observed it at the start of a loop iteration.
#[derive(Clone, Debug, Default)]
pub struct LeaseSnapshot {
    lease: Lease,
    generation: u64,
}

/// What a worker does with its input in one loop iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    Process,
    /// The lease has lapsed, and the node may still own its segments.
    Hold,
    Discard,
}

/// What happened to this node's segments since its lease was last valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Segments {
    AllKept,
    MaybeLost,
}

impl Lease {
    /// Extends the lease to `until`. Returns true if it had lapsed.
    pub fn extend(&self, until: Millis, now: Millis, segments: Segments) -> bool {
        let before = Millis(self.0.until.load(Ordering::Acquire));
        if until <= before || until <= now {
            return false;
        }
        let lapsed = now >= before;
        if lapsed && !(segments == Segments::AllKept && is_short_lapse(before, now)) {
            // Increment first, so that a reader of the new expiry also sees the new generation.
            self.0.generation.fetch_add(1, Ordering::AcqRel);
        }
        self.0.until.fetch_max(until.0, Ordering::AcqRel);
        lapsed
    }

    /// Removes the expiry of a valid lease. A lapsed one must be regained first, which decides about its input.
    pub fn remove_expiry(&self, now: Millis) {
        if self.holds(now) {
            self.0.until.store(NO_EXPIRY, Ordering::Release);
        }
    }

    /// Makes a lease without an expiry end at `until`. Has no effect on any other.
    pub fn restore_expiry(&self, until: Millis) {
        let _ = self.0.until.compare_exchange(NO_EXPIRY, until.0, Ordering::AcqRel, Ordering::Acquire);
    }

    pub fn until(&self) -> Millis {
        Millis(self.0.until.load(Ordering::Acquire))
    }

    pub fn holds(&self, now: Millis) -> bool {
        now < self.until()
    }
}

impl LeaseSnapshot {
    pub fn new(lease: Lease) -> LeaseSnapshot {
        LeaseSnapshot { lease, generation: 0 }
    }

    /// Creates a valid lease and an up-to-date snapshot of it.
    #[cfg(test)]
    pub fn until(until: Millis, now: Millis) -> (Lease, LeaseSnapshot) {
        let lease = Lease::default();
        lease.extend(until, now, Segments::MaybeLost);
        let mut snapshot = LeaseSnapshot::new(lease.clone());
        snapshot.refresh(now);
        (lease, snapshot)
    }

    /// Updates the snapshot at the start of a loop iteration.
    pub fn refresh(&mut self, now: Millis) -> Input {
        let until = self.lease.until();
        let generation = self.lease.0.generation.load(Ordering::Acquire);
        if std::mem::replace(&mut self.generation, generation) != generation {
            Input::Discard
        } else if now < until {
            Input::Process
        } else if is_short_lapse(until, now) {
            Input::Hold
        } else {
            Input::Discard
        }
    }

    /// Returns whether packets read since the last `refresh` may be written now.
    pub fn holds(&self, now: Millis) -> bool {
        self.lease.holds(now) && self.lease.0.generation.load(Ordering::Acquire) == self.generation
    }
}

/// Returns whether a lease existed, and ended at `until` so recently that the input since then is worth keeping.
fn is_short_lapse(until: Millis, now: Millis) -> bool {
    until > Millis(0) && now.since(until) < HOLD_MAX_MS
}

/// The latest time that each voter has acknowledged: the expiry that a probe asked for, or its send time.
#[derive(Debug, Default)]
pub struct Renewals {
    acknowledged: BTreeMap<NodeId, Millis>,
}

impl Renewals {
    pub fn record_ack(&mut self, by: NodeId, time: Millis) {
        let latest = self.acknowledged.entry(by).or_default();
        *latest = (*latest).max(time);
    }

    /// Returns the latest time that a majority of every voter set has acknowledged; there are two sets during a membership
    /// change. `own_ack` is this node's own acknowledgement, if it may give one. Returns `None` without a majority.
    pub fn of_majority(
        &self,
        sets: &[BTreeSet<NodeId>],
        me: NodeId,
        own_ack: Option<Millis>,
    ) -> Option<Millis> {
        let newest = |voter: &NodeId| {
            if *voter == me { own_ack } else { self.acknowledged.get(voter).copied() }
        };
        let majority = |voters: &BTreeSet<NodeId>| {
            let mut sent: Vec<Millis> = voters.iter().filter_map(newest).collect();
            if !Mutant::Unsorted.is_injected() {
                sent.sort_unstable_by(|a, b| b.cmp(a));
            }
            sent.get(voters.len() / 2).copied()
        };
        let each: Option<Vec<Millis>> = sets.iter().map(majority).collect();
        each?.into_iter().min()
    }
}

#[cfg(test)]
mod tests {
    use super::Segments::{AllKept, MaybeLost};
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|&id| NodeId(id)).collect()
    }

    #[test]
    fn lease_starts_at_newest_heartbeat_acked_by_majority() {
        let now = Some(Millis(150));
        for (voters, acknowledged, own_ack, since) in [
            (&[&[1][..]][..], &[][..], now, Some(150)),
            (&[&[1]], &[], None, None),
            (&[], &[], now, None),
            (&[&[]], &[], now, None),
            (&[&[1, 2]], &[], now, None),
            (&[&[1, 2]], &[(2, 140)], now, Some(140)),
            (&[&[1, 2, 3]], &[], now, None),
            (&[&[1, 2, 3]], &[(3, 120)], now, Some(120)),
            (&[&[1, 2, 3]], &[(2, 130), (3, 120)], now, Some(130)),
            (&[&[1, 2, 3]], &[(2, 130), (3, 120)], None, Some(120)),
            (&[&[1, 2, 3]], &[(3, 120)], None, None),
            (&[&[1, 2, 3]], &[(4, 149), (5, 149)], now, None),
            (&[&[1, 2, 3, 4, 5]], &[(2, 130), (3, 110), (4, 145)], now, Some(130)),
            // A learner needs two of three voters.
            (&[&[2, 3, 4]], &[(3, 120)], now, None),
            (&[&[2, 3, 4]], &[(3, 120), (4, 100)], now, Some(100)),
            // Both the old and the new voters.
            (&[&[1, 2, 3], &[1, 4, 5]], &[(2, 140)], now, None),
            (&[&[1, 2, 3], &[1, 4, 5]], &[(2, 140), (4, 90)], now, Some(90)),
        ] {
            let sets: Vec<_> = voters.iter().map(|set| ids(set)).collect();
            let mut renewals = Renewals::default();
            for &(voter, sent) in acknowledged {
                renewals.record_ack(NodeId(voter), Millis(sent));
            }
            let found = renewals.of_majority(&sets, NodeId(1), own_ack);
            assert_eq!(found, since.map(Millis), "{voters:?} {acknowledged:?} {own_ack:?}");
        }
    }

    #[test]
    fn late_ack_does_not_shorten_lease() {
        let mut renewals = Renewals::default();
        renewals.record_ack(NodeId(2), Millis(100));
        renewals.record_ack(NodeId(2), Millis(80));
        let since = |renewals: &Renewals| renewals.of_majority(&[ids(&[1, 2])], NodeId(1), Some(Millis(500)));
        assert_eq!(since(&renewals), Some(Millis(100)));
    }

    #[test]
    fn lapse_starts_new_generation() {
        let lease = Lease::default();
        let mut snapshot = LeaseSnapshot::new(lease.clone());
        assert!(
            snapshot.refresh(Millis(5)) == Input::Discard && !snapshot.holds(Millis(5)),
            "no lease initially"
        );
        assert!(lease.extend(Millis(60), Millis(5), MaybeLost));
        assert!(
            snapshot.refresh(Millis(6)) == Input::Discard,
            "packets queued before the first lease are discarded"
        );
        assert!(
            snapshot.refresh(Millis(7)) == Input::Process
                && snapshot.holds(Millis(59))
                && !snapshot.holds(Millis(60))
        );
        assert!(!lease.extend(Millis(90), Millis(30), MaybeLost), "a timely renewal keeps the generation");
        assert!(snapshot.refresh(Millis(70)) == Input::Process);

        // Paused from 75 to 500. The lease is renewed before the worker runs, but its packets are stale.
        assert!(lease.extend(Millis(560), Millis(500), MaybeLost));
        assert!(!snapshot.holds(Millis(501)), "packets read before the lapse");
        assert!(snapshot.refresh(Millis(501)) == Input::Discard, "packets queued during the lapse");
        assert!(snapshot.refresh(Millis(502)) == Input::Process);
    }

    #[test]
    fn input_of_a_short_lapse_is_processed_if_all_segments_were_kept() {
        for (lapse_ms, segments, during, after) in [
            (300, AllKept, Input::Hold, Input::Process),
            (300, MaybeLost, Input::Hold, Input::Discard),
            (HOLD_MAX_MS, AllKept, Input::Discard, Input::Discard),
        ] {
            let (lease, mut snapshot) = LeaseSnapshot::until(Millis(60), Millis(5));
            let now = Millis(60 + lapse_ms);
            assert_eq!(snapshot.refresh(now), during);
            assert!(!snapshot.holds(now) && lease.extend(now.after(60), now, segments));
            assert_eq!(snapshot.refresh(now), after, "{lapse_ms} ms, {segments:?}");
        }
    }

    #[test]
    fn lease_without_expiry_survives_a_pause_until_the_expiry_is_restored() {
        let (lease, mut snapshot) = LeaseSnapshot::until(Millis(60), Millis(5));
        lease.remove_expiry(Millis(10));
        assert!(
            !lease.extend(Millis(560), Millis(500), MaybeLost)
                && snapshot.refresh(Millis(900)) == Input::Process
        );
        lease.restore_expiry(Millis(960));
        assert!(snapshot.refresh(Millis(959)) == Input::Process && !snapshot.holds(Millis(960)));
        lease.restore_expiry(Millis(2_000));
        lease.remove_expiry(Millis(960));
        assert_eq!(lease.until(), Millis(960), "neither call renews a lease");
    }

    #[test]
    fn lease_is_never_shortened_or_extended_retroactively() {
        let lease = Lease::default();
        assert!(!lease.extend(Millis(60), Millis(60), MaybeLost));
        lease.extend(Millis(100), Millis(50), MaybeLost);
        assert!(!lease.extend(Millis(90), Millis(60), MaybeLost));
        assert_eq!(lease.until(), Millis(100));
        assert!(!lease.extend(Millis(130), Millis(140), MaybeLost), "too late to count");
        assert!(!lease.holds(Millis(140)));
    }
}
