//! `pontoon user` and `terminate --peer` against strongSwan, on a cluster whose configuration has no `[secrets]`.

use std::io::{Read as _, Write as _};
use std::process::Stdio;

use crypto::Secret;
use node_api::UserAction;
use node_control::wire::HexSecret;
use node_control::{Client, call};
use testbed_net::world::disk::DiskFault;
use testbed_net::world::pontoon::program;
use testbed_support::parallel::parallel_map;

use crate::eap::mschapv2;
use crate::prelude::*;

scenarios! {
    /// users are added, changed and removed; fixed addresses; configuration changes
    "users::commands" => lifecycle,
    /// users are imported, disabled and enabled, and expire; their tunnels, sessions and attempts are found
    "users::come_and_go" => come_and_go,
    /// a user is removed during EAP and as the owner dies; recover and restore keep the users
    "users::failures" => failures,
    /// prints the time to add a user and to list all, with few users and with many
    "users::many_users" => many_users,
    /// terminate closes one peer, and then a connection with many tunnels, from any node
    "users::terminate" => terminate,
}

const PASSWORD: &str = "grüner Tee am Nachmittag";
const NEW_PASSWORD: &str = "a password typed at a terminal";
/// The outer address of a user's second device. Logins from one address and port are one device.
const SECOND_DEVICE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 77);
const FIXED: &str = "10.99.0.1";
const TIMEOUT: Duration = Duration::from_secs(40);

/// A cluster with an EAP-MSCHAPv2 connection, and a client.
struct Office {
    fixture: ClusterFixture,
    root: Ca,
    gateway: Gateway,
    /// A file with `PASSWORD`, as Windows PowerShell writes it.
    password_file: String,
}

impl Office {
    /// The pool has two addresses, `FIXED` and 10.99.0.2.
    fn start(env: &TestEnv) -> Result<Office> {
        let root = Ca::root("test");
        let gateway = password_gateway(env, &root, Key::Rsa, "the password in [secrets]")?;
        let gateway = Gateway { pools: vec!["10.99.0.0/30".into()], unique: "never", ..gateway };
        let cluster = Cluster::start(env, ClusterSpec::relaxed(), &without_secrets(&gateway))?;
        cluster.client.address("eth0", &format!("{SECOND_DEVICE}/24"))?;
        let client = cluster.start_client(&mschapv2::settings())?;
        let password_file = cluster.path("password").display().to_string();
        let text = format!("\u{feff}{PASSWORD}\r\n");
        std::fs::write(&password_file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())?;
        Ok(Office { fixture: ClusterFixture { client, cluster }, root, gateway, password_file })
    }

    fn add(&self, node: &Pontoon, name: &str, options: &[&str]) -> Result<Value> {
        node.json(&[&["user", "add", name, "--password-file", &self.password_file][..], options].concat())
    }

    fn load(&self, device: &str, user: &str, password: &str) -> Result {
        let address = if ["tablet", "laptop"].contains(&device) { SECOND_DEVICE } else { CLIENT };
        let connection =
            Connection { local_address: Some(address.into()), ..Connection::ipv4_client(device) };
        // charon's control interface takes other names than ASCII only in hexadecimal.
        let user = if user.is_ascii() { user.to_owned() } else { format!("fqdn:#{}", hex::encode(user)) };
        self.fixture.client.load_exclusively(&connection.with_password(&user, password, &self.root))
    }

    /// Connects one device of the client, and returns its inner address.
    fn log_in(&self, device: &str, user: &str, password: &str) -> Result<String> {
        self.load(device, user, password)?;
        self.fixture.client.initiate(device).context(format!("{user} on {device}"))?;
        self.fixture.client.only_sa(device)?.virtual_addresses.pop().context("no inner address")
    }

