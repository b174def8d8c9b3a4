//! Runs external programs: short commands that must succeed, and daemons that are killed on drop.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::outcome::{Context, Result, Stop};

/// Runs a command and returns its standard output. A failure is an error that includes the program's output.
pub fn run(command: &mut Command) -> Result<String> {
    let shown = show(command);
    let output = command.stdin(Stdio::null()).output().context(&shown)?;
    succeed(&shown, &output)
}

fn succeed(shown: &str, output: &Output) -> Result<String> {
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(stdout);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(Stop::Failed(format!("`{shown}` exited with {}: {}{}", output.status, stderr.trim(), stdout.trim())))
}

/// Flushes all dirty pages to disk. Otherwise the kernel starts writing a build's output 30 s later, and a log fsync
/// waits for all of it: this has stalled a cluster's commits for ten seconds.
pub fn settle_disk() {
    rustix::fs::sync();
}

/// Formats the command as one line, for messages.
pub fn show(command: &Command) -> String {
    let mut words = vec![command.get_program().to_string_lossy().into_owned()];
    words.extend(command.get_args().map(|word| word.to_string_lossy().into_owned()));
    words.join(" ")
}

/// Returns this program's path. If a test run has rebuilt it meanwhile, the kernel marks the old file as deleted and
/// the new one has the same path.
pub fn own_program() -> Result<PathBuf> {
    let own = std::env::current_exe().context("the path of this program")?;
    let name = own.to_string_lossy();
    Ok(name.strip_suffix(" (deleted)").map_or(own.clone(), PathBuf::from))
}

/// Returns whether the program can be found.
pub fn installed(program: &str) -> bool {
    find(program).is_some()
}

/// Finds a program in `PATH` or in the usual system directories.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders =
        std::env::split_paths(&path).chain(["/usr/sbin", "/sbin", "/usr/lib/ipsec"].map(PathBuf::from));
    folders.map(|folder| folder.join(program)).find(|candidate| candidate.is_file())
}

/// Skips the test if the program is missing.
pub fn require(program: &str) -> Result {
    match installed(program) {
        true => Ok(()),
        false => Err(Stop::Skipped(format!("{program} is not installed"))),
    }
}

/// A background process with its output in a file. Killed and reaped on drop.
#[derive(Debug)]
pub struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts the process with stdout and stderr appended to `log`.
    pub fn start(command: &mut Command, log: &Path) -> Result<Daemon> {
        let shown = show(command);
        let file = File::options().create(true).append(true).open(log).context(log.display())?;
        let child = command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .context(format!("start {shown}"))?;
        Ok(Daemon { child, log: log.to_owned() })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn log(&self) -> String {
        std::fs::read(&self.log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Fails with the end of the log if the process has exited.
    pub fn still_running(&mut self) -> Result {
        match self.child.try_wait()? {
            None => Ok(()),
            Some(status) => Err(Stop::Failed(format!(
                "the process exited with {status}; end of its log:\n{}",
                tail(&self.log(), 15)
            ))),
        }
    }

    /// Returns whether the process has exited and is waiting to be reaped.
    pub fn has_exited(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid())).unwrap_or_default();
        stat.rsplit_once(") ").is_none_or(|(_, state)| state.starts_with(['Z', 'X']))
    }

    /// Simulates a crash with SIGKILL, and waits for the exit.
    pub fn kill(&mut self) -> Result {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the exit. After `limit`, sends SIGKILL and fails.
    pub fn stop(&mut self, limit: Duration) -> Result<std::process::ExitStatus> {
        signal(self.pid(), Signal::TERM)?;
        self.wait_exit(limit)
    }

    /// Waits for the exit. After `limit`, sends SIGKILL and fails.
    pub fn wait_exit(&mut self, limit: Duration) -> Result<std::process::ExitStatus> {
        let start = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            if start.elapsed() > limit {
                self.kill()?;
                return Err(Stop::Failed(format!("the process did not exit within {limit:?}")));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the resident memory in KiB.
    pub fn resident_kib(&self) -> Result<u64> {
        resident_kib(self.pid())
    }

    /// Returns the user and system CPU time in seconds.
    pub fn cpu_seconds(&self) -> Result<f64> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid()))?;
        let after_name = stat.rsplit_once(") ").context("no name in stat")?.1;
        let fields: Vec<&str> = after_name.split(' ').collect();
        let ticks: u64 = [11, 12].iter().filter_map(|&at| fields.get(at)?.parse::<u64>().ok()).sum();
        Ok(ticks as f64 / 100.0)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Both fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the resident memory of a process in KiB.
pub fn resident_kib(pid: u32) -> Result<u64> {
    status_kib(pid, "VmRSS")
}

/// Returns a size from proc_pid_status(5).
pub fn status_kib(pid: u32, field: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))
        .context(format!("no {field}"))?;
    line.trim().trim_end_matches(" kB").parse().context(field)
}

pub fn signal(pid: u32, signal: Signal) -> Result {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("no such process id")?;
    kill_process(pid, signal).context("signal")
}

/// Returns the last `lines` lines of `text`.
pub fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}
