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
//!
//! Libreswan answers any ID above the last one. Every later probe would displace its response to the request, and leave it with
//! an IKE SA that we do not have. A peer that has answered the highest probe of a batch may be of that kind, so all higher IDs wait.
//! A new owner does not assume that: its predecessor's probes may have spent several IDs.

use std::ops::Range;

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
/// Keeps the doubling from overflowing.
const DOUBLINGS_MAX: u32 = 16;

/// The state of one IKE SA's search.
pub(super) struct Search {
    /// The peer expects at least this ID.
    pub floor: MessageId,
    /// The peer has answered the ID before `floor`, so a request should use `floor`.
    pub found: bool,
    /// The peer may answer IDs above the one that it expects.
    peer_may_skip_ids: bool,
    /// When the next batch is due.
    pub at: Millis,
    /// IDs from this one on have not been probed.
    probed_end: u32,
    /// The ID that the last batch has sent first.
    last_highest: Option<MessageId>,
    round: Round,
    /// No probe is assumed to be in flight from this time on.
    drained_at: Millis,
    /// Set if a request with the ID `floor` was sent.
    request: Option<Retransmission>,
}

/// The progress of the current round.
#[derive(Default)]
struct Round {
    /// Counts from 0, and selects the width.
    number: u32,
    /// The narrow rounds that have been inserted before this round.
    narrow_before: u32,
    /// The number of IDs that this round has probed.
    sent: u32,
    /// The last batch has repeated the first one.
    has_repeated: bool,
}

