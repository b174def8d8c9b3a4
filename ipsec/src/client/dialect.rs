//! Emulates other vendors' clients. RFC 7296 leaves open which extra proposals, notifies and vendor IDs to send, and in
//! which order; some clients also violate it.
//!
//! The client composes its requests as usual, and a `Dialect` then rewrites them, so that tests can reproduce a client
//! such as Windows without running it.

use crate::types::ChildSpi;
use crate::wire::{Notify, NotifyType, Payload, PayloadType, Payloads, Proposal, Sa, TransformType};

/// The deviations of an emulated client. An empty field keeps the default behavior.
#[derive(Clone, Debug, Default)]
pub struct Dialect {
    /// The proposals to offer, including unsupported ones. The supported ones must also be in `Config`.
    pub ike: Vec<Proposal>,
    /// Includes the groups for rekeys, which IKE_AUTH omits.
    pub esp: Vec<Proposal>,
    /// The payloads of IKE_SA_INIT and of the first IKE_AUTH request, in order.
    pub init: Vec<PayloadSlot>,
    pub auth: Vec<PayloadSlot>,
    /// Rekeys a Child SA with the originally requested selectors instead of the negotiated ones.
    pub widens_selectors: bool,
    /// Rekeys the IKE SA with only the accepted proposal, under its original number.
    pub keeps_proposal_number: bool,
    /// Rejects a Child SA rekey that has no key exchange.
    pub requires_pfs: bool,
    /// The notify with which to reject gateway-initiated Child SA rekeys.
    pub refusal: Option<Notify>,
    /// While a request of its own is unanswered, answers all but a Delete with an INFORMATIONAL TEMPORARY_FAILURE.
    pub refuses_while_busy: bool,
    /// Ends the session at a KE payload in a gateway-initiated Child SA rekey.
    pub fails_on_rekey_ke: bool,
    /// Accepts a request with any message ID above the last one.
    pub skips_message_ids: bool,
    /// The inner IPv4 address to request, as a client does that has had one.
    pub wanted_address: Option<std::net::Ipv4Addr>,
}

/// One position in a request.
#[derive(Clone, Debug)]
pub enum PayloadSlot {
    /// The client's own payloads of this type, if any.
    Own(PayloadType),
    /// The client's own notify of this type, or else one without data.
    Notify(NotifyType),
    Always(Payload),
}

impl Dialect {
    pub(super) fn ike_offer(&self, spi: &[u8]) -> Option<Sa> {
        let offer: Vec<Proposal> = self.ike.iter().map(|it| it.clone().with_spi(spi)).collect();
        (!offer.is_empty()).then(|| Sa::new(offer))
    }

    pub(super) fn esp_offer(&self, spi: ChildSpi, with_group: bool) -> Option<Sa> {
        let mut offer: Vec<Proposal> =
            self.esp.iter().map(|it| it.clone().with_spi(spi.0.to_be_bytes())).collect();
        if !with_group {
            offer.iter_mut().for_each(|it| it.transforms.retain(|it| it.kind != TransformType::KE));
        }
        (!offer.is_empty()).then(|| Sa::new(offer))
    }
}

/// Arranges the request's payloads according to `slots`. A cookie stays first, as RFC 7296, 2.6 requires.
pub(super) fn arrange(slots: &[PayloadSlot], payloads: Payloads) -> Payloads {
    if slots.is_empty() {
        return payloads;
    }
    let cookie = payloads.notify(NotifyType::COOKIE).cloned().map(Payload::from);
    let slots = slots.iter().flat_map(|slots| match slots {
        PayloadSlot::Own(kind) => {
            payloads.iter().filter(|payload| payload.kind() == *kind).cloned().collect()
        }
        PayloadSlot::Notify(kind) => {
            vec![payloads.notify(*kind).cloned().unwrap_or_else(|| Notify::bare(*kind)).into()]
        }
        PayloadSlot::Always(payload) => vec![payload.clone()],
    });
    cookie.into_iter().chain(slots).collect()
}
