//! A disk that is slow, fails or is full, for one process: strace stands between the writer of its log and the kernel, and
//! holds up the flushes or answers them itself.

use std::path::Path;
use std::time::Duration;

use super::eventually;
use crate::support::exec;
use crate::support::exec::Daemon;
use crate::support::outcome::{Context, Result};

/// The thread that writes and flushes the log of a node.
const WRITER: &str = "log-writer";

/// What becomes of each flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// It takes so much longer.
    Slow(Duration),
    /// The disk has lost what was written.
    Fails,
    /// There was no room for it.
    Full,
}

/// A disk in trouble, until it is dropped.
#[derive(Debug)]
pub struct Strain {
    tracer: Daemon,
}

impl Strain {
    /// From now on for the process `pid`. `log` is for what strace says.
    pub fn begin(pid: u32, trouble: Trouble, log: &Path) -> Result<Strain> {
        exec::require("strace")?;
        let what = match trouble {
            Trouble::Slow(by) => format!("delay_enter={}", by.as_micros()),
            Trouble::Fails => "error=EIO".to_owned(),
            Trouble::Full => "error=ENOSPC".to_owned(),
        };
        let mut command = std::process::Command::new("strace");
        command.args(["-o", "/dev/null", "-e", "trace=fdatasync", "-e"]);
        command.arg(format!("inject=fdatasync:{what}")).arg("-p").arg(writer(pid)?);
        // A word of an earlier one must not count.
        std::fs::write(log, "").context(log.display())?;
        let mut tracer = Daemon::start(&mut command, log)?;
        eventually(Duration::from_secs(10), || {
            // A process whose disk fails may have ended by now, and strace with it.
            if !tracer.log().contains("attached") {
                tracer.still_running()?;
                return Err("strace does not begin".into());
            }
            Ok(())
        })?;
        Ok(Strain { tracer })
    }

    /// The disk is sound again.
    pub fn end(mut self) -> Result {
        // It may have ended with its process.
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
