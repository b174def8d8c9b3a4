//! IKE_SA_INIT, as initiator (RFC 7296, 1.2 and 2.6), with retries for a cookie or another group in any order.
//!
//! The response is unauthenticated. It can add at most one `Connecting` IKE SA to the log per request of ours (I11).

use std::net::{IpAddr, SocketAddr};

use crypto::kex::{Group, PrivateKey};

use crate::datagram::Datagram;
use crate::limits;
use crate::policy::{Childless, Connection};
use crate::record::{IkeSuite, Path};
use crate::spec::{COOKIE_LEN_MAX, COOKIE_LEN_MIN, PORT_IKE, PORT_NAT_T};
use crate::types::{MessageId, Spi};
use crate::wire::{Auth, ExchangeType, Header, Ke, Message, Nonce, Notify, NotifyType, Payload, Payloads};

use super::Attempt;
use super::auth::Negotiated;
use super::redirect::{self, Redirect};
use crate::ike::diagnosis::{Cause, Reason, peer_error};
use crate::ike::keys::{IntAuth, Nonces};
use crate::ike::responder::half_open::Announced;
use crate::ike::{Action, Context, DropReason, Endpoint, Event, ExchangeResult, keys, nat, negotiate};

/// An outstanding IKE_SA_INIT request.
pub(in crate::ike) struct Init {
    pub spi: Spi,
    nonce: Nonce,
    private: PrivateKey,
    cookie: Option<Notify>,
    rounds: u32,
    pub request: Datagram,
}

impl Init {
    /// Returns true if `response` asks for the group of a retried request, and so answers an earlier one.
    fn has_followed(&self, response: &Payloads) -> bool {
        let notify = response.notify(NotifyType::INVALID_KE_PAYLOAD);
        let group = notify.and_then(|notify| notify.group()).and_then(|id| id.group());
        self.rounds > 0 && group == Some(self.private.group()) && !response.has_notify(NotifyType::COOKIE)
    }
}

impl Endpoint {
    pub(in crate::ike) fn initiate(
        &mut self,
        connection: &Connection,
        (local, peer): (IpAddr, IpAddr),
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        // Legacy suites come last, as in the offer.
        let first = connection.ike.iter().min_by_key(|suite| suite.is_legacy())?;
        let ends = [local, peer].map(|ip| SocketAddr::new(ip, PORT_IKE));
        let init = Init {
            spi: self.fresh_spi(peer, ctx)?,
            nonce: Nonce::random(ctx.rng),
            private: PrivateKey::generate(first.group, ctx.rng),
            cookie: None,
            rounds: 0,
            request: Datagram::new(ends[0], ends[1], Vec::new()),
        };
        Some(self.send_init(connection, init, ctx))
    }

    /// Sends the request, initially or again with the cookie or group that the peer requested. Everything else,
    /// including all proposals, stays the same; otherwise an on-path attacker could force a downgrade.
    //= IK-21
    //= IK-23
    fn send_init(&mut self, connection: &Connection, mut init: Init, ctx: &mut Context<'_>) -> Action {
        if init.rounds > limits::START_ROUNDS_MAX {
            let reason = Cause::PeerRefused.because("too many COOKIE or INVALID_KE_PAYLOAD responses");
            return self.init_failed(connection, (reason, None), ExchangeResult::PeerRefused, ctx);
        }
        let header = Header::ike_sa_init(init.spi);
        let (local, peer) = (init.request.local, init.request.peer);
        let mut payloads: Payloads = init.cookie.iter().cloned().map(Payload::from).collect();
        payloads.push(negotiate::ike_offer(&connection.ike));
        payloads.push(Ke::new(init.private.group(), init.private.public()));
        payloads.push(init.nonce.clone());
        //= IK-27
        nat::notifies(init.spi, Spi(0), nat::Faking::of_call(connection, ctx).source(local), peer)
            .into_iter()
            .for_each(|it| payloads.push(it));
        //= IK-29
        payloads.push(Notify::bare(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED));
        payloads.push(Notify::signature_hashes(&Auth::HASHES));
        //= KE-1
        if connection.ike.iter().any(|suite| !suite.additional.is_none()) {
            payloads.push(Notify::bare(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED));
        }
        //= PP-1
        if connection.ppk.initiator_id().is_some_and(|id| ctx.gateway.ppk(id).is_some()) {
            payloads.push(Notify::bare(NotifyType::USE_PPK));
        }
        if redirect::is_enabled(ctx) {
            payloads.push(Notify::redirect_support(self.starts.redirected_from(&connection.name)));
        }
        init.request.octets = Message { header, payloads, encrypted: None }.emit();
        let datagrams = vec![init.request.clone()];
        self.starts.await_response(&connection.name, Attempt::Init(Box::new(init)), ctx.now);
        Action::Send { datagrams, events: Vec::new() }
    }

