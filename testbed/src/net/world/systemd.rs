//! systemd itself, as the first process of a small machine: it reads the unit file that we ship, and nothing else.
//!
//! It has namespaces of its own for all but the network, which is the testbed's. What it and the daemon write to the file
//! system lands in memory.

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
const PATIENCE: Duration = Duration::from_secs(20);

/// Run with the folder of files, the program and the unit file. Hides every unit of the host: booting would start them, and
/// clean up `/tmp`. The folders of both versions of cgroups are the machine's own, by a cgroup namespace.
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
    /// Dies with its namespace.
    daemon: Daemon,
    /// The first process of the machine, as we see it.
    first: u32,
}

impl Systemd {
    /// Boots it. `files` will lie in `/etc/pontoon`.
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
        let first = eventually(PATIENCE, || {
            daemon.still_running()?;
            let own = daemon.pid();
            let path = format!("/proc/{own}/task/{own}/children");
            let children = std::fs::read_to_string(&path).context(path)?;
            let first = children.split_whitespace().next().context("it has not forked yet")?;
            first.parse::<u32>().context("a process id")
        })?;
        let systemd = Systemd { daemon, first };
        eventually(PATIENCE, || systemd.run(&["systemctl", "is-active", "bed.target"]))?;
        Ok(systemd)
    }

    /// Runs a program on that machine to its successful end and gives what it printed.
    pub fn run(&self, words: &[&str]) -> Result<String> {
        let mut command = Command::new("nsenter");
        command.arg("--target").arg(self.first.to_string());
        command.args(["--mount", "--pid", "--net", "--uts", "--ipc", "--cgroup", "--"]).args(words);
        exec::run(&mut command)
    }

    /// A property of the gateway's unit.
    pub fn property(&self, name: &str) -> Result<String> {
        let text = self.run(&["systemctl", "show", "--value", "--property", name, "pontoon"])?;
        Ok(text.trim().to_owned())
    }

    /// Waits until a property has a value.
    pub fn wait_for(&self, name: &str, wanted: &str) -> Result {
        eventually(PATIENCE, || {
            let value = self.property(name)?;
            ensure!(
                value == wanted,
                "{name} is {value}, not {wanted}; the log ends:\n{}",
                exec::tail(&self.daemon.log(), 15)
            );
            Ok(())
        })
    }
}
