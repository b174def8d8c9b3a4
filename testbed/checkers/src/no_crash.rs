//! No node panics or exits on its own. Every exit that a test did not cause is a violation, and so is every panic,
//! even if the process survives it.

use super::Report;

/// Messages of a panic or a fatal Rust runtime error.
const CRASH_MESSAGES: [&str; 4] =
    ["panicked at", "has overflowed its stack", "memory allocation of", "fatal runtime error"];

/// A node's log across all restarts, and its unexpected exit, if any.
#[derive(Clone, Debug)]
pub struct Node {
    pub name: String,
    pub log: String,
    pub unexpected_exit: Option<String>,
}

pub fn check(nodes: &[Node]) -> Report {
    let mut report = Report::default();
    for Node { name, log, unexpected_exit } in nodes {
        report.checked += 1;
        report.violations.extend(unexpected_exit.iter().map(|how| format!("{name}: {how}")));
        let crashes = log.lines().filter(|line| CRASH_MESSAGES.iter().any(|word| line.contains(word)));
        report.violations.extend(crashes.map(|line| format!("{name}: {line}")));
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_and_exits_are_detected() {
        let node = |log: &str, unexpected_exit: Option<&str>| Node {
            name: "edge-1".into(),
            log: log.into(),
            unexpected_exit: unexpected_exit.map(str::to_owned),
        };
        for (node, violations) in [
            (node("INFO ready\n", None), 0),
            (node("INFO ready\nthread 'x' panicked at node/src/a.rs:1:1:\nno\n", None), 1),
            (node("", Some("the daemon exited with exit status: 1")), 1),
        ] {
            assert_eq!(check(&[node]).violations.len(), violations);
        }
    }
}
