//! Replay checkpoints: the right edge of each Child SA's anti-replay window. After a crash, the next process treats all
//! numbers up to the checkpoint as received (CL-14, `bounded`).
//!
//! ```text
//!   workers: windows that advanced ─┬─> `table` ─┬─> `file`       every `WRITE_INTERVAL`
//!   other nodes ────────────────────┘            └─> `mirrored`   to the other nodes
//! ```
//!
//! Packets received between the last write and the crash, at most `WRITE_INTERVAL` of traffic, could be accepted again.
//! A second copy of the file is stored beside the high-water mark, because a restored `data_dir` can have a complete
//! log but older checkpoints.

pub(crate) mod file;
pub mod mirrored;
mod schedule;
mod table;
pub(crate) mod wire;

use std::cell::LazyCell;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ipsec::esp::{Checkpoint, Generation};
use ipsec::types::{ChildSpi, EspSeq, Millis, Segment};
use node_datapath::DatapathHandle;
use raft::state::{ClusterId, NodeId, State};

use self::file::Lines;
use self::table::{RECEIVED, Reader, Table};

/// Interval between writes while there is traffic.
pub const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Name of the file in the data directory.
const FILE: &str = "replay.marks";

/// Datagrams of checkpoints that may be deferred. This holds every checkpoint of almost 300,000 Child SAs.
const DEFERRED_MAX: usize = 4_096;

#[derive(Clone, Debug)]
pub struct ReplayCheckpoints {
    path: Arc<PathBuf>,
    /// Path of the copy outside the data directory.
    copy: Option<Arc<PathBuf>>,
    known: Arc<Mutex<Table>>,
    deferred: SyncSender<Vec<Checkpoint>>,
    /// Set if 0.4.0 has written the files: none of their Child SAs was established later.
    loaded_until: Option<Millis>,
}

