//! Turns the engine's failures and successes into attempts, events, log lines and counters.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use ipsec::datagram::Datagram;
use ipsec::ike::{self, Action, Cause, Diagnosis, RekeyFailure, Unverified};
use ipsec::policy::Identity;
use ipsec::record::{CloseReason, IkeRecord, Side};
use ipsec::wire::NotifyType;
use node_config::active::CurrentGateway;
use node_config::suite_names;

use super::Outcome;
use crate::event::fields::{Fields, fields};
use crate::{Event, Observe};

/// Maximum characters of an identity, and of what was offered or accepted.
const IDENTITY_LEN_MAX: usize = 256;
const TEXT_LEN_MAX: usize = 800;

/// The fields that all events of failed attempts have.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Details {
    cause: Option<Cause>,
    pub(crate) connection: Option<String>,
    offered: Option<String>,
    accepted: Option<String>,
}

impl Details {
    /// Appends these fields to an event's own.
    pub fn after(&self, mut fields: Fields) -> Fields {
        fields.extend(fields![cause = self.cause.map(Cause::code)]);
        if fields.iter().all(|(name, _)| *name != "connection") {
            fields.extend(fields![connection = self.connection]);
        }
        fields.extend(fields![offered = self.offered, accepted = self.accepted]);
        fields
    }
}

/// Reports a first message that `action` refuses, if it does. Beyond the rate limit it is only counted.
pub fn report_unverified(observe: &Observe, action: &Action, datagram: &Datagram, gateway: &CurrentGateway) {
    if let Some(refusal) = Unverified::of(action, datagram) {
        let explain =
            || outcome(refusal.explain(datagram, &gateway.load()), refusal.reason.text, refusal.notify);
        report_limited(observe, datagram.peer, refusal.reason.cause, explain);
    }
}

/// Reports an IKE_SA_INIT request to the node's address `own`, instead of one of the `service` addresses.
pub fn report_misdialled(observe: &Observe, peer: SocketAddr, own: IpAddr, service: &[IpAddr]) {
    report_limited(observe, peer, Cause::NodeAddress, || {
        let service: Vec<String> = service.iter().map(IpAddr::to_string).collect();
        let diagnosis = Diagnosis {
            address: Some(peer.ip()),
            offered: Some(format!("gateway address {own}")),
            accepted: Some(format!("gateway address {}", service.join(" "))),
            ..Diagnosis::new(Cause::NodeAddress)
        };
        outcome(
            diagnosis,
            "the peer dialled an address of this node that is no outside service address",
            None,
        )
    });
}

/// Records that the gateway refuses traffic of an established tunnel. Returns the peer's identity for display.
pub fn record_refused_traffic(observe: &Observe, record: &IkeRecord, cause: Cause, why: &str) -> String {
    let diagnosis = Diagnosis {
        address: Some(record.path.peer.ip()),
        peer: Some(record.peer_id.clone()),
        connection: Some(record.connection.clone()),
        ..Diagnosis::new(cause)
    };
    observe.attempts().record(outcome(diagnosis, why, None));
    identity(&record.peer_id)
}

/// Reports an event that describes a failure.
pub fn report_failure(observe: &Observe, event: ike::Event) {
    match event {
        ike::Event::Refused { address, notify, reason, diagnosis } => {
            let outcome = outcome(*diagnosis, reason, Some(notify));
            report(observe, peer_event(address, &outcome), outcome);
        }
        ike::Event::Abandoned { address, reason, diagnosis } if diagnosis.cause == Cause::NoIkeAuth => {
            report_limited(observe, address, Cause::NoIkeAuth, || outcome(*diagnosis, reason, None));
        }
        ike::Event::Abandoned { address, reason, diagnosis } => {
            let outcome = outcome(*diagnosis, reason, None);
            report(observe, peer_event(address, &outcome), outcome);
        }
        ike::Event::StartFailed { connection, notify, reason, again_ms, diagnosis } => {
            report_start(observe, connection, outcome(*diagnosis, reason, notify), again_ms);
        }
        ike::Event::NetworksRefused { ike, child, local, remote, notify } => {
            let why = format!("the peer accepts child {child} only without {local} to {remote}");
            let diagnosis = Diagnosis { peer: Some(ike.peer), ..Diagnosis::new(Cause::Selectors) };
            report_start(observe, ike.connection, outcome(diagnosis, &why, notify), None);
        }
        ike::Event::RekeyFailed { ike, child, failure, diagnosis } => {
            let (notify, why) = match failure {
                RekeyFailure::RefusedByPeer(notify) => (Some(notify), "the peer refused our request"),
                RekeyFailure::RefusedByUs(notify) => {
                    (Some(notify), "this gateway refused the peer's request")
                }
                RekeyFailure::NoProposal => (None, "the configuration has no proposal for this SA"),
            };
            let rekeyed =
                child.as_ref().map_or("the IKE SA".to_owned(), |child| format!("child {}", child.name));
            let ours = !matches!(failure, RekeyFailure::RefusedByUs(_));
            let outcome =
                Outcome { ours, ..outcome(*diagnosis, &format!("rekey of {rekeyed}: {why}"), notify) };
            let event = Event::RekeyFailed {
                ike,
                child: child.map(|child| (child.name, child.spi_in)),
                notify: outcome.notify.clone(),
                why,
                details: details(&outcome),
            };
            report(observe, event, outcome);
        }
        // `report_unverified` handles `InitRefused`, together with its datagram.
        _ => {}
    }
}

