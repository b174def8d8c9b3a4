//! IKE_INTERMEDIATE, as responder: additional key exchanges before IKE_AUTH (RFC 9242; RFC 9370, 2.2.2).
//!
//! ```text
//!   KEi(1)  ──>  KEr(1), under the keys of IKE_SA_INIT ─> all keys anew ─> KEi(2) … ─> IKE_AUTH
//! ```
//!
//! Nothing of it is in the log (I11): the standby is told of each step, with the keys and what AUTH covers of it.

use crate::datagram::Datagram;
use crate::record::{IkeKeys, Side};
use crate::types::Epoch;
use crate::wire::{Header, Ke, Message, Notify, NotifyType, Payloads};

use super::half_open::HalfOpen;
use crate::ike::fragments::Inside;
use crate::ike::{Context, DropReason, Endpoint, ExchangeResult, Verdict, keys, sa};

impl Endpoint {
    /// The next key exchange of a half-open SA.
    //= KE-4
    //= EX-9
    pub(in crate::ike) fn intermediate(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        inside: &Inside,
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let spi = header.spi_r;
        let half_open = self.half_open.get(spi).ok_or(DropReason::UnknownSpi)?;
        let group = half_open.next_group().ok_or(DropReason::Internal)?;
        let payloads = inside.payloads.as_ref().ok();
        let ke = payloads.and_then(Payloads::ke).filter(|ke| ke.group.group() == Some(group));
        let exchanged = match ke.map(|ke| group.respond(&ke.data, ctx.rng)) {
            Some(Ok(exchanged)) => Ok(exchanged),
            Some(Err(_)) => Err("a public value that is none of its group"),
            None => Err("IKE_INTERMEDIATE without the key exchange that was agreed on"),
        };
        let (public, shared) = match exchanged {
            Ok(exchanged) => exchanged,
            Err(reason) => {
                let answer = Payloads::default().with(Notify::bare(NotifyType::INVALID_SYNTAX));
                return self.fail(header, datagram, answer, (None, reason));
            }
        };
        let answer = Payloads::default().with(Ke::new(group, public));
        let request = inside.in_clear(&datagram.octets);
        let response =
            Message { header: header.reply(), payloads: answer.clone(), encrypted: None }.in_clear();
        let verdict = self.answer(header, datagram, answer, ExchangeResult::Done)?;

        let half_open = self.half_open.get_mut(spi).ok_or(DropReason::UnknownSpi)?;
        let HalfOpen { suite, keys: before, peer_spi, .. } = &*half_open;
        let int_auth = half_open.int_auth.and(suite.prf, before, header.message_id, &request, &response);
        let keys = keys::updated(before, *suite, &shared, half_open.nonces(), *peer_spi, spi);
        half_open.int_auth = int_auth;
        half_open.take_keys(keys, self.guard.epoch, ctx).ok_or(DropReason::Internal)?;
        self.half_open.changed(spi);
        Ok(verdict)
    }
}

impl HalfOpen {
    /// Goes on under other keys; those that have been sealed with are over. `None`: they do not fit the suite.
    pub fn take_keys(&mut self, keys: IkeKeys, epoch: Epoch, ctx: &mut Context<'_>) -> Option<()> {
        (self.seal, self.open) = sa::keys(&keys, self.suite.protection, Side::Peer, epoch, ctx)?;
        self.keys = keys;
        Some(())
    }
}
