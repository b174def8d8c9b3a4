//! Dead peer detection by the client and by the gateway.

use crate::prelude::*;

scenarios! {
    /// liveness checks by the client
    "dpd::by_peer" => liveness_by_client,
    /// liveness checks by the gateway; a dead client's SA is deleted
    "dpd::by_gateway" => liveness_by_gateway,
}

fn liveness_by_client(env: &TestEnv) -> Result {
    let connected = Connected::with(
        env,
        &Gateway::default(),
        &Connection { dpd_seconds: 1, ..Connection::client(ALICE) },
    )?;
    let mark = connected.client.log_length();
    connected.client.wait_for_log(mark, "sending DPD request", Duration::from_secs(10))?;
    connected.client.wait_for_log(mark, "parsed INFORMATIONAL response", Duration::from_secs(5))?;
    connected.ping()
}

fn liveness_by_gateway(env: &TestEnv) -> Result {
    let gateway = Gateway { dpd: "1s", ..Gateway::default() };
    let mut connected = Connected::with(env, &gateway, &Connection::client(ALICE))?;
    let mark = connected.client.log_length();
    connected.client.wait_for_log(mark, "parsed INFORMATIONAL request", Duration::from_secs(10))?;
    ensure!(connected.node.sas()?.len() == 1, "the SA of a live client was deleted");
    connected.client.kill()?;
    wait_eq(Duration::from_secs(120), "SAs of a dead client", 0, || Ok(connected.node.sas()?.len()))
}
