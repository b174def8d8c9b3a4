//! Refusals before IKE_SA_INIT completes, and drops at a limit. Their source may be spoofed and their rate is unbounded, so recognizing one
//! allocates nothing. The caller asks for the description only within its rate limit.

use std::cmp::Reverse;

use super::{Cause, Diagnosis, Reason, format};
use crate::datagram::Datagram;
use crate::ike::{Action, DropReason, Event};
use crate::policy::{Connection, Gateway};
use crate::wire::{ExchangeType, Header, Message, NotifyType, ParseError, Sa, Transform};

/// The exchanges that begin IKEv1 (RFC 2408, 3.1).
const MAIN_MODE: ExchangeType = ExchangeType(2);
const AGGRESSIVE_MODE: ExchangeType = ExchangeType(4);
/// Maximum connections whose proposals are compared with an offer.
const COMPARED_MAX: usize = 8;

/// A refused first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unverified {
    pub reason: Reason,
    /// `None` if no response was sent.
    pub notify: Option<NotifyType>,
}

impl Unverified {
    /// Returns the refusal, if `action` is the result of `Endpoint::handle` for a refused first message.
    pub fn of(action: &Action, datagram: &Datagram) -> Option<Unverified> {
        match action {
            Action::Send { events, .. } => events.iter().find_map(|event| match event {
                Event::InitRefused(refusal) => Some(*refusal),
                _ => None,
            }),
            Action::Drop(reason) => {
                dropped(*reason, datagram).map(|reason| Unverified { reason, notify: None })
            }
            _ => None,
        }
    }

    /// Describes the refusal of `datagram`.
    pub fn explain(self, datagram: &Datagram, gateway: &Gateway) -> Diagnosis {
        let (cause, address) = (self.reason.cause, datagram.peer.ip());
        let mut diagnosis = Diagnosis { address: Some(address), ..Diagnosis::new(cause) };
        // The peer has sent no identity, so its connection is known only if there is no other.
        if let [only] = &gateway.connections[..] {
            diagnosis.connection = Some(only.name.clone());
        }
        match (cause, Message::parse(&datagram.octets)) {
            (Cause::Ikev1, _) => {
                let is_main = Header::peek(&datagram.octets).is_some_and(|it| it.exchange == MAIN_MODE);
                diagnosis.offered =
                    Some(format!("IKEv1 {} mode", if is_main { "main" } else { "aggressive" }));
                diagnosis.accepted = Some("IKEv2".to_owned());
            }
            (Cause::AddressUnknown, _) => {
                let all = gateway.connections.iter().flat_map(|it| &it.remote_address.0);
                diagnosis.offered = Some(format!("address {address}"));
                diagnosis.accepted = Some(match gateway.connections.is_empty() {
                    true => "no connection is configured".to_owned(),
                    false => format!("address {}", format::list(all, " ")),
                });
            }
            (Cause::IkeProposal, Ok(message)) => {
                if let Some(offer) = message.payloads.sa() {
                    let compared = gateway.offers_for(address).into_iter().take(COMPARED_MAX);
                    let nearest =
                        compared.min_by_key(|connection| Reverse(shared_transforms(connection, offer)));
                    diagnosis.offered = Some(format::proposals(&offer.proposals));
                    diagnosis.accepted = nearest.and_then(|connection| format::settings(connection, cause));
                }
            }
            (Cause::Malformed, Err(error)) => diagnosis.offered = Some(error.to_string()),
            _ => {}
        }
        diagnosis
    }
}

fn dropped(reason: DropReason, datagram: &Datagram) -> Option<Reason> {
    let header = Header::peek(&datagram.octets)?;
    let is_init = header.exchange == ExchangeType::IKE_SA_INIT && !header.response;
    let is_version_1 = || {
        [MAIN_MODE, AGGRESSIVE_MODE].contains(&header.exchange)
            && Header::parse(&datagram.octets) == Err(ParseError::UnsupportedVersion(1))
    };
    Some(match reason {
        DropReason::Version if is_version_1() => Cause::Ikev1.because("the peer uses IKEv1"),
        DropReason::Quota => Cause::SourceLimit
            .because("too many unfinished or failed logins from this address, or from all together"),
        DropReason::RateLimit => Cause::RequestRate.because("too many requests or retransmissions"),
        DropReason::NotAuthenticated => {
            Cause::Malformed.because("request from a responder that failed to authenticate")
        }
        _ if !is_init => return None,
        DropReason::NoConnection => Cause::AddressUnknown.because("no connection for this address"),
        DropReason::Overload => Cause::Overload.because("too many half-open IKE SAs"),
        DropReason::PublicValue => {
            Cause::Malformed.because("invalid public value for the key exchange group")
        }
        DropReason::Malformed | DropReason::Version => Cause::Malformed.because("malformed message"),
        DropReason::Internal => Cause::Internal.because("no free SPI, or unusable keys"),
        _ => return None,
    })
}

/// Counts the offered transforms that a connection accepts in any of its suites.
fn shared_transforms(connection: &Connection, offer: &Sa) -> usize {
    let ours = format::ike_proposals(&connection.ike);
    let is_ours = |transform: &&Transform| ours.iter().any(|it| it.transforms.contains(transform));
    offer.proposals.iter().flat_map(|proposal| &proposal.transforms).filter(is_ours).count()
}
