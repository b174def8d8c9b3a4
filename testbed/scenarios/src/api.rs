//! The HTTPS API from another machine, with curl and with `pontoon --api`, and the audit trail.

use node_control::{Audit, Call, Privilege};
use rustix::fs::{Mode, OFlags};
use testbed_net::world::pontoon::program;

use crate::prelude::*;

scenarios! {
    /// every call with every role; revoked and expired tokens; the listener's certificates; `status_page`
    "api::roles" => roles,
    /// each change has its record, also if it is forwarded, its node dies, or the cluster is recovered or restored
    "api::audit" => audit,
}

const TIMEOUT: Duration = Duration::from_secs(40);
const ROLES: [Privilege; 3] = [Privilege::Viewer, Privilege::Operator, Privilege::Admin];

/// Starts a cluster with the API, and writes the file `ca.pem` and a token's file under the name of each role.
fn start(env: &TestEnv) -> Result<Cluster> {
    exec::require("curl")?;
    let mut cluster = Cluster::build(env, ClusterSpec::relaxed())?;
    for edge in cluster.edges() {
        add_control_keys(&cluster, edge, "api = \"0.0.0.0:9443\"\nstatus_page = false")?;
        cluster.kill(edge)?;
        cluster.start_daemon(edge)?;
    }
    cluster.form(3, &Gateway::default().toml())?;
    save(&cluster, "ca.pem", &["api", "ca"])?;
    for role in ROLES.map(Privilege::name) {
        save(&cluster, role, &["api", "token", "create", role, "--role", role])?;
    }
    Ok(cluster)
}

fn add_control_keys(cluster: &Cluster, edge: Edge, keys: &str) -> Result {
    let path = cluster.path(&format!("{edge}/node.toml"));
    std::fs::write(
        &path,
        std::fs::read_to_string(&path)?.replace("[control]", &format!("[control]\n{keys}")),
    )?;
    Ok(())
}

fn save(cluster: &Cluster, file: &str, command: &[&str]) -> Result {
    Ok(std::fs::write(cluster.path(file), cluster.any()?.cli_ok(command)?)?)
}

/// Runs a command on the inside server with the token in the file `token`. Checks its exit code and returns its output.
fn remote(cluster: &Cluster, edge: Edge, token: &str, line: &str, code: i32) -> Result<String> {
    let mut command = cluster.server.command(program()?);
    command.current_dir(cluster.dir()).env("PONTOON_API", format!("https://{}:9443", edge.inside()));
    command.args(["--api-ca", "ca.pem", "--api-token-file", token, "--timeout", "40s"]);
    let output = command.args(line.split(' ')).output()?;
    ensure!(output.status.code() == Some(code), "`{line}` as {token}: expected exit code {code}: {output:?}");
    Ok(String::from_utf8_lossy(if code == 0 { &output.stdout } else { &output.stderr }).into_owned())
}

/// Returns a line with the body and a line with the status for each path of curl's pattern `paths`.
fn curl(cluster: &Cluster, edge: Edge, token: &str, paths: &str, options: &[&str]) -> Result<String> {
    let mut command = cluster.server.command("curl");
    command
        .args(["-sS", "--noproxy", "*", "-w", "\\nstatus %{http_code}\\n", "--cacert"])
        .arg(cluster.path("ca.pem"));
    if token != "none" {
        command.args(["--oauth2-bearer", std::fs::read_to_string(cluster.path(token))?.trim()]);
    }
    exec::run(command.args(options).arg(format!("https://{}:9443/{paths}", edge.inside())))
}

/// Returns the replicated records as lines: caller, node, call, outcome and arguments.
fn trail(node: &Pontoon) -> Result<String> {
    eventually(TIMEOUT, || {
        let trail = node.json(&["audit", "--since", "2020-01-01"])?;
        let records = trail["records"].as_array().context("no records")?;
        ensure!(trail["confirmed"] == true && records.iter().all(|it| it["replicated"] == true), "{trail}");
        let line =
            |it: &Value| ["caller", "node", "call", "outcome", "arguments"].map(|key| it[key].to_string());
        Ok(records.iter().map(|it| line(it).join(" ").replace('"', "") + "\n").collect())
    })
}

