//! Explains the attempts that a peer gives up: half-open SAs that expire, or that it aborts.

use super::{Cause, Failure, Reason};
use crate::ike::eap::Stage;
use crate::ike::eap::guess::Guess;
use crate::ike::responder::half_open::{HalfOpen, Progress};
use crate::ike::{Action, Context, Endpoint, Event};
use crate::policy::{Gateway, Identity};
use crate::record::IkeRecord;
use crate::wire::Id;

/// The reason for a peer's AUTHENTICATION_FAILED.
const REJECTED: Reason =
    Cause::GatewayRejected.because("the peer rejected the gateway's certificate, key or identity");

/// What a half-open SA remembers only for its diagnosis. It is not sent to other nodes.
#[derive(Default)]
pub struct Trace {
    /// How much has arrived of a request that has no response yet.
    pub unanswered: Arrived,
    /// The EAP identity.
    pub user: Option<Identity>,
}

#[derive(Clone, Copy, Default)]
pub enum Arrived {
    #[default]
    Nothing,
    Fragments,
    Request,
}

impl Endpoint {
    /// Removes the expired half-open SAs, and reports those whose failure is not reported yet.
    pub(in crate::ike) fn expire_half_open(&mut self, ctx: &Context<'_>) -> Option<Action> {
        let expired = self.half_open.expire(ctx.now);
        let events: Vec<Event> = expired
            .iter()
            .filter_map(|it| it.abandoned(it.expiry_reason(ctx.gateway), ctx.gateway))
            .collect();
        (!events.is_empty()).then_some(Action::Send { datagrams: Vec::new(), events })
    }
}

impl HalfOpen {
    /// Returns the event for an INFORMATIONAL request during EAP, unless the attempt has failed already.
    pub fn aborted(&self, gateway: &Gateway) -> Option<Event> {
        let reason = match self.progress.eap.as_ref()?.stage {
            Stage::Identity => REJECTED,
            _ => Cause::EapAborted.because("the peer aborted EAP"),
        };
        self.abandoned(reason, gateway)
    }

    /// Adds the identities and the connection that EAP has determined so far.
    pub fn describe(&self, mut failure: Failure) -> Failure {
        let Some(eap) = &self.progress.eap else { return failure };
        let diagnosis = &mut *failure.diagnosis;
        diagnosis.ike_id = eap.first_request.id_i().and_then(Id::identity);
        diagnosis.peer = diagnosis.peer.take().or(self.trace.user.clone()).or(diagnosis.ike_id.clone());
        diagnosis.connection.get_or_insert_with(|| eap.connection.clone());
        failure
    }

    fn abandoned(&self, reason: Reason, gateway: &Gateway) -> Option<Event> {
        let eap = self.progress.eap.as_ref();
        if self.progress.failed
            || matches!(self.guess, Guess::Delayed)
            || eap.is_some_and(|eap| matches!(eap.stage, Stage::ResultAck(None)))
        {
            return None;
        }
        let failure = match eap.and_then(|eap| gateway.connection(&eap.connection)) {
            Some(connection) => Failure::from(reason).on(connection),
            None => reason.into(),
        };
        Some(self.describe(failure).abandoned(self.path.peer))
    }

    fn expiry_reason(&self, gateway: &Gateway) -> Reason {
        match (self.trace.unanswered, self.progress.eap.as_ref().map(|eap| &eap.stage)) {
            _ if self.pending.is_some() => Cause::RadiusTimeout.because("no response from any RADIUS server"),
            (Arrived::Request, _) => Cause::Overload.because("the gateway could not answer IKE_AUTH in time"),
            (Arrived::Fragments, _) => {
                Cause::FragmentsLost.because("only some fragments of a request arrived")
            }
            (_, Some(Stage::Identity)) => {
                Cause::EapSilent.because("the peer went silent after the gateway identified itself")
            }
            (_, Some(_)) => Cause::EapSilent.because("the peer went silent during EAP"),
            _ if self.progress.expected != Progress::FIRST => {
                Cause::NoIkeAuth.because("no request after IKE_INTERMEDIATE")
            }
            _ if self.announced.ppk && gateway.ppks.is_empty() => Cause::NoIkeAuth.because(
                "no IKE_AUTH: the peer may require a post-quantum pre-shared key, and the gateway has none",
            ),
            _ => Cause::NoIkeAuth.because("no IKE_AUTH after the response to IKE_SA_INIT"),
        }
    }
}

/// Builds the event for a peer that sends AUTHENTICATION_FAILED on an established IKE SA (RFC 7296, 2.21.2).
pub fn rejected(record: &IkeRecord, gateway: &Gateway) -> Event {
    let failure = Failure::from(REJECTED).of_sa(record);
    match gateway.connection(&record.connection) {
        Some(connection) => failure.on(connection).abandoned(record.path.peer),
        None => failure.abandoned(record.path.peer),
    }
}
