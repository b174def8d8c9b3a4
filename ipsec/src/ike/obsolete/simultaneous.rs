//! Decides which of a site's IKE SAs are duplicates to delete, with `unique = "replace"`.
//!
//! If both sides initiate at the same time, both IKE SAs come up, and we delete the one with the lower initiator SPI. Both
//! sides see both SAs, so two pontoon clusters choose the same one, and other peers need not know the rule. If only one
//! of the two has live Child SAs, that one stays.
//!
//! A peer that has failed over calls in the same way, and has lost our IKE SA. The other is therefore deleted only after
//! the chosen one has answered a liveness check. If it does not, `unresponsive` replaces it.
//!
//! Many firewalls open a new IKE SA for each that we delete (strongSwan: `close_action = start`). Deleting the next
//! duplicate too would never end, so such a peer keeps its two.

use std::sync::Arc;

use super::is_recent;
use super::networks::{can_coexist, live_children};
use crate::ike::{Context, reauth};
use crate::policy::{Connection, Unique};
use crate::record::{IkeRecord, Phase, Side};
use crate::types::{MessageId, Spi};

/// The last pair of duplicates of one connection.
#[derive(Default)]
pub(in crate::ike) struct Duplicates(Option<Found>);

#[derive(Clone, Copy)]
struct Found {
    /// The IKE SA that we initiated, and the peer's.
    ours: Spi,
    theirs: Spi,
    winner: Spi,
    /// The next message IDs of the winner when it was chosen: of our requests, and of the peer's.
    message_ids: (MessageId, MessageId),
}

impl Duplicates {
    /// Returns (winner, loser) if both we and the same peer initiated an IKE SA for a connection that allows only one.
    //= CL-46
    pub fn find<'a>(
        &mut self,
        connection: &Connection,
        sas: &'a [Arc<IkeRecord>],
        ctx: &Context<'_>,
    ) -> Option<(&'a Arc<IkeRecord>, &'a Arc<IkeRecord>)> {
        let current = || sas.iter().filter(|sa| sa.phase == Phase::Established && !reauth::is_due(sa, ctx));
        let initiated_by = |side| current().filter(move |sa| sa.initiator == side);
        let (ours, theirs) = initiated_by(Side::Us).find_map(|ours| {
            let theirs = initiated_by(Side::Peer).find(|theirs| {
                let has_other_children = !theirs.children.is_empty() && can_coexist(connection, ours, theirs);
                theirs.peer_id.is_same(&ours.peer_id) && !has_other_children
            })?;
            Some((ours, theirs))
        })?;
        let is_reopened = match self.0 {
            Some(known) if known.ours == ours.spi => known.theirs != theirs.spi,
            // An earlier owner has kept both.
            _ => ours.established_at < theirs.established_at && !is_recent(theirs, ctx),
        };
        if is_reopened || connection.unique != Unique::Replace {
            return None;
        }
        let rank = |sa: &IkeRecord| (live_children(sa).next().is_some(), sa.spis());
        let (winner, loser) = if rank(ours) > rank(theirs) { (ours, theirs) } else { (theirs, ours) };
        if self.0.is_none_or(|known| known.ours != ours.spi || known.winner != winner.spi) {
            let message_ids = (winner.next_request, winner.expected);
            self.0 = Some(Found { ours: ours.spi, theirs: theirs.spi, winner: winner.spi, message_ids });
        }
        Some((winner, loser))
    }

    /// Returns true if the peer has used the winner, which has no request outstanding, since `find` first returned it.
    pub fn has_answered(&self, winner: &IkeRecord) -> bool {
        self.0.is_some_and(|found| found.message_ids != (winner.next_request, winner.expected))
    }
}
