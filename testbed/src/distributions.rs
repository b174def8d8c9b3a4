//! `cargo distributions`: tests the Debian package on stock systems in virtual machines, with the scripts in
//! `node/tests/distributions`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use parking_lot::Mutex;
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::released::Release;
use testbed_support::summary::{Item, summarise};
use testbed_support::{cargo, ensure, exec, root};

use crate::{arm64, package};

/// The exit code with which a script reports that the machine lacks something.
const UNAVAILABLE: i32 = 77;

/// The lines of a failed run's transcript that the summary repeats.
const REPEATED_LINES: usize = 20;

/// The name of the test of the package for arm64, which has no cases.
pub const ARM64: &str = "arm64";

/// They share the cases, to fit in 20 minutes. The older kernel gets those with the most nftables rules.
pub const ALL: [Distribution; 2] = [
    Distribution {
        name: "debian-12",
        suite: "bookworm",
        network_manager: "ifupdown",
        cases: &["getting_started", "shared_mac", "upgrade", "one_device"],
    },
    Distribution {
        name: "debian-13",
        suite: "trixie",
        network_manager: "networkd",
        cases: &["getting_started", "external", "own"],
    },
];

#[derive(Clone, Copy, Debug)]
pub struct Distribution {
    pub name: &'static str,
    suite: &'static str,
    network_manager: &'static str,
    /// The cases that run unless others are named.
    cases: &'static [&'static str],
}

pub fn names() -> Vec<&'static str> {
    ALL.iter().map(|it| it.name).chain([ARM64]).collect()
}

/// Runs `cases` on the named distribution, or on each. Returns whether none failed.
pub fn run(name: Option<&str>, cases: &[String]) -> Result<bool> {
    let is_chosen = |other: &str| name.is_none_or(|name| name == other);
    let chosen = ALL.into_iter().filter(|it| is_chosen(it.name));
    let mut items: Vec<Item> = chosen.map(|it| Item::new(it.name, it.test(cases))).collect();
    if is_chosen(ARM64) {
        ensure!(cases.is_empty(), "{ARM64} has no cases");
        items.push(Item::new(ARM64, test_arm64()));
    }
    Ok(summarise(&items))
}

/// Builds the package for arm64, and runs it on an emulated machine in a cluster with two native nodes.
pub fn test_arm64() -> Result {
    exec::require("qemu-system-aarch64")?;
    let program = arm64::release_program()?;
    let image = script(ARM64, "arm64/image", |command| command)?;
    let native = package::release_program()?;
    let scratch = tempfile::tempdir()?;
    let deb = package::arm64_deb_of(&program, &native, scratch.path())?;
    exec::settle_disk();
    script(ARM64, "arm64/run", |command| command.arg(image).arg(deb).arg(native)).map(drop)
}

/// Returns the package of the last release and the current one, which the first call builds.
fn packages() -> Result<[PathBuf; 2]> {
    static BUILT: Mutex<Option<[PathBuf; 2]>> = Mutex::new(None);
    match &mut *BUILT.lock() {
        Some(built) => Ok(built.clone()),
        missing => Ok(missing.insert([package::released_deb(Release::LAST)?, package::deb()?]).clone()),
    }
}

impl Distribution {
    /// Returns the directory of the disk image, which is built at the first call on a machine.
    pub fn image(self) -> Result<PathBuf> {
        exec::require("qemu-system-x86_64")?;
        script(self.name, "image", |command| command.arg(self.suite)).map(PathBuf::from)
    }

    /// Builds what is missing, and runs `cases`, or its own.
    pub fn test(self, cases: &[String]) -> Result {
        let (image, [released, current]) = (self.image()?, packages()?);
        exec::settle_disk();
        let arguments = [&image, Path::new(self.network_manager), &current, &released];
        let own = if cases.is_empty() { self.cases } else { &[] };
        script(self.name, "run", |command| command.args(arguments).args(cases).args(own)).map(drop)
    }
}

/// Runs a script for `system` with its output in a file, and returns the last line.
fn script(system: &str, name: &str, arguments: impl FnOnce(&mut Command) -> &mut Command) -> Result<String> {
    let log = cargo::target_dir()?.join(format!("{system}-{}.log", name.trim_start_matches("arm64/")));
    println!("   {system}: {name}.sh writes to {}", log.display());
    // QEMU opens the file again, so both must append.
    let file = File::options().create(true).append(true).open(&log).context(log.display())?;
    file.set_len(0)?;
    let mut command = Command::new(root().join(format!("node/tests/distributions/{name}.sh")));
    let status = arguments(&mut command).stdout(file.try_clone()?).stderr(file).status().context(name)?;
    let text = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
    if status.code() == Some(UNAVAILABLE) {
        return Err(Stop::Skipped(exec::tail(&text, 1)));
    }
    ensure!(status.success(), "{} ends with:\n{}", log.display(), exec::tail(&text, REPEATED_LINES));
    Ok(exec::tail(&text, 1))
}
