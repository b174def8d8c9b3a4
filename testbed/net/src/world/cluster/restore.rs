//! Backups of a stopped node's `data_dir`, and the loss of its high-water mark.
//!
//! ```text
//!   cluster.stop(edge)?;
//!   let backup = cluster.back_up(edge, "before-rekey")?;
//!   ...                                   the node runs, and stops again
//!   cluster.restore(&backup)?;            `data_dir` goes back; the mark stays
//!   cluster.reboot(edge)?;                the mark is lost, as all of /run is
//!   cluster.restart(edge)?;
//! ```

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use testbed_support::ensure;
use testbed_support::exec;
use testbed_support::outcome::{Context, Result};

use super::{Cluster, Edge, SETTLE_TIMEOUT};
use crate::world::eventually;

/// The file name prefix of a high-water mark, which is stored beside the control socket.
const MARK_PREFIX: &str = "high-water-";

/// A copy of the `data_dir` of one node. It can be restored any number of times.
#[derive(Clone, Debug)]
pub struct Backup {
    pub edge: Edge,
    copy: PathBuf,
}

impl Cluster {
    /// Copies the `data_dir` of a stopped or killed node. Replaces an earlier backup of that node with the same `label`.
    pub fn back_up(&self, edge: Edge, label: &str) -> Result<Backup> {
        self.require_stopped(edge)?;
        self.copy_data_dir(edge, label)
    }

    /// Backs up a running node, which is frozen meanwhile. The copy is crash-consistent, like a snapshot of a VM's
    /// disk.
    pub fn back_up_running(&self, edge: Edge, label: &str) -> Result<Backup> {
        let pid = self.node(edge).pid().context(format!("{edge} is not running"))?;
        exec::signal(pid, Signal::STOP)?;
        let backup =
            eventually(SETTLE_TIMEOUT, || require_frozen(pid)).and_then(|()| self.copy_data_dir(edge, label));
        exec::signal(pid, Signal::CONT)?;
        backup
    }

    fn copy_data_dir(&self, edge: Edge, label: &str) -> Result<Backup> {
        let copy = self.path(&format!("{edge}-backup-{label}"));
        replace_directory(&self.node(edge).data_dir(), &copy)?;
        Ok(Backup { edge, copy })
    }

    /// Replaces the `data_dir` of a stopped or killed node with its backup.
    pub fn restore(&self, backup: &Backup) -> Result {
        self.require_stopped(backup.edge)?;
        replace_directory(&backup.copy, &self.node(backup.edge).data_dir())
    }

    /// Deletes the high-water marks of a stopped or killed node, as a reboot does. Does not start the node.
    pub fn reboot(&self, edge: Edge) -> Result {
        self.require_stopped(edge)?;
        let directory = self.path(&edge.to_string());
        for entry in std::fs::read_dir(&directory).context(directory.display())? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(MARK_PREFIX) {
                std::fs::remove_file(entry.path()).context(entry.path().display())?;
            }
        }
        Ok(())
    }

    fn require_stopped(&self, edge: Edge) -> Result {
        ensure!(self.node(edge).pid().is_none(), "{edge} is still running");
        Ok(())
    }
}

/// Fails unless all threads are stopped. A thread obeys SIGSTOP only after its current write has returned.
fn require_frozen(pid: u32) -> Result {
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let status = std::fs::read_to_string(thread?.path().join("status"))?;
        ensure!(status.contains("State:\tT"), "a thread of process {pid} is still running");
    }
    Ok(())
}

fn replace_directory(from: &Path, to: &Path) -> Result {
    if to.exists() {
        std::fs::remove_dir_all(to).context(to.display())?;
    }
    exec::run(Command::new("cp").arg("-a").arg(from).arg(to)).map(drop)
}
