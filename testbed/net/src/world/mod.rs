//! A test network: a client, a gateway and a server, each in a network namespace, connected by veth pairs.
//!
//! ```text
//!   client ---------------- gateway ---------------- server        `World::new`
//!   198.51.100.10   .2/.1           .2/.1   10.10.0.9
//!                                           fd00:10::9
//!   client, client2 --- nat --- gateway --- server                 `World::behind_nat`
//!   192.168.77.11  .12      198.51.100.10
//! ```
//!
//! The gateway host has .2 on both sides; .1 is the service address, managed by the software under test. Namespaces and
//! child processes are removed on drop, even after a panic, and `sandbox` ensures that a killed testbed also leaves
//! nothing on the host.

pub mod account;
pub mod capture;
pub mod clock;
pub mod cluster;
pub mod disk;
pub mod echo;
pub mod fabric;
pub mod fault;
pub mod firewall;
pub mod flood;
pub mod http;
mod monitor;
pub mod nat;
pub mod networkd;
pub mod ocsp;
pub mod pontoon;
pub mod probe;
pub mod prometheus;
pub mod radius;
pub mod silent_fault;
pub mod site;
pub mod spray;
pub mod supplicant;
pub mod switch;
pub mod systemd;
pub mod test_client;
pub mod unauthenticated;
pub mod unprivileged;

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use capture::Capture;
pub use echo::echo_from;
use http::Server;
use pontoon::{Build, Machine};
use site::Site;
pub use testbed_checkers::content;
pub use testbed_support::eventually;
use testbed_support::netns::{self, Netns, Repeater};
use testbed_support::outcome::{Context, Result};
use testbed_support::{ensure, exec, sandbox};

use crate::charon::{Charon, Settings};

/// The client's address, or the NAT's outer address if there is one.
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 10);
/// The gateway's outer service address.
pub const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
/// The gateway host's own outer address.
pub const NODE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
/// The gateway's inner service addresses: the server's next hop to the clients.
pub const INSIDE: Ipv4Addr = Ipv4Addr::new(10, 10, 0, 1);
pub const INSIDE6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x10, 0, 0, 0, 0, 0, 1);
pub const SERVER: Ipv4Addr = Ipv4Addr::new(10, 10, 0, 9);
pub const SERVER6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x10, 0, 0, 0, 0, 0, 9);
/// The protected networks and the pools, in configuration syntax.
pub const NET: &str = "10.10.0.0/24";
pub const NET6: &str = "fd00:10::/64";
pub const POOL: &str = "10.99.0.0/16";
pub const POOL6: &str = "fd00:99::/64";

/// Names of the devices in the gateway's namespace.
pub const OUTER_DEVICE: &str = "eth0";
pub const INNER_DEVICE: &str = "eth1";

/// The environment of one scenario: its working directory and test size. The caller decides when to delete the
/// directory.
#[derive(Debug)]
pub struct TestEnv {
    dir: PathBuf,
    worlds: Cell<u32>,
    full: bool,
}

impl TestEnv {
    pub fn new(dir: &Path) -> TestEnv {
        TestEnv { dir: dir.to_owned(), worlds: Cell::new(0), full: false }
    }

    /// Sets whether scenarios run at full size.
    #[must_use]
    pub fn full(self, full: bool) -> TestEnv {
        TestEnv { full, ..self }
    }

    /// Returns `full` in a full-size run, and `small` otherwise.
    pub fn choose<T>(&self, small: T, full: T) -> T {
        if self.full { full } else { small }
    }

    /// Creates the directory for another test network.
    fn new_world_dir(&self) -> Result<PathBuf> {
        self.worlds.set(self.worlds.get() + 1);
        let dir = self.last_world_dir();
        std::fs::create_dir_all(&dir).context(dir.display())?;
        Ok(dir)
    }

    /// Deletes the files of the newest test network, which must have ended. A cluster leaves several hundred megabytes.
    pub fn remove_last_world(&self) -> Result {
        let dir = self.last_world_dir();
        std::fs::remove_dir_all(&dir).context(dir.display())
    }

