//! Sends the requests of an established client and processes their responses: liveness, deletes, rekeys (RFC 7296, 1.3,
//! 1.4, 2.8).

use std::collections::VecDeque;

use crypto::kex::{Group, PrivateKey};
use crypto::rng::Rng;

use crate::ike::keys::Nonces;
use crate::record::{SharedSecrets, Side};
use crate::types::{ChildSpi, Millis, Spi};
use crate::wire::{
    Delete, ExchangeType, Ke, Nonce, Notify, NotifyType, ParseError, Payload, Payloads, Proposal, Ts,
};

use super::additional_ke::{NegotiatedSa, NewSa};
use super::auth::narrowed;
use super::sa::{IkePhase, IkeSa, NO_CHILD, Outstanding, QueuedRequest, RekeyChild, RekeyIke, RequestState};
use super::{ChildPhase, Client, EndReason, Event, offer};

impl Client {
    /// Sends queued requests on each IKE SA whose window is free. Requests that change SAs wait until a replaced IKE SA
    /// is deleted, because the gateway may not have moved the Child SAs yet (RFC 7296, 2.25.2).
    pub(super) fn send_queued(&mut self, now: Millis, rng: &mut dyn Rng) {
        let moving = |sa: &IkeSa| sa.phase == IkePhase::Replaced && sa.outstanding.is_some();
        for at in 0..self.sas.len() {
            while self.sas[at].outstanding.is_none()
                && let Some(&queued) = self.sas[at].queue.front()
                && !(queued.changes_sas() && self.sas.iter().any(moving))
            {
                self.sas[at].queue.pop_front();
                let Some((exchange, payloads, pending_request)) = self.compose(at, queued, rng) else {
                    continue;
                };
                match self.sas[at].request(
                    exchange,
                    payloads,
                    pending_request,
                    (&self.config.retransmit, now),
                ) {
                    Some(octets) => self.send(&octets),
                    None => return self.finish(EndReason::BadResponse("IKE SA exhausted")),
                }
            }
        }
    }

    /// Builds a queued request. Returns `None` if it is no longer needed.
    fn compose(
        &mut self,
        at: usize,
        queued: QueuedRequest,
        rng: &mut dyn Rng,
    ) -> Option<(ExchangeType, Payloads, RequestState)> {
        let inform =
            |payloads, pending_request| Some((ExchangeType::INFORMATIONAL, payloads, pending_request));
        match queued {
            //= IK-87
            QueuedRequest::Liveness => inform(Payloads::default(), RequestState::Liveness),
            QueuedRequest::DeleteIke => {
                inform(Payloads::default().with(Delete::Ike), RequestState::DeleteIke)
            }
            //= IK-53
            QueuedRequest::Reject => {
                let notify = Notify::bare(NotifyType::AUTHENTICATION_FAILED);
                inform(Payloads::default().with(notify), RequestState::Reject)
            }
            //= IK-84
            QueuedRequest::DeleteChild(spi) => {
                self.child_mut(spi)?.phase = ChildPhase::Closing;
                inform(Payloads::default().with(Delete::Esp(vec![spi])), RequestState::DeleteChild(spi))
            }
            QueuedRequest::RekeyChild(spi) => self.compose_rekey_child(spi, rng),
            QueuedRequest::RekeyIke => self.compose_rekey_ike(at, rng),
            QueuedRequest::Update => Some(self.compose_update(at, rng)),
        }
    }

