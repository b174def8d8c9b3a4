//! Replays the stored fuzz corpus through the entry points, without a fuzzer. Nothing may panic.

#[path = "../../fuzz/entry.rs"]
mod entry;
#[path = "../../../crypto/tests/common/golden.rs"]
mod golden;
#[path = "../../fuzz/replay.rs"]
mod replay;
#[path = "../../fuzz/seeds.rs"]
mod seeds;

use std::path::Path;

/// `PONTOON_WRITE_GOLDEN=1` writes the seeds that are missing.
#[test]
fn corpus_contains_generated_seeds() {
    for (target, name, input) in seeds::all() {
        golden::same(&format!("../../fuzz/corpus/{target}/{name}"), &input);
    }
}

#[test]
fn stored_corpus_causes_no_panic() {
    replay::all(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz"), &entry::ALL);
}

/// The targets share parsers, so an input for one may crash another.
#[test]
fn all_corpus_inputs_pass_datagram_and_chain_targets() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
    for (name, _) in entry::ALL {
        for file in std::fs::read_dir(corpus.join(name)).unwrap() {
            let input = std::fs::read(file.unwrap().path()).unwrap();
            entry::datagram(&input);
            entry::chain(&input);
        }
    }
}
