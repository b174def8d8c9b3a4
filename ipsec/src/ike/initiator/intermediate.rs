//! IKE_INTERMEDIATE, as initiator: additional key exchanges before IKE_AUTH (RFC 9242; RFC 9370, 2.2.2).
//!
//! As with IKE_SA_INIT nobody else knows of it yet: a new owner begins the connection anew.

use crypto::cipher::OpenKey;
use crypto::kex::{Group, PrivateKey};

use crate::datagram::Datagram;
use crate::policy::Connection;
use crate::record::Side;
use crate::wire::{ExchangeType, Header, Ke, Message, NotifyType, Payloads};

use super::UnderWay;
use super::auth::Agreed;
use crate::ike::fragments::Inside;
use crate::ike::keys::Nonces;
use crate::ike::{Context, DropReason, Endpoint, Event, ExchangeResult, Verdict, fragments, keys, sa};

/// A request that waits for its answer.
pub(in crate::ike) struct Intermediate {
    pub agreed: Agreed,
    pub request: Vec<Datagram>,
    /// As AUTH covers it.
    in_clear: Vec<u8>,
    private: PrivateKey,
    open: OpenKey,
}

impl Endpoint {
    /// The next key exchange, or IKE_AUTH when there is none left.
    //= KE-4
    pub(in crate::ike) fn ask_next(
        &mut self,
        connection: &Connection,
        agreed: Agreed,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, &'static str> {
        let Some(group) = agreed.next_group() else { return self.ask_auth(connection, agreed, ctx) };
        let made = sa::keys(&agreed.keys, agreed.suite.protection, Side::Us, self.guard.epoch, ctx);
        let (mut seal, open) = made.ok_or("keys that do not fit the suite")?;
        let private = PrivateKey::generate(group, ctx.rng);
        let payloads = Payloads::default().with(Ke::new(group, private.public()));
        let header = agreed.header(ExchangeType::IKE_INTERMEDIATE);
        let message = Message { header, payloads, encrypted: None };
        let (path, fragmentation) = (agreed.path, agreed.announced.fragmentation);
        let octets = fragments::seal(&message, path.local, fragmentation, None, &mut seal);
        let request =
            Datagram::each(path.local, path.peer, &octets.ok_or("the request could not be sealed")?);
        let events = vec![agreed.answered()];
        let ours =
            Intermediate { agreed, request: request.clone(), in_clear: message.in_clear(), private, open };
        self.starts.await_answer(&connection.name, UnderWay::Intermediate(Box::new(ours)), ctx.now);
        Ok(Verdict::Send { datagrams: request, events })
    }

    /// The answer to an IKE_INTERMEDIATE of ours.
    pub(in crate::ike) fn intermediate_answer(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let (name, ours) = self.starts.exchanging(header.spi_i).ok_or(DropReason::Unsolicited)?;
        let expected = ours.agreed.header(ExchangeType::IKE_INTERMEDIATE).reply();
        if *header != expected {
            return Err(DropReason::Unsolicited);
        }
        let connection = ctx.gateway.connection(name).ok_or(DropReason::NoConnection)?;
        let inside = self.fragments.open(header, &datagram.octets, &ours.open, ctx.now)?;
        let Some(inside) = inside else { return Ok(Verdict::Wait) };
        let ours = self.starts.take_intermediate(&connection.name).ok_or(DropReason::Internal)?;
        let asked = ours
            .agree(datagram, &inside)
            .and_then(|agreed| self.ask_next(connection, agreed, ctx).map_err(|reason| (reason, None)));
        Ok(asked.unwrap_or_else(|failure| {
            let result = failure.1.map_or(ExchangeResult::Refused, |_| ExchangeResult::PeerRefused);
            self.attempt_failed(connection, failure, (header.exchange, result), ctx)
        }))
    }
}

impl Intermediate {
    /// All keys anew, with what this exchange has come to in them.
    //= KE-4
    fn agree(
        self,
        datagram: &Datagram,
        inside: &Inside,
    ) -> Result<Agreed, (&'static str, Option<NotifyType>)> {
        let Intermediate { mut agreed, in_clear, private, .. } = self;
        let payloads = inside.payloads.as_ref().map_err(|_| ("the answer cannot be read", None))?;
        if let Some(error) = payloads.error() {
            return Err(("the peer refuses IKE_INTERMEDIATE", Some(error.kind)));
        }
        let ke = payloads.ke().filter(|ke| ke.group.group() == Some(private.group()));
        let ke = ke.ok_or(("another key exchange than the one that was agreed on", None))?;
        let shared =
            private.agree(&ke.data).map_err(|_| ("a public value that is none of its group", None))?;

        let Agreed { suite, keys, spi, peer_spi, .. } = &agreed;
        let response = inside.in_clear(&datagram.octets);
        let int_auth = agreed.int_auth.and(suite.prf, keys, agreed.next, &in_clear, &response);
        let nonces = Nonces { initiator: &agreed.nonce_i, responder: &agreed.nonce_r };
        let keys = keys::updated(keys, *suite, &shared, nonces, *spi, *peer_spi);
        (agreed.keys, agreed.int_auth) = (keys, int_auth);
        agreed.next = agreed.next.next().ok_or(("no message ID is left", None))?;
        Ok(agreed)
    }
}

impl Agreed {
    /// Of the next request.
    pub fn header(&self, exchange: ExchangeType) -> Header {
        Header {
            spi_i: self.spi,
            spi_r: self.peer_spi,
            exchange,
            initiator: true,
            response: false,
            message_id: self.next,
        }
    }

    /// The exchange before the next request has come to its end.
    pub fn answered(&self) -> Event {
        let exchange = match self.next {
            Agreed::FIRST => ExchangeType::IKE_SA_INIT,
            _ => ExchangeType::IKE_INTERMEDIATE,
        };
        Event::Exchange { exchange, result: ExchangeResult::Done }
    }

    /// The additional key exchange that comes next; `None`: it is IKE_AUTH.
    fn next_group(&self) -> Option<Group> {
        let done = self.next.0.checked_sub(Agreed::FIRST.0)?;
        self.suite.additional.groups().nth(usize::try_from(done).ok()?)
    }
}
