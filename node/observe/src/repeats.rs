//! Limits the rate of repeated warnings and errors in the log. Events, metrics and audit lines are not limited.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The lines of one kind that are logged in one window.
const LINES_MAX: u64 = 10;
const WINDOW: Duration = Duration::from_secs(60);

/// A kind is a log statement and this many words of its message. In an event they are its name and first field, so one
/// failing connection or health code does not hide another.
const KIND_WORDS: usize = 3;

/// Beyond this many kinds, new messages of one log statement count as one kind.
const KINDS_MAX: usize = 256;

/// The layer that drops the excess lines. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct RepeatLimit(Arc<Mutex<HashMap<(Identifier, String), Window>>>);

#[derive(Debug)]
struct Window {
    start: Instant,
    lines: u64,
    last: String,
}

impl RepeatLimit {
    /// Ends the windows that are over, and logs how many lines each has suppressed.
    pub fn end_windows(&self, now: Instant) {
        let ended: Vec<_> = self.0.lock().extract_if(|_, window| now >= window.start + WINDOW).collect();
        for (_, Window { lines, last, .. }) in ended.into_iter().filter(|(_, it)| it.lines > LINES_MAX) {
            tracing::warn!(lines = lines - LINES_MAX, last, "repeated log lines suppressed");
        }
    }
}

impl<S: Subscriber> Layer<S> for RepeatLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::WARN || ["audit", module_path!()].contains(&metadata.target()) {
            return true;
        }
        let mut message = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            if field.name() == "message" {
                message = format!("{value:?}");
            }
        });
        let mut kind = (metadata.callsite(), message.split(' ').take(KIND_WORDS).collect::<String>());
        let mut windows = self.0.lock();
        if windows.len() >= KINDS_MAX && !windows.contains_key(&kind) {
            kind.1.clear();
        }
        let window =
            windows.entry(kind).or_insert(Window { start: Instant::now(), lines: 0, last: String::new() });
        window.lines += 1;
        window.last = message;
        window.lines <= LINES_MAX
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    fn logged(script: impl FnOnce(&RepeatLimit)) -> String {
        let (file, limit) = (tempfile::NamedTempFile::new().unwrap(), RepeatLimit::default());
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(file.reopen().unwrap());
        let subscriber = tracing_subscriber::registry().with(limit.clone()).with(lines);
        tracing::subscriber::with_default(subscriber, || script(&limit));
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn repeated_warning_is_counted_and_hides_no_other_line() {
        let warn =
            |name: &str, round: u32| tracing::warn!("ike start-failed connection={name} round={round}");
        let log = logged(|limit| {
            let start = Instant::now();
            for round in 0..25 {
                warn("a", round);
                tracing::info!("routine");
                tracing::warn!(target: "audit", "denied");
                limit.end_windows(start);
            }
            warn("b", 0);
            limit.end_windows(Instant::now() + WINDOW);
            warn("a", 99);
        });
        let counts = [": ike start-failed connection=a", "connection=b", "routine", "denied", "suppressed"];
        assert_eq!(counts.map(|text| log.matches(text).count()), [11, 1, 25, 25, 1], "{log}");
        assert!(log.contains("lines=15 last=\"ike start-failed connection=a round=24\""), "{log}");
    }

    #[test]
    fn distinct_messages_are_limited_too() {
        let log = logged(|_| (0..1_000).for_each(|number| tracing::error!("peer {number}")));
        assert_eq!(log.lines().count(), KINDS_MAX + LINES_MAX as usize);
    }
}
