//! A stale IKE SA: drops every request of the peer, finds the peer's message ID, and then rekeys or deletes the SA.
//!
//! Recorded messages of the peer still authenticate under these keys, so messages are given little trust:
//!
//! | message | effect |
//! |---|---|
//! | request | dropped; the SA is recovered before those of silent peers |
//! | response to a probe, or to a request from before the discontinuity | raises the lower bound of `Search` |
//! | TEMPORARY_FAILURE with the ID of a later request, in any exchange | counts as a refusal of that request |
//! | response to a later request | concluded as usual; our fresh nonce and key share make any resulting keys new |
//!
//! Probes are not committed: they change no state, and their IVs are random. They are the one exception to I3.

use std::sync::Arc;

use crate::datagram::Datagram;
use crate::limits::recovery::{
    CLOSING_TIMEOUT_MS, CROWDED_FROM, EXTENSION_MS, GAP_MIN, IKE_REFUSAL_PAUSE_MS, IKE_REFUSALS_MAX,
    INITIATOR_TIMEOUT_MS, KEPT_PROBES, PROBE_INTERVAL_MS, RETRY_MS, TIMEOUT_MS,
};
use crate::record::{CloseReason, IkeRecord, Mobility, Outstanding, Phase, Purpose, Step};
use crate::types::{MessageId, Millis};
use crate::wire::{Header, NotifyType};

use super::children::next_stale;
use super::failed;
use super::probe::Search;
use crate::ike::exchange::down_event;
use crate::ike::informational::{delete_ike, liveness_request};
use crate::ike::terminate::closing_steps;
use crate::ike::timer::Timers;
use crate::ike::{Action, Context, DropReason, Endpoint, Event, mobike};

pub(super) struct StaleIke {
    /// A request from the peer, or a packet for one of the Child SAs, has arrived.
    pub peer_active: bool,
    search: Search,
    /// The probes with the lowest IDs. strongSwan repeats a response only for the very bytes that it has answered.
    probes: Vec<(MessageId, Vec<u8>)>,
    /// Requests from this ID on were made after the discontinuity. An earlier one may have been answered in the lost history, and the
    /// recorded response would derive the keys of that history again.
    first_fresh: MessageId,
    /// The ID of the outstanding request, if it is fresh.
    request: Option<MessageId>,
    /// The SA is replaced or closing. Probes are Deletes then, and any response ends it.
    ending: bool,
    /// How long the peer may stay silent, in milliseconds.
    timeout_ms: u64,
    /// When an established SA is closed, and an ending one is removed.
    deadline: Millis,
    /// No commit is proposed before this time.
    not_before: Millis,
    refusals: u32,
}

impl StaleIke {
    /// Returns false if the IKE SA can only be deleted.
    pub fn is_recoverable(record: &IkeRecord, ctx: &Context<'_>) -> bool {
        record.phase == Phase::Established && ctx.gateway.connection(&record.connection).is_some()
    }

    pub fn new(record: &IkeRecord, peer_active: bool, ctx: &Context<'_>) -> StaleIke {
        // A connection that we initiate can wait for the network with IKE_SA_INIT instead.
        let connection = ctx.gateway.connection(&record.connection);
        let timeout_ms = match connection {
            Some(_) if record.phase != Phase::Established => 0,
            Some(connection) if !connection.starts_automatically() => TIMEOUT_MS,
            Some(_) => INITIATOR_TIMEOUT_MS,
            None => 0,
        };
        // An outstanding request may never have arrived.
        let floor = record.outstanding.as_ref().map_or(record.next_request, |it| it.message_id);
        StaleIke {
            peer_active,
            search: Search::new(floor, ctx.now),
            probes: Vec::new(),
            first_fresh: if has_fresh_request(record, ctx) { floor } else { record.next_request },
            request: None,
            ending: false,
            timeout_ms,
            deadline: ctx.now.after(timeout_ms),
            not_before: ctx.now,
            refusals: 0,
        }
    }

