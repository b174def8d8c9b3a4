//! Checks the manual against the program: configuration examples, links, contents, and the keys of the reference.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use testbed_support::root;

/// A key that no table has.
const UNKNOWN_KEY: &str = "no_such_key";

#[test]
fn configuration_examples_pass_check() {
    let dir = tempfile::tempdir().unwrap();
    let mut checked = 0;
    for (page, text) in pages() {
        for (at, fence) in text.match_indices("```toml\n") {
            let place = format!("{}:{}", page.display(), text[..at].lines().count() + 1);
            let kind = match text[..at].lines().next_back() {
                Some("<!-- check: node -->") => "node",
                Some("<!-- check: gateway -->") => "gateway",
                _ => panic!("{place}: the example lacks a `check: node` or `check: gateway` comment"),
            };
            let example = text[at + fence.len()..].split("```").next().unwrap();
            create_named_files(dir.path(), example);
            let output = check(dir.path(), kind, example);
            assert!(output.status.success(), "{place}:\n{}", String::from_utf8_lossy(&output.stdout));
            checked += 1;
        }
    }
    assert!(checked > 0, "found no examples");
}

#[test]
fn relative_links_resolve() {
    let mut broken = Vec::new();
    for (page, text) in pages() {
        let prose = prose(&text).join("\n");
        let links = prose.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let target =
                if link.starts_with('#') { page.clone() } else { page.with_file_name(file_of(link)) };
            if !resolves(&target, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

/// mdBook silently leaves out a page that `SUMMARY.md` does not list.
#[test]
fn summary_and_overview_list_every_page() {
    let docs = root().join("docs");
    let lists = ["SUMMARY.md", "README.md"];
    let pages = read_all("docs/**/*.md");
    let names = pages.iter().map(|(page, _)| page.strip_prefix(&docs).unwrap().to_str().unwrap());
    let names: Vec<&str> = names.filter(|name| !lists.contains(name)).collect();
    assert!(!names.is_empty(), "found no pages");
    for list in lists {
        let text = fs::read_to_string(docs.join(list)).unwrap();
        let missing: Vec<_> = names.iter().filter(|name| !text.contains(&format!("]({name})"))).collect();
        assert!(missing.is_empty(), "{list} lacks {missing:?}");
    }
}

#[test]
fn pages_cited_in_sources_exist() {
    let code = ["*/src/**/*.rs", "*/*/src/**/*.rs", "*/tests/**/*.rs", "*/*/tests/**/*.rs"];
    let others = ["*.toml", "*/*.toml", "ipsec/spec/*.toml", "node/dist/*"];
    let mut broken = Vec::new();
    for (source, text) in code.into_iter().chain(others).flat_map(read_all) {
        for (at, _) in text.match_indices("docs/") {
            let mut words = text[at..].split(|c: char| !c.is_alphanumeric() && !"/.-_#".contains(c));
            let link = words.next().unwrap().trim_end_matches('.');
            if link.contains(".md") && !resolves(&root().join(file_of(link)), link) {
                broken.push(format!("{}: {link}", source.display()));
            }
        }
    }
    assert!(broken.is_empty(), "missing pages: {broken:#?}");
}

/// Offers every one-word string literal of the parser as a key, in every table that the parser accepts.
#[test]
#[ignore = "slow"]
fn reference_names_every_key() {
    let sources = read_all("node/config/src/**/*.rs");
    let literals = sources.iter().flat_map(|(_, text)| text.split('"'));
    let is_key = |word: &&str| {
        word.starts_with(|c: char| c.is_ascii_lowercase()) && word.chars().all(is_key_character)
    };
    let candidates: BTreeSet<&str> = literals.filter(is_key).chain([UNKNOWN_KEY]).collect();

    let dir = tempfile::tempdir().unwrap();
    let mut keys = BTreeSet::new();
    for kind in ["node", "gateway"] {
        let mut tables = vec![Vec::new()];
        while let Some(table) = tables.pop() {
            let accepted = accepted_keys(dir.path(), kind, &table, &candidates);
            if !accepted.contains(&UNKNOWN_KEY) {
                tables.extend(accepted.iter().map(|key| [table.as_slice(), &[*key]].concat()));
                keys.extend(accepted);
            } else if table.last() != Some(&"NAME") {
                // The parser checked no keys here: this is a plain value, or a table of named tables.
                tables.push([table.as_slice(), &["NAME"]].concat());
            }
        }
    }
    assert!(keys.contains("advertise") && keys.contains("bytes"), "the search is incomplete: {keys:?}");

    let reference = fs::read_to_string(root().join("docs/reference/configuration.md")).unwrap();
    let spans = prose(&reference).into_iter().flat_map(|line| line.split('`').skip(1).step_by(2));
    let named: BTreeSet<&str> = spans.flat_map(|span| span.split(['.', '[', ']'])).collect();
    let missing: Vec<_> = keys.difference(&named).collect();
    assert!(missing.is_empty(), "docs/reference/configuration.md lacks {missing:?}");
}

/// The candidates that `pontoon check` does not report as unknown in `table`.
fn accepted_keys<'a>(dir: &Path, kind: &str, table: &[&str], candidates: &BTreeSet<&'a str>) -> Vec<&'a str> {
    // Without spaces, because a line that starts with "include " marks a swanctl.conf.
    let lines: Vec<String> =
        candidates.iter().map(|key| format!("{}=0", [table, &[*key]].concat().join("."))).collect();
    let report = String::from_utf8(check(dir, kind, &lines.join("\n")).stdout).unwrap();
    let rows = report.lines().filter_map(|row| row.strip_prefix("error\tunknown-key\t"));
    let unknown: BTreeSet<usize> = rows.map(|row| row.split('\t').next().unwrap().parse().unwrap()).collect();
    candidates.iter().zip(1..).filter(|(_, line)| !unknown.contains(line)).map(|(key, _)| *key).collect()
}

fn is_key_character(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_'
}

/// Runs `pontoon check` on `text`. The output has one row per diagnostic: level, code, line, and more.
fn check(dir: &Path, kind: &str, text: &str) -> Output {
    let file = dir.join("example.toml");
    fs::write(&file, text).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_pontoon"));
    command.args(["-o", "tsv", "check", "--kind", kind]).arg(file).output().unwrap()
}

/// Creates the certificates, keys and secrets that `example` names, by their extensions.
fn create_named_files(dir: &Path, example: &str) {
    let gateway = rcgen::generate_simple_self_signed(["gw.example.org".to_owned()]).unwrap();
    for name in example.split('"').filter(|name| !name.contains('/')) {
        let content = match name.rsplit_once('.') {
            Some((_, "pem")) => gateway.cert.pem(),
            Some((_, "key")) => gateway.signing_key.serialize_pem(),
            Some((_, "psk" | "ppk" | "pw" | "secret")) => "0123456789abcdef".repeat(4),
            _ => continue,
        };
        fs::write(dir.join(name), content).unwrap();
    }
}

fn file_of(link: &str) -> &str {
    link.split_once('#').map_or(link, |(file, _)| file)
}

/// Whether `target` exists and has the heading that the anchor of `link` names, if there is one.
fn resolves(target: &Path, link: &str) -> bool {
    let Some((_, anchor)) = link.split_once('#') else { return target.exists() };
    let text = fs::read_to_string(target).unwrap_or_default();
    prose(&text).into_iter().filter(|line| line.starts_with('#')).any(|line| anchor_of(line) == anchor)
}

/// The anchor that GitHub and GitLab give to a heading.
fn anchor_of(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

/// The lines outside fenced code blocks.
fn prose(text: &str) -> Vec<&str> {
    text.split("\n```").step_by(2).flat_map(str::lines).collect()
}

fn pages() -> Vec<(PathBuf, String)> {
    ["README.md", "docs/**/*.md"].into_iter().flat_map(read_all).collect()
}

/// The path and text of each file that matches `pattern`, relative to the workspace.
pub fn read_all(pattern: &str) -> Vec<(PathBuf, String)> {
    let pattern = format!("{}/{pattern}", glob::Pattern::escape(root().to_str().unwrap()));
    let files = glob::glob(&pattern).unwrap().map(Result::unwrap).filter(|path| path.is_file());
    files.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}
