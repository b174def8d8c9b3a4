//! Tests of the write-ahead log's file format and of recovery from damaged files.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use crypto::Secret;

use super::frame::{Builder, Change, Frame, GENESIS, SECTOR, changes, is_cut_short};
use crate::store::identity::{DataDir, Phase};
use crate::store::{DiskLog, Engine, Entry, LogId, LogStore, Payload, StoreError, Vote};
use crate::test_support::{identity, open_log, temp_data_dir};

struct Fixture {
    data_dir: DataDir,
    dir: tempfile::TempDir,
}

fn id(index: u64) -> LogId {
    LogId { term: 1, node: 1, index }
}

fn entry(index: u64, len: usize) -> Entry {
    Entry { id: id(index), payload: Payload::Command(Arc::new(Secret::from(vec![index as u8; len]))) }
}

impl Fixture {
    fn new() -> Fixture {
        let (dir, data_dir) = temp_data_dir();
        let fixture = Fixture { data_dir, dir };
        drop(fixture.open(Phase::Founding).unwrap());
        fixture
    }

    fn open(&self, phase: Phase) -> Result<DiskLog, StoreError> {
        open_log(&self.data_dir, &identity(1, phase), Engine::Wal)
    }

    fn segments(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.dir.path().join("log")).unwrap();
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths
    }
}

fn wait(operation: impl FnOnce(crate::store::Completion)) {
    let (done, outcome) = mpsc::channel();
    operation(Box::new(move |result| done.send(result).unwrap()));
    outcome.recv().unwrap().unwrap();
}

fn append(log: &DiskLog, entries: Vec<Entry>) {
    wait(|done| log.append(entries, done));
}

fn indices(log: &DiskLog) -> Vec<u64> {
    log.read(0..u64::MAX).unwrap().iter().map(|entry| entry.id.index).collect()
}

#[test]
fn frame_is_sector_aligned_and_detects_bit_flips() {
    let mut builder = Builder::new(&GENESIS);
    let vote = Change::Vote(Vote { term: 3, node: 2, committed: true });
    builder.change(&vote);
    builder.change(&Change::Truncate(None));
    let (bytes, _, digest) = builder.finish();
    assert_eq!(bytes.len(), SECTOR);
    let frame = Frame::read(&bytes).unwrap();
    assert_eq!((frame.before, frame.digest, frame.size), (GENESIS, digest, SECTOR));
    let decoded: Vec<Change> =
        changes(frame.records).unwrap().into_iter().map(|(change, _)| change).collect();
    assert_eq!(decoded, [vote, Change::Truncate(None)]);
    let len = bytes.iter().rposition(|octet| *octet != 0).unwrap() + 1;
    for bit in 0..len * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(Frame::read(&flipped).is_none(), "bit {bit}");
        assert!(!is_cut_short(&flipped), "bit {bit}");
    }
    for end in 0..len {
        assert!(is_cut_short(&bytes[..end]), "{end} bytes");
    }
}

#[test]
fn batch_larger_than_one_frame_round_trips() {
    let fixture = Fixture::new();
    let log = fixture.open(Phase::Member).unwrap();
    append(&log, (0..3).map(|index| entry(index, 8 << 20)).collect());
    append(&log, vec![entry(3, 0)]);
    drop(log);
    let log = fixture.open(Phase::Member).unwrap();
    assert_eq!(
        log.read(0..4).unwrap(),
        [entry(0, 8 << 20), entry(1, 8 << 20), entry(2, 8 << 20), entry(3, 0)]
    );
}

