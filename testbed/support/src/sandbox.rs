//! Re-executes the testbed in private namespaces, so that it leaves nothing behind.
//!
//! A mount namespace with an empty `/run` holds the names of the network namespaces. A PID namespace ends all children
//! with the testbed, even if it is killed. A network namespace protects the host's own devices from mistakes. Without
//! root, the same is attempted in a user namespace.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use signal_hook::consts::{SIGINT, SIGTERM};

use crate::exec;
use crate::outcome::{Context, Result, Stop};

/// The `unshare` arguments that create the sandbox.
const UNSHARE: [&str; 8] =
    ["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "--propagation", "private"];

const INSIDE: &str = "PONTOON_TESTBED_SANDBOX";

/// Returns whether this process runs in the sandbox.
pub fn inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Re-executes this process in the sandbox. If it is already inside, prepares the sandbox and returns.
pub fn enter() -> Result {
    if inside() {
        return prepare();
    }
    let own = exec::own_program()?;
    let mut command = unshare()?;
    command.arg(own).args(std::env::args_os().skip(1)).env(INSIDE, "1");
    Err(Stop::Failed(format!("unshare: {}", command.exec())))
}

/// Skips the test if the host does not allow these namespaces.
pub fn require() -> Result {
    if inside() {
        return Ok(());
    }
    let output = unshare()?.arg("true").output().context("unshare")?;
    match output.status.success() {
        true => Ok(()),
        false => Err(Stop::Skipped(format!(
            "this host does not allow namespaces: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ))),
    }
}

fn unshare() -> Result<Command> {
    exec::require("unshare")?;
    let mut command = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        command.args(["--user", "--map-root-user"]);
    }
    command.args(UNSHARE);
    Ok(command)
}

fn prepare() -> Result {
    exec::run(Command::new("mount").args(["-t", "tmpfs", "none", "/run"]))?;
    exec::run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
    std::fs::create_dir_all("/run/netns").context("/run/netns")?;
    exit_on_signal()
}

/// Exits on SIGINT and SIGTERM, which PID 1 of a namespace would otherwise ignore.
fn exit_on_signal() -> Result {
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_shutdown(signal, 130, Arc::new(true.into()))?;
    }
    Ok(())
}

/// Skips the test unless it runs as root, at least within a user namespace.
pub fn require_root() -> Result {
    if !rustix::process::geteuid().is_root() {
        return Err(Stop::Skipped("network namespaces need root".into()));
    }
    exec::require("ip")
}
