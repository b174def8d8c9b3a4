//! IKE_SA_INIT, as responder (RFC 7296, 1.2 and 2.6): cookies, proposal and key exchange, NAT detection.
//!
//! Nothing here is authenticated, so nothing is committed. Checks run in order of increasing cost: duplicate, syntax,
//! cookie, quotas, proposal, and only then the key exchange.

use std::net::IpAddr;

use crypto::hash::sha256;
use crypto::kex::Group;

use crate::datagram::Datagram;
use crate::limits::{self, work};
use crate::policy::{Dialect, Gateway, IkeProposal};
use crate::record::{IkeSuite, Path, Side};
use crate::types::{MessageId, Spi};
use crate::wire::{
    Auth, CertEncoding, CertReq, GroupId, Header, Ke, Message, Nonce, Notify, NotifyType, ParseError,
    Payload, Proposal, Sa,
};

use super::half_open::{Announced, HalfOpen, Progress};
use crate::ike::keys::{IntAuth, Nonces};
use crate::ike::quotas::{Permit, Source};
use crate::ike::{
    Action, Cause, Context, DropReason, Endpoint, Event, ExchangeResult, Reason, Unverified, keys, nat,
    negotiate, sa,
};

/// Attempts to draw a free random SPI before reporting an internal error.
const SPI_DRAWS: usize = 16;

impl Endpoint {
    pub(in crate::ike) fn init(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        //= IK-5
        if header.response {
            return self.init_response(header, datagram, ctx);
        }
        //= IK-2
        //= IK-13
        if !header.initiator || !header.spi_r.is_zero() || header.message_id != MessageId(0) {
            return Err(DropReason::Malformed);
        }
        let key = (datagram.peer, sha256(&[&datagram.octets]));
        //= IK-15
        if let Some(half_open) = self.half_open.find_by_init(&key) {
            if !half_open.resent.take(limits::RESENDS, 1, ctx.now) {
                return Err(DropReason::RateLimit);
            }
            return Ok(send_reply(datagram.reply(half_open.reply.clone()), ExchangeResult::Retransmitted));
        }
        if !negotiate::accepts_address(ctx.gateway, datagram.peer.ip()) {
            return Err(DropReason::NoConnection);
        }
        let message = match Message::parse(&datagram.octets) {
            Ok(message) => message,
            Err(error) => return self.refuse_malformed(header, &error, datagram, ctx),
        };
        let payloads = &message.payloads;
        let (Some(offer), Some(ke), Some(nonce)) = (payloads.sa(), payloads.ke(), payloads.nonce()) else {
            let missing = ParseError::InvalidSyntax {
                payload: crate::wire::PayloadType::NONE,
                what: "SA, KE or Ni is missing",
            };
            return self.refuse_malformed(header, &missing, datagram, ctx);
        };
        if let Some(to) = self.init_redirect(header.spi_i, datagram.local.ip(), payloads, ctx) {
            let notify = Notify::redirect(&to, &nonce.0);
            return Ok(refusal(header, datagram, notify, ExchangeResult::Redirected, None));
        }

        //= IK-20
        //= IK-22
        let secrets = ctx.view.cookie_secrets();
        let is_proven = secrets.is_returned(datagram.peer, header.spi_i, payloads);
        let (offered, message_us) = (ke.group.group(), work::of_message(datagram.octets.len()));
        let cost_us = message_us + offered.map_or(0, Group::cost_us);
        let Some(mut permit) = self.admit_init(is_proven.then_some(datagram.peer.ip()), cost_us, ctx) else {
            if is_proven {
                return Err(DropReason::Quota);
            }
            let cookie = secrets.make(datagram.peer, header.spi_i, &nonce.0).ok_or(DropReason::Overload)?;
            let notify = Notify::new(NotifyType::COOKIE, cookie);
            return Ok(refusal(header, datagram, notify, ExchangeResult::Cookie, None));
        };
        permit.charge(message_us);
        if !self.half_open.has_room(datagram.peer, ctx.now) {
            return Err(DropReason::Overload);
        }
        let known = (offered, payloads.has_notify(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED));
        let ends = (datagram.local.ip(), datagram.peer.ip());
        let Some((chosen, answer)) = negotiate::ike(ctx.gateway, ends, offer, known) else {
            //= IK-24
            let notify = Notify::bare(NotifyType::NO_PROPOSAL_CHOSEN);
            let reason = Some(Cause::IkeProposal.because("no IKE proposal in common"));
            return Ok(refusal(header, datagram, notify, ExchangeResult::NoProposal, reason));
        };
        if offered != Some(chosen.group) {
            //= IK-23
            let notify = Notify::invalid_ke(GroupId::of(chosen.group));
            return Ok(refusal(header, datagram, notify, ExchangeResult::InvalidKe, None));
        }
        //= IK-25
        if !nonce.fits(chosen.prf) {
            let notify = Notify::bare(NotifyType::INVALID_SYNTAX);
            return Ok(refusal(
                header,
                datagram,
                notify,
                ExchangeResult::Refused,
                Some(Cause::Malformed.because("nonce too short")),
            ));
        }
        // An invalid public value is charged too, because a few can only be recognised by the exchange.
        permit.charge(chosen.group.cost_us());
        self.create_half_open(header, datagram, &message, (chosen, answer), (key, permit), ctx)
    }