    /// Updates the state after a commit.
    pub fn update(&mut self, record: &IkeRecord, now: Millis) {
        let request = self.fresh_request(record).map(|request| request.message_id);
        match (std::mem::replace(&mut self.request, request), request) {
            (before, Some(id)) if before != request => {
                self.search.requested(id, now);
                self.not_before = now;
                if before.is_none() {
                    self.deadline = now.after(self.timeout_ms);
                }
            }
            (Some(_), None) if record.phase != Phase::Established => {
                self.search = Search::new(self.search.floor, now);
            }
            // A rekey that succeeds is followed by another request in the same change.
            (Some(id), None) => {
                self.search.answered(id);
                self.refusals += 1;
                self.not_before = now.after(IKE_REFUSAL_PAUSE_MS);
            }
            _ => {}
        }
        if !self.ending && matches!(record.phase, Phase::Replaced { .. } | Phase::Closing { .. }) {
            (self.ending, self.deadline, self.not_before) = (true, now.after(CLOSING_TIMEOUT_MS), now);
            self.probes = Vec::new();
            if request.is_none() || self.search.found {
                self.search = Search::new(self.search.floor, now);
            }
        }
    }

    pub fn mark_peer_active(&mut self, now: Millis) {
        if !std::mem::replace(&mut self.peer_active, true) {
            self.search.restart(now);
        }
    }

    pub fn awaits_first_response(&self) -> bool {
        self.search.awaits_first_response()
    }

    pub fn is_quiet(&self) -> bool {
        self.search.is_quiet()
    }

    pub fn retransmit_at(&self) -> Option<Millis> {
        self.search.retransmit_at()
    }

    /// Returns true if the peer has answered a probe, and the next request is due.
    pub fn has_answered(&self) -> bool {
        self.search.found
    }

    /// Returns true while probes look for the message ID of the first request.
    pub fn is_searching(&self) -> bool {
        !self.ending && self.request.is_none() && !self.search.found
    }

    /// Keeps a search from timing out while other SAs take its turns.
    pub fn extend_search(&mut self, now: Millis) {
        if !self.ending && !self.search.found {
            self.deadline = self.deadline.max(now.after(EXTENSION_MS.min(self.timeout_ms)));
        }
    }

    pub fn probe_at(&self) -> Option<Millis> {
        (!self.search.found).then_some(self.search.at)
    }

    /// Returns when `advance_stale` next has something to commit.
    pub fn commit_at(&self, timers: &Timers) -> Millis {
        let at = match self.search.found || !self.ending && timers.close.is_some() {
            true if !self.ending && timers.close.is_none() => self.search.request_at(),
            true => Millis(0),
            false => timers.end.map_or(self.deadline, |(end, _)| end.min(self.deadline)),
        };
        at.max(self.not_before)
    }

    fn fresh_request<'a>(&self, record: &'a IkeRecord) -> Option<&'a Outstanding> {
        record.outstanding.as_deref().filter(|request| request.message_id >= self.first_fresh)
    }
}

/// Returns true if the IKE SA has an outstanding request that was made after the discontinuity.
pub(super) fn has_fresh_request(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    record.outstanding.is_some() && ctx.view.has_requested_since_discontinuity(record.spi)
}

