//! Carries the engine's notices to the owner of another segment, and returns the result to `pontoon initiate`.
//!
//! A node of an earlier release has no handler, so the IKE SAs and connections that it owns are not repaired.

use std::sync::Arc;
use std::time::Duration;

use ipsec::ike::{self, Notice, NoticeKind, TriggerPacket};
use ipsec::policy::Gateway;
use ipsec::record::{IkeRecord, Phase};
use ipsec::types::Spi;
use node_observe::Event;
use raft::state::State;
use raft::transport::LinkError;

use super::mailboxes::Mailboxes;
use super::view::sas_of;
use super::{Message, NodeContext};
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::proto::{NoticePacket, NoticeRequest, NoticeResponse};

/// The time for which the handler waits for the result of an administrator's request.
const RESULT_WAIT: Duration = Duration::from_secs(3);
const RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a notice to the owner of its segment, which may be this node.
pub async fn send(rpc: &Rpc, state: &State, notice: Notice) -> Result<NoticeResponse, LinkError> {
    let segment = notice.segment();
    let owner = state.segment(segment).owner;
    let owner = owner.ok_or_else(|| LinkError::Failed(format!("segment {segment} has no owner")))?;
    rpc.call(owner.node, method::NOTICE, &encode(notice), RPC_TIMEOUT).await
}

/// Like `send`, in the background, and also if the link to the owner has failed.
pub(super) fn post(context: &NodeContext, notice: Notice) {
    let (rpc, leader, spi) = (context.rpc.clone(), context.cluster.status().leader, notice.spi);
    let Some(owner) = context.cluster.state().segment(notice.segment()).owner else { return };
    raft::task::spawn(async move {
        if rpc.call_or_relay(owner.node, leader, method::NOTICE, &encode(notice), RPC_TIMEOUT).await.is_none()
        {
            tracing::debug!(%spi, "cannot send a notice about an IKE SA");
        }
    });
}

pub fn register_handler(context: &NodeContext, mailboxes: Mailboxes) {
    let (cluster, gateway, observe) =
        (context.cluster.clone(), context.gateway.clone(), context.observe.clone());
    context.rpc.register(method::NOTICE, move |_, request: NoticeRequest| {
        let (connection, spi) = (request.connection.clone(), Spi(request.spi));
        let events = (request.kind == BY_ADMINISTRATOR).then(|| observe.events().follow());
        if let Some(notice) = decode(request)
            && let Some(mailbox) = mailboxes.get(notice.segment())
            && mailbox.try_send(Message::Notice(Box::new(notice))).is_err()
        {
            tracing::debug!(%spi, "cannot deliver a notice: segment mailbox is full");
        }
        let (cluster, gateway) = (cluster.clone(), gateway.clone());
        let result = async move {
            let mut events = events?;
            loop {
                let incomplete = incomplete_children(&cluster.state(), &gateway.load(), spi);
                if incomplete.is_some_and(|names| names.is_empty()) {
                    return Some(NoticeResponse { complete: true, refusal: None });
                }
                let refusal = events.next().await?.ok().and_then(|it| start_failure(&it.event, &connection));
                if refusal.is_some() {
                    return Some(NoticeResponse { complete: false, refusal });
                }
            }
        };
        async move { tokio::time::timeout(RESULT_WAIT, result).await.ok().flatten().unwrap_or_default() }
    });
}

/// Returns the names of the children that the peer of this IKE SA lacks, or `None` if the SA or its connection is gone.
pub fn incomplete_children(state: &State, gateway: &Gateway, spi: Spi) -> Option<Vec<String>> {
    let record = state.record(spi)?;
    let sas = usable_sas(state, record);
    Some(ike::incomplete_children(gateway, gateway.connection(&record.connection)?, record, &sas))
}

/// Returns the established IKE SAs of the peer of `record` that are not stale.
pub fn usable_sas(state: &State, record: &IkeRecord) -> Vec<Arc<IkeRecord>> {
    let sas = sas_of(state, &record.connection, Some(&record.peer_id));
    sas.filter(|sa| sa.phase == Phase::Established && !state.stale().has_ike(sa.spi)).cloned().collect()
}

