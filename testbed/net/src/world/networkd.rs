//! The real systemd-networkd in a network namespace, with its default settings. It manages only devices named `mgmt*`.

use std::path::Path;
use std::time::Duration;

use testbed_support::exec::Daemon;
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result, Stop};

const PROGRAM: &str = "/lib/systemd/systemd-networkd";
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs in a private mount namespace and hides the machine's configuration and bus. With a read-only /sys networkd does not
/// wait for udev.
const START: &str = r#"
set -eu
for folder in /run /etc/systemd /lib/systemd/network; do mount -t tmpfs tmpfs $folder; done
mkdir -p /run/systemd/network
printf '[Match]\nName=mgmt*\n[Network]\nLinkLocalAddressing=no\n' > /run/systemd/network/10-mgmt.network
mount -o remount,bind,ro /sys
SYSTEMD_LOG_LEVEL=debug SYSTEMD_LOG_TARGET=console exec "$0"
"#;

#[derive(Debug)]
pub struct Networkd {
    daemon: Daemon,
    devices: u32,
}

impl Networkd {
    pub fn start(namespace: &Netns, log: &Path) -> Result<Networkd> {
        if !Path::new(PROGRAM).is_file() {
            return Err(Stop::Skipped("systemd-networkd is not installed".into()));
        }
        let mut command = namespace.command("unshare");
        command.args(["--mount", "sh", "-c", START, PROGRAM]);
        let mut networkd = Networkd { daemon: Daemon::start(&mut command, log)?, devices: 0 };
        networkd.wait_for("Enumeration completed", 0)?;
        Ok(networkd)
    }

    /// Adds a managed device. Returns once networkd, while configuring it, has removed a blackhole route as foreign.
    pub fn remove_foreign_routes(&mut self, namespace: &Netns) -> Result {
        let mark = self.daemon.log().len();
        self.devices += 1;
        namespace.ip(&format!("link add mgmt{0} type veth peer name peer{0}", self.devices))?;
        self.wait_for("Removing foreign route", mark)?;
        self.wait_for("configuring -> configured", mark)
    }

    fn wait_for(&mut self, text: &str, mark: usize) -> Result {
        super::wait_output(&mut self.daemon, mark, text, TIMEOUT).context("networkd")
    }
}
