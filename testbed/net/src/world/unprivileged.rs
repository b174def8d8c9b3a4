//! Runs a program in a namespace as an ordinary user without capabilities.

use std::path::Path;
use std::process::Command;

use testbed_support::exec;
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result, Stop};

/// The user and group `nobody`.
pub const USER: u32 = 65_534;

/// Returns a command that runs `program` as `USER`, and gives `dir` to that user. The program is mounted in `dir`,
/// because its own directory may be private; `ip netns exec` confines the mount to the process.
pub fn command(namespace: &Netns, program: &Path, dir: &Path) -> Result<Command> {
    exec::require("setpriv")?;
    exec::run(Command::new("chown").arg("-R").arg(format!("{USER}:{USER}")).arg(dir))
        .map_err(|_| Stop::Skipped("an unprivileged user needs real root, not a user namespace".into()))?;
    let mounted = dir.join("pontoon");
    if !mounted.exists() {
        std::fs::write(&mounted, "").context(mounted.display())?;
    }
    let drop = format!("setpriv --reuid {USER} --regid {USER} --clear-groups --bounding-set -all");
    let mut command = namespace.command("sh");
    command.arg("-c").arg(format!(r#"mount --bind "$0" "$1" && exec {drop} "$@""#)).arg(program).arg(mounted);
    Ok(command)
}
