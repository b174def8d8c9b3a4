//! Imports strongSwan's `swanctl.conf` by translating it to a `gateway.toml`.
//!
//! ```text
//!   swanctl.conf + includes ──grammar──> Section ──keys──> ignored and rejected keys
//!   strongswan.conf ─────────────────────────┴─────write──> gateway.toml + files ──> compile ──> messages
//! ```
//!
//! The generated `gateway.toml` is what is replicated and shown. It admits the peers that strongSwan would admit, to the
//! same networks; what is narrower gets a warning, and anything else is an error. It is compiled even if the translation
//! has errors, and its diagnostics are mapped back to their locations in `swanctl.conf`.

mod credentials;
pub(super) mod grammar;
mod inheritance;
mod keys;
mod messages;
mod proposals;
mod text;
mod words;
mod write;

use std::path::Path;

pub(super) use credentials::CredentialDirs;
use grammar::{Section, Text};
use ipsec::policy::Dialect;
pub use keys::table;
pub use text::{decode, is_swanctl};
pub(super) use words::decode_secret;
use write::DaemonSettings;

use super::diagnostic::{Code, Diagnostic, Report};
use super::parallel::in_parallel;
use super::source::{GatewaySource, Loaded};

/// Reads a `swanctl.conf`, its includes, and the certificates, keys and CRLs in the directories next to it.
pub fn load(path: &Path, text: String, dialect: Dialect) -> Loaded {
    let (text, whole, diagnostics) = grammar::parse(path, text);
    let base = path.parent().unwrap_or(Path::new(""));
    translate(text, whole, diagnostics, base, CredentialDirs::of(base), dialect)
}

/// Translates a tree in the vocabulary of `swanctl.conf` whose spans point into `text`. `diagnostics` are those of its
/// parser, and file names are relative to `base`. Despite errors, the source holds everything that could be translated.
pub(super) fn translate(
    mut text: Text,
    whole: Section,
    mut diagnostics: Vec<Diagnostic>,
    base: &Path,
    folders: CredentialDirs,
    dialect: Dialect,
) -> Loaded {
    let mut notes = Vec::from_iter(check_not_empty(&whole, &text, dialect));
    let daemon = DaemonSettings::find(base, &mut text);
    let ((), written) = in_parallel(
        || keys::check(&whole, &mut diagnostics),
        || write::gateway(&whole, &daemon, folders, dialect, &mut notes),
    );
    diagnostics.extend(notes);
    let mut source = GatewaySource { toml: written.toml, files: written.files }.with_dialect(dialect);
    let (shown, (gateway, compiled)) = in_parallel(
        || {
            let shown = text::masked(&text.all, [&whole, &daemon.root], &diagnostics);
            drop(whole);
            shown
        },
        || source.complete(base),
    );
    let diagnostics = messages::combine(diagnostics, compiled, &written.source_map);
    let gateway = gateway.filter(|_| !diagnostics.iter().any(Diagnostic::is_error));
    Loaded { source, report: Report::joined(text.files, shown, diagnostics), gateway }
}

/// Reports a file without connections. Only one that holds nothing but secrets may be meant that way.
fn check_not_empty(whole: &Section, text: &Text, dialect: Dialect) -> Option<Diagnostic> {
    if whole.section("connections").is_some_and(|connections| !connections.sections.is_empty()) {
        return None;
    }
    let only_secrets = matches!(whole.sections.as_slice(), [(name, all)] if name == "secrets" && !all.sections.is_empty())
        && !text.all.lines().any(|line| line.trim_start().starts_with("include"));
    let report = if only_secrets || dialect < Dialect::V2 { Diagnostic::warning } else { Diagnostic::error };
    let diagnostic =
        report(Code::Missing, 0..0, "the file defines no connection, so applying it would remove all");
    Some(diagnostic.help("check the spelling of  connections { … }  and that each include matches a file"))
}

#[cfg(test)]
mod tests;
