//! Resolves `section : other, another {…}`.
//!
//! A key has the first value found in this order, as in strongSwan: the section itself, the sections that it references
//! (each with its own references, depth first), and then what its enclosing sections inherit.

use super::grammar::{DEPTH_MAX, Section};
use crate::diagnostic::Code;
use crate::notes::Notes;

/// Maximum number of inherited keys and sections. A few lines of input could otherwise expand to billions.
const INHERITED_MAX: usize = 2_000_000;
/// A long value counts as one key for each multiple of this many bytes.
const BYTES_PER_KEY: usize = 256;

/// Returns a copy of `root` in which every section holds what it inherits.
pub fn resolve(root: &Section, notes: &Notes) -> Section {
    let mut whole = Section::default();
    Resolver { root, notes, spent: 0, has_failed: false }.merge(&mut whole, root, 0);
    whole
}

struct Resolver<'a> {
    root: &'a Section,
    notes: &'a Notes,
    spent: usize,
    /// True once a limit was reported. No further reference is followed.
    has_failed: bool,
}

impl<'a> Resolver<'a> {
    /// Adds to `into` what it lacks of `from`, which was reached through `depth` references.
    fn merge(&mut self, into: &mut Section, from: &'a Section, depth: usize) {
        if depth == 0 {
            into.replaced.clone_from(&from.replaced);
        }
        for (key, value) in &from.values {
            self.spent += usize::from(depth > 0) * (1 + (key.len() + value.text.len()) / BYTES_PER_KEY);
            into.set_default(key, value);
        }
        for (name, inner) in &from.sections {
            self.spent += usize::from(depth > 0) * (1 + name.len() / BYTES_PER_KEY);
            self.merge(into.open(name, inner.span.clone()), inner, depth);
        }
        for (path, span) in &from.inherits_from {
            if self.has_failed {
                return;
            }
            let mut found = Vec::new();
            let is_complete = self.find(self.root, &path.split('.').collect::<Vec<_>>(), depth, &mut found);
            if !is_complete {
                self.has_failed = true;
                let text = match self.spent > INHERITED_MAX {
                    true => format!("more than {INHERITED_MAX} keys and sections are inherited"),
                    false => format!(
                        "references are nested more than {DEPTH_MAX} deep; does {path} inherit from itself?"
                    ),
                };
                self.notes.error(Code::Reference, span, text);
                return;
            }
            if found.is_empty() {
                let text = format!("section {path} is not defined");
                let help = "write the full dotted path, starting at the top-level section";
                self.notes.error(Code::Reference, span, text).help(help);
            }
            for other in found {
                self.merge(into, other, depth + 1);
            }
        }
    }

    /// Collects the sections at a path below `from`, which may lead through inherited sections. Returns false at a limit.
    fn find(
        &mut self,
        from: &'a Section,
        names: &[&str],
        depth: usize,
        found: &mut Vec<&'a Section>,
    ) -> bool {
        self.spent += 1;
        if depth >= DEPTH_MAX || self.spent > INHERITED_MAX {
            return false;
        }
        let Some((first, rest)) = names.split_first() else {
            found.push(from);
            return true;
        };
        from.section(first).is_none_or(|inner| self.find(inner, rest, depth, found))
            && from.inherits_from.iter().all(|(path, _)| {
                let names: Vec<&str> = path.split('.').chain(names.iter().copied()).collect();
                self.find(self.root, &names, depth + 1, found)
            })
    }
}
