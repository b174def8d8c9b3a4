//! Access rules with strongSwan and FreeRADIUS. A probe counts as denied only once the gateway reports its destination.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};

use testbed_net::world::radius::FreeRadius;

use crate::eap::mschapv2::{PASSWORD, settings};
use crate::prelude::*;

scenarios! {
    /// a user's rules follow changes, and hold across rekeys, a planned move and a takeover
    "access::users" => users,
    /// groups by certificate; traffic between tunnels obeys the sender's rules
    "access::between_tunnels" => between_tunnels,
    /// Class and Filter-Id name groups
    "access::radius" => radius,
}

const TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPT: Duration = Duration::from_millis(300);
const OTHER_CONNECTION: &str = "may get another connection";
const RULES: &str = "
[access.echo]
groups = ['contractors']
to = ['10.10.0.9[udp/7]', 'fd00:10::9[udp/7]']
[access.web]
groups = ['staff']
to = ['10.10.0.9[tcp/80]']
";

fn with_rules(gateway: &Gateway, rules: &str) -> String {
    gateway.toml().replace("eap_only", "access = 'rules'\neap_only") + rules
}

fn open(namespace: &Netns, to: SocketAddr) -> Result {
    namespace.within(move || TcpStream::connect_timeout(&to, ATTEMPT))?.map(drop).context(to)
}

fn browse(namespace: &Netns) -> Result {
    open(namespace, (SERVER, http::PORT).into())
}

fn denied(node: &Pontoon, peer: &str) -> Result<Value> {
    Ok(node.json(&["diagnose", peer])?["denied"][0].clone())
}

/// Waits until `probe` fails because the gateway denies a packet of `peer` to `destination`.
fn expect_denied(node: &Pontoon, peer: &str, destination: &str, probe: &dyn Fn() -> Result) -> Result {
    eventually(TIMEOUT, || {
        let before = denied(node, peer)?["packets"].as_u64();
        ensure!(probe().is_err(), "{peer} reaches {destination}");
        let after = denied(node, peer)?;
        ensure!(after["packets"].as_u64() > before, "nothing more was denied: {after}");
        expect_text(&after["destinations"].to_string(), &[destination])
    })
}

fn expect_contractor(node: &Pontoon, client: &Netns) -> Result {
    eventually(TIMEOUT, || echo_from(client, SERVER.into(), None, 1))?;
    expect_denied(node, ALICE, "10.10.0.9[tcp/80]", &|| browse(client))
}