    fn expect_refused(&self, user: &str, password: &str) -> Result {
        let mark = self.fixture.client.log_length();
        ensure!(self.log_in("refused", user, password).is_err(), "{user} was admitted");
        self.fixture.client.wait_for_log(mark, "ERROR_AUTHENTICATION_FAILURE", TIMEOUT)
    }

    /// Waits until the device has lost its IKE SA. It sends no liveness checks, so it must have received a Delete.
    fn expect_closed(&self, device: &str) -> Result {
        wait_until!(
            TIMEOUT,
            self.fixture.client.sas()?.iter().all(|sa| sa.name != device),
            "{device} is still connected"
        )
    }
}

fn without_secrets(gateway: &Gateway) -> String {
    gateway.toml().split("[secrets.").next().unwrap_or_default().to_owned()
}

fn lifecycle(env: &TestEnv) -> Result {
    exec::require("script")?;
    let office = Office::start(env)?;
    let ClusterFixture { client, cluster } = &office.fixture;
    let [first, second, third] = edges(cluster)?.map(|edge| cluster.node(edge));
    office.expect_refused(ALICE, PASSWORD)?;
    expect_exit(first, &["user", "add", ALICE], 2, "stdin is not a terminal")?;
    let add_at = |name, address| ["user", "add", name, "--generate", "--address", address];
    expect_exit(first, &add_at(ALICE, "10.99.0.3"), 2, "10.99.0.1 to 10.99.0.2")?;
    expect_exit(first, &["user", "passwd", ALICE, "--generate"], 5, "there is no user alice")?;
    office.add(second, "Alice", &["--address", FIXED])?;
    for node in [first, third] {
        let users = node.json(&["user", "list"])?["users"].take();
        ensure!(
            users[0]["name"] == ALICE && users[0]["addresses"] == json!([FIXED]),
            "the users are {users}"
        );
    }
    expect_exit(third, &["user", "add", ALICE, "--generate"], 1, "already exists")?;
    expect_exit(third, &add_at("bob", FIXED), 1, "fixed address of alice")?;

    // The fixed address is not leased to others, even if it is the last one.
    let generated = third.json(&["user", "add", "Jürgen", "--generate"])?["password"].take();
    let generated = generated.as_str().context("no generated password")?;
    let address = office.log_in("phone", "jürgen", generated)?;
    ensure!(address == "10.99.0.2", "jürgen has {address}");
    ensure!(office.log_in("tablet", "jürgen", generated).is_err(), "the fixed address was leased");
    let closed = first.json(&["terminate", "--peer", "JÜRGEN"])?;
    ensure!(closed["closed"] == 2, "terminate reports {closed}");
    ["phone", "tablet"].into_iter().try_for_each(|device| office.expect_closed(device))?;

    // The newest device takes the fixed address.
    for (device, name) in [("laptop", ALICE), (ALICE, "WONDER\\ALICE")] {
        let address = office.log_in(device, name, PASSWORD)?;
        ensure!(address == FIXED, "{device} has {address}");
    }
    office.expect_closed("laptop")?;
    client.terminate(ALICE)?;
    office.log_in(ALICE, ALICE, PASSWORD)?;
    client.rekey_ike(ALICE)?;
    let tunnel = client.only_sa(ALICE)?.spi_i;

    // A new password, an entry in [secrets] and a rollback keep the tunnel.
    let screen = type_password(first, NEW_PASSWORD)?;
    ensure!(
        screen.contains("changed the password") && !screen.contains(NEW_PASSWORD),
        "the terminal shows {screen}"
    );
    second.apply(&format!("{}# a new revision\n", office.gateway.toml()))?;
    office.expect_refused(ALICE, PASSWORD)?;
    office.expect_refused(ALICE, "the password in [secrets]")?;
    let rollback = third.json(&["config", "rollback", "1"])?;
    ensure!(rollback["impact"]["tunnels_ended"] == 0, "the rollback reports {rollback}");
    office.fixture.ping()?;
    ensure!(client.only_sa(ALICE)?.spi_i == tunnel, "the tunnel was replaced");

    // An address that is in use is taken only on request.
    first.cli_ok(&["user", "passwd", ALICE, "--no-address"])?;
    expect_exit(first, &["user", "passwd", "jürgen", "--address", FIXED], 6, "in use by alice")?;
    let taken =
        first.json(&["user", "passwd", "jürgen", "--address", FIXED, "--accept-risk", "close-tunnel"])?;
    ensure!(taken["closed"] == 1, "passwd reports {taken}");
    office.expect_closed(ALICE)?;
    let address = office.log_in(ALICE, ALICE, NEW_PASSWORD)?;
    ensure!(address == "10.99.0.2", "alice has {address}");
    let removed = second.json(&["user", "remove", ALICE])?;
    ensure!(removed["closed"] == 1, "remove reports {removed}");
    office.expect_closed(ALICE)?;
    session_has_ended(first, ALICE)?;
    office.expect_refused(ALICE, NEW_PASSWORD)?;

    // Without its pool, the fixed address is reported and an ordinary one is leased.
    let file = cluster.path("moved.toml").display().to_string();
    std::fs::write(
        &file,
        without_secrets(&Gateway { pools: vec!["10.99.1.0/24".into()], ..office.gateway.clone() }),
    )?;
    expect_text(&first.cli_ok(&["config", "apply", &file])?, &["can no longer lease: 1"])?;
    let address = office.log_in("phone", "jürgen", generated)?;
    let list = third.cli_ok(&["user", "list"])?;
    ensure!(address.starts_with("10.99.1.") && list.contains("in no pool"), "jürgen has {address}:\n{list}");

    cluster.digests()?;
    for (edge, log) in cluster.logs() {
        ensure!(
            ![PASSWORD, NEW_PASSWORD, generated].iter().any(|it| log.contains(it)),
            "{edge} logged a password"
        );
    }
    Ok(())
}

