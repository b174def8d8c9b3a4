//! Merges the diagnostics of the translation and of the validation, without repetitions and follow-up errors.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use crate::diagnostic::{Code, Diagnostic};

/// More diagnostics than this that differ only in a quoted name are reported once.
const ALIKE_MAX: usize = 10;

pub fn merge(mut all: Vec<Diagnostic>, validated: Vec<Diagnostic>) -> Vec<Diagnostic> {
    // After a syntax error, what seems to be missing may be in the part that was skipped.
    if all.iter().any(|it| it.code == Code::Syntax) {
        all.retain(|it| it.code != Code::Missing);
    }
    let refused: HashSet<Range<usize>> =
        all.iter().filter(|it| it.is_error()).map(|it| it.span.clone()).collect();
    // What could not be translated is absent from the model, and has been reported.
    let follows =
        |it: &Diagnostic| matches!(it.code, Code::Missing | Code::Reference) || refused.contains(&it.span);
    all.extend(validated.into_iter().filter(|it| refused.is_empty() || !follows(it)));
    // Report a problem once even if several sections inherit it.
    let mut seen = HashSet::new();
    all.retain(|it| seen.insert((it.span.clone(), it.text.clone())));
    collapsed(all)
}

/// Keeps only the first of many diagnostics of one kind, with their number.
fn collapsed(all: Vec<Diagnostic>) -> Vec<Diagnostic> {
    let kind = |it: &Diagnostic| (it.is_error(), it.text.split('"').step_by(2).collect::<String>());
    let mut counts: HashMap<(bool, String), usize> = HashMap::new();
    all.iter().for_each(|it| *counts.entry(kind(it)).or_default() += 1);
    let keep = |it: Diagnostic| match counts.get_mut(&kind(&it))? {
        0 => None,
        1..=ALIKE_MAX => Some(it),
        count => Some(Diagnostic {
            text: format!("{} (and {} more like it)", it.text, std::mem::take(count) - 1),
            ..it
        }),
    };
    all.into_iter().filter_map(keep).collect()
}