    fn last_world_dir(&self) -> PathBuf {
        self.path(&format!("world-{}", self.worlds.get()))
    }

    /// Returns a path in the scenario's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Prints a note, such as a measurement or a choice, in the run's output.
    pub fn note(&self, text: impl std::fmt::Display) {
        println!("      {text}");
    }
}

/// One topology with its server. Fields drop in order: the services first, then the namespaces.
#[derive(Debug)]
pub struct World {
    _services: (Server, Repeater),
    pub client: Netns,
    /// The second client behind the NAT.
    pub client2: Option<Netns>,
    pub nat: Option<Netns>,
    pub gateway: Arc<Netns>,
    pub server: Netns,
    dir: PathBuf,
}

impl World {
    /// Builds client - gateway - server, with HTTP and echo services on the server.
    pub fn new(env: &TestEnv) -> Result<World> {
        World::build(env, false)
    }

    /// Builds a network with two clients behind one NAT, so that the gateway sees one outer address.
    pub fn behind_nat(env: &TestEnv) -> Result<World> {
        World::build(env, true)
    }

    fn build(env: &TestEnv, with_nat: bool) -> Result<World> {
        sandbox::require_root()?;
        let dir = env.new_world_dir()?;
        let client = Netns::create("client")?;
        let gateway = Arc::new(Netns::create("gateway")?);
        let server = Netns::create("server")?;
        let (client2, nat) = match with_nat {
            true => (Some(Netns::create("client2")?), Some(Netns::create("nat")?)),
            false => (None, None),
        };
        netns::add_veth(&server, "eth0", &gateway, INNER_DEVICE)?;
        let _services = start_server(&server, Site::First)?;
        let world = World { _services, client, client2, nat, gateway, server, dir };
        match world.nat {
            Some(_) => world.connect_nat()?,
            None => {
                netns::add_veth(&world.client, "eth0", &world.gateway, OUTER_DEVICE)?;
                world.client.address("eth0", &format!("{CLIENT}/24"))?;
            }
        }
        world.gateway.address(OUTER_DEVICE, &format!("{NODE}/24"))?;
        // The client stands in for the internet, so it is the default route.
        world.gateway.ip(&format!("route add default via {CLIENT}"))?;

        world.gateway.address(INNER_DEVICE, "10.10.0.2/24")?;
        world.gateway.address(INNER_DEVICE, "fd00:10::2/64")?;
        for key in ["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"] {
            world.gateway.sysctl(key, "1")?;
        }
        Ok(world)
    }

    fn connect_nat(&self) -> Result {
        let (Some(nat), Some(client2)) = (&self.nat, &self.client2) else {
            return Err("the world has no NAT".into());
        };
        netns::add_veth(nat, "outer", &self.gateway, OUTER_DEVICE)?;
        nat.address("outer", &format!("{CLIENT}/24"))?;
        for (number, client) in [(1, &self.client), (2, client2)] {
            let device = format!("inner{number}");
            netns::add_veth(client, "eth0", nat, &device)?;
            nat.address(&device, &format!("192.168.{number}.1/24"))?;
            client.address("eth0", &format!("192.168.{number}.11/24"))?;
            client.ip(&format!("route add default via 192.168.{number}.1"))?;
        }
        nat.sysctl("net.ipv4.ip_forward", "1")?;
        nat.run(
            "nft",
            &["add table ip nat; add chain ip nat post { type nat hook postrouting priority 100; }; \
               add rule ip nat post oifname outer masquerade"],
        )
        .map(drop)
    }

    /// Assigns the service addresses to the gateway's devices, for kernel or strongSwan gateways.
    pub fn assign_service_addresses(&self) -> Result {
        self.gateway.address(OUTER_DEVICE, &format!("{SERVICE}/24"))?;
        self.gateway.address(INNER_DEVICE, &format!("{INSIDE}/24"))?;
        self.gateway.address(INNER_DEVICE, &format!("{INSIDE6}/64"))
    }