fn come_and_go(env: &TestEnv) -> Result {
    let office = Office::start(env)?;
    let cluster = &office.fixture.cluster;
    let [first, second, third] = edges(cluster)?.map(|edge| cluster.node(edge));
    let alice = || -> Result<Value> { Ok(third.json(&["user", "list"])?["users"][0].take()) };
    let expect_shut_out = |state: &str| -> Result {
        office.expect_closed(ALICE)?;
        ensure!(office.log_in(ALICE, ALICE, PASSWORD).is_err(), "alice is {state}, but was admitted");
        expect_diagnosis(second, &format!("user-{state}"))?;
        ensure!(alice()?["state"] == state, "the list has {}", alice()?);
        eventually(TIMEOUT, || expect_text(&first.cli_ok(&["sessions", "--limit", "1"])?, &[state]))
    };
    let generated = import(cluster, first)?;
    office.log_in("phone", BOB, &generated)?;
    ensure!(
        alice()?["groups"] == json!(["sales", "staff"]) && alice()?["last_login_at"].is_null(),
        "{}",
        alice()?
    );
    office.log_in(ALICE, ALICE, PASSWORD)?;
    let changed = second.cli_ok(&["user", "set", ALICE, "--group", "guests"])?;
    expect_text(&changed, &["undo:  pontoon user set alice --group sales --group staff\n"])?;
    expect_text(&changed, &["no access rule names the group guests"])?;
    ensure!(alice()?["last_login_at"].is_string() && alice()?["tunnels"] == 1, "{}", alice()?);
    expect_text(&third.cli_ok(&["user", "list"])?, &["guests", "active", "LAST LOGIN"])?;
    find_alice(&office, first)?;
    expect_text(&first.cli_ok(&["sessions", "--peer", "@Alice"])?, &[FIXED])?;

    expect_text(&first.cli_ok(&["user", "disable", ALICE])?, &["closed 1 tunnel", "user enable alice"])?;
    expect_shut_out("disabled")?;
    second.cli_ok(&["user", "enable", ALICE])?;
    office.log_in(ALICE, ALICE, PASSWORD)?;
    second.cli_ok(&["user", "set", ALICE, "--expires", "4s"])?;
    expect_shut_out("expired")?;
    first.cli_ok(&["user", "set", ALICE, "--expires", "never", "--no-group"])?;
    office.log_in(ALICE, ALICE, PASSWORD)?;
    expect_text(
        &first.cli_ok(&["user", "set", ALICE, "--expires", "yesterday"])?,
        &["expired; closed 1 tunnel"],
    )?;
    office.fixture.client.only_sa("phone").context("bob's tunnel")?;

    std::fs::write(&office.password_file, "1")?;
    let added = first.cli(&["user", "add", "a,b", "--password-file", &office.password_file])?;
    expect_text(&added.stderr, &["warning: the name \"a,b\"", "warning: the password is short"])?;
    first.cli_ok(&["user", "delete", "a,b"])?;

    office.expect_refused("fqdn:=1+1", PASSWORD)?;
    eventually(TIMEOUT, || {
        expect_text(&first.cli(&["-o", "tsv", "diagnose", "=1+1"])?.stdout, &["\t'=1+1\t"])
    })?;
    import_beside_slow_follower(&office)?;
    cluster.digests().map(drop)
}

