//! The limits that apply to every call, on the control socket and over HTTPS alike.

use std::time::Duration;

use node_api::error::UserError;
use tokio::sync::OwnedSemaphorePermit;

use crate::{Audit, Call, ControlResult};

/// The time for any call. The largest configuration takes two minutes.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);

/// The concurrent requests that no stream, and no call that waits for a peer, can take.
const RESERVED_SLOTS: usize = 8;

/// The JSON objects and values in a request. Parsed, they take up to 700 and 100 bytes each, however short their text is.
/// The largest import of users has 20,000 objects and 410,000 values.
const OBJECTS_MAX: usize = 32_000;
const VALUES_MAX: usize = 500_000;

/// Returns the time after which `call` ends with `deadline_error`.
pub(crate) fn timeout_of(call: &Call) -> Duration {
    CALL_TIMEOUT.saturating_add(Duration::from_millis(call.waits_ms()))
}

pub(crate) fn deadline_error(limit: Duration) -> UserError {
    UserError::timed_out(format!("the command has not finished within {} s", limit.as_secs()))
        .why("what it has changed so far stays in effect")
        .hint("pontoon status")
}

/// Refuses a call that only waits, if its `slot` is one of the last.
pub(crate) fn check_room(call: &Call, slot: &OwnedSemaphorePermit) -> ControlResult<()> {
    let awaits_peer = matches!(call, Call::Initiate { .. } | Call::Rekey { .. });
    let is_stream = awaits_peer || call.waits_ms() > 0 && call.row().audit == Audit::Never;
    if is_stream && slot.semaphore().available_permits() < RESERVED_SLOTS {
        return Err(UserError::failed("too many commands are waiting already")
            .hint("stop some `pontoon events -f`, `wait`, `initiate` or `rekey` processes, and retry"));
    }
    Ok(())
}

/// Refuses JSON text that would take too much memory to parse. It need not be valid.
pub(crate) fn check_items(text: &[u8]) -> ControlResult<()> {
    let (mut objects, mut values) = (0, 0);
    let (mut is_quoted, mut is_escaped) = (false, false);
    for &byte in text {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if is_quoted => is_escaped = true,
            b'"' => is_quoted = !is_quoted,
            b'{' if !is_quoted => objects += 1,
            b',' | b'[' if !is_quoted => values += 1,
            _ => {}
        }
    }
    if objects > OBJECTS_MAX || values > VALUES_MAX {
        let limits = format!("{OBJECTS_MAX} objects and {VALUES_MAX} values");
        return Err(UserError::usage(format!("a request has at most {limits}; nothing was changed"))
            .hint("split it into several"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_items_outside_strings_count() {
        for (item, count, is_accepted) in [
            ("{},", OBJECTS_MAX, true),
            ("{},", OBJECTS_MAX + 1, false),
            ("1,", VALUES_MAX + 1, false),
            (r#""\"{,""#, VALUES_MAX + 1, true),
            (r#""\\"{"#, OBJECTS_MAX + 1, false),
        ] {
            assert_eq!(
                check_items(item.repeat(count).as_bytes()).is_ok(),
                is_accepted,
                "{count} times {item}"
            );
        }
    }

    #[test]
    fn deadline_of_a_call_follows_its_own() {
        assert_eq!(timeout_of(&Call::Status), CALL_TIMEOUT);
        let drain = Call::Drain { node: None, deadline_ms: 7_000 };
        assert_eq!(timeout_of(&drain), CALL_TIMEOUT + Duration::from_secs(7));
    }
}