    /// Starts strongSwan as the gateway, without a connection.
    pub fn start_strongswan(&self, settings: &Settings) -> Result<Charon> {
        self.assign_service_addresses()?;
        Charon::start(&self.gateway, &self.path("gateway"), settings)
    }

    /// Starts strongSwan on the client machine, without a connection.
    pub fn start_client(&self, settings: &Settings) -> Result<Charon> {
        Charon::start(&self.client, &self.path("client"), settings)
    }

    /// Disables segmentation offloads on all devices, so that packets have wire size.
    pub fn turn_offloads_off(&self) -> Result {
        self.gateway.turn_offloads_off(&[OUTER_DEVICE, INNER_DEVICE])?;
        let ends = [Some(&self.client), Some(&self.server), self.client2.as_ref()];
        ends.into_iter().flatten().try_for_each(|end| end.turn_offloads_off(&["eth0"]))
    }

    /// Captures the traffic on the outer link until the capture is stopped.
    pub fn capture_outside(&self) -> Result<Capture> {
        Capture::start(&self.gateway, OUTER_DEVICE, &self.path("outside.pcap"))
    }

    pub fn capture_inside(&self) -> Result<Capture> {
        Capture::start(&self.gateway, INNER_DEVICE, &self.path("inside.pcap"))
    }

    /// Returns the gateway host's settings for a pontoon node.
    pub fn machine(&self) -> Machine {
        Machine {
            namespace: self.gateway.clone(),
            name: "edge-1".into(),
            advertise: NODE,
            second_path: None,
            steering: "announce",
            profile: "ci",
            own_clock: false,
            build: Build::Current,
            site: Site::First,
            workers: None,
            witness: false,
            dir: self.path("node"),
        }
    }

    /// Mounts a tmpfs with these options as the node's data directory, and returns its path.
    pub fn mount_small_disk(&self, options: &str) -> Result<PathBuf> {
        let data = self.path("node/data");
        std::fs::create_dir_all(&data).context(data.display())?;
        exec::run(Command::new("mount").args(["-t", "tmpfs", "-o", options, "none"]).arg(&data)).map(|_| data)
    }

    /// Returns a path in this network's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Sends one `ping`, then `count` datagrams that must all be echoed.
    pub fn ping(&self, to: IpAddr, count: u32) -> Result {
        self.client.run("ping", &["-n", "-q", "-c", "1", "-W", "3", &to.to_string()])?;
        echo_from(&self.client, to, None, count)
    }
}

/// Configures the server's `eth0`, and starts its HTTP and echo services.
fn start_server(server: &Netns, site: Site) -> Result<(Server, Repeater)> {
    server.address("eth0", &format!("{}/24", site.at(SERVER)))?;
    server.address("eth0", &format!("{}/64", site.at6(SERVER6)))?;
    server.ip(&format!("route add default via {}", site.at(INSIDE)))?;
    server.ip(&format!("-6 route add default via {}", site.at6(INSIDE6)))?;
    Ok((Server::start(server, http::PORT)?, echo::serve(server)?))
}

/// Waits until the output of a daemon contains `text` after its first `mark` bytes.
fn wait_output(daemon: &mut exec::Daemon, mark: usize, text: &str, limit: Duration) -> Result {
    eventually(limit, || {
        daemon.still_running()?;
        ensure!(daemon.log()[mark..].contains(text), "the process has not logged {text:?}");
        Ok(())
    })
}

/// Writes files into `dir`, and creates the directories that they need.
pub fn write_files(dir: &Path, files: &[(&str, &str)]) -> Result {
    files.iter().try_for_each(|(name, text)| {
        let path = dir.join(name);
        std::fs::create_dir_all(path.parent().unwrap_or(dir)).context(name)?;
        std::fs::write(&path, text).context(name)
    })
}
