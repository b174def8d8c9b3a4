//! Chooses the addresses of an attempt. Names are resolved again before each attempt, and consecutive
//! failures move on through the addresses.

use std::net::IpAddr;

use crate::limits;
use crate::policy::{Connection, Gateway, GatewayId, PeerName, RemoteAddress};
use crate::wire::{ExchangeType, NotifyType};

use crate::ike::diagnosis::{Failure, format};
use crate::ike::{Action, Cause, Context, Endpoint, ExchangeResult};

impl Endpoint {
    /// Begins an attempt, or schedules another call while a name of `remote` is being resolved.
    pub(super) fn initiate_to(
        &mut self,
        connection: &Connection,
        remote: &RemoteAddress,
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let start = self.starts.connections.get_mut(&connection.name)?;
        let now = ctx.now;
        let redirected = start.redirect.as_ref().map(|redirect| &redirect.to);
        let remote = redirected.unwrap_or(remote);
        // The node's resolver follows only the names in the configuration.
        let unknown = redirected.and_then(|to| to.names().next()).filter(|_| start.resolving.is_none());
        let since = *start.resolving.get_or_insert_with(|| {
            remote.names().for_each(PeerName::request_lookup);
            now
        });
        if remote.names().any(PeerName::is_pending) && now.since(since) < limits::LOOKUP_WAIT_MS {
            start.at = now.after(limits::LOOKUP_POLL_MS);
            return unknown.cloned().map(Action::Resolve);
        }
        start.resolving = None;
        let mut targets = remote.targets();
        targets.retain(|ip| redirected.is_none() || GatewayId::unicast(*ip).is_some());
        let reason = match targets.is_empty() {
            true if redirected.is_some() => "the target of the redirect cannot be resolved",
            true => "remote.address cannot be resolved",
            false if !connection.criteria.local_addresses.is_empty() => {
                "local.address has no service address of that family"
            }
            false => "the gateway has no address of that family",
        };
        targets.retain(|peer| !sources(connection, *peer, ctx.gateway).is_empty());
        start.target = (start.failures as usize).checked_rem(targets.len()).map(|turn| targets[turn]);
        match start.target {
            Some(target) => self.initiate(connection, target, ctx),
            None => {
                let result = (ExchangeType::IKE_SA_INIT, ExchangeResult::Refused);
                Some(self.attempt_failed(connection, (Cause::Unresolved.because(reason), None), result, ctx))
            }
        }
    }
}

/// Returns the service addresses from which the connection can reach `peer`. An attempt uses the first.
pub(super) fn sources(connection: &Connection, peer: IpAddr, gateway: &Gateway) -> Vec<IpAddr> {
    let own = connection.service_addresses(gateway).iter().copied();
    own.filter(|local| local.is_ipv4() == peer.is_ipv4() && gateway.addresses.contains(local)).collect()
}

/// Adds the source address to a failure that another of the connection's service addresses might have avoided. A peer
/// without a connection for that address is silent, or responds as it does to unacceptable proposals.
pub(super) fn explain_source(
    (mut failure, notify): (Failure, Option<NotifyType>),
    connection: &Connection,
    gateway: &Gateway,
) -> Failure {
    let all = failure.diagnosis.address.map(|peer| sources(connection, peer, gateway)).unwrap_or_default();
    let Some((used, others)) = all.split_first().filter(|(_, others)| !others.is_empty()) else {
        return failure;
    };
    match (failure.diagnosis.cause, notify) {
        (Cause::IkeProposal, Some(NotifyType::NO_PROPOSAL_CHOSEN)) => {
            failure.diagnosis.cause = Cause::SourceAddress
        }
        (Cause::PeerSilent | Cause::GatewayRejected, _) => {}
        _ => return failure,
    }
    let settings = failure.diagnosis.accepted.take().unwrap_or_default();
    failure.accepted(format!("sent from {used}, not from {}; {settings}", format::list(others, " ")))
}
