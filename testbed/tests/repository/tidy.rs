//! Source rules that the compiler does not check: allowed dependencies, the import order of modules, and file style.
//!
//! Each rule is a function over source text, and is tested with an injected violation.

mod imports;

use std::path::{Path, PathBuf};

use testbed_support::{files_below, root};

/// The folders that hold the crates.
const CRATES: [&str; 5] = ["crypto", "ipsec", "raft", "node", "testbed"];

const LINES_MAX: usize = 700;

/// A Rust source file.
struct Source {
    /// Relative to the workspace root.
    path: String,
    text: String,
    /// True if the whole file is test code.
    is_test: bool,
}

impl Source {
    /// Creates a file of non-test code, as input for a rule's own test.
    fn new(path: &str, text: &str) -> Source {
        Source { path: path.into(), text: text.into(), is_test: false }
    }

    fn is_in(&self, folder: &str) -> bool {
        self.path.starts_with(folder)
    }

    /// Returns the numbered lines of code, without comments and unit tests.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines: Vec<(usize, &str)> =
            self.text.lines().enumerate().map(|(at, line)| (at + 1, line)).collect();
        let tests = lines.windows(2).position(|pair| is_inline_tests(pair[0].1, pair[1].1));
        let end = if self.is_test { 0 } else { tests.unwrap_or(lines.len()) };
        lines.into_iter().take(end).filter(|(_, line)| !line.trim_start().starts_with("//"))
    }
}

fn is_inline_tests(line: &str, next: &str) -> bool {
    line.starts_with("#[cfg(test)]") && next.contains("mod ") && next.trim_end().ends_with('{')
}

/// Returns the paths of the modules that this file declares with `#[cfg(test)]` followed by `mod name;`.
fn test_modules(path: &Path, text: &str) -> Vec<PathBuf> {
    let (Some(folder), Some(stem)) = (path.parent(), path.file_stem()) else { return Vec::new() };
    let own_folder = match stem.to_str() {
        Some("mod" | "lib" | "main") => folder.to_owned(),
        _ => folder.join(stem),
    };
    let lines: Vec<&str> = text.lines().collect();
    let declared = lines.windows(2).filter(|pair| pair[0].trim() == "#[cfg(test)]").filter_map(|pair| {
        let name = pair[1].trim().strip_suffix(';')?.rsplit_once("mod ")?.1;
        Some(own_folder.join(name))
    });
    declared.flat_map(|module| [module.with_extension("rs"), module]).collect()
}

fn sources() -> Vec<Source> {
    let root = root();
    let mut paths: Vec<PathBuf> = Vec::new();
    for name in CRATES {
        files_below(&root.join(name), "rs", &mut paths).expect("the directory is readable");
    }
    paths.retain(|path| !path.parent().is_some_and(|folder| folder.ends_with("generated")));
    assert!(paths.len() > 20, "too few source files found");
    let texts: Vec<String> =
        paths.iter().map(|path| std::fs::read_to_string(path).expect("the file is UTF-8")).collect();
    let test_only: Vec<PathBuf> =
        paths.iter().zip(&texts).flat_map(|(path, text)| test_modules(path, text)).collect();
    let read = |(path, text): (&PathBuf, String)| {
        let relative = path.strip_prefix(&root).expect("the path is below the root");
        let in_test_folder = relative.iter().any(|part| part == "tests" || part == "fuzz");
        let is_test = in_test_folder || test_only.iter().any(|module| path.starts_with(module));
        Source { path: relative.to_string_lossy().into_owned(), text, is_test }
    };
    paths.iter().zip(texts).map(read).collect()
}

type Rule = fn(&Source) -> Vec<String>;

/// Fails with all violations that the rules find in the workspace.
fn enforce(rules: &[Rule]) {
    let sources = sources();
    let violations: Vec<String> = rules.iter().flat_map(|rule| sources.iter().flat_map(rule)).collect();
    assert!(violations.is_empty(), "{} violations:\n{}", violations.len(), violations.join("\n"));
}

/// Reports the lines of code that contain one of `words`, if the rule `applies` to the file.
fn forbidden(source: &Source, applies: bool, words: &[&str]) -> Vec<String> {
    if !applies {
        return Vec::new();
    }
    let found = source.code().flat_map(|(at, line)| {
        words.iter().filter(|word| has_word(line, word)).map(move |word| (at, *word)).collect::<Vec<_>>()
    });
    found.map(|(at, word)| format!("{}:{at} must not use `{word}`", source.path)).collect()
}

/// Returns whether the line contains `word` other than as part of a longer identifier.
fn has_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + word.len()..].chars().next();
        let longer_before = word.starts_with(is_in_name) && before.is_some_and(is_in_name);
        let longer_after = word.ends_with(is_in_name) && after.is_some_and(is_in_name);
        !longer_before && !longer_after
    })
}

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

const CLOCKS: [&str; 3] = ["Instant", "SystemTime", "std::time"];