    /// Admits a request, with its address if a cookie has proven it. Returns `None` if its source has no room.
    fn admit_init(&self, proven: Option<IpAddr>, cost_us: u64, ctx: &Context<'_>) -> Option<Permit> {
        if proven.is_none() && self.half_open.under_load() {
            return None;
        }
        let source = proven.map_or(Source::Unproven, Source::proven);
        ctx.view.quotas().map_or(Some(Permit::default()), |quotas| quotas.admit(source, cost_us, ctx.now))
    }

    /// Performs the key exchange, stores the half-open SA and replies.
    fn create_half_open(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        message: &Message,
        (chosen, answer): (IkeProposal, Proposal),
        (key, permit): (super::half_open::InitKey, Permit),
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let suite = IkeSuite::from(chosen);
        let nonce_i = message.payloads.nonce().map(|nonce| nonce.0.clone()).unwrap_or_default();
        let peer_public = message.payloads.ke().map(|ke| ke.data.as_slice()).unwrap_or_default();
        //= IK-26
        let (public, shared) =
            suite.group.respond(peer_public, ctx.rng).map_err(|_| DropReason::PublicValue)?;
        let nonce_r = Nonce::random(ctx.rng);
        let spi = self.fresh_spi(datagram.peer.ip(), ctx).ok_or(DropReason::Internal)?;
        let nonces = Nonces { initiator: &nonce_i, responder: &nonce_r.0 };
        let sk = keys::initial(suite, &shared, nonces, header.spi_i, spi);
        let (seal, open) =
            sa::keys(&sk, suite.protection, Side::Peer, self.guard.epoch, ctx).ok_or(DropReason::Internal)?;

        let faking = nat::Faking::of_request(datagram, &message.payloads, ctx);
        let (peer_behind_nat, we_behind_nat) = faking.on_path(header, &message.payloads, datagram);
        let mut reply = Message::new(Header { spi_r: spi, ..header.reply() })
            .with(Sa::response(answer))
            .with(Ke::new(suite.group, public))
            .with(nonce_r.clone());
        let announced = Announced::of(&message.payloads);
        for payload in announcements(&announced, ctx.gateway, datagram.peer.ip()) {
            reply = reply.with(payload);
        }
        if message.payloads.has_notify(NotifyType::NAT_DETECTION_SOURCE_IP) {
            for notify in nat::notifies(header.spi_i, spi, faking.source(datagram.local), datagram.peer) {
                reply = reply.with(notify);
            }
        }
        let reply = reply.emit();
        self.half_open.create(
            key,
            HalfOpen {
                spi,
                peer_spi: header.spi_i,
                path: Path { local: datagram.local, peer: datagram.peer, peer_behind_nat, we_behind_nat },
                suite,
                keys: sk,
                seal,
                open,
                request: datagram.octets.clone(),
                reply: reply.clone(),
                nonce_i,
                nonce_r: nonce_r.0,
                int_auth: IntAuth::default(),
                created: ctx.now,
                extension_ms: 0,
                announced,
                longest: None,
                busy: false,
                pending: None,
                verified: None,
                progress: Progress::default(),
                trace: Default::default(),
                guess: Default::default(),
                permit,
                resent: Default::default(),
                resent_to_unproven: 0,
            },
        );
        Ok(send_reply(datagram.reply(reply), ExchangeResult::Done))
    }

