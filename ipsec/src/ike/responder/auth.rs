//! IKE_AUTH, as responder (RFC 7296, 1.2, 2.15, 2.16).
//!
//! ```text
//!   IDi [CERT] [IDr] AUTH [CP] SAi2 TSi TSr  ──>  select connection ─> authenticate ─> `establish`
//!   without AUTH                             ──>  `eap`, which continues with `establish` once the peer is authenticated
//!   before IKE_AUTH, if negotiated           ──>  `intermediate`
//! ```
//!
//! Until AUTH is verified, every failure is reported as AUTHENTICATION_FAILED and ends the half-open SA.

use crate::datagram::Datagram;
use crate::limits;
use crate::types::Spi;
use crate::wire::{ExchangeType, Header, Message, Notify, NotifyType, Payloads};

use super::half_open::{HalfOpen, Progress, VerifiedAuth};
use crate::ike::diagnosis::abandoned::Arrived;
use crate::ike::diagnosis::{Cause, Failure, authentication as explain};
use crate::ike::quotas::Stage;
use crate::ike::{
    Action, Context, DropReason, Endpoint, Event, ExchangeResult, authentication, fragments, mobike,
};

impl Endpoint {
    /// Handles an encrypted request for a half-open SA.
    pub(in crate::ike) fn auth(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let spi = header.spi_r;
        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        if half_open.peer_spi != header.spi_i || header.response || !header.initiator {
            return Err(DropReason::UnknownSpi);
        }
        let Progress { expected, last_response, failed, eap } = &half_open.progress;
        let repeated = last_response.as_ref().filter(|_| header.message_id.next() == Some(*expected));
        // A peer that rejects our certificate aborts with an INFORMATIONAL request instead of sending its password.
        let aborts = header.exchange == ExchangeType::INFORMATIONAL && (eap.is_some() || repeated.is_some());
        let due = match half_open.next_group() {
            Some(_) => ExchangeType::IKE_INTERMEDIATE,
            None => ExchangeType::IKE_AUTH,
        };
        let known = [ExchangeType::IKE_INTERMEDIATE, ExchangeType::IKE_AUTH].contains(&header.exchange);
        //= IK-19
        let fits = aborts || header.exchange == due || known && repeated.is_some();
        if !fits || repeated.is_none() && (*failed || header.message_id != *expected) {
            return Err(DropReason::Window);
        }
        if half_open.busy {
            return Err(DropReason::Busy);
        }
        if repeated.is_some() {
            return half_open.resend(header, datagram, ctx.now);
        }
        // The response is waiting for a RADIUS server.
        if half_open.pending.is_some() {
            return Err(DropReason::Busy);
        }
        let decrypted =
            self.fragments.open(header, &datagram.octets, (&half_open.open, half_open.path.peer), ctx.now)?;
        half_open.trace.unanswered = if decrypted.is_some() { Arrived::Request } else { Arrived::Fragments };
        let Some(decrypted) = decrypted else { return Ok(Action::Wait) };
        let lacks_auth = decrypted.payloads.as_ref().is_ok_and(|payloads| payloads.auth().is_none());
        let begins_eap = due == ExchangeType::IKE_AUTH && half_open.progress.eap.is_none() && lacks_auth;
        let stage = if begins_eap { Stage::BeginsEap } else { Stage::Continues };
        if !half_open.permit.continue_with(half_open.path.peer.ip(), stage, decrypted.work_us(), ctx.now) {
            return Err(DropReason::Quota);
        }
        half_open.longest = decrypted.longest.or(half_open.longest);
        if due == ExchangeType::IKE_INTERMEDIATE && !aborts {
            return self.intermediate(header, datagram, &decrypted, ctx);
        }
        match decrypted.payloads {
            _ if aborts => {
                let aborted = half_open.aborted(ctx.gateway);
                Ok(self.end_attempt(header, datagram, Payloads::default())?.with_event(aborted))
            }
            Ok(payloads) => self.decide_auth(header, datagram, &payloads, ctx),
            Err(error) => {
                let notify = error.notify().unwrap_or(Notify::bare(NotifyType::INVALID_SYNTAX));
                let last_response = Payloads::default().with(notify);
                let failure = Failure::from(Cause::Malformed.because("malformed IKE_AUTH"));
                self.fail(header, datagram, last_response, failure.offered(error.to_string()))
            }
        }
    }

    /// Dispatches a decrypted IKE_AUTH request.
    pub(in crate::ike) fn decide_auth(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let half_open = self.half_open.get(header.spi_r);
        if half_open.is_some_and(|half_open| half_open.progress.eap.is_some()) {
            self.continue_eap(header, datagram, payloads, ctx)
        } else if mobike::has_forbidden_nat(payloads, datagram) {
            let answer = Payloads::default().with(Notify::bare(NotifyType::UNEXPECTED_NAT_DETECTED));
            self.fail(header, datagram, answer, explain::of_request(mobike::FORBIDDEN_NAT, payloads))
        } else if payloads.auth().is_none() {
            self.begin_eap(header, datagram, payloads, ctx)
        } else if let Some(held) = self.await_signer_crls(payloads.id_i(), (header, datagram, payloads), ctx)
        {
            Ok(held)
        } else {
            self.authenticate(header, datagram, payloads, ctx)
        }
    }

