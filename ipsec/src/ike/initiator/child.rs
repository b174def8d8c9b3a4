//! Further children of a connection that we have begun: IKE_AUTH has brought the first one (RFC 7296, 1.3.1).

use crate::policy::{Child, Connection, EspProposal};
use crate::record::{ChildPhase, IkeRecord, NewChild, Phase, Purpose, Step, Why};
use crate::wire::{ExchangeType, NotifyType, Payloads};

use crate::ike::create_child::{AskedChild, child_of_answer};
use crate::ike::exchange::{Ask, Conclusion};
use crate::ike::follow_up::{keyed_child, new_child};
use crate::ike::informational::delete_ike;
use crate::ike::ke_retry::other_child_group;
use crate::ike::keys::Nonces;
use crate::ike::{Context, Endpoint, Order};

/// The first child that the policy has and this IKE SA has not.
pub(in crate::ike) fn missing<'a>(record: &IkeRecord, connection: &'a Connection) -> Option<&'a Child> {
    let is_there = |policy: &Child| {
        let mut own = record.children.iter().filter(|child| child.name == policy.name);
        own.any(|child| !matches!(child.phase, ChildPhase::Closing { .. }))
    };
    connection.children.iter().find(|policy| !is_there(policy))
}

impl Endpoint {
    pub(in crate::ike) fn ask_missing_child(
        &mut self,
        record: &IkeRecord,
        ctx: &mut Context<'_>,
    ) -> Option<Ask> {
        let policy = missing(record, ctx.gateway.connection(&record.connection)?)?;
        let esp: Vec<&EspProposal> = policy.esp.iter().collect();
        let preferred = self.sas.get(&record.spi).and_then(|sa| sa.child_ke.get(&policy.name)?.group);
        let allowed = |group: &_| esp.iter().any(|suite| suite.group.is_none_or(|own| own == *group));
        let group = preferred.filter(allowed).or(esp.first()?.group);
        let selectors = (&policy.local_ts[..], &policy.remote_ts[..]);
        let wanted = (&esp[..], group, record.suite.additional);
        let (payloads, child) =
            self.ask_for_child(Payloads::default(), &policy.name, wanted, selectors, ctx)?;
        let purpose = Purpose::NewChild(Box::new(child));
        Some(Ask { exchange: ExchangeType::CREATE_CHILD_SA, payloads, purpose })
    }

    pub(in crate::ike) fn conclude_new_child(
        &mut self,
        record: &IkeRecord,
        asked: &NewChild,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        let name = &record.connection;
        let connection = ctx.gateway.connection(name);
        let policy = connection.and_then(|it| it.children.iter().find(|policy| policy.name == asked.name));
        if let Some(error) = payloads.error() {
            let group = asked.private.as_ref().map(|(group, _)| *group);
            let esp: Vec<&EspProposal> = policy.into_iter().flat_map(|policy| &policy.esp).collect();
            let other = other_child_group(record, error, group, &esp);
            if let Some(sa) = self.sas.get_mut(&record.spi)
                && sa.child_ke.entry(asked.name.clone()).or_default().refused(other)
            {
                sa.timers.wish(Order::Complete(record.spi));
                return Conclusion { refused: true, ..Conclusion::default() };
            }
            let failure = ("the peer refuses a further child", Some(error.kind));
            let events = vec![self.start_failed(name, failure, ctx)];
            // Some make children in IKE_AUTH alone.
            //= IK-79
            let useless = error.kind == NotifyType::NO_ADDITIONAL_SAS && record.children.is_empty();
            let (steps, ask) = match useless {
                true => (vec![Step::SetPhase(Phase::Closing { why: Why::Refused })], Some(delete_ike())),
                false => (Vec::new(), None),
            };
            return Conclusion { steps, events, ask, refused: true };
        }
        if let Some(retry) = self.sas.get_mut(&record.spi).and_then(|sa| sa.child_ke.get_mut(&asked.name)) {
            retry.accepted();
        }
        let nonce_r = payloads.nonce().filter(|nonce| nonce.fits(record.suite.prf));
        let made = policy.zip(nonce_r).and_then(|(policy, nonce_r)| {
            let nonces = Nonces { initiator: &asked.nonce, responder: &nonce_r.0 };
            child_of_answer(record, &AskedChild::new(asked, policy), nonces, payloads, ctx)
        });
        // As in a rekey: the peer may believe in it.
        let Some(half_made) = made else { return Conclusion::misbehaved() };
        if half_made.next().is_some() {
            return self.go_on(record, half_made, (false, None), payloads, ctx);
        }
        keyed_child(record, &half_made).map_or_else(Conclusion::misbehaved, |child| new_child(record, child))
    }
}