    //= IK-69
    fn compose_rekey_child(
        &mut self,
        old: ChildSpi,
        rng: &mut dyn Rng,
    ) -> Option<(ExchangeType, Payloads, RequestState)> {
        if old != NO_CHILD && !self.can_rekey(old) {
            return None;
        }
        let child = self.children.iter().find(|child| child.spi_in == old);
        let spi_in = self.fresh_child_spi(rng);
        let first = self.config.esp.first().and_then(|suite| suite.group);
        let preferred =
            self.preferred.filter(|&group| self.config.esp.iter().any(|it| it.group == Some(group)));
        let group = preferred.or(first);
        let offer = self.esp_offer(spi_in, group.is_some());
        let private = group.map(|group| PrivateKey::generate(group, rng));
        let nonce = Nonce::random(rng);
        let rekeyed = child.map(|_| Payload::from(Notify::about_child(NotifyType::REKEY_SA, old)));
        let mut payloads = Payloads::from_iter(rekeyed).with(offer.clone()).with(nonce.clone());
        if let Some(private) = &private {
            payloads.push(Ke::new(private.group(), private.public()));
        }
        let (local_ts, remote_ts) = match child.filter(|_| !self.config.dialect.widens_selectors) {
            Some(child) => (child.local_ts.clone(), child.remote_ts.clone()),
            None => (self.own_selectors(), self.config.remote_ts.clone()),
        };
        payloads.push(Payload::TsI(Ts::new(local_ts)));
        payloads.push(Payload::TsR(Ts::new(remote_ts)));
        let rekey = RekeyChild { old, spi_in, nonce: nonce.0, private, offer, collision: None };
        Some((ExchangeType::CREATE_CHILD_SA, payloads, RequestState::RekeyChild(Box::new(rekey))))
    }

    //= IK-69
    fn compose_rekey_ike(
        &mut self,
        at: usize,
        rng: &mut dyn Rng,
    ) -> Option<(ExchangeType, Payloads, RequestState)> {
        let sa = &self.sas[at];
        if sa.phase != IkePhase::Live {
            return None;
        }
        let spi = Spi(rng.u64().max(1));
        let preferred = self.preferred.filter(|&group| self.config.ike.iter().any(|it| it.group == group));
        let private = PrivateKey::generate(preferred.unwrap_or(sa.suite.group), rng);
        let nonce = Nonce::random(rng);
        let mut offer = self.ike_offer(Some(spi));
        if self.config.dialect.keeps_proposal_number {
            offer.proposals.retain(|proposal| offer::offers(proposal, &sa.suite));
            offer.proposals.truncate(1);
        }
        let payloads = Payloads::default()
            .with(offer.clone())
            .with(nonce.clone())
            .with(Ke::new(private.group(), private.public()));
        let rekey = RekeyIke { spi, nonce: nonce.0, private, offer, collision: None };
        Some((ExchangeType::CREATE_CHILD_SA, payloads, RequestState::RekeyIke(Box::new(rekey))))
    }

    /// Processes an authenticated response on the IKE SA at index `at`.
    pub(super) fn handle_response(
        &mut self,
        at: usize,
        outstanding: Outstanding,
        payloads: Result<Payloads, ParseError>,
        now: Millis,
        rng: &mut dyn Rng,
    ) {
        //= IK-88
        let Ok(payloads) = payloads else {
            return self.finish(EndReason::BadResponse("malformed response"));
        };
        match outstanding.state {
            RequestState::Authentication(pending_request) => {
                self.handle_auth_response(at, *pending_request, &payloads, now, rng)
            }
            RequestState::LogIn(state) => self.handle_eap(at, *state, &payloads, now, rng),
            RequestState::Exchange(ours) => self.handle_intermediate_response(at, *ours, &payloads, now, rng),
            RequestState::Liveness => self.out.events.push(Event::Alive),
            RequestState::Update { cookie } => self.handle_update_response(&cookie, &payloads),
            RequestState::Reject => self.finish(EndReason::NotAuthentic),
            RequestState::DeleteIke => self.ike_deleted(at),
            RequestState::DeleteChild(spi) => self.remove_child(spi),
            RequestState::RekeyChild(rekey) => {
                let result = self.handle_child_rekey_response(at, *rekey, &payloads, now, rng);
                result.unwrap_or_else(|what| self.finish(EndReason::BadResponse(what)));
            }
            RequestState::RekeyIke(rekey) => {
                let result = self.handle_ike_rekey_response(at, *rekey, &payloads, now, rng);
                result.unwrap_or_else(|what| self.finish(EndReason::BadResponse(what)));
            }
            RequestState::FollowUp(ours) => {
                let result = self.handle_follow_up_response(at, *ours, &payloads, now, rng);
                result.unwrap_or_else(|what| self.finish(EndReason::BadResponse(what)));
            }
        }
    }

    //= IK-86
    fn ike_deleted(&mut self, at: usize) {
        if self.sas[at].phase == IkePhase::Live {
            return self.finish(EndReason::WeDeleted);
        }
        self.retire(at);
    }

