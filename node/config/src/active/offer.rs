//! Passes the policy that `config apply` has compiled for validation to the selection of the committed revision.
//! Compiling a large configuration again would take seconds and hundreds of megabytes.

use std::sync::{Arc, Weak};

use ipsec::policy::Gateway;
use parking_lot::Mutex;

use crate::GatewaySource;

/// A source and its policy. Dropping it withdraws the offer.
#[derive(Debug)]
pub struct Offer {
    source: GatewaySource,
    gateway: Mutex<Option<Gateway>>,
}

/// The newest offer.
#[derive(Debug, Default)]
pub(super) struct OfferSlot(Mutex<Weak<Offer>>);

impl OfferSlot {
    pub fn offer(&self, source: GatewaySource, gateway: Gateway) -> Arc<Offer> {
        let offer = Arc::new(Offer { source, gateway: Mutex::new(Some(gateway)) });
        *self.0.lock() = Arc::downgrade(&offer);
        offer
    }

    /// Returns the offered policy once, if it was compiled from `source`.
    pub fn take(&self, source: &GatewaySource) -> Option<Gateway> {
        let offer = self.0.lock().upgrade();
        let offer = offer.filter(|offer| offer.source == *source)?;
        offer.gateway.lock().take()
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::gateway_toml::tests::certificates::source;

    #[test]
    fn offer_is_taken_once_for_its_own_source_while_it_is_held() {
        let source = |secret| source("version = 1", &[("a.psk", secret)]);
        let slot = OfferSlot::default();
        drop(slot.offer(source("one"), Gateway::default()));
        assert!(slot.take(&source("one")).is_none());

        let _offer = slot.offer(source("one"), Gateway::default());
        assert!(slot.take(&source("two")).is_none());
        assert!(slot.take(&source("one")).is_some());
        assert!(slot.take(&source("one")).is_none());
    }
}
