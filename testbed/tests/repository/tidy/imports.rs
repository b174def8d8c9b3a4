//! Checks that the top-level modules of a crate import each other in one direction only. Test code is exempt.
//!
//! Every path in a file is expanded and resolved against the file's own module, so the spelling of an import does not
//! matter: `crate::x`, `crate::{x, y}`, `super::super::x`, or a name that the crate root re-exports.

use std::collections::BTreeMap;

use super::{Source, assert_none, sources};

/// The top-level modules of the crates that have several layers. A module may import only those before it.
const ORDERS: [(&str, &str); 2] = [
    ("node/daemon", "proto runtime cluster failover radius history segment revocation daemon"),
    (
        "raft",
        "raft_base state proto metrics progress pki store types transport continuity adapter cluster join",
    ),
];

/// Returns the imports against `order` in the crate `name`, and the modules that `order` does not list.
fn violations(name: &str, order: &str, sources: &[Source]) -> Vec<String> {
    let rank = |module: &str| order.split_whitespace().position(|listed| listed == module);
    let prefix = format!("{name}/src/");
    let files: Vec<(&Source, Vec<&str>)> = sources
        .iter()
        .filter(|source| !source.is_test)
        .filter_map(|source| Some((source, source.path.strip_prefix(&prefix)?.strip_suffix(".rs")?)))
        .map(|(source, path)| (source, path.split('/').filter(|part| *part != "mod").collect()))
        .collect();
    let root_names = root_names(&files);
    let mut found = Vec::new();
    for (source, module) in files.iter().filter(|(_, module)| !matches!(module[..], ["lib" | "main"])) {
        let own = module[0];
        let Some(own_rank) = rank(own) else {
            found.push(format!("{}: module `{own}` is not listed in the import order", source.path));
            continue;
        };
        for path in paths(&source.text) {
            let Some(first) = path.first_below_root(module) else { continue };
            let Some(target) = root_names.get(first).copied().unwrap_or(Some(first)) else { continue };
            let problem = match rank(target) {
                Some(rank) if rank <= own_rank => continue,
                Some(_) => "comes later in the import order",
                None => "is not listed in the import order",
            };
            found.push(format!("{}:{}: `{own}` imports `{target}`, which {problem}", source.path, path.line));
        }
    }
    found
}

/// Maps each re-export and exported macro at the crate root to its module, and the root's own constants to `None`.
fn root_names<'a>(files: &[(&'a Source, Vec<&'a str>)]) -> BTreeMap<&'a str, Option<&'a str>> {
    let mut names = BTreeMap::new();
    for (source, module) in files {
        let tokens: Vec<&str> = tokens(&source.text).into_iter().map(|token| token.text).collect();
        for at in 0..tokens.len() {
            match tokens[at..] {
                ["macro_export", "]", "macro_rules", "!", name, ..] => names.insert(name, Some(module[0])),
                ["const", name, ":", ..] if module[..] == ["lib"] => names.insert(name, None),
                _ => None,
            };
        }
        if module[..] == ["lib"] {
            for Path { segments, alias, .. } in paths(&source.text) {
                if let ["crate" | "self", from, .., name] | [from, .., name] = segments[..] {
                    names.insert(alias.unwrap_or(name), Some(from));
                }
            }
        }
    }
    names
}

/// A path in the source, or one leaf of a `use` tree.
#[derive(Clone, Default)]
struct Path<'a> {
    line: usize,
    segments: Vec<&'a str>,
    alias: Option<&'a str>,
    /// The number of enclosing inline modules.
    nesting: usize,
}

impl<'a> Path<'a> {
    /// Returns the name that the path selects in the crate root, or `None` if it does not pass through the root.
    /// `module` is the module of the file.
    fn first_below_root(&self, module: &[&str]) -> Option<&'a str> {
        let segments = self.segments.strip_prefix(&["self"]).unwrap_or(&self.segments);
        let supers = segments.iter().take_while(|segment| **segment == "super").count();
        match segments {
            ["crate", name, ..] => Some(name),
            _ if supers == module.len() + self.nesting => segments.get(supers).copied(),
            _ => None,
        }
    }
}