    /// Records that the gateway has received all responses on this IKE SA.
    pub(super) fn confirm(&mut self, ike: Spi) {
        for child in self.children.iter_mut().filter(|child| child.unconfirmed == Some(ike)) {
            child.unconfirmed = None;
        }
    }

    /// Removes the replaced IKE SA at index `at` and moves its unfinished requests to the current one.
    pub(super) fn retire(&mut self, at: usize) {
        let gone = self.sas.remove(at);
        self.confirm(gone.spi);
        let unfinished = match gone.outstanding.map(|outstanding| outstanding.state) {
            Some(RequestState::DeleteChild(spi)) => Some(QueuedRequest::DeleteChild(spi)),
            Some(RequestState::Update { .. }) => Some(QueuedRequest::Update),
            _ => None,
        };
        if let Some(successor) = self.current() {
            unfinished
                .into_iter()
                .chain(gone.queue)
                .filter(|queued| queued.changes_sas() || *queued == QueuedRequest::Update)
                .for_each(|it| successor.enqueue(it));
        }
    }

    fn handle_child_rekey_response(
        &mut self,
        at: usize,
        rekey: RekeyChild,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        if let Some(error) = payloads.error() {
            let tried = rekey.private.as_ref().map(PrivateKey::group);
            if self.try_group(at, error, tried, QueuedRequest::RekeyChild(rekey.old)) {
                return Ok(());
            }
            self.out.events.push(Event::Refused { request: "child rekey", notify: error.kind });
            //= IK-78
            if error.kind == NotifyType::CHILD_SA_NOT_FOUND {
                self.remove_child(rekey.old);
            }
            return Ok(());
        }
        let sa = &self.sas[at];
        let response = payloads.sa().filter(|response| response.matches_offer(&rekey.offer));
        let response = response.ok_or("the gateway selected an ESP proposal that was not offered")?;
        let (suite, spi_out) = offer::esp_suite(response).ok_or("unsupported ESP proposal")?;
        let nonce =
            payloads.nonce().filter(|nonce| nonce.fits(sa.suite.prf)).ok_or("Nr is missing or short")?;
        let shared = match (suite.group, &rekey.private) {
            (None, _) => None,
            (Some(group), Some(private)) if private.group() == group => {
                let ke = payloads.ke().filter(|ke| ke.group.group() == Some(group)).ok_or("KE is missing")?;
                Some(private.agree(&ke.data).map_err(|_| "bad public value")?)
            }
            (Some(_), _) => return Err("the gateway selected a group for which no KE was sent"),
        };
        // After a rekey collision the old Child SA may be gone; its successor has the same selectors. If that is gone
        // too, the new SA is redundant and is deleted immediately.
        let successor = rekey.collision.as_ref().map(|(_, spi)| *spi);
        let model =
            self.children.iter().find(|child| child.spi_in == rekey.old || Some(child.spi_in) == successor);
        let late = model.is_none() && rekey.old != NO_CHILD;
        let (local_ts, remote_ts) = match model {
            Some(model) => narrowed(payloads, &model.local_ts, &model.remote_ts)?,
            None if late => (Vec::new(), Vec::new()),
            None => narrowed(payloads, &self.own_selectors(), &self.config.remote_ts)?,
        };
        let nonces = Nonces { initiator: &rekey.nonce, responder: &nonce.0 };
        //= IK-74
        let lost_collision =
            late || rekey.collision.as_ref().is_some_and(|(theirs, _)| nonces.lower() < theirs.as_slice());
        if rekey.collision.is_some() && !lost_collision {
            // The gateway abandons its own rekey.
            self.sas[at].awaited = None;
        }
        let (old, spi_in) = (rekey.old, rekey.spi_in);
        let pending = NegotiatedSa {
            sa: NewSa::Child { old, spi_in, spi_out, suite, local_ts, remote_ts },
            nonce_i: rekey.nonce,
            nonce_r: nonce.0.clone(),
            secrets: SharedSecrets::of(shared.unwrap_or_default()),
            done: 0,
            side: Side::Us,
            lost_collision,
        };
        self.continue_as_initiator(at, pending, payloads, now, rng)
    }

