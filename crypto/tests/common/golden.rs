//! Golden files: bytes written by an earlier version, which must stay readable and should match today's output.
//!
//! Each value has one file under `tests/golden` of the calling crate. `PONTOON_WRITE_GOLDEN=1 cargo test golden` writes
//! missing files and never changes existing ones. Each crate includes this file as a module of its tests.

use std::path::PathBuf;

/// Returns the golden bytes without comparing them. For randomized encodings, where only the meaning must match.
pub fn then(name: &str, now: &[u8]) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if std::env::var_os("PONTOON_WRITE_GOLDEN").is_some() && !path.exists() {
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("the folder can be made");
        std::fs::write(&path, now).expect("the file can be written");
    }
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Like `then`, but asserts that today's bytes are identical.
#[allow(dead_code, reason = "not every crate has both kinds")]
pub fn same(name: &str, now: &[u8]) -> Vec<u8> {
    let old = then(name, now);
    assert!(old == now, "{name}: encoded as {now:02x?}, golden file has {old:02x?}");
    old
}
