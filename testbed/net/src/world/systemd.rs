//! Runs the real systemd as PID 1 of a small container in which the Debian package's files are installed.
//!
//! The container has its own namespaces, except for the network, which is the testbed's. All file system writes go to
//! memory.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use testbed_support::exec::{self, Daemon};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::{ensure, root};

use super::{eventually, pontoon};

const PROGRAM: &str = "/lib/systemd/systemd";
const TIMEOUT: Duration = Duration::from_secs(20);

/// The paths in the package (docs/start/install.md).
pub const UNIT: &str = "/usr/lib/systemd/system/pontoon.service";
const SYSCTL_FILE: &str = "/usr/lib/sysctl.d/60-pontoon.conf";

/// The boot script. Its arguments are the configuration directory and the unpacked package. It hides all host units,
/// since booting would start them and clean `/tmp`. A cgroup namespace isolates the hierarchies of both cgroup versions.
const BOOT: &str = r#"
set -eu
files=$1 package=$2
mount -t tmpfs tmpfs /run
for folder in etc usr var/lib; do
    mkdir -p /run/testbed/$folder/upper /run/testbed/$folder/work
    mount -t overlay -o lowerdir=/$folder,upperdir=/run/testbed/$folder/upper,workdir=/run/testbed/$folder/work overlay /$folder
done
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
else
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mkdir /sys/fs/cgroup/systemd
    mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd
