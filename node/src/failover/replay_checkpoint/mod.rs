//! Replay checkpoints: the right edge of each Child SA's anti-replay window, written often and without fsync. After a
//! crash, the next process treats all numbers up to the checkpoint as received (CL-14, `bounded`).
//!
//! The file survives a process crash but not necessarily a power loss, after which the checkpoints may be older. It has
//! one line per Child SA: SPI and sequence number, both in hex. It is written to a temporary file and renamed, so it is
//! never partial. Packets received between the last write and the crash, at most `WRITE_INTERVAL` of traffic, could be
//! accepted again.
//!
//! A second copy is stored beside the high-water mark, because a restored `data_dir` can have a complete log but older
//! checkpoints.

pub mod mirrored;

use std::collections::HashMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ipsec::types::{ChildSpi, EspSeq};
use raft::Cluster;
use raft::state::{ClusterId, NodeId, State};

use crate::datapath::DatapathHandle;

/// Interval between writes while there is traffic.
pub const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Name of the file in the data directory.
const FILE: &str = "replay.marks";

#[derive(Clone, Debug)]
pub struct ReplayCheckpoints {
    path: Arc<PathBuf>,
    /// Path of the copy outside the data directory.
    copy: Option<Arc<PathBuf>>,
    /// The checkpoints read at start-up or received from other nodes.
    known: Arc<Mutex<HashMap<ChildSpi, EspSeq>>>,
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
        let path = data_dir.join(FILE);
        let old = read(&path).into_iter().collect();
        ReplayCheckpoints { path: Arc::new(path), copy: None, known: Arc::new(Mutex::new(old)) }
    }

    /// Also stores the checkpoints of `node` in `mark_dir`, and starts from the higher values of the two files.
    pub fn with_copy_in(self, mark_dir: &Path, cluster: ClusterId, node: NodeId) -> ReplayCheckpoints {
        let copy = mark_dir.join(format!("high-water-replay-{cluster}-{}", node.0));
        self.raise(read(&copy).into_iter());
        ReplayCheckpoints { copy: Some(Arc::new(copy)), ..self }
    }

    /// Returns the highest sequence number that a previous process or owner is known to have received on a Child SA.
    pub fn last(&self, child: ChildSpi) -> Option<EspSeq> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).get(&child).copied()
    }

    /// Merges checkpoints from another source. A checkpoint never decreases.
    pub fn raise(&self, received: impl Iterator<Item = (ChildSpi, EspSeq)>) {
        let mut checkpoints = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        for (child, edge) in received {
            let checkpoint = checkpoints.entry(child).or_default();
            *checkpoint = (*checkpoint).max(edge);
        }
    }

    /// Visits the known checkpoints: those of other nodes' Child SAs, and the initial ones of this node's.
    pub fn for_each(&self, mut visit: impl FnMut(ChildSpi, EspSeq)) {
        let checkpoints = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        checkpoints.iter().for_each(|(&child, &edge)| visit(child, edge));
    }

    /// Keeps only the checkpoints for which `keep` returns true.
    pub fn retain(&self, keep: impl Fn(ChildSpi) -> bool) {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).retain(|&child, _| keep(child));
    }

    pub fn forget(&self, child: ChildSpi) {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).remove(&child);
    }

    /// Writes the checkpoints periodically. An error is only logged, because checkpoints are best effort.
    pub async fn run_writer(self, cluster: Cluster, worker: DatapathHandle) {
        let mut ticker = tokio::time::interval(WRITE_INTERVAL);
        let mut written = String::new();
        let mut failing = false;
        loop {
            ticker.tick().await;
            let text = self.text(edges(&cluster.state(), &worker));
            if text == written {
                continue;
            }
            match self.write(&text) {
                Ok(()) => {
                    written = text;
                    failing = false;
                }
                Err(error) if !failing => {
                    failing = true;
                    tracing::warn!(%error, file = %self.path.display(), "cannot write the replay checkpoints");
                }
                Err(_) => {}
            }
        }
    }

    fn text(&self, edges: impl Iterator<Item = (ChildSpi, EspSeq)>) -> String {
        let mut checkpoints: HashMap<ChildSpi, EspSeq> =
            self.known.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for (child, edge) in edges {
            let checkpoint = checkpoints.entry(child).or_default();
            *checkpoint = (*checkpoint).max(edge);
        }
        let mut sorted: Vec<_> = checkpoints.into_iter().collect();
        sorted.sort();
        sorted.into_iter().fold(String::new(), |mut text, (child, edge)| {
            // Writing into a String cannot fail.
            let _ = writeln!(text, "{child} {:x}", edge.0);
            text
        })
    }

    fn write(&self, text: &str) -> std::io::Result<()> {
        let replace = |path: &Path| {
            let fresh = path.with_extension("marks.new");
            std::fs::write(&fresh, text)?;
            std::fs::rename(&fresh, path)
        };
        // A failure of one file does not keep the other from being written.
        self.copy.as_ref().map_or(Ok(()), |copy| replace(copy)).and(replace(&self.path))
    }
}