/// A follower with a slow disk costs no password. The words of one group's name are not read as two groups.
fn import_beside_slow_follower(office: &Office) -> Result {
    let cluster = &office.fixture.cluster;
    let (leader, file) = (cluster.leader()?, cluster.path("users.csv").display().to_string());
    let (node, command) = (cluster.node(leader), ["user", "import", &file, "--generate"]);
    let rules = without_secrets(&office.gateway).replace("eap_only", "access = 'rules'\neap_only");
    node.apply(&format!("{rules}[access.crm]\ngroups = ['sales']\nto = ['10.10.0.5']\n"))?;
    std::fs::write(&file, "name,groups\ncarol,Former Sales\n")?;
    expect_exit(node, &command, USAGE, "may be the words of one name")?;
    std::fs::write(&file, "name,groups\ncarol,Sales\n")?;
    let _fault =
        cluster.inject_disk_fault(cluster.others(leader)[0], DiskFault::Slow(Duration::from_secs(3)))?;
    ensure!(node.json(&command)?["passwords"]["carol"].is_string(), "the password is lost");
    Ok(())
}

/// Imports alice and bob, and returns the generated password of bob.
fn import(cluster: &Cluster, node: &Pontoon) -> Result<String> {
    let file = cluster.path("users.csv").display().to_string();
    let sheet = format!(
        "\u{feff}Name;Password;Groups;Address\r\nAlice;{PASSWORD};staff, sales;{FIXED}\r\nbob;;;\r\n"
    );
    let command = ["user", "import", &file, "--generate", "--update"];
    std::fs::write(&file, format!("{sheet}carol;;;{FIXED}\r\n"))?;
    expect_exit(node, &command, FAILED, "is the fixed address of")?;
    std::fs::write(&file, sheet)?;
    expect_exit(node, &command[..3], USAGE, "bob has no password")?;
    expect_text(&node.cli_ok(&["user", "list"])?, &["no users"])?;
    let imported = node.json(&command[..4])?;
    expect_exit(node, &command[..4], FAILED, "--update")?;
    std::fs::write(&file, "VPN users, all sites\n\nName;Department\nalice;Sales\nbob;\n")?;
    expect_exit(node, &command, USAGE, "--ignore-column Department")?;
    let again = node.json(&[&command[..], &["--ignore-column", "Department"]].concat())?;
    ensure!(again["updated"] == json!([ALICE, BOB]) && again["passwords"] == json!({}), "{again}");
    // Bob takes the address before Alice's row gives it up. Then they exchange addresses.
    for [of_bob, of_alice] in [[FIXED, "10.99.0.2"], ["10.99.0.2", FIXED], ["", FIXED]] {
        std::fs::write(&file, format!("name,address\n{BOB},{of_bob}\n{ALICE},{of_alice}\n"))?;
        node.cli_ok(&command)?;
    }
    Ok(imported["passwords"][BOB].as_str().context("no generated password")?.to_owned())
}

