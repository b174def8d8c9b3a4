//! IKE_INTERMEDIATE, as initiator: additional key exchanges before IKE_AUTH (RFC 9242; RFC 9370, 2.2.2).
//!
//! As with IKE_SA_INIT, the state is not replicated: a new owner initiates the connection again.

use crypto::cipher::OpenKey;
use crypto::kex::{Group, PrivateKey};

use crate::datagram::Datagram;
use crate::policy::Connection;
use crate::record::Side;
use crate::wire::{ExchangeType, Header, Ke, Message, NotifyType, Payloads};

use super::Attempt;
use super::auth::Negotiated;
use crate::ike::fragments::Decrypted;
use crate::ike::keys::Nonces;
use crate::ike::{
    Action, Cause, Context, DropReason, Endpoint, Event, ExchangeResult, Reason, fragments, keys, sa,
};

/// An outstanding IKE_INTERMEDIATE request.
pub(in crate::ike) struct Intermediate {
    pub negotiated: Negotiated,
    pub request: Vec<Datagram>,
    /// The request in the form that AUTH covers.
    in_clear: Vec<u8>,
    private: PrivateKey,
    open: OpenKey,
}

impl Endpoint {
    /// Sends the next additional key exchange, or IKE_AUTH if there is none left.
    //= KE-4
    pub(in crate::ike) fn send_next_request(
        &mut self,
        connection: &Connection,
        negotiated: Negotiated,
        ctx: &mut Context<'_>,
    ) -> Result<Action, Reason> {
        let Some(group) = negotiated.next_group() else { return self.send_auth(connection, negotiated, ctx) };
        let made = sa::keys(&negotiated.keys, negotiated.suite.protection, Side::Us, self.guard.epoch, ctx);
        let (mut seal, open) = made.ok_or(Cause::Internal.because("the keys do not fit the suite"))?;
        let private = PrivateKey::generate(group, ctx.rng);
        let payloads = Payloads::default().with(Ke::new(group, private.public()));
        let header = negotiated.header(ExchangeType::IKE_INTERMEDIATE);
        let message = Message { header, payloads, encrypted: None };
        let (path, fragmentation) = (negotiated.path, negotiated.announced.fragmentation);
        let octets = fragments::seal(&message, path.local, fragmentation, None, &mut seal);
        let request = Datagram::split(
            path.local,
            path.peer,
            &octets.ok_or(Cause::Internal.because("the request could not be sealed"))?,
        );
        let events = vec![negotiated.completed_event()];
        let ours = Intermediate {
            negotiated,
            request: request.clone(),
            in_clear: message.in_clear(),
            private,
            open,
        };
        self.starts.await_response(&connection.name, Attempt::Intermediate(Box::new(ours)), ctx.now);
        Ok(Action::Send { datagrams: request, events })
    }

    /// Handles the response to our IKE_INTERMEDIATE request.
    pub(in crate::ike) fn intermediate_response(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        ctx: &mut Context<'_>,
    ) -> Result<Action, DropReason> {
        let (name, ours) = self.starts.find_intermediate(header.spi_i).ok_or(DropReason::Unsolicited)?;
        let expected = ours.negotiated.header(ExchangeType::IKE_INTERMEDIATE).reply();
        if *header != expected {
            return Err(DropReason::Unsolicited);
        }
        let connection = ctx.gateway.connection(name).ok_or(DropReason::NoConnection)?;
        let decrypted =
            self.fragments.open(header, &datagram.octets, (&ours.open, datagram.peer), ctx.now)?;
        let Some(decrypted) = decrypted else { return Ok(Action::Wait) };
        let ours = self.starts.take_intermediate(&connection.name).ok_or(DropReason::Internal)?;
        let sent = ours.complete(datagram, &decrypted).and_then(|negotiated| {
            self.send_next_request(connection, negotiated, ctx).map_err(|reason| (reason, None))
        });
        Ok(sent.unwrap_or_else(|failure| {
            let result = failure.1.map_or(ExchangeResult::Refused, |_| ExchangeResult::PeerRefused);
            self.attempt_failed(connection, failure, (header.exchange, result), ctx)
        }))
    }
}

impl Intermediate {
    /// Completes the key exchange and derives the new keys.
    //= KE-4
    fn complete(
        self,
        datagram: &Datagram,
        decrypted: &Decrypted,
    ) -> Result<Negotiated, (Reason, Option<NotifyType>)> {
        let Intermediate { mut negotiated, in_clear, private, .. } = self;
        let payloads = decrypted
            .payloads
            .as_ref()
            .map_err(|_| (Cause::Malformed.because("malformed response"), None))?;
        if let Some(error) = payloads.error() {
            return Err((Cause::PeerRefused.because("the peer refused IKE_INTERMEDIATE"), Some(error.kind)));
        }
        let ke = payloads.ke().filter(|ke| ke.group.group() == Some(private.group()));
        let ke =
            ke.ok_or((Cause::Malformed.because("IKE_INTERMEDIATE lacks the negotiated key exchange"), None))?;
        let shared = private.agree(&ke.data).map_err(|_| {
            (Cause::Malformed.because("invalid public value for the key exchange group"), None)
        })?;

        let Negotiated { suite, keys, spi, peer_spi, .. } = &negotiated;
        let response = decrypted.in_clear(&datagram.octets);
        let int_auth =
            negotiated.int_auth.with_exchange(suite.prf, keys, negotiated.next, &in_clear, &response);
        let nonces = Nonces { initiator: &negotiated.nonce_i, responder: &negotiated.nonce_r };
        let keys = keys::updated(keys, *suite, &shared, nonces, *spi, *peer_spi);
        (negotiated.keys, negotiated.int_auth) = (keys, int_auth);
        negotiated.next =
            negotiated.next.next().ok_or((Cause::Internal.because("message IDs exhausted"), None))?;
        Ok(negotiated)
    }
}

impl Negotiated {
    /// Returns the header of the next request.
    pub fn header(&self, exchange: ExchangeType) -> Header {
        Header::initiator_request(self.spi, self.peer_spi, exchange, self.next)
    }

    /// Returns the event for the exchange that has just completed.
    pub fn completed_event(&self) -> Event {
        let exchange = match self.next {
            Negotiated::FIRST => ExchangeType::IKE_SA_INIT,
            _ => ExchangeType::IKE_INTERMEDIATE,
        };
        Event::Exchange { exchange, result: ExchangeResult::Done }
    }

    /// Returns the group of the next additional key exchange, or `None` if IKE_AUTH is next.
    fn next_group(&self) -> Option<Group> {
        let done = self.next.0.checked_sub(Negotiated::FIRST.0)?;
        self.suite.additional.groups().nth(usize::try_from(done).ok()?)
    }
}
