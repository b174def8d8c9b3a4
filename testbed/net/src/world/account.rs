//! Reads the granted sequence number blocks from a node's log, as input to the I2 check.
//!
//! The node logs one line per block, at level debug and target `pontoon::block`, when it applies the entry:
//!
//! ```text
//!   2026-11-23T16:45:12.123456Z DEBUG block granted spi_out=0a0b0c0d epoch=3 first=10001 last=20000
//! ```
//!
//! The log file outlives a killed process, so its grants still count.

use std::time::UNIX_EPOCH;

use testbed_checkers::i2_within_blocks::Grant;
use testbed_support::outcome::{Context, Result};

/// The log filter that enables these lines.
pub const LOG_FILTER: &str = "info,pontoon::block=debug";

/// Parses all block grants in a log.
pub fn grants(log: &str) -> Result<Vec<Grant>> {
    lines_with(log, "block granted").map(|line| grant(&line).context(line.text)).collect()
}

fn grant(line: &LogLine<'_>) -> Result<Grant> {
    Ok(Grant {
        spi: u32::from_str_radix(line.field("spi_out")?, 16).context("spi_out")?,
        epoch: line.field("epoch")?.parse().context("epoch")?,
        first: line.field("first")?.parse().context("first")?,
        last: line.field("last")?.parse().context("last")?,
        at_us: line.at_us()?,
    })
}

/// One line of a node's log, such as an event.
#[derive(Clone, Copy, Debug)]
pub struct LogLine<'a> {
    text: &'a str,
}

/// Returns the log lines that contain `words`, the text before the fields.
pub fn lines_with<'a>(log: &'a str, words: &'a str) -> impl Iterator<Item = LogLine<'a>> {
    log.lines().filter(move |line| line.contains(words)).map(|text| LogLine { text })
}

impl<'a> LogLine<'a> {
    pub fn field(&self, name: &str) -> Result<&'a str> {
        let value = self.text.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        value.context(format!("no {name}"))
    }

    /// Returns the timestamp in microseconds since 1970, by the node's wall clock.
    pub fn at_us(&self) -> Result<u64> {
        let timestamp = self.text.split_whitespace().next().context("an empty line")?;
        microseconds(timestamp).context(format!("{timestamp} is not a timestamp"))
    }
}

/// Converts `2026-11-23T16:45:12.123456Z` to microseconds since 1970.
fn microseconds(timestamp: &str) -> Option<u64> {
    Some(humantime::parse_rfc3339(timestamp).ok()?.duration_since(UNIX_EPOCH).ok()?.as_micros() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_parsed() {
        for (text, seconds) in [
            ("1970-01-01T00:00:00.000000Z", 0),
            ("2000-02-29T12:00:00.000000Z", 951_825_600),
            ("2026-11-23T16:45:12.000000Z", 1_795_452_312),
        ] {
            assert_eq!(microseconds(text), Some(seconds * 1_000_000), "{text}");
        }
        assert_eq!(microseconds("1970-01-01T00:00:01.25Z"), Some(1_250_000));
        assert_eq!(microseconds("yesterday"), None);
    }

    #[test]
    fn block_grants_are_parsed() {
        let log = "2026-11-23T16:45:12.0Z  INFO ready\n\
                   1970-01-01T00:00:01.000005Z DEBUG block granted spi_out=0a0b0c0d epoch=3 first=1 last=10000\n";
        assert_eq!(
            grants(log).unwrap(),
            [Grant { spi: 0x0a0b_0c0d, epoch: 3, first: 1, last: 10_000, at_us: 1_000_005 }]
        );
        assert!(grants("1970-01-01T00:00:01.0Z DEBUG block granted spi_out=1\n").is_err());
    }

    #[test]
    fn event_fields_are_parsed() {
        let log = "1970-01-01T00:00:01.0Z  INFO handover moved from=edge-2 to=edge-1 cause=failure\n\
                   1970-01-01T00:00:02.0Z  WARN raft no-leader term=3\n";
        let moved: Vec<LogLine<'_>> = lines_with(log, "handover moved").collect();
        assert_eq!(moved.len(), 1);
        assert_eq!((moved[0].field("from").unwrap(), moved[0].at_us().unwrap()), ("edge-2", 1_000_000));
        assert!(moved[0].field("term").is_err());
    }
}
