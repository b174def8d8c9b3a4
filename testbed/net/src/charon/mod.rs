//! Runs an unmodified strongSwan in a network namespace, with userspace ESP (plugin `kernel-libipsec`).
//!
//! A strongSwan client and gateway form the comparison baseline. As a client of pontoon, it tests interoperability. To
//! run beside other instances on one host, each needs:
//!
//! - its own `STRONGSWAN_CONF`, vici socket and log file, and an empty `/run` in a private mount namespace, because the
//!   PID file's path is compiled in;
//! - plugins in this order: crypto, `kernel-libipsec` before `kernel-netlink` (which then handles only routes and
//!   addresses), `socket-default`, `updown`, `vici`;
//! - no configuration files: connections and secrets are loaded over vici.
//!
//! libipsec supports only ESP in UDP: it claims to be behind NAT, and the tunnel uses port 4500 from the second message
//! on. Its replay window is 128 packets, and it has no extended sequence numbers.

mod conf;
pub mod newer;
pub mod vici;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use testbed_support::ensure;
use testbed_support::exec::{self, Daemon};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result, Stop};
use vici::{Section, Vici};

use crate::world::eventually;

pub use conf::{Connection, Ppk, Settings, Signatures};

/// A running charon. Killed on drop.
#[derive(Debug)]
pub struct Charon {
    daemon: Daemon,
    dir: PathBuf,
}

/// One IKE SA as charon lists it.
#[derive(Clone, Debug)]
pub struct IkeSa {
    pub name: String,
    pub state: String,
    pub spi_i: String,
    pub spi_r: String,
    pub initiator: bool,
    pub remote_host: String,
    pub virtual_addresses: Vec<String>,
    pub children: Vec<ChildSa>,
}

#[derive(Clone, Debug)]
pub struct ChildSa {
    pub name: String,
    pub state: String,
    /// Hex, as on the wire.
    pub spi_in: String,
    pub spi_out: String,
    pub packets_in: u64,
    pub packets_out: u64,
    pub local_ts: Vec<String>,
    pub remote_ts: Vec<String>,
}

impl Charon {
    /// Skips the test if strongSwan or its libipsec plugin is not installed.
    pub fn require() -> Result {
        exec::require("charon")?;
        require_plugin("kernel-libipsec")
    }

    /// Like `require`, and also needs the EAP-MSCHAPv2 plugin, which Debian has in libcharon-extauth-plugins.
    pub fn require_passwords() -> Result {
        Charon::require()?;
        require_plugin("eap-mschapv2")
    }

    /// Starts charon in `namespace` with its files in `dir`. Returns once vici responds.
    pub fn start(namespace: &Netns, dir: &Path, settings: &Settings) -> Result<Charon> {
        std::fs::create_dir_all(dir).context(dir.display())?;
        let mut command = namespace.command("unshare");
        let seen_as = if settings.newer {
            newer::require()?;
            command.args(["--mount", "sh", "-c", newer::ENTER, newer::ROOT]).arg(dir).arg(newer::PROGRAM);
            Path::new(newer::FILES)
        } else {
            Charon::require()?;
            let program = exec::find("charon").context("charon")?;
            // A file `hosts` in the directory supplies the names that this process resolves.
            let enter =
                r#"mount -t tmpfs none /run && ([ ! -f "$1" ] || mount -B "$1" /etc/hosts) && exec "$0""#;
            command.args(["--mount", "sh", "-c", enter]).arg(program).arg(dir.join("hosts"));
            dir
        };
        std::fs::write(dir.join("strongswan.conf"), settings.strongswan_conf(seen_as))
            .context("strongswan.conf")?;
        command.env("STRONGSWAN_CONF", seen_as.join("strongswan.conf"));
        let daemon = Daemon::start(&mut command, &dir.join("output"))?;
        let mut charon = Charon { daemon, dir: dir.to_owned() };
        eventually(Duration::from_secs(15), || {
            charon.daemon.still_running()?;
            charon.vici()?.call("version", &Section::new()).map(drop)
        })
        .context(format!("charon in {}", namespace.name()))?;
        Ok(charon)
    }

    /// Adds or replaces a connection with its secrets.
    pub fn load(&self, connection: &Connection) -> Result {
        let mut vici = self.vici()?;
        if let Some((pool, addresses)) = &connection.pool {
            for (name, addresses) in addresses.iter().enumerate().map(|(at, a)| (format!("{pool}{at}"), a)) {
                let body = Section::new().with("addrs", addresses);
                vici.call_ok("load-pool", &Section::new().with_section(&name, body))?;
            }
        }
        for (command, message) in connection.credentials() {
            vici.call_ok(command, &message)?;
        }
        vici.call_ok("load-conn", &connection.section())
    }

