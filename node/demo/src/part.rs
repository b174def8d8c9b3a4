//! The demo's subprocesses. Each runs this same executable in one role: machine, node, client or server.
//!
//! PR_SET_PDEATHSIG terminates a subprocess however the demo ends. The kernel sends that signal when the spawning
//! thread exits, so subprocesses must be started on the main thread. Each has its own process group, so that Ctrl-C
//! reaches only the demo, which then shuts them down in order.

use std::fs::File;
use std::io::{self, BufRead as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::ValueEnum;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::getppid;
use node_api::error::{StartError, UserError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// Environment variables that give a subprocess its role and its parent's process ID.
const PART: &str = "PONTOON_DEMO_PART";
const PARENT: &str = "PONTOON_DEMO_PARENT";

/// Time to wait for an expected report or response.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Time allowed for a subprocess to exit before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// Holds a network namespace and the node in it.
    Machine,
    /// Executes the daemon.
    Node,
    Client,
    Server,
}

impl Role {
    /// Returns this process's role, or `None` in the demo's main process.
    pub fn of_this_process() -> Option<Role> {
        Role::from_str(&std::env::var(PART).ok()?, true).ok()
    }

    /// Builds a command that runs this executable in this role, with stderr appended to `dir/NAME.log`.
    pub fn command(self, name: &str, dir: &Path) -> Result<Command, UserError> {
        let path = log_path(name, dir);
        let log = File::options().create(true).append(true).open(&path);
        let log = log.map_err(|error| StartError::file(path, "write", error).user_error())?;
        let mut command = Command::new("/proc/self/exe");
        command
            .arg("demo")
            .env(PART, format!("{self:?}").to_lowercase())
            .env(PARENT, std::process::id().to_string())
            .process_group(0)
            .kill_on_drop(true)
            .stderr(log);
        Ok(command)
    }
}

pub fn log_path(name: &str, dir: &Path) -> PathBuf {
    dir.join(format!("{name}.log"))
}

/// Returns the last lines of a subprocess's log.
pub fn log_tail(name: &str, dir: &Path) -> String {
    let bytes = std::fs::read(log_path(name, dir)).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(12)..].join("\n")
}

/// Makes this process exit when the demo does. Every subprocess must call this first.
pub fn exit_with_parent() -> Result<(), UserError> {
    let failed = |why: String| UserError::failed("a demo process cannot start").why(why);
    set_pdeathsig(Signal::SIGKILL).map_err(|error| failed(error.to_string()))?;
    // The parent may have exited before the signal was requested.
    let parent = getppid().to_string();
    match std::env::var(PARENT) {
        Ok(expected) if expected == parent => Ok(()),
        _ => Err(failed("its parent process has exited".into())),
    }
}

/// In a subprocess: sends a report to the demo, and exits if the demo is gone.
pub fn send_report<T: Serialize>(report: &T) {
    send(Ok(report));
}

/// Like `send_report`, for an error.
pub fn send_failure(error: &UserError) {
    send::<()>(Err(error));
}

fn send<T: Serialize>(report: Result<&T, &UserError>) {
    if let Err(error) = write_line(&report) {
        eprintln!("cannot report to the demo: {error}");
        std::process::exit(1);
    }
}

fn write_line<T: Serialize>(report: &T) -> io::Result<()> {
    let mut line = serde_json::to_vec(report)?;
    line.push(b'\n');
    let mut out = io::stdout().lock();
    out.write_all(&line)?;
    out.flush()
}

/// In a subprocess: waits for the next command. Returns `None` when the demo has ended.
pub fn next_command<T: DeserializeOwned>() -> Result<Option<T>, UserError> {
    let failed = |error: io::Error| UserError::failed("cannot read a command from the demo").why(error);
    let mut line = String::new();
    match io::stdin().lock().read_line(&mut line).map_err(failed)? {
        0 => Ok(None),
        _ => serde_json::from_str(&line).map(Some).map_err(|error| failed(error.into())),
    }
}

/// The demo's handle to a subprocess.
#[derive(Debug)]
pub struct Subprocess {
    name: String,
    dir: PathBuf,
    child: Child,
    commands: ChildStdin,
    reports: Lines<BufReader<ChildStdout>>,
}

impl Subprocess {
    pub fn start(role: Role, name: &str, dir: &Path) -> Result<Subprocess, UserError> {
        let failed = |why: String| UserError::failed(format!("cannot start demo process {name}")).why(why);
        let mut command = role.command(name, dir)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
        let ends = child.stdin.take().zip(child.stdout.take());
        let (commands, reports) = ends.ok_or_else(|| failed("it has no pipes".into()))?;
        let reports = BufReader::new(reports).lines();
        Ok(Subprocess { name: name.to_owned(), dir: dir.to_owned(), child, commands, reports })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    pub async fn send<T: Serialize>(&mut self, command: &T) -> Result<(), UserError> {
        let line = serde_json::to_string(command).map_err(|error| self.error_with_log(error.to_string()))?;
        let written = self.commands.write_all(format!("{line}\n").as_bytes()).await;
        written.map_err(|error| self.error_with_log(error.to_string()))
    }

    /// Receives the next report, waiting up to `RESPONSE_TIMEOUT`.
    pub async fn recv<T: DeserializeOwned>(&mut self) -> Result<T, UserError> {
        match tokio::time::timeout(RESPONSE_TIMEOUT, self.recv_without_timeout()).await {
            Ok(report) => report?,
            Err(_) => Err(self.error_with_log(format!("no report for {} s", RESPONSE_TIMEOUT.as_secs()))),
        }
    }

    /// Receives the next report, and fails unless it is `expected`.
    pub async fn expect<T: DeserializeOwned + PartialEq>(&mut self, expected: T) -> Result<(), UserError> {
        if self.recv::<T>().await? == expected { Ok(()) } else { Err(self.unexpected_report()) }
    }

    pub fn unexpected_report(&self) -> UserError {
        UserError::failed(format!("unexpected report from demo process {}", self.name))
    }

    /// Receives the next report, without a timeout. The inner error is one that the subprocess reports. Cancel safe.
    pub async fn recv_without_timeout<T: DeserializeOwned>(
        &mut self,
    ) -> Result<Result<T, UserError>, UserError> {
        match self.reports.next_line().await {
            Ok(Some(line)) => {
                serde_json::from_str(&line).map_err(|error| self.error_with_log(error.to_string()))
            }
            Ok(None) => Err(self.error_with_log("the process exited".into())),
            Err(error) => Err(self.error_with_log(error.to_string())),
        }
    }

    /// Stops the subprocess and waits for it to exit. Closing its stdin makes it stop its own children and exit.
    pub async fn stop(self) {
        let Subprocess { mut child, commands, .. } = self;
        drop(commands);
        if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
            // Fails only if the process has already exited.
            let _ = child.kill().await;
        }
    }

    fn error_with_log(&self, why: String) -> UserError {
        let tail = log_tail(&self.name, &self.dir);
        let why = if tail.is_empty() { why } else { format!("{why}\n{tail}") };
        UserError::failed(format!("lost contact with demo process {}", self.name)).why(why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_tail_returns_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(log_tail("edge-1", dir.path()), "");
        let text: String = (0..100).map(|line| format!("line {line}\n")).collect();
        std::fs::write(log_path("edge-1", dir.path()), text).unwrap();
        let shown = log_tail("edge-1", dir.path());
        assert_eq!((shown.lines().count(), shown.lines().next()), (12, Some("line 88")));
    }
}
