//! The daemon as a service: its notifications (`Type=notify`, `WatchdogSec=`), read from a test socket, and the packaged
//! unit file with its hardening under real systemd.

use std::os::unix::net::UnixDatagram;

use testbed_net::world::pontoon;
use testbed_net::world::systemd::{Systemd, UNIT, unpack};

use crate::prelude::*;

scenarios! {
    /// the service manager gets READY, WATCHDOG and STOPPING notifications
    "systemd::notify" => service,
    /// the unit file under systemd: a client connects, a hung daemon is replaced, a stop cleans up
    "systemd::packaged_unit" => systemd,
}

/// A debug build on a busy machine is slow.
const TIMEOUT: Duration = Duration::from_secs(30);

fn service(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let mut node = Pontoon::start(&world, &Gateway::default().toml())?;
    let path = world.path("notify");
    let manager = UnixDatagram::bind(&path).context("a socket for notifications")?;
    manager.set_read_timeout(Some(TIMEOUT))?;
    let path = path.to_string_lossy().into_owned();
    // Keep watchdog pings rare enough to fit the socket's queue, which is not read while the node stops.
    node.supervise(vec![("NOTIFY_SOCKET", path), ("WATCHDOG_USEC", "4000000".into())]);

    node.stop()?;
    node.restart()?;
    let mut messages = Vec::new();
    while !messages.contains(&"READY=1".to_owned())
        || messages.iter().filter(|messages| *messages == "WATCHDOG=1").count() < 2
    {
        messages.push(receive_notification(&manager)?);
    }
    ensure!(messages.len() == 4, "a starting node sent {messages:?}");
    node.stop()?;
    // The node has exited, so all its notifications are queued.
    manager.set_nonblocking(true)?;
    let messages: Vec<String> = std::iter::from_fn(|| receive_notification(&manager).ok()).collect();
    let stopping = messages.iter().filter(|messages| *messages == "STOPPING=1").count();
    ensure!(stopping == 1, "a stopping node sent {messages:?}");
    Ok(())
}

fn systemd(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let systemd = boot(env, &world, NODE)?;
    let loaded = systemd.run(&["realpath", &systemd.property("FragmentPath")?])?;
    ensure!(loaded.trim() == UNIT, "systemd loaded the unit from {loaded}");
    let rp_filter = systemd.run(&["cat", "/proc/sys/net/ipv4/conf/default/rp_filter"])?;
    ensure!(rp_filter.trim() == "2", "the package's sysctl file was not applied");
    let status = "! pontoon status 2>&1";
    expect_text(&systemd.shell(status)?, &["try   sudo systemctl start pontoon"])?;
    let without_file = format!("cd /etc/pontoon; mv node.toml aside; {status}; mv aside node.toml");
    expect_text(&systemd.shell(&without_file)?, &["try   sudo pontoon setup"])?;
    let other = r"printf '[Service]\nExecStart=/bin/sleep 600\n' > /lib/systemd/system/strongswan.service";
    systemd.run(&[
        "sh",
        "-c",
        &format!("{other} && systemctl daemon-reload && systemctl start strongswan"),
    ])?;
    // Returns once the daemon has sent READY=1.
    systemd.run(&["systemctl", "start", "pontoon"])?;
    ensure!(systemd.run(&["systemctl", "is-active", "strongswan"]).is_err(), "strongSwan was not stopped");
    systemd.run(&["systemctl", "restart", "strongswan"])?;
    systemd.run(&["systemctl", "is-active", "pontoon"]).context("after a start of strongSwan")?;
    let client = configure_and_connect(&world, &systemd)?;
    let before = client.only_sa(ALICE)?;
    crate::privileges::check_unit_user(&systemd)?;
    env.note(
        systemd
            .shell("systemd-analyze security --threshold=22 pontoon > /run/score; tail -1 /run/score")?
            .trim(),
    );
    // The daemon must open /dev/net/tun again, and write a sysctl of the new device.
    world.gateway.sysctl("net.ipv4.conf.default.forwarding", "0")?;
    world.gateway.ip("link delete pontoon0")?;
    eventually(TIMEOUT, || world.ping(SERVER.into(), 1)).context("after the TUN device was deleted")?;
    world.gateway.sysctl("net.ipv4.conf.default.forwarding", "1")?;

    systemd.run(&["systemctl", "kill", "--signal", "STOP", "--kill-who", "main", "pontoon"])?;
    systemd.wait_for("NRestarts", "1")?;
    systemd.wait_for("ActiveState", "active")?;
    systemd.run(&["pontoon", "wait", "--for", "ready", "--timeout", "30s"])?;
    world.ping(SERVER.into(), 3)?;
    let after = client.only_sa(ALICE)?;
    ensure!(before.spi_r == after.spi_r, "the client had to reconnect");

    systemd.run(&["systemctl", "stop", "pontoon"])?;
    let result = systemd.property("Result")?;
    ensure!(result == "success", "the unit stopped with result {result}");
    ensure!(!pontoon::has_tun(&world.gateway), "the TUN device was not removed");

    crate::host::guard::remove_protection(&world.gateway)?;
    systemd.run(&["systemctl", "is-active", "pontoon-guard"]).context("the guard's unit")?;
    systemd.run(&["systemctl", "restart", "pontoon-guard"])?;
    let ruleset = world.gateway.run("nft", &["list ruleset"])?;
    ensure!(ruleset.contains(POOL), "the guard's unit does not protect the pool: {ruleset}");
    Ok(())
}

/// Boots systemd on the gateway machine, with the files of a node whose cluster address is `advertise`.
pub(crate) fn boot(env: &TestEnv, world: &World, advertise: Ipv4Addr) -> Result<Systemd> {
    let files = world.path("etc");
    // The directories, socket and user come from the unit file.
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
    let gateway = Gateway::default().toml();
    write_files(&files, &[("node.toml", &node), ("gateway.toml", &gateway), ("clients.psk", PSK)])?;
    let package = world.path("package");
    match unpack(&package)? {
        Some(deb) => env.note(format_args!("installed from {}", deb.display())),
        None => env.note("installed from the checkout: `cargo package-deb` has not built a current package"),
    }
    Systemd::boot(&world.gateway, &files, &package, &world.path("systemd"))
}

/// Creates a cluster on the running daemon, and returns a client whose tunnel carries traffic.
pub(crate) fn configure_and_connect(world: &World, systemd: &Systemd) -> Result<Charon> {
    systemd.run(&["pontoon", "init", "--name", "test"])?;
    systemd.run(&["pontoon", "config", "apply", "/etc/pontoon/gateway.toml"])?;
    systemd.run(&["pontoon", "wait", "--for", "ready", "--timeout", "30s"])?;
    let client = world.start_client(&Settings::default())?;
    client.connect(&Connection::client(ALICE))?;
    world.ping(SERVER.into(), 3)?;
    Ok(client)
}

fn receive_notification(manager: &UnixDatagram) -> Result<String> {
    let mut text = [0; 256];
    let length = manager.recv(&mut text).context("no notification")?;
    Ok(String::from_utf8_lossy(&text[..length]).into_owned())
}