fn crypto_is_self_contained(source: &Source) -> Vec<String> {
    forbidden(source, source.is_in("crypto/src/"), &["ipsec::", "raft::", "node::", "tokio", "std::net"])
}

fn ipsec_has_no_io_and_no_clock(source: &Source) -> Vec<String> {
    let io = ["tokio", "UdpSocket", "TcpStream", "std::fs", "OsRng", "raft::", "node::", "openraft"];
    forbidden(source, source.is_in("ipsec/src/"), &[&io[..], &CLOCKS].concat())
}

fn state_is_pure(source: &Source) -> Vec<String> {
    let outside =
        ["openraft", "tokio", "sled", "OsRng", "std::fs", "std::net::UdpSocket", "HashMap", "HashSet"];
    forbidden(source, source.is_in("raft/state"), &[&outside[..], &CLOCKS].concat())
}

fn raft_uses_only_ipsec_data(source: &Source) -> Vec<String> {
    if !source.is_in("raft/") {
        return Vec::new();
    }
    let allowed = ["record", "types", "policy", "limits", "rate", "mutants", "tiny"];
    let violations = source.code().flat_map(|(at, line)| {
        line.match_indices("ipsec::")
            .filter(|(start, _)| !line[..*start].ends_with(|c| is_in_name(c) || c == ':'))
            .filter(|(start, _)| {
                let rest = &line[start + "ipsec::".len()..];
                !allowed.iter().any(|module| rest.starts_with(module)) && !rest.starts_with('{')
            })
            .map(|_| format!("{}:{at} imports an ipsec module other than {allowed:?}", source.path))
            .collect::<Vec<_>>()
    });
    violations.collect()
}