/// The timer of a request that is unanswered.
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
            peer_may_skip_ids: false,
            at: now,
            probed_end: floor.0,
            last_highest: None,
            round: Round::default(),
            drained_at: now,
            request: None,
        }
    }

    /// Records that a request with this ID was sent. The search resumes if it stays unanswered.
    pub fn requested(&mut self, id: MessageId, now: Millis) {
        if id < self.floor {
            // The peer has answered a probe with that ID meanwhile.
            return;
        }
        let request = Retransmission::first(now);
        *self = Search {
            request: Some(request),
            peer_may_skip_ids: self.peer_may_skip_ids,
            at: request.at.after(PAUSE_MS),
            // The retransmissions take the place of the narrowest round.
            round: Round { number: 1, ..Round::default() },
            probed_end: self.probed_end.max(id.0.saturating_add(1)),
            ..Search::new(id, now)
        };
    }

    /// Returns when a request with the ID `floor` may be sent.
    pub fn request_at(&self) -> Millis {
        // A probe with a higher ID may still be in flight, and the peer would accept it after the request.
        if self.probed_end > self.id_at(1) { self.drained_at } else { Millis(0) }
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
            self.round.number = 0;
            self.round.sent = 0;
            self.at = self.at.min(now);
        }
    }

    /// Returns true if a response with this ID would raise the lower bound and matches an ID that was sent.
    pub fn expects(&self, id: MessageId) -> bool {
        (self.floor.0..self.probed_end).contains(&id.0)
    }

    /// Like `answered`, for a response that does not conclude a request.
    pub fn probe_answered(&mut self, id: MessageId) {
        self.peer_may_skip_ids |= id > self.floor && Some(id) == self.last_highest;
        self.answered(id);
    }

    /// Records an authentic response with this ID.
    pub fn answered(&mut self, id: MessageId) {
        self.floor = self.floor.max(MessageId(id.0.saturating_add(1)));
        self.found = true;
    }

    /// Returns the IDs of the next batch in descending order, and schedules the following batch. A due
    /// retransmission is a batch of its own. `is_cautious` inserts narrow rounds.
    pub fn next_batch(&mut self, is_cautious: bool, now: Millis) -> Vec<MessageId> {
        if let Some(request) = self.request.as_mut().filter(|request| request.at <= now) {
            request.back_off(now);
            return vec![self.floor];
        }
        if self.peer_may_skip_ids && self.has_fewer_tries(PROTECTED_TRIES) {
            self.at = now.after(PAUSE_MS);
            return vec![self.floor];
        }
        self.drained_at = now.after(REORDER_MS);

        // The lowest ID needs no repetition while a request with it is being retransmitted.
        let repeats = self.request.is_none() && self.round.should_repeat_first_batch();
        self.round.has_repeated = repeats;
        let offsets = if repeats {
            self.at = now;
            0..PROBE_BATCH
        } else if is_cautious && self.round.may_insert_narrow() {
            self.insert_narrow_round(now)
        } else {
            self.continue_round(is_cautious, now)
        };
        let ids = self.ids(offsets);
        self.last_highest = ids.first().copied();
        ids
    }

    /// Probes a few IDs in one batch, and leaves the wider round for later. Returns their offsets from `floor`.
    fn insert_narrow_round(&mut self, now: Millis) -> Range<u32> {
        self.note_probed(NARROW_WIDTH);
        self.at = now.after(self.pause_ms(true));
        self.round.narrow_before += 1;
        0..NARROW_WIDTH
    }

    /// Probes the next IDs of the round, and pauses if they are its last. Returns their offsets from `floor`.
    fn continue_round(&mut self, is_cautious: bool, now: Millis) -> Range<u32> {
        let width = self.round.width();
        let offsets = self.round.sent..width.min(self.round.sent + PROBE_BATCH);
        self.note_probed(offsets.end);
        if offsets.end == width {
            self.at = now.after(self.pause_ms(is_cautious));
            self.round = Round { number: self.round.number + 1, ..Round::default() };
        } else {
            self.at = now;
            self.round.sent = offsets.end;
        }
        offsets
    }

    fn note_probed(&mut self, end_offset: u32) {
        self.probed_end = self.probed_end.max(self.id_at(end_offset));
    }

    /// Returns the pause after the round that ends now. It doubles with each round, up to `PAUSE_MS`.
    fn pause_ms(&self, is_cautious: bool) -> u64 {
        let doubled = |first_ms: u64, rounds: u32| (first_ms << rounds.min(DOUBLINGS_MAX)).min(PAUSE_MS);
        if self.request.is_some() {
            // The retransmissions are more likely to succeed than the probes.
            PAUSE_MS
        } else if is_cautious {
            doubled(RETRANSMIT_FIRST_MS, self.round.number + self.round.narrow_before)
        } else {
            doubled(FIRST_PAUSE_MS, self.round.number)
        }
    }

    /// Returns the IDs at these offsets from `floor`, in descending order.
    fn ids(&self, offsets: Range<u32>) -> Vec<MessageId> {
        // A probe with the ID after the request would make the peer discard its response to that request.
        let protected = self.has_fewer_tries(PROTECTED_TRIES).then(|| self.id_at(1));
        let ascending = self.id_at(offsets.start)..self.id_at(offsets.end);
        ascending.rev().filter(|&id| Some(id) != protected).map(MessageId).collect()
    }

    fn id_at(&self, offset: u32) -> u32 {
        self.floor.0.saturating_add(offset)
    }
}

impl Round {
    /// Returns the number of IDs in the round. Later rounds are mostly narrow: they only wait for a network that comes
    /// up late, and the address may have been reassigned by then.
    fn width(&self) -> u32 {
        match WIDTHS.get(self.number as usize) {
            Some(&width) => width,
            None if self.number.is_multiple_of(WIDEST_EVERY) => WIDTHS[3],
            None if self.number.is_multiple_of(WIDE_EVERY) => WIDTHS[2],
            None => WIDTHS[1],
        }
    }

    fn should_repeat_first_batch(&self) -> bool {
        self.sent > 0 && self.sent.is_multiple_of(REPEAT_EVERY) && !self.has_repeated
    }

    /// Narrow rounds go before a round has started. The first round is narrow itself.
    fn may_insert_narrow(&self) -> bool {
        self.number > 0 && self.sent == 0 && self.narrow_before < NARROW_ROUNDS
    }
}

impl Retransmission {
    fn first(now: Millis) -> Retransmission {
        Retransmission { at: now.after(RETRANSMIT_FIRST_MS), wait_ms: RETRANSMIT_FIRST_MS, tries: 0 }
    }

    /// Counts a retransmission, and schedules the next one after a longer wait.
    fn back_off(&mut self, now: Millis) {
        self.tries += 1;
        self.wait_ms = (self.wait_ms * RETRANSMIT_PERCENT / 100).min(RETRANSMIT_MAX_MS);
        self.at = now.after(self.wait_ms);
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
