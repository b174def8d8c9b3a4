//! The single definition of all events, from which log lines, counters, `pontoon events` and tests derive.
//!
//! In JSON an event is one object: `at`, `kind` (handover, ike, raft, config, health), `what` within the kind, and its
//! fields. Events contain peer identities, but never keys or secrets.

pub(crate) mod fields;

use std::fmt;
use std::net::SocketAddr;
use std::time::SystemTime;

use ipsec::ike::{ChildName, IkeName};
use ipsec::types::{ChildSpi, Spi};
use node_api::Severity;
use serde_json::{Map, Value};

use self::fields::fields;
use super::attempts::Details;
use super::health::HealthCode;

/// An event with its timestamp.
#[derive(Clone, Debug, PartialEq)]
pub struct TimestampedEvent {
    pub at: SystemTime,
    pub event: Event,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Segments changed owner; `from` is `None` if they had none. The new owner emits this once per handover. The
    /// phases, in milliseconds, are failure detection, commit of the assignment, and readiness for the first packet.
    Handover {
        from: Option<String>,
        to: String,
        segments: u32,
        cause: Cause,
        detect_ms: f64,
        commit_ms: f64,
        resume_ms: f64,
    },
    /// The leader moved `segment` off an overloaded node, in exchange for the lighter segment `returned`. The
    /// percentages are the loads of the two nodes before that, relative to the mean.
    Exchanged {
        segment: u8,
        from: String,
        to: String,
        returned: u8,
        from_percent: u64,
        to_percent: u64,
    },
    /// An IKE SA is established. If the peer initiated it, the IKE_AUTH response may now be sent.
    IkeUp {
        ike: IkeName,
        peer_address: SocketAddr,
        suite: String,
        /// `us` or `peer`.
        initiator: &'static str,
        index: u64,
        inner: Vec<std::net::IpAddr>,
    },
    /// A locally initiated connection failed, or came up without some of its Child SAs. `notify` is the peer's error
    /// notification, and `again_ms` the delay until the automatic retry.
    IkeStartFailed {
        connection: String,
        notify: Option<String>,
        why: String,
        again_ms: Option<u64>,
        details: Details,
    },
    /// A rekey was refused by either side, or could not be started. The SA remains until it expires.
    RekeyFailed {
        ike: IkeName,
        /// Name and inbound SPI; `None` for a rekey of the IKE SA.
        child: Option<(String, ChildSpi)>,
        notify: Option<String>,
        why: &'static str,
        details: Details,
    },
    IkeRekeyed {
        spi_i: Spi,
        spi_r: Spi,
        new_spi_i: Spi,
        new_spi_r: Spi,
        connection: String,
        peer_id: String,
    },
    IkeDown {
        spi_i: Spi,
        spi_r: Spi,
        connection: String,
        peer_id: String,
        why: String,
        totals: super::SessionTotals,
    },
    ChildUp {
        child: ChildName,
        peer_id: String,
        suite: String,
    },
    ChildRekeyed {
        name: String,
        old_spi_in: ChildSpi,
        spi_in: ChildSpi,
        spi_out: ChildSpi,
        peer_id: String,
    },
    ChildDown {
        child: ChildName,
        peer_id: String,
        why: String,
    },
    /// A tunnel that was stale after a discontinuity has new keys and carries traffic again.
    IkeRecovered {
        ike: IkeName,
    },
    /// A stale tunnel was abandoned. The peer must reconnect.
    IkeRecoveryFailed {
        ike: IkeName,
        why: String,
    },
    /// The peer's address changed: its NAT gave it another port, or it moved.
    IkeMoved {
        spi_i: Spi,
        spi_r: Spi,
        peer_id: String,
        old_address: SocketAddr,
        new_address: SocketAddr,
    },
    /// A peer's attempt failed. `notify` is the RFC 7296 name of the error sent to it; without one, the peer gave up
    /// or got no response.
    IkeFailed {
        peer_address: SocketAddr,
        peer_id: Option<String>,
        notify: Option<String>,
        why: String,
        details: Details,
    },
    /// This node observed a new leader, or the loss of the leader.
    Leader {
        leader: Option<String>,
        term: u64,
    },
    /// A starting process committed its incarnation.
    Incarnation {
        node: String,
        incarnation: u64,
    },
    MemberAdded {
        node: String,
        id: u64,
    },
    MemberRemoved {
        node: String,
        id: u64,
    },
    MemberState {
        node: String,
        up: bool,
    },
    Initialized {
        cluster: String,
    },
    ConfigApplied {
        revision: u64,
        node: String,
        comment: Option<String>,
        rollback_of: Option<u64>,
    },
    /// `pontoon user` has changed a user, and closed this many IKE SAs.
    User {
        what: &'static str,
        user: String,
        closed: u64,
    },
    UsersImported {
        added: usize,
        updated: usize,
        closed: u64,
    },
    /// `config export` has read a revision with its secrets.
    ConfigExported {
        revision: u64,
    },
    Admin(super::AdminEvent),
    /// A new CRL took effect. `from` is its URL, or the node that supplied it.
    Revocations {
        authority: String,
        entries: u64,
        until: String,
        from: String,
    },
    /// A CRL could not be fetched, or failed validation.
    RevocationsFailed {
        authority: String,
        url: String,
        why: String,
        again_s: u64,
    },
    HealthRaised {
        code: HealthCode,
        text: String,
    },
    HealthCleared {
        code: HealthCode,
    },
}