/// Returns the reason if `event` reports a failed request of ours for this connection.
pub fn start_failure(event: &Event, connection: &str) -> Option<String> {
    let Event::IkeStartFailed { connection: failed, notify, why, .. } = event else { return None };
    let suffix = notify.as_ref().map_or(String::new(), |notify| format!(": {notify}"));
    (failed == connection).then(|| format!("{why}{suffix}"))
}

/// The values of `NoticeRequest::kind`.
const OPENED: u32 = 1;
const UNRESPONSIVE: u32 = 2;
const CHILDREN: u32 = 3;
const BY_ADMINISTRATOR: u32 = 4;
const CHECK: u32 = 5;
const RECLAIM: u32 = 6;

fn encode(Notice { connection, spi, kind }: Notice) -> NoticeRequest {
    let of_kind = |kind| NoticeRequest { connection, spi: spi.0, kind, ..NoticeRequest::default() };
    match kind {
        NoticeKind::Opened => of_kind(OPENED),
        NoticeKind::Unresponsive => of_kind(UNRESPONSIVE),
        NoticeKind::Check => of_kind(CHECK),
        NoticeKind::Reclaim => of_kind(RECLAIM),
        NoticeKind::RequestChildren { names, by_administrator, packet } => NoticeRequest {
            children: names,
            packet: packet.map(encode_packet),
            ..of_kind(if by_administrator { BY_ADMINISTRATOR } else { CHILDREN })
        },
    }
}

fn decode(NoticeRequest { connection, spi, kind, children, packet }: NoticeRequest) -> Option<Notice> {
    let kind = match kind {
        OPENED => NoticeKind::Opened,
        UNRESPONSIVE => NoticeKind::Unresponsive,
        CHECK => NoticeKind::Check,
        RECLAIM => NoticeKind::Reclaim,
        CHILDREN | BY_ADMINISTRATOR => NoticeKind::RequestChildren {
            names: children,
            by_administrator: kind == BY_ADMINISTRATOR,
            packet: packet.as_ref().and_then(decode_packet),
        },
        _ => return None,
    };
    Some(Notice { connection, spi: Spi(spi), kind })
}

fn encode_packet(packet: TriggerPacket) -> NoticePacket {
    let (source_port, destination_port) = packet.ports.unzip();
    NoticePacket {
        source: packet.source.to_string(),
        destination: packet.destination.to_string(),
        protocol: packet.protocol.into(),
        source_port: source_port.map(u32::from),
        destination_port: destination_port.map(u32::from),
    }
}

fn decode_packet(packet: &NoticePacket) -> Option<TriggerPacket> {
    let port = |port: Option<u32>| u16::try_from(port?).ok();
    Some(TriggerPacket {
        source: packet.source.parse().ok()?,
        destination: packet.destination.parse().ok()?,
        protocol: packet.protocol.try_into().ok()?,
        ports: port(packet.source_port).zip(port(packet.destination_port)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_keep_their_numbers() {
        let (source, destination) = ([10, 10, 0, 1].into(), [10, 20, 2, 5].into());
        let packet = TriggerPacket { source, destination, protocol: 6, ports: Some((40_000, 22)) };
        let children = |by_administrator, packet| NoticeKind::RequestChildren {
            names: vec!["net".into()],
            by_administrator,
            packet,
        };
        let kinds = [
            NoticeKind::Opened,
            NoticeKind::Unresponsive,
            children(false, Some(packet)),
            children(true, None),
            NoticeKind::Check,
            NoticeKind::Reclaim,
        ];
        for (number, kind) in (1_u32..).zip(kinds) {
            let notice = Notice { connection: "branch".into(), spi: Spi(7), kind };
            let request = encode(notice.clone());
            assert_eq!((request.kind, decode(request)), (number, Some(notice)));
        }
        assert_eq!(decode(NoticeRequest::default()), None);
    }
}
