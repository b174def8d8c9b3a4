//! What a client that is up asks for, and what it makes of the answers: liveness, deletes, rekeys (RFC 7296, 1.3,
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

use super::additional_ke::{HalfMade, NewSa};
use super::auth::narrowed;
use super::sa::{Asked, IkeSa, Outstanding, RekeyChild, RekeyIke, Standing, Wish};
use super::{ChildPhase, Client, End, Event, offer};

impl Client {
    /// Sends what waits on each IKE SA whose window is free. While an IKE SA that we replaced is not deleted yet,
    /// what is about children waits on its heir: for the gateway they may not have moved (RFC 7296, 2.25.2).
    pub(super) fn pump(&mut self, now: Millis, rng: &mut dyn Rng) {
        let moving = |sa: &IkeSa| sa.standing == Standing::Replaced && sa.outstanding.is_some();
        for at in 0..self.sas.len() {
            while self.sas[at].outstanding.is_none()
                && let Some(&wish) = self.sas[at].wishes.front()
                && !(wish.changes_sas() && self.sas.iter().any(moving))
            {
                self.sas[at].wishes.pop_front();
                let Some((exchange, payloads, asked)) = self.compose(at, wish, rng) else { continue };
                match self.sas[at].request(exchange, payloads, asked, (&self.config.retransmit, now)) {
                    Some(octets) => self.send(&octets),
                    None => return self.finish(End::BadAnswer("an IKE SA is used up")),
                }
            }
        }
    }

    /// The request for a wish; `None` when it has become pointless.
    fn compose(
        &mut self,
        at: usize,
        wish: Wish,
        rng: &mut dyn Rng,
    ) -> Option<(ExchangeType, Payloads, Asked)> {
        let inform = |payloads, asked| Some((ExchangeType::INFORMATIONAL, payloads, asked));
        match wish {
            //= IK-87
            Wish::Liveness => inform(Payloads::default(), Asked::Liveness),
            Wish::DeleteIke => inform(Payloads::default().with(Delete::Ike), Asked::DeleteIke),
            //= IK-53
            Wish::Reject => {
                let notify = Notify::bare(NotifyType::AUTHENTICATION_FAILED);
                inform(Payloads::default().with(notify), Asked::Reject)
            }
            //= IK-84
            Wish::DeleteChild(spi) => {
                self.child_mut(spi)?.phase = ChildPhase::Closing;
                inform(Payloads::default().with(Delete::Esp(vec![spi])), Asked::DeleteChild(spi))
            }
            Wish::RekeyChild(spi) => self.compose_rekey_child(spi, rng),
            Wish::RekeyIke => self.compose_rekey_ike(at, rng),
            Wish::Update => Some(self.compose_update(at, rng)),
        }
    }

    //= IK-69
    fn compose_rekey_child(
        &mut self,
        old: ChildSpi,
        rng: &mut dyn Rng,
    ) -> Option<(ExchangeType, Payloads, Asked)> {
        if !self.rekeyable(old) {
            return None;
        }
        let child = self.children.iter().find(|child| child.spi_in == old)?;
        let spi_in = self.fresh_child_spi(rng);
        let first = self.config.esp.first().and_then(|suite| suite.group);
        let preferred =
            self.preferred.filter(|&group| self.config.esp.iter().any(|it| it.group == Some(group)));
        let group = preferred.or(first);
        let offer = self.esp_offer(spi_in, group.is_some());
        let private = group.map(|group| PrivateKey::generate(group, rng));
        let nonce = Nonce::random(rng);
        let mut payloads = Payloads::default()
            .with(Notify::about_child(NotifyType::REKEY_SA, old))
            .with(offer.clone())
            .with(nonce.clone());
        if let Some(private) = &private {
            payloads.push(Ke::new(private.group(), private.public()));
        }
        let (local_ts, remote_ts) = if self.config.dialect.widens {
            (self.own_selectors(), self.config.remote_ts.clone())
        } else {
            (child.local_ts.clone(), child.remote_ts.clone())
        };
        payloads.push(Payload::TsI(Ts::new(local_ts)));
        payloads.push(Payload::TsR(Ts::new(remote_ts)));
        let rekey = RekeyChild { old, spi_in, nonce: nonce.0, private, offer, crossed: None };
        Some((ExchangeType::CREATE_CHILD_SA, payloads, Asked::RekeyChild(Box::new(rekey))))
    }

    //= IK-69
    fn compose_rekey_ike(&mut self, at: usize, rng: &mut dyn Rng) -> Option<(ExchangeType, Payloads, Asked)> {
        let sa = &self.sas[at];
        if sa.standing != Standing::Live {
            return None;
        }
        let spi = Spi(rng.u64().max(1));
        let preferred = self.preferred.filter(|&group| self.config.ike.iter().any(|it| it.group == group));
        let private = PrivateKey::generate(preferred.unwrap_or(sa.suite.group), rng);
        let nonce = Nonce::random(rng);
        let mut offer = self.ike_offer(Some(spi));
        if self.config.dialect.keeps_number {
            offer.proposals.retain(|proposal| offer::holds(proposal, &sa.suite));
            offer.proposals.truncate(1);
        }
        let payloads = Payloads::default()
            .with(offer.clone())
            .with(nonce.clone())
            .with(Ke::new(private.group(), private.public()));
        let rekey = RekeyIke { spi, nonce: nonce.0, private, offer, crossed: None };
        Some((ExchangeType::CREATE_CHILD_SA, payloads, Asked::RekeyIke(Box::new(rekey))))
    }

