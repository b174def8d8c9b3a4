//! Imports strongSwan's `swanctl.conf` by translating it to the model of a `gateway.toml`.
//!
//! ```text
//!   swanctl.conf + includes ──grammar──> Section ──keys──> ignored and rejected keys
//!   strongswan.conf ─────────────────────────┴─────write──> model ──> validation
//!                                                    └──> gateway.toml + files
//! ```
//!
//! The generated `gateway.toml` is what is replicated and shown. It admits the peers that strongSwan would admit, to the
//! same networks; what is narrower gets a warning, and anything else is an error. The model is validated even if the
//! translation has errors.

mod credentials;
pub(super) mod grammar;
mod inheritance;
mod keys;
mod merge;
mod proposals;
mod repeats;
mod text;
pub(super) mod unused;
mod values;
mod write;

use std::net::IpAddr;
use std::path::Path;

pub(super) use credentials::CredentialDirs;
use grammar::Section;
use ipsec::policy::Dialect;
pub use keys::table;
pub use text::is_swanctl;
pub(super) use values::{decode_secret, list};
use write::DaemonSettings;

use super::parallel::in_parallel;
use super::source::{GatewaySource, Loaded};
use crate::diagnostic::{Code, Diagnostic};
use crate::files::Files;
use crate::notes::{Format, Notes};

/// Reads a `swanctl.conf`, its includes, and the certificates, keys and CRLs in the directories next to it.
/// `service` holds the outside service addresses, if the caller knows them.
pub fn load(path: &Path, text: String, dialect: Dialect, service: &[IpAddr]) -> Loaded {
    let mut files = Files::default();
    let whole = grammar::parse(&mut files, path, &text);
    repeats::report(&whole, &mut files);
    let base = path.parent().unwrap_or(Path::new(""));
    translate(files, whole, Format::Swanctl, base, CredentialDirs::of(base), dialect, service)
}

/// Translates a tree in the vocabulary of `swanctl.conf` whose spans point into `files`. File names are relative to
/// `base`. Despite errors, the source holds everything that could be translated.
pub(super) fn translate(
    mut files: Files,
    whole: Section,
    format: Format,
    base: &Path,
    folders: CredentialDirs,
    dialect: Dialect,
    service: &[IpAddr],
) -> Loaded {
    let (mut diagnostics, notes) = (files.notes.take(), Notes::new(format.clone()));
    // An `ipsec.conf` may lack connections only because they were refused.
    if matches!(format, Format::Swanctl) || !diagnostics.iter().any(Diagnostic::is_error) {
        check_not_empty(&whole, &files, dialect, &notes);
    }
    folders.report_unreadable(&notes);
    let daemon = DaemonSettings::find(base, &mut files);
    let ((of_keys, accepted), written) = in_parallel(
        || keys::check(&whole, format),
        || write::gateway(&whole, &daemon, folders, dialect, service, &notes),
    );
    diagnostics.extend(of_keys.into_iter().chain(notes.take()));
    unused::report(written.unused, accepted, &mut files, &mut diagnostics);
    let mut source = GatewaySource { toml: written.toml, files: written.files }.with_dialect(dialect);
    let ((), (gateway, validated)) = in_parallel(
        || text::hide_secrets(&mut files, [whole, daemon.root], &diagnostics),
        || source.check(&written.model, notes, base),
    );
    let report = files.into_report(merge::merge(diagnostics, validated));
    Loaded { source, gateway: gateway.filter(|_| !report.has_errors()), report }
}

/// Reports a file without connections. Only one that holds nothing but secrets may be meant that way.
fn check_not_empty(whole: &Section, files: &Files, dialect: Dialect, notes: &Notes) {
    if whole.section("connections").is_some_and(|connections| !connections.sections.is_empty()) {
        return;
    }
    let only_secrets = matches!(whole.sections.as_slice(), [(name, all)] if name == "secrets" && !all.sections.is_empty())
        && !files.shown.split(|c| *c == b'\n').any(|line| line.trim_ascii_start().starts_with(b"include"));
    let report = if only_secrets || dialect < Dialect::V2 { Notes::warning } else { Notes::error };
    report(notes, Code::Missing, &(0..0), "the file defines no connection, so applying it would remove all")
        .ipsec_conf_help("check that a conn section has  auto=add  and that each include matches a file")
        .help("check the spelling of  connections { … }  and that each include matches a file");
}

#[cfg(test)]
mod tests;
