//! Dead peer detection by the client and by the gateway.

use testbed_net::fixtures::single_node::UNSET;

use crate::prelude::*;

scenarios! {
    /// liveness checks by the client
    "dpd::by_peer" => liveness_by_client,
    /// liveness checks by the gateway; a dead client's SA is deleted
    "dpd::by_gateway" => liveness_by_gateway,
    /// an idle client without keepalives gets no check, and stays reachable behind a NAT that forgets after 60 s
    "dpd::idle_behind_nat" => idle_behind_nat,
}

const NAT_TIMEOUT: Duration = Duration::from_secs(60);

/// The control: a connection whose clients get neither checks nor keepalives.
const WITHOUT_DPD: &str = r#"
[connections.forgotten]
local  = { id = "gw", auth = "psk" }
remote = { id = "bob", auth = "psk" }
pool   = "clients"
dpd    = "0s"
"#;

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

fn idle_behind_nat(env: &TestEnv) -> Result {
    let world = World::behind_nat(env)?;
    let (nat, second) = world.nat.as_ref().zip(world.client2.as_ref()).context("no NAT")?;
    for key in ["udp_timeout", "udp_timeout_stream"] {
        nat.sysctl(&format!("net.netfilter.nf_conntrack_{key}"), &NAT_TIMEOUT.as_secs().to_string())?;
    }
    let gateway = Gateway { remote_id: ALICE.to_owned(), dpd: UNSET, ..Gateway::default() }.toml();
    let rest = format!("ike = [{IKE:?}]\nchildren.net = {{ local_ts = [{NET:?}], esp = [{ESP:?}] }}\n");
    let _node = Pontoon::start(&world, &[&gateway, WITHOUT_DPD, &rest].concat())?;
    let connect = |namespace, name| -> Result<Charon> {
        let settings = Settings { sends_keepalives: false, ..Settings::default() };
        let charon = Charon::start(namespace, &world.path(name), &settings)?;
        charon.connect(&Connection::client(name)).map(|_| charon)
    };
    let (alice, bob) = (connect(&world.client, ALICE)?, connect(second, "bob")?);
    std::thread::sleep(NAT_TIMEOUT + Duration::from_secs(10));
    let ping = |client: &Charon, name| -> Result<String> {
        world.server.run("ping", &["-nqc1", "-W5", &client.only_sa(name)?.inner()?.to_string()])
    };
    ensure!(!alice.log().contains("parsed INFORMATIONAL request"), "the idle client was checked");
    ping(&alice, ALICE)?;
    ensure!(ping(&bob, "bob").is_err(), "the NAT has kept a mapping without keepalives");
    Ok(())
}