fn roles(env: &TestEnv) -> Result {
    let mut cluster = start(env)?;
    let [first, second, third] = edges(&cluster)?;
    walk_all_calls(&cluster, second)?;
    follow_manual(&cluster, first)?;
    let cross_site = ["-H", "Sec-Fetch-Site: cross-site", "-d", "{}"];
    let oversized = ["-d", &" ".repeat(70_000)];
    for (token, path, options, expected) in [
        ("viewer", "v1/status", &[][..], r#"{"schema":1,"node":"edge-2","#),
        ("viewer", "v1/sas", &[], r#"{"schema":1,"sas":[]}"#),
        ("viewer", "v1/openapi.json", &[], "/v1/user/list"),
        ("viewer", "v1/sas?peer=a", &[], "status 400"),
        ("viewer", "v1/sas", &oversized, "exceeds 65536 bytes"),
        ("operator", "v1/whoami", &[], r#""role":"operator""#),
        ("operator", "v1/undrain", &[], "status 405"),
        ("operator", "v1/undrain", &cross_site, "status 403"),
        ("admin", "v1/other", &[], "status 404"),
        ("viewer", "console/api/snapshot", &[], "status 200"),
        ("none", "console/api/snapshot", &["-H", "Host: localhost"], "status 401"),
        ("none", "metrics", &[], "status 401"),
        ("none", "", &["-L"], "main.js"),
    ] {
        expect_text(&curl(&cluster, second, token, path, options)?, &[expected]).context(path)?;
    }
    for (path, expected) in [("/", 404), ("/v1/status", 404), ("/metrics", 200)] {
        ensure!(cluster.node(second).get(path)?.0 == expected, "{path} over HTTP is not {expected}");
    }

    save(&cluster, "brief", &["api", "token", "create", "brief", "--role", "admin", "--ttl", "1s"])?;
    eventually(TIMEOUT, || remote(&cluster, second, "brief", "status", DANGEROUS))?;
    for (token, line, code, expected) in [
        ("viewer", "sas -o json", 0, "\"sas\""),
        ("viewer", "events", 0, "edge-3"),
        ("viewer", "drain", DANGEROUS, "needs the role operator"),
        ("operator", "user add bob --generate", 0, "bob"),
        ("operator", "profile bob --for swanctl", DANGEROUS, "needs the role admin"),
        ("admin", "config export exported", 0, "gateway.toml"),
        ("admin", "config apply exported/gateway.toml", 0, "revision"),
        ("admin", "leave", DANGEROUS, "only on the control socket"),
        ("admin", "api token list", 0, "expired"),
        ("admin", "api token create viewer --role admin", 1, "already exists"),
        ("admin", "api token revoke operator", 0, "revoked"),
    ] {
        expect_text(&remote(&cluster, second, token, line, code)?, &[expected]).context(line)?;
    }
    remote(&cluster, first, "operator", "status", DANGEROUS)?;

    // A node that has missed a revocation gives the token nothing beyond a viewer's calls.
    cluster.partition(&[third])?;
    cluster.wait_settled()?;
    cluster.node(first).cli_ok(&["api", "token", "revoke", "admin", "--timeout", "40s"])?;
    remote(&cluster, third, "viewer", "status", 0)?;
    remote(&cluster, third, "admin", "config export stale", NO_QUORUM)?;
    remote(&cluster, third, "admin", "config show", NO_QUORUM)?;
    cluster.heal()?;
    eventually(TIMEOUT, || remote(&cluster, third, "admin", "status", DANGEROUS))?;
    replace_certificates(&mut cluster, third)?;

    // A node that has left cannot commit the outcome.
    cluster.node(third).cli_ok(&["leave"])?;
    expect_text(&trail(cluster.node(first))?, &["token:admin edge-3 rotate done", "uid:0 edge-3 leave done"])
}

/// Runs the manual's commands for another machine.
fn follow_manual(cluster: &Cluster, edge: Edge) -> Result {
    let page = include_str!("../../../docs/operate/api.md");
    let block = page.split("```sh\n").find(|block| block.starts_with("export")).context("no example")?;
    let script =
        block.split("```").next().unwrap_or_default().replace("10.10.0.11", &edge.inside().to_string());
    let given = "cp operator helpdesk.token; cp ca.pem api-ca.pem; pontoon() { \"$0\" \"$@\"; }";
    let mut shell = cluster.server.command("sh");
    shell.current_dir(cluster.dir()).env("no_proxy", "*").args(["-ec", &format!("{given}\n{script}")]);
    expect_text(&exec::run(shell.arg(program()?))?, &["edge-3", "\"drained\""])
}

/// Sends every call with every kind of token. The body is invalid, so an admitted call ends with 400 and has no effect.
fn walk_all_calls(cluster: &Cluster, edge: Edge) -> Result {
    std::fs::write(cluster.path("wrong"), format!("pontoon_api_{}", "0".repeat(64)))?;
    let (rows, node) = (Call::rows(), cluster.node(edge));
    let paths = format!("v1/{{{}}}", rows.iter().map(|row| row.path()).collect::<Vec<_>>().join(","));
    let walk = |token: &str, body: &str, expected: &dyn Fn(Privilege) -> &'static str| -> Result {
        let output = curl(cluster, edge, token, &paths, &["-d", body])?;
        let mut statuses = output.lines().filter_map(|line| line.strip_prefix("status "));
        for (row, status) in rows.iter().map(|row| (row, statuses.next())) {
            ensure!(status == Some(expected(row.privilege)), "{} as {token}: {status:?}", row.path());
        }
        Ok(())
    };
    // The cluster's own entries, such as those of a rebalancing, can coincide with a round.
    eventually(TIMEOUT, || {
        let written = || -> Result<_> { Ok((cluster.digest(edge)?.1, node.log().len())) };
        let before = written()?;
        ["none", "wrong"].into_iter().try_for_each(|token| walk(token, "{}", &|_| "401"))?;
        ensure!(written()? == before, "unauthenticated requests wrote to a log");
        Ok(())
    })?;
    let counted = node.metric("pontoon_api_refused_requests_total", "token")?;
    ensure!(counted >= 2.0 * rows.len() as f64, "{counted} refusals are counted");
    for role in ROLES {
        walk(role.name(), "{", &|needed| if role >= needed { "400" } else { "403" })?;
    }
    let denied = rows.iter().filter(|row| row.audit != Audit::Never).count();
    ensure!(node.log().matches("outcome=\"denied\"").count() >= denied, "refusals are not in the log");
    Ok(())
}

/// The listener follows `rotate`. It takes `api_cert`, and its renewal without a restart.
fn replace_certificates(cluster: &mut Cluster, edge: Edge) -> Result {
    cluster.wait_settled()?;
    save(cluster, "admin", &["api", "token", "create", "admin", "--role", "admin"])?;
    remote(cluster, edge, "admin", "rotate", 0)?;
    expect_text(&remote(cluster, edge, "viewer", "status", 3)?, &["pontoon api ca"])?;
    save(cluster, "ca.pem", &["api", "ca"])?;
    expect_text(&curl(cluster, edge, "viewer", "v1/status", &[])?, &["status 200"])?;
    for (name, restarts) in [("first", true), ("renewed", false)] {
        let root = Ca::root(name);
        let issued = root.issue("api", &[&edge.inside().to_string()], Key::Rsa);
        std::fs::write(cluster.path("ca.pem"), &root.certificate)?;
        expect_text(&remote(cluster, edge, "viewer", "status", 3)?, &["cannot verify the certificate"])?;
        std::fs::create_dir_all(cluster.path("tls"))?;
        for (file, content) in [("tls/api.pem", issued.certificate), ("tls/api.key", issued.key)] {
            std::fs::write(cluster.path("tls/new"), content)?;
            std::fs::rename(cluster.path("tls/new"), cluster.path(file))?;
        }
        if restarts {
            add_control_keys(cluster, edge, "api_cert = \"../tls/api.pem\"\napi_key = \"../tls/api.key\"")?;
            restart_slowly(cluster, edge)?;
        }
        eventually(TIMEOUT, || remote(cluster, edge, "viewer", "status", 0)).context(name)?;
    }
    let other = Ca::root("other").issue("api", &["api"], Key::P256);
    std::fs::write(cluster.path("tls/api.key"), other.key)?;
    cluster.node(edge).wait_health("api-certificate", Some("not a certificate and its key"), TIMEOUT)?;
    remote(cluster, edge, "viewer", "status", 0).context("the previous certificate")?;
    let node_toml = cluster.path(&format!("{edge}/node.toml")).display().to_string();
    expect_text(&cluster.node(edge).cli_ok(&["check", &node_toml])?, &["not a certificate and its key"])?;
    cluster.kill(edge)?;
    cluster.restart_and_wait(edge)?;
    cluster.node(edge).wait_raised("api-certificate", "warning").map(drop)
}

/// Delays a member's start beyond its first health checks, with a pipe in place of the API's key.
fn restart_slowly(cluster: &mut Cluster, edge: Edge) -> Result {
    const DELAY: Duration = Duration::from_secs(2);
    let [key, saved] = ["tls/api.key", "tls/saved.key"].map(|name| cluster.path(name));
    cluster.kill(edge)?;
    let mark = cluster.node(edge).log().len();
    std::fs::rename(&key, &saved)?;
    exec::run(Command::new("mkfifo").arg(&key))?;
    cluster.restart(edge)?;
    // This fails until the daemon has opened the other end.
    let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let pipe =
        eventually(TIMEOUT, || rustix::fs::open(key.as_path(), flags, Mode::empty()).context("the pipe"))?;
    std::fs::rename(&saved, &key)?;
    std::thread::sleep(DELAY);
    std::io::copy(&mut std::fs::File::open(&key)?, &mut std::fs::File::from(pipe))?;
    eventually(TIMEOUT, || cluster.node(edge).wait_ready())?;
    ensure!(!cluster.node(edge).log()[mark..].contains("not-a-member"), "a member raised not-a-member");
    Ok(())
}

fn audit(env: &TestEnv) -> Result {
    let mut cluster = start(env)?;
    let client = cluster.start_client(&Settings::default())?;
    client.load_exclusively(&Connection::client(ALICE))?;
    cluster.wait_rebalanced()?;
    client.initiate(ALICE)?;
    let tunnel = client.only_sa(ALICE)?;
    let owner = cluster.owner_of(&tunnel)?;
    let other = cluster.other_than(&[owner])?;
    let spi = cluster.sa(&tunnel)?["spi_r"].as_str().context("no SPI")?.to_owned();
    remote(&cluster, other, "admin", "log error", 0)?;
    remote(&cluster, other, "admin", "capture --peer alice --keys --write alice.pcapng --duration 1s", 0)?;
    remote(&cluster, other, "operator", &format!("terminate {spi}"), 0)?;
    remote(&cluster, other, "operator", &format!("drain a\n\u{1b}{}", "b".repeat(9_000)), NOT_FOUND)?;
    let listed = trail(cluster.node(owner))?;
    let expected = [
        "uid:0 edge-1 init done",
        "uid:0 edge-3 join done",
        "config_apply done {new_revision:1}",
        "create_api_token done {name:admin,role:admin,",
        &format!("token:operator {other} terminate done {{sa:{spi}}}"),
        r"drain not-found {node:a\\n\\u{1b}bb",
        "b… (9003 bytes)}",
        "keys:true,peer:alice}",
    ];
    expect_text(&listed, &expected)?;
    ensure!([" terminate ", " capture "].map(|call| listed.matches(call).count()) == [1, 1], "{listed}");
    let logged = format!(r#"caller="token:operator" address="{SERVER}" call="terminate" outcome="done""#);
    expect_text(&cluster.node(other).log(), &[&logged])?;
    let everything = format!("{listed}{:?}", cluster.logs());
    ensure!(!everything.contains("pontoon_api_") && !everything.contains(PSK), "a secret was recorded");

    kill_during_changes(&mut cluster, other, owner)?;
    record_user_changes(&cluster, owner)?;

    // Without a quorum, the record of an export survives a crash and the recovery.
    cluster.kill(cluster.other_than(&[owner, other])?)?;
    let [export, file, passphrase] =
        ["export", "backup", "passphrase"].map(|it| cluster.path(it).display().to_string());
    cluster.node(owner).cli_ok(&["config", "export", &export])?;
    cluster.kill(owner)?;
    cluster.start_daemon(owner)?;
    remote(&cluster, owner, "viewer", "status", NO_QUORUM)?;
    cluster.node(owner).cli_ok(&["recover", "--accept-risk", "lose-quorum"])?;
    let recovered = trail(cluster.node(owner))?;
    expect_text(&recovered, &[&listed, "config_export done", "recover done"])?;

    std::fs::write(&passphrase, "a passphrase for the backup")?;
    cluster.node(owner).cli_ok(&["backup", &file, "--passphrase-file", &passphrase])?;
    cluster.wipe(owner)?;
    cluster.start_daemon(owner)?;
    cluster.node(owner).cli_ok(&["restore", &file, "--passphrase-file", &passphrase])?;
    expect_text(&trail(cluster.node(owner))?, &[&recovered, " backup ", "restore done"])
}

/// The trail has what an operator has changed, however long the request is.
fn record_user_changes(cluster: &Cluster, edge: Edge) -> Result {
    let send = |call: &str, body: Value| {
        let reply = curl(cluster, edge, "operator", &format!("v1/user/{call}"), &["-d", &body.to_string()])?;
        expect_text(&reply, &["status 200"])
    };
    let user = |number| json!({ "name": format!("u{number}"), "password_hash": "ab".repeat(16) });
    send("import", json!({ "users": (0..300).map(user).collect::<Vec<_>>() }))?;
    let enabled = json!({ "name": "U299", "settings": { "disabled": false, "groups": [] } });
    send("import", json!({ "users": [enabled, { "name": "u299" }], "update": true }))?;
    for (name, groups, risks) in [
        ("u1", [vec!["staff"; 1_000], vec!["admins"]].concat(), vec![]),
        ("u2", vec![], vec![]),
        ("u3", vec!["admins"], vec!["x".repeat(9_000), "close-tunnel".into()]),
    ] {
        let settings = json!({ "groups": groups });
        send(
            "change",
            json!({ "action": "update", "name": name, "settings": settings, "accept_risk": risks }),
        )?;
    }
    let expected = [
        "user/details done",
        "user:u299:add password",
        "user:u299:update groups= disabled=false; update",
        "groups:staff,admins,name:u1,",
        "groups:,name:u2,",
        "user:u3:update groups=admins close-tunnel",
    ];
    expect_text(&trail(cluster.node(edge))?, &expected)
}

/// Kills `victim` while it adds users. Each user that `survivor` then has must have a record.
fn kill_during_changes(cluster: &mut Cluster, victim: Edge, survivor: Edge) -> Result {
    let users = |cluster: &Cluster| -> Result<Vec<Value>> {
        cluster.node(survivor).json(&["user", "list"])?["users"].as_array().cloned().context("no users")
    };
    let cli = &cluster.node(victim).cli_handle();
    std::thread::scope(|scope| {
        for thread in 0..6 {
            let add =
                move |number| cli.run(&["user", "add", &format!("user{thread}-{number}"), "--generate"]);
            scope.spawn(move || (0..100).all(|number| add(number).is_ok_and(|it| it.code == Some(0))));
        }
        wait_until!(TIMEOUT, users(cluster)?.len() >= 20, "the users are not added")?;
        cluster.kill(victim)
    })?;
    let listed = trail(cluster.node(survivor))?;
    for user in users(cluster)? {
        expect_text(&listed, &[&format!("name:{},", user["name"].as_str().context("no name")?)])?;
    }
    cluster.digests().map(drop)
}
