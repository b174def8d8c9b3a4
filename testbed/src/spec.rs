//! `cargo spec`: shows which requirements have code and tests.
//!
//! The ledger is `ipsec/spec/*.toml`: the project's paraphrased list of requirements.
//!
//! ```text
//!   [[requirement]]
//!   id = "IK-42"  section = "RFC 7296, 2.9"  strength = "MUST"  text = "..."  state = "done"
//!   state = "later", "exception" or "not-applicable" requires a `reason`
//! ```
//!
//! Sources reference them with `//= IK-42` above the implementation, and `//= test IK-42` above the test that fails
//! when it is broken. The command fails on an unknown ID, a row without a state, an out-of-scope row without a reason,
//! and an in-scope MUST without code or without a test.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use testbed_support::files_below;
use testbed_support::outcome::{Context, Result};

#[derive(Clone, Debug, Deserialize)]
struct Ledger {
    #[serde(default, alias = "row", alias = "requirements")]
    requirement: Vec<Requirement>,
}

/// One row of the ledger.
#[derive(Clone, Debug, Deserialize)]
pub struct Requirement {
    pub id: String,
    #[serde(default)]
    pub section: String,
    #[serde(default)]
    pub strength: String,
    #[serde(default)]
    pub text: String,
    #[serde(default)]
    pub state: String,
    #[serde(default)]
    pub reason: String,
}

/// The states that put a row out of scope. They require a reason.
const OUT_OF_SCOPE: [&str; 3] = ["later", "exception", "not-applicable"];

/// The requirements, the files that reference them, and the problems found.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    pub requirements: Vec<Requirement>,
    pub code: BTreeMap<String, BTreeSet<PathBuf>>,
    pub tests: BTreeMap<String, BTreeSet<PathBuf>>,
    pub faults: Vec<String>,
}

/// Reads the ledger and the sources of the workspace at `root`.
pub fn cover(root: &Path) -> Result<Coverage> {
    let mut coverage = Coverage::default();
    let mut ledgers: Vec<PathBuf> = Vec::new();
    files_below(&root.join("ipsec/spec"), "toml", &mut ledgers)?;
    for path in &ledgers {
        let text = std::fs::read_to_string(path).context(path.display())?;
        let ledger: Ledger = toml::from_str(&text).context(path.display())?;
        coverage.requirements.extend(ledger.requirement);
    }
    let mut sources = Vec::new();
    for part in ["crypto", "ipsec", "raft", "node", "testbed"] {
        files_below(&root.join(part), "rs", &mut sources)?;
    }
    for path in sources {
        let text = std::fs::read_to_string(&path).context(path.display())?;
        let short = path.strip_prefix(root).unwrap_or(&path).to_owned();
        coverage.take_annotations(&short, &text);
    }
    coverage.validate();
    Ok(coverage)
}

impl Coverage {
    fn take_annotations(&mut self, path: &Path, text: &str) {
        for line in text.lines().filter_map(|line| line.trim_start().strip_prefix(MARK)) {
            let (target, ids) = match line.trim().strip_prefix("test ") {
                Some(ids) => (&mut self.tests, ids),
                None => (&mut self.code, line),
            };
            for id in ids.split([',', ' ']).map(str::trim).filter(|id| !id.is_empty()) {
                target.entry(id.to_owned()).or_default().insert(path.to_owned());
            }
        }
    }

