//! Decides which checkpoints go to which node in each round.
//!
//! A segment's owner sends its checkpoints to all other nodes. Those send theirs to the segment's standby, and to its
//! owner while that is new.
//!
//! | checkpoints | when |
//! |---|---|
//! | changed ones | in the next two rounds to the standby, in the next two broadcasts to the others |
//! | all of a segment | twice, when its placement changes or the recipient has restarted or reconnected |
//! | all, segment by segment | at a fixed rate, in case both datagrams were lost; old ones only in some passes |

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipsec::esp::Checkpoint;
use ipsec::types::{Epoch, Incarnation, Segment};
use raft::state::NodeId;

use super::ReplayCheckpoints;
use super::table::Reader;

/// Interval at which changes are sent to the nodes other than the standby.
pub(super) const BROADCAST_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum interval at which an unchanged checkpoint is resent.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// A broadcast refreshes whole segments until they have this many checkpoints.
const REFRESH_PER_BROADCAST: usize = 500;

/// A checkpoint that is older than this has been in at least two passes of the refresh, and is then only in every `FULL_PASS`th.
const RECENT_S: u16 = 60;
const FULL_PASS: u64 = 8;

/// A round takes whole segments from the queue until it has this many checkpoints, which fit a socket's buffer.
const QUEUED_PER_ROUND: usize = 2_000;

/// Time for which other nodes send their checkpoints to a segment's new owner.
const NEW_OWNER_PERIOD: Duration = Duration::from_secs(1);

/// The checkpoints to send to each node.
pub(super) type Outbox = BTreeMap<NodeId, Vec<Checkpoint>>;

/// A peer's incarnation during one period of connectivity, in which it is assumed to keep what it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Recipient {
    pub incarnation: Incarnation,
    pub reconnects: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Placement {
    pub owner: Option<NodeId>,
    pub standby: Option<NodeId>,
    pub epoch: Epoch,
}

/// The reason for sending all checkpoints of a segment, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    NewOwner,
    NewRecipient,
    Repeat,
}

#[derive(Debug)]
pub(super) struct Schedule {
    me: NodeId,
    others: BTreeMap<NodeId, Recipient>,
    /// Each segment's placement, and the start of its epoch.
    placements: Vec<(Placement, Instant)>,
    queue: BTreeSet<(Need, Segment, NodeId)>,
    next_broadcast: Instant,
    next_refresh: Instant,
    /// The segments that the running refresh has yet to send.
    unrefreshed: Vec<Segment>,
    passes: u64,
}

impl Schedule {
    pub fn new(me: NodeId, now: Instant) -> Schedule {
        Schedule {
            me,
            others: BTreeMap::new(),
            placements: vec![(Placement::default(), now); Segment::COUNT],
            queue: BTreeSet::new(),
            next_broadcast: now,
            next_refresh: now + REFRESH_INTERVAL,
            unrefreshed: Vec::new(),
            passes: 0,
        }
    }

    /// Sets the other members. One that is new or has reconnected needs everything at once: a takeover may follow.
    pub fn set_others(&mut self, others: BTreeMap<NodeId, Recipient>, now: Instant) {
        let before = std::mem::replace(&mut self.others, others);
        if before == self.others {
            return;
        }
        for segment in Segment::all() {
            let new = self.targets(segment, now).filter(|node| before.get(node) != self.others.get(node));
            let new: Vec<NodeId> = new.collect();
            self.queue.extend(new.into_iter().map(|node| (Need::NewRecipient, segment, node)));
        }
    }

    /// Sets the placement of a segment.
    pub fn set_placement(&mut self, segment: Segment, placement: Placement, now: Instant) {
        let (known, since) = &mut self.placements[usize::from(segment.0)];
        if *known == placement {
            return;
        }
        if std::mem::replace(known, placement).epoch != placement.epoch {
            *since = now;
        }
        let need = |node| if Some(node) == placement.owner { Need::NewOwner } else { Need::NewRecipient };
        let needs: Vec<_> = self.targets(segment, now).map(|node| (need(node), segment, node)).collect();
        self.queue.extend(needs);
    }

    /// Returns the checkpoints to send now.
    pub fn round(&mut self, checkpoints: &ReplayCheckpoints, now: Instant) -> Outbox {
        let mut outbox = Outbox::new();
        let changed = checkpoints.lock().take_changed(Reader::Standby);
        for checkpoint in changed {
            let standby = self.placements[usize::from(checkpoint.child.segment().0)].0.standby;
            if let Some(standby) = standby.filter(|standby| *standby != self.me) {
                outbox.entry(standby).or_default().push(checkpoint);
            }
        }
        self.take_queued(checkpoints, &mut outbox);
        if now >= self.next_broadcast {
            self.next_broadcast = now + BROADCAST_INTERVAL;
            let mut broadcast = checkpoints.lock().take_changed(Reader::Broadcast);
            broadcast.extend(self.refresh(checkpoints, now));
            for checkpoint in broadcast {
                self.targets(checkpoint.child.segment(), now)
                    .for_each(|node| outbox.entry(node).or_default().push(checkpoint));
            }
        }
        outbox
    }

    /// Returns whether whole segments are waiting for later rounds.
    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    fn take_queued(&mut self, checkpoints: &ReplayCheckpoints, outbox: &mut Outbox) {
        let (mut taken, mut repeats) = (0, Vec::new());
        while taken < QUEUED_PER_ROUND
            && let Some((need, segment, node)) = self.queue.pop_first()
        {
            let all = checkpoints.lock().of_segment(segment);
            taken += all.len();
            outbox.entry(node).or_default().extend(all);
            repeats.extend((need != Need::Repeat).then_some((Need::Repeat, segment, node)));
        }
        self.queue.extend(repeats);
    }

    fn refresh(&mut self, checkpoints: &ReplayCheckpoints, now: Instant) -> Vec<Checkpoint> {
        if self.unrefreshed.is_empty() && now >= self.next_refresh {
            (self.unrefreshed, self.next_refresh) = (Segment::all().collect(), now + REFRESH_INTERVAL);
            self.passes += 1;
        }
        let age_s = if self.passes.is_multiple_of(FULL_PASS) { u16::MAX } else { RECENT_S };
        let (mut unchanged, mut visited) = (Vec::new(), 0);
        while visited < REFRESH_PER_BROADCAST
            && let Some(segment) = self.unrefreshed.pop()
        {
            if self.targets(segment, now).next().is_some() {
                let (recent, all) = checkpoints.lock().recent_of_segment(segment, age_s);
                unchanged.extend(recent);
                visited += all;
            }
        }
        unchanged
    }

    /// Returns the nodes that need this node's checkpoints of a segment.
    fn targets(&self, segment: Segment, now: Instant) -> impl Iterator<Item = NodeId> {
        let (Placement { owner, standby, .. }, since) = self.placements[usize::from(segment.0)];
        let new_owner = owner.filter(|_| now < since + NEW_OWNER_PERIOD);
        let is_own = owner == Some(self.me);
        self.others.keys().copied().filter(move |&node| is_own || [standby, new_owner].contains(&Some(node)))
    }
}

#[cfg(test)]
mod tests;
