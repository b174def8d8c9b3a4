//! Parses `--at`, and shows times in the local zone, which `TZ` or `/etc/localtime` defines.

use chrono::{DateTime, FixedOffset, Local, MappedLocalTime, NaiveDate, NaiveDateTime, NaiveTime, TimeZone};

const FORMS: &str = "expected a time such as \"2026-12-24 14:00\", 2026-12-24T14:00:05+01:00 or 2026-12-24";

/// Parses a time into the period that it names, in Unix milliseconds: a day, a minute, a second or a millisecond.
pub fn period(text: &str) -> Result<(u64, u64), String> {
    period_in(text, &Local)
}

fn period_in(text: &str, local: &impl TimeZone) -> Result<(u64, u64), String> {
    let text = text.trim().to_ascii_uppercase();
    let (date, rest) = NaiveDate::parse_and_remainder(&text, "%Y-%m-%d").map_err(|_| FORMS)?;
    let rest = rest.strip_prefix('T').unwrap_or(rest);
    let (clock, offset) = rest.split_at(rest.find(['Z', 'U', '+', '-']).unwrap_or(rest.len()));
    let offset = match offset {
        "" => None,
        "Z" | "UTC" => FixedOffset::east_opt(0),
        _ if offset.len() <= "+00:00".len() => Some(offset.parse::<FixedOffset>().map_err(|_| FORMS)?),
        _ => return Err(FORMS.into()),
    };
    let resolve = |time: NaiveDateTime| match offset {
        Some(offset) => offset.from_local_datetime(&time).map(|time| time.timestamp_millis()),
        None => local.from_local_datetime(&time).map(|time| time.timestamp_millis()),
    };
    let clock = clock.trim();
    let (from, to) = if clock.is_empty() {
        // In some zones, summer time skips midnight.
        let start_of =
            |day: NaiveDate| (0..3).find_map(|hour| resolve(day.and_hms_opt(hour, 0, 0)?).earliest());
        start_of(date)
            .zip(date.succ_opt().and_then(start_of))
            .ok_or("this day does not exist in the local zone")?
    } else {
        let (time, length_ms) = match NaiveTime::parse_from_str(clock, "%H:%M") {
            Ok(time) => (time, 60_000),
            Err(_) => {
                let time = NaiveTime::parse_from_str(clock, "%H:%M:%S%.f").map_err(|_| FORMS)?;
                (time, if clock.contains('.') { 1 } else { 1_000 })
            }
        };
        match resolve(date.and_time(time)) {
            MappedLocalTime::Single(from) => (from, from + length_ms),
            MappedLocalTime::Ambiguous(..) => {
                return Err(
                    "this local time occurs twice when summer time ends; add an offset such as +02:00".into(),
                );
            }
            MappedLocalTime::None => return Err("this local time is skipped when summer time begins".into()),
        }
    };
    u64::try_from(from).ok().zip(u64::try_from(to).ok()).ok_or_else(|| "the time is before 1970".into())
}

/// Converts an RFC 3339 time to local time with its offset, in a form that `--at` accepts.
pub fn local(rfc3339: &str) -> String {
    match DateTime::parse_from_rfc3339(rfc3339) {
        Ok(time) => time.with_timezone(&Local).format("%Y-%m-%d %H:%M:%S%:z").to_string(),
        Err(_) => rfc3339.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_names_a_period_in_the_local_zone_unless_it_has_an_offset() {
        let zone = FixedOffset::east_opt(3_600).unwrap();
        for (text, from, length_ms) in [
            ("2026-12-24 14:00", "2026-12-24T13:00:00Z", 60_000),
            ("2026-12-24t14:00:05", "2026-12-24T13:00:05Z", 1_000),
            ("2026-12-24T14:00:05.250Z", "2026-12-24T14:00:05.250Z", 1),
            ("2026-12-24 14:00:05-05:00", "2026-12-24T19:00:05Z", 1_000),
            ("2026-12-24 14:00 +0200", "2026-12-24T12:00:00Z", 60_000),
            ("2026-12-24 14:00 UTC", "2026-12-24T14:00:00Z", 60_000),
            ("2026-12-24", "2026-12-23T23:00:00Z", 86_400_000),
        ] {
            let from = DateTime::parse_from_rfc3339(from).unwrap().timestamp_millis() as u64;
            assert_eq!(period_in(text, &zone), Ok((from, from + length_ms)), "{text}");
        }
        for text in [
            "",
            "14:00",
            "2026-02-30",
            "2026-12-24 25:00",
            "2026-12-24 14:00 CET",
            "1969-01-01",
            "2026-12-24ä",
        ] {
            assert!(period_in(text, &zone).is_err(), "{text}");
        }
    }

    #[test]
    fn printed_time_can_be_passed_to_at() {
        assert_eq!(period(&local("2026-12-24T14:00:05.250Z")), period("2026-12-24T14:00:05Z"));
    }
}