/// The node classifies datagrams and counts drops. Only `ipsec` parses their contents.
fn node_does_not_parse_ike(source: &Source) -> Vec<String> {
    let parts = "Message Header Payload Payloads Notify Sa Encrypted header message chain";
    let names: Vec<String> = parts.split(' ').map(|part| format!("wire::{part}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    forbidden(source, source.is_in("node/"), &names)
}

/// The only `unsafe` code outside `node_io`: the libc overrides and allocators of test programs.
const UNSAFE_IN_TESTBED: [&str; 2] = ["testbed/sim/src/libc.rs", "testbed/peer/src/work.rs"];

fn unsafe_only_in_io(source: &Source) -> Vec<String> {
    let allowed = source.is_in("node/io/") || UNSAFE_IN_TESTBED.contains(&source.path.as_str());
    forbidden(source, !allowed, &["unsafe"])
}

/// Other modules, and the daemon's background tasks, receive only the handles that they use.
fn daemon_type_stays_in_daemon_and_commands(source: &Source) -> Vec<String> {
    let allowed = source.is_in("node/daemon/src/daemon/") || source.is_in("node/daemon/src/commands/");
    forbidden(source, source.is_in("node/") && !allowed, &["Daemon"])
}

fn replies_are_opened_in_one_file(source: &Source) -> Vec<String> {
    let allowed = source.path == "raft/src/cluster/mod.rs" || source.path == "ipsec/src/record/sealed.rs";
    // Keys, sockets and files also have `open`, so sealed replies are recognized by their type or variable name.
    let calls = ["Sealed::open", "sealed.open(", "replies.open(", "Sealed::<"];
    forbidden(source, (source.is_in("raft/") || source.is_in("node/")) && !allowed, &calls)
}

/// A rename is durable only with the syncs of `raft_base::file`.
fn files_are_replaced_in_one_module(source: &Source) -> Vec<String> {
    let allowed = [
        "raft/base/src/file.rs",
        // These set existing files aside.
        "raft/src/store/sled/open.rs",
        "node/cli/src/setup/mod.rs",
        "node/daemon/src/history/files.rs",
        // The log renames an empty file, and syncs the directory itself.
        "raft/src/store/disk.rs",
        // A socket, and a file that must never wait for the disk.
        "node/control/src/server.rs",
        "node/daemon/src/failover/replay_checkpoint/file.rs",
    ];
    forbidden(source, !source.is_in("testbed/") && !allowed.contains(&source.path.as_str()), &["fs::rename"])
}

fn files_are_short(source: &Source) -> Vec<String> {
    let lines = source.text.lines().count();
    match lines > LINES_MAX {
        true => vec![format!("{} has {lines} lines; the limit is {LINES_MAX}", source.path)],
        false => Vec::new(),
    }
}

fn files_have_a_header(source: &Source) -> Vec<String> {
    let first = source.text.lines().find(|line| !line.is_empty() && !line.starts_with("#!["));
    match first.is_some_and(|line| line.starts_with("//! ")) {
        true => Vec::new(),
        false => vec![format!("{} does not start with a doc comment", source.path)],
    }
}

fn no_unfinished_code(source: &Source) -> Vec<String> {
    let markers = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("X", "XX"),
        concat!("todo", "!("),
        concat!("unimplemented", "!("),
    ];
    let marked = source.text.lines().enumerate().flat_map(|(at, line)| {
        let found = markers.iter().filter(|marker| has_word(line, marker));
        found.map(|marker| format!("{}:{} contains {marker}", source.path, at + 1)).collect::<Vec<_>>()
    });
    let unwraps = source.code().filter(|(_, line)| line.contains(".unwrap()"));
    marked
        .chain(unwraps.map(|(at, _)| format!("{}:{at} calls `unwrap` outside a test", source.path)))
        .collect()
}

fn no_local_paths(source: &Source) -> Vec<String> {
    let prefixes = [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/")];
    let named = source.text.lines().enumerate().flat_map(|(at, line)| {
        let found = prefixes.iter().filter(|prefix| line.contains(**prefix));
        found
            .map(|prefix| format!("{}:{} contains the local path {prefix}", source.path, at + 1))
            .collect::<Vec<_>>()
    });
    named.collect()
}

#[test]
fn crates_use_only_allowed_dependencies() {
    enforce(&[
        crypto_is_self_contained,
        ipsec_has_no_io_and_no_clock,
        state_is_pure,
        raft_uses_only_ipsec_data,
        node_does_not_parse_ike,
    ]);
}

#[test]
fn daemon_type_is_confined() {
    enforce(&[daemon_type_stays_in_daemon_and_commands]);
}

#[test]
fn unsafe_is_confined_to_io() {
    enforce(&[unsafe_only_in_io]);
}

#[test]
fn sealed_replies_are_opened_in_one_file() {
    enforce(&[replies_are_opened_in_one_file]);
}

#[test]
fn files_are_replaced_durably() {
    enforce(&[files_are_replaced_in_one_module]);
}

#[test]
fn files_follow_the_style_rules() {
    enforce(&[files_are_short, files_have_a_header, no_unfinished_code, no_local_paths]);
}

/// Each rule reports the violation injected for it, and accepts a clean file.
#[test]
fn injected_violations_are_reported() {
    let injected: [(Rule, &str, String); 16] = [
        (crypto_is_self_contained, "crypto/src/a.rs", "use ipsec::types::Spi;".into()),
        (ipsec_has_no_io_and_no_clock, "ipsec/src/a.rs", "let now = Instant::now();".into()),
        (ipsec_has_no_io_and_no_clock, "ipsec/src/a.rs", "use tokio::net;".into()),
        (state_is_pure, "raft/state/a.rs", "use openraft::Raft;".into()),
        (raft_uses_only_ipsec_data, "raft/src/a.rs", "use ipsec::ike::decide;".into()),
        (node_does_not_parse_ike, "node/src/a.rs", "use ipsec::wire::header;".into()),
        (unsafe_only_in_io, "node/src/a.rs", format!("{} {{ }}", "unsafe")),
        (unsafe_only_in_io, "testbed/sim/src/a.rs", "unsafe { }".into()),
        (daemon_type_stays_in_daemon_and_commands, "node/cli/src/a.rs", "fn run(daemon: &Daemon) {}".into()),
        (
            daemon_type_stays_in_daemon_and_commands,
            "node/daemon/src/tasks/a.rs",
            "use crate::daemon::Daemon;".into(),
        ),
        (replies_are_opened_in_one_file, "node/src/a.rs", "let replies = Sealed::open(replies);".into()),
        (files_are_replaced_in_one_module, "node/src/a.rs", "std::fs::rename(new, path)?;".into()),
        (files_are_short, "node/src/a.rs", "//! x\n".repeat(LINES_MAX + 1)),
        (files_have_a_header, "node/src/a.rs", "use std::fmt;".into()),
        (no_unfinished_code, "node/src/a.rs", "let x = y.unwrap();".into()),
        (no_local_paths, "node/src/a.rs", format!("//! {}", concat!("/wo", "rk/x"))),
    ];
    for (rule, path, text) in injected {
        let violations = rule(&Source::new(path, &text));
        assert_eq!(violations.len(), 1, "{path}: {} gives {violations:?}", text.lines().next().unwrap());
        let clean = Source::new("node/io/a.rs", "//! A file.\nfn main() {}\n");
        assert_eq!(rule(&clean), Vec::<String>::new());
    }
}

#[test]
fn test_code_is_excluded() {
    let text =
        "//! x\n#[cfg(test)]\nmod samples;\nlet a = b;\n#[cfg(test)]\nmod tests {\n    x.unwrap();\n}\n";
    let modules = test_modules(Path::new("ipsec/src/esp/mod.rs"), text);
    assert!(modules.contains(&PathBuf::from("ipsec/src/esp/samples.rs")));
    let modules = test_modules(Path::new("crypto/src/cipher.rs"), text);
    assert!(modules.contains(&PathBuf::from("crypto/src/cipher/samples.rs")));
    let source = Source::new("node/src/a.rs", text);
    assert!(source.code().any(|(_, line)| line == "let a = b;"));
    assert_eq!(no_unfinished_code(&source), Vec::<String>::new());
}
