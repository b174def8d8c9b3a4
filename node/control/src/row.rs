//! What the table in `call` states about each call, as data for the HTTPS API and the audit trail.

use schemars::{Schema, SchemaGenerator};

#[derive(Debug)]
pub struct Row {
    /// The name of the enum, such as `UserCall`.
    pub(crate) group: &'static str,
    pub(crate) name: &'static str,
    pub has_arguments: bool,
    pub privilege: Privilege,
    pub audit: Audit,
    pub request: fn(&mut SchemaGenerator) -> Schema,
    pub response: fn(&mut SchemaGenerator) -> Schema,
}

/// The least privilege that a call needs. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Privilege {
    /// Reads state, but no secret and no fingerprint of one.
    Viewer,
    /// Manages users and tunnels, and drains nodes.
    Operator,
    /// Changes the configuration and the members, and exports keys.
    Admin,
    /// Access to the control socket. No token has it.
    Local,
}

/// Whether a call leaves an audit record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audit {
    Never,
    /// The call runs only after its record is committed.
    Committed,
    /// Like `Committed`, but the control socket may make the call without a quorum. The record is then committed later.
    Offline,
}

/// The names and values in the `audit(…)` of a row.
pub type AuditArguments = Vec<(&'static str, serde_json::Value)>;

impl Privilege {
    pub fn name(self) -> &'static str {
        ["viewer", "operator", "admin", "local"][self as usize]
    }
}

impl Row {
    /// Returns the name in URLs and audit records, such as `config_apply` or `user/list`.
    pub fn path(&self) -> String {
        match self.group.trim_end_matches("Call") {
            "" => snake_case(self.name),
            group => format!("{}/{}", snake_case(group), snake_case(self.name)),
        }
    }
}

fn snake_case(name: &str) -> String {
    let mut text = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !text.is_empty() {
            text.push('_');
        }
        text.push(letter.to_ascii_lowercase());
    }
    text
}
