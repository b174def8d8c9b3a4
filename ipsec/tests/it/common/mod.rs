//! Helpers shared by the integration tests: the engine fixtures, test vectors, captures and message generators.

pub mod arbitrary;
pub mod cases;
pub mod crafted;
mod defaults;
pub mod gateway;
pub mod lab;
pub mod pcap;
pub mod view;
pub mod world;

use std::path::{Path, PathBuf};

/// Returns the path of a third-party capture, which is not in the repository. Prints a skip notice and returns `None` if it is
/// missing.
pub fn vectors(path: &str) -> Option<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/vectors");
    let root = std::env::var_os("PONTOON_VECTORS").map_or(root, PathBuf::from);
    let full = root.join(path);
    if full.exists() {
        return Some(full);
    }
    println!("SKIPPED: the test vectors {path} are not available");
    None
}

/// Returns all files below a directory, sorted by path.
pub fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_path_buf()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("a folder that can be read") {
            let path = entry.expect("an entry that can be read").path();
            if path.is_dir() { folders.push(path) } else { found.push(path) }
        }
    }
    found.sort();
    found
}