/// Returns all paths in the non-test code of a file.
fn paths(text: &str) -> Vec<Path<'_>> {
    let tokens = tokens(text);
    let mut rest = &tokens[..];
    let mut found = Vec::new();
    // One entry per open brace: true if it opens an inline module.
    let mut braces: Vec<bool> = Vec::new();
    while let Some(token) = rest.first() {
        if skip(&mut rest, &["#", "[", "cfg", "(", "test", ")", "]"]) {
            skip_item(&mut rest);
        } else if token.text == "mod" && rest.get(2).is_some_and(|token| token.text == "{") {
            braces.push(true);
            rest = &rest[3..];
        } else if token.text.starts_with(is_word) && rest.get(1).is_some_and(|token| token.text == "::") {
            let nesting = braces.iter().filter(|is_module| **is_module).count();
            expand(&mut rest, Path { nesting, ..Path::default() }, &mut found);
        } else {
            match token.text {
                "{" => braces.push(false),
                "}" => drop(braces.pop()),
                _ => {}
            }
            rest = &rest[1..];
        }
    }
    found
}

/// Consumes a path or `use` tree, and adds each of its leaves, prefixed with `path`, to `found`.
fn expand<'a>(rest: &mut &[Token<'a>], mut path: Path<'a>, found: &mut Vec<Path<'a>>) {
    if skip(rest, &["{"]) {
        while !skip(rest, &["}"]) {
            expand(rest, path.clone(), found);
            if !skip(rest, &[","]) {
                skip(rest, &["}"]);
                break;
            }
        }
        return;
    }
    if let Some(token) = rest.first().filter(|token| token.text == "*" || token.text.starts_with(is_word)) {
        path.line = token.line;
        path.segments.push(token.text);
        *rest = &rest[1..];
        if skip(rest, &["::"]) {
            return expand(rest, path, found);
        }
        if skip(rest, &["as"]) {
            path.alias = rest.split_off_first().map(|token| token.text);
        }
    }
    found.push(path);
}

/// Consumes `expected` if the tokens start with it.
fn skip(rest: &mut &[Token<'_>], expected: &[&str]) -> bool {
    let matches = rest.iter().map(|token| token.text).take(expected.len()).eq(expected.iter().copied());
    if matches {
        *rest = &rest[expected.len()..];
    }
    matches
}

/// Consumes one item, statement or field.
fn skip_item(rest: &mut &[Token<'_>]) {
    let mut depth = 0;
    while let Some(token) = rest.first() {
        match token.text {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" if depth == 0 => return,
            ")" | "]" | "}" => depth -= 1,
            _ => {}
        }
        *rest = &rest[1..];
        if depth == 0 && matches!(token.text, ";" | "," | "}") {
            return;
        }
    }
}

struct Token<'a> {
    line: usize,
    text: &'a str,
}

/// Splits Rust source into words, literals and punctuation. Drops white space and comments.
fn tokens(mut text: &str) -> Vec<Token<'_>> {
    let (mut line, mut found) = (1, Vec::new());
    while !text.is_empty() {
        let (token, rest) = text.split_at(token_len(text));
        if !token.trim().is_empty() && !token.starts_with("//") && !token.starts_with("/*") {
            found.push(Token { line, text: token });
        }
        line += token.matches('\n').count();
        text = rest;
    }
    found
}

