//! The single definition of all events, from which log lines, counters, `pontoon events` and tests derive.
//!
//! In JSON an event is one object: `at`, `kind` (handover, ike, raft, config, health), `what` within the kind, and its
//! fields. Events contain peer identities, but never keys or secrets.

mod fields;

use std::fmt;
use std::net::SocketAddr;
use std::time::SystemTime;

use ipsec::types::{ChildSpi, Spi};
use node_api::Severity;
use serde_json::{Map, Value, json};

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
        spi_i: Spi,
        spi_r: Spi,
        connection: String,
        peer_id: String,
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
        spi_i: Spi,
        spi_r: Spi,
        connection: String,
        peer_id: String,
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
        name: String,
        spi_in: ChildSpi,
        spi_out: ChildSpi,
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
        name: String,
        spi_in: ChildSpi,
        spi_out: ChildSpi,
        peer_id: String,
        why: String,
    },
    /// A tunnel that was stale after a discontinuity has new keys and carries traffic again.
    IkeRecovered {
        spi_i: Spi,
        spi_r: Spi,
        connection: String,
        peer_id: String,
    },
    /// A stale tunnel was abandoned. The peer must reconnect.
    IkeRecoveryFailed {
        spi_i: Spi,
        spi_r: Spi,
        connection: String,
        peer_id: String,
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

/// The reason that segments moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// The initial assignment, or a node that rejoined.
    Join,
    /// The owner's process restarted.
    Restart,
    /// A segment's actor failed and was restarted.
    Actor,
    /// The owner stopped responding.
    Failure,
    Drain,
    Leave,
    Rebalance,
    /// `segments move`.
    Manual,
}

impl Cause {
    pub const ALL: [Cause; 8] = [
        Cause::Join,
        Cause::Restart,
        Cause::Actor,
        Cause::Failure,
        Cause::Drain,
        Cause::Leave,
        Cause::Rebalance,
        Cause::Manual,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Cause::Join => "join",
            Cause::Restart => "restart",
            Cause::Actor => "actor",
            Cause::Failure => "failure",
            Cause::Drain => "drain",
            Cause::Leave => "leave",
            Cause::Rebalance => "rebalance",
            Cause::Manual => "manual",
        }
    }
}