/// Looks for alice's only tunnel and session, with inexact arguments.
fn find_alice(office: &Office, node: &Pontoon) -> Result {
    let ClusterFixture { client, cluster } = &office.fixture;
    expect_text(&node.cli_ok(&["sas", "--peer", "ALI"])?, &[ALICE, "clients", FIXED])?;
    expect_exit(node, &["terminate", "--peer", "alcie"], NOT_FOUND, "did you mean alice?")?;
    let file = cluster.path("none.pcapng").display().to_string();
    expect_exit(
        node,
        &["capture", "--peer", "Alice", "-w", &file, "--duration", "1ms"],
        0,
        "did you mean alice?",
    )?;
    for (range, expected) in [
        (["--since", "2h"], "time zone: "),
        (["--until", "today"], FIXED),
        (["--until", "2h"], "no session before"),
    ] {
        let command = [&["sessions", "--peer", "ALICE"][..], &range].concat();
        eventually(TIMEOUT, || expect_text(&node.cli_ok(&command)?, &[expected]))?;
    }
    expect_exit(node, &["sessions", "--since", "1h", "--until", "2h"], USAGE, "later than")?;

    let own = cluster.leader()?.outside();
    client.load(&Connection { remote_address: Some(own.into()), ..Connection::ipv4_client("astray") })?;
    ensure!(client.initiate_within("astray", Duration::from_secs(1)).is_err(), "{own} has answered");
    eventually(TIMEOUT, || {
        let found = node.cli_ok(&["diagnose", &format!("{CLIENT}:4500")])?;
        expect_text(&found, &["node-address", &format!("gateway address {own}"), ALICE])
    })?;
    client.force_terminate("astray")?;

    // The rule keeps the request out of the client's tunnels.
    cluster
        .client
        .ip_all(&[&format!("route add {INSIDE} via {own} table 50"), "rule add pref 1 lookup 50"])?;
    client.load(&Connection { remote_address: Some(INSIDE.into()), ..Connection::ipv4_client("inside") })?;
    ensure!(client.initiate_within("inside", Duration::from_secs(1)).is_err(), "{INSIDE} has answered");
    eventually(TIMEOUT, || {
        expect_text(
            &node.cli_ok(&["diagnose", &CLIENT.to_string()])?,
            &[&format!("gateway address {INSIDE}")],
        )
    })?;
    client.force_terminate("inside")?;
    cluster.client.ip("rule del pref 1").map(drop)
}