ipsec::labelled! {
    /// The reason that segments moved.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum Cause {
        /// The initial assignment, or a node that rejoined.
        Join = "join",
        /// The owner's process restarted.
        Restart = "restart",
        /// A segment's actor failed and was restarted.
        Actor = "actor",
        /// The owner stopped responding.
        Failure = "failure",
        Drain = "drain",
        Leave = "leave",
        Rebalance = "rebalance",
        /// `segments move`.
        Manual = "manual",
    }
    pub fn name;
}

impl Event {
    /// Returns the event's kind, and its name within that kind.
    pub fn name(&self) -> (&'static str, &'static str) {
        match self {
            Event::Handover { .. } => ("handover", "moved"),
            Event::Exchanged { .. } => ("balance", "exchanged"),
            Event::Admin(event) => ("admin", event.what()),
            Event::IkeUp { .. } => ("ike", "up"),
            Event::IkeStartFailed { .. } => ("ike", "start-failed"),
            Event::IkeRekeyed { .. } => ("ike", "rekeyed"),
            Event::RekeyFailed { .. } => ("ike", "rekey-failed"),
            Event::IkeDown { .. } => ("ike", "down"),
            Event::IkeMoved { .. } => ("ike", "moved"),
            Event::IkeRecovered { .. } => ("ike", "recovered"),
            Event::IkeRecoveryFailed { .. } => ("ike", "recovery-failed"),
            Event::ChildUp { .. } => ("ike", "child-up"),
            Event::ChildRekeyed { .. } => ("ike", "child-rekeyed"),
            Event::ChildDown { .. } => ("ike", "child-down"),
            Event::IkeFailed { notify: Some(_), .. } => ("ike", "refused"),
            Event::IkeFailed { notify: None, .. } => ("ike", "attempt-failed"),
            Event::Leader { leader: Some(_), .. } => ("raft", "leader"),
            Event::Leader { leader: None, .. } => ("raft", "no-leader"),
            Event::Incarnation { .. } => ("raft", "started"),
            Event::MemberAdded { .. } => ("raft", "member-added"),
            Event::MemberRemoved { .. } => ("raft", "member-removed"),
            Event::MemberState { up: true, .. } => ("raft", "member-up"),
            Event::MemberState { up: false, .. } => ("raft", "member-down"),
            Event::Initialized { .. } => ("raft", "initialized"),
            Event::ConfigApplied { .. } => ("config", "applied"),
            Event::User { what, .. } => ("config", what),
            Event::UsersImported { .. } => ("config", "users-imported"),
            Event::ConfigExported { .. } => ("config", "exported"),
            Event::Revocations { .. } => ("config", "revocations"),
            Event::RevocationsFailed { .. } => ("config", "revocations-failed"),
            Event::HealthRaised { .. } => ("health", "raised"),
            Event::HealthCleared { .. } => ("health", "cleared"),
        }
    }

