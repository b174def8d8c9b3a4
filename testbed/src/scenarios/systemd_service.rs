//! The daemon as a service. What a service manager hears of it (`Type=notify`, `WatchdogSec=`), with a socket of our own; and
//! the unit file that we ship, hardening and all, under the real systemd.

use std::net::Ipv4Addr;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use super::Scenario;
use crate::ensure;
use crate::fixtures::single_node::{ALICE, Gateway};
use crate::net::charon::{Charon, Connection, Settings};
use crate::net::world::pontoon::{PSK, Pontoon};
use crate::net::world::systemd::Systemd;
use crate::net::world::{
    Bed, INNER_DEVICE, INSIDE, INSIDE6, NODE, OUTER_DEVICE, SERVER, SERVICE, World, pontoon,
};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "s8-service",
        what: "a service manager is told of the start, of life, and of the stop before it begins",
        run: service,
    },
    Scenario {
        name: "s8-systemd",
        what: "the unit file under systemd: a client connects, a hung daemon is replaced, a stop cleans up",
        run: systemd,
    },
];

/// A debug build on a busy machine is slow.
const PATIENCE: Duration = Duration::from_secs(30);

fn service(bed: &Bed) -> Result {
    let world = World::new(bed)?;
    let mut node = Pontoon::start(&world, &Gateway::default().toml())?;
    let path = world.path("notify");
    let manager = UnixDatagram::bind(&path).context("a socket for notifications")?;
    manager.set_read_timeout(Some(PATIENCE))?;
    let path = path.to_string_lossy().into_owned();
    // Few enough signs of life for the queue of a socket that nobody reads while the node stops.
    node.supervise(vec![("NOTIFY_SOCKET", path), ("WATCHDOG_USEC", "4000000".into())]);

    node.stop()?;
    node.restart()?;
    let mut told = Vec::new();
    while !told.contains(&"READY=1".to_owned())
        || told.iter().filter(|told| *told == "WATCHDOG=1").count() < 2
    {
        told.push(heard(&manager)?);
    }
    ensure!(told.len() == 3, "a node that starts and lives tells {told:?}");
    node.stop()?;
    // It has ended: all that it told waits to be read.
    manager.set_nonblocking(true)?;
    let told: Vec<String> = std::iter::from_fn(|| heard(&manager).ok()).collect();
    let stopping = told.iter().filter(|told| *told == "STOPPING=1").count();
    ensure!(stopping == 1, "a node that stops tells {told:?}");
    Ok(())
}

fn systemd(bed: &Bed) -> Result {
    let world = World::new(bed)?;
    let systemd = boot(&world, NODE)?;
    // Returns when the daemon has said that it can be asked.
    systemd.run(&["systemctl", "start", "pontoon"])?;
    systemd.run(&["pontoon", "init", "--name", "test"])?;
    systemd.run(&["pontoon", "config", "apply", "/etc/pontoon/gateway.toml"])?;
    systemd.run(&["pontoon", "wait", "--for", "ready", "--timeout", "30s"])?;

    let client = Charon::start(&world.client, &world.path("client"), &Settings::default())?;
    client.load(&Connection::client(ALICE))?;
    client.initiate(ALICE)?;
    world.ping(SERVER.into(), 3)?;
    let before = client.only(ALICE)?;

    systemd.run(&["systemctl", "kill", "--signal", "STOP", "--kill-who", "main", "pontoon"])?;
    systemd.wait_for("NRestarts", "1")?;
    systemd.wait_for("ActiveState", "active")?;
    systemd.run(&["pontoon", "wait", "--for", "ready", "--timeout", "30s"])?;
    world.ping(SERVER.into(), 3)?;
    let after = client.only(ALICE)?;
    ensure!(before.spi_r == after.spi_r, "the client connected anew");

    systemd.run(&["systemctl", "stop", "pontoon"])?;
    let result = systemd.property("Result")?;
    ensure!(result == "success", "the stop ended with {result}");
    ensure!(!pontoon::has_tun(&world.gateway), "the TUN device stays");
    Ok(())
}

/// Boots systemd on the gateway machine, with the files of a node whose cluster address is `advertise`.
pub(super) fn boot(world: &World, advertise: Ipv4Addr) -> Result<Systemd> {
    let files = world.path("etc");
    std::fs::create_dir_all(&files).context(files.display())?;
    // Folders, socket and user are those of the unit file.
    let node = format!(
        r#"name      = "edge-1"
advertise = "{advertise}:7400"
[outside]
device  = "{OUTER_DEVICE}"
address = ["{SERVICE}/24"]
[inside]
device  = "{INNER_DEVICE}"
address = ["{INSIDE}/24", "{INSIDE6}/64"]
"#
    );
    let texts =
        [("node.toml", node), ("gateway.toml", Gateway::default().toml()), ("clients.psk", PSK.into())];
    for (name, text) in texts {
        std::fs::write(files.join(name), text).context(name)?;
    }
    Systemd::boot(&world.gateway, &files, &world.path("systemd"))
}

fn heard(manager: &UnixDatagram) -> Result<String> {
    let mut text = [0; 256];
    let length = manager.recv(&mut text).context("nothing is told")?;
    Ok(String::from_utf8_lossy(&text[..length]).into_owned())
}