impl Event {
    pub fn kind(&self) -> &'static str {
        match self {
            Event::Handover { .. } => "handover",
            Event::Exchanged { .. } => "balance",
            Event::Admin(_) => "admin",
            Event::IkeUp { .. }
            | Event::IkeStartFailed { .. }
            | Event::IkeRekeyed { .. }
            | Event::RekeyFailed { .. }
            | Event::IkeMoved { .. }
            | Event::IkeRecovered { .. }
            | Event::IkeRecoveryFailed { .. }
            | Event::IkeDown { .. }
            | Event::ChildUp { .. }
            | Event::ChildRekeyed { .. }
            | Event::ChildDown { .. }
            | Event::IkeFailed { .. } => "ike",
            Event::Leader { .. }
            | Event::Incarnation { .. }
            | Event::MemberAdded { .. }
            | Event::MemberRemoved { .. }
            | Event::MemberState { .. }
            | Event::Initialized { .. } => "raft",
            Event::ConfigApplied { .. }
            | Event::User { .. }
            | Event::ConfigExported { .. }
            | Event::Revocations { .. }
            | Event::RevocationsFailed { .. } => "config",
            Event::HealthRaised { .. } | Event::HealthCleared { .. } => "health",
        }
    }

    /// Returns the event's name within its kind.
    pub fn what(&self) -> &'static str {
        match self {
            Event::Handover { .. } => "moved",
            Event::Exchanged { .. } => "exchanged",
            Event::Admin(event) => event.what(),
            Event::IkeUp { .. } => "up",
            Event::IkeStartFailed { .. } => "start-failed",
            Event::IkeRekeyed { .. } => "rekeyed",
            Event::RekeyFailed { .. } => "rekey-failed",
            Event::IkeDown { .. } => "down",
            Event::IkeMoved { .. } => "moved",
            Event::IkeRecovered { .. } => "recovered",
            Event::IkeRecoveryFailed { .. } => "recovery-failed",
            Event::ChildUp { .. } => "child-up",
            Event::ChildRekeyed { .. } => "child-rekeyed",
            Event::ChildDown { .. } => "child-down",
            Event::IkeFailed { notify: Some(_), .. } => "refused",
            Event::IkeFailed { notify: None, .. } => "attempt-failed",
            Event::Leader { leader: Some(_), .. } => "leader",
            Event::Leader { leader: None, .. } => "no-leader",
            Event::Incarnation { .. } => "started",
            Event::MemberAdded { .. } => "member-added",
            Event::MemberRemoved { .. } => "member-removed",
            Event::MemberState { up: true, .. } => "member-up",
            Event::MemberState { up: false, .. } => "member-down",
            Event::Initialized { .. } => "initialized",
            Event::ConfigApplied { .. } => "applied",
            Event::User { what, .. } => what,
            Event::ConfigExported { .. } => "exported",
            Event::Revocations { .. } => "revocations",
            Event::RevocationsFailed { .. } => "revocations-failed",
            Event::HealthRaised { .. } => "raised",
            Event::HealthCleared { .. } => "cleared",
        }
    }

    /// Logs this event at the level that matches its severity.
    pub fn log(&self) {
        match self {
            Event::HealthRaised { code, .. } if code.severity() == Severity::Critical => {
                tracing::error!(target: "pontoon", "{self}");
            }
            Event::HealthRaised { code, .. } if code.severity() == Severity::Info => {
                tracing::info!(target: "pontoon", "{self}");
            }
            Event::HealthRaised { .. }
            | Event::IkeStartFailed { .. }
            | Event::RekeyFailed { .. }
            | Event::IkeRecoveryFailed { .. }
            | Event::Admin(super::AdminEvent::KeysExported { .. })
            | Event::RevocationsFailed { .. }
            | Event::Leader { leader: None, .. }
            | Event::MemberState { up: false, .. } => tracing::warn!(target: "pontoon", "{self}"),
            _ => tracing::info!(target: "pontoon", "{self}"),
        }
    }
}

/// Formats as `kind what name=value …`. Absent values are omitted, and strings with spaces are quoted.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_line(f, self.kind(), self.what(), self.fields().iter().map(|(name, value)| (*name, value)))
    }
}

impl TimestampedEvent {
    /// Converts the event to a JSON object, with `at` and `kind` first.
    pub fn to_json(&self) -> Map<String, Value> {
        let mut object = Map::new();
        object.insert("at".into(), json!(rfc3339(self.at)));
        object.insert("kind".into(), json!(self.event.kind()));
        object.insert("what".into(), json!(self.event.what()));
        object.extend(self.event.fields().into_iter().map(|(name, value)| (name.to_owned(), value)));
        object
    }
}

/// Formats an event received as JSON in the same way as `Display` for `Event`.
pub fn format_event_line(object: &Map<String, Value>) -> String {
    struct Line<'a>(&'a Map<String, Value>);
    impl fmt::Display for Line<'_> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            let text = |key: &str| self.0.get(key).and_then(Value::as_str).unwrap_or("-");
            let rest = self.0.iter().filter(|(key, _)| !matches!(key.as_str(), "at" | "kind" | "what"));
            write_line(f, text("kind"), text("what"), rest.map(|(key, value)| (key.as_str(), value)))
        }
    }
    Line(object).to_string()
}

fn write_line<'a>(
    f: &mut fmt::Formatter<'_>,
    kind: &str,
    what: &str,
    fields: impl Iterator<Item = (&'a str, &'a Value)>,
) -> fmt::Result {
    write!(f, "{kind} {what}")?;
    for (name, value) in fields {
        match value {
            Value::Null => {}
            // Escape control characters and quotes, so that a peer cannot inject log lines.
            Value::String(text) if text.chars().all(|c| c.is_ascii_graphic() && c != '"') => {
                write!(f, " {name}={text}")?;
            }
            Value::String(text) => write!(f, " {name}={text:?}")?,
            other => write!(f, " {name}={other}")?,
        }
    }
    Ok(())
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