    /// Handles the response to our IKE_SA_INIT request.
    pub(in crate::ike) fn init_response(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let (name, init) = self.starts.find_init(header.spi_i).ok_or(DropReason::Unsolicited)?;
        if header.initiator || header.message_id != MessageId(0) || datagram.peer != init.request.peer {
            return Err(DropReason::Unsolicited);
        }
        let connection = ctx.gateway.connection(name).ok_or(DropReason::NoConnection)?;
        let message = Message::parse(&datagram.octets).map_err(|_| DropReason::Malformed)?;
        let payloads = &message.payloads;
        if let Some(notify) = payloads.notify(NotifyType::REDIRECT).filter(|_| redirect::is_enabled(ctx)) {
            let to = notify.redirect_target(&init.nonce.0).ok_or(DropReason::Malformed)?;
            return Ok(self.init_redirected(connection, Redirect::new(&to, datagram.peer.ip()), ctx));
        }
        if payloads.sa().is_none() {
            if init.has_followed(payloads) {
                return Err(DropReason::Unsolicited);
            }
            return self.init_refused(connection, payloads, ctx);
        }
        let init = self.starts.take_init(&connection.name).ok_or(DropReason::Internal)?;
        let negotiated = accept_response(connection, init, (header, datagram), payloads, ctx);
        let sent = negotiated.and_then(|negotiated| self.send_next_request(connection, negotiated, ctx));
        Ok(sent.unwrap_or_else(|reason| {
            self.init_failed(connection, (reason, None), ExchangeResult::Refused, ctx)
        }))
    }

    /// Handles a response that requests a cookie or another group, or reports an error.
    //= IK-21
    //= IK-23
    fn init_refused(
        &mut self,
        connection: &Connection,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let name = &connection.name;
        if let Some(cookie) = payloads.notify(NotifyType::COOKIE) {
            if !(COOKIE_LEN_MIN..=COOKIE_LEN_MAX).contains(&cookie.data.len()) {
                return Err(DropReason::Malformed);
            }
            let init = self.starts.take_init(name).ok_or(DropReason::Internal)?;
            let init = Init { cookie: Some(cookie.clone()), rounds: init.rounds + 1, ..init };
            return Ok(self.send_init(connection, init, ctx));
        }
        let error = payloads.error().ok_or(DropReason::Malformed)?;
        let init = self.starts.take_init(name).ok_or(DropReason::Internal)?;
        if error.kind != NotifyType::INVALID_KE_PAYLOAD {
            let failure = peer_error("the peer refused IKE_SA_INIT", Some(error.kind), Cause::IkeProposal);
            return Ok(self.init_failed(connection, failure, ExchangeResult::PeerRefused, ctx));
        }
        // A group that we did not offer, or the same one again, indicates a downgrade or denial-of-service attempt.
        let offered = |group: &Group| connection.ike.iter().any(|suite| suite.group == *group);
        let group = error.group().and_then(|id| id.group()).filter(offered);
        let Some(group) = group.filter(|group| *group != init.private.group()) else {
            let failure = (
                Cause::IkeProposal
                    .because("the peer requested a group that was not offered or was already sent"),
                Some(error.kind),
            );
            return Ok(self.init_failed(connection, failure, ExchangeResult::PeerRefused, ctx));
        };
        let private = PrivateKey::generate(group, ctx.rng);
        Ok(self.send_init(connection, Init { private, rounds: init.rounds + 1, ..init }, ctx))
    }

