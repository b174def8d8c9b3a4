//! A loss of power at every point of a short life of the write-ahead log.
//!
//! ```text
//!   trace     votes, appends, truncations, purges, full segments, a snapshot that is ahead of the log
//!   moments   before each write, sync, removal, … that the log does
//!   outcomes  of what was not synced then: done, lost, or torn at every kind of place (`common::power`)
//! ```
//!
//! From each of them the log must open, as what the first n operations made of it, all the acknowledged ones among them:
//! nothing is lost, nothing appears, no vote goes back. Then it takes another entry and keeps it.
#![allow(clippy::unwrap_used)]

mod common;

use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};

use common::model::{Found, Model, Operation, bind, entry, identity};
use common::power::{Fate, Inode, Node, Op, Power, ROOT};
use raft::metrics::Timings;
use raft::store::disk::{Disk, DiskFile};
use raft::store::identity::{DataDir, Phase};
use raft::store::{DiskLog, Engine, LogId, LogStore, StoreError, Vote};

/// How far the trace has come.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    begun: usize,
    acknowledged: usize,
}

/// The disk before something was done to it.
struct Moment {
    power: Power,
    progress: Progress,
    /// What was about to be done.
    next: String,
}

#[derive(Debug)]
struct Simulated {
    dir: PathBuf,
    shared: Arc<Mutex<Shared>>,
}

struct Shared {
    power: Power,
    progress: Progress,
    moments: Option<Vec<Moment>>,
    /// The next sync fails.
    failing: bool,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("progress", &self.progress).finish_non_exhaustive()
    }
}

impl Shared {
    fn note(&mut self, next: impl FnOnce() -> String) {
        let (power, progress) = (&self.power, self.progress);
        if let Some(moments) = &mut self.moments {
            moments.push(Moment { power: power.clone(), progress, next: next() });
        }
    }

    fn sync(&mut self, inode: Inode) -> io::Result<()> {
        self.note(|| format!("sync {inode}"));
        if std::mem::take(&mut self.failing) {
            self.power.fail_sync(inode);
            return Err(io::Error::from_raw_os_error(5));
        }
        self.power.sync(inode);
        Ok(())
    }
}

impl Simulated {
    fn new(dir: &Path, power: Power, recorded: bool) -> Arc<Simulated> {
        let moments = recorded.then(Vec::new);
        let shared = Shared { power, progress: Progress::default(), moments, failing: false };
        Arc::new(Simulated { dir: dir.to_owned(), shared: Arc::new(Mutex::new(shared)) })
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap()
    }

    fn power(&self) -> Power {
        self.shared().power.clone()
    }

    /// What is left when all that was not synced is lost.
    fn safe(&self) -> Power {
        let power = self.power();
        power.cut(&vec![Fate::Lost; power.pending().len()])
    }

    fn find(&self, power: &Power, path: &Path) -> io::Result<Inode> {
        let below = path.strip_prefix(&self.dir).expect("inside of data_dir");
        below.components().try_fold(ROOT, |folder, part| {
            let Component::Normal(name) = part else { panic!("{path:?}") };
            let names = power.names(folder).ok_or(io::ErrorKind::NotADirectory)?;
            Ok(*names.get(name.to_str().unwrap()).ok_or(io::ErrorKind::NotFound)?)
        })
    }

    fn split<'a>(&self, power: &Power, path: &'a Path) -> io::Result<(Inode, &'a str)> {
        let name = path.file_name().unwrap().to_str().unwrap();
        Ok((self.find(power, path.parent().unwrap())?, name))
    }
}

