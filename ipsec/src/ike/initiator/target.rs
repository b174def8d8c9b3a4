//! Chooses the addresses of an attempt. Names are resolved again before each attempt, and consecutive
//! failures move on through the addresses.
//!
//! If the nodes have their own addresses, a partner may know only one of them. After all of the peer's addresses have failed,
//! the attempts therefore continue from the next node's address. That node relays the packets.

use std::net::IpAddr;

use crate::limits;
use crate::policy::{Connection, Gateway, GatewayId, PeerName, RemoteAddress};
use crate::wire::{ExchangeType, NotifyType};

use crate::ike::diagnosis::{Failure, format};
use crate::ike::nodes::Nodes;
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
        // A resolver that has failed may take long to fail again.
        let wait_ms = |name: &PeerName| {
            if name.is_outdated() { limits::RETRANSMIT_FIRST_MS } else { limits::LOOKUP_WAIT_MS }
        };
        if remote.names().any(|name| name.is_pending() && now.since(since) < wait_ms(name)) {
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
        let is_source_suspect = std::mem::take(&mut start.is_source_suspect);
        if is_source_suspect && start.failures > 0 && start.target.as_ref() == targets.first() {
            start.source_turn = start.source_turn.wrapping_add(1);
        }
        let turn = start.source_turn;
        match start.target.and_then(|target| Some((source(connection, target, turn, ctx)?, target))) {
            Some(ends) => self.initiate(connection, ends, ctx),
            None => {
                let result = (ExchangeType::IKE_SA_INIT, ExchangeResult::Refused);
                Some(self.attempt_failed(connection, (Cause::Unresolved.because(reason), None), result, ctx))
            }
        }
    }
}

/// Returns the address from which to call `peer`. Turn 0 is this node, and the others are the nodes with other addresses.
fn source(connection: &Connection, peer: IpAddr, turn: usize, ctx: &Context<'_>) -> Option<IpAddr> {
    let own = *sources(connection, peer, ctx.gateway).first()?;
    let mut all = Nodes::of(ctx).serving();
    all.retain(|ip| ip.is_ipv4() == peer.is_ipv4() && !ctx.gateway.addresses.contains(ip));
    all.insert(0, own);
    Some(all[turn % all.len()])
}

/// Returns this node's service addresses from which the connection can reach `peer`. An attempt uses the first.
fn sources(connection: &Connection, peer: IpAddr, gateway: &Gateway) -> Vec<IpAddr> {
    let own = connection.service_addresses(gateway).iter().copied();
    own.filter(|local| local.is_ipv4() == peer.is_ipv4() && gateway.addresses.contains(local)).collect()
}

/// Adds the source address to a failure that another of the connection's service addresses might have avoided. A peer
/// without a connection for that address is silent, or responds as it does to unacceptable proposals.
pub(super) fn explain_source(
    (mut failure, notify): (Failure, Option<NotifyType>),
    connection: &Connection,
    ctx: &Context<'_>,
) -> Failure {
    let peer = failure.diagnosis.address.filter(|_| Nodes::of(ctx).share_addresses());
    let all = peer.map(|peer| sources(connection, peer, ctx.gateway)).unwrap_or_default();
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