fn read(path: &Path) -> Vec<(ChildSpi, EspSeq)> {
    std::fs::read_to_string(path).unwrap_or_default().lines().filter_map(parse).collect()
}

/// Returns the right window edge of each Child SA that this node serves.
fn edges<'a>(state: &'a State, worker: &'a DatapathHandle) -> impl Iterator<Item = (ChildSpi, EspSeq)> + 'a {
    state.records().flat_map(|record| &record.children).filter_map(|child| {
        let stats = worker.known_stats(child.spi_in)?;
        Some((child.spi_in, EspSeq(stats.edge.load(Ordering::Relaxed))))
    })
}

pub(crate) fn parse(line: &str) -> Option<(ChildSpi, EspSeq)> {
    let (child, edge) = line.split_once(' ')?;
    Some((ChildSpi(u32::from_str_radix(child, 16).ok()?), EspSeq(u64::from_str_radix(edge, 16).ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn checkpoints_survive_restart() {
        let dir = tempfile::tempdir().unwrap();
        let checkpoints = ReplayCheckpoints::open(dir.path());
        let edges = [(ChildSpi(0x0a00_0001), EspSeq(0x1_0000_0002))];
        checkpoints.write(&checkpoints.text(edges.into_iter())).unwrap();

        let next = ReplayCheckpoints::open(dir.path());
        assert_eq!(next.last(ChildSpi(0x0a00_0001)), Some(EspSeq(0x1_0000_0002)));
        assert_eq!(next.last(ChildSpi(0x0a00_0002)), None);
        assert!(
            next.text(std::iter::empty()).contains("0a000001"),
            "kept although the Child SA is not installed"
        );
    }

    #[test]
    fn restored_data_dir_does_not_lower_checkpoints() {
        let (data, run) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let open =
            || ReplayCheckpoints::open(data.path()).with_copy_in(run.path(), ClusterId([1; 16]), NodeId(1));
        open().write("0a000001 90\n").unwrap();
        std::fs::write(data.path().join(FILE), "0a000001 5\n").unwrap();
        assert_eq!(open().last(ChildSpi(0x0a00_0001)), Some(EspSeq(0x90)));
    }

    #[test]
    fn invalid_lines_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("replay.marks"), "zz 1\n0a000001 5\n\n0a000002\n").unwrap();
        let checkpoints = ReplayCheckpoints::open(dir.path());
        assert_eq!(checkpoints.last(ChildSpi(0x0a00_0001)), Some(EspSeq(5)));
        assert_eq!(checkpoints.last(ChildSpi(0x0a00_0002)), None);
    }

    #[test]
    fn golden_file() {
        let dir = tempfile::tempdir().unwrap();
        let edges = [(ChildSpi(0x0a00_0001), EspSeq(0x1_0000_0002)), (ChildSpi(0x0a00_0002), EspSeq(7))];
        let now = ReplayCheckpoints::open(dir.path()).text(edges.into_iter());
        std::fs::write(dir.path().join(FILE), golden::same("replay-marks.v1.txt", now.as_bytes())).unwrap();
        let old = ReplayCheckpoints::open(dir.path());
        assert!(edges.iter().all(|&(child, edge)| old.last(child) == Some(edge)));
    }
}