/// Returns the length in bytes of the first token or comment.
fn token_len(text: &str) -> usize {
    let through =
        |from: usize, end: &str| text[from..].find(end).map_or(text.len(), |at| from + at + end.len());
    if let Some(raw) = text.strip_prefix('r').or_else(|| text.strip_prefix("br")) {
        let quoted = raw.trim_start_matches('#');
        if quoted.starts_with('"') {
            let hashes = &raw[..raw.len() - quoted.len()];
            return through(text.len() - quoted.len() + 1, &format!("\"{hashes}"));
        }
    }
    let mut chars = text.chars();
    match (chars.next().unwrap(), chars.next(), chars.next()) {
        ('/', Some('/'), _) => through(2, "\n"),
        ('/', Some('*'), _) => through(2, "*/"),
        (':', Some(':'), _) => 2,
        ('\'', Some('\\'), _) => through(3, "'"),
        ('\'', Some(_), Some('\'')) => through(1, "'"),
        ('"', ..) => {
            let (bytes, mut at) = (text.as_bytes(), 1);
            while bytes[at] != b'"' {
                at += if bytes[at] == b'\\' { 2 } else { 1 };
            }
            at + 1
        }
        (first, ..) if is_word(first) => text.find(|c| !is_word(c)).unwrap_or(text.len()),
        (first, ..) => first.len_utf8(),
    }
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

#[test]
fn modules_import_in_one_direction() {
    let sources = sources();
    assert_none(ORDERS.iter().flat_map(|(name, order)| violations(name, order, &sources)).collect());
}

/// Checks one file in a crate with the modules `low`, `mid`, `sim` and `high`.
fn check_file(path: &str, text: &str) -> Vec<String> {
    let root =
        "pub use high::{Top, inner::Deep as Renamed};\npub use low::Base;\npub const FLAG: bool = true;";
    let sources = [
        Source::new("demo/src/lib.rs", root),
        Source::new("demo/src/high.rs", "#[macro_export]\nmacro_rules! report { () => {} }"),
        Source::new(&format!("demo/src/{path}"), text),
    ];
    violations("demo", "low mid sim high", &sources)
}

#[test]
fn injected_imports_are_reported() {
    for (path, text, expected) in [
        ("mid.rs", "use crate::high;", ":1: `mid` imports `high`, which comes later"),
        ("mid.rs", "fn f() { crate::high::run::<u8>() }", "imports `high`"),
        ("mid.rs", "use crate::{low, high};", "imports `high`"),
        ("mid.rs", "use crate::{\n    low::{a, b},\n    high::c,\n};", ":3: `mid` imports `high`"),
        ("mid.rs", "use super::high;", "imports `high`"),
        ("mid/mod.rs", "use super::{low, high};", "imports `high`"),
        ("mid/a.rs", "use super::super::high;", "imports `high`"),
        ("mid/a.rs", "use super::{b, super::high};", "imports `high`"),
        ("mid.rs", "mod inner { use super::super::high; }", "imports `high`"),
        ("mid.rs", "mod inner { fn f() {} }\nuse super::high;", "imports `high`"),
        ("mid.rs", "use crate::Top;", "imports `high`"),
        ("mid.rs", "use crate::{Base, Renamed};", "imports `high`"),
        ("mid.rs", "fn f() { crate::report!() }", "imports `high`"),
        ("mid.rs", "#[cfg(test)]\nmod tests {}\nuse crate::high;", "imports `high`"),
        ("mid.rs", "const C: char = '\"';\nuse crate::high;", "imports `high`"),
        ("mid.rs", "use crate::*;", "imports `*`, which is not listed"),
        ("mid.rs", "use crate::other;", "imports `other`, which is not listed"),
        ("other/mod.rs", "", "module `other` is not listed"),
    ] {
        let found = check_file(path, text);
        assert!(found.len() == 1 && found[0].contains(expected), "{path}: {text} gives {found:?}");
    }
}

#[test]
fn allowed_imports_are_accepted() {
    for (path, text) in [
        ("mid.rs", "use crate::{Base, FLAG, low::high, mid::a};"),
        ("mid/a.rs", "use super::high;"),
        ("mid.rs", "mod inner { use super::high; }"),
        ("mid.rs", "/// See [`crate::high`].\npub(crate) const A: &str = \"\\\" crate::high\";"),
        ("mid.rs", "const A: &str = r#\"\" crate::high\"#;"),
        ("mid.rs", "#[cfg(test)]\nuse crate::high;\n#[cfg(test)]\nmod tests { use crate::high; }"),
        ("main.rs", "use demo::high;"),
    ] {
        assert_eq!(check_file(path, text), Vec::<String>::new(), "{path}: {text}");
    }
}
