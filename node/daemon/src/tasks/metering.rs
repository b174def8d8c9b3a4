//! Has the segment actors report the bytes of active sessions to the history.
//!
//! The replay checkpoints already list the Child SAs that have received packets, so idle sessions cost nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipsec::types::{Segment, Spi};

use crate::segment::mailboxes::Mailboxes;
use crate::segment::{Message, NodeContext};

const INTERVAL: Duration = Duration::from_secs(10);

pub async fn run(context: NodeContext, mailboxes: Mailboxes) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        context.history.check_progress();
        let state = context.cluster.state();
        let active =
            context.checkpoints.take_active().into_iter().filter_map(|child| state.sas().ike_of(child));
        let by_segment = by_segment(active);
        drop(state);
        for (segment, spis) in by_segment {
            if let Some(mailbox) = mailboxes.get(segment) {
                mailbox.send(Message::ReportBytes(spis)).await;
                // Spreads the work, which competes with IKE exchanges.
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }
}

/// Groups IKE SAs by their segment, without duplicates.
pub fn by_segment(spis: impl Iterator<Item = Spi>) -> BTreeMap<Segment, Vec<Spi>> {
    let mut groups: BTreeMap<Segment, Vec<Spi>> = BTreeMap::new();
    for spi in spis.collect::<BTreeSet<Spi>>() {
        groups.entry(spi.segment()).or_default().push(spi);
    }
    groups
}
