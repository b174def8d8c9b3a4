//! Runs the real systemd as PID 1 of a small container that has only the shipped unit file.
//!
//! The container has its own namespaces, except for the network, which is the testbed's. All file system writes go to
//! memory.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::netns::Netns;
use super::{eventually, pontoon};
use crate::ensure;
use crate::support::exec;
use crate::support::exec::Daemon;
use crate::support::outcome::{Context, Result, Stop};

const PROGRAM: &str = "/lib/systemd/systemd";
const TIMEOUT: Duration = Duration::from_secs(20);

/// The boot script. Its arguments are the configuration directory, the program and the unit file. It hides all host
/// units, since booting would start them and clean `/tmp`. A cgroup namespace isolates the hierarchies of both cgroup
/// versions.
const BOOT: &str = r#"
set -eu
files=$1 program=$2 unit=$3
mount -t tmpfs tmpfs /run
for folder in etc usr/bin var/lib; do
    mkdir -p /run/bed/$folder/upper /run/bed/$folder/work
    mount -t overlay -o lowerdir=/$folder,upperdir=/run/bed/$folder/upper,workdir=/run/bed/$folder/work overlay /$folder
done
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
else
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mkdir /sys/fs/cgroup/systemd
    mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd
fi
touch /usr/bin/pontoon
mount --bind "$program" /usr/bin/pontoon
mkdir -p /etc/pontoon
cp "$files"/* /etc/pontoon/
rm -rf /etc/systemd/system
cp "$unit" /run/bed/pontoon.service
mount -t tmpfs tmpfs /lib/systemd/system
cp /run/bed/pontoon.service /lib/systemd/system/
for target in bed sysinit basic shutdown umount network-online multi-user; do
    printf '[Unit]\nDefaultDependencies=no\n' > /lib/systemd/system/$target.target
done
mount -t tmpfs tmpfs /tmp
mount -t tmpfs tmpfs /var/tmp
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin container=testbed \
    systemd_program --system --unit=bed.target --log-target=console --default-standard-output=inherit
"#;

#[derive(Debug)]
pub struct Systemd {
    /// Killed with its namespace.
    daemon: Daemon,
    /// The container's PID 1, as numbered in the testbed's namespace.
    init_pid: u32,
}

impl Systemd {
    /// Boots the container, with the contents of `files` in `/etc/pontoon`.
    pub fn boot(network: &Netns, files: &Path, log: &Path) -> Result<Systemd> {
        if !Path::new(PROGRAM).is_file() {
            return Err(Stop::Skipped("systemd is not installed".into()));
        }
        let unit = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/dist/pontoon.service");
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
        command.arg(files).arg(pontoon::program()?).arg(unit);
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
        eventually(TIMEOUT, || systemd.run(&["systemctl", "is-active", "bed.target"]))?;
        Ok(systemd)
    }

    /// Runs a program in the container and returns its output. Fails if the program does.
    pub fn run(&self, words: &[&str]) -> Result<String> {
        let mut command = Command::new("nsenter");
        command.arg("--target").arg(self.init_pid.to_string());
        command.args(["--mount", "--pid", "--net", "--uts", "--ipc", "--cgroup", "--"]).args(words);
        exec::run(&mut command)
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
                exec::tail(&self.daemon.log(), 15)
            );
            Ok(())
        })
    }
}
