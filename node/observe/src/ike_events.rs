//! Converts IKE engine events into node events, log lines and metrics.

use ipsec::ike;
use ipsec::record::CloseReason;
use node_config::suite_names;

use crate::{Event, Observe};

/// Reports the engine's events in order. `index` is the log index of the change that caused them.
pub fn report_all(observe: &Observe, events: Vec<ike::Event>, index: u64) {
    super::attempts::record_success(observe, &events);
    for event in events {
        report_one(observe, event, index);
    }
}

fn report_one(observe: &Observe, event: ike::Event, index: u64) {
    match event {
        ike::Event::Exchange { exchange, result } => {
            observe.metrics().ike_exchange(exchange_label(exchange), result.label());
        }
        ike::Event::Up { ike, address, suite, initiator, inner } => observe.emit(Event::IkeUp {
            ike,
            peer_address: address,
            suite: suite_names::ike(&suite),
            initiator: suite_names::side(initiator),
            index,
            inner,
        }),
        // `segment::accounting` reports it, with the totals of the session.
        ike::Event::Down { .. } => {}
        ike::Event::Rekeyed { old, new_spi_i, new_spi_r } => observe.emit(Event::IkeRekeyed {
            spi_i: old.spi_i,
            spi_r: old.spi_r,
            new_spi_i,
            new_spi_r,
            connection: old.connection,
            peer_id: old.peer.to_string(),
        }),
        ike::Event::ChildUp { ike, child, suite } => observe.emit(Event::ChildUp {
            child,
            peer_id: ike.peer.to_string(),
            suite: suite_names::esp(&suite),
        }),
        ike::Event::ChildRekeyed { ike, old, child } => observe.emit(Event::ChildRekeyed {
            name: child.name,
            old_spi_in: old,
            spi_in: child.spi_in,
            spi_out: child.spi_out,
            peer_id: ike.peer.to_string(),
        }),
        ike::Event::ChildDown { ike, child, why } => observe.emit(Event::ChildDown {
            child,
            peer_id: ike.peer.to_string(),
            why: close_reason_text(why).into(),
        }),
        ike::Event::Refused { .. }
        | ike::Event::InitRefused(_)
        | ike::Event::Abandoned { .. }
        | ike::Event::StartFailed { .. }
        | ike::Event::NetworksRefused { .. }
        | ike::Event::RekeyFailed { .. } => super::attempts::report_failure(observe, event),
        ike::Event::Recovered { ike } => observe.emit(Event::IkeRecovered { ike }),
        ike::Event::RecoveryFailed { ike, reason } => {
            observe.emit(Event::IkeRecoveryFailed { ike, why: reason.into() })
        }
        ike::Event::Moved { ike, from, to } => observe.emit(Event::IkeMoved {
            spi_i: ike.spi_i,
            spi_r: ike.spi_r,
            peer_id: ike.peer.to_string(),
            old_address: from,
            new_address: to,
        }),
        ike::Event::Relocated { ike, from, to } => {
            tracing::info!(peer = %ike.peer, %from, %to, "IKE SA moved to this node's address");
        }
        ike::Event::Redirected { ike, to } => {
            tracing::info!(connection = %ike.connection, peer = %ike.peer, %to, "IKE SA redirected");
        }
        ike::Event::Unenforced { peer, radius, attributes, admitted } => {
            super::radius_restrictions::report(observe, &peer, &radius, &attributes, admitted);
        }
        ike::Event::Retransmit { spi, tries } => tracing::debug!(%spi, tries, "request retransmitted"),
    }
}

fn exchange_label(exchange: ipsec::wire::ExchangeType) -> &'static str {
    use ipsec::wire::ExchangeType;
    match exchange {
        ExchangeType::IKE_SA_INIT => "ike_sa_init",
        ExchangeType::IKE_AUTH => "ike_auth",
        ExchangeType::IKE_INTERMEDIATE => "ike_intermediate",
        ExchangeType::CREATE_CHILD_SA => "create_child_sa",
        ExchangeType::IKE_FOLLOWUP_KE => "ike_followup_ke",
        ExchangeType::INFORMATIONAL => "informational",
        _ => "other",
    }
}

pub fn close_reason_text(why: CloseReason) -> &'static str {
    match why {
        CloseReason::PeerDeleted => "deleted by the peer",
        CloseReason::Terminated => "terminated",
        CloseReason::UserRemoved => "the user was removed",
        CloseReason::UserDisabled => "the user was disabled",
        CloseReason::UserExpired => "the user has expired",
        CloseReason::Idle => "idle timeout",
        CloseReason::AddressFixed => "its address was assigned to another user",
        CloseReason::Redirected => "redirected to another gateway",
        CloseReason::Rekeyed => "rekeyed",
        CloseReason::PeerSilent => "the peer does not answer",
        CloseReason::Superseded => "the peer has connected again",
        CloseReason::Expired => "reached its lifetime",
        CloseReason::AuthExpired => "not reauthenticated in time",
        CloseReason::Reauthenticated => "replaced by reauthentication",
        CloseReason::Unconfigured => {
            "its connection or local address was removed, or the connection no longer admits it"
        }
        CloseReason::Misbehaved => "protocol violation by the peer",
        CloseReason::Refused => "refused by the peer",
        CloseReason::NotAuthentic => "peer authentication failed",
        CloseReason::Revoked => "its certificate is revoked",
        CloseReason::Distrusted => "its certificate has expired or is no longer trusted",
    }
}