    /// Draws a free SPI, which every node recognises as one that was sent to `peer`.
    pub(in crate::ike) fn fresh_spi(&self, peer: IpAddr, ctx: &mut Context<'_>) -> Option<Spi> {
        let secrets = ctx.view.cookie_secrets();
        (0..SPI_DRAWS)
            .map(|_| secrets.tagged(Spi::random(self.guard.segment, ctx.rng), peer))
            .find(|&spi| !spi.is_zero() && !ctx.view.ike_spi_taken(spi) && !self.half_open.contains(spi))
    }

    /// Handles a datagram with an invalid header. Only an unsupported version gets a reply (RFC 7296, 2.5).
    //= IK-3
    pub(in crate::ike) fn handle_invalid_header(
        &mut self,
        error: &ParseError,
        datagram: &Datagram,
        ctx: &Context<'_>,
    ) -> Action {
        match (error, Header::peek(&datagram.octets)) {
            (ParseError::UnsupportedVersion(_), Some(header)) => self
                .refuse_malformed(&header, error, datagram, ctx)
                .unwrap_or(Action::Drop(DropReason::Version)),
            _ => Action::Drop(DropReason::Malformed),
        }
    }

    /// Replies to a malformed request with an unprotected notify, subject to the rate limit.
    //= IK-5
    //= IK-8
    pub(in crate::ike) fn refuse_malformed(
        &mut self,
        header: &Header,
        error: &ParseError,
        datagram: &Datagram,
        ctx: &Context<'_>,
    ) -> Result<Action, DropReason> {
        let notify = error.notify().filter(|_| !header.response).ok_or(DropReason::Malformed)?;
        let refused =
            Unverified { reason: Cause::Malformed.because("malformed message"), notify: Some(notify.kind) };
        let reply = Message::notification(header, notify).emit();
        let reply = self.stray_reply(datagram, reply, ctx).ok_or(DropReason::Malformed)?;
        Ok(send_reply(reply, ExchangeResult::Refused).with_event(Some(Event::InitRefused(refused))))
    }
}

/// Returns the notifies for our capabilities, if the peer can use them, and a CERTREQ for the CAs that we trust.
//= IK-29
//= IK-45
fn announcements(peer: &Announced, gateway: &Gateway, address: IpAddr) -> Vec<Payload> {
    let mut payloads = Vec::new();
    if peer.fragmentation {
        payloads.push(Notify::bare(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED).into());
    }
    if gateway.dialect >= Dialect::V2 {
        payloads.push(Notify::bare(NotifyType::CHILDLESS_IKEV2_SUPPORTED).into());
    }
    //= KE-1
    if peer.intermediate {
        payloads.push(Notify::bare(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED).into());
    }
    //= PP-1
    if peer.ppk && !gateway.ppks.is_empty() {
        payloads.push(Notify::bare(NotifyType::USE_PPK).into());
    }
    if !peer.hashes.is_empty() {
        payloads.push(Notify::signature_hashes(&Auth::HASHES).into());
    }
    let ca_hashes = negotiate::trusted_ca_hashes(gateway, address);
    if !ca_hashes.is_empty() {
        payloads.push(CertReq { encoding: CertEncoding::X509_SIGNATURE, ca_hashes }.into());
    }
    payloads
}

/// Sends an unprotected reply that contains only `notify`.
fn refusal(
    header: &Header,
    datagram: &Datagram,
    notify: Notify,
    result: ExchangeResult,
    reason: Option<Reason>,
) -> Action {
    let kind = notify.kind;
    let reply = datagram.reply(Message::notification(header, notify).emit());
    let refused = reason.map(|reason| Event::InitRefused(Unverified { reason, notify: Some(kind) }));
    let mut action = send_reply(reply, result);
    if let Action::Send { events, .. } = &mut action {
        events.extend(refused);
    }
    action
}

fn send_reply(reply: Datagram, result: ExchangeResult) -> Action {
    let exchange = crate::wire::ExchangeType::IKE_SA_INIT;
    Action::Send { datagrams: vec![reply], events: vec![Event::Exchange { exchange, result }] }
}
