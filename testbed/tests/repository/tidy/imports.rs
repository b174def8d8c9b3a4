//! Checks that the top-level modules of a crate import each other in one direction only. Test code is exempt.
//!
//! A path to another module must start with `crate::` and the name of that module. Any spelling that hides the name is
//! reported too: `crate::{x, y}`, `super::super::x`, or an item that the crate root re-exports.

use super::{Source, enforce, is_in_name};

/// The top-level modules of the crates that have several layers. A module may import only those before it.
const ORDERS: [(&str, &str); 2] = [
    (
        "node/daemon/src/",
        "proto runtime cluster failover radius history snat segment revocation api_certificate audit overview tasks daemon commands",
    ),
    (
        "raft/src/",
        "blocking task timing state proto metrics progress pki store types transport continuity adapter cluster join",
    ),
];

/// Reports the imports against `order` in a file below `folder`, or that `order` does not list its module.
fn violations(source: &Source, folder: &str, order: &str) -> Vec<String> {
    let rank = |module: &str| order.split(' ').position(|listed| listed == module);
    let file = source.path.strip_prefix(folder).filter(|file| !source.is_test && *file != "lib.rs");
    let Some(file) = file else { return Vec::new() };
    let module: Vec<&str> = file.trim_end_matches(".rs").split('/').filter(|part| *part != "mod").collect();
    let own = module[0];
    let Some(own_rank) = rank(own) else {
        return vec![format!("{}: module `{own}` is not listed in the import order", source.path)];
    };
    let mut found = Vec::new();
    // The levels that an enclosing `use super::{` has already gone up.
    let mut outer = 0;
    for (at, line) in source.code() {
        for path in line.split(|c| !is_in_name(c) && c != ':') {
            let levels = outer + path.matches("super::").count();
            if path.ends_with("super::") {
                outer = levels;
            }
            let problem = match path.strip_prefix("crate::").and_then(|rest| rest.split(':').next()).map(rank)
            {
                Some(Some(target)) if target > own_rank => "comes later in the import order",
                Some(None) => "names no module of the import order",
                None if path.contains("super::") && levels >= module.len() => "must start with `crate::`",
                _ => continue,
            };
            found.push(format!("{}:{at}: `{own}` imports `{path}`, which {problem}", source.path));
        }
        if line.contains(';') {
            outer = 0;
        }
    }
    found
}

#[test]
fn modules_import_in_one_direction() {
    enforce(&[|source| {
        ORDERS.iter().flat_map(|(folder, order)| violations(source, folder, order)).collect()
    }]);
}

/// Checks one file in a crate with the modules `low`, `mid` and `high`.
fn check_file(path: &str, text: &str) -> Vec<String> {
    violations(&Source::new(path, text), "", "low mid high")
}

#[test]
fn injected_imports_are_reported() {
    for (path, text, expected) in [
        ("mid.rs", "use crate::high;", ":1: `mid` imports `crate::high`, which comes later"),
        ("mid.rs", "fn f() { crate::high::run::<u8>() }", "comes later"),
        ("mid.rs", "use crate::{low, high};", "names no module"),
        ("mid.rs", "use crate::{\n    low::{a, b},\n    high::c,\n};", "names no module"),
        ("mid.rs", "use super::high;", "must start with"),
        ("mid/mod.rs", "use super::{low, high};", "must start with"),
        ("mid/a.rs", "use super::super::high;", "must start with"),
        ("mid/a.rs", "use super::{b, super::high};", "must start with"),
        ("mid.rs", "mod inner { use super::super::high; }", "must start with"),
        ("mid.rs", "mod inner { fn f() {} }\nuse super::high;", "must start with"),
        ("mid.rs", "use crate::Top;", "names no module"),
        ("mid.rs", "use crate::{Base, Renamed};", "names no module"),
        ("mid.rs", "fn f() { crate::report!() }", "names no module"),
        ("mid.rs", "#[cfg(test)]\nmod tests {}\nuse crate::high;", "comes later"),
        ("mid.rs", "const C: char = '\"';\nuse crate::high;", "comes later"),
        ("mid.rs", "use crate::*;", "names no module"),
        ("mid.rs", "use crate::other;", "names no module"),
        ("other/mod.rs", "", "module `other` is not listed"),
    ] {
        let found = check_file(path, text);
        assert!(found.len() == 1 && found[0].contains(expected), "{path}: {text} gives {found:?}");
    }
}

#[test]
fn allowed_imports_are_accepted() {
    for (path, text) in [
        ("mid.rs", "use crate::low::high;\nuse crate::mid::a;"),
        ("mid/a.rs", "use super::{b, c};\nuse super::high;"),
        ("mid.rs", "/// See [`crate::high`].\npub(crate) const A: u8 = 1;"),
        ("mid.rs", "#[cfg(test)]\nmod tests {\n    use crate::high;\n}"),
        ("lib.rs", "pub use crate::high::Top;"),
    ] {
        assert_eq!(check_file(path, text), Vec::<String>::new(), "{path}: {text}");
    }
}
