//! What FreeRADIUS does by default: it proposes EAP-MD5, returns the outer name of PEAP and TTLS, and knows a session
//! by its NAS attributes.

use testbed_net::fixtures::own::client_of;
use testbed_net::world::radius::{FreeRadius, SESSION_LIMITS, VERIFIED_NAMES, user};
use testbed_net::world::supplicant::TunnelledUser;

use crate::eap::mschapv2::{PASSWORD, settings};
use crate::prelude::*;

scenarios! {
    /// a PEAP or TTLS user whose outer name is alice gets neither her connection nor closes her tunnel
    "radius::outer_name" => outer_name,
    /// EAP-MD5 is declined; the fifth Class and Framed-Pool count; Simultaneous-Use limits the sessions
    "radius::defaults" => defaults,
    /// an address outside all networks of the configuration is routed; Disconnect at the NAS-IP-Address, with shared-mac
    "radius::server_addresses" => server_addresses,
    /// with steering = "own", a session keeps its NAS-IP-Address across a takeover, and any node executes a Disconnect
    "radius::own_addresses" => own_addresses,
}

const TIMEOUT: Duration = Duration::from_secs(30);
const BOB: &str = "bob";
const BOB_PASSWORD: &str = "the password of bob";

fn gateway(env: &TestEnv, root: &Ca) -> Result<Gateway> {
    FreeRadius::require()?;
    Charon::require_passwords()?;
    Ok(Gateway { radius: vec![SERVER.to_string()], ..certified_gateway(env, root, Key::P256)? })
}

/// Returns the configuration with the default timeout, which outlasts the server's delay of an Access-Reject.
fn toml(gateway: &Gateway) -> String {
    gateway.toml().replace("timeout = \"1s\"\n", "")
}

fn outer_name(env: &TestEnv) -> Result {
    TunnelledUser::require()?;
    let root = Ca::root("test");
    let ike = vec![IKE.to_owned(), "aes128gcm16-prfsha256-x25519".to_owned()];
    let gateway = Gateway { ike, ..gateway(env, &root)? };
    let connected =
        Connected::loaded(env, &gateway, &settings(), |it| it.with_password(ALICE, PASSWORD, &root))?;
    let Connected { client, node, world } = &connected;
    // The connection `clients` is only for alice, and `others` is for any user.
    let any = toml(&gateway);
    let (start, end) = any.find("[connections.").zip(any.find("[secrets.")).context("no connection")?;
    let others = any[start..end].replace("connections.clients", "connections.others");
    let both = any.replace("id = \"*\"", "id = \"alice\"") + &others;
    node.apply(&both)?;
    let users = user(ALICE, PASSWORD, &[]) + &user(BOB, BOB_PASSWORD, &[]);
    let server = FreeRadius::start_with(&world.server, &env.path("stock"), &root, &users, &[])?;
    client.initiate(ALICE)?;
    let before = client.only_sa(ALICE)?;

    let log_in = |method: &str, step: &str| {
        let bob = TunnelledUser { method, outer_name: ALICE, name: BOB, password: BOB_PASSWORD };
        bob.log_in(&world.client, &env.path(&format!("{step}-{method}")), &root).context(method)
    };
    let expect_others = |peer: &str, count: usize| -> Result {
        let sas = node.sas()?;
        let found = sas.iter().filter(|sa| sa["connection"] == "others" && sa["peer_id"] == peer).count();
        ensure!(
            found == count,
            "bob logged in with the outer name alice; expected {count} SAs of {peer} on others: {sas:?}"
        );
        connected.ping()?;
        expect_same_sas(client, &before)
    };
    for (method, count) in [("PEAP", 1), ("TTLS", 2)] {
        log_in(method, "stock")?;
        expect_others("unverified:alice", count)?;
    }
    eventually(TIMEOUT, || expect_text(&node.cli_ok(&["sessions"])?, &["unverified:alice"]))?;
    let anonymous = TunnelledUser { method: "TTLS", outer_name: "carol", name: BOB, password: BOB_PASSWORD };
    anonymous.log_in(&world.client, &env.path("anonymous"), &root)?;
    expect_text(&node.cli_ok(&["access", "carol"])?, &["connected as unverified:carol"])?;

    drop(server);
    let _server =
        FreeRadius::start_with(&world.server, &env.path("verifying"), &root, &users, VERIFIED_NAMES)?;
    let keys = "[radius.corp]\nnames_verified = true\nmethods = [\"eap-peap\"]\n";
    node.apply(&both.replace("[radius.corp]\n", keys))?;
    log_in("PEAP", "verifying")?;
    expect_others(BOB, 1)?;
    ensure!(log_in("TTLS", "verifying").is_err(), "TTLS was admitted although methods lacks it");
    expect_diagnosis(node, "eap-method")
}

