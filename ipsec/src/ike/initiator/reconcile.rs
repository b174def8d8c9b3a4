//! Decides when the missing Child SAs of a connection are requested, on whichever IKE SA is up.
//!
//! Each gap has its own backoff, so a pair that the peer refuses delays no other. The backoff grows with each request
//! and not with each refusal, which also limits the exchanges with a peer that accepts a Child SA and deletes it at once.
//! It is not replicated: a new owner finds the gaps in the records.

use crate::ike::Context;
use crate::limits::{CHILD_GRACE_MS, CHILD_STABLE_MS, START_WAIT_MS_MAX};
use crate::policy::{Child, Connection, Start as When};
use crate::record::{IkeRecord, Side};
use crate::types::Millis;

use super::gap::{Gap, Origin, gaps, with_siblings};
use super::packet::TriggerPacket;
use super::{Start, backoff_ms};

/// The backoff of one gap.
pub(super) struct Retry {
    requests: u32,
    /// The time of the last request or, before the first, of the check that found the gap.
    since: Millis,
    not_before: Millis,
}

impl Start {
    /// Returns the names of the children to request on `up` now, and empties `wanted`.
    pub(super) fn due_children(
        &mut self,
        connection: &Connection,
        up: &IkeRecord,
        packet: Option<TriggerPacket>,
        ctx: &mut Context<'_>,
    ) -> Vec<String> {
        let (now, demanded, sas) = (ctx.now, std::mem::take(&mut self.wanted), with_siblings(up, ctx));
        let is_wanted =
            |child: &Child| connection.start_of(child) == When::Always || demanded.contains(&child.name);
        let compared =
            connection.children.iter().filter(|child| is_wanted(child) || !self.retries.is_empty());
        let mut missing: Vec<Gap> = Vec::new();
        for child in compared {
            missing.extend(packet.iter().flat_map(|packet| packet.gaps(connection, child, up, &sas, ctx)));
            missing.extend(gaps(ctx.gateway, connection, child, up, &sas));
        }
        self.retries.retain(|gap, retry| {
            // The gap of a packet is not found again until the next one arrives.
            let kept_ms =
                if gap.origin == Origin::Configuration { CHILD_STABLE_MS } else { 2 * START_WAIT_MS_MAX };
            now.since(retry.since) < kept_ms || missing.contains(gap)
        });
        // The side that opened the IKE SA requests first.
        let grace_ms = if up.initiator == Side::Peer { CHILD_GRACE_MS } else { 0 };
        let peer_is_adding = up.children.iter().any(|child| {
            child.initiator == Side::Peer
                && child.replaces.is_none()
                && ctx.utc.0.abs_diff(child.established_at.0) < grace_ms
        });
        let mut due = Vec::new();
        for child in connection.children.iter().filter(|child| is_wanted(child)) {
            let mut is_due = false;
            for gap in missing.iter().filter(|gap| gap.child == child.name) {
                let first = Retry { requests: 0, since: now, not_before: now.after(grace_ms) };
                let retry = self.retries.entry(gap.clone()).or_insert(first);
                let is_demanded = demanded.contains(&child.name) || gap.origin != Origin::Configuration;
                is_due |= retry.requests == 0 && is_demanded;
                is_due |= retry.not_before <= now && !peer_is_adding;
            }
            for (_, retry) in
                self.retries.iter_mut().filter(|(gap, _)| gap.child == child.name && missing.contains(gap))
            {
                if is_due {
                    let not_before = now.after(backoff_ms(retry.requests, START_WAIT_MS_MAX, ctx));
                    *retry = Retry { requests: retry.requests.saturating_add(1), since: now, not_before };
                }
                if retry.not_before > now {
                    self.at = self.at.min(retry.not_before);
                }
            }
            due.extend(is_due.then(|| child.name.clone()));
        }
        due
    }
}
