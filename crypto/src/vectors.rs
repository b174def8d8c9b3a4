//! Loads test vectors: those in this crate, and the Wycheproof sets next to the project.

use std::path::Path;

use serde_json::Value;

/// Loads a file from `tests/vectors`.
pub(crate) fn known_answers(file: &str) -> Value {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vectors").join(file);
    parse(&path)
}

/// Returns the (group, case) pairs of a Wycheproof file. If the file is missing, prints a notice and returns none.
pub(crate) fn wycheproof(file: &str) -> Vec<(Value, Value)> {
    let inside = Path::new("shared/vectors/wycheproof").join(file);
    let found = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .map(|directory| directory.join(&inside))
        .find(|path| path.is_file());
    let Some(path) = found else {
        println!("SKIPPED {file}: {} not found next to the project", inside.display());
        return Vec::new();
    };
    let mut cases = Vec::new();
    for group in parse(&path)["testGroups"].as_array_mut().unwrap() {
        let tests = group["tests"].take();
        cases.extend(tests.as_array().unwrap().iter().map(|case| (group.clone(), case.clone())));
    }
    assert!(!cases.is_empty());
    cases
}

/// Decodes a hex member.
pub(crate) fn octets(value: &Value, member: &str) -> Vec<u8> {
    hex::decode(value[member].as_str().unwrap_or_else(|| panic!("{member} is text"))).unwrap()
}

pub(crate) fn text<'a>(value: &'a Value, member: &str) -> &'a str {
    value[member].as_str().unwrap_or_else(|| panic!("{member} is text"))
}

pub(crate) fn list<'a>(value: &'a Value, member: &str) -> &'a [Value] {
    value[member].as_array().unwrap_or_else(|| panic!("{member} is a list"))
}

fn parse(path: &Path) -> Value {
    let text = std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    serde_json::from_str(&text).unwrap()
}
