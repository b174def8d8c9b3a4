//! Builds the kernel and the disk of the virtual machine from Debian packages. They are unpacked, not installed, and the
//! result is cached.
//!
//! The sandbox has no network access, so the image must be built before entering it.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use testbed_support::exec;
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::sandbox;

pub(super) const QEMU: &str = "qemu-system-x86_64";
const CACHE: &str = "/var/cache/pontoon";
const INIT: &str = include_str!("init.sh");
/// apt resolves each set on its own, because the IKE daemons conflict with each other.
const PACKAGES: [&str; 4] = [
    "linux-image-cloud-amd64 busybox-static dash iproute2",
    "strongswan-charon strongswan-swanctl libstrongswan-standard-plugins",
    "openiked",
    "libreswan",
];

/// Returns the directory with `kernel` and `disk`. Skips the test if it or QEMU is missing.
pub fn require() -> Result<PathBuf> {
    exec::require(QEMU)?;
    let folder = folder();
    match folder.is_dir() {
        true => Ok(folder),
        false => Err(Stop::Skipped(format!(
            "no virtual machine in {CACHE}: building it needs root, mke2fs and Debian's packages for amd64"
        ))),
    }
}

/// Builds the image if it is missing. Must be called outside the sandbox.
pub fn install() -> Result {
    if folder().is_dir() {
        return Ok(());
    }
    sandbox::require_root()?;
    [QEMU, "apt-get", "dpkg-deb", "mke2fs"].into_iter().try_for_each(exec::require)?;
    println!(
        "  building a virtual machine with Libreswan, OpenIKED and strongSwan; this takes a minute, once"
    );
    std::fs::create_dir_all(CACHE).context(CACHE)?;
    let work = tempfile::Builder::new().prefix("unfinished-").tempdir_in(CACHE).context(CACHE)?;
    let (root, image) = (work.path().join("root"), work.path().join("image"));
    for package in download(work.path())? {
        exec::run(Command::new("dpkg-deb").arg("-x").arg(package).arg(&root))?;
    }
    let modules = files(&root.join("lib/modules"))?;
    let version = modules.first().and_then(|it| it.file_name()?.to_str()).context("no kernel modules")?;
    exec::run(Command::new(root.join("bin/busybox")).args(["depmod", "-b"]).arg(&root).arg(version))?;
    std::fs::write(root.join("init"), INIT)?;
    std::fs::set_permissions(root.join("init"), PermissionsExt::from_mode(0o755))?;
    std::fs::create_dir(&image)?;
    std::fs::copy(root.join(format!("boot/vmlinuz-{version}")), image.join("kernel"))
        .context("the kernel")?;
    exec::run(
        Command::new("mke2fs").args(["-q", "-t", "ext4", "-d"]).arg(&root).arg(image.join("disk")).arg("1G"),
    )?;
    std::fs::rename(image, folder()).context(CACHE)
}

/// Returns the cache directory. Its name changes with the content of the image.
fn folder() -> PathBuf {
    let digest = crypto::hash::sha1(&[INIT.as_bytes(), PACKAGES.join(" ").as_bytes()]);
    Path::new(CACHE).join(format!("vm-{:02x}{:02x}{:02x}", digest[0], digest[1], digest[2]))
}

/// Downloads the packages with all their dependencies: an empty status file tells apt that nothing is installed.
fn download(work: &Path) -> Result<Vec<PathBuf>> {
    let (archives, status) = (work.join("archives"), work.join("status"));
    std::fs::create_dir_all(archives.join("partial"))?;
    std::fs::write(&status, "")?;
    let options = [
        format!("Dir::State::status={}", status.display()),
        format!("Dir::Cache::archives={}", archives.display()),
        "Dir::Cache::pkgcache=".to_owned(),
        "Debug::NoLocking=1".to_owned(),
    ];
    for set in PACKAGES {
        let mut apt = Command::new("apt-get");
        apt.args(options.iter().flat_map(|option| ["-o", option.as_str()]));
        exec::run(
            apt.args(["install", "-qq", "--download-only", "--no-install-recommends"]).args(set.split(' ')),
        )?;
    }
    let mut packages = files(&archives)?;
    packages.retain(|path| path.extension().is_some_and(|extension| extension == "deb"));
    // Libreswan comes last: it needs its own `/usr/sbin/ipsec`, which strongSwan also has.
    packages.sort_by_key(|path| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("libreswan_"))
    });
    Ok(packages)
}

fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    std::fs::read_dir(folder).context(folder.display())?.map(|entry| Ok(entry?.path())).collect()
}
