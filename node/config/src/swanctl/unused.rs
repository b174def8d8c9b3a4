//! Enforces that every setting is translated or named in a diagnostic.
//!
//! A setting is known by its location. The translation records the location of everything that it writes, and of each
//! setting whose meaning holds without a key of its own. All others get a warning here, unless they already have a
//! diagnostic. A branch of the translation that forgets a setting therefore cannot drop it silently.

use std::collections::HashSet;
use std::ops::Range;

use super::grammar::{Section, Value};
use super::keys::READ;
use super::values::is_yes;
use crate::diagnostic::{Code, Diagnostic};
use crate::files::Files;
use crate::notes::Notes;

pub type Locations = HashSet<Range<usize>>;

/// The hint for a known setting that is not used.
pub const NO_EFFECT: &str = "it has no effect in combination with the other settings";

/// A setting that the translation does not contain.
pub struct Unused {
    name: String,
    span: Range<usize>,
    help: &'static str,
    /// The key is not known, so its value may be a password.
    may_be_secret: bool,
}

/// Returns the settings of one connection, pool, secret or authority that are not `used`.
pub fn in_entry(name: &str, entry: &Section, used: &Locations, notes: &Notes) -> Vec<Unused> {
    let mut all = Vec::new();
    entry.walk(&mut |_, key, Value { span, .. }| {
        if !used.contains(span) {
            let name = format!("{} in {name:?}", notes.key(key, span));
            all.push(Unused { name, span: span.clone(), help: NO_EFFECT, may_be_secret: false });
        }
    });
    all
}

/// Returns the settings of a `strongswan.conf` that are not `used`.
pub fn in_daemon(root: &Section, used: &Locations) -> Vec<Unused> {
    let mut all = Vec::new();
    root.walk(&mut |path, key, Value { text, span }| {
        // Packages have such a line for each plugin. It differs only where it disables a function of pontoon.
        let is_built_in = |plugin: &str| {
            plugin.starts_with("eap-") || matches!(plugin, "attr" | "constraints" | "revocation")
        };
        let only_loads = match (path, key) {
            ([_, "plugins", plugin], "load") => is_yes(text) || !is_built_in(plugin),
            _ => key == "load_modular",
        };
        if !only_loads && !used.contains(span) {
            let name = format!("{} in strongswan.conf", dotted(path, key));
            let help = "docs/start/migrating-from-strongswan.md lists the settings that are translated";
            all.push(Unused { name, span: span.clone(), help, may_be_secret: true });
        }
    });
    all
}

/// Returns the settings outside the sections that swanctl reads, unless one of those inherits them.
pub fn outside(whole: &Section) -> Vec<Unused> {
    let mut candidates = Vec::new();
    whole.walk(&mut |path, key, Value { span, .. }| {
        if !path.first().is_some_and(|top| READ.contains(top)) {
            let help = "nothing in connections, secrets, pools or authorities inherits it";
            let name = format!("the setting {:?}", dotted(path, key));
            candidates.push(Unused { name, span: span.clone(), help, may_be_secret: true });
        }
    });
    let mut remaining: Locations = candidates.iter().map(|it| it.span.clone()).collect();
    for section in READ.iter().filter_map(|name| whole.section(name)) {
        section.walk(&mut |_, _, value| _ = remaining.remove(&value.span));
    }
    candidates.retain(|it| remaining.contains(&it.span));
    candidates
}

/// Adds a warning for each setting that has no diagnostic and is not among the `accepted` ones.
pub fn report(
    unused: Vec<Unused>,
    mut accepted: Locations,
    files: &mut Files,
    diagnostics: &mut Vec<Diagnostic>,
) {
    // After a syntax error, a name may be the rest of a secret.
    if diagnostics.iter().any(|it| it.code == Code::Syntax && it.is_error()) {
        return;
    }
    accepted.extend(diagnostics.iter().map(|it| it.span.clone()));
    let notes = Notes::default();
    for Unused { name, span, help, may_be_secret } in unused {
        if !accepted.contains(&span) {
            notes.ignored(&span, &name).help(help);
            if may_be_secret {
                files.hide(span);
            }
        }
    }
    diagnostics.extend(notes.take());
}

fn dotted(path: &[&str], key: &str) -> String {
    path.iter().flat_map(|name| [*name, "."]).chain([key]).collect()
}
