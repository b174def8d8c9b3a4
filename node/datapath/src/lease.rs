//! The lease: permission to write to a socket or the TUN. It lasts `lease_ms` from the *sending* of heartbeats that a
//! majority of the voters acknowledged (docs/internals/architecture.md). A node that gets no acknowledgements thus stops sending
//! on its own.
//!
//! ```text
//!   send time of the newest acknowledged heartbeat   V2: 130   V3: 110   V4: 145   this node: now, 150   (5 voters)
//!   the third newest of 5 is 130                     lease until 130 + lease_ms
//! ```
//!
//! The lease does not involve the leader, so an election does not interrupt traffic. `Renewals` computes it in the mesh
//! thread. The datapath workers check `Lease` before each write, using two atomics and no queue.
//!
//! A lapse starts a new generation of the lease, even if it went unnoticed because the process was paused. Packets
//! received in an earlier generation are discarded, since other nodes may have processed them.
//!
//! No node can take over from a cluster's only member, so its lease has no expiry until it admits a second one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ipsec::mutants::Mutant;
use ipsec::types::Millis;
use raft_state::NodeId;

const NO_EXPIRY: u64 = u64::MAX;

/// The lease of this node. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Lease(Arc<LeaseState>);

#[derive(Debug, Default)]
struct LeaseState {
    /// The expiry time, on the scale of `Clock::now`. Initially zero, meaning no lease.
    until: AtomicU64,
    /// Incremented whenever the lease is acquired after a lapse.
    generation: AtomicU64,
}

/// The lease as one worker observed it at the start of a loop iteration.
#[derive(Clone, Debug, Default)]
pub struct LeaseSnapshot {
    lease: Lease,
    generation: u64,
}

impl Lease {
    /// Extends the lease to `until`. Returns true if it had lapsed, which starts a new generation.
    pub fn extend(&self, until: Millis, now: Millis) -> bool {
        let before = Millis(self.0.until.load(Ordering::Acquire));
        if until <= before || until <= now {
            return false;
        }
        let lapsed = now >= before;
        if lapsed {
            // Increment first, so that a reader of the new expiry also sees the new generation.
            self.0.generation.fetch_add(1, Ordering::AcqRel);
        }
        self.0.until.fetch_max(until.0, Ordering::AcqRel);
        lapsed
    }

    /// Removes the expiry of a valid lease. A lapsed one must be regained first, which starts its new generation.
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
        lease.extend(until, now);
        let mut snapshot = LeaseSnapshot::new(lease.clone());
        snapshot.refresh(now);
        (lease, snapshot)
    }

    /// Updates the snapshot at the start of a loop iteration. Returns false if there is no lease, or if queued packets
    /// belong to an earlier generation.
    pub fn refresh(&mut self, now: Millis) -> bool {
        let holds = self.lease.holds(now);
        let generation = self.lease.0.generation.load(Ordering::Acquire);
        holds & (std::mem::replace(&mut self.generation, generation) == generation)
    }

    /// Returns whether packets read since the last `refresh` may be written now.
    pub fn holds(&self, now: Millis) -> bool {
        self.lease.holds(now) && self.lease.0.generation.load(Ordering::Acquire) == self.generation
    }
}

/// The send time of the newest heartbeat that each voter acknowledged.
#[derive(Debug, Default)]
pub struct Renewals {
    acknowledged: BTreeMap<NodeId, Millis>,
}

impl Renewals {
    pub fn record_ack(&mut self, by: NodeId, sent: Millis) {
        let newest = self.acknowledged.entry(by).or_default();
        *newest = (*newest).max(sent);
    }

    /// Returns the newest send time that a majority of every voter set has acknowledged; there are two sets during a
    /// membership change. `own_ack` is the time of this node's own acknowledgement, if it may give one. Returns `None`
    /// without a majority.
    pub fn since(&self, sets: &[BTreeSet<NodeId>], me: NodeId, own_ack: Option<Millis>) -> Option<Millis> {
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
            let found = renewals.since(&sets, NodeId(1), own_ack);
            assert_eq!(found, since.map(Millis), "{voters:?} {acknowledged:?} {own_ack:?}");
        }
    }

    #[test]
    fn late_ack_does_not_shorten_lease() {
        let mut renewals = Renewals::default();
        renewals.record_ack(NodeId(2), Millis(100));
        renewals.record_ack(NodeId(2), Millis(80));
        let since = |renewals: &Renewals| renewals.since(&[ids(&[1, 2])], NodeId(1), Some(Millis(500)));
        assert_eq!(since(&renewals), Some(Millis(100)));
    }

    #[test]
    fn lapse_starts_new_generation() {
        let lease = Lease::default();
        let mut snapshot = LeaseSnapshot::new(lease.clone());
        assert!(!snapshot.refresh(Millis(5)) && !snapshot.holds(Millis(5)), "no lease initially");
        assert!(lease.extend(Millis(60), Millis(5)));
        assert!(!snapshot.refresh(Millis(6)), "packets queued before the first lease are discarded");
        assert!(snapshot.refresh(Millis(7)) && snapshot.holds(Millis(59)) && !snapshot.holds(Millis(60)));
        assert!(!lease.extend(Millis(90), Millis(30)), "a timely renewal keeps the generation");
        assert!(snapshot.refresh(Millis(70)));

        // Paused from 75 to 500. The lease is renewed before the worker runs, but its packets are stale.
        assert!(lease.extend(Millis(560), Millis(500)));
        assert!(!snapshot.holds(Millis(501)), "packets read before the lapse");
        assert!(!snapshot.refresh(Millis(501)), "packets queued during the lapse");
        assert!(snapshot.refresh(Millis(502)));
    }

    #[test]
    fn lease_without_expiry_survives_a_pause_until_the_expiry_is_restored() {
        let (lease, mut snapshot) = LeaseSnapshot::until(Millis(60), Millis(5));
        lease.remove_expiry(Millis(10));
        assert!(!lease.extend(Millis(560), Millis(500)) && snapshot.refresh(Millis(900)));
        lease.restore_expiry(Millis(960));
        assert!(snapshot.refresh(Millis(959)) && !snapshot.holds(Millis(960)));
        lease.restore_expiry(Millis(2_000));
        lease.remove_expiry(Millis(960));
        assert_eq!(lease.until(), Millis(960), "neither call renews a lease");
    }

    #[test]
    fn lease_is_never_shortened_or_extended_retroactively() {
        let lease = Lease::default();
        assert!(!lease.extend(Millis(60), Millis(60)));
        lease.extend(Millis(100), Millis(50));
        assert!(!lease.extend(Millis(90), Millis(60)));
        assert_eq!(lease.until(), Millis(100));
        assert!(!lease.extend(Millis(130), Millis(140)), "too late to count");
        assert!(!lease.holds(Millis(140)));
    }
}
