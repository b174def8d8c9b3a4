//! Follows a responder's REDIRECT in IKE_SA_INIT, IKE_AUTH or INFORMATIONAL (RFC 5685).
//!
//! A redirect replaces `remote.address` for one attempt. The new gateway must authenticate as the connection requires.

use std::net::IpAddr;

use crate::ike::diagnosis::{Cause, Reason};
use crate::ike::terminate::closing_steps;
use crate::ike::{Context, Endpoint, Event, reauth};
use crate::limits::relocation::{REDIRECT_PERIOD_MS, REDIRECTS_MAX};
use crate::policy::{Dialect, GatewayId, PeerAddress, PeerName, RemoteAddress};
use crate::record::{CloseReason, IkeRecord, Step};
use crate::types::Millis;
use crate::wire::{NotifyType, Payloads};

use super::{Starts, failure_event};

/// The target of a connection's next or current attempt.
pub(super) struct Redirect {
    pub to: RemoteAddress,
    pub from: IpAddr,
    /// The children that were up at the previous gateway.
    pub children: Vec<String>,
}

/// Returns true if we announce support. Earlier cluster versions cannot record that an SA was redirected.
pub(super) fn is_enabled(ctx: &Context<'_>) -> bool {
    ctx.gateway.dialect >= Dialect::V3
}

impl Redirect {
    pub fn new(to: &GatewayId, from: IpAddr) -> Redirect {
        let to = match to {
            GatewayId::Address(ip) => PeerAddress::Host(*ip),
            GatewayId::Name(name) => PeerAddress::Name(PeerName::new(name)),
        };
        Redirect { to: RemoteAddress(vec![to]), from, children: Vec::new() }
    }
}

impl Starts {
    /// Schedules an immediate attempt at the new gateway, within the loop limit (RFC 5685, 7).
    //= EX-20
    pub(super) fn follow(&mut self, connection: &str, redirect: Redirect, now: Millis) -> Result<(), Reason> {
        let start = self.connections.get_mut(connection);
        let start =
            start.ok_or(Cause::PeerRefused.because("the peer redirects an IKE SA that it initiated"))?;
        start.redirected_at.retain(|at| now.since(*at) < REDIRECT_PERIOD_MS);
        if start.redirected_at.len() >= REDIRECTS_MAX {
            return Err(Cause::PeerRefused.because("too many redirects"));
        }
        start.redirected_at.push(now);
        (start.redirect, start.resolving, start.at) = (Some(Box::new(redirect)), None, now);
        Ok(())
    }

    /// Returns the gateway that has redirected the connection's current attempt.
    pub(super) fn redirected_from(&self, connection: &str) -> Option<IpAddr> {
        Some(self.connections.get(connection)?.redirect.as_ref()?.from)
    }
}

impl Endpoint {
    /// Handles the REDIRECT in an authenticated message, if it has one. Returns the steps that close the IKE SA, which
    /// are empty if the redirect is refused, and the event to report.
    pub(in crate::ike) fn follow_redirect(
        &mut self,
        record: &IkeRecord,
        payloads: &Payloads,
        ctx: &Context<'_>,
    ) -> Option<(Vec<Step>, Event)> {
        let notify = payloads.notify(NotifyType::REDIRECT).filter(|_| is_enabled(ctx))?;
        // Only the original responder may redirect, and only an initiator announces MOBIKE or redirects to us.
        let is_responder = !record.peer_supports.redirect && record.mobility.is_none();
        let (name, from) = (&record.connection, record.path.peer.ip());
        let to = notify.redirect_target(&[]).filter(|_| is_responder);
        let followed = to.ok_or(Cause::Malformed.because("invalid REDIRECT")).and_then(|to| {
            let children = reauth::live_children(record).cloned().collect();
            self.starts.follow(name, Redirect { children, ..Redirect::new(&to, from) }, ctx.now).map(|()| to)
        });
        Some(match followed {
            Ok(to) => {
                (closing_steps(record, CloseReason::Redirected), Event::Redirected { ike: record.into(), to })
            }
            Err(reason) => (Vec::new(), failure_event(name, (reason.into(), None), Some(from), None, ctx)),
        })
    }
}
