//! Simulates a slow, failing or full disk for one process: strace delays or fails the flushes of its log writer.

use std::path::Path;
use std::time::Duration;

use testbed_support::exec;
use testbed_support::exec::Daemon;
use testbed_support::outcome::{Context, Result};

use super::eventually;

/// The thread that writes and flushes the log of a node.
const WRITER: &str = "log-writer";

/// The fault injected into each flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// The flush is delayed by this long.
    Slow(Duration),
    /// The flush fails with `EIO`.
    Fails,
    /// The flush fails with `ENOSPC`.
    Full,
}

/// An injected disk fault, active until dropped.
#[derive(Debug)]
pub struct DiskFaultGuard {
    tracer: Daemon,
}

impl DiskFaultGuard {
    /// Starts injecting the fault into process `pid`. strace writes its output to `log`.
    pub fn start(pid: u32, fault: DiskFault, log: &Path) -> Result<DiskFaultGuard> {
        exec::require("strace")?;
        let what = match fault {
            DiskFault::Slow(by) => format!("delay_enter={}", by.as_micros()),
            DiskFault::Fails => "error=EIO".to_owned(),
            DiskFault::Full => "error=ENOSPC".to_owned(),
        };
        let mut command = std::process::Command::new("strace");
        command.args(["-o", "/dev/null", "-e", "trace=fdatasync", "-e"]);
        command.arg(format!("inject=fdatasync:{what}")).arg("-p").arg(writer(pid)?);
        // Discard the output of an earlier strace.
        std::fs::write(log, "").context(log.display())?;
        let mut tracer = Daemon::start(&mut command, log)?;
        eventually(Duration::from_secs(10), || {
            // The process may already have exited on the disk error, and strace with it.
            if !tracer.log().contains("attached") {
                tracer.still_running()?;
                return Err("strace has not attached".into());
            }
            Ok(())
        })?;
        Ok(DiskFaultGuard { tracer })
    }

    /// Ends the fault.
    pub fn end(mut self) -> Result {
        // strace may have exited with the traced process.
        if self.tracer.still_running().is_ok() {
            self.tracer.stop(Duration::from_secs(10))?;
        }
        Ok(())
    }
}

fn writer(pid: u32) -> Result<String> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).context("threads")?;
    let is_writer =
        |path: &Path| std::fs::read_to_string(path.join("comm")).is_ok_and(|name| name.trim() == WRITER);
    let found = tasks.flatten().find(|task| is_writer(&task.path()));
    Ok(found.context(format!("no thread {WRITER}"))?.file_name().to_string_lossy().into_owned())
}
