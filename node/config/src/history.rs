//! The table `[history]` of `node.toml`: whether the node records sessions, and for how long it keeps them.

use crate::diagnostic::Code;
use crate::reader::Reader;

const DAY_MS: u64 = 86_400_000;
const AGE_MS: std::ops::RangeInclusive<u64> = 1_000..=3_650 * DAY_MS;
const SESSIONS_MAX: usize = 100_000_000;

/// The limits on ended sessions. Open ones are always kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The time from the end of a session until it is removed.
    pub age_ms: u64,
    pub sessions: u64,
}

impl Default for Retention {
    fn default() -> Retention {
        Retention { age_ms: 90 * DAY_MS, sessions: 200_000 }
    }
}

/// Returns `None` if the history is turned off.
pub(super) fn read(file: &mut Reader<'_>) -> Option<Retention> {
    let mut retention = Retention::default();
    let Some(mut table) = file.table("history") else { return Some(retention) };
    let enabled = table.flag("enabled").is_none_or(|flag| flag.value);
    if let Some(age) = table.duration_ms("max_age") {
        if !AGE_MS.contains(&age.value) {
            table.notes.error(Code::Value, &age.span, "max_age must be from 1s to 3650d");
        }
        retention.age_ms = age.value;
    }
    if let Some(sessions) = table.integer("max_sessions", 1..=SESSIONS_MAX) {
        retention.sessions = sessions as u64;
    }
    table.finish();
    enabled.then_some(retention)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeConfig;

    #[test]
    fn history_is_on_by_default_and_its_limits_are_checked() {
        let read = |example: &str, table: &str| {
            let text = format!("{example}\n{table}\n");
            NodeConfig::parse("node.toml", &text, "/etc/pontoon".as_ref()).0.map(|config| config.history)
        };
        let (gateway, witness) =
            (include_str!("../../dist/node.toml"), include_str!("../../dist/witness.toml"));
        let short = Retention { age_ms: 7 * DAY_MS, sessions: 5 };
        for (example, table, expected) in [
            (gateway, "", Some(Some(Retention::default()))),
            (gateway, "[history]\nmax_age = \"7d\"\nmax_sessions = 5", Some(Some(short))),
            (gateway, "[history]\nenabled = false", Some(None)),
            (gateway, "[history]\nmax_age = \"0s\"", None),
            (gateway, "[history]\nmax_sessions = 0", None),
            (witness, "", Some(None)),
            (witness, "[history]", None),
        ] {
            assert_eq!(read(example, table), expected, "{table}");
        }
    }
}