    /// An authentic answer to a request on the IKE SA `at`.
    pub(super) fn answered(
        &mut self,
        at: usize,
        outstanding: Outstanding,
        payloads: Result<Payloads, ParseError>,
        now: Millis,
        rng: &mut dyn Rng,
    ) {
        //= IK-88
        let Ok(payloads) = payloads else {
            return self.finish(End::BadAnswer("an answer that breaks the syntax"));
        };
        match outstanding.asked {
            Asked::Authentication(asked) => self.authenticated(at, *asked, &payloads, now, rng),
            Asked::LogIn(state) => self.log_in(at, *state, &payloads, now, rng),
            Asked::Exchange(ours) => self.exchanged(at, *ours, &payloads, now, rng),
            Asked::Liveness => self.out.events.push(Event::Alive),
            Asked::Update { cookie } => self.updated(&cookie, &payloads),
            Asked::Reject => self.finish(End::NotAuthentic),
            Asked::DeleteIke => self.ike_deleted(at),
            Asked::DeleteChild(spi) => self.remove_child(spi),
            Asked::RekeyChild(rekey) => {
                let made = self.child_rekeyed(at, *rekey, &payloads, now, rng);
                made.unwrap_or_else(|what| self.finish(End::BadAnswer(what)));
            }
            Asked::RekeyIke(rekey) => {
                let made = self.ike_rekeyed(at, *rekey, &payloads, now, rng);
                made.unwrap_or_else(|what| self.finish(End::BadAnswer(what)));
            }
            Asked::FollowUp(ours) => {
                let made = self.followed(at, *ours, &payloads, now, rng);
                made.unwrap_or_else(|what| self.finish(End::BadAnswer(what)));
            }
        }
    }

    //= IK-86
    fn ike_deleted(&mut self, at: usize) {
        if self.sas[at].standing == Standing::Live {
            return self.finish(End::WeDeleted);
        }
        self.retire(at);
    }

    /// The gateway has all our answers on this IKE SA.
    pub(super) fn confirm(&mut self, ike: Spi) {
        for child in self.children.iter_mut().filter(|child| child.unconfirmed == Some(ike)) {
            child.unconfirmed = None;
        }
    }

    /// The IKE SA `at` is gone and another one is there. What it had still to do to children is for that one.
    pub(super) fn retire(&mut self, at: usize) {
        let gone = self.sas.remove(at);
        self.confirm(gone.spi);
        let unfinished = match gone.outstanding.map(|outstanding| outstanding.asked) {
            Some(Asked::DeleteChild(spi)) => Some(Wish::DeleteChild(spi)),
            Some(Asked::Update { .. }) => Some(Wish::Update),
            _ => None,
        };
        if let Some(heir) = self.current() {
            unfinished
                .into_iter()
                .chain(gone.wishes)
                .filter(|wish| wish.changes_sas() || *wish == Wish::Update)
                .for_each(|it| heir.wish(it));
        }
    }