    fn handle_ike_rekey_response(
        &mut self,
        at: usize,
        rekey: RekeyIke,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        if let Some(error) = payloads.error() {
            if self.try_group(at, error, Some(rekey.private.group()), QueuedRequest::RekeyIke) {
                return Ok(());
            }
            self.out.events.push(Event::Refused { request: "IKE rekey", notify: error.kind });
            if let Some((_, theirs)) = rekey.collision {
                self.hand_over(at, theirs, now);
            }
            return Ok(());
        }
        let response = payloads.sa().filter(|response| response.matches_offer(&rekey.offer));
        let response = response.ok_or("the gateway selected an IKE proposal that was not offered")?;
        let suite = offer::ike_suite(response).ok_or("unsupported IKE proposal")?;
        let peer_spi = response.accepted().and_then(Proposal::ike_spi).ok_or("the new SPI is missing")?;
        let nonce = payloads.nonce().filter(|nonce| nonce.fits(suite.prf)).ok_or("Nr is missing or short")?;
        let ke = payloads.ke().filter(|ke| ke.group.group() == Some(suite.group)).ok_or("KE is missing")?;
        if rekey.private.group() != suite.group {
            return Err("the gateway selected a different group than our KE");
        }
        let shared = rekey.private.agree(&ke.data).map_err(|_| "bad public value")?;
        let nonces = Nonces { initiator: &rekey.nonce, responder: &nonce.0 };
        // The gateway may already have completed its own rekey.
        let replaced = self.sas[at].phase == IkePhase::Replaced;
        let lowest = |(theirs, _): &(Vec<u8>, Spi)| nonces.lower() < theirs.as_slice();
        //= IK-75
        let lost_collision = replaced || rekey.collision.as_ref().is_some_and(lowest);
        let collision = rekey.collision.map(|(_, theirs)| theirs);
        match collision {
            Some(theirs) if lost_collision && !replaced => self.hand_over(at, theirs, now),
            // The gateway abandons its own rekey.
            Some(_) if !lost_collision => self.sas[at].awaited = None,
            _ => {}
        }
        let pending = NegotiatedSa {
            sa: NewSa::Ike { spi: rekey.spi, peer_spi, suite, collision },
            nonce_i: rekey.nonce,
            nonce_r: nonce.0.clone(),
            secrets: SharedSecrets::of(shared),
            done: 0,
            side: Side::Us,
            lost_collision,
        };
        self.continue_as_initiator(at, pending, payloads, now, rng)
    }

    /// Replaces the IKE SA at index `at` with `to`, if that exists already.
    fn hand_over(&mut self, at: usize, to: Spi, now: Millis) {
        if self.sas.iter().all(|sa| sa.spi != to) {
            return;
        }
        let queue = self.replace(at, to, now);
        self.sas.iter_mut().filter(|sa| sa.spi == to).for_each(|sa| sa.queue.extend(&queue));
    }

    /// Marks the IKE SA at index `at` as replaced by `new`, and returns its queued requests for the successor.
    pub(super) fn replace(&mut self, at: usize, new: Spi, now: Millis) -> VecDeque<QueuedRequest> {
        let old = &mut self.sas[at];
        old.mark_replaced(now);
        let event = Event::IkeRekeyed { old: old.spi, new };
        self.out.events.push(event);
        std::mem::take(&mut self.sas[at].queue)
    }

    /// Retries a rekey with the group that the gateway requested, if it was offered and has not been tried yet.
    //= IK-70
    fn try_group(&mut self, at: usize, error: &Notify, tried: Option<Group>, queued: QueuedRequest) -> bool {
        let wanted = error.group().and_then(|id| id.group());
        let esp = self.config.esp.iter().filter_map(|suite| suite.group);
        let ike = self.config.ike.iter().map(|suite| suite.group);
        let offered = match queued {
            QueuedRequest::RekeyIke => ike.collect::<Vec<_>>(),
            _ => esp.collect(),
        };
        let again = error.kind == NotifyType::INVALID_KE_PAYLOAD
            && wanted != tried
            && wanted.is_some_and(|group| offered.contains(&group));
        if again {
            self.preferred = wanted;
            self.sas[at].queue.push_front(queued);
        }
        again
    }
}