impl Disk for Simulated {
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        let mut shared = self.shared();
        let found = match self.find(&shared.power, path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && create => {
                shared.note(|| format!("make {}", path.display()));
                let (folder, name) = self.split(&shared.power, path)?;
                shared.power.make(folder, name, Node::File(Vec::new()))
            }
            found => found?,
        };
        Ok(Box::new(SimulatedFile { shared: self.shared.clone(), inode: found }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let shared = self.shared();
        let folder = self.find(&shared.power, dir)?;
        Ok(shared.power.names(folder).unwrap().keys().cloned().collect())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut shared = self.shared();
        let (folder, name) = self.split(&shared.power, path)?;
        shared.note(|| format!("remove {}", path.display()));
        shared.power.carry_out(Op::Unname { folder, name: name.to_owned() });
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut shared = self.shared();
        let folder = self.find(&shared.power, dir)?;
        shared.sync(folder)
    }

    /// So that a short life fills some.
    fn file_len(&self) -> u64 {
        3 * 1024
    }
}

#[derive(Debug)]
struct SimulatedFile {
    shared: Arc<Mutex<Shared>>,
    inode: Inode,
}

impl DiskFile for SimulatedFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.shared.lock().unwrap().power.octets(self.inode).unwrap().len() as u64)
    }

    fn read_at(&self, octets: &mut [u8], at: u64) -> io::Result<()> {
        let shared = self.shared.lock().unwrap();
        let content = shared.power.octets(self.inode).unwrap();
        let wanted = content.get(at as usize..at as usize + octets.len());
        octets.copy_from_slice(wanted.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, octets: &[u8], at: u64) -> io::Result<()> {
        let mut shared = self.shared.lock().unwrap();
        shared.note(|| format!("write {} octets at {at} of {}", octets.len(), self.inode));
        shared.power.carry_out(Op::Write { file: self.inode, at: at as usize, octets: octets.to_vec() });
        Ok(())
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        let mut shared = self.shared.lock().unwrap();
        shared.note(|| format!("cut {} to {size}", self.inode));
        shared.power.carry_out(Op::SetSize { file: self.inode, size: size as usize });
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.shared.lock().unwrap().sync(self.inode)
    }
}

/// A directory of a member, of which the log and the witness are on simulated disks.
struct Member {
    held: DataDir,
    _dir: tempfile::TempDir,
}

impl Member {
    fn new() -> Member {
        let dir = tempfile::tempdir().unwrap();
        bind(dir.path(), Phase::Founding);
        Member { held: DataDir::take(dir.path(), None).unwrap(), _dir: dir }
    }

    fn open(&self, disk: Arc<Simulated>, phase: Phase) -> Result<DiskLog, StoreError> {
        let vault = Arc::new(self.held.vault()?);
        DiskLog::open_on(disk, &self.held, &identity(phase), vault, Arc::new(Timings::default()), Engine::Wal)
    }

    /// A disk with a log that has been begun.
    fn begun(&self) -> Power {
        let mut power = Power::new();
        power.make(ROOT, "log", Node::Folder(Default::default()));
        let disk = Simulated::new(self.held.path(), power, false);
        drop(self.open(disk.clone(), Phase::Founding).unwrap());
        disk.power()
    }
}

fn id(term: u64, index: u64) -> LogId {
    LogId { term, node: 1, index }
}

fn carry_out(log: &DiskLog, operation: &Operation) -> Result<(), StoreError> {
    let (done, outcome) = mpsc::channel();
    let done = Box::new(move |result| done.send(result).unwrap());
    match operation {
        Operation::Append(entries) => {
            log.append(entries.iter().map(|(id, len)| entry(*id, *len)).collect(), done);
        }
        Operation::Vote(vote) => log.save_vote(*vote, done),
        Operation::Truncate(after) => log.truncate(Some(*after), done),
        Operation::Purge(upto) => log.purge(*upto, done),
    }
    outcome.recv().unwrap()
}

fn trace() -> Vec<Operation> {
    let vote = |term, committed| Operation::Vote(Vote { term, node: 1, committed });
    let append = |term, first: u64, lens: &[usize]| {
        Operation::Append(lens.iter().zip(first..).map(|(len, index)| (id(term, index), *len)).collect())
    };
    vec![
        vote(1, false),
        append(1, 0, &[10, 0, 300]),
        vote(1, true),
        append(1, 3, &[1_400]),
        append(1, 4, &[20]),
        append(1, 5, &[700, 5]),
        Operation::Truncate(id(1, 4)),
        vote(2, false),
        append(2, 5, &[600, 30, 30]),
        Operation::Purge(id(1, 3)),
        append(2, 8, &[900]),
        append(2, 9, &[1_100]),
        Operation::Truncate(id(2, 8)),
        append(3, 9, &[40]),
        Operation::Purge(id(2, 7)),
        append(3, 10, &[1_000, 1_000]),
        // A snapshot from another node.
        Operation::Purge(id(4, 50)),
        append(4, 51, &[10]),
        vote(5, true),
    ]
}

