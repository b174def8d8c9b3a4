//! Additional key exchanges (RFC 9242, RFC 9370): IKE_INTERMEDIATE before IKE_AUTH, and IKE_FOLLOWUP_KE after a rekey
//! by either side.
//!
//! ```text
//!   IKE_SA_INIT ─> IKE_INTERMEDIATE, once for each ─> IKE_AUTH
//!   rekey ─> negotiated: `NegotiatedSa` ─> IKE_FOLLOWUP_KE, once for each ─> `install_sa`
//! ```

use crypto::kex::{Group, PrivateKey};
use crypto::rng::Rng;

use crate::ike::keys::{self, Nonces};
use crate::policy::Selector;
use crate::record::{EspSuite, IkeSuite, SharedSecrets, Side};
use crate::types::{ChildSpi, MessageId, Millis, Spi};
use crate::wire::{ExchangeType, Ke, Message, Notify, NotifyType, Payloads};

use super::auth::InitTranscript;
use super::sa::{IkeSa, Outstanding, QueuedRequest, RequestState};
use super::{Child, ChildPhase, Client, EndReason, Event, Tunnel};

/// The state of an outstanding IKE_INTERMEDIATE request.
pub(super) struct PendingIntermediate {
    first: InitTranscript,
    private: PrivateKey,
    request: Message,
}

/// A negotiated SA that has no keys yet.
pub(super) struct NegotiatedSa {
    pub sa: NewSa,
    pub nonce_i: Vec<u8>,
    pub nonce_r: Vec<u8>,
    pub secrets: SharedSecrets,
    pub done: usize,
    /// The side that requested it.
    pub side: Side,
    /// Whether it lost a rekey collision against the gateway's SA.
    pub lost_collision: bool,
}

pub(super) enum NewSa {
    Child {
        old: ChildSpi,
        spi_in: ChildSpi,
        spi_out: ChildSpi,
        suite: EspSuite,
        local_ts: Vec<Selector>,
        remote_ts: Vec<Selector>,
    },
    /// `collision` is the IKE SA created by the gateway's colliding rekey.
    Ike { spi: Spi, peer_spi: Spi, suite: IkeSuite, collision: Option<Spi> },
}

/// The state of an outstanding IKE_FOLLOWUP_KE request.
pub(super) struct PendingFollowUp {
    pub pending: NegotiatedSa,
    private: PrivateKey,
}

impl NegotiatedSa {
    pub fn next(&self) -> Option<Group> {
        let additional = match &self.sa {
            NewSa::Child { suite, .. } => suite.additional,
            NewSa::Ike { suite, .. } => suite.additional,
        };
        additional.groups().nth(self.done)
    }

    pub fn is_ike(&self) -> bool {
        matches!(self.sa, NewSa::Ike { .. })
    }
}

impl PendingFollowUp {
    pub fn replaces(&self, child: ChildSpi) -> bool {
        matches!(self.pending.sa, NewSa::Child { old, .. } if old == child)
    }
}

impl Client {
    /// Sends the next IKE_INTERMEDIATE request of the initial IKE SA, or IKE_AUTH if no key exchange is left.
    //= KE-4
    pub(super) fn send_intermediate_or_auth(
        &mut self,
        mut sa: IkeSa,
        first: InitTranscript,
        now: Millis,
        rng: &mut dyn Rng,
    ) {
        let done = usize::try_from(sa.next_request().0 - 1).unwrap_or(usize::MAX);
        let Some(group) = sa.suite.additional.groups().nth(done) else {
            return self.send_auth(sa, first, now, rng);
        };
        let private = PrivateKey::generate(group, rng);
        let payloads = Payloads::default().with(Ke::new(group, private.public()));
        let header = sa.header(ExchangeType::IKE_INTERMEDIATE, sa.next_request(), false);
        let request = Message { header, payloads: payloads.clone(), encrypted: None };
        let sent = RequestState::Exchange(Box::new(PendingIntermediate { first, private, request }));
        match sa.request(header.exchange, payloads, sent, (&self.config.retransmit, now)) {
            Some(octets) => {
                self.send(&octets);
                self.sas.push(sa);
            }
            None => self.finish(EndReason::BadResponse("the request could not be sealed")),
        }
    }

