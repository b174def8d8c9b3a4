//! `pontoon access`, and the lines about access rules in `config diff` and `diagnose`.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use node_api::access::{Access, AccessChange, ConnectionAccess, DeniedTraffic};
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, counted};
use node_api::rows;
use node_api::text::abridged;
use node_control::call;

use super::Context;

/// The names, networks or tunnels in one list of the text output. JSON has all.
const LISTED_MAX: usize = 20;

#[derive(Debug, Args)]
pub struct AccessArgs {
    /// A user name, or the identity of any peer
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    user: String,
    /// Check this destination: exit with 0 if it is allowed, and with 6 if not
    #[arg(value_name = "ADDRESS[:PORT]")]
    destination: Option<String>,
}

pub fn execute(AccessArgs { user, destination }: AccessArgs, context: &Context) -> Result<Exit, UserError> {
    let access = context.call(call::Access { user, destination })?;
    context.out.document(&access, text, grant_rows)?;
    Ok(if access.allowed == Some(false) { Exit::Dangerous } else { Exit::Done })
}

pub fn changes_text(changes: &[AccessChange]) -> String {
    let mut text = String::new();
    for AccessChange { who, gains, loses } in changes {
        text += &format!("access of {}:\n", abridged(who, LISTED_MAX, ", "));
        for (verb, list) in [("gains", gains), ("loses", loses)].into_iter().filter(|it| !it.1.is_empty()) {
            text += &format!("  {verb} access {}\n", abridged(list, LISTED_MAX, ", "));
        }
    }
    text
}

pub fn denied_text(denied: &[DeniedTraffic]) -> String {
    if denied.is_empty() {
        return String::new();
    }
    let line = |it: &DeniedTraffic| {
        let last = if it.destinations.is_empty() { "" } else { ", last to " };
        let (packets, destinations) = (counted(it.packets, "packet"), it.destinations.join(", "));
        format!("{}, connection {}: {packets}{last}{destinations}", it.peer_id, it.connection)
    };
    let lines = abridged(&denied.iter().map(line).collect::<Vec<_>>(), LISTED_MAX, "\n  ");
    format!("\ndenied by the access rules (see pontoon access PEER):\n  {lines}\n")
}

fn text(access: &Access) -> String {
    let user = &access.user;
    let mut text = match (&access.destination, access.allowed) {
        (Some(to), Some(true)) => format!("allowed: {user} may reach {to}\n"),
        (Some(to), _) => format!("denied: {user} may not reach {to}\n"),
        (None, _) => format!("{user} is {}connected\n", if access.connected { "" } else { "not " }),
    };
    for ConnectionAccess { connection, groups, grants } in &access.connections {
        let groups = if groups.is_empty() { "none".to_owned() } else { groups.join(", ") };
        text += &format!("connection {connection}, groups: {groups}\n");
        let width = grants.iter().map(|it| it.network.len()).max().unwrap_or(0);
        for it in grants {
            let rule = it.rule.as_ref().map_or("access = \"all\"".to_owned(), |name| format!("rule {name}"));
            text += &format!("  {:<4}  {:<width$}  {rule}\n", it.direction, it.network);
        }
        if grants.is_empty() {
            text += "  no rule applies\n";
        }
    }
    text.extend(access.notices.iter().map(|notice| format!("note:  {notice}\n")));
    text
}

fn grant_rows(access: &Access) -> Rows {
    let grants = access.connections.iter().flat_map(|on| on.grants.iter().map(move |it| (it, on)));
    rows!(for it, on in grants => connection = on.connection, direction, network, rule)
}