    /// Runs `swanctl` against this charon, and returns its output.
    pub fn swanctl(&self, arguments: &[&str]) -> Result<String> {
        let uri = format!("unix://{}", self.dir.join("vici").display());
        let mut command = std::process::Command::new(exec::find("swanctl").context("swanctl")?);
        command.env("STRONGSWAN_CONF", self.dir.join("strongswan.conf"));
        exec::run(command.args(arguments).args(["--uri", &uri]))
    }

    /// Clears all secrets, keys and certificates. Otherwise charon could authenticate with an older matching one.
    pub fn clear_credentials(&self) -> Result {
        self.vici()?.call_ok("clear-creds", &Section::new())
    }

    /// Like `load`, after `clear_credentials`.
    pub fn load_exclusively(&self, connection: &Connection) -> Result {
        self.clear_credentials().and_then(|()| self.load(connection))
    }

    /// Loads a connection and initiates it.
    pub fn connect(&self, connection: &Connection) -> Result {
        self.load(connection).and_then(|()| self.initiate(&connection.name))
    }

    /// Initiates a connection. On failure, returns charon's error.
    pub fn initiate(&self, connection: &str) -> Result {
        self.initiate_within(connection, Duration::from_secs(20))
    }

    pub fn initiate_within(&self, connection: &str, limit: Duration) -> Result {
        let message = Section::new()
            .with("ike", connection)
            .with("child", conf::CHILD)
            .with("timeout", limit.as_millis().to_string());
        self.vici()?.call_ok("initiate", &message)
    }

    /// Rekeys the Child SA of a connection and waits until the old one is gone.
    pub fn rekey_child(&self, connection: &str) -> Result {
        let old = self.only_sa(connection)?;
        self.vici()?.call_ok("rekey", &Section::new().with("child", conf::CHILD).with("ike", connection))?;
        self.wait_child_replaced(&old, Duration::from_secs(15))
    }

    /// Waits until the connection of `old` has one Child SA, and it is a new one.
    pub fn wait_child_replaced(&self, old: &IkeSa, limit: Duration) -> Result {
        let spi = &old.child()?.spi_in;
        eventually(limit, || {
            let now = self.only_sa(&old.name)?;
            let child = now.child()?;
            ensure!(child.spi_in != *spi && child.state == "INSTALLED", "the Child SA is still {child:?}");
            Ok(())
        })
    }

    /// Rekeys the IKE SA of a connection and waits until the old one is gone.
    pub fn rekey_ike(&self, connection: &str) -> Result {
        let old = self.only_sa(connection)?;
        self.vici()?.call_ok("rekey", &Section::new().with("ike", connection))?;
        self.wait_ike_replaced(&old, Duration::from_secs(15))
    }

    /// Waits until the connection of `old` has one IKE SA, and it is a new one.
    pub fn wait_ike_replaced(&self, old: &IkeSa, limit: Duration) -> Result {
        eventually(limit, || {
            let now = self.only_sa(&old.name)?;
            let is_new = now.spi_i != old.spi_i && now.spi_r != old.spi_r;
            ensure!(is_new && now.state == "ESTABLISHED", "the IKE SA is still {now:?}");
            Ok(())
        })
    }

    /// Starts a reauthentication of a connection.
    pub fn reauthenticate(&self, connection: &str) -> Result {
        self.vici()?.call_ok("rekey", &Section::new().with("ike", connection).with("reauth", "yes"))
    }

    /// Deletes the IKE SA of a connection, and waits for the peer's response.
    pub fn terminate(&self, connection: &str) -> Result {
        let message = Section::new().with("ike", connection).with("timeout", "20000");
        self.vici()?.call_ok("terminate", &message)
    }

    /// Removes all SAs of a connection, whether or not the peer responds.
    pub fn force_terminate(&self, connection: &str) -> Result {
        let message = Section::new().with("ike", connection).with("force", "yes").with("timeout", "-1");
        eventually(Duration::from_secs(15), || {
            let left = self.sas()?.into_iter().filter(|sa| sa.name == connection).count();
            if left == 0 {
                return Ok(());
            }
            // Fails if the SA has ended meanwhile.
            let _ = self.vici()?.call_ok("terminate", &message);
            Err(format!("{left} IKE SAs of {connection} are left").into())
        })
    }

    /// Lists all IKE SAs.
    pub fn sas(&self) -> Result<Vec<IkeSa>> {
        let events = self.vici()?.stream("list-sas", "list-sa", &Section::new())?;
        Ok(events
            .iter()
            .flat_map(|event| event.sections().map(|(name, body)| IkeSa::read(name, body)))
            .collect())
    }

