//! The packaged deploy hook, with the commands of docs/clients/certificates.md. certbot, the ACME server pebble and a
//! name server run on the loopback device of one node.

use testbed_support::root;

use crate::config::edit::shell;
use crate::prelude::*;

scenarios! {
    /// certbot issues and renews the gateway's certificate under traffic, and nothing else changes
    "certificates::certbot" => issue_and_renew,
}

const NAME: &str = "vpn.example.org";
const TIMEOUT: Duration = Duration::from_secs(60);
/// Directs certbot to pebble and to the current directory.
const CERTBOT: &str = r#"certbot() {
    REQUESTS_CA_BUNDLE=$PWD/tls-ca.pem command certbot "$@" --server https://localhost:14000/dir \
        --non-interactive --agree-tos --register-unsafely-without-email --no-random-sleep-on-renew \
        --http-01-address 127.0.0.1 --config-dir config --work-dir work --logs-dir logs 2>&1
}"#;

fn issue_and_renew(env: &TestEnv) -> Result {
    ["certbot", "pebble", "pebble-challtestsrv", "curl"].into_iter().try_for_each(exec::require)?;
    let own_ca = Ca::root("test");
    let first = own_ca.issue("gateway", &[NAME], Key::P256);
    let certified = Some(CertificateAuth::new(env.path("certificates"), &first, &own_ca)?);
    let toml = Gateway { certified, ..Gateway::default() }.toml().replace("\"gw\"", &format!("{NAME:?}"));
    let cluster = Cluster::start(env, ClusterSpec::relaxed(), &toml)?;
    let fixture = ClusterFixture { client: cluster.start_client(&Settings::default())?, cluster };
    let ClusterFixture { client, cluster } = &fixture;
    let [other, edge, _] = edges(cluster)?;
    let connect = |name: &str, ca: &str| {
        let (own, ca) = (Some(own_ca.issue(name, &[name], Key::P256)), Some(ca.to_owned()));
        client.load(&Connection { remote_id: NAME.to_owned(), own, ca, ..Connection::client(name) })?;
        client.initiate(name)
    };
    let sh = |script: &str| exec::run(&mut shell(cluster, edge, &format!("{CERTBOT}\n{script}"))?);
    let _servers = start_acme(cluster, edge)?;
    let acme_root =
        eventually(TIMEOUT, || sh("curl -fsS --cacert tls-ca.pem https://localhost:15000/roots/0"))?;

    connect(ALICE, &own_ca.certificate)?;
    fixture.ping()?;
    cluster.wait_no_moves()?;
    let (before, probe) = (client.only_sa(ALICE)?, fixture.probe(Duration::from_millis(20))?);
    let losses = LossCheck::start(cluster)?;
    for (command, user) in commands()?.iter().zip([BOB, "carol"]) {
        // This change exists only in the cluster, and the hook must keep it.
        let before = cluster.node(other).json(&["config", "show"])?;
        cluster.node(other).apply(&format!("{toml}# before {user}\n"))?;
        let old = cluster.node(other).json(&["config", "show"])?;
        ensure!(old["files"] == before["files"], "the file has brought back its certificate");
        let output = sh(command)?;
        let new = cluster.node(other).json(&["config", "show"])?;
        let files = |shown: &Value| shown["files"].as_array().cloned().unwrap_or_default();
        let changed = files(&new).iter().filter(|file| !files(&old).contains(file)).count();
        ensure!(changed == 2 && old["toml"] == new["toml"], "{old} became {new}:\n{output}");
        sh(&format!(
            "pontoon config export {user}
             cmp {user}/files/gw.pem config/live/{NAME}/fullchain.pem
             cmp {user}/files/gw.key config/live/{NAME}/privkey.pem"
        ))?;
        connect(user, &acme_root).context("a client that accepts only pebble's CA")?;
        probe.wait_for(Instant::now(), 20, TIMEOUT)?;
    }
    ensure!(sh("cat bob/files/gw.pem")? != sh("cat carol/files/gw.pem")?, "the certificate was not renewed");
    let base = &cluster.node(other).json(&["status"])?["config_revision"];
    for command in [format!("apply bob/gateway.toml --base {base}"), format!("rollback $(({base} - 2))")] {
        let output = sh(&format!("pontoon config {command}"))?;
        ensure!(output.contains("is older than the certificate in force"), "{output}");
    }
    let output = sh("printf 'n\\n' | script -qec 'pontoon config apply bob/gateway.toml' /dev/null")?;
    ensure!(output.contains("Go back to") && output.contains("no change"), "at a terminal: {output}");
    for (command, user) in
        [("apply bob/gateway.toml".to_owned(), "bob"), (format!("rollback {base}"), "carol")]
    {
        sh(&format!(
            "pontoon config {command} --accept-risk older-certificate
             pontoon config export now-{user}
             cmp now-{user}/files/gw.pem {user}/files/gw.pem"
        ))?;
    }
    losses.finish(env, cluster, vec![probe])?;
    expect_same_sas(client, &before)
}

/// Returns the manual's commands that issue and renew, with the hook of this checkout.
fn commands() -> Result<Vec<String>> {
    let page = std::fs::read_to_string(root().join("docs/clients/certificates.md"))?;
    let dist = root().join("node/dist").display().to_string();
    let lines = page.lines().filter(|line| line.starts_with("certbot "));
    let commands: Vec<String> = lines.map(|line| line.replace("/usr/share/pontoon", &dist)).collect();
    ensure!(commands.len() == 2, "the manual has the commands {commands:?}");
    Ok(commands)
}

/// Starts pebble, which validates HTTP challenges, and a name server that resolves every name to 127.0.0.1.
fn start_acme(cluster: &Cluster, edge: Edge) -> Result<[Daemon; 2]> {
    let ca = Ca::root("https");
    let own = ca.issue("pebble", &["localhost"], Key::P256);
    let config = json!({ "pebble": {
        "listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
        "certificate": "tls.pem", "privateKey": "tls.key", "httpPort": 80,
    }});
    let dir = cluster.path(&edge.to_string());
    write_files(
        &dir,
        &[
            ("tls-ca.pem", &ca.certificate),
            ("tls.pem", &own.certificate),
            ("tls.key", &own.key),
            ("pebble.json", &config.to_string()),
        ],
    )?;
    let start = |log: &str, script: &str| Daemon::start(&mut shell(cluster, edge, script)?, &dir.join(log));
    let dns = "exec pebble-challtestsrv -dns01 127.0.0.1:8053 -management 127.0.0.1:8055 \
               -defaultIPv6= -http01= -https01= -tlsalpn01=";
    let acme = "export PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0
                exec pebble -config pebble.json -dnsserver 127.0.0.1:8053";
    Ok([start("dns.log", dns)?, start("pebble.log", acme)?])
}
