//! Imports strongSwan's `swanctl.conf` by translating it to a `gateway.toml`.
//!
//! ```text
//!   swanctl.conf + includes ──grammar──> Section ──keys──> ignored and rejected keys
//!                                           └─────write──> gateway.toml + files ──> compile
//! ```
//!
//! The generated `gateway.toml` is what is replicated and shown. It is validated only if the translation had no errors,
//! and its diagnostics are mapped back to their locations in `swanctl.conf`.

mod credentials;
pub(super) mod grammar;
mod keys;
mod words;
mod write;

use std::ops::Range;
use std::path::Path;

use ipsec::policy::Dialect;

use super::diagnostic::{Diagnostic, Report};
use super::source::{GatewaySource, Loaded};
use grammar::{Section, Text};

pub use keys::table;

/// Detects the format: swanctl opens a section with `name {`, TOML with `[name]`.
pub fn is_swanctl(text: &str) -> bool {
    let lines = || text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    let opens = |line: &str| {
        let section = line.split_once('{').is_some_and(|(name, rest)| {
            let name = name.split(':').next().unwrap_or_default().trim();
            let named = !name.is_empty()
                && name.bytes().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_'));
            named && rest.trim().is_empty()
        });
        // `include = ...` is a TOML key.
        let pattern = line.strip_prefix("include").filter(|rest| rest.starts_with([' ', '\t']));
        section || pattern.is_some_and(|pattern| !pattern.trim_start().starts_with('='))
    };
    lines().any(opens) && !lines().any(|line| line.starts_with('['))
}

/// Reads a `swanctl.conf`, its includes, and the certificates, keys and CRLs in the directories next to it.
pub fn load(path: &Path, text: String, dialect: Dialect) -> Loaded {
    let (text, whole, diagnostics) = grammar::parse(path, text);
    translate(text, &whole, diagnostics, path.parent().unwrap_or(Path::new("")), dialect)
}

/// Translates a tree in the vocabulary of `swanctl.conf` whose spans point into `text`. `diagnostics` are those of its
/// parser, and file names are relative to `base`. Despite errors, the source holds everything that could be translated.
pub(super) fn translate(
    text: Text,
    whole: &Section,
    mut diagnostics: Vec<Diagnostic>,
    base: &Path,
    dialect: Dialect,
) -> Loaded {
    for (name, section) in &whole.sections {
        keys::check_top_level_section(name, section, &mut diagnostics);
    }
    let written = write::gateway(whole, base, &mut diagnostics);
    let is_valid = !diagnostics.iter().any(Diagnostic::is_error);
    let mut source = GatewaySource { toml: written.toml, files: written.files }.with_dialect(dialect);
    let mut gateway = None;
    if is_valid {
        let (compiled, found) = source.complete(base);
        gateway = compiled;
        let place = |diagnostic: Diagnostic| Diagnostic {
            span: origin(&written.source_map, &diagnostic.span),
            ..diagnostic
        };
        diagnostics.extend(found.into_iter().map(place));
    }
    let mut unique: Vec<Diagnostic> = Vec::new();
    // Report a problem once even if several sections inherit it.
    for mistake in diagnostics {
        if !unique.contains(&mistake) {
            unique.push(mistake);
        }
    }
    let shown = masked(&text, whole);
    Loaded { source, report: Report::joined(text.files, shown, unique), gateway }
}

/// Maps a span of the generated `gateway.toml` to `swanctl.conf`, using the smallest enclosing piece.
fn origin(places: &[(Range<usize>, Range<usize>)], span: &Range<usize>) -> Range<usize> {
    let around = places.iter().filter(|(piece, _)| piece.contains(&span.start));
    around.min_by_key(|(piece, _)| piece.len()).map_or(0..0, |(_, origin)| origin.clone())
}

/// Replaces secrets with asterisks: parsed ones, and anything that looks like one in text with syntax errors.
fn masked(text: &Text, whole: &Section) -> String {
    const SECRETS: [&str; 2] = ["secret", "pin"];
    fn collect(section: &Section, spans: &mut Vec<Range<usize>>) {
        let secrets = section.values.iter().filter(|(key, _)| SECRETS.contains(&key.as_str()));
        spans.extend(secrets.map(|(_, value)| value.span.clone()));
        section.sections.iter().for_each(|(_, inner)| collect(inner, spans));
    }
    let mut spans = Vec::new();
    collect(whole, &mut spans);
    let mut start = 0;
    for line in text.all.split_inclusive('\n') {
        for key in SECRETS {
            for (at, _) in line.match_indices(key) {
                let behind = line[at + key.len()..].trim_start();
                if let Some(value) = behind.strip_prefix('=') {
                    spans.push(start + line.len() - value.len()..start + line.len());
                }
            }
        }
        start += line.len();
    }
    let mut bytes = text.all.as_bytes().to_vec();
    for span in spans {
        for byte in bytes.get_mut(span).into_iter().flatten().filter(|byte| !byte.is_ascii_whitespace()) {
            *byte = b'*';
        }
    }
    // Characters are replaced completely or not at all, so the result is valid UTF-8.
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests;