#[test]
fn purge_removes_obsolete_segments() {
    let fixture = Fixture::new();
    let log = fixture.open(Phase::Member).unwrap();
    (0..20).for_each(|index| append(&log, vec![entry(index, 1 << 20)]));
    let before = fixture.segments();
    assert!(before.len() >= 4, "{before:?}");
    // A segment has room for three of these entries.
    wait(|done| log.purge(id(7), done));
    assert!(!before[0].exists() && !before[1].exists() && before[2].exists());
    wait(|done| log.purge(id(100), done));
    assert_eq!(fixture.segments().len(), 1);
    append(&log, vec![entry(101, 5)]);
    drop(log);
    let log = fixture.open(Phase::Member).unwrap();
    assert_eq!((indices(&log), log.bounds().purged), (vec![101], Some(id(100))));
}

#[test]
fn missing_segment_is_an_error_only_if_entries_are_lost() {
    let fixture = Fixture::new();
    let log = fixture.open(Phase::Member).unwrap();
    (0..13).for_each(|index| append(&log, vec![entry(index, 1 << 20)]));
    drop(log);
    let segments = fixture.segments();
    let aside = fixture.dir.path().join("aside");
    for missing in &segments[..segments.len() - 1] {
        fs::rename(missing, &aside).unwrap();
        let error = fixture.open(Phase::Member).expect_err("entries are missing");
        assert!(error.is_damage(), "{}: {error}", missing.display());
        fs::rename(&aside, missing).unwrap();
    }
    // A single purged segment reappears.
    fs::copy(&segments[0], &aside).unwrap();
    let log = fixture.open(Phase::Member).unwrap();
    wait(|done| log.purge(id(9), done));
    drop(log);
    assert!(!segments[0].exists() && !segments[1].exists());
    fs::rename(&aside, &segments[0]).unwrap();
    assert_eq!(indices(&fixture.open(Phase::Member).unwrap()), [10, 11, 12]);
    assert!(!segments[0].exists(), "the segment is removed again");
}

/// A torn tail was never acknowledged and is discarded. Invalid data before a valid frame is damage.
#[test]
fn only_log_tail_may_be_incomplete() {
    let fixture = Fixture::new();
    let log = fixture.open(Phase::Member).unwrap();
    (0..3).for_each(|index| append(&log, vec![entry(index, 2_000)]));
    drop(log);
    let segment = &fixture.segments()[0];
    let whole = fs::read(segment).unwrap();
    fs::write(segment, [&whole[..], &whole[whole.len() - 3 * SECTOR..][SECTOR / 2..]].concat()).unwrap();
    assert_eq!(indices(&fixture.open(Phase::Member).unwrap()), [0, 1, 2]);
    assert_eq!(fs::read(segment).unwrap(), whole);

    let mut damaged = whole.clone();
    damaged[SECTOR + 20] ^= 1;
    fs::write(segment, &damaged).unwrap();
    let error = fixture.open(Phase::Member).expect_err("an entry in the middle is damaged").to_string();
    assert!(error.contains("with valid frames after it"), "{error}");
    // No frame follows the last one, but the high-water mark covers it.
    damaged.clone_from(&whole);
    damaged[whole.len() - 2 * SECTOR] ^= 1;
    fs::write(segment, &damaged).unwrap();
    let error = fixture.open(Phase::Member).expect_err("the last entry is damaged").to_string();
    assert!(error.contains("was acknowledged up to"), "{error}");
    // A damaged length can point beyond the end of the file.
    let last = (0..whole.len()).step_by(SECTOR).rfind(|&at| Frame::read(&whole[at..]).is_some()).unwrap();
    for bit in 0..32 {
        damaged.clone_from(&whole);
        damaged[last + 4 + bit / 8] ^= 1 << (bit % 8);
        fs::write(segment, &damaged).unwrap();
        let error = fixture.open(Phase::Member).expect_err("the last length is damaged").to_string();
        assert!(error.contains("was acknowledged up to"), "bit {bit}: {error}");
    }
    // A copy can end within a frame.
    fs::write(segment, &whole[..whole.len() - 2 * SECTOR]).unwrap();
    assert_eq!(indices(&fixture.open(Phase::Member).unwrap()), [0, 1]);
}
