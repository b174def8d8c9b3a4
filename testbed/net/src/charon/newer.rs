//! Installs a newer strongSwan than the host's, for features such as ML-KEM. It comes from the packages of Debian's
//! next release, and is cached in its own root directory.
//!
//! The sandbox has no network access, so the directory must be created before entering it.

use std::path::Path;
use std::process::Command;

use testbed_support::ensure;
use testbed_support::exec;
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::sandbox;

/// The cached root directory.
pub const ROOT: &str = "/var/cache/pontoon/strongswan-next";
/// The mount point of one charon's files inside the root directory.
pub const FILES: &str = "/mnt";
pub const PROGRAM: &str = "/usr/lib/ipsec/charon";
const SUITE: &str = "testing";
/// `strongswan-swanctl` provides the vici plugin.
const PACKAGES: &str = "strongswan-charon,strongswan-swanctl,libstrongswan-standard-plugins,\
                        libstrongswan-extra-plugins,libcharon-extra-plugins";

/// A script that runs a program in the chroot. Its arguments are the root directory, the charon's directory and the
/// program.
pub const ENTER: &str = r#"
mount --bind "$1" "$0/mnt" && mount --rbind /dev "$0/dev" && mount -t proc none "$0/proc" && mount -t tmpfs none "$0/run" &&
exec chroot "$0" "$2""#;

/// Skips the test if the newer strongSwan is not installed.
pub fn require() -> Result {
    match Path::new(ROOT).is_dir() {
        true => Ok(()),
        false => Err(Stop::Skipped(format!(
            "no strongSwan with ML-KEM in {ROOT}: installing it needs root, debootstrap and network access"
        ))),
    }
}

/// Creates the root directory if it is missing. Must be called outside the sandbox.
pub fn install() -> Result {
    if Path::new(ROOT).is_dir() {
        return Ok(());
    }
    sandbox::require_root()?;
    exec::require("debootstrap")?;
    println!("  fetching a strongSwan with ML-KEM; this takes a few minutes, once");
    let parent = Path::new(ROOT).parent().context("the cache path has no parent")?;
    std::fs::create_dir_all(parent).context(parent.display())?;
    let unfinished = tempfile::Builder::new()
        .prefix("unfinished-")
        .tempdir_in(parent)
        .context("create a temporary directory")?;
    let root = unfinished.path();
    let include = format!("--include={PACKAGES}");
    exec::run(Command::new("debootstrap").args(["--variant=minbase", &include, SUITE]).arg(root))?;
    ensure!(root.join(PROGRAM.trim_start_matches('/')).is_file(), "the packages do not contain {PROGRAM}");
    std::fs::rename(unfinished.keep(), ROOT).context(ROOT)
}
