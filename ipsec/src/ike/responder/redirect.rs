//! Chooses the gateway to which a new peer is redirected in IKE_SA_INIT (RFC 5685, 3).

use std::net::IpAddr;

use crate::ike::nodes::{NodeState, Nodes};
use crate::ike::{Context, Endpoint};
use crate::limits::relocation::HALF_OPEN_BEFORE_REDIRECT;
use crate::policy::GatewayId;
use crate::types::Spi;
use crate::wire::{NotifyType, Payloads};

/// Returns true if the sender of this IKE_SA_INIT request follows redirects.
pub(super) fn is_supported(payloads: &Payloads) -> bool {
    payloads.has_notify(NotifyType::REDIRECT_SUPPORTED) || payloads.has_notify(NotifyType::REDIRECTED_FROM)
}

impl Endpoint {
    /// Returns the administrator's target, or another node if the one at `local` is draining or overloaded.
    //= EX-20
    pub(super) fn init_redirect(
        &self,
        spi_i: Spi,
        local: IpAddr,
        payloads: &Payloads,
        ctx: &Context<'_>,
    ) -> Option<GatewayId> {
        if !is_supported(payloads) {
            return None;
        }
        if let Some(to) = ctx.view.redirect_of(None) {
            return Some(to);
        }
        let nodes = Nodes::of(ctx);
        let is_draining = matches!(nodes.state(local), NodeState::Draining | NodeState::CutOff);
        // Load redirects a peer only once, because all nodes may be overloaded.
        let is_overloaded = self.half_open.len() >= HALF_OPEN_BEFORE_REDIRECT
            && !payloads.has_notify(NotifyType::REDIRECTED_FROM);
        let mut others = (is_draining || is_overloaded).then(|| nodes.serving())?;
        others.retain(|ip| *ip != local && ip.is_ipv4() == local.is_ipv4());
        let index = spi_i.0.checked_rem(others.len() as u64)?;
        Some(GatewayId::Address(others[index as usize]))
    }
}