fn users(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let pools = vec!["10.99.0.1-10.99.0.1".to_owned(), POOL6.to_owned()];
    let gateway = Gateway { pools, ..password_gateway(env, &root, Key::P256, PASSWORD)? };
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &with_rules(&gateway, RULES))?;
    let (client, node) = (cluster.start_client(&settings())?, cluster.any()?);
    let [password, file] = ["password", "new.toml"].map(|name| cluster.path(name).display().to_string());
    write_files(cluster.dir(), &[("password", PASSWORD), ("clients.psk", PSK)])?;
    for (name, group) in [(ALICE, "Contractors"), (BOB, "staff")] {
        node.cli_ok(&["user", "add", name, "--password-file", &password, "--group", group])?;
    }
    expect_text(&node.cli_ok(&["access", ALICE])?, &["not connected", "fd00:10::9[udp/7]", "rule echo"])?;
    expect_text(&node.cli_ok(&["access", BOB, "10.10.0.9:80"])?, &["allowed", "rule web"])?;
    expect_exit(node, &["access", ALICE, "10.10.0.9:80"], DANGEROUS, "")?;
    expect_exit(node, &["access", ALICE, "wiki:80"], USAGE, "not an address")?;
    expect_exit(node, &["access", "carol"], NOT_FOUND, "no user")?;

    // The pool has one IPv4 address, so alice gets the one that bob had.
    client.connect(&Connection::client(BOB).with_password(BOB, PASSWORD, &root))?;
    eventually(TIMEOUT, || browse(&cluster.client))?;
    client.terminate(BOB)?;
    client.connect(&Connection::client(ALICE).with_password(ALICE, PASSWORD, &root))?;
    let tunnel = client.only_sa(ALICE)?;
    expect_contractor(node, &cluster.client)?;
    for to in [false, true].map(server) {
        eventually(TIMEOUT, || cluster.client.within(move || echo_in_fragments(to))?)?;
    }
    expect_text(&node.cli_ok(&["diagnose", ALICE])?, &["denied by the access rules", "10.10.0.9[tcp/80]"])?;

    node.cli_ok(&["user", "set", ALICE, "--group", "staff"])?;
    let changed = Instant::now();
    eventually(TIMEOUT, || browse(&cluster.client))?;
    env.note(format_args!("a new membership was in force {:.0?} after the command", changed.elapsed()));
    node.cli_ok(&["user", "set", ALICE, "--group", "contractors"])?;
    expect_contractor(node, &cluster.client)?;

    let ssh = SocketAddr::new(tunnel.inner()?, 22);
    let _listener = cluster.client.within(move || TcpListener::bind(ssh))??;
    expect_denied(node, ALICE, "10.10.0.9[tcp/", &|| open(&cluster.server, ssh))?;
    let rules =
        RULES.replace("tcp/80", "tcp/81") + "[access.support]\ngroups = 'contractors'\nfrom = '10.10.0.9'\n";
    std::fs::write(&file, with_rules(&gateway, &rules))?;
    let gains = "group contractors, user alice:\n  gains access from 10.10.0.9\n";
    let loses = "user bob:\n  gains access to 10.10.0.9[tcp/81]\n  loses access to 10.10.0.9[tcp/80]\n";
    let diff = node.cli_ok(&["config", "diff", &file])?;
    expect_text(&diff, &[gains, loses])?;
    ensure!(!diff.contains(OTHER_CONNECTION), "only rules have changed: {diff}");
    node.cli_ok(&["config", "apply", &file])?;
    let changed = Instant::now();
    eventually(TIMEOUT, || open(&cluster.server, ssh))?;
    env.note(format_args!("a new rule was in force {:.0?} after the command", changed.elapsed()));
    expect_same_sas(&client, &tunnel)?;

    // From here on, no packet for a denied port may reach the server, not even during a handover.
    let closed = cluster.server.within(|| UdpSocket::bind((SERVER, 9)))??;
    let sender = cluster.client.within(move || UdpSocket::bind((ssh.ip(), 0)))??;
    let _sending = testbed_support::netns::Repeater::start(&cluster.client, move || {
        // A failed send only leaves out one probe.
        let _ = sender.send_to(b"denied", (SERVER, 9));
        std::thread::sleep(Duration::from_millis(5));
    })?;
    client.rekey_child(ALICE)?;
    client.rekey_ike(ALICE)?;
    expect_contractor(node, &cluster.client).context("after rekeys")?;
    let tunnel = client.only_sa(ALICE)?;
    // One of these owners does not hold the service address.
    let next = cluster.other_than(&[cluster.owner_of(&tunnel)?])?;
    cluster.move_segment(cluster.segment_of(&tunnel)?, next)?;
    expect_contractor(node, &cluster.client).context("after a planned move")?;
    cluster.fail_over(next)?;
    let node = cluster.any()?;
    expect_contractor(node, &cluster.client).context("after a takeover")?;
    expect_text(&node.cli_ok(&["sas", "--long"])?, &[" access\n"])?;

    // A new first connection takes the next login, but not the established tunnel.
    let (toml, open_toml) = (with_rules(&gateway, &rules), gateway.toml());
    let section = open_toml.find("[connections.").context("no connection")?;
    let end = open_toml.find("[secrets.").context("no secret")?;
    let first = open_toml[section..end].replace("connections.clients", "connections.first");
    let toml = toml.replace("[connections.clients]", &format!("{first}[connections.clients]"));
    std::fs::write(&file, &toml)?;
    expect_text(&node.cli_ok(&["config", "diff", &file])?, &[OTHER_CONNECTION, "keeps its connection"])?;
    ensure!(!node.cli_ok(&["access", ALICE])?.contains("next login"), "no other connection exists yet");
    node.apply(&toml)?;
    let next_login = "the next login may get connection first";
    expect_text(&node.cli_ok(&["access", ALICE])?, &["connection clients, groups", next_login])?;
    expect_contractor(node, &cluster.client).context("behind a new connection")?;

    // The tunnel also keeps its rules and its selectors.
    let wider =
        toml.replace(NET, "10.10.0.0/23") + "[access.far]\ngroups = 'contractors'\nto = '10.10.1.1'\n";
    std::fs::write(&file, &wider)?;
    let gains = "group contractors, peer alice:\n  gains access to 10.10.1.1\n";
    expect_text(&node.cli_ok(&["config", "diff", &file])?, &[gains])?;
    node.apply(&wider)?;
    expect_text(&node.cli_ok(&["access", ALICE, "10.10.1.1"])?, &["allowed", "no child SA"])?;
    ensure!(
        !node.cli_ok(&["access", ALICE, "10.10.0.9:7"])?.contains("no child SA"),
        "that one is negotiated"
    );

    node.apply(&gateway.toml().replace("connections.clients", "connections.other"))?;
    wait_no_sas(&client, node, TIMEOUT)?;
    closed.set_nonblocking(true)?;
    ensure!(closed.recv(&mut [0; 8]).is_err(), "a denied packet has reached the server");
    Ok(())
}

fn echo_in_fragments(to: IpAddr) -> Result {
    let (socket, mut datagram) =
        (UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?, [0; 2_000]);
    socket.set_read_timeout(Some(ATTEMPT))?;
    socket.send_to(&datagram, (to, testbed_net::world::echo::PORT))?;
    ensure!(socket.recv(&mut datagram).context(to)? == datagram.len(), "the echo is incomplete");
    Ok(())
}

