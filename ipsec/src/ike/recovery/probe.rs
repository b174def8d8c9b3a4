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
//! response, and would replace that to the request.

use crate::limits::recovery::{PAUSE_MS, PROBE_BATCH, QUIET_ROUNDS, WIDTHS};
use crate::limits::{RETRANSMIT_FIRST_MS, RETRANSMIT_PERCENT};
use crate::types::{MessageId, Millis};

/// Periods of the later rounds that use the third and the fourth of `WIDTHS`. The other rounds use the second.
const WIDE_EVERY: u32 = 4;
const WIDEST_EVERY: u32 = 32;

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
    /// The number of IDs sent in this round.
    sent: u32,
    /// A request with the ID `floor` was sent. Each round begins with its retransmission.
    has_request: bool,
    /// Remaining rounds that contain only that retransmission.
    quiet_rounds: u32,
    quiet_wait_ms: u64,
}

impl Search {
    pub fn new(floor: MessageId, now: Millis) -> Search {
        Search {
            floor,
            found: false,
            at: now,
            probed_end: floor.0,
            round: 0,
            sent: 0,
            has_request: false,
            quiet_rounds: 0,
            quiet_wait_ms: RETRANSMIT_FIRST_MS,
        }
    }

    /// Records that a request with this ID was sent. The search resumes if it stays unanswered.
    pub fn requested(&mut self, id: MessageId, now: Millis) {
        // Otherwise the peer has answered a probe with that ID meanwhile.
        if id >= self.floor {
            let probed_end = self.probed_end.max(id.0.saturating_add(1));
            let search = Search::new(id, now.after(RETRANSMIT_FIRST_MS));
            *self = Search { has_request: true, quiet_rounds: QUIET_ROUNDS, round: 1, probed_end, ..search };
        }
    }

    /// Returns true between `requested` and the first retransmission.
    pub fn awaits_first_response(&self) -> bool {
        !self.found && self.quiet_rounds == QUIET_ROUNDS
    }

    /// Returns true from `requested` until the response or the last retransmission before the search resumes.
    pub fn is_quiet(&self) -> bool {
        !self.found && self.quiet_rounds > 0
    }

    /// Returns true if the next batch retransmits the request.
    pub fn retransmits_next(&self) -> bool {
        self.has_request && self.sent == 0
    }

    /// Starts again with the narrowest round, at once.
    pub fn restart(&mut self, now: Millis) {
        if !self.has_request {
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

    /// Returns the IDs of the next batch in descending order, and schedules the following batch.
    pub fn next_batch(&mut self, now: Millis) -> Vec<MessageId> {
        if self.quiet_rounds > 0 {
            self.quiet_rounds -= 1;
            self.quiet_wait_ms = self.quiet_wait_ms * RETRANSMIT_PERCENT / 100;
            self.at = now.after(self.quiet_wait_ms);
            return vec![self.floor];
        }
        let id = |offset: u32| self.floor.0.saturating_add(offset);
        let end = width(self.round).min(self.sent + PROBE_BATCH);
        let skipped = (self.has_request && (self.round as usize) < WIDTHS.len()).then(|| id(1));
        let batch = (id(self.sent)..id(end)).rev().filter(|&id| Some(id) != skipped).map(MessageId).collect();
        self.probed_end = self.probed_end.max(id(end));
        (self.sent, self.at) = (end, now);
        if end == width(self.round) {
            let pause_ms = if self.has_request { PAUSE_MS } else { FIRST_PAUSE_MS << self.round.min(16) };
            self.at = now.after(pause_ms.min(PAUSE_MS));
            (self.round, self.sent) = (self.round + 1, 0);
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
