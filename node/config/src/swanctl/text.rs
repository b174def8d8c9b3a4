//! A settings file as text: how it is recognized, and how it is shown without its secrets.

use std::ops::Range;

use super::grammar::{SECRET_KEYS, Section, is_name};
use super::keys::READ;
use super::unused::Locations;
use crate::diagnostic::{Code, Diagnostic};
use crate::files::{Files, statements};

/// Detects the format: swanctl opens a section with `name {`, TOML with `[name]`.
pub fn is_swanctl(text: &str) -> bool {
    // `name` or `name : one, two.three`
    let is_heading = |text: &str| {
        let mut names = text.split([':', ',']).map(str::trim);
        names.all(|name| !name.is_empty() && name.chars().all(|c| is_name(c) || c == '.'))
    };
    let mut before = "";
    let opens = |line| {
        let (line, before): (&str, &str) = (line, std::mem::replace(&mut before, line));
        let section = line
            .split_once('{')
            .is_some_and(|(name, _)| is_heading(if name.is_empty() { before } else { name }));
        // `include = ...` is a TOML key.
        let pattern = line.strip_prefix("include").filter(|rest| rest.starts_with([' ', '\t']));
        section || pattern.is_some_and(|pattern| !pattern.trim_start().starts_with('='))
    };
    !statements(text).any(|line| line.starts_with('[')) && statements(text).any(opens)
}

/// Returns the offset that follows the first `secret =` or `pin =` in a text.
pub fn secret_assignment(text: &str) -> Option<usize> {
    let is_key = |at: &usize| {
        let name =
            text[..*at].trim_end().rsplit(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default();
        SECRET_KEYS.iter().any(|key| key.eq_ignore_ascii_case(name))
    };
    text.match_indices('=').map(|(at, _)| at).find(is_key).map(|at| at + 1)
}

/// Replaces secrets with asterisks: parsed ones, and anything that may be a mistyped one.
pub fn hide_secrets(files: &mut Files, trees: [Section; 2], diagnostics: &[Diagnostic]) {
    let mut spans = Vec::new();
    trees.iter().for_each(|tree| collect(tree, false, &mut spans));
    let unknown =
        diagnostics.iter().filter(|it| it.code == Code::UnknownKey).map(|it| it.span.clone()).collect();
    for (name, section) in trees.iter().flat_map(|tree| &tree.sections) {
        if READ.contains(&name.as_str()) {
            collect_unknown(section, &unknown, &mut spans);
        } else {
            // The other values may be inherited. `unused` hides those that are not.
            collect_replaced(section, &mut spans);
        }
    }
    let mut broken: Vec<usize> =
        diagnostics.iter().filter(|it| it.code == Code::Syntax).map(|it| it.span.start).collect();
    broken.sort_unstable();
    let (mut start, mut in_secrets) = (0, false);
    for line in String::from_utf8_lossy(&files.shown).split_inclusive('\n') {
        let end = start + line.len();
        let is_broken = broken.get(broken.partition_point(|at| *at < start)).is_some_and(|at| *at < end);
        let first = line.trim_start();
        if ["secrets", "connections", "pools", "authorities"].iter().any(|name| first.starts_with(name)) {
            in_secrets = first.starts_with("secrets");
        }
        if let Some(at) = secret_assignment(line) {
            spans.push(start + at..end);
        } else if is_broken && !first.starts_with("secrets") && (in_secrets || line.contains("secret")) {
            spans.push(start..end);
        }
        start = end;
    }
    spans.into_iter().for_each(|span| files.hide(span));
}

/// Collects the locations of secrets, including replaced ones. Below `secrets`, that is any value but an identity or a file name.
fn collect(section: &Section, in_secrets: bool, spans: &mut Vec<Range<usize>>) {
    for (key, value) in section.values.iter().chain(&section.replaced) {
        // Several words may be an identity or a file with its key, as in `ipsec.secrets`.
        let is_name = (key.starts_with("id") || key == "file") && !value.text.contains(' ');
        if SECRET_KEYS.contains(&key.as_str()) || in_secrets && !is_name {
            spans.push(value.span.clone());
        }
    }
    section.sections.iter().for_each(|(name, inner)| collect(inner, in_secrets || name == "secrets", spans));
}

/// Collects all values below the sections whose names are at the `unknown` locations. Their keys were never checked.
fn collect_unknown(section: &Section, unknown: &Locations, spans: &mut Vec<Range<usize>>) {
    if unknown.contains(&section.span) {
        section.walk(&mut |_, _, value| spans.push(value.span.clone()));
        collect_replaced(section, spans);
    } else {
        section.sections.iter().for_each(|(_, inner)| collect_unknown(inner, unknown, spans));
    }
}

fn collect_replaced(section: &Section, spans: &mut Vec<Range<usize>>) {
    spans.extend(section.replaced.iter().map(|(_, value)| value.span.clone()));
    section.sections.iter().for_each(|(_, inner)| collect_replaced(inner, spans));
}
