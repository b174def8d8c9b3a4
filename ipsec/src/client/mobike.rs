//! MOBIKE as initiator: moves the tunnel to a new local address (RFC 4555).
//!
//! ```text
//!   ClientCommand::Move(address) ─> send from the new address ─> UPDATE_SA_ADDRESSES ─> response: Event::Moved
//! ```

use std::net::SocketAddr;

use crypto::rng::Rng;

use crate::ike::nat;
use crate::spec::COOKIE2_LEN_MIN;
use crate::wire::{ExchangeType, Notify, NotifyType, Payloads};

use super::sa::RequestState;
use super::{Client, EndReason, Event};

/// The state of MOBIKE negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mobility {
    Disabled,
    Announced,
    Agreed,
}

impl Client {
    /// Enables MOBIKE. Call this before the first response arrives.
    pub fn announce_mobike(&mut self) {
        self.mobility = Mobility::Announced;
    }

    /// Switches the source address to `local`. Returns false and changes nothing unless MOBIKE was negotiated.
    pub(super) fn move_to(&mut self, local: SocketAddr) -> bool {
        let agreed = self.mobility == Mobility::Agreed;
        if agreed {
            self.local = local;
        }
        agreed
    }

    /// Adopts the source of a request that lists the gateway's addresses (RFC 4555, 3.6), as strongSwan does.
    pub(super) fn follow_address_update(&mut self, source: SocketAddr, payloads: &Payloads) {
        let kinds = [
            NotifyType::ADDITIONAL_IP4_ADDRESS,
            NotifyType::ADDITIONAL_IP6_ADDRESS,
            NotifyType::NO_ADDITIONAL_ADDRESSES,
        ];
        if self.mobility != Mobility::Disabled && kinds.into_iter().any(|kind| payloads.has_notify(kind)) {
            self.gateway = source;
        }
    }

    /// Returns the local address for NAT detection. To force encapsulation its port is zero, so that the gateway
    /// detects a NAT.
    //= IK-27
    pub(super) fn nat_detection_address(&self) -> SocketAddr {
        let mut claimed = self.local;
        if self.config.encapsulate {
            claimed.set_port(0);
        }
        claimed
    }

    //= IK-102
    pub(super) fn compose_update(
        &self,
        at: usize,
        rng: &mut dyn Rng,
    ) -> (ExchangeType, Payloads, RequestState) {
        let mut cookie = vec![0; COOKIE2_LEN_MIN];
        rng.fill(&mut cookie);
        let (spi_i, spi_r) = self.sas[at].spis();
        let mut payloads = Payloads::default().with(Notify::bare(NotifyType::UPDATE_SA_ADDRESSES));
        let detection = nat::notifies(spi_i, spi_r, self.nat_detection_address(), self.gateway);
        detection.into_iter().for_each(|notify| payloads.push(notify));
        payloads.push(Notify::new(NotifyType::COOKIE2, cookie.clone()));
        (ExchangeType::INFORMATIONAL, payloads, RequestState::Update { cookie })
    }

    //= IK-103
    pub(super) fn handle_update_response(&mut self, cookie: &[u8], payloads: &Payloads) {
        if payloads.notify(NotifyType::COOKIE2).is_none_or(|claimed| claimed.data != cookie) {
            return self.finish(EndReason::BadResponse("COOKIE2 does not match"));
        }
        self.out.events.push(match payloads.error() {
            Some(error) => Event::Refused { request: "address update", notify: error.kind },
            None => Event::Moved,
        });
    }
}