    /// Returns the IKE SA of a connection. Fails unless there is exactly one.
    pub fn only_sa(&self, connection: &str) -> Result<IkeSa> {
        let mut sas: Vec<IkeSa> = self.sas()?.into_iter().filter(|sa| sa.name == connection).collect();
        ensure!(sas.len() == 1, "{} IKE SAs named {connection}: {sas:?}", sas.len());
        sas.pop().context("an SA")
    }

    pub fn log(&self) -> String {
        std::fs::read(self.dir.join("log"))
            .map(|log| String::from_utf8_lossy(&log).into_owned())
            .unwrap_or_default()
    }

    /// Returns the log since `mark`, an earlier `log_length`.
    pub fn log_since(&self, mark: usize) -> String {
        self.log().get(mark..).unwrap_or_default().to_owned()
    }

    pub fn log_length(&self) -> usize {
        self.log().len()
    }

    /// Waits until the log since `mark` contains `wanted`.
    pub fn wait_for_log(&self, mark: usize, wanted: &str, limit: Duration) -> Result {
        eventually(limit, || {
            let log = self.log_since(mark);
            ensure!(
                log.contains(wanted),
                "charon did not log \"{wanted}\"; end of its log:\n{}",
                exec::tail(&log, 12)
            );
            Ok(())
        })
    }

    /// Checks that the log contains `wanted`.
    pub fn expect_logged(&self, wanted: &str) -> Result {
        self.wait_for_log(0, wanted, Duration::ZERO)
    }

    pub fn kill(&mut self) -> Result {
        self.daemon.kill()
    }

    pub fn resident_kib(&self) -> Result<u64> {
        self.daemon.resident_kib()
    }

    pub fn cpu_seconds(&self) -> Result<f64> {
        self.daemon.cpu_seconds()
    }

    pub fn pid(&self) -> u32 {
        self.daemon.pid()
    }

    fn vici(&self) -> Result<Vici> {
        Vici::connect(&self.dir.join("vici"))
    }
}

impl IkeSa {
    fn read(name: &str, body: &Section) -> IkeSa {
        let children = body.section("child-sas");
        IkeSa {
            name: name.to_owned(),
            state: body.text("state").to_owned(),
            spi_i: body.text("initiator-spi").to_owned(),
            spi_r: body.text("responder-spi").to_owned(),
            initiator: body.text("initiator") == "yes",
            remote_host: body.text("remote-host").to_owned(),
            virtual_addresses: body.list("local-vips").to_vec(),
            children: children
                .map(|children| children.sections().map(|(_, child)| ChildSa::read(child)).collect())
                .unwrap_or_default(),
        }
    }

    /// Returns the inner IPv4 address.
    pub fn inner(&self) -> Result<IpAddr> {
        let first = self.virtual_addresses.iter().find(|it| !it.contains(':')).context("no inner address")?;
        first.parse().context(first)
    }

    pub fn inner_addresses(&self) -> Result<Vec<IpAddr>> {
        self.virtual_addresses.iter().map(|ip| ip.parse().context(ip)).collect()
    }

    /// Returns the only Child SA. Ignores deleted ones, which charon keeps for five seconds to receive late packets.
    pub fn child(&self) -> Result<&ChildSa> {
        let mut children = self.children.iter().filter(|child| child.state != "DELETED");
        match (children.next(), children.next()) {
            (Some(child), None) => Ok(child),
            _ => Err(format!("expected one Child SA, found {:?}", self.children).into()),
        }
    }
}

impl ChildSa {
    fn read(body: &Section) -> ChildSa {
        let number = |key| body.text(key).parse().unwrap_or(0);
        ChildSa {
            name: body.text("name").to_owned(),
            state: body.text("state").to_owned(),
            spi_in: body.text("spi-in").to_owned(),
            spi_out: body.text("spi-out").to_owned(),
            packets_in: number("packets-in"),
            packets_out: number("packets-out"),
            local_ts: body.list("local-ts").to_vec(),
            remote_ts: body.list("remote-ts").to_vec(),
        }
    }
}

fn require_plugin(name: &str) -> Result {
    let file = format!("libstrongswan-{name}.so");
    match PLUGIN_FOLDERS.iter().any(|folder| Path::new(folder).join(&file).is_file()) {
        true => Ok(()),
        false => Err(Stop::Skipped(format!("strongSwan's plugin {name} is not installed"))),
    }
}

const PLUGIN_FOLDERS: [&str; 2] = ["/usr/lib/ipsec/plugins", "/usr/lib64/strongswan/plugins"];
