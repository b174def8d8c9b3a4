//! Tracks the IKE SAs whose peer has stopped answering, so that a new one is initiated beside them.
//!
//! Silence does not prove that the peer has lost the SA (RFC 7296, 2.4). The old IKE SA therefore keeps its Child SAs
//! and its retransmissions until a new one is authenticated.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::ike::Context;
use crate::limits::{UNRESPONSIVE_TRIES, UNRESPONSIVE_WAIT_MS};
use crate::policy::{Connection, Unique};
use crate::record::{IkeRecord, Phase, Side};
use crate::types::{MessageId, Millis, Spi};

use super::Starts;
use super::notice::NoticeKind;

/// An upper bound for the time from a request to its first notice.
const DETECTION_MS: u64 = 10_000;

/// The unresponsive IKE SAs of one connection. After a takeover, the next retransmission reports each again.
#[derive(Default)]
pub(super) struct Unresponsive(BTreeMap<Spi, Silence>);

struct Silence {
    /// The unanswered request.
    message_id: MessageId,
    /// The time from which the IKE SA counts as unresponsive.
    from: Millis,
    /// The estimated start of the silence, in UTC. Only a later IKE SA replaces this one.
    began: Millis,
}

impl Starts {
    /// Reports that our request on `record` has been retransmitted `tries` times.
    pub fn retransmitted(&mut self, record: &IkeRecord, tries: u32, ctx: &Context<'_>) {
        if tries >= UNRESPONSIVE_TRIES
            && record.phase == Phase::Established
            && ctx.gateway.connection(&record.connection).is_some_and(Connection::starts_automatically)
        {
            self.notify(record, NoticeKind::Unresponsive);
        }
    }
}

impl Unresponsive {
    /// Returns the time from which the IKE SA counts as unresponsive, unless its request is answered or already known.
    pub fn add(&mut self, spi: Spi, ctx: &Context<'_>) -> Option<Millis> {
        let record = ctx.view.record(spi)?;
        let message_id = record.outstanding.as_ref()?.message_id;
        if self.0.get(&spi).is_some_and(|known| known.message_id == message_id) {
            return None;
        }
        let silent_ms = ctx.gateway.connection(&record.connection)?.dpd_ms.saturating_add(DETECTION_MS);
        let began = Millis(ctx.utc.0.saturating_sub(silent_ms)).max(record.established_at);
        let from = ctx.now.after(UNRESPONSIVE_WAIT_MS);
        self.0.insert(spi, Silence { message_id, from, began });
        Some(from)
    }

    /// Forgets the IKE SAs that are not among `sas`, or that have answered. An answer after our new IKE_AUTH does not
    /// count, because both IKE SAs would then stay.
    pub fn update(&mut self, sas: &[Arc<IkeRecord>]) {
        self.0.retain(|spi, silence| {
            let Some(old) = sas.iter().find(|sa| sa.spi == *spi) else { return false };
            old.outstanding.as_ref().is_some_and(|request| request.message_id == silence.message_id)
                || sas.iter().any(|new| new.initiator == Side::Us && new.established_at > silence.began)
        });
    }

    pub fn contains(&self, spi: Spi, now: Millis) -> bool {
        self.0.get(&spi).is_some_and(|silence| silence.from <= now)
    }

    /// Returns (new, old) if an authenticated IKE SA replaces an unresponsive one.
    pub fn replacement<'a>(
        &self,
        connection: &Connection,
        sas: &'a [Arc<IkeRecord>],
        now: Millis,
    ) -> Option<(&'a Arc<IkeRecord>, &'a Arc<IkeRecord>)> {
        sas.iter().filter(|old| self.contains(old.spi, now)).find_map(|old| {
            let began = self.0.get(&old.spi)?.began;
            let new = sas.iter().find(|new| {
                let is_same_peer = new.peer_id.is_same(&old.peer_id) && connection.unique != Unique::Never;
                new.phase == Phase::Established
                    && new.established_at > began
                    && (new.initiator == Side::Us || is_same_peer)
            })?;
            Some((new, old))
        })
    }
}
