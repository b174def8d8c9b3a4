//! The state of each connection with the time of its last change, and its last error on this node. They are kept in
//! memory only, with one entry for each configured connection.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use ipsec::policy::{Connection, Gateway};
use ipsec::record::CloseReason;
use node_api::connections::{ConnectionError, ConnectionState, ConnectionStatus};
use parking_lot::Mutex;

use crate::ike_events::close_reason_text;
use crate::{Event, rfc3339};

/// The time for which a connection may be down before it is reported, so that it can be established first.
const DOWN_GRACE: Duration = Duration::from_secs(3);

/// A connection that starts on demand is idle again this long after its last failed attempt.
const DEMAND_KEPT: Duration = Duration::from_secs(300);

/// The ends of an IKE SA that count as errors.
const FAILURES: [CloseReason; 8] = [
    CloseReason::PeerSilent,
    CloseReason::Expired,
    CloseReason::AuthExpired,
    CloseReason::Misbehaved,
    CloseReason::Refused,
    CloseReason::NotAuthentic,
    CloseReason::Revoked,
    CloseReason::Distrusted,
];

#[derive(Debug, Default)]
pub struct ConnectionLog(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// The configuration revision of the last update.
    revision: Option<u64>,
    by_name: BTreeMap<String, Entry>,
}

#[derive(Debug, Default)]
struct Entry {
    change: Option<Change>,
    error: Option<ConnectionError>,
    /// The last failure to initiate since the connection was up.
    start_failed_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Change {
    state: ConnectionState,
    at: SystemTime,
    noticed: Instant,
    is_exact: bool,
}

impl ConnectionLog {
    /// Takes in whether each connection of `gateway` is up. Returns the names of those that have been down for some
    /// seconds.
    pub fn update(&self, gateway: &Gateway, up: &[bool], now: Instant) -> Vec<String> {
        let mut entries = self.0.lock();
        let before = entries.revision.replace(gateway.revision);
        if before != Some(gateway.revision) {
            entries.by_name.retain(|name, _| gateway.connection(name).is_some());
        }
        let mut down = Vec::new();
        for (connection, &is_up) in gateway.connections.iter().zip(up) {
            let entry = entries.by_name.entry(connection.name.clone()).or_default();
            let state = entry.state(connection, is_up, now);
            // A process loads its first revision at any time after that was applied.
            let is_exact = before > Some(0);
            let unchanged = entry.change.filter(|change| change.state == state);
            let change =
                unchanged.unwrap_or_else(|| Change { state, at: SystemTime::now(), noticed: now, is_exact });
            entry.change = Some(change);
            if state == ConnectionState::Down && now.duration_since(change.noticed) >= DOWN_GRACE {
                down.push(connection.name.clone());
            }
        }
        down
    }

    /// Returns a connection as of the last update, without its numbers of SAs.
    pub fn status(&self, name: &str) -> Option<ConnectionStatus> {
        let entries = self.0.lock();
        let entry = entries.by_name.get(name)?;
        entry.change.map(|change| ConnectionStatus {
            name: name.to_owned(),
            state: change.state,
            since: rfc3339(change.at),
            since_exact: change.is_exact,
            last_error: entry.error.clone(),
            ..ConnectionStatus::default()
        })
    }

    /// Keeps the event as its connection's last error, if it is one.
    pub(crate) fn record(&self, event: &Event) {
        let Some((name, why)) = error_of(event) else { return };
        let mut entries = self.0.lock();
        let entry = entries.by_name.entry(name.clone()).or_default();
        entry.error = Some(ConnectionError { at: rfc3339(SystemTime::now()), why });
        if matches!(event, Event::IkeStartFailed { .. }) {
            entry.start_failed_at = Some(Instant::now());
        }
    }
}

impl Entry {
    /// Only the gateway's own attempts make a connection down, so that an unauthenticated peer raises no health code.
    fn state(&mut self, connection: &Connection, is_up: bool, now: Instant) -> ConnectionState {
        self.start_failed_at.take_if(|at| is_up || now.duration_since(*at) >= DEMAND_KEPT);
        let is_demanded = self.start_failed_at.is_some() && connection.starts_automatically();
        if is_up {
            ConnectionState::Up
        } else if is_demanded || connection.starts_always() && connection.initiation_target().is_ok() {
            ConnectionState::Down
        } else {
            ConnectionState::Idle
        }
    }
}

/// Returns the connection and the description of an event that reports a failure.
fn error_of(event: &Event) -> Option<(&String, String)> {
    let (connection, why, notify) = match event {
        Event::IkeStartFailed { connection, why, notify, .. } => (connection, why.clone(), notify),
        Event::RekeyFailed { ike, why, notify, .. } => (&ike.connection, format!("rekey: {why}"), notify),
        Event::IkeFailed { peer_address, why, notify, details, .. } => (
            details.connection.as_ref()?,
            format!("from {}: {why}", peer_address.ip().to_canonical()),
            notify,
        ),
        Event::IkeDown { connection, why, .. } if FAILURES.map(close_reason_text).contains(&why.as_str()) => {
            (connection, why.clone(), &None)
        }
        _ => return None,
    };
    let suffix = notify.as_ref().map(|notify| format!(" ({notify})")).unwrap_or_default();
    Some((connection, why + &suffix))
}

#[cfg(test)]
mod tests {
    use node_api::connections::ConnectionState::{Down, Idle, Up};

    use super::*;

    fn gateway(start: &str) -> Gateway {
        let toml = format!(
            r#"version = 1
            secrets.site = {{ ids = ["site"], psk = "0123456789abcdefghijklmn" }}
            [connections.site]
            local = {{ id = "gw", auth = "psk" }}
            remote = {{ id = "site", auth = "psk", address = "198.51.100.40" }}
            start = "{start}"
            children.net = {{ local_ts = ["10.10.0.0/24"], remote_ts = ["10.20.0.0/24"] }}"#
        );
        node_config::compile_committed(&node_config::GatewaySource { toml, files: BTreeMap::new() }, 1)
            .unwrap()
            .0
    }

    #[test]
    fn state_after_a_failed_attempt_depends_on_start() {
        for (start, steps) in [
            ("none", [(0, Idle, 0), (3, Idle, 0), (4, Up, 0)]),
            ("trap", [(0, Down, 0), (3, Down, 1), (300, Idle, 0)]),
            ("trap", [(0, Down, 0), (1, Up, 0), (2, Idle, 0)]),
            ("always", [(0, Up, 0), (300, Down, 0), (303, Down, 1)]),
        ] {
            let (log, gateway) = (ConnectionLog::default(), gateway(start));
            let (connection, why, details) = ("site".into(), "no response".into(), Default::default());
            log.record(&Event::IkeStartFailed { connection, notify: None, why, again_ms: None, details });
            let failed_at = Instant::now();
            for (after_s, state, reported) in steps {
                let down = log.update(&gateway, &[state == Up], failed_at + Duration::from_secs(after_s));
                let status = log.status("site").unwrap();
                assert_eq!((status.state, down.len()), (state, reported), "{start} after {after_s} s");
                assert_eq!(status.last_error.unwrap().why, "no response");
            }
            log.update(&Gateway::default(), &[], failed_at);
            assert_eq!(log.status("site"), None);
        }
    }
}