fn defaults(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = gateway(env, &root)?;
    // As in the profile for swanctl, the client agrees to any method.
    let any_method =
        |it: Connection| Connection { password_method: "eap", ..it.with_password(ALICE, PASSWORD, &root) };
    let connected =
        Connected::loaded(env, &gateway, &Settings { plugins: "eap-md5", ..settings() }, any_method)?;
    let Connected { client, node, world } = &connected;
    let two_pools = toml(&gateway)
        .replace("pool   = \"clients\"", "pool = [\"clients\", \"sales\"]")
        .replace("remote = { ", "remote = { groups = \"e\", ");
    node.apply(&format!("{two_pools}[pools.sales]\naddresses = \"10.98.0.7\"\n"))?;
    let classes = ["a", "b", "c", "d", "e"].map(|group| format!("Class += \"{group}\"")).join(", ");
    let users = user(ALICE, PASSWORD, &[&classes, "Framed-Pool = \"sales\""]).replacen(
        '\n',
        ", Simultaneous-Use := 1\n",
        1,
    );
    let server =
        FreeRadius::start_with(&world.server, &env.path("freeradius"), &root, &users, SESSION_LIMITS)?;

    client.initiate(ALICE)?;
    connected.ping()?;
    let inner = client.only_sa(ALICE)?.virtual_addresses;
    ensure!(inner == ["10.98.0.7"], "expected only the address of the pool sales: {inner:?}");

    wait_until!(TIMEOUT, !server.accounting_records().is_empty(), "the server has no Start record")?;
    client.load(&any_method(Connection::client("second")))?;
    ensure!(client.initiate("second").is_err(), "a second session was admitted despite Simultaneous-Use");
    expect_diagnosis(node, "radius-rejected")?;
    connected.ping()
}

fn server_addresses(env: &TestEnv) -> Result {
    const ASSIGNED: &str = "10.97.3.4";
    FreeRadius::require_radclient()?;
    let root = Ca::root("test");
    let gateway = gateway(env, &root)?;
    let spec = ClusterSpec { steering: "shared-mac", ..ClusterSpec::relaxed() };
    let fixture = ClusterFixture::loaded(env, spec, &gateway, &settings())?;
    let ClusterFixture { client, cluster } = &fixture;
    let networks = format!("addresses = {:?}", gateway.pools);
    cluster.any()?.apply(&toml(&gateway).replace(&networks, "from_radius = true"))?;
    let address = format!("Framed-IP-Address = {ASSIGNED}");
    let server =
        FreeRadius::start(&cluster.server, &env.path("freeradius"), &root, (ALICE, PASSWORD), &[&address])?;
    client.connect(&Connection::client(ALICE).with_password(ALICE, PASSWORD, &root))?;
    let inner = client.only_sa(ALICE)?.virtual_addresses;
    ensure!(inner == [ASSIGNED], "expected only the server's address: {inner:?}");
    eventually(TIMEOUT, || fixture.ping())?;

    // A server takes the destination and the attributes of its request from the accounting record.
    let start = eventually(TIMEOUT, || server.accounting_records().pop().context("no Start record"))?;
    let nas: IpAddr = start["NAS-IP-Address"].parse().context("NAS-IP-Address")?;
    let names = ["Acct-Session-Id", "User-Name", "NAS-IP-Address", "NAS-Port", "NAS-Port-Type"];
    let attributes = names.map(|name| format!("{name} = {}", start[name]));
    expect_text(
        &server.send_request(&cluster.server, nas, "disconnect", &attributes)?,
        &["Received Disconnect-ACK"],
    )?;
    eventually(TIMEOUT, || {
        ensure!(client.sas()?.is_empty(), "the client has an SA");
        for edge in cluster.edges() {
            let routes = cluster.machine(edge).ip("route show table all")?;
            ensure!(!routes.contains(ASSIGNED), "{edge} still routes the address:\n{routes}");
        }
        Ok(())
    })?;
    let handled =
        cluster.logs().iter().filter(|(_, log)| log.contains("authorization request handled")).count();
    ensure!(handled == 1, "{handled} nodes executed the request");
    Ok(())
}

fn own_addresses(env: &TestEnv) -> Result {
    FreeRadius::require_radclient()?;
    let root = Ca::root("test");
    let spec = ClusterSpec { steering: "own", ..ClusterSpec::wan() };
    let mut fixture = ClusterFixture::loaded(env, spec, &gateway(env, &root)?, &settings())?;
    let server =
        FreeRadius::start(&fixture.cluster.server, &env.path("freeradius"), &root, (ALICE, PASSWORD), &[])?;
    let record = |kind: &str| {
        eventually(TIMEOUT, || {
            let mut records = server.accounting_records().into_iter();
            records.find(|record| record["Acct-Status-Type"] == kind).context(format!("no {kind} record"))
        })
    };
    fixture.cluster.wait_rebalanced()?;
    let oldest = fixture.cluster.edges().next().context("no node")?;
    fixture.client.connect(&client_of(oldest, ALICE).with_password(ALICE, PASSWORD, &root))?;
    let start = record("Start")?;
    fixture.cluster.fail_over(oldest)?;
    let node = fixture.wait_at_owner(ALICE)?.1.inside();
    let attributes = ["Acct-Session-Id", "NAS-IP-Address"].map(|name| format!("{name} = {}", start[name]));
    expect_text(
        &server.send_request(&fixture.cluster.server, node.into(), "disconnect", &attributes)?,
        &["Received Disconnect-ACK"],
    )?;
    let stop = record("Stop")?;
    ensure!(stop["NAS-IP-Address"] == start["NAS-IP-Address"], "{start:?} ended with {stop:?}");
    Ok(())
}
