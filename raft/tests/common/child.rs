//! A process that works on a log, tells what it does, and is killed at some moment.
//!
//! ```text
//!   child                                   parent
//!   opens the store                      ─> waits for the moment
//!   says what it will do, does it,       ─> writes it all down
//!   says what is acknowledged            ─> …kills it
//! ```
//!
//! The child is the test binary itself, in a test that begins with `Order::given`.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};

use crypto::rng::{Rng, SeededRng};
use raft::metrics::Timings;
use raft::store::identity::DataDir;
use raft::store::{Bounds, DiskLog, Engine, LogId, LogStore, StoreError, Vote};

use super::model::{Operation, entry};

const DIR: &str = "PONTOON_CHILD_DIR";
const SEED: &str = "PONTOON_CHILD_SEED";

/// What one child did until it was killed.
#[derive(Debug, Default)]
pub struct Life {
    pub operations: Vec<Operation>,
    pub acknowledged: usize,
}

/// Runs a child on the log in `dir` until `moment` returns. It is told of the child, and when that has opened the log.
pub fn live(dir: &Path, test: &str, seed: u64, moment: impl FnOnce(&mut Child, &Receiver<()>)) -> Life {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(DIR, dir)
        .env(SEED, seed.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap());
    let (opened, is_open) = mpsc::channel();
    let reader = std::thread::spawn(move || {
        let mut life = Life::default();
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
                    // Nobody waits for it any more when the moment has come.
                    let _ = opened.send(());
                    continue;
                }
                "done" => {
                    life.acknowledged += 1;
                    continue;
                }
                // The harness of the child's test binary.
                _ => continue,
            };
            life.operations.push(operation);
        }
        life
    });
    moment(&mut child, &is_open);
    // SIGKILL.
    child.kill().unwrap();
    child.wait().unwrap();
    reader.join().unwrap()
}

/// Whether this process is a child, and then what it is to do.
pub struct Order {
    dir: PathBuf,
    seed: u64,
}

impl Order {
    pub fn given() -> Option<Order> {
        let dir = std::env::var_os(DIR)?;
        Some(Order { dir: dir.into(), seed: std::env::var(SEED).unwrap().parse().unwrap() })
    }

    /// Works on the log for ever.
    pub fn obey(&self) -> ! {
        work(&self.dir, self.seed)
    }
}

/// An open log, and the lock of its directory.
pub struct Held {
    pub log: DiskLog,
    _dir: DataDir,
}

/// Opens the log in `dir`, whose identity is there.
pub fn open(dir: &Path, engine: Engine) -> Result<Held, StoreError> {
    let held = DataDir::take(dir, None)?;
    let (identity, vault) = held.identity()?.expect("an identity");
    let timings = Arc::new(Timings::default());
    let log = DiskLog::open(&held, &identity, Arc::new(vault), timings, engine)?;
    Ok(Held { log, _dir: held })
}

fn work(dir: &Path, seed: u64) -> ! {
    let held = open(dir, Engine::default()).unwrap();
    let mut rng = SeededRng::new(seed);
    // One write per line and no buffer: a line that was begun is whole, and one that was written is not lost.
    let out = Arc::new(Mutex::new(duplicate_stdout()));
    let say = |line: String| out.lock().unwrap().write_all((line + "\n").as_bytes()).unwrap();
    say("\nopened".into());
    let Bounds { last, vote, committed, .. } = held.log.bounds();
    let mut committed = committed.map_or(0, |id| id.index);
    let mut term = vote.map_or(1, |vote| vote.term).max(last.map_or(1, |last| last.term));
    let (done, completions) = mpsc::channel();
    let mut under_way = 0_usize;
    loop {
        let reply = {
            let (out, done) = (out.clone(), done.clone());
            Box::new(move |outcome: Result<(), StoreError>| {
                outcome.unwrap();
                out.lock().unwrap().write_all(b"done\n").unwrap();
                done.send(()).unwrap();
            })
        };
        let Bounds { purged, last, .. } = held.log.bounds();
        let first = purged.map_or(0, |purged| purged.index + 1);
        let length = last.map_or(0, |last| last.index + 1) - first;
        match rng.u32() % 100 {
            0..10 => {
                term += 1;
                let vote = Vote { term, node: 1, committed: rng.u32().is_multiple_of(2) };
                say(format!("vote {term} {}", u8::from(vote.committed)));
                held.log.save_vote(vote, reply);
            }
            10..16 if length > 20 => {
                // What is committed is never truncated.
                let index = (first + length - 1 - u64::from(rng.u32() % 16)).max(committed);
                let after = id_at(&held.log, index);
                term += 1;
                say(format!("truncate {} {}", after.term, after.index));
                held.log.truncate(Some(after), reply);
            }
            16..18 if length > 60 => {
                let upto = (first + u64::from(rng.u32()) % (length - 30)).min(committed);
                if upto < first {
                    continue;
                }
                let upto = id_at(&held.log, upto);
                say(format!("purge {} {}", upto.term, upto.index));
                held.log.purge(upto, reply);
            }
            _ => {
                let next = last.map_or(0, |last| last.index + 1);
                let count = 1 + u64::from(rng.u32() % 8);
                let entries: Vec<(LogId, usize)> = (next..next + count)
                    .map(|index| (LogId { term, node: 1, index }, length_of_entry(&mut rng)))
                    .collect();
                let said: Vec<String> =
                    entries.iter().map(|(id, len)| format!("{} {} {len}", id.term, id.index)).collect();
                say(format!("append {}", said.join(" ")));
                held.log.append(entries.into_iter().map(|(id, len)| entry(id, len)).collect(), reply);
                if length > 40 {
                    committed = committed.max(first + length - 20);
                    held.log.save_committed(Some(id_at(&held.log, committed)));
                }
            }
        }
        under_way += 1;
        // Now one at a time, now many: single flushes and shared ones.
        let most = if rng.u32().is_multiple_of(3) { 0 } else { 32 };
        while under_way > most {
            completions.recv().unwrap();
            under_way -= 1;
        }
    }
}

fn id_at(log: &DiskLog, index: u64) -> LogId {
    log.read(index..index + 1).unwrap()[0].id
}

/// Mostly short ones; some cut into pieces.
fn length_of_entry(rng: &mut SeededRng) -> usize {
    let most = if rng.u32().is_multiple_of(8) { 20_000 } else { 1_500 };
    (rng.u32() % most) as usize
}

fn duplicate_stdout() -> File {
    use std::os::fd::AsFd;
    File::from(std::io::stdout().as_fd().try_clone_to_owned().unwrap())
}