/// Runs `user passwd alice` on a terminal, and returns what the terminal has shown.
fn type_password(node: &Pontoon, password: &str) -> Result<String> {
    let socket = node.data_dir().with_file_name("control.sock");
    let line = format!("{} --socket {} user passwd {ALICE}", program()?.display(), socket.display());
    let mut script = Command::new("timeout");
    script.args(["30", "script", "-qec", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut script = script.spawn()?;
    let (mut keyboard, mut terminal) = script.stdin.take().zip(script.stdout.take()).context("no pipes")?;
    let (mut screen, mut octet) = (Vec::new(), [0]);
    while terminal.read(&mut octet)? > 0 {
        screen.extend(octet);
        if screen.ends_with(b"assword: ") {
            writeln!(keyboard, "{password}")?;
        }
    }
    let screen = String::from_utf8_lossy(&screen).into_owned();
    ensure!(script.wait()?.success(), "user passwd failed: {screen}");
    Ok(screen)
}

fn failures(env: &TestEnv) -> Result {
    let mut office = Office::start(env)?;
    office.add(office.fixture.cluster.any()?, ALICE, &[])?;
    remove_during_eap(&office).context("during EAP")?;

    office.add(office.fixture.cluster.any()?, "bob", &["--address", FIXED])?;
    office.add(office.fixture.cluster.any()?, ALICE, &[])?;
    office.log_in(ALICE, ALICE, PASSWORD)?;
    let leader = office.fixture.cluster.leader()?;
    let owner = office.fixture.reconnect_until(|owner| Ok(owner != leader))?;
    office.fixture.cluster.kill(owner)?;
    let removed = office.fixture.cluster.node(leader).json(&["user", "remove", ALICE])?;
    ensure!(
        removed["closed"] == 1 && removed["unanswered"][0]["node"] == owner.to_string(),
        "remove reports {removed}"
    );
    office.expect_closed(ALICE)?;

    let cluster = &mut office.fixture.cluster;
    let [file, passphrase] = ["backup", "passphrase"].map(|name| cluster.path(name).display().to_string());
    std::fs::write(&passphrase, "a passphrase for the backup")?;
    let backup = cluster.node(leader).json(&["backup", &file, "--passphrase-file", &passphrase])?;
    ensure!(backup["backup"]["users"] == 1, "the backup is {backup}");
    cluster.present().into_iter().filter(|edge| *edge != leader).try_for_each(|edge| cluster.kill(edge))?;
    expect_exit(cluster.node(leader), &["user", "remove", "bob", "--timeout", "30s"], 4, "")?;
    cluster.node(leader).cli_ok(&["recover", "--accept-risk", "lose-quorum"])?;
    expect_bob(&office, "recovered").context("after recover")?;

    let cluster = &mut office.fixture.cluster;
    cluster.wipe(leader)?;
    cluster.start_daemon(leader)?;
    cluster.node(leader).cli_ok(&["restore", &file, "--passphrase-file", &passphrase])?;
    cluster.mark_present(leader);
    expect_bob(&office, "restored").context("after restore")
}

/// Holds back the client's last IKE_AUTH request, which follows the password check, until the user is removed.
fn remove_during_eap(office: &Office) -> Result {
    let ClusterFixture { client, cluster } = &office.fixture;
    office.load(ALICE, ALICE, PASSWORD)?;
    let mark = client.log_length();
    cluster
        .fabric
        .add_rule("iifname out-client udp dport 4500 @th,64,32 0 numgen inc mod 1000 >= 4 counter drop")?;
    std::thread::scope(|scope| -> Result {
        let login = scope.spawn(|| client.initiate_within(ALICE, TIMEOUT));
        client.wait_for_log(mark, "EAP method EAP_MSCHAPV2 succeeded", TIMEOUT)?;
        cluster.any()?.cli_ok(&["user", "remove", ALICE])?;
        cluster.fabric.heal()?;
        ensure!(login.join().map_err(|_| "the client panicked")?.is_err(), "the removed user was admitted");
        Ok(())
    })?;
    client.wait_for_log(mark, "AUTHENTICATION_FAILED", TIMEOUT)
}

fn expect_bob(office: &Office, device: &str) -> Result {
    eventually(TIMEOUT, || office.fixture.cluster.any()?.wait_ready())?;
    let address = office.log_in(device, "bob", PASSWORD)?;
    ensure!(address == FIXED, "bob has {address}");
    office.fixture.client.terminate(device)?;
    office.expect_refused(ALICE, PASSWORD)
}

fn many_users(env: &TestEnv) -> Result {
    const THREADS: usize = 50;
    const SAMPLES: u32 = 20;
    let total: usize = env.choose(2_500, 100_000);
    let world = World::new(env)?;
    let mut node = Pontoon::start(&world, &Gateway::default().toml())?;
    let socket = node.data_dir().with_file_name("control.sock");
    let add_all = |prefix: &str, count: usize| -> Result {
        let mut client = Client::connect(&socket).context("the control socket")?;
        for number in 0..count {
            let request = call::ChangeUser {
                action: UserAction::Add,
                name: format!("{prefix}-{number}"),
                password_hash: Some(HexSecret(Secret::from([7; 16]))),
                addresses: None,
                settings: node_api::UserSettings::default(),
                accept_risk: Vec::new(),
            };
            client.call(request, TIMEOUT).context(prefix)?;
        }
        Ok(())
    };
    let sample = |prefix: &str| -> Result<Duration> {
        let started = Instant::now();
        add_all(prefix, SAMPLES as usize).map(|()| started.elapsed() / SAMPLES)
    };
    let with_few = sample("first")?;
    let add = |thread: usize| add_all(&format!("user{thread}"), total / THREADS);
    parallel_map(THREADS, 0..THREADS, add).into_iter().collect::<Result>()?;
    let (with_many, started) = (sample("last")?, Instant::now());
    let list = node.cli_ok(&["-o", "tsv", "user", "list"])?;
    env.note(format_args!(
        "adding a user takes {with_few:.1?} at first and {with_many:.1?} with {total} users; listing them takes {:.1?}",
        started.elapsed()
    ));
    let names: Vec<&str> = list.lines().skip(1).filter_map(|line| line.split('\t').next()).collect();
    let is_complete =
        names.len() == total + 2 * SAMPLES as usize && names.is_sorted_by(|one, next| one < next);
    ensure!(is_complete, "the list has {} names, or they are out of order", names.len());
    node.kill()?;
    node.restart_and_wait()?;
    ensure!(node.cli_ok(&["-o", "tsv", "user", "list"])? == list, "the restart has changed the users");
    Ok(())
}

/// Waits until the history has the end of the latest session of `peer`.
fn session_has_ended(node: &Pontoon, peer: &str) -> Result {
    eventually(TIMEOUT, || {
        let latest = &node.json(&["sessions", "--peer", peer])?["sessions"][0];
        ensure!(latest["end_exact"] == true && latest["end"].is_string(), "sessions reports {latest}");
        Ok(())
    })
}

fn terminate(env: &TestEnv) -> Result {
    let tunnels: usize = env.choose(300, 10_000);
    let gateway = Gateway { ike: vec!["aes128gcm16-prfsha256-x25519".into()], ..Gateway::default() };
    let cluster = Cluster::start(env, ClusterSpec::relaxed(), &gateway.toml())?;
    let [first, second, third] = edges(&cluster)?.map(|edge| cluster.node(edge));
    cluster.wait_no_moves()?;
    let population = Population::start(&cluster.client)?;
    population.run(move |clients| clients.connect(tunnels))?;
    expect_exit(first, &["terminate", "--peer", "client"], 5, "no established SA")?;
    expect_exit(first, &["terminate", "--connection", "other"], 5, "no established SA")?;
    let text = second.cli_ok(&["terminate", "--peer", "Client1"])?;
    ensure!(text.starts_with("closed 1 IKE SA of the peer"), "terminate prints {text}");
    session_has_ended(third, "client1")?;

    let started = Instant::now();
    let closed = third.json(&["terminate", "--connection", "clients"])?;
    let took = started.elapsed();
    ensure!(closed["closed"] == tunnels - 1, "terminate reports {closed}");
    ensure!(first.sas()?.iter().all(|sa| sa["children"] == json!([])), "a Child SA remains");
    wait_eq(TIMEOUT, "peers that have not confirmed the Delete", 0, || Ok(first.sas()?.len()))?;
    env.note(format_args!(
        "{tunnels} tunnels closed in {took:.1?}, and deleted in {:.1?}",
        started.elapsed()
    ));
    expect_exit(first, &["terminate", "--connection", "clients"], 5, "no established SA")?;
    cluster.digests().map(drop)
}
