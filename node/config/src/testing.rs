//! Helpers for the tests of all formats.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::Report;

/// Writes files that only their owner can read, and their directories.
pub fn write(base: &Path, files: &[(&str, &str)]) {
    for (name, text) in files {
        let path = base.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    }
}

/// Returns each diagnostic as `line:column code: text`.
pub fn found(report: &Report) -> Vec<String> {
    let line = |diagnostic| {
        let (line, column) = report.position(diagnostic);
        format!("{line}:{column} {}: {}", diagnostic.code.name(), diagnostic.text)
    };
    report.diagnostics.iter().map(line).collect()
}
