//! Additional Child SAs of a connection that we initiated (RFC 7296, 1.3.1). IKE_AUTH creates the first one.

use crate::policy::{Child, Connection, EspProposal};
use crate::record::{ChildPhase, CloseReason, IkeRecord, NewChild, Phase, Purpose, Step};
use crate::wire::{ExchangeType, NotifyType, Payloads};

use crate::ike::create_child::{RequestedChild, child_from_response};
use crate::ike::exchange::{Conclusion, OutgoingRequest};
use crate::ike::follow_up::{keyed_child, new_child};
use crate::ike::informational::delete_ike;
use crate::ike::ke_retry::other_child_group;
use crate::ike::keys::Nonces;
use crate::ike::{Context, Endpoint, SaCommand};

/// Returns the first configured child that this IKE SA lacks.
pub(in crate::ike) fn missing_child<'a>(record: &IkeRecord, connection: &'a Connection) -> Option<&'a Child> {
    let exists = |policy: &Child| {
        let mut own = record.children.iter().filter(|child| child.name == policy.name);
        own.any(|child| !matches!(child.phase, ChildPhase::Closing { .. }))
    };
    connection.children.iter().find(|policy| !exists(policy))
}

impl Endpoint {
    pub(in crate::ike) fn missing_child_request(
        &mut self,
        record: &IkeRecord,
        ctx: &mut Context<'_>,
    ) -> Option<OutgoingRequest> {
        let policy = missing_child(record, ctx.gateway.connection(&record.connection)?)?;
        let esp: Vec<&EspProposal> = policy.esp.iter().collect();
        let preferred = self.sas.get(&record.spi).and_then(|sa| sa.child_ke.get(&policy.name)?.group);
        let allowed = |group: &_| esp.iter().any(|suite| suite.group.is_none_or(|own| own == *group));
        let group = preferred.filter(allowed).or(esp.first()?.group);
        let selectors = (&policy.local_ts[..], &policy.remote_ts[..]);
        let wanted = (&esp[..], group, record.suite.additional);
        let (payloads, child) =
            self.child_request(Payloads::default(), &policy.name, wanted, selectors, ctx)?;
        let purpose = Purpose::NewChild(Box::new(child));
        Some(OutgoingRequest { exchange: ExchangeType::CREATE_CHILD_SA, payloads, purpose })
    }

    pub(in crate::ike) fn conclude_new_child(
        &mut self,
        record: &IkeRecord,
        requested: &NewChild,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        let name = &record.connection;
        let connection = ctx.gateway.connection(name);
        let policy =
            connection.and_then(|it| it.children.iter().find(|policy| policy.name == requested.name));
        if let Some(error) = payloads.error() {
            let group = requested.private.as_ref().map(|(group, _)| *group);
            let esp: Vec<&EspProposal> = policy.into_iter().flat_map(|policy| &policy.esp).collect();
            let other = other_child_group(record, error, group, &esp);
            if let Some(sa) = self.sas.get_mut(&record.spi)
                && sa.child_ke.entry(requested.name.clone()).or_default().refused(other)
            {
                sa.timers.enqueue(SaCommand::CreateMissingChildren(record.spi));
                return Conclusion { refused: true, ..Conclusion::default() };
            }
            let failure = ("the peer refused an additional child SA", Some(error.kind));
            let events = vec![self.start_failed(name, failure, ctx)];
            // Some peers create Child SAs only in IKE_AUTH.
            //= IK-79
            let useless = error.kind == NotifyType::NO_ADDITIONAL_SAS && record.children.is_empty();
            let (steps, next_request) = match useless {
                true => {
                    (vec![Step::SetPhase(Phase::Closing { why: CloseReason::Refused })], Some(delete_ike()))
                }
                false => (Vec::new(), None),
            };
            return Conclusion { steps, events, next_request, refused: true };
        }
        if let Some(retry) = self.sas.get_mut(&record.spi).and_then(|sa| sa.child_ke.get_mut(&requested.name))
        {
            retry.accepted();
        }
        let nonce_r = payloads.nonce().filter(|nonce| nonce.fits(record.suite.prf));
        let made = policy.zip(nonce_r).and_then(|(policy, nonce_r)| {
            let nonces = Nonces { initiator: &requested.nonce, responder: &nonce_r.0 };
            child_from_response(record, &RequestedChild::new(requested, policy), nonces, payloads, ctx)
        });
        // As in a rekey, the peer may have created a Child SA that we cannot accept.
        let Some(half_made) = made else { return Conclusion::protocol_violation() };
        if half_made.next().is_some() {
            return self.continue_key_exchanges(record, half_made, (false, None), payloads, ctx);
        }
        keyed_child(record, &half_made)
            .map_or_else(Conclusion::protocol_violation, |child| new_child(record, child))
    }
}
