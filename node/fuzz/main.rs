//! The libFuzzer binary for the entry points of all crates; `PONTOON_FUZZ` selects one. `cargo fuzz-all` builds and
//! runs it.
#![no_main]
#![allow(clippy::unwrap_used, reason = "fuzz targets report failures by panicking")]

#[allow(dead_code, clippy::unwrap_used, reason = "tests use more of it")]
#[path = "../../ipsec/tests/it/common"]
mod common {
    mod defaults;
    pub mod gateway;
    pub mod lab;
    pub mod view;
    pub mod world;
}
#[path = "../../ipsec/fuzz/entry.rs"]
mod entry;

use std::sync::LazyLock;

static CHOSEN: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let wanted = std::env::var("PONTOON_FUZZ").expect("PONTOON_FUZZ names a target");
    let mut all = entry::ALL.into_iter().chain(raft::entry::ALL).chain(node_daemon::entry::ALL);
    all.find(|(name, _)| *name == wanted).expect("a target of this name").1
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| CHOSEN(data));
