//! Dead peer detection, deletes, address leases, NAT and refusals, as seen from the client.

use crate::prelude::*;

scenarios! {
    /// liveness checks by the client
    "dpd::by_peer" => liveness_by_client,
    /// liveness checks by the gateway; a dead client's SA is deleted
    "dpd::by_gateway" => liveness_by_gateway,
    /// deletes by the client and by the gateway
    "delete::by_either_side" => delete,
    /// a reconnecting client gets its previous inner address
    "connect::same_address" => same_address,
    /// two clients behind one NAT
    "nat::two_clients" => behind_nat,
    /// a wrong secret: AUTHENTICATION_FAILED
    "rejected::wrong_psk" => |env| refused(env, "AUTH_FAILED", Connection { psk: "wrong".into(), ..alice() }),
    /// an unknown identity: AUTHENTICATION_FAILED
    "rejected::wrong_identity" => wrong_identity,
    /// no common IKE suite: NO_PROPOSAL_CHOSEN
    "rejected::no_ike_proposal" => |env| refused(env, "NO_PROP", alice().suites("aes128-sha256-modp2048", ESP)),
    /// no common ESP suite: NO_PROPOSAL_CHOSEN
    "rejected::no_esp_proposal" => |env| refused(env, "NO_PROP", alice().suites(IKE, "aes256-sha512")),
    /// selectors outside the configured networks: TS_UNACCEPTABLE
    "rejected::foreign_network" => foreign_network,
    /// no address left: INTERNAL_ADDRESS_FAILURE
    "rejected::empty_pool" => empty_pool,
}

fn liveness_by_client(env: &TestEnv) -> Result {
    let connected = Connected::with(env, &Gateway::default(), &Connection { dpd_seconds: 1, ..alice() })?;
    let mark = connected.client.log_length();
    connected.client.wait_for_log(mark, "sending DPD request", Duration::from_secs(10))?;
    connected.client.wait_for_log(mark, "parsed INFORMATIONAL response", Duration::from_secs(5))?;
    connected.ping()
}

fn liveness_by_gateway(env: &TestEnv) -> Result {
    let gateway = Gateway { dpd: "1s", ..Gateway::default() };
    let mut connected = Connected::with(env, &gateway, &alice())?;
    let mark = connected.client.log_length();
    connected.client.wait_for_log(mark, "parsed INFORMATIONAL request", Duration::from_secs(10))?;
    ensure!(connected.node.sas()?.len() == 1, "the SA of a live client was deleted");
    connected.client.kill()?;
    wait_eq(Duration::from_secs(120), "SAs of a dead client", 0, || Ok(connected.node.sas()?.len()))
}

fn delete(env: &TestEnv) -> Result {
    let connected = Connected::new(env)?;
    connected.ping()?;
    connected.client.terminate(ALICE)?;
    wait_no_sas(&connected.client, &connected.node, Duration::from_secs(5))?;

    connected.client.initiate(ALICE)?;
    connected.ping()?;
    let spi = connected.client.only_sa(ALICE)?.spi_r;
    let mark = connected.client.log_length();
    connected.node.cli_ok(&["terminate", &spi])?;
    connected.client.wait_for_log(mark, "received DELETE for IKE_SA", Duration::from_secs(5))?;
    wait_no_sas(&connected.client, &connected.node, Duration::from_secs(5))?;
    ensure!(connected.ping().is_err(), "packets flow without an SA");
    Ok(())
}

fn same_address(env: &TestEnv) -> Result {
    let connected = Connected::new(env)?;
    let first = connected.client.only_sa(ALICE)?.virtual_addresses;
    connected.client.terminate(ALICE)?;
    connected.client.connect(&Connection::client("bob"))?;
    let other = connected.client.only_sa("bob")?.virtual_addresses;
    ensure!(first.iter().all(|address| !other.contains(address)), "bob got alice's {first:?}");
    connected.client.initiate(ALICE)?;
    let again = connected.client.only_sa(ALICE)?.virtual_addresses;
    ensure!(first == again, "the client had {first:?} and now has {again:?}");
    Ok(())
}

fn behind_nat(env: &TestEnv) -> Result {
    let world = World::behind_nat(env)?;
    let node = Pontoon::start(&world, &Gateway::default().toml())?;
    let second = world.client2.as_ref().context("the test network has no second client")?;
    let mut clients = Vec::new();
    for (namespace, name) in [(&world.client, "alice"), (second, "bob")] {
        let charon = Charon::start(namespace, &world.path(name), &Settings::default())?;
        charon.connect(&Connection::client(name))?;
        clients.push((namespace, charon, name));
    }
    for _ in 0..2 {
        for (namespace, ..) in &clients {
            echo_from(namespace, SERVER.into(), None, 3)?;
            transfer_both_ways(namespace, server(false), 1 << 20)?;
        }
    }
    let sas = node.sas()?;
    ensure!(sas.len() == 2, "{} SAs of two clients", sas.len());
    let addresses: Vec<&str> = sas.iter().filter_map(|sa| sa["peer_address"].as_str()).collect();
    ensure!(addresses[0] != addresses[1], "both clients are seen at {addresses:?}");
    for (_, charon, name) in &clients {
        charon.rekey_child(name)?;
        charon.rekey_ike(name)?;
    }
    for (namespace, ..) in &clients {
        echo_from(namespace, SERVER.into(), None, 3)?;
    }
    Ok(())
}

fn wrong_identity(env: &TestEnv) -> Result {
    let gateway = Gateway { remote_id: "*.example.org".to_owned(), ..Gateway::default() };
    expect_refusal(&Connected::without_tunnel(env, &gateway)?, "AUTH_FAILED")
}

fn foreign_network(env: &TestEnv) -> Result {
    refused(env, "TS_UNACCEPT", Connection { remote_ts: vec!["172.16.0.0/16".to_owned()], ..alice() })
}

fn empty_pool(env: &TestEnv) -> Result {
    // The pool has a single address, and bob takes it.
    let gateway = Gateway { pools: vec!["10.99.0.7/32".to_owned()], unique: "never", ..Gateway::default() };
    let connected =
        Connected::loaded(env, &gateway, &Settings::default(), |_| Connection::ipv4_client(ALICE))?;
    connected.client.connect(&Connection::ipv4_client("bob"))?;
    expect_refusal(&connected, "INT_ADDR_FAIL")
}

/// Checks that the connection fails and that the client logs `notify`.
fn refused(env: &TestEnv, notify: &str, client: Connection) -> Result {
    expect_refusal(&Connected::loaded(env, &Gateway::default(), &Settings::default(), |_| client)?, notify)
}

fn expect_refusal(connected: &Connected, notify: &str) -> Result {
    let mark = connected.client.log_length();
    let outcome = connected.client.initiate_within(ALICE, Duration::from_secs(8));
    ensure!(outcome.is_err(), "the client connected");
    let log = connected.client.log_since(mark);
    let answers: Vec<&str> = log.lines().filter(|line| line.contains("parsed IKE_")).collect();
    expect_text(&answers.join("\n"), &[&format!("N({notify})")])
}

fn alice() -> Connection {
    Connection::client(ALICE)
}