/// Records the success among the events of one decision. An IKE SA whose Child SA was refused is none.
pub fn record_success(observe: &Observe, events: &[ike::Event]) {
    let has = |is_wanted: fn(&ike::Event) -> bool| events.iter().any(is_wanted);
    let found = events.iter().find_map(|event| match event {
        ike::Event::Up { ike, address, suite, inner, initiator, .. } => {
            let leases: String = inner.iter().map(|address| format!(", inner address {address}")).collect();
            let replaces = has(|it| matches!(it, ike::Event::Down { why: CloseReason::Superseded, .. }));
            let replaced = if replaces { "; it replaced an IKE SA of the same identity" } else { "" };
            let why = format!("IKE SA with {}{leases}{replaced}", suite_names::ike(suite));
            Some((ike, Some(address.ip().to_canonical()), *initiator == Side::Us, why))
        }
        _ => None,
    });
    if let Some((ike, address, ours, why)) = found
        && !has(|it| matches!(it, ike::Event::Refused { .. } | ike::Event::StartFailed { .. }))
    {
        let (peer_id, connection) = (Some(identity(&ike.peer)), Some(ike.connection.clone()));
        observe.attempts().record(Outcome { peer_id, address, connection, ours, why, ..Outcome::default() });
    }
}

fn report(observe: &Observe, event: Event, outcome: Outcome) {
    if let Some(cause) = outcome.cause {
        observe.metrics().ike_refusals(cause, 1);
    }
    let source = outcome.address.filter(|_| !outcome.ours);
    observe.attempts().record(outcome);
    if source.is_none_or(|address| observe.attempts().admit_event(address, Instant::now())) {
        observe.emit(event);
    }
}

fn report_start(observe: &Observe, connection: String, outcome: Outcome, again_ms: Option<u64>) {
    let outcome = Outcome { ours: true, connection: Some(connection.clone()), ..outcome };
    let (notify, why, details) = (outcome.notify.clone(), outcome.why.clone(), details(&outcome));
    report(observe, Event::IkeStartFailed { connection, notify, why, again_ms, details }, outcome);
}

/// Counts a failure from an unverified address, and calls `explain` only within the rate limit.
fn report_limited(observe: &Observe, address: SocketAddr, cause: Cause, explain: impl FnOnce() -> Outcome) {
    observe.metrics().ike_refusals(cause, 1);
    if observe.attempts().admit_unverified(address.ip().to_canonical(), cause, Instant::now()) {
        let outcome = explain();
        observe.emit(peer_event(address, &outcome));
        observe.attempts().record_unverified(outcome);
    }
}

fn peer_event(peer_address: SocketAddr, outcome: &Outcome) -> Event {
    let (peer_id, notify, why) = (outcome.peer_id.clone(), outcome.notify.clone(), outcome.why.clone());
    Event::IkeFailed { peer_address, peer_id, notify, why, details: details(outcome) }
}

fn details(outcome: &Outcome) -> Details {
    let (connection, offered, accepted) =
        (outcome.connection.clone(), outcome.offered.clone(), outcome.accepted.clone());
    Details { cause: outcome.cause, connection, offered, accepted }
}

fn outcome(diagnosis: Diagnosis, why: &str, notify: Option<NotifyType>) -> Outcome {
    let Diagnosis { cause, address, peer, ike_id, connection, child, offered, accepted } = diagnosis;
    let why = &child.map_or_else(|| why.to_owned(), |child| format!("child {child}: {why}"));
    Outcome {
        peer_id: peer.as_ref().map(identity),
        ike_id: ike_id.filter(|id| peer.as_ref() != Some(id)).as_ref().map(identity),
        address: address.map(|address| address.to_canonical()),
        connection,
        ours: false,
        cause: Some(cause),
        why: why.to_owned(),
        notify: notify.map(|notify| notify.to_string()),
        offered: offered.map(|text| bounded(&text, TEXT_LEN_MAX)),
        accepted: accepted.map(|text| bounded(&text, TEXT_LEN_MAX)),
    }
}

fn identity(id: &Identity) -> String {
    bounded(&id.to_string(), IDENTITY_LEN_MAX)
}

/// Cuts a text after `limit` characters, and marks the cut.
fn bounded(text: &str, limit: usize) -> String {
    match text.char_indices().nth(limit) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_text_is_escaped_and_bounded_in_attempt_and_event() {
        let observe = Observe::new();
        let peer = Some(Identity::parse(&"\u{1b}[2J\n".repeat(1_000)));
        let offered = Some("ä".repeat(10_000));
        let diagnosis = Box::new(Diagnosis { peer, offered, ..Diagnosis::new(Cause::UserUnknown) });
        let (address, notify) =
            (SocketAddr::from(([198, 51, 100, 7], 500)), NotifyType::AUTHENTICATION_FAILED);
        report_failure(&observe, ike::Event::Refused { address, notify, reason: "unknown", diagnosis });

        let attempt = observe.attempts().list("a", None).attempts.remove(0);
        for (text, limit) in [(attempt.peer_id, IDENTITY_LEN_MAX), (attempt.offered, TEXT_LEN_MAX)] {
            let text = text.unwrap();
            assert!(text.ends_with('…') && text.chars().count() == limit + 1, "{text}");
            assert!(!text.contains(char::is_control), "{text}");
        }
        let line = observe.events().past()[0].event.to_string();
        assert!(line.contains(" cause=user-unknown ") && line.len() < 2_200, "{line}");
        assert!(observe.metrics().encode().unwrap().contains("ike_refusals_total{cause=\"user-unknown\"} 1"));
    }
}
