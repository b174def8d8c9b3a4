//! Remembers the standby that each segment's owner knows. The owner sends its copies there, whatever the log says by now.
//!
//! The two differ while an owner does not follow the log, as with a stalled disk, and that ends in a takeover. Every node keeps
//! this record, because any may lead by then.

use std::collections::BTreeMap;

use ipsec::types::{Epoch, Segment};
use raft::state::{NodeId, State};

#[derive(Debug, Default)]
pub struct KnownStandbys(BTreeMap<Segment, Record>);

#[derive(Clone, Copy, Debug)]
struct Record {
    epoch: Epoch,
    known: Option<NodeId>,
    /// The standby in the log, and an index by which it was set.
    latest: (Option<NodeId>, u64),
}

impl KnownStandbys {
    /// Follows `state`. Returns the former standby of each segment whose owner has not applied the change.
    /// `applied_by` returns the last log index that a node has reported.
    pub fn update(&mut self, state: &State, applied_by: impl Fn(NodeId) -> u64) -> BTreeMap<Segment, NodeId> {
        let mut former = BTreeMap::new();
        for (segment, grant) in state.segments().iter() {
            let latest = (grant.standby, state.applied());
            let new = Record { epoch: grant.epoch, known: grant.standby, latest };
            let record = self.0.entry(segment).or_insert(new);
            if record.epoch != grant.epoch {
                *record = new;
            } else if record.latest.0 != grant.standby {
                record.latest = latest;
            }
            let Some(owner) = grant.owner.filter(|_| record.known != grant.standby) else { continue };
            if applied_by(owner.node) >= record.latest.1 {
                record.known = grant.standby;
            } else {
                former.extend(record.known.map(|node| (segment, node)));
            }
        }
        former
    }
}
