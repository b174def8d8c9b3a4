//! INFORMATIONAL, both roles: Delete, liveness, notifies (RFC 7296, 1.4 and 2.4).

use crate::record::{ChildPhase, CloseReason, IkeRecord, Phase, Purpose, Step};
use crate::types::ChildSpi;
use crate::wire::{Config, ConfigType, Delete, ExchangeType, NotifyType, Payloads};

use super::diagnosis::abandoned;
use super::exchange::{Conclusion, OutgoingRequest, RequestOutcome, down_event};
use super::rekey_ike::{new_sa_spis, rekeyed_event};
use super::responder::configuration;
use super::{Context, Endpoint, Event, reauth};

impl Endpoint {
    //= IK-83
    //= IK-84
    //= IK-86
    pub(super) fn handle_informational(
        &mut self,
        record: &IkeRecord,
        payloads: &Payloads,
        ctx: &Context<'_>,
    ) -> RequestOutcome {
        let mut outcome = RequestOutcome::empty();
        let auth_failed = payloads.has_notify(NotifyType::AUTHENTICATION_FAILED);
        if auth_failed || payloads.deletes().any(|delete| *delete == Delete::Ike) {
            let mut outcome = handle_ike_delete(record, ctx);
            outcome.events.extend(auth_failed.then(|| abandoned::rejected(record, ctx.gateway)));
            return outcome;
        }
        if record.phase == Phase::Established
            && let Some((steps, event)) = self.follow_redirect(record, payloads, ctx)
        {
            return RequestOutcome { steps, events: vec![event], ..outcome };
        }
        outcome.steps.extend(reauth::schedule(record, 0, payloads, ctx));
        // While the peer's own liveness checks arrive, we send none.
        outcome.events.extend(self.check_one_way(record, ctx));
        let mut ours = Vec::new();
        for delete in payloads.deletes() {
            if let Delete::Esp(spis) = delete {
                spis.iter().for_each(|&spi_out| close_child(record, spi_out, &mut outcome, &mut ours));
            }
        }
        if !ours.is_empty() {
            outcome.payloads.push(Delete::Esp(ours));
        }
        //= IK-61
        if payloads.config().is_some_and(|config| config.kind == ConfigType::CFG_SET) {
            outcome.payloads.push(Config::new(ConfigType::CFG_ACK, Vec::new()));
        }
        configuration::query_reply(payloads.config())
            .into_iter()
            .for_each(|reply| outcome.payloads.push(reply));
        outcome
    }

    pub(super) fn conclude_informational(&mut self, record: &IkeRecord, purpose: &Purpose) -> Conclusion {
        let mut conclusion = Conclusion::default();
        match purpose {
            Purpose::DeleteIke => {
                let why = match record.phase {
                    Phase::Closing { why } => why,
                    Phase::Replaced { .. } => CloseReason::Rekeyed,
                    Phase::Connecting | Phase::Established => CloseReason::Terminated,
                };
                conclusion.steps.push(Step::Remove { why });
                if why != CloseReason::Rekeyed {
                    conclusion.events.push(down_event(record, why));
                }
            }
            Purpose::DeleteChildren { spis_in } => {
                for child in spis_in.iter().filter_map(|&spi| record.child(spi)) {
                    let why = match child.phase {
                        ChildPhase::Closing { why } => why,
                        _ => CloseReason::Rekeyed,
                    };
                    conclusion.steps.push(Step::RemoveChild { spi_in: child.spi_in, why });
                    conclusion.events.push(Event::ChildDown { ike: record.into(), child: child.into(), why });
                }
            }
            _ => {}
        }
        conclusion
    }
}

/// Builds an empty request, which serves as a liveness check.
//= IK-87
pub(super) fn liveness_request() -> OutgoingRequest {
    OutgoingRequest {
        exchange: ExchangeType::INFORMATIONAL,
        payloads: Payloads::default(),
        purpose: Purpose::Liveness,
    }
}

pub(super) fn delete_ike() -> OutgoingRequest {
    OutgoingRequest {
        exchange: ExchangeType::INFORMATIONAL,
        payloads: Payloads::default().with(Delete::Ike),
        purpose: Purpose::DeleteIke,
    }
}

/// Builds a Delete for Child SAs. The sender lists its own inbound SPIs.
//= IK-84
pub(super) fn delete_children(spis_in: Vec<ChildSpi>) -> OutgoingRequest {
    OutgoingRequest {
        exchange: ExchangeType::INFORMATIONAL,
        payloads: Payloads::default().with(Delete::Esp(spis_in.clone())),
        purpose: Purpose::DeleteChildren { spis_in },
    }
}

/// Handles the peer's Delete of the IKE SA. In an unresolved rekey collision, the peer's new IKE SA inherits the Child
/// SAs.
//= IK-86
fn handle_ike_delete(record: &IkeRecord, ctx: &Context<'_>) -> RequestOutcome {
    let mut outcome = RequestOutcome::empty();
    let why = match record.phase {
        Phase::Closing { why } => why,
        Phase::Replaced { .. } => CloseReason::Rekeyed,
        Phase::Connecting | Phase::Established => match record.colliding_ike_sa() {
            Some(new_spi) if let Some(spis) = new_sa_spis(new_spi, ctx) => {
                outcome.steps.push(Step::Inherit { by: new_spi });
                outcome.events.push(rekeyed_event(record, spis));
                CloseReason::Rekeyed
            }
            _ => CloseReason::PeerDeleted,
        },
    };
    outcome.steps.push(Step::Remove { why });
    if why != CloseReason::Rekeyed {
        outcome.events.push(down_event(record, why));
    }
    outcome
}

/// Handles one SPI of the peer's Delete. If our own Delete for that Child SA is outstanding, the reply omits it (RFC
/// 7296, 1.4.1).
//= IK-76
fn close_child(
    record: &IkeRecord,
    spi_out: ChildSpi,
    outcome: &mut RequestOutcome,
    ours: &mut Vec<ChildSpi>,
) {
    let Some(child) = record.child_by_peer_spi(spi_out) else {
        return;
    };
    let removed = |step: &Step| matches!(step, Step::RemoveChild { spi_in, .. } if *spi_in == child.spi_in);
    if outcome.steps.iter().any(removed) {
        return;
    }
    let why = match child.phase {
        ChildPhase::Closing { why } => why,
        ChildPhase::Replaced => CloseReason::Rekeyed,
        ChildPhase::Live => CloseReason::PeerDeleted,
    };
    outcome.steps.push(Step::RemoveChild { spi_in: child.spi_in, why });
    outcome.events.push(Event::ChildDown { ike: record.into(), child: child.into(), why });
    if !being_deleted(record, child.spi_in) {
        ours.push(child.spi_in);
    }
}

pub(super) fn being_deleted(record: &IkeRecord, spi_in: ChildSpi) -> bool {
    match record.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::DeleteChildren { spis_in }) => spis_in.contains(&spi_in),
        _ => false,
    }
}
