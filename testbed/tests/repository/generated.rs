//! Generates the Rust types of the `.proto` files, and checks that the committed ones are equal.
//!
//! They are committed so that a build of pontoon need not compile the generator. `protox` parses the files, so `protoc`
//! is not needed.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use testbed_support::{files_below, root};

/// Set by `cargo proto`, to overwrite the committed files.
const WRITE: &str = "PONTOON_WRITE_GENERATED";

#[test]
fn committed_types_match_the_proto_files() {
    for (package, sources) in sources_by_package() {
        let (committed, fresh) = (package.join("generated"), tempfile::tempdir().unwrap());
        generate(&sources, fresh.path());
        if std::env::var_os(WRITE).is_some() && contents(&committed) != contents(fresh.path()) {
            fs::remove_dir_all(&committed).unwrap();
            generate(&sources, &committed);
        }
        let is_current = contents(&committed) == contents(fresh.path());
        assert!(is_current, "{} is out of date; run `cargo proto`", committed.display());
    }
}

/// Returns the `.proto` files, by the directory of the crate that holds their types.
fn sources_by_package() -> BTreeMap<PathBuf, Vec<PathBuf>> {
    let mut packages: BTreeMap<PathBuf, Vec<PathBuf>> = BTreeMap::new();
    for folder in ["ipsec", "node", "raft", "raft/state"] {
        for file in files(&root().join(folder).join("proto"), "proto") {
            let package = match folder {
                "node" if file.ends_with("crl.proto") => "node/config",
                "node" if file.ends_with("usage.proto") => "node/observe",
                "node" => "node/daemon",
                _ => folder,
            };
            packages.entry(root().join(package)).or_default().push(file);
        }
    }
    packages
}

fn generate(sources: &[PathBuf], directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    let descriptors =
        protox::compile(sources, sources[0].parent()).unwrap_or_else(|error| panic!("{error:?}"));
    prost_build::Config::new()
        .btree_map(["."])
        .disable_comments(["."])
        .type_attribute(".pontoon.store.LogId", "#[derive(PartialOrd, Ord)]")
        .type_attribute(".pontoon.store.Vote", "#[derive(PartialOrd, Ord)]")
        .out_dir(directory)
        .compile_fds(descriptors)
        .unwrap();
}

fn contents(directory: &Path) -> Vec<(OsString, Vec<u8>)> {
    let read = |file: &PathBuf| (file.file_name().unwrap().to_owned(), fs::read(file).unwrap());
    files(directory, "rs").iter().map(read).collect()
}

fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    files_below(directory, extension, &mut files).unwrap();
    files.sort();
    files
}
