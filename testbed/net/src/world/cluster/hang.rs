//! Stops some threads of a node while the others run: strace holds each at its next system call.

use std::process::Command;

use ipsec::types::Segment;
use testbed_support::exec::{self, Daemon};
use testbed_support::outcome::{Context, Result};
use testbed_support::{ensure, wait_until};

use super::{Cluster, Edge, SETTLE_TIMEOUT};

/// The threads to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threads {
    /// The packet worker of this segment.
    WorkerOf(u64),
    IkeRuntime,
    /// The writer of the log lines.
    Stderr,
}

/// Stopped threads. They continue when this is dropped.
#[derive(Debug)]
pub struct Hang {
    edge: Edge,
    tracer: Daemon,
}

impl Cluster {
    /// Stops threads of a node, which is absent until `end_hang`. Returns once they are stopped.
    pub fn hang(&mut self, edge: Edge, threads: Threads) -> Result<Hang> {
        exec::require("strace")?;
        let pid = self.node(edge).pid().context(format!("{edge} is not running"))?;
        let wanted = match threads {
            Threads::IkeRuntime => "control".to_owned(),
            Threads::Stderr => "stderr".to_owned(),
            Threads::WorkerOf(segment) => {
                let workers = thread_ids(pid, |name| name.starts_with("worker-"))?.len();
                format!("worker-{}", node_io::worker_of(Segment(segment as u8), workers))
            }
        };
        let ids = thread_ids(pid, |name| name == wanted)?;
        let mut command = Command::new("strace");
        command.args(["-o", "/dev/null", "-e", "inject=all:delay_enter=3600s", "-p"]).arg(ids.join(","));
        let tracer = Daemon::start(&mut command, &self.path(&format!("{edge}-hang")))?;
        // A thread of the blocking pool may have ended meanwhile.
        let runs = |id: &String| {
            std::fs::read_to_string(format!("/proc/{pid}/task/{id}/stat"))
                .is_ok_and(|stat| !stat.contains(") t "))
        };
        wait_until!(
            SETTLE_TIMEOUT,
            !ids.iter().any(runs),
            "strace has not stopped {ids:?}: {}",
            tracer.log()
        )?;
        self.absent.insert(edge);
        Ok(Hang { edge, tracer })
    }

    pub fn end_hang(&mut self, mut hang: Hang) -> Result {
        self.absent.remove(&hang.edge);
        hang.tracer.kill()
    }
}

/// Returns the threads of a process whose name is wanted. Fails if there are none.
fn thread_ids(pid: u32, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<String>> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).context("threads")?.flatten();
    let wanted = tasks.filter(|task| {
        std::fs::read_to_string(task.path().join("comm")).is_ok_and(|name| is_wanted(name.trim()))
    });
    let ids: Vec<String> = wanted.map(|task| task.file_name().to_string_lossy().into_owned()).collect();
    ensure!(!ids.is_empty(), "process {pid} has no such thread");
    Ok(ids)
}
