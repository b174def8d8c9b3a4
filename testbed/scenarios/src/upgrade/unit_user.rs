//! The upgrade to the unit's own user, on a host that the released package has set up.

use testbed_net::world::systemd::{Systemd, UNIT};
use testbed_support::root;

use crate::prelude::*;
use crate::privileges::check_unit_user;
use crate::systemd::service::{boot, configure_and_connect};

scenarios! {
    /// from the released unit to the unit's user, with the default paths, and back
    "upgrade::unit_user" => default_paths,
    /// the same with root's own paths; then the storage key becomes an encrypted credential
    "upgrade::unit_user_own_paths" => own_paths,
}

const TIMEOUT: Duration = Duration::from_secs(30);
const CONFIG: &str = "/etc/pontoon/node.toml";

fn default_paths(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let (systemd, _client) = start_released(env, &world, "true")?;
    // An installation without the package may keep the old unit, whose filter does not know the new system calls.
    restart_after(&world, &systemd, "ln -f /usr/bin/pontoon.new /usr/bin/pontoon")?;
    expect_text(&systemd.log(), &["running without seccomp"])?;
    restart_after(&world, &systemd, &install("new"))?;
    check_unit_user(&systemd)?;
    restart_after(&world, &systemd, &install("old"))
}

fn own_paths(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let setup = format!(
        r#"umask 077
mkdir -p /var/lib/vpn/data /etc/systemd/system/pontoon.service.d
printf '[Service]\nReadWritePaths=/var/lib/vpn\n' > /etc/systemd/system/pontoon.service.d/paths.conf
sed -i '1i data_dir = "/var/lib/vpn/data"' {CONFIG}
printf '[control]\nsocket = "admin.sock"\ntoken_file = "token"\n[storage]\nkey_file = "storage.key"\n' >> {CONFIG}
echo the-first-token-of-the-console > /etc/pontoon/token
chmod -R go= /etc/pontoon
printf '#!/bin/sh\nexec /usr/bin/pontoon --socket /etc/pontoon/admin.sock "$@"\n' > /usr/local/bin/pontoon
chmod +x /usr/local/bin/pontoon"#
    );
    let (systemd, _client) = start_released(env, &world, &setup)?;
    restart_after(&world, &systemd, &install("new"))?;
    check_unit_user(&systemd)?;
    let owners =
        systemd.shell("cd /etc/pontoon; stat --printf '%U:%G %a, ' . storage.key clients.psk token")?;
    ensure!(owners == "root:pontoon 710, root:root 600, root:root 600, root:pontoon 640, ", "{owners}");
    let console =
        systemd.shell("echo the-second-token-of-the-console > /etc/pontoon/token; pontoon console")?;
    expect_text(&console, &["the-second-token"])?;

    let mistyped = format!("sed 's|/vpn/data|/vpn|; s|admin.sock|other.sock|' {CONFIG} > {CONFIG}.new");
    let prepare = format!("! RUNTIME_DIRECTORY=/run/pontoon pontoon prepare --config {CONFIG}.new 2>&1");
    expect_text(&systemd.shell(&format!("{mistyped}; {prepare}"))?, &["it holds other files"])?;

    let page = std::fs::read_to_string(root().join("docs/deploy/privileges.md"))?;
    let block =
        page.split_once("unit_user_own_paths -->\n```sh\n").and_then(|(_, rest)| rest.split("```").next());
    // The test must not use the host's TPM.
    let block = block.context("the manual's commands")?.replace(" encrypt ", " encrypt --with-key=host ");
    restart_after(&world, &systemd, &format!("{block}\nrm /etc/pontoon/storage.key"))?;
    systemd.shell("! grep -rl pontoon-storage-key /etc/pontoon /var/lib/vpn /run/pontoon").map(drop)
}

/// Runs the script `setup`, starts the released program with its unit, and connects a client.
fn start_released(env: &TestEnv, world: &World, setup: &str) -> Result<(Systemd, Charon)> {
    let (program, unit) = (Release::SECOND.program()?, Release::SECOND.file("node/dist/pontoon.service")?);
    let systemd = boot(env, world, NODE)?;
    std::fs::copy(program, systemd.path("/usr/bin/pontoon.old"))?;
    std::fs::write(systemd.path(&format!("{UNIT}.old")), unit)?;
    systemd.shell(&format!("ln /usr/bin/pontoon /usr/bin/pontoon.new; cp {UNIT} {UNIT}.new"))?;
    systemd.shell(&format!("{setup}\n{}; systemctl start pontoon", install("old")))?;
    configure_and_connect(world, &systemd).map(|client| (systemd, client))
}

fn install(version: &str) -> String {
    format!(
        "ln -f /usr/bin/pontoon.{version} /usr/bin/pontoon; cp {UNIT}.{version} {UNIT}; systemctl daemon-reload"
    )
}

/// Runs `script` and restarts the unit. The client's tunnel must continue.
fn restart_after(world: &World, systemd: &Systemd, script: &str) -> Result {
    systemd.shell(&format!("{script}\nsystemctl restart pontoon; pontoon wait --for ready --timeout 30s"))?;
    eventually(TIMEOUT, || world.ping(SERVER.into(), 1)).map(drop)
}
