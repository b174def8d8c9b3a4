//! A child process that operates on a log and reports its operations until it is killed.
//!
//! ```text
//!   child                                   parent
//!   opens the store                      ─> waits for the chosen moment
//!   reports each operation, then runs it ─> records the operations
//!   reports each acknowledgement         ─> …kills the child
//! ```
//!
//! The child is the test binary itself, running a test that starts with `work_if_child`.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};

use crypto::rng::{Rng, SeededRng};
use parking_lot::Mutex;
use raft::store::identity::DataDir;
use raft::store::{Bounds, DiskLog, Engine, LogId, LogStore, StoreError, Vote};

use super::model::{Operation, entry};

const DIR: &str = "PONTOON_CHILD_DIR";
const SEED: &str = "PONTOON_CHILD_SEED";

/// The operations of one child until it was killed.
#[derive(Debug, Default)]
pub struct ChildHistory {
    pub operations: Vec<Operation>,
    pub acknowledged: usize,
}

/// Runs a child on the log in `dir` until `moment` returns. `moment` receives the child, and a channel that signals
/// when the log is open.
pub fn run_child(
    dir: &Path,
    test: &str,
    seed: u64,
    moment: impl FnOnce(&mut Child, &Receiver<()>),
) -> ChildHistory {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(DIR, dir)
        .env(SEED, seed.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap());
    let (opened, is_open) = mpsc::channel();
    let reader = std::thread::spawn(move || {
        let mut history = ChildHistory::default();
        for line in lines.lines() {
            let line = line.unwrap();
            let words: Vec<&str> = line.split(' ').collect();
            let numbers = || -> Vec<u64> { words[1..].iter().map(|word| word.parse().unwrap()).collect() };
            let id = |numbers: &[u64]| LogId { term: numbers[0], node: 1, index: numbers[1] };
            let operation = match words[0] {
                "append" => Operation::Append(
                    numbers().chunks(3).map(|numbers| (id(numbers), numbers[2] as usize)).collect(),
                ),
                "vote" => Operation::Vote(Vote { term: numbers()[0], node: 1, committed: numbers()[1] == 1 }),
                "truncate" => Operation::Truncate(id(&numbers())),
                "purge" => Operation::Purge(id(&numbers())),
                "opened" => {
                    // The receiver may have stopped waiting.
                    let _ = opened.send(());
                    continue;
                }
                "done" => {
                    history.acknowledged += 1;
                    continue;
                }
                // Output of the child's test harness.
                _ => continue,
            };
            history.operations.push(operation);
        }
        history
    });
    moment(&mut child, &is_open);
    // SIGKILL.
    child.kill().unwrap();
    child.wait().unwrap();
    reader.join().unwrap()
}

/// If this process is a child, operates on the log until the process is killed.
pub fn work_if_child() {
    if let Some(dir) = std::env::var_os(DIR) {
        work(Path::new(&dir), std::env::var(SEED).unwrap().parse().unwrap());
    }
}

/// An open log, and the lock of its directory.
pub struct OpenLog {
    pub log: DiskLog,
    _dir: DataDir,
}

/// Opens the log in `dir`, which must have an identity.
pub fn open(dir: &Path, engine: Engine) -> Result<OpenLog, StoreError> {
    let opened = DataDir::acquire(dir, None)?;
    let (identity, keyring) = opened.identity()?.expect("an identity");
    let log = DiskLog::open(&opened, &identity, Arc::new(keyring), Arc::default(), engine)?;
    Ok(OpenLog { log, _dir: opened })
}

fn work(dir: &Path, seed: u64) -> ! {
    let opened = open(dir, Engine::default()).unwrap();
    let mut rng = SeededRng::new(seed);
    // One unbuffered write per line, so that a line is never partial or lost.
    let out = Arc::new(Mutex::new(duplicate_stdout()));
    let report = |line: String| out.lock().write_all((line + "\n").as_bytes()).unwrap();
    report("\nopened".into());
    let Bounds { last, vote, committed, .. } = opened.log.bounds();
    let mut committed = committed.map_or(0, |id| id.index);
    let mut term = vote.map_or(1, |vote| vote.term).max(last.map_or(1, |last| last.term));
    let (done, completions) = mpsc::channel();
    let mut in_flight = 0_usize;
    loop {
        let reply = {
            let (out, done) = (out.clone(), done.clone());
            Box::new(move |outcome: Result<(), StoreError>| {
                outcome.unwrap();
                out.lock().write_all(b"done\n").unwrap();
                done.send(()).unwrap();
            })
        };
        let Bounds { purged, last, .. } = opened.log.bounds();
        let first = purged.map_or(0, |purged| purged.index + 1);
        let length = last.map_or(0, |last| last.index + 1) - first;
        match rng.u32() % 100 {
            0..10 => {
                term += 1;
                let vote = Vote { term, node: 1, committed: rng.u32().is_multiple_of(2) };
                report(format!("vote {term} {}", u8::from(vote.committed)));
                opened.log.save_vote(vote, reply);
            }
            10..16 if length > 20 => {
                // Committed entries are never truncated.
                let index = (first + length - 1 - u64::from(rng.u32() % 16)).max(committed);
                let after = id_at(&opened.log, index);
                term += 1;
                report(format!("truncate {} {}", after.term, after.index));
                opened.log.truncate(Some(after), reply);
            }
            16..18 if length > 60 => {
                let upto = (first + u64::from(rng.u32()) % (length - 30)).min(committed);
                if upto < first {
                    continue;
                }
                let upto = id_at(&opened.log, upto);
                report(format!("purge {} {}", upto.term, upto.index));
                opened.log.purge(upto, reply);
            }
            _ => {
                let next = last.map_or(0, |last| last.index + 1);
                let count = 1 + u64::from(rng.u32() % 8);
                let entries: Vec<(LogId, usize)> = (next..next + count)
                    .map(|index| (LogId { term, node: 1, index }, length_of_entry(&mut rng)))
                    .collect();
                let fields: Vec<String> =
                    entries.iter().map(|(id, len)| format!("{} {} {len}", id.term, id.index)).collect();
                report(format!("append {}", fields.join(" ")));
                opened.log.append(entries.into_iter().map(|(id, len)| entry(id, len)).collect(), reply);
                if length > 40 {
                    committed = committed.max(first + length - 20);
                    opened.log.save_committed(Some(id_at(&opened.log, committed)));
                }
            }
        }
        in_flight += 1;
        // Vary the number of in-flight operations, to get both single and grouped flushes.
        let most = if rng.u32().is_multiple_of(3) { 0 } else { 32 };
        while in_flight > most {
            completions.recv().unwrap();
            in_flight -= 1;
        }
    }
}

fn id_at(log: &DiskLog, index: u64) -> LogId {
    log.read(index..index + 1).unwrap()[0].id
}

/// Returns mostly short lengths, and some long enough to be split into pieces.
fn length_of_entry(rng: &mut SeededRng) -> usize {
    let most = if rng.u32().is_multiple_of(8) { 20_000 } else { 1_500 };
    (rng.u32() % most) as usize
}

fn duplicate_stdout() -> File {
    use std::os::fd::AsFd;
    File::from(std::io::stdout().as_fd().try_clone_to_owned().unwrap())
}