    /// Processes an IKE_INTERMEDIATE response and updates the keys of the IKE SA at index `at`.
    //= KE-4
    pub(super) fn handle_intermediate_response(
        &mut self,
        at: usize,
        ours: PendingIntermediate,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) {
        let PendingIntermediate { mut first, private, request } = ours;
        if let Some(error) = payloads.error() {
            return self.finish(EndReason::Refused(error.kind));
        }
        let ke = payloads.ke().filter(|ke| ke.group.group() == Some(private.group()));
        let Some(shared) = ke.and_then(|ke| private.agree(&ke.data).ok()) else {
            return self.finish(EndReason::BadResponse("no key exchange in IKE_INTERMEDIATE"));
        };
        let old = self.sas.remove(at);
        let header = request.header;
        let response = Message { header: header.reply(), payloads: payloads.clone(), encrypted: None };
        let (sent, received) = (request.in_clear(), response.in_clear());
        first.int_auth =
            first.int_auth.with_exchange(old.suite.prf, &old.keys, header.message_id, &sent, &received);
        let nonces = Nonces { initiator: &first.nonce_i, responder: &first.nonce_r };
        let keys = keys::updated(&old.keys, old.suite, &shared, nonces, old.spi, old.peer_spi);
        let next = old.next_request();
        match IkeSa::new((old.spi, old.peer_spi), true, old.suite, keys, next, rng) {
            Some(mut sa) => {
                sa.len_max = old.len_max;
                self.send_intermediate_or_auth(sa, first, now, rng);
            }
            None => self.finish(EndReason::BadResponse("keys do not match the suite")),
        }
    }

    /// Continues a locally initiated SA after a response: sends the next IKE_FOLLOWUP_KE request, or installs the SA.
    //= KE-6
    //= KE-8
    pub(super) fn continue_as_initiator(
        &mut self,
        at: usize,
        pending: NegotiatedSa,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        let Some(group) = pending.next() else { return self.install_sa(at, pending, now, rng) };
        if pending.lost_collision {
            return Ok(());
        }
        self.sas[at].awaited = None;
        let link = payloads
            .notify(NotifyType::ADDITIONAL_KEY_EXCHANGE)
            .ok_or("ADDITIONAL_KEY_EXCHANGE is missing")?;
        let private = PrivateKey::generate(group, rng);
        let payloads = Payloads::default().with(Ke::new(group, private.public())).with(link.clone());
        let sent = RequestState::FollowUp(Box::new(PendingFollowUp { pending, private }));
        let retransmit = (&self.config.retransmit, now);
        let octets = self.sas[at].request(ExchangeType::IKE_FOLLOWUP_KE, payloads, sent, retransmit);
        self.send(&octets.ok_or("IKE SA exhausted")?);
        Ok(())
    }

    pub(super) fn handle_follow_up_response(
        &mut self,
        at: usize,
        ours: PendingFollowUp,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        let PendingFollowUp { mut pending, private } = ours;
        if let Some(error) = payloads.error() {
            self.out.events.push(Event::Refused { request: "additional key exchange", notify: error.kind });
            return Ok(());
        }
        let ke =
            payloads.ke().filter(|ke| ke.group.group() == Some(private.group())).ok_or("KE is missing")?;
        let shared = private.agree(&ke.data).map_err(|_| "bad public value")?;
        pending.secrets = pending.secrets.with_additional(&shared);
        pending.done += 1;
        self.continue_as_initiator(at, pending, payloads, now, rng)
    }

