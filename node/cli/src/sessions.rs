//! `pontoon sessions`: lists open and past sessions from the history, and says what the list may lack.

use std::collections::HashSet;
use std::net::IpAddr;

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::output::{Format, Rows, agreeing, cell, or_dash};
use node_api::rows;
use node_api::sessions::{NO_END, Period, Session, SessionQuery, Sessions, SessionsPage};
use node_config::units::{format_bytes, format_duration};
use node_control::call;

use super::{Context, time};

#[derive(Debug, Args)]
pub struct SessionsArgs {
    /// Show only sessions of this identity, written in full, in any letter case
    #[arg(long, value_name = "ID")]
    pub peer: Option<String>,
    /// Show only sessions with this inner or outer address
    #[arg(long, value_name = "IP")]
    pub address: Option<IpAddr>,
    /// Show the sessions that snat translated to this port of --address
    #[arg(long, requires = "address")]
    pub port: Option<u16>,
    /// Show only sessions that were open on this day, in this minute or in this second, such as "2026-12-24 14:00";
    /// local time unless it has an offset
    #[arg(long, value_name = "TIME", value_parser = time::period)]
    pub at: Option<(u64, u64)>,
    /// Show only sessions that were open at or after this time; also 14:00, today, yesterday, or 2h for two hours ago
    #[arg(long, value_name = "TIME", value_parser = time::since, conflicts_with = "at")]
    pub since: Option<u64>,
    /// Show only sessions that were open at or before this time, which is written like --since
    #[arg(long, value_name = "TIME", value_parser = time::until, conflicts_with = "at")]
    pub until: Option<u64>,
    /// Show at most this many sessions, latest start first
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
}

pub fn execute(args: SessionsArgs, context: &Context) -> Result<Exit, UserError> {
    let has_end = args.at.is_some() || args.until.is_some();
    let found = fetch(args, context)?;
    context.out.document(&found, |found| table(found, has_end), rows)?;
    if context.out.format != Format::Json {
        let show: fn(&str) -> String =
            if context.out.format == Format::Table { time::local } else { str::to_owned };
        notes(&found, show).iter().for_each(|note| context.out.warn(note));
    }
    Ok(Exit::Done)
}

/// Reads pages until the limit is reached.
fn fetch(args: SessionsArgs, context: &Context) -> Result<Sessions, UserError> {
    let SessionsArgs { peer, address, port, at, since, until, limit } = args;
    let range = since.or(until).map(|_| (since.unwrap_or(0), until.unwrap_or(NO_END)));
    if range.is_some_and(|(from, to)| from > to) {
        return Err(UserError::usage("--since is later than --until"));
    }
    let mut query = SessionQuery { peer, address, port, during_ms: at.or(range), limit, before: None };
    let (mut all, mut seen) = (Sessions::default(), HashSet::new());
    loop {
        let SessionsPage { found, next } = context.call(call::Sessions { query: query.clone() })?;
        all.sessions.extend(found.sessions.into_iter().filter(|session| seen.insert(session.id.clone())));
        add_gaps(&mut all.gaps, found.gaps);
        add_new(&mut all.unanswered, found.unanswered);
        (all.more, all.at, all.copying) = (found.more, found.at, found.copying);
        (query.before, query.limit) = (next, limit.saturating_sub(all.sessions.len() as u32));
        if next.is_none() || query.limit == 0 {
            return Ok(all);
        }
    }
}

/// Joins periods that overlap, because the gap of a backlog ends later on each page. The times sort as text.
fn add_gaps(gaps: &mut Vec<Period>, more: Vec<Period>) {
    gaps.extend(more);
    gaps.sort_by(|a, b| a.from.cmp(&b.from));
    gaps.dedup_by(|later, earlier| {
        let overlaps = later.from.as_ref().is_none_or(|from| *from <= earlier.to);
        if overlaps && later.to > earlier.to {
            earlier.to.clone_from(&later.to);
        }
        overlaps
    });
}

fn add_new<T: PartialEq>(list: &mut Vec<T>, mut items: Vec<T>) {
    items.retain(|item| !list.contains(item));
    list.append(&mut items);
}

