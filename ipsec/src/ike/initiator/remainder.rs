//! The networks that a responder left out when it narrowed our Child SA (RFC 7296, 2.9).
//!
//! Many peers accept only one pair of networks per Child SA. We request each remaining pair as a Child SA of its own,
//! under the same name. A pair that the peer has narrowed in itself counts as served.

use std::collections::BTreeSet;

use crate::limits::CHILDREN_PER_IKE_SA;
use crate::policy::Selector;
use crate::record::ChildRecord;

/// One local and one remote selector of a configured child.
pub(in crate::ike) type Pair = (Selector, Selector);

/// The requests for remaining pairs on one IKE SA. It is not replicated: after a takeover or a rekey, each declined
/// pair is requested once more.
#[derive(Default)]
pub(in crate::ike) struct Remainder {
    /// The pair of the outstanding request, if that request is for a single pair.
    pub requested: Option<Pair>,
    pub declined: BTreeSet<Pair>,
}

impl Remainder {
    /// Returns the first pair of `local` and `remote` that none of `sas` serves and that the peer has not declined.
    pub fn next(&self, (local, remote): (&[Selector], &[Selector]), sas: &[&ChildRecord]) -> Option<Pair> {
        let whole = sas.iter().any(|sa| sa.local_ts == local && sa.remote_ts == remote);
        if whole || self.declined.len() >= CHILDREN_PER_IKE_SA {
            return None;
        }
        local.iter().find_map(|ours| {
            let sas: Vec<_> = sas.iter().filter(|sa| overlaps(ours, &sa.local_ts)).collect();
            let remains = |theirs: &&Selector| {
                can_pair(ours, theirs)
                    && !sas.iter().any(|sa| overlaps(theirs, &sa.remote_ts))
                    && !self.declined.contains(&(*ours, **theirs))
            };
            remote.iter().find(remains).map(|theirs| (*ours, *theirs))
        })
    }
}

/// Returns true if `sa` carries traffic of `pair`.
pub(super) fn serves(sa: &ChildRecord, (ours, theirs): &Pair) -> bool {
    overlaps(ours, &sa.local_ts) && overlaps(theirs, &sa.remote_ts)
}

fn overlaps(selector: &Selector, others: &[Selector]) -> bool {
    others.iter().any(|other| selector.intersect(other).is_some())
}

/// Returns true if one packet can match both selectors.
fn can_pair(ours: &Selector, theirs: &Selector) -> bool {
    ours.start.is_ipv4() == theirs.start.is_ipv4()
        && (ours.protocol == theirs.protocol || ours.protocol == 0 || theirs.protocol == 0)
}
