//! Opens a sled log: removes crash leftovers, runs sled's recovery, and verifies every checksum and the hash chain from
//! the purge marker to the tail marker.

use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use prost::Message;

use super::FILE;
use super::pieces::{
    self, Assembler, COMMITTED, Digest, ENTRIES_END, End, GENESIS, OWNER, PURGED, TAIL, VOTE, entry_key,
    owner, unframe,
};
use super::writer::{SledLog, SledReader, SledWriter};
use crate::metrics::Timings;
use crate::store::engine::Opened;
use crate::store::error::StoreError;
use crate::store::identity::sync_dir;
use crate::store::record::Sealer;
use crate::store::{Bounds, LogId, Vote};

/// The size of sled's page cache, in bytes. Frequently read entries are served from `Tail` instead.
const CACHE_LEN: u64 = 16 << 20;

/// The time to wait for the threads of a closed `Db` to release its file, and sled's error text until then.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const SLED_LOCKED: &str = "could not acquire lock";

/// Opens the log in `dir`, or creates it.
pub fn open(
    dir: &Path,
    may_create: bool,
    sealer: Arc<Sealer>,
    timings: Arc<Timings>,
) -> Result<Opened, StoreError> {
    let log = dir.join("log");
    remove_unfinished(&log)?;
    let db = match open_sled(dir, &log) {
        Err(error) if error.is_damage() => {
            tracing::warn!(%error, "setting sled's snapshots aside and retrying");
            set_snapshots_aside(&log)?;
            open_sled(dir, &log)?
        }
        outcome => outcome?,
    };
    let verified = catch_unwind(AssertUnwindSafe(|| verify(dir, &db, &sealer, may_create)));
    let found = verified
        .unwrap_or_else(|_| Err(StoreError::damaged(dir, "sled panicked while reading the log")))
        .map_err(|error| if error.is_damage() { newer_format(&db, &log).unwrap_or(error) } else { error })?;
    let file = log.join(FILE);
    let sync = File::open(&file).map_err(StoreError::io("open", &file))?;
    sync_dir(&log)?;
    let sled_log = SledLog { db, dir: dir.to_owned(), sealer };
    let reader = Arc::new(SledReader(sled_log.clone()));
    let writer = SledWriter::new(sled_log, sync, timings, &found);
    // sled drops a damaged record and all later ones without a report.
    Ok(Opened {
        bounds: found.bounds,
        first: found.first,
        has_intact_end: false,
        engine_writer: Box::new(writer),
        reader,
    })
}

/// Classifies a sled error as an I/O error, damage, or another engine error.
pub fn engine_error(dir: &Path, doing: &'static str, error: sled::Error) -> StoreError {
    match error {
        sled::Error::Io(source) if is_raised_by_sled(&source) => {
            StoreError::Engine { doing, why: source.to_string() }
        }
        sled::Error::Io(source) => StoreError::Io { doing, path: dir.join("log"), source: source.into() },
        sled::Error::Corruption { .. } => StoreError::damaged(dir, "sled reports that its file is corrupt"),
        error => StoreError::Engine { doing, why: error.to_string() },
    }
}

/// Returns whether sled raised `error` itself after inspecting its files. Operating system errors keep their errno, or
/// at least their kind if sled copied them. Mistaking one for damage would cost the node its id.
fn is_raised_by_sled(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, Other, UnexpectedEof};
    error.raw_os_error().is_none() && matches!(error.kind(), Other | InvalidData | UnexpectedEof)
}

fn open_sled(dir: &Path, log: &Path) -> Result<sled::Db, StoreError> {
    let config = sled::Config::new()
        .path(log)
        .flush_every_ms(None)
        .cache_capacity(CACHE_LEN)
        .mode(sled::Mode::HighThroughput);
    let started = Instant::now();
    loop {
        let opened = catch_unwind(AssertUnwindSafe(|| config.open()));
        return match opened {
            Ok(Ok(db)) => Ok(db),
            // This process holds the directory, so the lock belongs to an earlier `Db` whose threads are still exiting.
            Ok(Err(sled::Error::Io(error))) if error.to_string().starts_with(SLED_LOCKED) => {
                if started.elapsed() < LOCK_TIMEOUT {
                    thread::sleep(Duration::from_millis(5));
                    continue;
                }
                Err(StoreError::InUse { dir: dir.to_owned(), holder: "a sled thread".into() })
            }
            // An engine error during open means that sled's files are damaged.
            Ok(Err(error)) => Err(match engine_error(dir, "open the log", error) {
                StoreError::Engine { why, .. } => StoreError::damaged(dir, format!("sled reports: {why}")),
                error => error,
            }),
            Err(_) => Err(StoreError::damaged(dir, "sled panicked while opening the log")),
        };
    }
}

/// Removes sled snapshots that a crash left half-written, because sled fails to open with them (sled issue 1527).
fn remove_unfinished(log: &Path) -> Result<(), StoreError> {
    for file in sled_snapshots(log)? {
        if file.extension().is_some_and(|extension| extension == "generating") {
            tracing::info!(file = %file.display(), "removing an incomplete sled snapshot left by a crash");
            fs::remove_file(&file).map_err(StoreError::io("remove", file))?;
        }
    }
    Ok(())
}