fn table(found: &Sessions, has_end: bool) -> String {
    let from = found.at.as_ref().and_then(|at| at.from.as_deref()).map(time::local);
    let period = match (from, found.at.as_ref().filter(|_| has_end).map(|at| time::local(&at.to))) {
        (Some(from), Some(to)) => format!(" between {from} and {to}"),
        (Some(from), None) => format!(" since {from}"),
        (None, Some(to)) => format!(" before {to}"),
        (None, None) => String::new(),
    };
    if found.sessions.is_empty() {
        return format!("no session{period}\n");
    }
    let columns =
        ["peer", "connection", "inner", "outer", "start", "end", "duration>", "in / out>", "nodes", "reason"];
    let mut table = Rows::new(&columns);
    for session in &found.sessions {
        let latest =
            |time: &str, exact: bool| format!("{}{}", if exact { "" } else { "<=" }, time::local(time));
        let bytes = session.bytes_in.zip(session.bytes_out).map(|(received, sent)| {
            let bound = if has_lower_bound(session) { ">=" } else { "" };
            format!("{bound}{} / {bound}{}", format_bytes(received), format_bytes(sent))
        });
        let omitted = if session.outer_addresses_omitted { ",..." } else { "" };
        table.push(vec![
            session.peer_id.clone(),
            session.connection.clone(),
            cell(&session.inner_addresses),
            cell(&session.outer_addresses.iter().map(|it| it.ip()).collect::<Vec<_>>()) + omitted,
            latest(&session.start, session.start_exact),
            session.end.as_ref().map_or("open".to_owned(), |end| latest(end, session.end_exact)),
            format_duration(session.duration_s),
            or_dash(&bytes),
            cell(&session.nodes),
            or_dash(&session.reason),
        ]);
    }
    let heading = if period.is_empty() { period } else { format!("open{period}:\n") };
    format!("{heading}{}time zone: {}\n", table.table(), time::zone())
}

/// Returns whether the session is still open, or some of its bytes were not reported.
fn has_lower_bound(session: &Session) -> bool {
    session.bytes_in.is_some() && !session.bytes_exact
}

fn rows(found: &Sessions) -> Rows {
    rows!(for it in &found.sessions =>
        id, peer_id, connection, inner_addresses, outer_addresses, start, start_exact, end, end_exact,
        duration_s, reason, bytes_in, bytes_out, bytes_exact, nodes
    )
}

/// Returns what the list may lack. `show` formats a time like the list.
fn notes(found: &Sessions, show: fn(&str) -> String) -> Vec<String> {
    let mut notes = Vec::new();
    if found.more {
        notes.push(format!(
            "only the latest {} shown; raise --limit for more",
            agreeing(found.sessions.len(), "session is", "sessions are")
        ));
    }
    if found.sessions.iter().any(|session| session.end.is_some() && has_lower_bound(session)) {
        notes.push(
            "some bytes are lower bounds: an owner failed or restarted before it reported them".to_owned(),
        );
    }
    if found
        .sessions
        .iter()
        .any(|session| !session.start_exact || (session.end.is_some() && !session.end_exact))
    {
        notes.push("some starts or ends were not recorded: they lie at the time shown or earlier".to_owned());
    }
    notes.extend(found.gaps.iter().map(|gap| match &gap.from {
        Some(from) => {
            format!("sessions between {} and {} may be missing", show(from), show(&gap.to))
        }
        None => format!("sessions that ended before {} may be missing", show(&gap.to)),
    }));
    notes.extend(found.unanswered.iter().map(|it| format!("{} was left out: {}", it.node, it.why)));
    notes.extend(
        found.copying.iter().map(|node| format!("{node} has not yet copied the history from all gateways")),
    );
    notes.into_iter().map(|note| format!("note: {note}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_of_several_pages_are_joined_where_they_overlap() {
        let gap = |from: Option<&str>, to: &str| Period { from: from.map(str::to_owned), to: to.to_owned() };
        let mut gaps = vec![gap(None, "1"), gap(Some("3"), "5")];
        add_gaps(&mut gaps, vec![gap(None, "1"), gap(Some("4"), "6")]);
        assert_eq!(gaps, [gap(None, "1"), gap(Some("3"), "6")]);
    }
}
