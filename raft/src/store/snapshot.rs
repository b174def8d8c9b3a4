//! Snapshot files, each holding the sealed replicated state as of one log id.
//!
//! ```text
//!   snap-<index>-<term>-<node>
//!     "pontoonS" | version (4) | CRC32C (4) | length (4) | header (protobuf: log id, members, file id)
//!     length (4) | CRC32C (4) | sealed piece of up to 64 KiB          repeated
//!     length (4) | CRC32C (4) | sealed piece, marked as the last one
//! ```
//!
//! A snapshot is written under a temporary name, synced and renamed, and the directory is synced, so a file with a
//! final name is complete. Each piece is sealed to the file, its header, the piece number and a last-piece flag, so
//! pieces cannot be moved, omitted or truncated. Snapshots are streamed; the encoded state is never held in memory.

mod pieces;

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crypto::hash::sha256;
use crypto::rng::{OsRng, Rng};
use ipsec::mutants::Mutant;
use parking_lot::Mutex;
use prost::Message;

use super::error::StoreError;
use super::identity::Identity;
use super::seal::{Keyring, encode_context};
use super::{LogId, Members};
use crate::proto::store as pb;
use crate::state::{SnapshotError, State};
use pieces::{PieceReader, PieceWriter, Seal, damaged, read_header};

/// The most bytes that are written without a flush. A flush of the log queues behind them on the same disk.
const UNFLUSHED_LEN_MAX: usize = 1 << 20;
const PREFIX: &str = "snap-";
const UNFINISHED: &str = ".tmp";

/// The metadata of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// The last entry that the snapshot includes.
    pub last: Option<LogId>,
    pub members: Members,
    /// The entry that set `members`.
    pub members_at: Option<LogId>,
}

/// A complete snapshot on disk. It stays readable while held, even after a newer one has replaced it.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    pub meta: Meta,
    file: Arc<OpenFile>,
    path: PathBuf,
    seal: Arc<Seal>,
    received: Option<Arc<Received>>,
}

/// What all handles of one file share. It holds no keys, which would keep them from being destroyed.
#[derive(Debug)]
struct OpenFile {
    file: File,
    context: Vec<u8>,
    is_unreadable: AtomicBool,
    unreadable_count: Arc<AtomicU64>,
}

/// A verified snapshot received from another node.
#[derive(Debug)]
struct Received {
    state: State,
    _unfinished: TempFile,
}

/// A temporary file that is removed on drop unless it was renamed.
#[derive(Debug)]
struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        // Usually already renamed. If removal fails, the next start cleans up.
        let _ = fs::remove_file(&self.0);
    }
}

/// A node's snapshot directory, which retains only the newest snapshot.
#[derive(Debug)]
pub struct Snapshots {
    dir: PathBuf,
    keyring: Arc<Keyring>,
    owner: Vec<u8>,
    newest: Mutex<Option<(Meta, Arc<OpenFile>)>>,
    unreadable_count: Arc<AtomicU64>,
}

impl Snapshots {
    /// Opens the directory, creating it if necessary, and removes files that a crash left half-written.
    pub fn open(dir: &Path, identity: &Identity, keyring: Arc<Keyring>) -> Result<Snapshots, StoreError> {
        fs::create_dir_all(dir).map_err(StoreError::io("create the directory", dir))?;
        let owner = [identity.cluster.0.as_slice(), &identity.node.0.to_be_bytes()].concat();
        let snapshots = Snapshots {
            dir: dir.to_owned(),
            keyring,
            owner,
            newest: Mutex::default(),
            unreadable_count: Arc::default(),
        };
        for path in snapshots.files(|name| name.ends_with(UNFINISHED))? {
            fs::remove_file(&path).map_err(StoreError::io("remove", path))?;
        }
        Ok(snapshots)
    }