#[test]
fn a_loss_of_power_at_any_point_loses_nothing_acknowledged() {
    let member = Member::new();
    let disk = Simulated::new(member.held.path(), member.begun(), true);
    let trace = trace();
    let log = member.open(disk.clone(), Phase::Member).unwrap();
    for (at, operation) in trace.iter().enumerate() {
        disk.shared().progress.begun = at + 1;
        carry_out(&log, operation).unwrap();
        disk.shared().progress.acknowledged = at + 1;
        if let Operation::Append(entries) = operation
            && at % 2 == 0
        {
            log.save_committed(Some(entries[0].0));
        }
    }
    drop(log);
    let moments = disk.shared().moments.take().unwrap();
    let mut restarts = 0;
    for (at, Moment { power, progress, next }) in moments.iter().enumerate() {
        for fates in power.outcomes() {
            restarts += 1;
            let told =
                || format!("moment {at}, before `{next}`, {progress:?}: {:?} {fates:?}", power.pending());
            restart(&member, power.cut(&fates), &trace, *progress)
                .unwrap_or_else(|why| panic!("{why}\n{}", told()));
        }
    }
    println!("{restarts} restarts after a loss of power at {} moments", moments.len());
    assert!(moments.len() > 80 && restarts > 5_000, "the log did next to nothing");
}

/// Opens the log on what a loss of power has left, and goes on with it. The error says what is wrong.
fn restart(member: &Member, power: Power, trace: &[Operation], progress: Progress) -> Result<(), String> {
    let disk = Simulated::new(member.held.path(), power, false);
    let log =
        member.open(disk.clone(), Phase::Member).map_err(|error| format!("it does not open: {error}"))?;
    let found = Found::of(&log);
    let mut model = Model::default();
    if model.advance(&trace[..progress.begun], progress.acknowledged, &found).is_none() {
        return Err(format!("it is no log that may be there: {:?}", found.bounds));
    }
    let next = found.bounds.last.map_or(0, |last| last.index + 1);
    let more = Operation::Append(vec![(id(9, next), 100)]);
    carry_out(&log, &more).map_err(|error| error.to_string())?;
    model.apply(&more);
    drop(log);
    let disk = Simulated::new(member.held.path(), disk.safe(), false);
    let log = member.open(disk, Phase::Member).map_err(|error| format!("the second time: {error}"))?;
    let found = Found::of(&log);
    model.advance(&[], 0, &found).map(drop).ok_or_else(|| format!("the second time: {:?}", found.bounds))
}

/// Linux calls a page clean that it failed to write, and goes on to show it. What a start finds there must be written
/// again before it counts.
#[test]
fn what_a_failed_sync_left_in_memory_is_written_again() {
    let member = Member::new();
    for (failing, last) in trace().iter().enumerate() {
        let disk = Simulated::new(member.held.path(), member.begun(), false);
        let log = member.open(disk.clone(), Phase::Member).unwrap();
        trace()[..failing].iter().for_each(|operation| carry_out(&log, operation).unwrap());
        disk.shared().failing = true;
        carry_out(&log, last).expect_err("its sync fails");
        // Nothing works from then on.
        let after = carry_out(&log, &Operation::Vote(Vote { term: 99, node: 1, committed: false }));
        assert!(matches!(after, Err(StoreError::Stopped(_))), "{after:?}");
        log.read(0..u64::MAX).expect_err("nor can it be read");
        drop(log);

        let disk = Simulated::new(member.held.path(), disk.power(), false);
        let log = member.open(disk.clone(), Phase::Member).unwrap();
        let found = Found::of(&log);
        let mut model = Model::default();
        assert!(
            model.advance(&trace()[..=failing], failing, &found).is_some(),
            "{failing}: {:?}",
            found.bounds
        );
        drop(log);
        let log = member.open(Simulated::new(member.held.path(), disk.safe(), false), Phase::Member).unwrap();
        let again = Found::of(&log);
        assert!(
            model.advance(&[], 0, &again).is_some(),
            "{failing}: {:?}, then {:?}",
            found.bounds,
            again.bounds
        );
    }
}
