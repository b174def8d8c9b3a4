//! Builds earlier releases from the repository's history, for the scenarios that test compatibility with them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::outcome::{Context, Result, Stop};
use crate::{cargo, exec, root};

/// A released commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release(&'static str);

impl Release {
    /// Cluster version 1.
    pub const FIRST: Release = Release("adc68ef");
    /// Cluster version 2.
    pub const SECOND: Release = Release("6f17aac");
    /// 0.2.0, with cluster version 3.
    pub const THIRD: Release = Release("91ce7d2");
    /// 0.3.0, with cluster version 4.
    pub const FOURTH: Release = Release("1b94dbf");
    /// 0.4.0, with cluster version 5.
    pub const LAST: Release = Release("f09ae3d4");
    pub const ALL: [Release; 5] =
        [Release::FIRST, Release::SECOND, Release::THIRD, Release::FOURTH, Release::LAST];

    /// Returns the `pontoon` that `build` made, or for the last release the one that `PONTOON_RELEASED` names. Skips the
    /// scenario if there is none.
    pub fn program(self) -> Result<PathBuf> {
        let named = std::env::var_os("PONTOON_RELEASED").filter(|_| self == Release::LAST);
        let built = Some(self.dir().join("pontoon")).filter(|program| program.is_file());
        let missing =
            format!("no build of the released commit {}; the full tier makes one from the history", self.0);
        named.map(PathBuf::from).or(built).ok_or(Stop::Skipped(missing))
    }

    /// Builds the release, unless `program` finds one. Skips if the checkout lacks the commit.
    pub fn build(self) -> Result {
        if self.program().is_ok() {
            return Ok(());
        }
        let dir = self.unpack()?;
        // With this workspace's profiles and build directory, cargo reuses the dependencies that have not changed.
        let (theirs, ours) =
            (fs::read_to_string(dir.join("Cargo.toml"))?, include_str!("../../../Cargo.toml"));
        let profiles = |manifest: &str| manifest.find("[profile.dev]").context("no profiles");
        fs::write(
            dir.join("Cargo.toml"),
            [&theirs[..profiles(&theirs)?], &ours[profiles(ours)?..]].concat(),
        )?;
        let mut build = cargo::command(&["build", "--locked", "--package", "node", "--target-dir", "target"]);
        // The last release also runs under emulation, where a development build cannot keep its lease.
        let (profile, folder) = if self == Release::LAST { ("release", "release") } else { ("dev", "debug") };
        build.args(["--profile", profile]);
        // The wrapper gives the release's own crates other file names than ours, which may have the same version.
        build.env("RUSTC_WORKSPACE_WRAPPER", "/usr/bin/env").env("PONTOON_COMMIT", self.0);
        build.env("CARGO_BUILD_BUILD_DIR", cargo::target_dir()?).env("CARGO_INCREMENTAL", "0");
        exec::run(build.current_dir(&dir))?;
        fs::copy(dir.join(format!("target/{folder}/pontoon")), dir.join("pontoon"))
            .map(drop)
            .context(dir.display())
    }

    /// Writes the sources of the release to a directory, and returns it. Skips if the checkout lacks the commit.
    pub fn unpack(self) -> Result<PathBuf> {
        let (Release(commit), dir) = (self, self.dir());
        fs::create_dir_all(&dir).context(dir.display())?;
        let archive = dir.join("source.tar");
        exec::run(
            Command::new("git").args(["archive", commit, "--output"]).arg(&archive).current_dir(root()),
        )
        .map_err(|_| Stop::Skipped(format!("this checkout's history lacks the released commit {commit}")))?;
        // The releases share a build directory, so their files need the current time for cargo to see a change.
        exec::run(Command::new("tar").args(["--touch", "-xf"]).arg(&archive).current_dir(&dir))?;
        Ok(dir)
    }

    /// Returns the text of a file of the release. Skips if the checkout lacks the commit.
    pub fn file(self, path: &str) -> Result<String> {
        exec::run(Command::new("git").args(["show", &format!("{}:{path}", self.0)]).current_dir(root()))
            .map_err(|_| Stop::Skipped(format!("this checkout's history lacks {path} of {}", self.0)))
    }

    fn dir(self) -> PathBuf {
        root().join("target/releases").join(self.0)
    }
}
