//! The real firewalld or ufw in a network namespace, with private copies of `/etc` and `/usr` and a private bus.
//!
//! Their packages are unpacked into a cache. An installed firewalld would filter the machine's own traffic after a reboot.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use testbed_support::exec::{self, Daemon};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::sandbox;

const CACHE: &str = "/var/cache/pontoon";
const ROOT: &str = "/var/cache/pontoon/firewalls";
const START_TIMEOUT: Duration = Duration::from_secs(120);

const UNPACK: &str = r#"
apt-get download -qq firewalld python3-firewall python3-nftables ufw
for package in *.deb; do dpkg-deb -x "$package" root; done
if [ -d root/lib ]; then cp -r root/lib root/usr; fi
/usr/bin/python3 -m compileall -q root/usr/lib/python3"#;

/// Unpacks the packages if they are missing. Must be called outside the sandbox.
pub fn install() -> Result {
    if Path::new(ROOT).is_dir() {
        return Ok(());
    }
    sandbox::require_root()?;
    ["apt-get", "python3"].into_iter().try_for_each(exec::require)?;
    std::fs::create_dir_all(CACHE).context(CACHE)?;
    let work = tempfile::Builder::new().prefix("unfinished-").tempdir_in(CACHE).context(CACHE)?;
    exec::run(Command::new("sh").args(["-ec", UNPACK]).current_dir(work.path()))?;
    std::fs::rename(work.path().join("root"), ROOT).context(ROOT)
}

/// An active firewall. Its processes end with the network namespace.
#[derive(Debug)]
pub struct Firewall(Daemon);

impl Firewall {
    /// `name` is `firewalld` or `ufw`.
    pub fn start(name: &str, namespace: &Netns, log: &Path) -> Result<Firewall> {
        ["dbus-daemon", "iptables", "nsenter"].into_iter().try_for_each(exec::require)?;
        let imports = exec::run(Command::new("/usr/bin/python3").args(["-c", "import dbus, gi"]));
        let is_root = std::fs::read_to_string("/proc/self/uid_map")?.contains(&u32::MAX.to_string());
        if !Path::new(ROOT).is_dir() || imports.is_err() || !is_root {
            return Err(Stop::Skipped(format!(
                "{name} needs root, python3-dbus, python3-gi and its package in {ROOT}"
            )));
        }
        let mut command = namespace.command("unshare");
        command.args(["--mount", "sh", "-c", include_str!("firewall.sh"), "sh", name, ROOT]);
        let mut daemon = Daemon::start(command.env_remove("DBUS_SYSTEM_BUS_ADDRESS"), log)?;
        super::wait_output(&mut daemon, 0, "the firewall is ready", START_TIMEOUT).context(name)?;
        Ok(Firewall(daemon))
    }

    /// Runs shell commands on the firewall's host, and returns their output.
    pub fn shell(&self, commands: &str) -> Result<String> {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--net", "--target", &self.0.pid().to_string(), "sh", "-ec", commands]);
        exec::run(command.env_remove("DBUS_SYSTEM_BUS_ADDRESS"))
    }
}
