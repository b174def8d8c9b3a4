//! Repeats a stored response for a retransmitted request (RFC 7296, 2.1), without amplifying a flood (I13).
//!
//! | the response belongs to | the request must | rate |
//! |---|---|---|
//! | an IKE SA | be authentic | for each SA; the peer's known address has an allowance of its own |
//! | a half-open SA | be authentic, or in IKE_INTERMEDIATE come from the proven address or be half as long as the response | for each SA |
//! | a deleted IKE SA, whose keys are gone | be at least as long as the response | for the segment |
//!
//! Of a fragmented request only the first fragment counts; otherwise each would draw the whole response (RFC 7383, 2.6.1).

use crypto::cipher::OpenKey;

use crate::datagram::Datagram;
use crate::limits::{RESENDS, RESENDS_OF_DELETED, RESENDS_TO_UNPROVEN_MAX};
use crate::mutants::Mutant;
use crate::record::IkeRecord;
use crate::types::Millis;
use crate::wire::{Encrypted, ExchangeType, Header, Message, OpenError, Payloads};

use super::exchange::exchange_event;
use super::responder::half_open::HalfOpen;
use super::{Action, Context, DropReason, Endpoint, ExchangeResult};

impl Endpoint {
    /// Repeats the committed `response` of an IKE SA.
    //= IK-15
    pub(super) fn resend_committed(
        &mut self,
        record: &IkeRecord,
        header: &Header,
        datagram: &Datagram,
        response: &[u8],
        ctx: &Context<'_>,
    ) -> Result<Action, DropReason> {
        let sa = self.sas.get_mut(&record.spi).ok_or(DropReason::Busy)?;
        verify(datagram, &sa.open)?;
        let is_known = [record.path.peer, record.ike_path().peer].contains(&datagram.peer);
        let resent = if is_known { &mut sa.resent_to_peer } else { &mut sa.resent_elsewhere };
        if !resent.take(RESENDS, 1, ctx.now) {
            return Err(DropReason::RateLimit);
        }
        if Mutant::OtherReply.is_injected() {
            let fresh = Message { header: header.reply(), payloads: Payloads::default(), encrypted: None };
            return Ok(send(header, datagram, &fresh.seal(&mut sa.seal).map_err(|_| DropReason::Internal)?));
        }
        Ok(send(header, datagram, response))
    }

    /// Repeats the last `response` of a deleted IKE SA.
    pub(super) fn resend_last(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        response: &[u8],
        ctx: &Context<'_>,
    ) -> Result<Action, DropReason> {
        first_part(datagram)?;
        if Header::peek(response) != Some(header.reply()) || datagram.octets.len() < response.len() {
            return Err(DropReason::UnknownSpi);
        }
        if !self.tombstone_replies.take(RESENDS_OF_DELETED, 1, ctx.now) {
            return Err(DropReason::RateLimit);
        }
        Ok(send(header, datagram, response))
    }
}

impl HalfOpen {
    /// Repeats the response to the previous request.
    pub(super) fn resend(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        now: Millis,
    ) -> Result<Action, DropReason> {
        let response = self.progress.last_response.as_ref().ok_or(DropReason::Window)?;
        let is_proven = datagram.peer.ip() == self.path.peer.ip();
        let follows_new_keys =
            Header::peek(response).is_some_and(|it| it.exchange == ExchangeType::IKE_INTERMEDIATE);
        // The keys of such a request are gone.
        if follows_new_keys && (is_proven || 2 * datagram.octets.len() >= response.len()) {
            first_part(datagram)?;
        } else {
            verify(datagram, &self.open)?;
        }
        // Anyone can have the keys of a half-open SA. But a NAT may have given a real peer another address on port 4500.
        if !is_proven {
            if self.resent_to_unproven == RESENDS_TO_UNPROVEN_MAX {
                return Err(DropReason::RateLimit);
            }
            self.resent_to_unproven += 1;
        }
        if !self.resent.take(RESENDS, 1, now) {
            return Err(DropReason::RateLimit);
        }
        Ok(send(header, datagram, response))
    }
}

/// Returns the encrypted payload of a whole message or of a first fragment.
fn first_part(datagram: &Datagram) -> Result<Encrypted, DropReason> {
    let message = Message::parse(&datagram.octets).map_err(|_| DropReason::Malformed)?;
    let encrypted = message.encrypted.ok_or(DropReason::Malformed)?;
    if encrypted.fragment.is_some_and(|fragment| fragment.number != 1) {
        return Err(DropReason::Fragment);
    }
    Ok(encrypted)
}

fn verify(datagram: &Datagram, key: &OpenKey) -> Result<(), DropReason> {
    match first_part(datagram)?.open_octets(&datagram.octets, key) {
        Ok(_) | Err(OpenError::Inner(_)) => Ok(()),
        Err(OpenError::Integrity | OpenError::Fragment) => Err(DropReason::Integrity),
    }
}

fn send(header: &Header, request: &Datagram, response: &[u8]) -> Action {
    let events = vec![exchange_event(header, ExchangeResult::Retransmitted)];
    Action::Send { datagrams: request.replies(response), events }
}