    fn child_rekeyed(
        &mut self,
        at: usize,
        rekey: RekeyChild,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        if let Some(error) = payloads.error() {
            let tried = rekey.private.as_ref().map(PrivateKey::group);
            if self.try_group(at, error, tried, Wish::RekeyChild(rekey.old)) {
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
        let answer = payloads.sa().filter(|answer| answer.answers(&rekey.offer));
        let answer = answer.ok_or("the gateway took an ESP proposal that we did not offer")?;
        let (suite, spi_out) = offer::esp_suite(answer).ok_or("an ESP proposal that we do not know")?;
        let nonce =
            payloads.nonce().filter(|nonce| nonce.fits(sa.suite.prf)).ok_or("Nr is missing or short")?;
        let shared = match (suite.group, &rekey.private) {
            (None, _) => None,
            (Some(group), Some(private)) if private.group() == group => {
                let ke = payloads.ke().filter(|ke| ke.group.group() == Some(group)).ok_or("KE is missing")?;
                Some(private.agree(&ke.data).map_err(|_| "bad public value")?)
            }
            (Some(_), _) => return Err("a group for which we sent no KE"),
        };
        // The old child may have gone meanwhile, when both sides rekeyed it: its heir has the same selectors. When that
        // has gone too, ours comes too late and goes at once.
        let heir = rekey.crossed.as_ref().map(|(_, spi)| *spi);
        let model =
            self.children.iter().find(|child| child.spi_in == rekey.old || Some(child.spi_in) == heir);
        let late = model.is_none();
        let (local_ts, remote_ts) = match model {
            Some(model) => narrowed(payloads, &model.local_ts, &model.remote_ts)?,
            None => (Vec::new(), Vec::new()),
        };
        let nonces = Nonces { initiator: &rekey.nonce, responder: &nonce.0 };
        //= IK-74
        let loses =
            late || rekey.crossed.as_ref().is_some_and(|(theirs, _)| nonces.lower() < theirs.as_slice());
        if rekey.crossed.is_some() && !loses {
            // The gateway does not go on with its own.
            self.sas[at].awaited = None;
        }
        let (old, spi_in) = (rekey.old, rekey.spi_in);
        let half_made = HalfMade {
            sa: NewSa::Child { old, spi_in, spi_out, suite, local_ts, remote_ts },
            nonce_i: rekey.nonce,
            nonce_r: nonce.0.clone(),
            secrets: SharedSecrets::of(shared.unwrap_or_default()),
            done: 0,
            side: Side::Us,
            loses,
        };
        self.go_on(at, half_made, payloads, now, rng)
    }

    fn ike_rekeyed(
        &mut self,
        at: usize,
        rekey: RekeyIke,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        if let Some(error) = payloads.error() {
            if self.try_group(at, error, Some(rekey.private.group()), Wish::RekeyIke) {
                return Ok(());
            }
            self.out.events.push(Event::Refused { request: "IKE rekey", notify: error.kind });
            if let Some((_, theirs)) = rekey.crossed {
                self.hand_over(at, theirs, now);
            }
            return Ok(());
        }
        let answer = payloads.sa().filter(|answer| answer.answers(&rekey.offer));
        let answer = answer.ok_or("the gateway took an IKE proposal that we did not offer")?;
        let suite = offer::ike_suite(answer).ok_or("an IKE proposal that we do not know")?;
        let peer_spi = answer.accepted().and_then(Proposal::ike_spi).ok_or("the new SPI is missing")?;
        let nonce = payloads.nonce().filter(|nonce| nonce.fits(suite.prf)).ok_or("Nr is missing or short")?;
        let ke = payloads.ke().filter(|ke| ke.group.group() == Some(suite.group)).ok_or("KE is missing")?;
        if rekey.private.group() != suite.group {
            return Err("another group than our KE's");
        }
        let shared = rekey.private.agree(&ke.data).map_err(|_| "bad public value")?;
        let nonces = Nonces { initiator: &rekey.nonce, responder: &nonce.0 };
        // The gateway may have gone on with its own already.
        let replaced = self.sas[at].standing == Standing::Replaced;
        let lowest = |(theirs, _): &(Vec<u8>, Spi)| nonces.lower() < theirs.as_slice();
        //= IK-75
        let loses = replaced || rekey.crossed.as_ref().is_some_and(lowest);
        let crossed = rekey.crossed.map(|(_, theirs)| theirs);
        match crossed {
            Some(theirs) if loses && !replaced => self.hand_over(at, theirs, now),
            // The gateway does not go on with its own.
            Some(_) if !loses => self.sas[at].awaited = None,
            _ => {}
        }
        let half_made = HalfMade {
            sa: NewSa::Ike { spi: rekey.spi, peer_spi, suite, crossed },
            nonce_i: rekey.nonce,
            nonce_r: nonce.0.clone(),
            secrets: SharedSecrets::of(shared),
            done: 0,
            side: Side::Us,
            loses,
        };
        self.go_on(at, half_made, payloads, now, rng)
    }

    /// The IKE SA `at` gives way to another one, if that is there already.
    fn hand_over(&mut self, at: usize, to: Spi, now: Millis) {
        if self.sas.iter().all(|sa| sa.spi != to) {
            return;
        }
        let wishes = self.replace(at, to, now);
        self.sas.iter_mut().filter(|sa| sa.spi == to).for_each(|sa| sa.wishes.extend(&wishes));
    }

    /// The IKE SA `at` gives way to `new`; what it had still to do is for that one.
    pub(super) fn replace(&mut self, at: usize, new: Spi, now: Millis) -> VecDeque<Wish> {
        let old = &mut self.sas[at];
        old.replaced(now);
        let event = Event::IkeRekeyed { old: old.spi, new };
        self.out.events.push(event);
        std::mem::take(&mut self.sas[at].wishes)
    }

    /// The gateway wants another group: once more with that one, where we offered it and have not tried it yet.
    //= IK-70
    fn try_group(&mut self, at: usize, error: &Notify, tried: Option<Group>, wish: Wish) -> bool {
        let wanted = error.group().and_then(|id| id.group());
        let esp = self.config.esp.iter().filter_map(|suite| suite.group);
        let ike = self.config.ike.iter().map(|suite| suite.group);
        let offered = match wish {
            Wish::RekeyIke => ike.collect::<Vec<_>>(),
            _ => esp.collect(),
        };
        let again = error.kind == NotifyType::INVALID_KE_PAYLOAD
            && wanted != tried
            && wanted.is_some_and(|group| offered.contains(&group));
        if again {
            self.preferred = wanted;
            self.sas[at].wishes.push_front(wish);
        }
        again
    }
}
