//! Searches for the message ID that a peer expects, when the record may be behind it.
//!
//! A peer answers the request with the ID that it expects and ignores all others (RFC 7296, 2.3). A *round* sends one request
//! for each ID of a range. Each batch goes in descending order: in ascending order the peer would answer the whole rest of it.
//!
//! Any authentic response with ID `n` shows that the peer expects more than `n`. That also holds for a recorded response, so the
//! search keeps only a lower bound, and a replay cannot move it past the right ID.
//!
//! An unanswered request may therefore have too low an ID, but far more often it or its response was lost. The search then resumes
//! slowly, because wide rounds would add to the congestion. It probes the ID after the request last: a peer keeps only its latest
//! response, and would replace that to the request. Retransmissions have their own timer, because a round can wait for minutes.

use crate::limits::recovery::{
    NARROW_ROUNDS, NARROW_WIDTH, PAUSE_MS, PROBE_BATCH, PROTECTED_TRIES, QUIET_TRIES, REORDER_MS,
    RETRANSMIT_MAX_MS, WIDTHS,
};
use crate::limits::{RETRANSMIT_FIRST_MS, RETRANSMIT_PERCENT};
use crate::types::{MessageId, Millis};

/// Periods of the later rounds that use the third and the fourth of `WIDTHS`. The other rounds use the second.
const WIDE_EVERY: u32 = 4;
const WIDEST_EVERY: u32 = 32;

/// The widest round takes over ten seconds, and the expected ID is almost always among the lowest. That round therefore
/// repeats its first batch after this many IDs, in case the network has returned meanwhile.
const REPEAT_EVERY: u32 = 16 * PROBE_BATCH;

/// The pause after the first round. It doubles up to `PAUSE_MS`.
const FIRST_PAUSE_MS: u64 = 250;

pub(super) struct Search {
    /// The peer expects at least this ID.
    pub floor: MessageId,
    /// The peer has answered the ID before `floor`, so a request should use `floor`.
    pub found: bool,
    /// When the next batch is due.
    pub at: Millis,
    /// IDs from this one on have not been probed.
    probed_end: u32,
    round: u32,
    /// The narrow rounds that have been inserted before this round.
    narrow_rounds: u32,
    /// The number of IDs sent in this round.
    sent: u32,
    /// The last batch has repeated the first one of its round.
    has_repeated: bool,
    /// No probe is assumed to be in flight from this time on.
    drained_at: Millis,
    /// Set if a request with the ID `floor` was sent.
    request: Option<Retransmission>,
}

#[derive(Clone, Copy)]
struct Retransmission {
    at: Millis,
    wait_ms: u64,
    tries: u32,
}

impl Search {
    pub fn new(floor: MessageId, now: Millis) -> Search {
        Search {
            floor,
            found: false,
            at: now,
            probed_end: floor.0,
            round: 0,
            narrow_rounds: 0,
            sent: 0,
            has_repeated: false,
            drained_at: now,
            request: None,
        }
    }

    /// Records that a request with this ID was sent. The search resumes if it stays unanswered.
    pub fn requested(&mut self, id: MessageId, now: Millis) {
        // Otherwise the peer has answered a probe with that ID meanwhile.
        if id >= self.floor {
            let (probed_end, at) =
                (self.probed_end.max(id.0.saturating_add(1)), now.after(RETRANSMIT_FIRST_MS));
            let request = Some(Retransmission { at, wait_ms: RETRANSMIT_FIRST_MS, tries: 0 });
            *self = Search { request, at: at.after(PAUSE_MS), round: 1, probed_end, ..Search::new(id, now) };
        }
    }

    /// Returns when a request with the ID `floor` may be sent.
    pub fn request_at(&self) -> Millis {
        if self.probed_end > self.floor.0.saturating_add(1) { self.drained_at } else { Millis(0) }
    }

    /// Returns true between `requested` and the first retransmission.
    pub fn awaits_first_response(&self) -> bool {
        self.has_fewer_tries(1)
    }

    /// Returns true from `requested` until the response or the last retransmission before the search resumes.
    pub fn is_quiet(&self) -> bool {
        self.has_fewer_tries(QUIET_TRIES)
    }

    /// Returns true once a request has been unanswered for so long that a probe may have spent its ID.
    pub fn is_overdue(&self) -> bool {
        !self.has_fewer_tries(QUIET_TRIES + 1)
    }

    fn has_fewer_tries(&self, tries: u32) -> bool {
        !self.found && self.request.is_some_and(|request| request.tries < tries)
    }

