//! Runs the shell blocks of the manual as written, on hosts made of namespaces. `how_to/page.sh` runs one page;
//! docs/internals/testing.md describes its markers. A page is skipped, with a message, if namespaces, TUN devices or
//! one of its programs are unavailable.
//!
//! The nodes of the getting-started page use the default timing profile, and lose their quorum if they are starved of
//! CPU time.

use std::process::Command;

use testbed_support::root;

use crate::manual::read_all;

/// The folders of the manual whose commands are run.
const FOLDERS: [&str; 4] = ["start", "deploy", "clients", "operate"];
/// The exit status with which `page.sh` reports that the machine lacks something.
const UNAVAILABLE: i32 = 77;

#[test]
#[ignore = "slow"]
fn commands_of_each_page_succeed() {
    let (mut pages, mut failed) = (0, Vec::new());
    for (page, _) in how_to_pages().filter(|(_, text)| text.contains("<!-- run: ")) {
        pages += 1;
        let script = root().join("node/tests/how_to/page.sh");
        let output = Command::new(script).arg(env!("CARGO_BIN_EXE_pontoon")).arg(&page).output().unwrap();
        let transcript = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        match output.status.code() {
            Some(0) => println!("passed: {page}"),
            Some(UNAVAILABLE) => println!("skipped: {page}: {}", transcript.trim()),
            _ => {
                println!("{page}:\n{transcript}");
                failed.push(page);
            }
        }
    }
    assert!(pages > 0 && failed.is_empty(), "of {pages} pages, these failed: {failed:?}");
}

#[test]
fn each_shell_block_has_a_marker() {
    let scenarios: String = read_all("testbed/scenarios/src/**/*.rs").into_iter().map(|it| it.1).collect();
    let mut unmarked = Vec::new();
    for (page, text) in how_to_pages() {
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        for at in (1..lines.len()).filter(|&at| matches!(lines[at], "```sh" | "```console")) {
            let marker = lines[at - 1].strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->"));
            match marker.and_then(|marker| marker.split_once(": ")) {
                Some(("run" | "skip", _)) => {}
                Some(("scenario", name)) if scenarios.contains(&format!("{name:?} =>")) => {}
                _ => unmarked.push(format!("{page}:{}", at + 1)),
            }
        }
    }
    assert!(unmarked.is_empty(), "no `run`, `skip` or valid `scenario` marker: {unmarked:#?}");
}

/// Iterates over the path and the text of each page.
fn how_to_pages() -> impl Iterator<Item = (String, String)> {
    let pages = FOLDERS.into_iter().flat_map(|folder| read_all(&format!("docs/{folder}/*.md")));
    pages.map(|(path, text)| (path.display().to_string(), text))
}