fi
mkdir -p /etc/pontoon
cp "$files"/* /etc/pontoon/
rm -rf /etc/systemd/system /usr/local/bin/pontoon /var/lib/systemd/credential.secret
mount -t tmpfs tmpfs /lib/systemd/system
cp -RL --remove-destination "$package"/usr/. /usr/
mkdir /lib/systemd/system/service.d
printf '[Service]\nStandardOutput=append:/run/units.log\n' > /lib/systemd/system/service.d/log.conf
for target in testbed sysinit basic shutdown umount network-online multi-user; do
    printf '[Unit]\nDefaultDependencies=no\n' > /lib/systemd/system/$target.target
done
mount -t tmpfs tmpfs /tmp
mount -t tmpfs tmpfs /var/tmp
# systemd passes credentials by mount propagation, and leaves this to the container manager.
mount --make-rshared /run
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin container=testbed \
    systemd_program --system --unit=testbed.target --log-target=console --default-standard-output=inherit
"#;

#[derive(Debug)]
pub struct Systemd {
    /// Killed with its namespace.
    daemon: Daemon,
    /// The container's PID 1, as numbered in the testbed's namespace.
    init_pid: u32,
}

impl Systemd {
    /// Boots the container, with the contents of `files` in `/etc/pontoon` and the result of [`unpack`] installed.
    pub fn boot(network: &Netns, files: &Path, package: &Path, log: &Path) -> Result<Systemd> {
        if !Path::new(PROGRAM).is_file() {
            return Err(Stop::Skipped("systemd is not installed".into()));
        }
        if !std::fs::read_to_string("/proc/self/uid_map")?.contains(&u32::MAX.to_string()) {
            return Err(Stop::Skipped("the unit's user needs real root, not a user namespace".into()));
        }
        let mut command = network.command("unshare");
        command.args([
            "--fork",
            "--kill-child",
            "--pid",
            "--mount",
            "--uts",
            "--ipc",
            "--cgroup",
            "--mount-proc",
        ]);
        command.args(["sh", "-c", &BOOT.replace("systemd_program", PROGRAM), "boot"]);
        command.arg(files).arg(package);
        let mut daemon = Daemon::start(&mut command, log)?;
        let init_pid = eventually(TIMEOUT, || {
            daemon.still_running()?;
            let own = daemon.pid();
            let path = format!("/proc/{own}/task/{own}/children");
            let children = std::fs::read_to_string(&path).context(path)?;
            let init_pid = children.split_whitespace().next().context("unshare has not forked yet")?;
            init_pid.parse::<u32>().context("a process id")
        })?;
        let systemd = Systemd { daemon, init_pid };
        eventually(TIMEOUT, || systemd.run(&["systemctl", "is-active", "testbed.target"]))?;
        let postinst = std::fs::read_to_string(package.with_extension("postinst"))?;
        systemd.run(&["sh", "-c", &postinst, "postinst", "configure"])?;
        // The limits under net.core apply to the whole host, so they stay as they are.
        systemd.run(&[
            "/lib/systemd/systemd-sysctl",
            "--prefix=/net/ipv4",
            "--prefix=/net/ipv6",
            SYSCTL_FILE,
        ])?;
        Ok(systemd)
    }

    /// Runs a program in the container and returns its output. Fails if the program does.
    pub fn run(&self, words: &[&str]) -> Result<String> {
        let mut command = Command::new("nsenter");
        command.arg("--target").arg(self.init_pid.to_string());
        command.args(["--mount", "--pid", "--net", "--uts", "--ipc", "--cgroup", "--"]).args(words);
        exec::run(command.env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"))
    }

    /// Like `run`, for a script that ends at its first failure.
    pub fn shell(&self, script: &str) -> Result<String> {
        self.run(&["sh", "-ec", script]).context(exec::tail(&self.log(), 8))
    }

    /// Returns the path by which the testbed reaches an absolute path of the container.
    pub fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.init_pid).into()
    }

    /// Returns the output of systemd and its units.
    pub fn log(&self) -> String {
        self.daemon.log() + &std::fs::read_to_string(self.path("/run/units.log")).unwrap_or_default()
    }

    /// Returns a property of the gateway's unit.
    pub fn property(&self, name: &str) -> Result<String> {
        let text = self.run(&["systemctl", "show", "--value", "--property", name, "pontoon"])?;
        Ok(text.trim().to_owned())
    }

    /// Waits until a property has a value.
    pub fn wait_for(&self, name: &str, wanted: &str) -> Result {
        eventually(TIMEOUT, || {
            let value = self.property(name)?;
            ensure!(
                value == wanted,
                "{name} is {value}, not {wanted}; end of the log:\n{}",
                exec::tail(&self.log(), 15)
            );
            Ok(())
        })
    }
}

/// Unpacks the Debian package into `dir` and returns its path, if one was built after the last change to the sources.
/// Otherwise links the test build, the units and the sysctl file there, at the package's paths. The script that
/// completes the installation is written beside `dir`.
pub fn unpack(dir: &Path) -> Result<Option<PathBuf>> {
    let program = pontoon::program()?;
    for entry in std::fs::read_dir(program.with_file_name("../debian")).into_iter().flatten() {
        let deb = entry?.path();
        if deb.extension().is_some_and(|extension| extension == "deb") && is_current(&deb)? {
            exec::run(Command::new("dpkg-deb").arg("--extract").arg(&deb).arg(dir))?;
            let postinst = exec::run(Command::new("dpkg-deb").arg("--info").arg(&deb).arg("postinst"))?;
            std::fs::write(dir.with_extension("postinst"), postinst)?;
            return Ok(Some(deb));
        }
    }
    let dist = root().join("node/dist");
    for (source, path) in [
        (program, "/usr/bin/pontoon"),
        (dist.join("pontoon.service"), UNIT),
        (dist.join("pontoon-guard.service"), "/usr/lib/systemd/system/pontoon-guard.service"),
        (dist.join("pontoon-sysctl.conf"), SYSCTL_FILE),
        (dist.join("sysusers.d/pontoon.conf"), "/usr/lib/sysusers.d/pontoon.conf"),
    ] {
        let link = dir.join(&path[1..]);
        std::fs::create_dir_all(link.parent().unwrap_or(dir))
            .and_then(|()| symlink(source, &link))
            .context(path)?;
    }
    std::fs::write(dir.with_extension("postinst"), "systemd-sysusers pontoon.conf")?;
    Ok(None)
}

fn is_current(deb: &Path) -> Result<bool> {
    let mut newer = Command::new("find");
    newer.args(["Cargo.lock", "crypto", "ipsec", "raft", "node", "-type", "f", "-newer"]).arg(deb);
    Ok(exec::run(newer.current_dir(root()))?.is_empty())
}
