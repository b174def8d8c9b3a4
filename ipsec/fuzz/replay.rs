//! Replays the stored corpora through their entry points, without a fuzzer. The ordinary tests of each crate with fuzz
//! targets use it.
//!
//! Each input runs unchanged and with deterministic mutations. Where no fuzzer can be built, `PONTOON_MUTANTS=100000`
//! raises the number of mutations per input. An input that panics is printed, so that it can be added to the corpus.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;

use crypto::rng::{Rng, SeededRng};

/// Mutants of each input in an ordinary run.
const MUTANTS: u64 = 50;

/// The name of a target and its corpus, and the target's function.
type EntryPoint = (&'static str, fn(&[u8]));

/// Runs each entry point on its corpus and on short uniform inputs. `fuzz` is the directory that contains `corpus`.
pub fn all(fuzz: &Path, entries: &[EntryPoint]) {
    let mutants = std::env::var("PONTOON_MUTANTS").ok().and_then(|it| it.parse().ok()).unwrap_or(MUTANTS);
    for &(name, run) in entries {
        let run = |octets: &[u8]| {
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(octets))) {
                eprintln!("{name} fails for {octets:02x?}");
                resume_unwind(panic);
            }
        };
        let corpus = inputs(&fuzz.join("corpus").join(name));
        for (number, input) in corpus.iter().enumerate() {
            run(input);
            let mut rng = SeededRng::new(number as u64);
            (0..mutants).for_each(|_| run(&mutant(input, &corpus, &mut rng)));
        }
        for len in 0..80 {
            [0x00, 0x01, 0x2e, 0x7f, 0x80, 0xff].into_iter().for_each(|octet| run(&vec![octet; len]));
        }
    }
}

fn inputs(corpus: &Path) -> Vec<Vec<u8>> {
    let files = std::fs::read_dir(corpus).unwrap_or_else(|error| panic!("{}: {error}", corpus.display()));
    let mut paths: Vec<_> = files.map(|file| file.expect("a file").path()).collect();
    assert!(!paths.is_empty(), "each target has a corpus: {}", corpus.display());
    paths.sort();
    paths.iter().map(|path| std::fs::read(path).expect("octets")).collect()
}

/// Applies one to four mutations: replace a byte, flip a bit, remove or repeat a range, or splice in part of another
/// input.
fn mutant(input: &[u8], corpus: &[Vec<u8>], rng: &mut SeededRng) -> Vec<u8> {
    let mut octets = input.to_vec();
    let mut below = |end: usize| (rng.u64() % end.max(1) as u64) as usize;
    for _ in 0..=below(4) {
        let at = below(octets.len());
        let end = (at + 1 + below(16)).min(octets.len());
        match below(5) {
            _ if octets.is_empty() => octets.push(below(256) as u8),
            0 => octets[at] = [0, 1, 0x7f, 0x80, 0xff, below(256) as u8][below(6)],
            1 => octets[at] ^= 1 << below(8),
            2 => drop(octets.drain(at..end)),
            3 => drop(octets.splice(at..at, input[at.min(input.len())..end.min(input.len())].to_vec())),
            _ => {
                let other = &corpus[below(corpus.len())];
                let from = below(other.len());
                let piece = other[from..(from + 1 + below(64)).min(other.len())].to_vec();
                drop(octets.splice(at..end, piece));
            }
        }
    }
    octets
}
