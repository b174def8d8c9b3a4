//! A newer strongSwan than this machine's, for what this machine's does not know (ML-KEM): out of the packages of Debian's
//! next release, in a folder of its own that is made once and kept.
//!
//! Packages come over the network, which nothing inside of the sandbox reaches: so the folder is made before.

use std::path::Path;
use std::process::Command;

use crate::ensure;
use crate::net::world::sandbox;
use crate::support::exec;
use crate::support::outcome::{Context, Result, Stop};

/// Where it is kept.
pub const ROOT: &str = "/var/cache/pontoon/strongswan-next";
/// Inside of the folder, where the files of one charon are.
pub const FILES: &str = "/mnt";
pub const PROGRAM: &str = "/usr/lib/ipsec/charon";
const SUITE: &str = "testing";
/// `strongswan-swanctl` brings the plugin that we talk to it by.
const PACKAGES: &str = "strongswan-charon,strongswan-swanctl,libstrongswan-standard-plugins,\
                        libstrongswan-extra-plugins,libcharon-extra-plugins";

/// With the folder, that of a charon's files, and the program: enters the folder and becomes the program.
pub const ENTER: &str = r#"
mount --bind "$1" "$0/mnt" && mount --rbind /dev "$0/dev" && mount -t proc none "$0/proc" && mount -t tmpfs none "$0/run" &&
exec chroot "$0" "$2""#;

/// Skips the test by name where it is not there.
pub fn require() -> Result {
    match Path::new(ROOT).is_dir() {
        true => Ok(()),
        false => Err(Stop::Skipped(format!(
            "no strongSwan that knows ML-KEM in {ROOT}: it takes root, debootstrap and the network"
        ))),
    }
}

/// Makes the folder where it is missing and can be made. To be called outside of the sandbox.
pub fn make() -> Result {
    if Path::new(ROOT).is_dir() {
        return Ok(());
    }
    sandbox::require_root()?;
    exec::require("debootstrap")?;
    println!("  fetching a strongSwan that knows ML-KEM, once: some minutes");
    let parent = Path::new(ROOT).parent().context("a folder to keep it in")?;
    std::fs::create_dir_all(parent).context(parent.display())?;
    let unfinished = tempfile::Builder::new().prefix("unfinished-").tempdir_in(parent).context("a folder")?;
    let root = unfinished.path();
    let include = format!("--include={PACKAGES}");
    exec::run(Command::new("debootstrap").args(["--variant=minbase", &include, SUITE]).arg(root))?;
    ensure!(root.join(PROGRAM.trim_start_matches('/')).is_file(), "the packages hold no {PROGRAM}");
    std::fs::rename(unfinished.keep(), ROOT).context(ROOT)
}