    pub fn retransmit_at(&self) -> Option<Millis> {
        self.request.filter(|_| !self.found).map(|request| request.at)
    }

    /// Starts again with the narrowest round, at once.
    pub fn restart(&mut self, now: Millis) {
        if self.request.is_none() {
            (self.round, self.sent, self.at) = (0, 0, self.at.min(now));
        }
    }

    /// Returns true if a response with this ID would raise the lower bound and matches an ID that was sent.
    pub fn expects(&self, id: MessageId) -> bool {
        (self.floor.0..self.probed_end).contains(&id.0)
    }

    /// Records an authentic response with this ID.
    pub fn answered(&mut self, id: MessageId) {
        (self.floor, self.found) = (self.floor.max(MessageId(id.0.saturating_add(1))), true);
    }

    /// Returns the IDs of the next batch in descending order, and schedules the following batch. A due
    /// retransmission is a batch of its own. `is_cautious` inserts narrow rounds.
    pub fn next_batch(&mut self, is_cautious: bool, now: Millis) -> Vec<MessageId> {
        if let Some(request) = self.request.as_mut().filter(|request| request.at <= now) {
            let wait_ms = (request.wait_ms * RETRANSMIT_PERCENT / 100).min(RETRANSMIT_MAX_MS);
            *request = Retransmission { at: now.after(wait_ms), wait_ms, tries: request.tries + 1 };
            return vec![self.floor];
        }
        let id = |offset: u32| self.floor.0.saturating_add(offset);
        let skipped = self.has_fewer_tries(PROTECTED_TRIES).then(|| id(1));
        let ids =
            |from, end| (id(from)..id(end)).rev().filter(|&id| Some(id) != skipped).map(MessageId).collect();
        // A request is retransmitted anyway.
        let is_due = self.request.is_none() && self.sent > 0 && self.sent.is_multiple_of(REPEAT_EVERY);
        self.has_repeated = is_due && !self.has_repeated;
        if self.has_repeated {
            (self.at, self.drained_at) = (now, now.after(REORDER_MS));
            return ids(0, PROBE_BATCH);
        }
        let is_narrow = is_cautious && self.round > 0 && self.sent == 0 && self.narrow_rounds < NARROW_ROUNDS;
        let end = if is_narrow { NARROW_WIDTH } else { width(self.round).min(self.sent + PROBE_BATCH) };
        let batch = ids(self.sent, end);
        self.probed_end = self.probed_end.max(id(end));
        (self.sent, self.at, self.drained_at) = (end, now, now.after(REORDER_MS));
        if is_narrow || end == width(self.round) {
            let pause_ms = match (self.request, is_cautious) {
                (Some(_), _) => PAUSE_MS,
                (None, true) => RETRANSMIT_FIRST_MS << (self.round + self.narrow_rounds).min(16),
                (None, false) => FIRST_PAUSE_MS << self.round.min(16),
            };
            (self.at, self.sent) = (now.after(pause_ms.min(PAUSE_MS)), 0);
            (self.round, self.narrow_rounds) =
                if is_narrow { (self.round, self.narrow_rounds + 1) } else { (self.round + 1, 0) };
        }
        batch
    }
}

/// Returns the number of IDs in a round. Later rounds are mostly narrow: they only wait for a network that comes up
/// late, and the address may have been reassigned by then.
fn width(round: u32) -> u32 {
    match WIDTHS.get(round as usize) {
        Some(&width) => width,
        None if round.is_multiple_of(WIDEST_EVERY) => WIDTHS[3],
        None if round.is_multiple_of(WIDE_EVERY) => WIDTHS[2],
        None => WIDTHS[1],
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::limits::recovery::{INITIATOR_TIMEOUT_MS, PROBE_INTERVAL_MS};

    #[test]
    fn lowest_id_is_probed_every_two_seconds_while_the_widest_round_proceeds() {
        let (mut search, mut now) = (Search::new(MessageId(7), Millis(0)), Millis(0));
        let (mut probed, mut lowest_at) = (BTreeSet::new(), Millis(0));
        while probed.len() < WIDTHS[3] as usize {
            let batch = search.next_batch(false, now);
            if batch.contains(&MessageId(7)) {
                lowest_at = now;
            }
            assert!(now.since(lowest_at) <= 2_000 && now.0 < INITIATOR_TIMEOUT_MS, "at {now:?}");
            now = search.at.max(now.after(PROBE_INTERVAL_MS * batch.len() as u64));
            probed.extend(batch);
        }
    }
}