impl ReplayCheckpoints {
    /// Removes the file from `data_dir`, after this node has left its cluster.
    pub fn remove(data_dir: &Path) {
        let path = data_dir.join(FILE);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(%error, file = %path.display(), "cannot remove the replay checkpoints");
            }
            _ => {}
        }
    }

    /// Loads the previous process's checkpoints, ignoring a missing file and invalid lines.
    pub fn open(data_dir: &Path) -> ReplayCheckpoints {
        let (deferred, queue) = sync_channel(DEFERRED_MAX);
        let known = Arc::new(Mutex::new(Table::new(queue)));
        let path = Arc::new(data_dir.join(FILE));
        let mut checkpoints =
            ReplayCheckpoints { path: path.clone(), copy: None, known, deferred, loaded_until: None };
        checkpoints.load(&path);
        checkpoints
    }

    /// Also stores the checkpoints of `node` in `mark_dir`, and starts from the higher values of the two files.
    pub fn with_copy_in(mut self, mark_dir: &Path, cluster: ClusterId, node: NodeId) -> ReplayCheckpoints {
        let copy = mark_dir.join(format!("high-water-replay-{cluster}-{}", node.0));
        self.load(&copy);
        ReplayCheckpoints { copy: Some(Arc::new(copy)), ..self }
    }

    /// Removes the checkpoints from the files of 0.4.0 whose SPI a later Child SA has drawn. Call it with a caught-up state, before
    /// checkpoints are used, sent or received.
    pub fn migrate(&self, state: &State) {
        let Some(until) = self.loaded_until else { return };
        let mut table = self.lock();
        for segment in Segment::all() {
            for Checkpoint { child: spi, generation, .. } in table.of_segment(segment) {
                let is_later =
                    || state.find_child(spi).is_some_and(|(_, child)| child.established_at > until);
                if generation == Generation::ANY && is_later() {
                    table.remove(spi);
                }
            }
        }
    }

    /// Returns the highest sequence number that any process or owner is known to have received on a Child SA.
    pub fn last(&self, child: ChildSpi, generation: Generation) -> Option<EspSeq> {
        self.lock().get(child).filter(|it| it.generation.matches(generation)).map(|it| it.edge)
    }

    /// Returns whether any owner has received packets on a Child SA in the last seconds. Only a hint.
    pub fn is_active(&self, child: ChildSpi) -> bool {
        self.lock().is_active(child)
    }

    /// Merges checkpoints from another node. A checkpoint never decreases.
    ///
    /// The mesh thread calls this, and its lease would expire while it waits for a preempted holder of the lock. The
    /// checkpoints are then left to the next holder, which merges them before it reads.
    pub fn raise(&self, received: impl Iterator<Item = Checkpoint>) {
        if let Ok(mut table) = self.known.try_lock() {
            table.raise(received, RECEIVED);
        } else if let Err(TrySendError::Full(received)) = self.deferred.try_send(received.collect()) {
            self.merge(received.into_iter(), RECEIVED);
        }
    }

    /// Returns this node's Child SAs that have received packets since the last call. Must be called periodically.
    pub fn take_active(&self) -> Vec<ChildSpi> {
        self.lock().take_changed(Reader::Metering).into_iter().map(|it| it.child).collect()
    }

    pub fn forget(&self, child: ChildSpi) {
        self.lock().remove(child);
    }

    /// Removes the checkpoints of Child SAs that `state` does not have. Visits only the changes since the last call.
    pub fn clean(&self, state: &State) {
        let children = state.sas().child_set();
        let (before, mut gone) = self.lock().begin_cleanup(children.clone());
        gone.retain(|&child| state.sas().ike_of(child).is_none());
        gone.extend(children.removed_since(&before));
        let mut table = self.lock();
        gone.into_iter().for_each(|child| table.remove(child));
    }

    /// Writes the changed checkpoints periodically. An error is only logged, because checkpoints are best effort.
    pub async fn run_writer(self, worker: DatapathHandle) {
        let mut ticker = crate::runtime::aligned_ticker(WRITE_INTERVAL);
        let (mut files, mut failing) = (self.writers(), false);
        loop {
            ticker.tick().await;
            self.collect(&worker);
            if !self.lock().has_unwritten() && files.iter().all(file::Writer::is_current) {
                continue;
            }
            let checkpoints = self.clone();
            // Even a small write can block for as long as the disk stalls.
            let write = move || (checkpoints.write(&mut files).err(), files);
            let Ok((error, writers)) = raft::blocking::run_blocking(write).await else { return };
            files = writers;
            if !std::mem::replace(&mut failing, error.is_some())
                && let Some((error, file)) = error
            {
                tracing::warn!(%error, file = %file.display(), "cannot write the replay checkpoints");
            }
        }
    }

    /// Merges the windows of this node's Child SAs that have advanced.
    fn collect(&self, worker: &DatapathHandle) {
        self.merge(
            worker.take_advanced_edges().into_iter(),
            &[Reader::Standby, Reader::Broadcast, Reader::File, Reader::Metering],
        );
    }

    fn load(&mut self, path: &Path) {
        let (checkpoints, until) = file::read(path);
        self.loaded_until = self.loaded_until.max(until);
        self.merge(checkpoints.into_values(), &[]);
    }

    fn merge(&self, edges: impl Iterator<Item = Checkpoint>, readers: &[Reader]) {
        self.lock().raise(edges, readers);
    }

    fn writers(&self) -> Vec<file::Writer> {
        self.copy.iter().chain([&self.path]).map(|path| file::Writer::new(path.to_path_buf())).collect()
    }

    /// Brings the files up to date. A failure of one does not keep the other from being written.
    fn write(&self, files: &mut [file::Writer]) -> Result<(), (std::io::Error, PathBuf)> {
        let changed = self.lock().take_changed(Reader::File);
        let has_changes = !changed.is_empty();
        let changed = Lines::of(&changed);
        let count = self.lock().len();
        let all = LazyCell::new(|| {
            Lines::of(&Vec::from_iter(Segment::all().flat_map(|segment| self.lock().of_segment(segment))))
        });
        let mut result = Ok(());
        for file in files.iter_mut().filter(|file| has_changes || !file.is_current()) {
            result =
                result.and(file.write(&changed, count, || &all).map_err(|error| (error, file.path.clone())));
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        let mut table = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        table.merge_deferred();
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    const A: ChildSpi = ChildSpi(0x0a00_0001);
    const B: ChildSpi = ChildSpi(0x0a00_0002);

    fn raise(checkpoints: &ReplayCheckpoints, child: ChildSpi, edge: u64) {
        checkpoints.raise([bare(child, edge)].into_iter());
    }

    fn bare(child: ChildSpi, edge: u64) -> Checkpoint {
        Checkpoint::of_any_generation(child, EspSeq(edge))
    }

    #[test]
    fn only_changes_are_appended_and_survive_restart() {
        let dir = tempfile::tempdir().unwrap();
        let checkpoints = ReplayCheckpoints::open(dir.path());
        let mut files = checkpoints.writers();
        let mut write = || {
            checkpoints.write(&mut files).unwrap();
            std::fs::read_to_string(dir.path().join(FILE)).unwrap()
        };
        raise(&checkpoints, A, 0x1_0000_0002);
        assert_eq!(write(), "0a000001 100000002\n");
        raise(&checkpoints, B, 9);
        raise(&checkpoints, A, 3);
        assert_eq!(write(), "0a000001 100000002\n0a000002 9\n");
        checkpoints.forget(B);
        assert_eq!(write(), "0a000001 100000002\n0a000002 9\n0a000002 0\n");

        let next = ReplayCheckpoints::open(dir.path());
        assert_eq!(
            (next.last(A, Generation::ANY), next.last(B, Generation::ANY)),
            (Some(EspSeq(0x1_0000_0002)), None)
        );
        next.write(&mut next.writers()).unwrap();
        let text = std::fs::read_to_string(dir.path().join(FILE)).unwrap();
        assert_eq!(text, "0a000001 100000002\n", "kept although the Child SA is not installed");
    }

    /// The old checkpoint may come from a file, or from a node that was isolated, and so before or after the new one.
    #[test]
    fn checkpoint_applies_only_to_its_generation() {
        let (any, old, new) = (Generation::ANY, Generation(100), Generation(200));
        for (received, of_old, of_new) in [
            ([(old, 9), (old, 3)], Some(9), None),
            ([(old, 9), (new, 3)], None, Some(3)),
            ([(new, 3), (old, 9)], None, Some(3)),
            ([(any, 9), (any, 3)], Some(9), Some(9)),
            ([(any, 9), (new, 3)], None, Some(9)),
            ([(new, 3), (any, 9)], None, Some(9)),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let checkpoints = ReplayCheckpoints::open(dir.path());
            let mut files = checkpoints.writers();
            for (generation, edge) in received {
                checkpoints.raise([Checkpoint { generation, ..bare(A, edge) }].into_iter());
                checkpoints.write(&mut files).unwrap();
            }
            for known in [checkpoints, ReplayCheckpoints::open(dir.path())] {
                let edges = [old, new].map(|generation| known.last(A, generation).map(|edge| edge.0));
                assert_eq!(edges, [of_old, of_new], "{received:?}");
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn checkpoint_of_the_last_release_is_removed_only_for_a_later_child_sa() {
        let member = crate::test_support::TestMember::serving().await;
        let mut record = crate::segment::tests::established();
        let now = crate::cluster::time::ClusterClock::default().utc();
        (record.established_at, record.children[0].established_at) = (now, now);
        let child = record.children[0].spi_in;
        crate::segment::tests::establish(&member.cluster, record).await;
        for (until, is_kept) in [(Some(now.0), true), (Some(now.0 - 1), false), (None, true)] {
            let dir = tempfile::tempdir().unwrap();
            let until = until.map(|until| format!("until {until:x}\n")).unwrap_or_default();
            std::fs::write(dir.path().join(FILE), format!("{until}{:08x} 9\n", child.0)).unwrap();
            let checkpoints = ReplayCheckpoints::open(dir.path());
            checkpoints.migrate(&member.cluster.state());
            assert_eq!(checkpoints.last(child, Generation::ANY).is_some(), is_kept, "{until}");
        }
        member.end().await;
    }

    #[test]
    fn removed_checkpoint_is_not_reported_and_its_slot_is_used_again() {
        let dir = tempfile::tempdir().unwrap();
        let checkpoints = ReplayCheckpoints::open(dir.path());
        let take = |reader| checkpoints.lock().take_changed(reader);
        for edge in (1..=3).map(EspSeq) {
            checkpoints.merge([bare(A, 9)].into_iter(), &[Reader::Metering]);
            checkpoints.forget(A);
            raise(&checkpoints, B, edge.0);
            assert_eq!(take(Reader::Metering), []);
            assert_eq!(take(Reader::File), [bare(A, 0), bare(B, edge.0)]);
            assert_eq!((checkpoints.last(A, Generation::ANY), checkpoints.lock().len()), (None, 1));
        }
    }

    #[test]
    fn received_checkpoint_does_not_wait_for_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let checkpoints = ReplayCheckpoints::open(dir.path());
        let held = checkpoints.lock();
        raise(&checkpoints, A, 7);
        drop(held);
        assert_eq!(checkpoints.last(A, Generation::ANY), Some(EspSeq(7)));
        assert_eq!(checkpoints.lock().take_changed(Reader::File), [bare(A, 7)]);
    }

    #[test]
    fn file_is_rewritten_when_outdated_or_lost() {
        let dir = tempfile::tempdir().unwrap();
        let (checkpoints, path) = (ReplayCheckpoints::open(dir.path()), dir.path().join(FILE));
        let mut files = checkpoints.writers();
        for edge in 1..=100 {
            (0..100).for_each(|child| raise(&checkpoints, ChildSpi(B.0 + child), edge));
            checkpoints.write(&mut files).unwrap();
        }
        assert!(std::fs::read_to_string(&path).unwrap().lines().count() < 5_000);
        assert_eq!(ReplayCheckpoints::open(dir.path()).last(B, Generation::ANY), Some(EspSeq(100)));

        std::fs::remove_file(&path).unwrap();
        raise(&checkpoints, A, 1);
        assert!(checkpoints.write(&mut files).is_err());
        checkpoints.write(&mut files).unwrap();
        assert_eq!(file::read(&path).0.len(), 101);
    }

    #[test]
    fn restored_data_dir_does_not_lower_checkpoints() {
        let (data, run) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let open =
            || ReplayCheckpoints::open(data.path()).with_copy_in(run.path(), ClusterId([1; 16]), NodeId(1));
        let checkpoints = open();
        raise(&checkpoints, A, 0x90);
        checkpoints.write(&mut checkpoints.writers()).unwrap();
        std::fs::write(data.path().join(FILE), "0a000001 5\n").unwrap();
        assert_eq!(open().last(A, Generation::ANY), Some(EspSeq(0x90)));
    }

    #[test]
    fn invalid_and_incomplete_lines_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(
            dir.path().join("replay.marks"),
            "zz 1\nuntil 18bcfe56800\n0a000001 5\n\n0a000002\n0a000001 1",
        )
        .unwrap();
        let checkpoints = ReplayCheckpoints::open(dir.path());
        assert_eq!(
            (checkpoints.last(A, Generation::ANY), checkpoints.last(B, Generation::ANY)),
            (Some(EspSeq(5)), None)
        );
    }

    #[test]
    fn golden_file() {
        for (name, generation) in
            [("replay-marks.v1.txt", Generation::ANY), ("replay-marks.v6.txt", Generation(1_700_000_000))]
        {
            let dir = tempfile::tempdir().unwrap();
            let all = [bare(A, 0x1_0000_0002), bare(B, 7)].map(|it| Checkpoint { generation, ..it });
            std::fs::write(dir.path().join(FILE), golden::same(name, &Lines::of(&all).text)).unwrap();
            let old = ReplayCheckpoints::open(dir.path());
            assert_eq!([A, B].map(|child| old.lock().get(child)), all.map(Some));
        }
    }
}
