//! Classifies an IKE message on a node that does not own its segment, so that a flood is not relayed (I13).
//!
//! That node has the records but not the half-open SAs. It recognises the messages of a login by the tag in our SPI or by
//! the cookie, either of which also proves the sender's address (`responder::cookie`).

use std::net::SocketAddr;

use crate::policy::Gateway;
use crate::types::Spi;
use crate::wire::{ExchangeType, Header, Message, Notify, NotifyType};

use super::{CookieSecrets, negotiate};

/// What an IKE_SA_INIT request gets while there is no room for unproven ones.
#[derive(Debug, PartialEq, Eq)]
pub enum InitScreening {
    /// It returns a valid cookie.
    Proven,
    /// This response asks for a cookie.
    Challenge(Vec<u8>),
    /// It is malformed, or no connection accepts its address.
    Refused,
}

/// Returns our SPI in a message, which is zero in an initial request. Returns `None` if there is no IKE header.
pub fn receiver_spi(message: &[u8]) -> Option<Spi> {
    Header::peek(message).map(|header| header.receiver_spi())
}

/// Screens a message that has no SPI of ours.
pub fn screen_init(
    peer: SocketAddr,
    octets: &[u8],
    secrets: &CookieSecrets,
    gateway: &Gateway,
) -> InitScreening {
    let is_request = |header: &Header| header.exchange == ExchangeType::IKE_SA_INIT && !header.response;
    let Some(request) = Message::parse(octets).ok().filter(|message| is_request(&message.header)) else {
        return InitScreening::Refused;
    };
    let Message { header, payloads, .. } = &request;
    if secrets.is_returned(peer, header.spi_i, payloads) {
        return InitScreening::Proven;
    }
    let nonce = payloads.nonce().filter(|_| negotiate::accepts_address(gateway, peer.ip()));
    let cookie = nonce.and_then(|nonce| secrets.make(peer, header.spi_i, &nonce.0));
    let response =
        cookie.map(|cookie| Message::notification(header, Notify::new(NotifyType::COOKIE, cookie)).emit());
    response
        .filter(|response| response.len() <= octets.len())
        .map_or(InitScreening::Refused, InitScreening::Challenge)
}
