//! strongSwan clients authenticated by FreeRADIUS: by password and by certificate, with the first server down, and with
//! the owner killed during EAP and during a session.

pub(crate) mod defaults;
pub(crate) mod restrictions;

use std::collections::BTreeMap;

use testbed_net::world::radius::{AccountingRecord, Edit, FreeRadius, NAME, VERIFIED_NAMES, user};

use crate::eap::mschapv2::{PASSWORD, kill_after, settings};
use crate::prelude::*;

scenarios! {
    /// FreeRADIUS users: a password, a certificate, a wrong password; the first server is down
    "radius::login" => users,
    /// the owner is killed between two IKE_AUTH messages, and during a session
    "radius::kill" => kill,
    /// Disconnect and CoA requests, sent to nodes that do not own the session
    "radius::disconnect" => disconnect,
    /// FreeRADIUS accepts a user only after more than a minute
    "radius::second_factor" => second_factor,
    /// the Class attribute selects the connection; EAP-MD5 works only with keyless_eap
    "radius::groups" => groups,
}

/// An unused address in the protected network.
const DEAD: &str = "10.10.0.77";
/// The inner address that the server assigns to its users.
const INNER: &str = "10.99.7.7";

fn gateway(env: &TestEnv, root: &Ca) -> Result<Gateway> {
    FreeRadius::require()?;
    Charon::require_passwords()?;
    Ok(Gateway {
        radius: vec![DEAD.to_owned(), SERVER.to_string()],
        ..certified_gateway(env, root, Key::Rsa)?
    })
}