    /// Returns the event's name within its kind.
    pub fn what(&self) -> &'static str {
        self.name().1
    }

    /// Logs this event at the level that matches its severity. A planned stop also causes a member or the leader to be
    /// missing, so it is the takeover or the lasting health code that warns of a failure.
    pub fn log(&self) {
        let severity = match self {
            Event::HealthRaised { code, .. } if super::transient::grace(*code).is_none() => code.severity(),
            Event::Handover { cause: Cause::Failure, .. }
            | Event::IkeStartFailed { .. }
            | Event::RekeyFailed { .. }
            | Event::IkeRecoveryFailed { .. }
            | Event::Admin(super::AdminEvent::KeysExported { .. })
            | Event::RevocationsFailed { .. } => Severity::Warning,
            _ => Severity::Info,
        };
        log(severity, format_args!("{self}"));
    }
}

pub(crate) fn log(severity: Severity, line: fmt::Arguments<'_>) {
    match severity {
        Severity::Critical => tracing::error!(target: "pontoon", "{line}"),
        Severity::Warning => tracing::warn!(target: "pontoon", "{line}"),
        Severity::Info => tracing::info!(target: "pontoon", "{line}"),
    }
}

/// Formats as `kind what name=value …`. Absent values are omitted, and strings with spaces are quoted.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&line(self.name(), self.fields().iter().map(|(name, value)| (*name, value))))
    }
}

impl TimestampedEvent {
    /// Converts the event to a JSON object, with `at` and `kind` first.
    pub fn to_json(&self) -> Map<String, Value> {
        let (kind, what) = self.event.name();
        let all = fields![at = rfc3339(self.at), kind, what].into_iter().chain(self.event.fields());
        all.map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

/// Formats an event received as JSON in the same way as `Display` for `Event`.
pub fn format_event_line(object: &Map<String, Value>) -> String {
    let text = |key: &str| object.get(key).and_then(Value::as_str).unwrap_or("-");
    let rest = object.iter().filter(|(key, _)| !matches!(key.as_str(), "at" | "kind" | "what"));
    line((text("kind"), text("what")), rest.map(|(key, value)| (key.as_str(), value)))
}

fn line<'a>((kind, what): (&str, &str), fields: impl Iterator<Item = (&'a str, &'a Value)>) -> String {
    let mut line = format!("{kind} {what}");
    for (name, value) in fields {
        match value {
            Value::Null => {}
            // Escape control characters and quotes, so that a peer cannot inject log lines.
            Value::String(text) if text.chars().all(|c| c.is_ascii_graphic() && c != '"') => {
                line += &format!(" {name}={text}");
            }
            Value::String(text) => line += &format!(" {name}={text:?}"),
            other => line += &format!(" {name}={other}"),
        }
    }
    line
}

/// Formats a time as RFC 3339 in UTC, with milliseconds.
pub fn rfc3339(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at).to_string()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn handover() -> Event {
        Event::Handover {
            from: Some("edge-2".into()),
            to: "edge-1".into(),
            segments: 21,
            cause: Cause::Failure,
            detect_ms: 151.0,
            commit_ms: 4.25,
            resume_ms: 19.0,
        }
    }

    #[test]
    fn event_formats_as_line_and_json() {
        let stamped = TimestampedEvent {
            at: SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_123),
            event: handover(),
        };
        assert_eq!(
            stamped.event.to_string(),
            "handover moved from=edge-2 to=edge-1 segments=21 cause=failure detect_ms=151.0 commit_ms=4.25 resume_ms=19.0"
        );
        assert_eq!(
            Value::Object(stamped.to_json()).to_string(),
            r#"{"at":"2023-11-14T22:13:20.123Z","kind":"handover","what":"moved","from":"edge-2","to":"edge-1","segments":21,"cause":"failure","detect_ms":151.0,"commit_ms":4.25,"resume_ms":19.0}"#
        );
        assert_eq!(format_event_line(&stamped.to_json()), stamped.event.to_string());
    }

    #[test]
    fn peer_cannot_inject_log_lines() {
        let event = Event::IkeFailed {
            peer_address: SocketAddr::from(([198, 51, 100, 7], 500)),
            peer_id: Some("anna\nINFO ike up".into()),
            notify: Some("AUTHENTICATION_FAILED".into()),
            why: "no secret".into(),
            details: Details::default(),
        };
        assert_eq!(
            event.to_string(),
            r#"ike refused peer_address=198.51.100.7:500 peer_id="anna\nINFO ike up" notify=AUTHENTICATION_FAILED why="no secret""#
        );
    }
}