    fn validate(&mut self) {
        let mut known = BTreeSet::new();
        for row in &self.requirements {
            if !known.insert(row.id.as_str()) {
                self.faults.push(format!("{} is in the ledger twice", row.id));
            }
            let out_of_scope = OUT_OF_SCOPE.contains(&row.state.as_str());
            if row.state != "done" && !out_of_scope {
                self.faults.push(format!("{} has no known state: {:?}", row.id, row.state));
            }
            if out_of_scope && row.reason.is_empty() {
                self.faults.push(format!("{} is {} without a reason", row.id, row.state));
            }
            if row.text.is_empty() || row.section.is_empty() || row.strength.is_empty() {
                self.faults.push(format!("{} lacks its section, strength or text", row.id));
            }
            if row.is_must_in_scope() {
                if !self.code.contains_key(&row.id) {
                    self.faults.push(format!("{} has no code: {}", row.id, row.text));
                }
                if !self.tests.contains_key(&row.id) {
                    self.faults.push(format!("{} has no test: {}", row.id, row.text));
                }
            }
        }
        for (id, paths) in self.code.iter().chain(&self.tests) {
            if !known.contains(id.as_str()) {
                let paths: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
                self.faults.push(format!("{id} in {} is not in the ledger", paths.join(", ")));
            }
        }
        if self.requirements.is_empty() {
            self.faults.push("the ledger is empty".to_owned());
        }
    }

    /// Returns a table of totals by kind of requirement, preceded by all rows if `every_row` is set.
    pub fn table(&self, every_row: bool) -> String {
        let mut out = String::new();
        if every_row {
            for row in &self.requirements {
                let mark = |found: bool| if found { "x" } else { "." };
                out += &format!(
                    "{:<8} {:<10} {:<14} code {} test {}  {}\n",
                    row.id,
                    row.strength,
                    row.state,
                    mark(self.code.contains_key(&row.id)),
                    mark(self.tests.contains_key(&row.id)),
                    row.text
                );
            }
        }
        let mut groups: BTreeMap<&str, [usize; 6]> = BTreeMap::new();
        for row in &self.requirements {
            let kind = row.id.split('-').next().unwrap_or("");
            let counts = groups.entry(kind).or_default();
            counts[0] += 1;
            if row.state == "done" {
                counts[1] += 1;
                counts[2] += usize::from(self.code.contains_key(&row.id));
                counts[3] += usize::from(self.tests.contains_key(&row.id));
            } else {
                counts[4] += usize::from(row.state == "later");
                counts[5] += usize::from(row.state != "later");
            }
        }
        out += "kind    rows  in scope  with code  with test  later  other\n";
        for (kind, [rows, scope, code, test, later, other]) in groups {
            out += &format!("{kind:<6} {rows:>5} {scope:>9} {code:>10} {test:>10} {later:>6} {other:>6}\n");
        }
        out
    }
}

impl Requirement {
    fn is_must_in_scope(&self) -> bool {
        self.state == "done" && self.strength.starts_with("MUST")
    }
}

/// Split in two, so that this file's own text is not an annotation.
const MARK: &str = concat!("//", "= ");

#[cfg(test)]
mod tests {
    use super::*;

    fn faults_of(ledger: &str, source: &str) -> Vec<String> {
        let ledger: Ledger = toml::from_str(ledger).unwrap();
        let mut coverage = Coverage { requirements: ledger.requirement, ..Coverage::default() };
        coverage.take_annotations(Path::new("a.rs"), source);
        coverage.validate();
        coverage.faults
    }

    #[test]
    fn validate_reports_ledger_and_source_faults() {
        let row = |more: &str| {
            format!(
                "[[requirement]]\nid = \"IK-1\"\nsection = \"3.1\"\nstrength = \"MUST\"\ntext = \"t\"\n{more}"
            )
        };
        let (code, test) = (format!("{MARK}IK-1\n"), format!("  {MARK}test IK-1\n"));
        let both = format!("{code}{test}");
        for (state, source, fault) in [
            ("state = \"done\"", both.as_str(), None),
            ("state = \"done\"", &code, Some("no test")),
            ("state = \"done\"", &test, Some("no code")),
            ("", &both, Some("no known state")),
            ("state = \"later\"", "", Some("without a reason")),
            ("state = \"later\"\nreason = \"next issue\"", "", None),
            ("state = \"done\"", &format!("{both}{MARK}IK-2\n"), Some("not in the ledger")),
        ] {
            let faults = faults_of(&row(state), source);
            match fault {
                None => assert_eq!(faults, Vec::<String>::new(), "{state}"),
                Some(fault) => assert!(faults.len() == 1 && faults[0].contains(fault), "{state}: {faults:?}"),
            }
        }
    }
}