    /// Like `refused`, for a change that lost its inner address to another segment. Decides the IKE_AUTH again at once
    /// with the remaining addresses, because the client would retransmit only after a second or more.
    pub fn retry_after_conflict(&mut self, spi: Spi, ctx: &mut Context<'_>) -> Option<Action> {
        let auth = self.refuse(spi, ctx).filter(|auth| auth.retries < limits::AUTH_RETRIES_MAX)?;
        let again = VerifiedAuth { retries: auth.retries + 1, ..*auth };
        Some(self.establish(again, ctx).unwrap_or_else(Action::Drop))
    }

    fn authenticate(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let spi = header.spi_r;
        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        let authenticated = authentication::authenticate_peer(half_open, datagram, payloads, ctx).and_then(
            |(connection, peer)| match authentication::responder_auth(
                half_open, connection, &peer, payloads, ctx,
            ) {
                Ok(own_auth) => Ok((connection.name.clone(), peer, own_auth)),
                Err(reason) => Err(explain::of_request(reason, payloads).on(connection)),
            },
        );
        let (connection, peer, own_auth) = match authenticated {
            Ok(authenticated) => authenticated,
            //= IK-51
            Err(refused) => {
                let answer = Payloads::default().with(Notify::bare(NotifyType::AUTHENTICATION_FAILED));
                return self.fail(header, datagram, answer, refused);
            }
        };
        self.establish(
            VerifiedAuth::new(header, datagram, payloads.clone(), (connection, own_auth), peer),
            ctx,
        )
    }

    /// Fails the attempt and reports the reason. Retransmissions get the same response until the half-open SA expires.
    pub(in crate::ike) fn fail(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
        failure: impl Into<Failure>,
    ) -> Result<Action, DropReason> {
        let notify = answer.error().map_or(NotifyType::AUTHENTICATION_FAILED, |notify| notify.kind);
        let half_open = self.half_open.get(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        let refused = half_open.describe(failure.into()).refused(half_open.reported_peer(datagram), notify);
        Ok(self.end_attempt(header, datagram, answer)?.with_event(Some(refused)))
    }

    /// Like `fail`, but without a `Refused` event.
    pub(in crate::ike) fn end_attempt(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
    ) -> Result<Action, DropReason> {
        let action =
            self.respond_half_open(header, datagram, answer, ExchangeResult::AuthenticationFailed)?;
        if let Some(half_open) = self.half_open.get_mut(header.spi_r) {
            (half_open.progress.failed, half_open.progress.eap) = (true, None);
        }
        // After a takeover, the standby would otherwise report the attempt as abandoned.
        self.half_open.changed(header.spi_r);
        Ok(action)
    }

    /// Responds to a non-final or failed request. Nothing is committed.
    pub(in crate::ike) fn respond_half_open(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        answer: Payloads,
        result: ExchangeResult,
    ) -> Result<Action, DropReason> {
        let half_open = self.half_open.get_mut(header.spi_r).ok_or(DropReason::UnknownSpi)?;
        // The length of an EAP request stands for the TLS handshake that has produced it.
        let tls_us = answer.eap().map_or(0, |eap| eap.data.len() as u64);
        half_open
            .permit
            .charge(tls_us + answer.auth().map_or(0, |auth| limits::work::of_signature(auth.data.len())));
        let octets = seal(half_open, header, answer).ok_or(DropReason::Internal)?;
        half_open.progress.expected = header.message_id.next().ok_or(DropReason::Internal)?;
        half_open.progress.last_response = Some(octets.clone());
        half_open.trace.unanswered = Arrived::Nothing;
        Ok(Action::Send {
            datagrams: datagram.replies(&octets),
            events: vec![exchange_event(header, result)],
        })
    }
}

/// Seals a response with the keys of the half-open SA.
pub(super) fn seal(half_open: &mut HalfOpen, request: &Header, payloads: Payloads) -> Option<Vec<u8>> {
    let message = Message { header: request.reply(), payloads, encrypted: None };
    let HalfOpen { path, announced, longest, seal, .. } = half_open;
    fragments::seal(&message, path.local, announced.fragmentation, *longest, seal)
}

/// Builds the exchange event. An INFORMATIONAL request that aborts the attempt is counted as IKE_AUTH.
pub(super) fn exchange_event(request: &Header, result: ExchangeResult) -> Event {
    let exchange = match request.exchange {
        ExchangeType::IKE_INTERMEDIATE => ExchangeType::IKE_INTERMEDIATE,
        _ => ExchangeType::IKE_AUTH,
    };
    Event::Exchange { exchange, result }
}
