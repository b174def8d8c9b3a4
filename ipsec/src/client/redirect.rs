//! Follows a gateway's REDIRECT to an address (RFC 5685): the client abandons its SAs and connects again.

use std::net::IpAddr;

use crypto::rng::Rng;

use crate::limits::relocation::{REDIRECT_PERIOD_MS, REDIRECTS_MAX};
use crate::policy::GatewayId;
use crate::types::Millis;
use crate::wire::{NotifyType, Payloads};

use super::mobike::Mobility;
use super::sa::QueuedRequest;
use super::{Client, EndReason, Event};

impl Client {
    /// Returns the target of a valid REDIRECT that the client can follow. It resolves no names.
    pub(super) fn redirect_target(&self, payloads: &Payloads, nonce: &[u8]) -> Option<IpAddr> {
        let notify = payloads.notify(NotifyType::REDIRECT).filter(|_| self.config.follows_redirects)?;
        match notify.redirect_target(nonce)? {
            GatewayId::Address(to) if to.is_ipv4() == self.local.is_ipv4() => Some(to),
            _ => None,
        }
    }

    /// Sends one Delete for an established IKE SA, and starts IKE_SA_INIT with the gateway `to`.
    pub(super) fn follow_redirect(&mut self, to: IpAddr, now: Millis, rng: &mut dyn Rng) {
        self.redirects.retain(|(at, _)| now.since(*at) < REDIRECT_PERIOD_MS);
        if self.redirects.len() >= REDIRECTS_MAX {
            return self.finish(EndReason::TooManyRounds);
        }
        self.redirects.push((now, self.gateway.ip()));
        if let Some(sa) = self.current() {
            sa.enqueue(QueuedRequest::DeleteIke);
            self.send_queued(now, rng);
        }
        self.discard_sas();
        self.addresses.clear();
        self.config.gateway.set_ip(to);
        self.config.gateway_nat_t.set_ip(to);
        (self.local, self.gateway, self.up) = (self.config.local, self.config.gateway, false);
        if self.mobility == Mobility::Agreed {
            self.mobility = Mobility::Announced;
        }
        self.out.events.push(Event::Redirected(to));
        self.start(now, rng);
    }
}