fn serve(env: &TestEnv, namespace: &Netns, root: &Ca, edits: &[Edit<'_>]) -> Result<FreeRadius> {
    let address = format!("Framed-IP-Address = {INNER}");
    let grants = [address.as_str(), "Class = 0x616263"];
    FreeRadius::start_with(namespace, &env.path("freeradius"), root, &user(ALICE, PASSWORD, &grants), edits)
}

/// Starts a cluster and its RADIUS server, and loads alice's password into the client.
fn cluster_with_server(env: &TestEnv) -> Result<(ClusterFixture, FreeRadius)> {
    let root = Ca::root("test");
    let fixture = ClusterFixture::loaded(env, ClusterSpec::default(), &gateway(env, &root)?, &settings())?;
    let server = serve(env, &fixture.cluster.server, &root, &[])?;
    fixture.client.load(&Connection::client(ALICE).with_password(ALICE, PASSWORD, &root))?;
    Ok((fixture, server))
}

fn users(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = gateway(env, &root)?;
    let connected = Connected::loaded(env, &gateway, &settings(), |connection| connection)?;
    // The server delays an Access-Reject by a second.
    connected
        .node
        .apply(&gateway.toml().replace("timeout = \"1s\"", "timeout = \"2s\"\nnames_verified = true"))?;
    let server = serve(env, &connected.world.server, &root, VERIFIED_NAMES)?;
    let by_password = |password: &str| Connection::client(ALICE).with_password(ALICE, password, &root);
    let own = root.issue(ALICE, &[ALICE], Key::P256);
    let by_certificate = Connection::client(ALICE).with_certificate(&own, &root).with_eap_tls(NAME);
    for (what, connection) in [("by password", by_password(PASSWORD)), ("by certificate", by_certificate)] {
        connected.client.load(&connection)?;
        connected.client.initiate(ALICE).context(what)?;
        connected.ping()?;
        let inner = connected.client.only_sa(ALICE)?.virtual_addresses;
        ensure!(inner.contains(&INNER.to_owned()), "{what}: the client got {inner:?}");
        connected.client.terminate(ALICE)?;
    }
    let log = connected.node.log();
    let dead = format!("{DEAD}:1812");
    let records = log.lines().filter(|line| line.contains("is not responding") && line.contains(&dead));
    ensure!(records.count() == 1, "expected exactly one log line about the dead server");
    let text = connected.node.wait_raised("radius-unavailable", "warning")?;
    expect_text(&text, &[dead.as_str()])?;

    connected.client.load(&by_password("wonderland"))?;
    expect_login_refused(&connected.client, &connected.node, REFUSED).context("a wrong password")?;
    expect_diagnosis(&connected.node, "radius-rejected")?;

    for records in wait_sessions_ended(&server, 2)? {
        let (start, stop) = (&records[0], &records[records.len() - 1]);
        ensure!(
            status_types(&records) == ["Start", "Stop"],
            "a session has the records {:?}",
            status_types(&records)
        );
        for (name, value) in [("User-Name", ALICE), ("Framed-IP-Address", INNER), ("Class", "0x616263")] {
            ensure!(start[name] == value && stop[name] == value, "{name} in {records:?}");
        }
        ensure!(stop["Acct-Terminate-Cause"] == "User-Request", "{stop:?}");
        ensure!(number(stop, "Acct-Input-Packets")? >= 4, "fewer packets than were sent: {stop:?}");
    }

    drop(server);
    expect_login_refused(&connected.client, &connected.node, "").context("without a server")?;
    expect_diagnosis(&connected.node, "radius-timeout")
}

fn groups(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = Gateway { radius: vec![SERVER.to_string()], ..gateway(env, &root)? };
    let by_md5 = |it: Connection| Connection {
        password_method: "eap-md5",
        ..it.with_password(ALICE, PASSWORD, &root)
    };
    let connected = Connected::loaded(env, &gateway, &Settings { plugins: "eap-md5", ..settings() }, by_md5)?;
    let Connected { client, node, world } = &connected;
    let _server = serve(env, &world.server, &root, &[])?;
    expect_login_refused(client, node, REFUSED).context("without keyless_eap")?;

    let toml = gateway.toml().replace("[radius.corp]\n", "[radius.corp]\nkeyless_eap = true\n");
    let start = toml.find("[connections.").context("no connection")?;
    let connection = &toml[start
        ..toml.find("\n[secrets.").into_iter().chain(toml.find("\n[radius.")).min().context("no end")?];
    let for_group =
        |text: &str, group: &str| text.replace("remote = { ", &format!("remote = {{ groups = \"{group}\", "));
    let with_second = |group: &str| {
        for_group(&toml, "sales")
            + &for_group(connection, group).replace("connections.clients", "connections.second")
    };
    node.apply(&with_second("ab"))?;
    expect_login_refused(client, node, REFUSED).context("in none of the groups")?;
    node.apply(&with_second("ABC"))?;
    client.initiate(ALICE)?;
    connected.ping()?;
    let sas = node.sas()?;
    ensure!(sas.len() == 1 && sas[0]["connection"] == "second", "expected one SA of second: {sas:?}");
    node.apply(&with_second("research"))?;
    wait_until!(
        Duration::from_secs(30),
        client.sas()?.is_empty(),
        "the tunnel remains although its group was removed"
    )
}

fn second_factor(env: &TestEnv) -> Result {
    const DELAY: Duration = Duration::from_secs(62);
    let root = Ca::root("test");
    let gateway = Gateway { radius: vec![SERVER.to_string()], ..gateway(env, &root)? };
    // strongSwan's default schedule.
    let patient = Settings { retransmit_timeout: 4.0, retransmit_tries: 5, ..settings() };
    let fixture = ClusterFixture::loaded(env, ClusterSpec::wan(), &gateway, &patient)?;
    fixture.cluster.any()?.apply(&gateway.toml().replace("timeout = \"1s\"", "timeout = \"100s\""))?;
    let (namespace, dir) = (&fixture.cluster.server, env.path("freeradius"));
    let _server =
        FreeRadius::start_slow(namespace, &dir, &root, (ALICE, PASSWORD), &["Class = 0x61"], DELAY)?;
    fixture.client.load(&Connection::client(ALICE).with_password(ALICE, PASSWORD, &root))?;
    fixture.client.initiate_within(ALICE, Duration::from_secs(110))?;
    // The fourth retransmission is due after 47 s.
    fixture.client.expect_logged("retransmit 4 of request")?;
    fixture.ping()
}

/// Waits until `count` sessions have ended, and returns the accounting records of each.
fn wait_sessions_ended(server: &FreeRadius, count: usize) -> Result<Vec<Vec<AccountingRecord>>> {
    eventually(Duration::from_secs(10), || {
        let all = ended_sessions(server)?;
        ensure!(all.len() == count, "expected {count} ended sessions, found {all:?}");
        Ok(all)
    })
}

/// Returns the accounting records grouped by session. Fails if a session is still open.
fn ended_sessions(server: &FreeRadius) -> Result<Vec<Vec<AccountingRecord>>> {
    let mut sessions: BTreeMap<String, Vec<AccountingRecord>> = BTreeMap::new();
    for records in server.accounting_records() {
        sessions.entry(records["Acct-Session-Id"].clone()).or_default().push(records);
    }
    let mut all: Vec<Vec<AccountingRecord>> = sessions.into_values().collect();
    // A record that was resent because its response was late counts once.
    for records in &mut all {
        records.dedup_by(|later, earlier| {
            let is_duplicate = later["Acct-Status-Type"] == earlier["Acct-Status-Type"];
            if is_duplicate {
                std::mem::swap(later, earlier);
            }
            is_duplicate
        });
    }
    ensure!(
        all.iter().all(|records| status_types(records).contains(&"Stop")),
        "a session is still open: {all:?}"
    );
    Ok(all)
}

fn status_types(records: &[AccountingRecord]) -> Vec<&str> {
    records.iter().map(|records| records["Acct-Status-Type"].as_str()).collect()
}

fn number(records: &AccountingRecord, name: &str) -> Result<u64> {
    records.get(name).context(name)?.parse().context(name)
}

fn kill(env: &TestEnv) -> Result {
    let (mut fixture, server) = cluster_with_server(env)?;
    let steps = env.choose(&[2, 3][..], &[1, 2, 3, 4]);
    for answered in steps {
        kill_after(&mut fixture, *answered).context(format!("after {answered} messages"))?;
    }

    fixture.client.initiate(ALICE)?;
    fixture.ping()?;
    // Accounting counters are sent to the standby every second.
    std::thread::sleep(Duration::from_millis(2_500));
    let owner = fixture.owner()?;
    fixture.cluster.kill(owner)?;
    eventually(Duration::from_secs(10), || fixture.ping())?;
    fixture.client.terminate(ALICE)?;
    // Ignore the earlier sessions. They were short and close to a change of owner, so their records may be missing.
    let records = eventually(Duration::from_secs(10), || {
        let mut all = ended_sessions(&server)?;
        all.retain(|records| status_types(records).contains(&"Interim-Update"));
        let packets = |records: &Vec<AccountingRecord>| {
            records.iter().filter_map(|it| number(it, "Acct-Input-Packets").ok()).max()
        };
        all.into_iter().max_by_key(packets).context("the new owner sent no record for the session")
    })?;
    ensure!(status_types(&records) == ["Start", "Interim-Update", "Stop"], "{:?}", status_types(&records));
    for name in ["Acct-Session-Id", "NAS-IP-Address", "NAS-Identifier", "Class"] {
        ensure!(records.iter().all(|it| it[name] == records[0][name]), "{name} changes: {records:?}");
    }
    let packets: Vec<u64> =
        records[1..].iter().map(|it| number(it, "Acct-Input-Packets")).collect::<Result<_>>()?;
    ensure!(packets[0] >= 4 && packets[1] >= 8, "the new owner lost the accounting counters: {packets:?}");
    Ok(())
}

fn disconnect(env: &TestEnv) -> Result {
    FreeRadius::require_radclient()?;
    let (mut fixture, server) = cluster_with_server(env)?;
    let request = |fixture: &ClusterFixture, to: Edge, what: &str, attributes: &[String]| {
        server.send_request(&fixture.cluster.server, to.inside().into(), what, attributes)
    };
    let user = format!("User-Name = {}", ALICE.to_uppercase());

    // Disconnect by user name in other capitals, through a node that does not own the tunnel.
    let id = connect(&fixture, &server)?;
    let other = non_owner(&fixture)?;
    let response = request(&fixture, other, "disconnect", std::slice::from_ref(&user))?;
    expect_text(&response, &["Disconnect-NAK", "Missing-Attribute"]).context("without Event-Timestamp")?;
    let elsewhere = format!("Acct-Session-Id = {}", "0".repeat(id.len()));
    let response = request(&fixture, other, "disconnect", &[elsewhere])?;
    expect_text(&response, &["Disconnect-NAK", "Session-Context-Not-Found"]).context("unknown session")?;
    fixture.ping()?;
    expect_text(&request(&fixture, other, "disconnect", &[user, event_timestamp()])?, &["Disconnect-ACK"])?;
    let stop = wait_session_ended(&fixture, &server, &id)?;
    ensure!(stop["Acct-Terminate-Cause"] == "Admin-Reset", "{stop:?}");

    // Each of these attributes selects a session on its own.
    for (name, value) in [("Framed-IP-Address", INNER.to_owned()), ("Calling-Station-Id", CLIENT.to_string())]
    {
        let id = connect(&fixture, &server)?;
        let other = non_owner(&fixture)?;
        let select = |value: &str| [format!("{name} = {value}"), event_timestamp()];
        expect_text(&request(&fixture, other, "disconnect", &select(DEAD))?, &["Session-Context-Not-Found"])?;
        expect_text(&request(&fixture, other, "disconnect", &select(&value))?, &["Disconnect-ACK"])?;
        wait_session_ended(&fixture, &server, &id)?;
    }

    // Set a timeout on a session that had none, then shorten it.
    let id = connect(&fixture, &server)?;
    let session = format!("Acct-Session-Id = {id}");
    let other = non_owner(&fixture)?;
    let change = |seconds: u32| [session.clone(), format!("Session-Timeout = {seconds}"), event_timestamp()];
    let earlier =
        [session.clone(), "Session-Timeout = 1".into(), format!("Event-Timestamp = {}", now_s() - 5)];
    expect_text(&request(&fixture, other, "coa", &change(900))?, &["CoA-ACK"])?;
    // No node has an earlier request in its cache, as after a replay to another node.
    expect_text(&request(&fixture, fixture.owner()?, "coa", &earlier)?, &["CoA-NAK", "Invalid-Request"])?;
    for seconds in [600, 3] {
        let response = request(&fixture, other, "coa", &change(seconds))?;
        ensure!(response.contains("CoA-ACK"), "{response}");
        fixture.ping()?;
    }
    let stop = wait_session_ended(&fixture, &server, &id)?;
    ensure!(stop["Acct-Terminate-Cause"] == "Session-Timeout", "{stop:?}");

    // After the owner is killed, a surviving node handles the request. An unauthorized sender gets no response.
    let id = connect(&fixture, &server)?;
    fixture.cluster.kill(fixture.owner()?)?;
    eventually(Duration::from_secs(10), || fixture.ping())?;
    let other = non_owner(&fixture)?;
    let session = format!("Acct-Session-Id = {id}");
    let unauthorized = fixture.cluster.machine(fixture.owner()?);
    let response = server.send_request(
        unauthorized,
        other.inside().into(),
        "disconnect",
        std::slice::from_ref(&session),
    )?;
    ensure!(!response.contains("Received"), "an unauthorized sender got a response: {response}");
    let metrics = fixture.cluster.node(other).metrics()?;
    ensure!(metrics.contains("radius_stranger"), "unauthorized requests are not counted");
    fixture.ping()?;
    expect_text(&request(&fixture, other, "disconnect", &[session])?, &["Disconnect-ACK"])?;
    wait_session_ended(&fixture, &server, &id).map(drop)
}

/// Returns a running node that does not own alice's tunnel.
fn non_owner(fixture: &ClusterFixture) -> Result<Edge> {
    let owner = fixture.owner()?;
    fixture.cluster.present().into_iter().find(|edge| *edge != owner).context("no other node")
}

/// Connects, and returns the session ID once the server has the Start record.
fn connect(fixture: &ClusterFixture, server: &FreeRadius) -> Result<String> {
    let known = server.accounting_records().len();
    fixture.client.initiate(ALICE)?;
    fixture.ping()?;
    eventually(Duration::from_secs(10), || {
        let records = server.accounting_records();
        let start = records[known..].iter().find(|records| records["Acct-Status-Type"] == "Start");
        Ok(start.context("no session has started")?["Acct-Session-Id"].clone())
    })
}

/// Waits until the session has ended on the client, the gateway and the server. Returns its Stop record.
fn wait_session_ended(fixture: &ClusterFixture, server: &FreeRadius, id: &str) -> Result<AccountingRecord> {
    eventually(Duration::from_secs(15), || {
        ensure!(fixture.client.sas()?.is_empty(), "the client has an SA");
        ensure!(fixture.cluster.any()?.sas()?.is_empty(), "the gateway has an SA");
        let ended = |records: &AccountingRecord| {
            records["Acct-Session-Id"] == id && records["Acct-Status-Type"] == "Stop"
        };
        server.accounting_records().into_iter().find(ended).context("the server has no Stop record")
    })
}

pub(crate) fn event_timestamp() -> String {
    format!("Event-Timestamp = {}", now_s())
}
