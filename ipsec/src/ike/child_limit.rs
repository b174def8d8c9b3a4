//! Decides whether an IKE SA has room for another Child SA.
//!
//! `CHILDREN_PER_IKE_SA` limits the live ones. `with_rekeys_max` limits all, and depends on the cluster version.

use crate::limits::CHILDREN_PER_IKE_SA;
use crate::record::{ChildPhase, IkeRecord};

impl IkeRecord {
    pub(super) fn has_room_for_rekey(&self, with_rekeys_max: usize) -> bool {
        self.children.len() < with_rekeys_max
    }

    pub(super) fn has_room_for_new_child(&self, with_rekeys_max: usize) -> bool {
        let live = self.children.iter().filter(|child| child.phase == ChildPhase::Live).count();
        live < CHILDREN_PER_IKE_SA && self.has_room_for_rekey(with_rekeys_max)
    }

    /// Returns true if we may request a new Child SA. That leaves room for one rekey.
    pub fn may_request_child(&self, with_rekeys_max: usize) -> bool {
        self.has_room_for_new_child(with_rekeys_max - 1)
    }
}
