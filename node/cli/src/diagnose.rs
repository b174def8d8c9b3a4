//! `pontoon diagnose`: shows the recent attempts of one peer with their remedies, or lists the failures of all peers.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use node_api::diagnose::{Attempt, Attempts, LIMITS};
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, agreeing, or_dash};
use node_api::{rows, table};
use node_control::call;

use super::Context;

#[derive(Debug, Args)]
pub struct DiagnoseArgs {
    /// An identity or a part of it, an outer address with or without a port, an inner address, or a connection [default: list the failures of all peers]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub peer: Option<String>,
}

pub fn execute(args: DiagnoseArgs, context: &Context) -> Result<Exit, UserError> {
    let found = context.call(call::Attempts { peer: args.peer })?;
    context.out.document(&found, text, rows)?;
    for missing in &found.missing_nodes {
        context.out.warn(&format!("warning: the attempts of {} are missing: {}", missing.node, missing.why));
    }
    Ok(if found.peer.is_some() && found.attempts.is_empty() && found.denied.is_empty() {
        Exit::NotFound
    } else {
        Exit::Done
    })
}

fn text(found: &Attempts) -> String {
    let mut text = match (&found.peer, found.attempts.is_empty()) {
        (Some(_), true) if !found.denied.is_empty() => "no recent attempts\n".to_owned(),
        (Some(peer), true) => checklist(peer),
        (Some(_), false) => found.attempts.iter().map(paragraph).collect::<Vec<_>>().join("\n"),
        (None, true) => "no failed attempts since the nodes started\n".to_owned(),
        (None, false) => {
            table(found).table() + "\nfor details and remedies: pontoon diagnose PEER-OR-ADDRESS\n"
        }
    };
    if found.omitted > 0 {
        text += &format!("{} not shown\n", agreeing(found.omitted, "older attempt is", "older attempts are"));
    }
    // These counts are not about one peer, but may explain why none of its attempts is known.
    let shows_counts = found.peer.is_none() || found.attempts.is_empty();
    if found.unrecorded > 0 && shows_counts {
        text += &format!(
            "{} only counted because of the rate limit\n",
            agreeing(
                found.unrecorded,
                "refused packet from an unverified address was",
                "refused packets from unverified addresses were"
            )
        );
    }
    if !found.beyond_limits.is_empty() && shows_counts {
        text += &beyond_limits(found);
    }
    text + &super::access::denied_text(&found.denied)
}

fn beyond_limits(found: &Attempts) -> String {
    let line = |(reason, what): (&str, &str)| {
        found.beyond_limits.get(reason).map(|count| format!("  {count:>9}  {reason:<12}  {what}\n"))
    };
    let lines: String = LIMITS.into_iter().filter_map(line).collect();
    format!("dropped since the nodes started:\n{lines}")
}

fn checklist(peer: &str) -> String {
    format!(
        "no recent attempt of {peer:?} is known
check:
  - the peer may fail before it sends its identity: run pontoon diagnose with its outer address, or with no argument
  - a peer that goes silent appears after 30 s
  - the peer must connect to a service address (pontoon status), and UDP 500 and 4500 must reach the nodes
  - it may have connected long ago (pontoon sas); a node forgets its attempts when it restarts
"
    )
}

fn paragraph(attempt: &Attempt) -> String {
    let mut peer = attempt.peer_id.clone().unwrap_or_else(|| "no identity yet".to_owned());
    peer.extend(attempt.ike_id.iter().map(|id| format!(" (IKE identity {id})")));
    peer.extend(attempt.peer_address.map(|address| format!(" at {address}")));
    peer.extend(attempt.connection.iter().map(|name| format!(", connection {name}")));
    let mut text = format!("{}  {}  {peer}\n", seconds(&attempt.at), result(attempt));
    let why =
        attempt.notify.as_ref().map_or(attempt.why.clone(), |notify| format!("{} ({notify})", attempt.why));
    let mut seen = format!("on {}", attempt.node);
    if attempt.count > 1 {
        seen = format!("{} times since {}, last {seen}", attempt.count, seconds(&attempt.first_at));
    }
    if attempt.initiator == "us" {
        seen += ", initiated by the gateway";
    }
    let lines = [
        ("what", Some(&why)),
        ("peer", attempt.offered.as_ref()),
        ("gateway", attempt.accepted.as_ref()),
        ("fix", attempt.fix.as_ref()),
        ("seen", Some(&seen)),
    ];
    text.extend(lines.into_iter().filter_map(|(label, line)| Some(format!("  {label:<8} {}\n", line?))));
    text
}

fn table(found: &Attempts) -> Rows {
    table!(for it in &found.attempts =>
        "last" = seconds(&it.at),
        "count>" = it.count,
        "peer" = or_dash(&it.peer_id),
        "address" = or_dash(&it.peer_address),
        "connection" = or_dash(&it.connection),
        "cause" = result(it),
        "why" = it.why,
    )
}

fn rows(found: &Attempts) -> Rows {
    rows!(for it in &found.attempts =>
        at, first_at, count, node, peer_id, peer_address, connection, initiator, cause, why, notify, offered,
        accepted, fix
    )
}

fn result(attempt: &Attempt) -> String {
    attempt.cause.clone().unwrap_or_else(|| "connected".to_owned())
}

/// Removes the fraction of a second from an RFC 3339 time.
fn seconds(time: &str) -> String {
    time.split_once('.').map_or_else(|| time.to_owned(), |(whole, _)| format!("{whole}Z"))
}