    /// Continues a gateway-initiated SA: installs it, or waits for the next key exchange.
    //= KE-6
    pub(super) fn continue_as_responder(
        &mut self,
        at: usize,
        pending: NegotiatedSa,
        mut response: Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<Payloads, Notify> {
        if pending.next().is_none() {
            let made = self.install_sa(at, pending, now, rng);
            return made.map(|()| response).map_err(|_| Notify::bare(NotifyType::INVALID_SYNTAX));
        }
        let mut link = vec![0; 4];
        rng.fill(&mut link);
        response.push(Notify::new(NotifyType::ADDITIONAL_KEY_EXCHANGE, link.clone()));
        self.sas[at].awaited = Some((link, pending));
        Ok(response)
    }

    /// Responds to an IKE_FOLLOWUP_KE request from the gateway.
    //= KE-7
    pub(super) fn handle_follow_up_request(
        &mut self,
        at: usize,
        payloads: &Payloads,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<Payloads, Notify> {
        let notify = payloads.notify(NotifyType::ADDITIONAL_KEY_EXCHANGE);
        let awaited =
            self.sas[at].awaited.take_if(|(link, _)| notify.is_some_and(|notify| notify.data == *link));
        let (_, mut pending) = awaited.ok_or(Notify::bare(NotifyType::STATE_NOT_FOUND))?;
        let invalid = || Notify::bare(NotifyType::INVALID_SYNTAX);
        let group = pending.next().ok_or_else(invalid)?;
        let ke = payloads.ke().filter(|ke| ke.group.group() == Some(group)).ok_or_else(invalid)?;
        let (public, shared) = group.respond(&ke.data, rng).map_err(|_| invalid())?;
        pending.secrets = pending.secrets.with_additional(&shared);
        pending.done += 1;
        self.continue_as_responder(at, pending, Payloads::default().with(Ke::new(group, public)), now, rng)
    }

    /// Derives the keys and installs the SA once all key exchanges are complete.
    pub(super) fn install_sa(
        &mut self,
        at: usize,
        pending: NegotiatedSa,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        match pending.sa {
            NewSa::Child { .. } => self.install_child(at, pending, rng),
            NewSa::Ike { .. } => self.install_ike(at, pending, now, rng),
        }
    }

    fn install_child(&mut self, at: usize, it: NegotiatedSa, rng: &mut dyn Rng) -> Result<(), &'static str> {
        let (sa, ours) = (&self.sas[at], it.side == Side::Us);
        let nonces = Nonces { initiator: &it.nonce_i, responder: &it.nonce_r };
        let NewSa::Child { old, spi_in, spi_out, suite, local_ts, remote_ts } = it.sa else { return Ok(()) };
        let keys = keys::child(sa.suite.prf, &sa.keys.d, suite, &it.secrets, nonces, it.side);
        let tunnel = Tunnel::new(spi_out, suite, &keys, rng).ok_or("keys do not match the suite")?;
        let child = Child {
            spi_in,
            spi_out,
            suite,
            keys,
            local_ts,
            remote_ts,
            tunnel,
            phase: if it.lost_collision { ChildPhase::Closing } else { ChildPhase::Live },
            waits_for_peer: !ours,
            unconfirmed: (!ours).then_some(sa.spi),
        };
        self.add_child(child, (old != super::sa::NO_CHILD).then_some(old));
        let redundant = if it.lost_collision { spi_in } else { old };
        if let Some(child) = self.child_mut(redundant) {
            child.phase = if ours { ChildPhase::Closing } else { ChildPhase::Replaced };
            if ours {
                self.sas[at].enqueue(QueuedRequest::DeleteChild(redundant));
            }
        }
        Ok(())
    }

    fn install_ike(
        &mut self,
        at: usize,
        it: NegotiatedSa,
        now: Millis,
        rng: &mut dyn Rng,
    ) -> Result<(), &'static str> {
        let (old, ours) = (&self.sas[at], it.side == Side::Us);
        let NewSa::Ike { spi, peer_spi, suite, collision } = it.sa else { return Ok(()) };
        let nonces = Nonces { initiator: &it.nonce_i, responder: &it.nonce_r };
        let (spi_i, spi_r) = if ours { (spi, peer_spi) } else { (peer_spi, spi) };
        let keys = keys::rekeyed((old.suite.prf, &old.keys.d), suite, &it.secrets, nonces, spi_i, spi_r);
        let mut new = IkeSa::new((spi, peer_spi), ours, suite, keys, MessageId(0), rng)
            .ok_or("keys do not match the suite")?;
        new.len_max = old.len_max;
        let rekeying = matches!(&old.outstanding, Some(Outstanding { state: RequestState::RekeyIke(_), .. }));
        if it.lost_collision {
            // Delete the redundant new SA. The gateway, whose SA survives, deletes the old one.
            new.mark_replaced(now);
            new.enqueue(QueuedRequest::DeleteIke);
        } else if ours {
            // The gateway deletes the redundant SA that it created.
            self.sas.iter_mut().filter(|sa| Some(sa.spi) == collision).for_each(|sa| sa.mark_replaced(now));
            new.queue = self.replace(at, spi, now);
            //= IK-73
            self.sas[at].enqueue(QueuedRequest::DeleteIke);
        } else if it.done > 0 || !rekeying {
            new.queue = self.replace(at, spi, now);
        }
        self.sas.push(new);
        Ok(())
    }
}