/// Renames sled's snapshots. They only speed up recovery: without them, sled reads its whole log.
fn set_snapshots_aside(log: &Path) -> Result<(), StoreError> {
    for file in sled_snapshots(log)? {
        let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        fs::rename(&file, log.join(format!("aside.{name}"))).map_err(StoreError::io("rename", file))?;
    }
    Ok(())
}

fn sled_snapshots(log: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let entries = fs::read_dir(log).and_then(|entries| entries.collect::<Result<Vec<_>, _>>());
    let entries = entries.map_err(StoreError::io("list", log))?;
    let named = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with("snap.");
    Ok(entries.into_iter().filter(named).map(|entry| entry.path()).collect())
}

/// Returns a version error if a newer binary wrote to the log, which would otherwise be mistaken for damage.
fn newer_format(db: &sled::Db, log: &Path) -> Option<StoreError> {
    let formats = db.iter().values().flatten().filter_map(|value| pieces::format(&value).ok());
    let found = formats.max().filter(|found| *found > pieces::VERSION)?;
    let (found, known) = (found.into(), pieces::VERSION.into());
    Some(StoreError::Version { path: log.to_owned(), found, known })
}

pub struct VerifiedLog {
    pub bounds: Bounds,
    pub first: u64,
    pub purged: Option<End>,
    pub last: Option<End>,
}

fn verify(dir: &Path, db: &sled::Db, sealer: &Sealer, may_create: bool) -> Result<VerifiedLog, StoreError> {
    let damaged = |what: String| StoreError::damaged(dir, what);
    let get = |key: &[u8]| db.get(key).map_err(|error| engine_error(dir, "read the log", error));
    match get(OWNER)? {
        Some(found) if found == owner(sealer) => {}
        Some(found) => {
            let body = unframe(b'O', &found).map_err(|why| damaged(format!("the log's owner {why}")))?;
            let shown: String = body.iter().map(|octet| format!("{octet:02x}")).collect();
            let wanted = format!("{}{:016x}", sealer.cluster, sealer.node.0);
            return Err(StoreError::OtherCluster { dir: dir.to_owned(), found: shown, wanted });
        }
        None if may_create && db.is_empty() => {
            db.insert(OWNER, owner(sealer)).map_err(|error| engine_error(dir, "create the log", error))?;
            db.flush().map_err(|error| engine_error(dir, "create the log", error))?;
        }
        None => return Err(damaged("the log has no owner record".into())),
    }
    let end = |key: &[u8], name: &str| -> Result<Option<End>, StoreError> {
        get(key)?.map(|value| End::decode(&value)).transpose().map_err(|why| damaged(format!("{name} {why}")))
    };
    let purged = end(PURGED, "the purge marker")?;
    let tail = end(TAIL, "the tail marker")?;
    let vote = get(VOTE)?
        .map(|value| {
            let body = unframe(b'V', &value).map_err(|why| damaged(format!("the vote {why}")))?;
            Vote::decode(body).map_err(|_| damaged("the vote is malformed".into()))
        })
        .transpose()?;
    let committed = get(COMMITTED)?
        .map(|value| {
            let body = unframe(b'C', &value).map_err(|why| damaged(format!("the committed id {why}")))?;
            LogId::decode(body).map_err(|_| damaged("the committed id is malformed".into()))
        })
        .transpose()?;

    let mut chain = Chain { first: None, last: purged };
    chain.verify(db, dir)?;
    let last = chain.last;
    if tail != last {
        let shown = |end: Option<End>| end.map_or("nothing".into(), |end| format!("entry {}", end.id));
        return Err(damaged(format!(
            "the log ends with {}, but should end with {}",
            shown(last),
            shown(tail)
        )));
    }
    let bounds = Bounds { purged: purged.map(|end| end.id), last: last.map(|end| end.id), vote, committed };
    let first = chain.first.unwrap_or_else(|| purged.map_or(0, |purged| purged.id.index + 1));
    Ok(VerifiedLog { bounds, first, purged, last })
}

struct Chain {
    first: Option<u64>,
    /// Initially the purge marker.
    last: Option<End>,
}

impl Chain {
    /// Verifies the chain of all entries after the purge marker.
    fn verify(&mut self, db: &sled::Db, dir: &Path) -> Result<(), StoreError> {
        let damaged = |what: String| StoreError::damaged(dir, what);
        let first = self.last.map_or(0, |purged| purged.id.index + 1);
        let mut assembler = Assembler::default();
        for pair in db.range(entry_key(first)..ENTRIES_END) {
            let (key, value) = pair.map_err(|error| engine_error(dir, "read the log", error))?;
            let Some(linked) = assembler.add(&key, &value).map_err(damaged)? else { continue };
            let id = linked.record.id;
            let before: Digest = self.last.map_or(GENESIS, |last| last.digest);
            let follows = self.last.is_none_or(|last| id.index == last.id.index + 1 && id > last.id);
            if !follows || linked.before != before {
                return Err(damaged(format!("entry {id} does not follow its predecessor")));
            }
            self.first.get_or_insert(id.index);
            self.last = Some(End { id, digest: linked.digest });
        }
        assembler.finish().map_err(damaged)
    }
}