impl Endpoint {
    /// Handles a message for a stale IKE SA.
    pub(in crate::ike) fn stale_message(
        &mut self,
        record: &Arc<IkeRecord>,
        header: &Header,
        datagram: &Datagram,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let sa = self.sas.get(&record.spi).ok_or(DropReason::Stale)?;
        if !header.response {
            let is_silent = self.recovery.queue.contains(&(true, record.spi))
                || self.recovery.ike.get(&record.spi).is_some_and(|stale| !stale.peer_active);
            if is_silent
                && self
                    .fragments
                    .open(header, &datagram.octets, (&sa.open, record.path.peer), ctx.now)
                    .is_ok()
            {
                self.prioritize_recovery(record.spi, ctx);
            }
            return Err(DropReason::Stale);
        }
        let stale = self.recovery.ike.get_mut(&record.spi).ok_or(DropReason::Stale)?;
        let request = stale.fresh_request(record).and_then(|request| Header::peek(&request.octets));
        let request = request.filter(|request| request.message_id == header.message_id);
        let is_busy = sa.busy;
        if request.is_some_and(|request| request.exchange == header.exchange) {
            if is_busy {
                return Err(DropReason::Busy);
            }
            let action = self.response(record, header, datagram, ctx)?;
            return Ok(self.amend_stale_conclusion(record, header, action, ctx));
        }
        if !stale.search.expects(header.message_id) {
            return Err(DropReason::Stale);
        }
        let opened = self.fragments.open(header, &datagram.octets, (&sa.open, record.path.peer), ctx.now)?;
        let payloads = opened.and_then(|opened| opened.payloads.ok());
        // Android refuses in an INFORMATIONAL response while a request of its own is unanswered.
        let refusal = payloads.filter(|it| request.is_some() && it.has_notify(NotifyType::TEMPORARY_FAILURE));
        if let Some(refusal) = refusal {
            if is_busy {
                return Err(DropReason::Busy);
            }
            let action = self.decide_response(record, header, Some(&refusal), ctx)?;
            return Ok(self.amend_stale_conclusion(record, header, action, ctx));
        }
        self.recovery.has_gap |= header.message_id.0 - stale.search.floor.0 >= GAP_MIN;
        stale.search.probe_answered(header.message_id);
        Ok(Action::Wait)
    }

    /// Adapts the ordinary conclusion of a request to a stale IKE SA.
    fn amend_stale_conclusion(
        &mut self,
        record: &IkeRecord,
        response: &Header,
        mut action: Action,
        ctx: &Context<'_>,
    ) -> Action {
        let Action::Commit(decision) = &mut action else { return action };
        // A response that does not fit our request may be a recorded one. It counts as a refusal.
        let misbehaved = Step::SetPhase(Phase::Closing { why: CloseReason::Misbehaved });
        decision.change.steps.retain(|step| *step != misbehaved);
        // If the commit is rejected, the peer must keep this response and is not silent.
        if let Some(stale) = self.recovery.ike.get_mut(&record.spi).filter(|stale| !stale.ending) {
            stale.search.requested(response.message_id, ctx.now);
            stale.deadline = ctx.now.after(stale.timeout_ms);
        }
        // Without a Child SA to replace, the rekey of the IKE SA completes the recovery.
        for step in decision.change.steps.iter().filter(|_| next_stale(record, ctx).is_none()) {
            if let Step::AddIke(new) = step
                && new.phase == Phase::Established
            {
                decision.events.push(Event::Recovered { ike: (&**new).into() });
            }
        }
        action
    }

    /// Sends the next batch of probes. A fresh outstanding request goes first, in place of a new probe with its ID.
    pub(super) fn probe(&mut self, record: &IkeRecord, ctx: &Context<'_>) -> Option<Action> {
        let stale = self.recovery.ike.get_mut(&record.spi)?;
        // A search with a short timeout must reach the wide rounds, unless its Delete follows a rekey.
        let has_time = if stale.ending { stale.request.is_some() } else { stale.timeout_ms == TIMEOUT_MS };
        let is_cautious = has_time && self.sas.len() >= CROWDED_FROM && !self.recovery.has_gap;
        let batch = stale.search.next_batch(is_cautious, ctx.now);
        self.recovery.next_probe = ctx.now.after(PROBE_INTERVAL_MS * batch.len() as u64);
        let request = stale.fresh_request(record).filter(|request| batch.contains(&request.message_id));
        let payloads = if stale.ending { delete_ike } else { liveness_request };
        let mut datagrams =
            request.map(|request| mobike::retransmissions(record, request)).unwrap_or_default();
        let (floor, is_overdue, mut probes) =
            (stale.search.floor, stale.search.is_overdue(), std::mem::take(&mut stale.probes));
        probes.retain(|(id, _)| *id >= floor);
        let mut numbered = record.clone();
        for message_id in batch {
            let is_requested = request.is_some_and(|it| it.message_id == message_id);
            let octets = match probes.iter().find(|(id, _)| *id == message_id) {
                // If the response to this probe was lost, the request has a spent ID. The peer answers only one of them.
                Some((_, octets)) if !is_requested || is_overdue => octets.clone(),
                _ if is_requested => continue,
                _ => {
                    numbered.next_request = message_id;
                    let (Step::Requested(probe), _) = self.seal_request(&numbered, payloads())? else {
                        continue;
                    };
                    probes.extend(
                        (message_id.0 - floor.0 < KEPT_PROBES).then(|| (message_id, probe.octets.clone())),
                    );
                    probe.octets
                }
            };
            let probe = Outstanding { message_id, octets, purpose: Purpose::Liveness };
            datagrams.extend(mobike::retransmissions(record, &probe));
        }
        self.recovery.ike.get_mut(&record.spi)?.probes = probes;
        Some(Action::Send { datagrams, events: Vec::new() })
    }

