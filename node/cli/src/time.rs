//! Parses the times in arguments, and shows times in the local zone, which `TZ` or `/etc/localtime` defines.

use chrono::{DateTime, FixedOffset, Local, MappedLocalTime, NaiveDate, NaiveDateTime, NaiveTime, TimeZone};
use node_api::Expiry;
use node_api::sessions::NO_END;
use node_config::units::duration_ms;

const FORMS: &str = "expected a time such as \"2026-12-24 14:00\", 2026-12-24T14:00:05+01:00 or 2026-12-24";

/// Parses a time into the period that it names, in Unix milliseconds: a day, a minute, a second or a millisecond.
pub fn period(text: &str) -> Result<(u64, u64), String> {
    relative(text, &Local::now(), u64::saturating_sub).map(|(from, to)| (from, to.max(from + 1)))
}

/// Parses the start of a range into Unix milliseconds: a period's start, or a duration before now.
pub fn since(text: &str) -> Result<u64, String> {
    relative(text, &Local::now(), u64::saturating_sub).map(|(from, _)| from)
}

/// Like `since`, for the end of a range, which includes the period.
pub fn until(text: &str) -> Result<u64, String> {
    relative(text, &Local::now(), u64::saturating_sub).map(|(_, to)| to)
}

/// Parses the end of a validity: `never`, a time, the end of a day, or a duration after now.
pub fn expiry(text: &str) -> Result<Expiry, String> {
    const MINUTE_MS: u64 = 60_000;
    if text.trim().eq_ignore_ascii_case("never") {
        return Ok(Expiry::Never);
    }
    match relative(text, &Local::now(), u64::saturating_add)? {
        (from, _) if from > NO_END => Err("the time is after the year 9999".into()),
        (from, to) => Ok(Expiry::AtMs(if to - from > MINUTE_MS { to } else { from })),
    }
}

/// Like `period_in`, and also reads the forms that depend on `now`. `shift` applies a duration to it.
fn relative(
    text: &str,
    now: &DateTime<impl TimeZone>,
    shift: fn(u64, u64) -> u64,
) -> Result<(u64, u64), String> {
    let (text, today) = (text.trim().to_ascii_lowercase(), now.date_naive());
    if let Some(ms) = duration_ms(&text).or((text == "now").then_some(0)) {
        let at = shift(now.timestamp_millis().try_into().unwrap_or(0), ms);
        return Ok((at, at));
    }
    let (day, clock) = match text.split_once(' ').unwrap_or((&text, "")) {
        ("today", clock) => (Some(today), clock),
        ("yesterday", clock) => (today.pred_opt(), clock),
        ("tomorrow", clock) => (today.succ_opt(), clock),
        _ => (matches!(text.find(':'), Some(1 | 2)).then_some(today), text.as_str()),
    };
    let absolute = day.map_or_else(|| clock.to_owned(), |day| format!("{day} {clock}"));
    period_in(&absolute, &now.timezone()).map_err(|why| {
        if why == FORMS { format!("{FORMS}, or 14:00, today, or a duration such as 2h") } else { why }
    })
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

/// Names the local zone, for the line below a table.
pub fn zone() -> String {
    let linked = || Some(std::fs::read_link("/etc/localtime").ok()?.to_str()?.to_owned());
    let path = std::env::var("TZ").ok().or_else(linked).unwrap_or_default();
    match path.rsplit("zoneinfo/").next().unwrap_or_default().trim_start_matches(':') {
        "" => Local::now().format("UTC%:z").to_string(),
        name => name.to_owned(),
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
    fn relative_times_use_the_local_day() {
        let now = DateTime::parse_from_rfc3339("2026-12-24T00:30:00+01:00").unwrap();
        let read = |text| relative(text, &now, u64::saturating_sub);
        for (text, same) in [
            ("Today", "2026-12-24"),
            ("yesterday 14:00", "2026-12-23 14:00"),
            ("9:15", "2026-12-24 09:15"),
            ("2026-01-02T03:04:05Z", "2026-01-02 04:04:05"),
        ] {
            assert_eq!(read(text).unwrap(), period_in(same, &now.timezone()).unwrap(), "{text}");
        }
        assert_eq!(read("now").unwrap().0 - read("2h").unwrap().0, 7_200_000);
        assert!(["", "2", "today x", "soon"].into_iter().all(|text| read(text).is_err()));
    }

    #[test]
    fn expiry_includes_a_day_but_not_a_minute() {
        assert_eq!(expiry("2026-12-24Z"), Ok(Expiry::AtMs(since("2026-12-25Z").unwrap())));
        assert_eq!(expiry("2026-12-24Z"), expiry("2026-12-25 00:00Z"));
        assert!(expiry("9999999d").is_err());
    }

    #[test]
    fn at_takes_relative_times_and_is_never_empty() {
        let length_ms = |text| period(text).map(|(from, to)| to - from);
        assert_eq!(["yesterday 14:00", "2h"].map(length_ms), [Ok(60_000), Ok(1)]);
    }

    #[test]
    fn printed_time_can_be_passed_to_at() {
        assert_eq!(period(&local("2026-12-24T14:00:05.250Z")), period("2026-12-24T14:00:05Z"));
    }
}
