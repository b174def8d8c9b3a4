//! The node's observability: events, metrics and health codes.
//!
//! ```text
//!   actors ── emit(Event) ──> Observe ──┬── a log line
//!                                       ├── counters
//!                                       └── the ring ──> `pontoon events`, /, tests
//! ```
//!
//! Each occurrence is reported once, as an `Event`, from which the log line, counters and event history derive.
//! Per-packet counts go directly to `Metrics`, in batches.

mod admin_event;
pub mod attempts;
pub mod connections;
mod event;
mod health;
pub mod ike_events;
mod journal;
pub mod logging;
mod metrics;
pub mod moves;
pub mod proto;
pub mod radius_restrictions;
mod repeats;
mod ring;
mod session_totals;
pub mod stderr;
pub mod systemd;
mod transient;
pub mod usage;

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use parking_lot::Mutex;

pub use admin_event::AdminEvent;
pub use event::{Cause, Event, TimestampedEvent, format_event_line, rfc3339};
pub use health::{HealthCode, HealthSet};
pub use metrics::{Direction, HandoverPhase, Metrics, Queue};
use node_api as api;
pub use ring::{EVENTS_KEPT, Events, Follower};
pub use session_totals::SessionTotals;

/// A handle to the node's events, metrics and health. Cheap to clone; clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Observe {
    shared: Arc<ObserveInner>,
}

#[derive(Debug, Default)]
struct ObserveInner {
    attempts: attempts::AttemptLog,
    metrics: Metrics,
    events: Events,
    connections: connections::ConnectionLog,
    moves: moves::MoveLog,
    health: HealthSet,
    transients: Mutex<transient::Transients>,
}

impl Observe {
    pub fn new() -> Observe {
        Observe::default()
    }

    /// Logs, counts, stores and broadcasts an event.
    pub fn emit(&self, event: Event) {
        event.log();
        self.shared.metrics.count(&event);
        self.shared.connections.record(&event);
        self.shared.events.push(TimestampedEvent { at: SystemTime::now(), event });
    }

    pub fn attempts(&self) -> &attempts::AttemptLog {
        &self.shared.attempts
    }

    pub fn metrics(&self) -> &Metrics {
        &self.shared.metrics
    }

    pub fn connections(&self) -> &connections::ConnectionLog {
        &self.shared.connections
    }

    pub fn moves(&self) -> &moves::MoveLog {
        &self.shared.moves
    }

    pub fn events(&self) -> &Events {
        &self.shared.events
    }

    /// Returns the raised health codes, most severe first.
    pub fn health(&self) -> Vec<api::Health> {
        self.shared.health.list()
    }

    /// Returns the first raised code that makes this node unfit to receive traffic, with its text. Skips `ignored`.
    pub fn unready(&self, ignored: Option<HealthCode>) -> Option<String> {
        self.shared.health.unready(ignored)
    }

    /// Raises a health code. If it is already raised, only its text is updated.
    pub fn raise(&self, code: HealthCode, text: impl Into<String>) {
        let text = text.into();
        if self.shared.health.raise(code, text.clone()) {
            self.shared.transients.lock().raise(code, Instant::now());
            self.emit(Event::HealthRaised { code, text });
        }
    }

    /// Clears a health code, if it is raised.
    pub fn clear(&self, code: HealthCode) {
        if self.shared.health.clear(code) {
            self.shared.transients.lock().clear(code);
            self.emit(Event::HealthCleared { code });
        }
    }

    /// Logs the transient codes that have lasted too long. `is_planned` is true while a node starts, joins or is stopped
    /// on request. Call it periodically.
    pub fn log_lasting_health(&self, is_planned: bool) {
        let lasting = self.shared.transients.lock().take_lasting(is_planned, Instant::now());
        for code in lasting {
            if let Some(api::Health { code, severity, text, .. }) =
                self.health().iter().find(|it| it.code == code.name())
            {
                event::log(*severity, format_args!("health persists code={code} text={text:?}"));
            }
        }
    }

    /// Raises `code` if `is_failing`, and clears it otherwise. `text` is called only when raising.
    pub fn check<T: Into<String>>(&self, code: HealthCode, is_failing: bool, text: impl FnOnce() -> T) {
        if is_failing {
            self.raise(code, text());
        } else {
            self.clear(code);
        }
    }
}
