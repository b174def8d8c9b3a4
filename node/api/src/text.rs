//! Short texts derived from API documents, shared by the command line and the status page.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;

use super::Status;

/// Returns the one-line summary.
pub fn headline(status: &Status) -> String {
    let quorum = &status.quorum;
    if status.cluster.is_none() {
        return format!("not a member: {} belongs to no cluster", status.node);
    }
    if quorum.voters == 0 {
        return format!("joining: {} has not received the cluster state yet", status.node);
    }
    if status.is_removed() {
        return format!("REMOVED: {} is no longer a member of the cluster.", status.node);
    }
    if status.is_taken_out() {
        return format!(
            "TAKEN OUT: the disk or the links of {} are faulty. Other nodes serve its segments.",
            status.node
        );
    }
    if status.lacks_quorum() {
        return format!(
            "NO QUORUM: this node sees {} of {} voters. It owns no segments and sends no traffic.",
            quorum.up, quorum.voters
        );
    }
    let noun = if quorum.voters == 1 { "node" } else { "nodes" };
    let more = match quorum.spare {
        0 => "none may fail".to_owned(),
        1 => "one more may fail".to_owned(),
        spare => format!("{spare} more may fail"),
    };
    let lagging = match quorum.lagging {
        0 => String::new(),
        lagging => format!(", {lagging} not replicating"),
    };
    format!("{} of {} {noun} up{lagging}: {more}", quorum.up, quorum.voters)
}

/// Joins the first `max` items, and counts the rest.
pub fn abridged(items: &[String], max: usize, separator: &str) -> String {
    match items.len().saturating_sub(max) {
        0 => items.join(separator),
        more => format!("{}{separator}and {more} more", items[..max].join(separator)),
    }
}

/// Returns the text of a health code with several findings. One that is found twice, as for two sides on one device, is
/// named once.
pub fn findings(items: &[String]) -> String {
    const NAMED_MAX: usize = 5;
    let mut seen = BTreeSet::new();
    let distinct: Vec<String> = items.iter().filter(|item| seen.insert(*item)).cloned().collect();
    abridged(&distinct, NAMED_MAX, "; ")
}

/// Returns the JSON name of an enum value.
pub fn variant_name<T: Serialize>(value: &T) -> String {
    match serde_json::to_value(value) {
        Ok(Value::String(word)) => word,
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_finding_is_named_once() {
        assert_eq!(
            findings(&["eth0 is down", "no route", "eth0 is down"].map(String::from)),
            "eth0 is down; no route"
        );
    }
}