    /// Writes a snapshot whose contents `write` provides. On return, the file is durable and older ones are deleted.
    pub fn create(
        &self,
        meta: Meta,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<SnapshotFile, StoreError> {
        let name = file_name(&meta);
        let unfinished = TempFile(self.dir.join(name + UNFINISHED));
        let (file, seal) = self.write(&unfinished.0, &meta, write)?;
        let snapshot = self.handle(meta, file, unfinished.0.clone(), seal);
        Ok(SnapshotFile { path: self.finish(&snapshot)?, ..snapshot })
    }

    /// Stores and verifies a snapshot sent by another node. The file takes effect only through `adopt`; otherwise it is
    /// deleted when its last handle is dropped.
    pub fn receive(&self, meta: Meta, bytes: &mut dyn Read) -> Result<SnapshotFile, StoreError> {
        let name = format!("{}.{:016x}{UNFINISHED}", file_name(&meta), OsRng.u64());
        let unfinished = TempFile(self.dir.join(name));
        let (file, seal) = self.write(&unfinished.0, &meta, |out| io::copy(bytes, out).map(drop))?;
        let mut snapshot = self.handle(meta, file, unfinished.0.clone(), seal);
        let state = snapshot.state()?;
        snapshot.received = Some(Arc::new(Received { state, _unfinished: unfinished }));
        Ok(snapshot)
    }

    fn handle(&self, meta: Meta, file: File, path: PathBuf, seal: Seal) -> SnapshotFile {
        let file = Arc::new(OpenFile {
            file,
            context: seal.context.clone(),
            is_unreadable: AtomicBool::new(false),
            unreadable_count: self.unreadable_count.clone(),
        });
        SnapshotFile { meta, file, path, seal: Arc::new(seal), received: None }
    }

    fn write(
        &self,
        unfinished: &Path,
        meta: &Meta,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(File, Seal), StoreError> {
        let written = (|| {
            let file = File::options().read(true).write(true).create(true).truncate(true).open(unfinished)?;
            let (header, seal) = self.header(meta);
            let mut out =
                PieceWriter::begin(BufWriter::new(FlushingFile { file, unflushed: 0 }), &header, &seal)?;
            write(&mut out)?;
            let file = out.finish()?.into_inner().map_err(io::IntoInnerError::into_error)?.file;
            Ok((file, seal))
        })();
        written.map_err(StoreError::io("write the snapshot", unfinished))
    }

    /// Durably makes a written file the newest snapshot.
    fn finish(&self, snapshot: &SnapshotFile) -> Result<PathBuf, StoreError> {
        let SnapshotFile { meta, file, path: unfinished, .. } = snapshot;
        if Mutant::EarlyPurge.is_injected() {
            return Ok(unfinished.to_owned());
        }
        let path = self.dir.join(file_name(meta));
        raft_base::file::finish(&file.file, unfinished, &path)
            .map_err(StoreError::io("write the snapshot", &path))?;
        let mut newest = self.newest.lock();
        let is_newest = newest.as_ref().is_none_or(|(known, _)| file_name(known) <= file_name(meta));
        // Closing the last descriptor of a deleted file waits for the disk, so the lock is released first.
        let _replaced = is_newest.then(|| newest.replace((meta.clone(), file.clone())));
        drop(newest);
        self.remove_older(meta)?;
        Ok(path)
    }

    /// Returns the newest snapshot. Only the first call reads its header, so later damage fails a reader and not Raft.
    pub fn latest(&self) -> Result<Option<SnapshotFile>, StoreError> {
        if let Some((meta, file)) = self.newest.lock().clone() {
            let seal = Arc::new(Seal { keys: self.keyring.keys(), context: file.context.clone() });
            return Ok(Some(SnapshotFile {
                path: self.dir.join(file_name(&meta)),
                meta,
                file,
                seal,
                received: None,
            }));
        }
        let Some(path) = self.files(|name| !name.ends_with(UNFINISHED))?.into_iter().max() else {
            return Ok(None);
        };
        let snapshot = self.open_file(path)?;
        self.newest.lock().get_or_insert((snapshot.meta.clone(), snapshot.file.clone()));
        Ok(Some(snapshot))
    }

    /// Returns whether the newest snapshot was reported as unreadable.
    pub fn needs_replacement(&self) -> bool {
        self.newest.lock().as_ref().is_some_and(|(_, file)| file.is_unreadable.load(Ordering::Relaxed))
    }

    /// Returns the number of files that were reported as unreadable.
    pub fn unreadable_count(&self) -> u64 {
        self.unreadable_count.load(Ordering::Relaxed)
    }

    /// Returns whether the newest snapshot opens with the newest storage key alone. Reads the whole file, and reports one
    /// that opens with no key as unreadable.
    pub fn is_sealed_with_newest_key(&self) -> Result<bool, StoreError> {
        let Some(mut latest) = self.latest()? else { return Ok(true) };
        let read = |file: &SnapshotFile| io::copy(&mut file.reader()?, &mut io::sink());
        let newest = Seal { keys: self.keyring.keys().newest(), context: latest.seal.context.clone() };
        let all_keys = std::mem::replace(&mut latest.seal, Arc::new(newest));
        if read(&latest).is_ok() {
            return Ok(true);
        }
        latest.seal = all_keys;
        let result = read(&latest).inspect_err(|error| latest.report_unreadable(error));
        result.map(|_| false).map_err(StoreError::io("read", &latest.path))
    }

    /// Installs `file` as this node's snapshot. Renames a file that was received here, and copies and reseals one from
    /// another directory. Does nothing if it is already installed.
    pub fn adopt(&self, file: &SnapshotFile) -> Result<(), StoreError> {
        if file.path == self.dir.join(file_name(&file.meta)) {
            return Ok(());
        }
        if file.received.is_some() && file.path.parent() == Some(&self.dir) {
            return self.finish(file).map(drop);
        }
        let mut bytes = file.reader()?;
        self.create(file.meta.clone(), |out| io::copy(&mut bytes, out).map(drop)).map(drop)
    }

    fn open_file(&self, path: PathBuf) -> Result<SnapshotFile, StoreError> {
        let mut file = File::open(&path).map_err(StoreError::io("open", &path))?;
        let header = read_header(&mut file, &path)?;
        let message = pb::SnapshotHeader::decode(header.as_slice())
            .map_err(|_| damaged(&path, "has a malformed header"))?;
        let meta = Meta {
            last: message.last,
            members: message.members.clone().map(Members::from).unwrap_or_default(),
            members_at: message.members_at,
        };
        if path.file_name().is_none_or(|name| name.to_string_lossy() != file_name(&meta)) {
            return Err(damaged(&path, "does not match its file name"));
        }
        let seal = Seal { keys: self.keyring.keys(), context: self.context(&header) };
        Ok(self.handle(meta, file, path, seal))
    }

    fn header(&self, meta: &Meta) -> (Vec<u8>, Seal) {
        let mut file_id = vec![0; 16];
        OsRng.fill(&mut file_id);
        let message = pb::SnapshotHeader {
            last: meta.last,
            members: Some((&meta.members).into()),
            members_at: meta.members_at,
            file_id,
        };
        let header = message.encode_to_vec();
        let seal = Seal { keys: self.keyring.keys(), context: self.context(&header) };
        (header, seal)
    }

    fn context(&self, header: &[u8]) -> Vec<u8> {
        encode_context(&[b"pontoon snapshot 1", &self.owner, &sha256(&[header])])
    }

    fn remove_older(&self, than: &Meta) -> Result<(), StoreError> {
        let kept = self.dir.join(file_name(than));
        for path in self.files(|name| !name.ends_with(UNFINISHED))? {
            // A local snapshot and a received one can finish at once, and both remove the same file.
            if path < kept
                && let Err(error) = fs::remove_file(&path)
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(StoreError::io("remove", path)(error));
            }
        }
        Ok(())
    }

    fn files(&self, wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, StoreError> {
        let entries = fs::read_dir(&self.dir).and_then(|entries| entries.collect::<Result<Vec<_>, _>>());
        let entries = entries.map_err(StoreError::io("list", &self.dir))?;
        let ours = entries.into_iter().filter(|entry| {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            name.starts_with(PREFIX) && wanted(&name)
        });
        Ok(ours.map(|entry| entry.path()).collect())
    }
}

impl SnapshotFile {
    /// Returns the size of the file in bytes.
    pub fn file_len(&self) -> io::Result<u64> {
        Ok(self.file.file.metadata()?.len())
    }

    /// Reports that reading has failed with `error`, so that the node writes a new snapshot from memory.
    pub fn report_unreadable(&self, error: &dyn std::error::Error) {
        if !self.file.is_unreadable.swap(true, Ordering::Relaxed) {
            tracing::warn!(%error, "cannot read the snapshot");
            self.file.unreadable_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns a reader of the encoded state. Reading fails if the file is damaged.
    pub fn reader(&self) -> Result<impl Read + use<>, StoreError> {
        let mut file = FileCursor { file: self.file.clone(), at: 0 };
        read_header(&mut file, &self.path)?;
        Ok(PieceReader::new(file, self.path.clone(), self.seal.clone()))
    }

    /// Decodes the state. A failure to unseal is damage; data that unseals but does not decode is from another version.
    pub fn state(&self) -> Result<State, StoreError> {
        if let Some(received) = &self.received {
            return Ok(received.state.clone());
        }
        self.decode().inspect_err(|error| {
            if !matches!(error, StoreError::SoftwareTooOld { .. }) {
                self.report_unreadable(error);
            }
        })
    }

    fn decode(&self) -> Result<State, StoreError> {
        match State::decode_snapshot(&mut self.reader()?) {
            Ok(state) => Ok(state),
            Err(SnapshotError::Io(error)) => Err(error
                .downcast::<StoreError>()
                .unwrap_or_else(|error| StoreError::io("read the snapshot", &self.path)(error))),
            Err(error) => Err(StoreError::SoftwareTooOld { why: error.to_string() }),
        }
    }
}

/// Returns a file name that sorts by index, then term, then node.
fn file_name(meta: &Meta) -> String {
    let id = meta.last.unwrap_or_default();
    format!("{PREFIX}{:020}-{:020}-{:020}", id.index, id.term, id.node)
}

/// A file that is flushed to the disk after every `UNFLUSHED_LEN_MAX` bytes.
struct FlushingFile {
    file: File,
    unflushed: usize,
}

impl Write for FlushingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unflushed >= UNFLUSHED_LEN_MAX {
            self.file.sync_data()?;
            self.unflushed = 0;
        }
        self.file.write(bytes).inspect(|len| self.unflushed += len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A reader with its own offset into a shared file.
struct FileCursor {
    file: Arc<OpenFile>,
    at: u64,
}

impl Read for FileCursor {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.file.file.read_at(out, self.at)?;
        self.at += len as u64;
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::super::identity::Phase;
    use super::super::seal::OVERHEAD;
    use super::pieces::PIECE_LEN;
    use super::*;
    use crate::test_support::{identity, open_snapshots, temp_data_dir};

    fn fixture() -> (tempfile::TempDir, Snapshots) {
        let (dir, data_dir) = temp_data_dir();
        (dir, open_snapshots(&data_dir, &identity(1, Phase::Member)))
    }

    fn meta(index: u64) -> Meta {
        Meta { last: Some(LogId { term: 1, node: 1, index }), ..Meta::default() }
    }

    fn read(file: &SnapshotFile) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        file.reader()?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    #[test]
    fn snapshots_of_any_size_round_trip_and_only_newest_is_kept() {
        let (_dir, snapshots) = fixture();
        for (index, len) in [0, 1, PIECE_LEN - 1, PIECE_LEN, PIECE_LEN + 1, 5 * PIECE_LEN].iter().enumerate()
        {
            let state: Vec<u8> = (0..*len).map(|i| (i / 7) as u8).collect();
            let made = snapshots.create(meta(index as u64), |out| out.write_all(&state)).unwrap();
            assert_eq!(read(&made).unwrap(), state);
            let found = snapshots.latest().unwrap().unwrap();
            assert_eq!(found.meta, meta(index as u64));
            assert_eq!(read(&found).unwrap(), state);
            assert_eq!(snapshots.files(|_| true).unwrap().len(), 1);
        }
    }

    #[test]
    fn held_snapshot_stays_readable_after_replacement() {
        let (_dir, snapshots) = fixture();
        let held = snapshots.create(meta(1), |out| out.write_all(b"old")).unwrap();
        snapshots.create(meta(2), |out| out.write_all(b"new")).unwrap();
        assert_eq!(read(&held).unwrap(), b"old");
        assert_eq!(read(&held).unwrap(), b"old", "the snapshot can be read twice");
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let (_dir, snapshots) = fixture();
        let made = snapshots.create(meta(3), |out| out.write_all(b"the state")).unwrap();
        let good = fs::read(&made.path).unwrap();
        let try_read = || snapshots.latest().map_err(io::Error::from).and_then(|file| read(&file.unwrap()));
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&made.path, bytes).unwrap();
            try_read().expect_err("a flipped bit");
        }
        for len in 0..good.len() {
            fs::write(&made.path, &good[..len]).unwrap();
            try_read().expect_err("a shorter file");
        }
        fs::write(&made.path, [good.as_slice(), b"x"].concat()).unwrap();
        try_read().expect_err("a longer file");
        fs::write(&made.path, good).unwrap();
        try_read().unwrap();
    }

    #[test]
    fn damaged_piece_is_not_taken_for_an_old_key() {
        let (_dir, snapshots) = fixture();
        let made = snapshots.create(meta(3), |out| out.write_all(b"the state")).unwrap();
        assert!(snapshots.is_sealed_with_newest_key().unwrap());
        let mut bytes = fs::read(&made.path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&made.path, bytes).unwrap();
        snapshots.is_sealed_with_newest_key().unwrap_err();
        assert!(snapshots.needs_replacement());
    }

    #[test]
    fn missing_last_piece_is_detected() {
        let (_dir, snapshots) = fixture();
        let state = vec![7; 3 * PIECE_LEN];
        let made = snapshots.create(meta(3), |out| out.write_all(&state)).unwrap();
        let bytes = fs::read(&made.path).unwrap();
        let whole_piece = 8 + PIECE_LEN + OVERHEAD;
        fs::write(&made.path, &bytes[..bytes.len() - whole_piece]).unwrap();
        let error = read(&snapshots.latest().unwrap().unwrap()).unwrap_err();
        assert!(error.to_string().contains("cannot decrypt"), "{error}");
    }

    #[test]
    fn failed_write_keeps_previous_snapshot() {
        let (dir, snapshots) = fixture();
        snapshots.create(meta(1), |out| out.write_all(b"good")).unwrap();
        let full = |_: &mut dyn Write| Err(io::Error::from(io::ErrorKind::StorageFull));
        let error = snapshots.create(meta(2), full).unwrap_err();
        assert!(error.remedy().contains("free some space"), "{error}");
        assert_eq!(read(&snapshots.latest().unwrap().unwrap()).unwrap(), b"good");
        fs::write(dir.path().join("snapshots/snap-9.tmp"), b"half").unwrap();
        assert_eq!(snapshots.latest().unwrap().unwrap().meta, meta(1));
    }
}