    fn init_redirected(
        &mut self,
        connection: &Connection,
        redirect: Redirect,
        ctx: &mut Context<'_>,
    ) -> Action {
        self.starts.take_init(&connection.name);
        if let Err(reason) = self.starts.follow(&connection.name, redirect, ctx.now) {
            return self.init_failed(connection, (reason, None), ExchangeResult::PeerRefused, ctx);
        }
        let event =
            Event::Exchange { exchange: ExchangeType::IKE_SA_INIT, result: ExchangeResult::Redirected };
        Action::Send { datagrams: Vec::new(), events: vec![event] }
    }

    fn init_failed(
        &mut self,
        connection: &Connection,
        failure: (Reason, Option<NotifyType>),
        result: ExchangeResult,
        ctx: &mut Context<'_>,
    ) -> Action {
        self.attempt_failed(connection, failure, (ExchangeType::IKE_SA_INIT, result), ctx)
    }
}

/// Validates a successful response, derives the keys and selects the path.
//= IK-28
//= IK-39
fn accept_response(
    connection: &Connection,
    init: Init,
    (header, datagram): (&Header, &Datagram),
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Result<Negotiated, Reason> {
    let group = init.private.group();
    let (ke, nonce) =
        payloads.ke().zip(payloads.nonce()).ok_or(Cause::Malformed.because("KE or Nr is missing"))?;
    let answer = payloads.sa().filter(|answer| answer.accepted().is_some());
    let taken = answer.and_then(|answer| negotiate::ike_for_connection(connection, answer, Some(group)));
    let fits = taken.filter(|(taken, _)| taken.group == group && ke.group.group() == Some(group));
    let (taken, _) =
        fits.ok_or(Cause::IkeProposal.because("the peer selected a proposal that was not offered"))?;
    if header.spi_r.is_zero() || !nonce.fits(taken.prf) {
        return Err(Cause::Malformed.because("the responder's SPI is zero or its nonce is too short"));
    }
    let shared = init
        .private
        .agree(&ke.data)
        .map_err(|_| Cause::Malformed.because("invalid public value for the key exchange group"))?;
    let (suite, announced) = (IkeSuite::from(taken), Announced::of(payloads));
    //= KE-1
    if !suite.additional.is_none() && !announced.intermediate {
        return Err(Cause::Malformed
            .because("the peer selected additional key exchanges but does not support IKE_INTERMEDIATE"));
    }
    if connection.childless == Childless::Force && !payloads.has_notify(NotifyType::CHILDLESS_IKEV2_SUPPORTED)
    {
        return Err(Cause::Childless.because("the peer does not support childless IKE SAs"));
    }
    let nonces = Nonces { initiator: &init.nonce.0, responder: &nonce.0 };
    let keys = keys::initial(suite, &shared, nonces, init.spi, header.spi_r);
    let (local, peer) = (datagram.local, datagram.peer);
    let (peer_behind_nat, we_behind_nat) =
        nat::Faking::of_call(connection, ctx).on_path(header, payloads, datagram);
    let port = if peer_behind_nat || we_behind_nat { PORT_NAT_T } else { PORT_IKE };
    let [local, peer] = [local, peer].map(|end| SocketAddr::new(end.ip(), port));
    Ok(Negotiated {
        spi: init.spi,
        peer_spi: header.spi_r,
        suite,
        keys,
        path: Path { local, peer, peer_behind_nat, we_behind_nat },
        request: init.request.octets,
        response: datagram.octets.clone(),
        nonce_i: init.nonce.0,
        nonce_r: nonce.0.clone(),
        announced,
        next: Negotiated::FIRST,
        int_auth: IntAuth::default(),
    })
}
