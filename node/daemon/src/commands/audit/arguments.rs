//! Fits the arguments of a call into one audit record. They are not validated yet, so they can have any length.

use std::collections::HashSet;

use node_api::output::cell;
use node_control::AuditArguments;
use raft::state::AuditArgument;
use serde_json::Value;

/// Bytes of all values in a record. The rest of `AUDIT_RECORD_LEN_MAX` is for their names and the other fields.
pub const VALUES_LEN_MAX: usize = 2_800;
/// Follows a text that was cut, before its full length.
const CUT: &str = "… (";

/// Formats the arguments that were given. If they do not fit, the longest are cut, so padding one hides no other.
pub fn fit(arguments: &AuditArguments) -> Vec<AuditArgument> {
    let given = arguments.iter().filter(|(_, it)| !it.is_null() && !it.as_array().is_some_and(Vec::is_empty));
    let mut all: Vec<_> = given.map(|(name, value)| argument(name, text(value))).collect();
    all.sort_by_key(|it| it.value.len());
    let count = all.len();
    let mut room = VALUES_LEN_MAX;
    for (index, argument) in all.iter_mut().enumerate() {
        argument.value = printable(&argument.value, room / (count - index));
        room = room.saturating_sub(argument.value.len());
    }
    all
}

/// Returns false if `fit` has kept the whole value.
pub fn may_be_cut(argument: &AuditArgument) -> bool {
    argument.value.contains(CUT)
}

pub fn argument(name: &str, value: String) -> AuditArgument {
    AuditArgument { name: name.to_owned(), value }
}

/// Escapes what a terminal would interpret. A text is cut after `len_max` bytes, and then ends with its full length.
pub fn printable(text: &str, len_max: usize) -> String {
    let mut shown = String::new();
    for character in text.chars() {
        match character {
            _ if shown.len() >= len_max => return format!("{shown}{CUT}{} bytes)", text.len()),
            '"' | '\'' | '\\' => shown.push(character),
            _ => shown.extend(character.escape_debug()),
        }
    }
    shown
}

/// Formats a value. A list loses its duplicates, in any letter case.
fn text(value: &Value) -> String {
    let Some(items) = value.as_array() else { return cell(value) };
    let mut seen = HashSet::new();
    let distinct = items.iter().map(cell).filter(|item| seen.insert(item.to_ascii_lowercase()));
    distinct.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn padding_hides_no_group() {
        let repeated = [["staff", "STAFF"].repeat(1_000), vec!["admins"]].concat();
        let fitted = fit(&vec![("accept_risk", json!(["x".repeat(9_000)])), ("groups", json!(repeated))]);
        assert_eq!(fitted[0], argument("groups", "staff,admins".into()));
        assert!(may_be_cut(&fitted[1]) && fitted[1].value.len() < VALUES_LEN_MAX + 32);
    }

    #[test]
    fn longest_valid_name_and_groups_are_kept() {
        let groups: Vec<String> = (0..32).map(|number| format!("{number:064}")).collect();
        let fitted = fit(&vec![("name", json!("n".repeat(256))), ("groups", json!(groups))]);
        assert!(!fitted.iter().any(may_be_cut));
    }
}
