//! The shipped unit under systemd, on a machine whose cluster address comes up after the service has started.

use crate::prelude::*;
use crate::systemd::service::{boot, configure_and_connect};

scenarios! {
    /// systemd retries until the node's address is up, and keeps the runtime directory over a stop
    "systemd::late_address" => late_address,
}

const LATE: Ipv4Addr = Ipv4Addr::new(10, 10, 0, 3);

/// More than systemd's default start limit of five.
const FAILED_STARTS: u32 = 6;

fn late_address(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let systemd = boot(env, &world, LATE)?;
    systemd.run(&["systemctl", "start", "--no-block", "pontoon"])?;
    eventually(Duration::from_secs(40), || {
        let restarts: u32 = systemd.property("NRestarts")?.parse().context("NRestarts")?;
        let state = systemd.property("ActiveState")?;
        ensure!(restarts >= FAILED_STARTS, "the unit is {state} after {restarts} restarts");
        Ok(())
    })?;
    ensure!(systemd.run(&["pontoon", "status", "--check"]).is_err(), "a node that is down passes the check");

    world.gateway.address(INNER_DEVICE, &format!("{LATE}/24"))?;
    systemd.wait_for("ActiveState", "active")?;
    let _client = configure_and_connect(&world, &systemd)?;

    systemd.run(&["touch", "/run/pontoon/kept"])?;
    for verb in ["restart", "stop"] {
        systemd.run(&["systemctl", verb, "pontoon"])?;
        systemd
            .run(&["test", "-e", "/run/pontoon/kept"])
            .context(format!("the runtime directory after {verb}"))?;
    }
    Ok(())
}