fn between_tunnels(env: &TestEnv) -> Result {
    let (root, world) = (Ca::root("test"), World::new(env)?);
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let rules =
        format!("[groups.admins]\nids = 'al*'\n[access.ssh]\ngroups = 'admins'\nto = '{POOL}[tcp/22]'\n");
    let toml = with_rules(&gateway, &rules).replace(NET, POOL);
    let node = Pontoon::start(&world, &toml)?;
    // A certificate of another CA does not make its holder the managed user of that name.
    node.cli_ok(&["user", "add", BOB, "--generate", "--group", "admins"])?;
    let second = Netns::create("bob")?;
    world
        .client
        .ip(&format!("link add name bob0 link {OUTER_DEVICE} netns {} type macvlan", second.name()))?;
    second.ip("link set bob0 up")?;
    second.address("bob0", "198.51.100.77/24")?;
    let connect = |name: &str, namespace: &Netns| -> Result<_> {
        let charon = Charon::start(namespace, &env.path(name), &Settings::default())?;
        let connection = Connection { remote_ts: vec![POOL.to_owned()], ..Connection::ipv4_client(name) };
        charon.connect(&connection.with_certificate(&root.issue(name, &[name], Key::P256), &root))?;
        let ssh = SocketAddr::new(charon.only_sa(name)?.inner()?, 22);
        Ok((ssh, (charon, namespace.within(move || TcpListener::bind(ssh))??)))
    };
    let ((alice, _first), (bob, _second)) = (connect(ALICE, &world.client)?, connect(BOB, &second)?);

    expect_denied(&node, BOB, &format!("{}[tcp/", alice.ip()), &|| open(&world.client, bob))?;
    node.apply(&format!("{toml}[access.answers]\ngroups = '*'\nfrom = '{POOL}'\n"))?;
    eventually(TIMEOUT, || open(&world.client, bob))?;
    expect_denied(&node, BOB, &format!("{}[tcp/22]", alice.ip()), &|| open(&second, alice))?;
    node.apply(&toml.replace("'rules'", "'all'"))?;
    eventually(TIMEOUT, || open(&second, alice))
}

fn radius(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = crate::radius::restrictions::gateway(env, &root)?;
    let connected =
        Connected::loaded(env, &gateway, &settings(), |it| it.with_password(ALICE, PASSWORD, &root))?;
    let Connected { client, node, world } = &connected;
    let grants = ["Class = \"contractors\"", "Filter-Id = \"web\""];
    let _server =
        FreeRadius::start(&world.server, &env.path("freeradius"), &root, (ALICE, PASSWORD), &grants)?;
    node.apply(&with_rules(&gateway, RULES))?;
    expect_login_refused(client, node, "").context("an unknown group")?;
    expect_diagnosis(node, "radius-restriction")?;

    node.apply(&with_rules(&gateway, &format!("{RULES}[groups.web]\n")))?;
    client.initiate(ALICE)?;
    client.rekey_ike(ALICE)?;
    expect_contractor(node, &world.client)?;
    let toml = with_rules(&gateway, &RULES.replace("staff", "web"));
    node.apply(&toml)?;
    eventually(TIMEOUT, || browse(&world.client))?;
    expect_text(&node.cli_ok(&["access", ALICE])?, &["is connected", "groups: contractors, web"])?;

    node.apply(&toml.replace("'rules'", "'all'"))?;
    wait_no_sas(client, node, TIMEOUT)?;
    expect_login_refused(client, node, "").context("without rules")?;

    // A peer that leaves the list of one connection may gain what the next one offers.
    let site = |name: &str, ids: &str, network: &str| {
        format!(
            "[connections.{name}]\nlocal = {{ id = 'gw', auth = 'psk' }}\nremote = {{ id = {ids}, auth = 'psk' }}\n\
             children.net = {{ local_ts = '{network}', remote_ts = '10.20.0.0/24' }}\n"
        )
    };
    let with_sites = |ids: &str| {
        let key = "[secrets.sites]\nids = '*.sites.org'\npsk.file = 'clients.psk'\n";
        format!("{toml}{key}{}{}", site("narrow", ids, "10.10.0.0/28"), site("wide", "'*.sites.org'", NET))
    };
    node.apply(&with_sites("['a.sites.org', 'b.sites.org']"))?;
    write_files(&env.path(""), &[("clients.psk", PSK), ("new.toml", &with_sites("'a.sites.org'"))])?;
    let diff = node.cli_ok(&["config", "diff", &env.path("new.toml").display().to_string()])?;
    expect_text(&diff, &[OTHER_CONNECTION])?;

    // Disabling a managed user of the same name does not keep a name from RADIUS.
    node.cli_ok(&["user", "add", BOB, "--generate"])?;
    node.cli_ok(&["user", "disable", BOB])?;
    expect_text(
        &node.cli_ok(&["access", BOB])?,
        &["disabled", "with an account on the servers", "not counted"],
    )
}
