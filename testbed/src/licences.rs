//! Collects the licences of the crates that are linked into `pontoon`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use testbed_support::outcome::{Context, Result};
use testbed_support::{cargo, exec};

pub const FILE: &str = "THIRD-PARTY-LICENSES";

const INTRODUCTION: &str = "\
pontoon is statically linked with these Rust crates, whose source is at https://crates.io.
The list is followed by the licence files that the crates include.

";

/// Returns a list of the crates, and then each distinct licence text with the crates that include it.
pub fn collect() -> Result<String> {
    let run = |line: &str| exec::run(&mut cargo::command(&line.split(' ').collect::<Vec<_>>()));
    // The metadata alone would include the dependencies of tests and the features that they enable.
    let tree = run("tree --locked --package node --edges normal,no-proc-macro --prefix none --no-dedupe")?;
    let linked: BTreeSet<&str> = tree.lines().collect();
    let metadata = run("metadata --locked --format-version 1 --filter-platform host-tuple")?;
    let metadata: Value = serde_json::from_str(&metadata).context("cargo metadata")?;

    let (mut document, mut texts) = (INTRODUCTION.to_owned(), BTreeMap::<String, BTreeSet<String>>::new());
    for package in metadata["packages"].as_array().context("cargo names no packages")? {
        let field = |name: &str| package[name].as_str().context(format!("{} has no {name}", package["id"]));
        // The line of a crate of this workspace ends with its path, and so matches no name.
        let name = format!("{} v{}", field("name")?, field("version")?);
        if !linked.contains(name.as_str()) {
            continue;
        }
        let authors = package["authors"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let authors: String = authors.map(|author| format!("; {author}")).collect();
        document += &format!("{name}: {}{authors}\n", field("license")?);
        for file in licence_files(&Path::new(field("manifest_path")?).with_file_name(""))? {
            let text = String::from_utf8_lossy(&fs::read(file)?).trim_end().to_owned();
            texts.entry(text).or_default().insert(name.clone());
        }
    }
    for (text, crates) in texts {
        document += &format!("\n{}\n{}\n\n{text}\n", "=".repeat(80), Vec::from_iter(crates).join("\n"));
    }
    Ok(document)
}

/// Searches subdirectories too, because C libraries that a crate bundles have their own licences.
fn licence_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).context(dir.display())? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_uppercase();
        let is_licence =
            ["LICEN", "UNLICEN", "COPYING", "COPYRIGHT", "NOTICE"].iter().any(|it| name.starts_with(it));
        if entry.file_type()?.is_dir() {
            found.extend(licence_files(&entry.path())?);
        } else if is_licence && !name.ends_with(".RS") {
            found.push(entry.path());
        }
    }
    Ok(found)
}