    /// Commits the next step of a stale IKE SA: rekey, close or removal.
    pub(super) fn advance_stale(&mut self, record: &IkeRecord, ctx: &mut Context<'_>) -> Option<Action> {
        let timers = &self.sas.get(&record.spi)?.timers;
        let stale = self.recovery.ike.get_mut(&record.spi)?;
        if stale.commit_at(timers) > ctx.now {
            return None;
        }
        // In case the commit is refused.
        stale.not_before = ctx.now.after(RETRY_MS);
        let ordered = timers.close_reason(ctx.now);
        let (floor, refused) = (stale.search.floor, stale.refusals >= IKE_REFUSALS_MAX);
        // A peer that has answered is not late for having waited for its turn.
        let late = stale.deadline <= ctx.now && !(stale.has_answered() && stale.request.is_none());
        let give_up = |why, reason| (closing_steps(record, why), vec![failed(record, reason)]);
        let (steps, events) = match (record.phase, ordered) {
            (Phase::Connecting, _) => {
                let event = failed(record, "IKE_AUTH was not complete");
                (vec![Step::Remove { why: CloseReason::Terminated }], vec![event])
            }
            (Phase::Replaced { .. } | Phase::Closing { why: CloseReason::Rekeyed }, _) => {
                (vec![Step::Remove { why: CloseReason::Rekeyed }], Vec::new())
            }
            (Phase::Closing { why }, _) => (vec![Step::Remove { why }], vec![down_event(record, why)]),
            (Phase::Established, Some(why)) => (closing_steps(record, why), Vec::new()),
            (Phase::Established, None) if ctx.gateway.connection(&record.connection).is_none() => {
                give_up(CloseReason::Unconfigured, "its connection is not configured")
            }
            (Phase::Established, None) if refused => {
                give_up(CloseReason::Refused, "the peer refuses to rekey the IKE SA")
            }
            (Phase::Established, None) if late => {
                let (mut steps, events) = give_up(CloseReason::PeerSilent, "the peer does not answer");
                // A Delete takes the ID of an unanswered rekey.
                steps.extend(stale.request.map(|message_id| Step::Concluded { message_id }));
                (steps, events)
            }
            (Phase::Established, None) => match self.rekey_stale(record, floor, ctx) {
                Some(action) => return Some(action),
                None => give_up(CloseReason::Unconfigured, "its connection has no proposal for a rekey"),
            },
        };
        self.sas.get_mut(&record.spi)?.busy = true;
        Some(self.commit(record, steps, Vec::new(), events, ctx))
    }

    /// Abandons any exchange in progress, and requests the rekey with the message ID that the peer expects.
    fn rekey_stale(&mut self, record: &IkeRecord, floor: MessageId, ctx: &mut Context<'_>) -> Option<Action> {
        let (expected, next_request) = (record.expected, floor.max(record.next_request));
        let request = self.ike_rekey_request(record, ctx)?;
        let (asked, datagrams) = self.seal_request(&IkeRecord { next_request, ..record.clone() }, request)?;
        let mut steps =
            vec![Step::Synchronised { expected, next_request, skip: 0 }, Step::Await(None), asked];
        // In the lost history, the peer may have moved to another node's own address. An address update moves it back.
        let informed = record.mobility.filter(|mobility| mobility.announced != 0);
        steps.extend(informed.map(|mobility| Step::SetMobility(Mobility { announced: 0, ..mobility })));
        self.sas.get_mut(&record.spi)?.busy = true;
        Some(self.commit(record, steps, datagrams, Vec::new(), ctx))
    }
}
