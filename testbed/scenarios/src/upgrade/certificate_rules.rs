//! A revision of an earlier release keeps its certificate rules until `config apply`, which names what it refuses.

use crate::prelude::*;

scenarios! {
    /// an expired issuing CA keeps admitting through an upgrade, a renewal, a rollback and a restore, but not an apply
    "upgrade::certificate_rules" => upgrade,
}

const UNENFORCED: &str = "certificates-unenforced";
const TIMEOUT: Duration = Duration::from_secs(40);

fn upgrade(env: &TestEnv) -> Result {
    Release::THIRD.program()?;
    let root = Ca::root("test");
    let expired = root.intermediate("issuing", |it| it.not_after = rcgen::date_time_ymd(2020, 1, 1));
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let renewed = root.issue("gateway", &["gw"], Key::P256);
    let write = |name: &str, text: &str| -> Result<String> {
        let path = env.path("certificates").join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    };
    write("authority.pem", &[&*root.certificate, &expired.certificate].concat())?;
    write("clients.psk", PSK)?;
    let file = write("gateway.toml", &gateway.toml())?;
    let spec = ClusterSpec { build: Build::Released(Release::THIRD), ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::loaded(env, spec, &gateway, &Settings::default())?;
    let ClusterFixture { cluster, client, .. } = &mut fixture;
    client.load(
        &Connection::ipv4_client(ALICE).with_certificate(&expired.issue(ALICE, &[ALICE], Key::P256), &root),
    )?;
    let [first, second, third] = edges(cluster)?;
    let expect_lenient = |node: &Pontoon| {
        node.wait_health(UNENFORCED, Some("CN=issuing"), TIMEOUT)?;
        client.initiate(ALICE)?;
        client.terminate(ALICE)
    };

    upgrade_node(cluster, first)?;
    let node = cluster.node(first);
    expect_lenient(node)?;
    expect_text(
        &node.cli_ok(&["config", "apply", &file])?,
        &["refuses every peer of the CA", "until it is upgraded"],
    )?;
    expect_text(&node.cli_ok(&["config", "rollback", "1"])?, &["keeps the lenient certificate rules"])?;

    [second, third].into_iter().try_for_each(|edge| upgrade_node(cluster, edge))?;
    let node = cluster.node(first);
    expect_lenient(node)?;
    let (cert, key) = (write("new.pem", &renewed.certificate)?, write("new.key", &renewed.key)?);
    node.cli_ok(&["config", "certificate", "--cert", &cert, "--key", &key])?;
    expect_text(
        &node.cli_ok(&["config", "diff", &file])?,
        &[&format!("refuses the peer \"O=Example, CN={ALICE}")],
    )?;
    expect_lenient(node)?;

    let (backup, passphrase) =
        (env.path("backup").display().to_string(), write("passphrase", "a passphrase of the scenario\n")?);
    node.cli_ok(&["backup", &backup, "--passphrase-file", &passphrase])?;
    [first, second, third].into_iter().try_for_each(|edge| cluster.wipe(edge))?;
    cluster.start_daemon(first)?;
    cluster.node(first).cli_ok(&["restore", &backup, "--passphrase-file", &passphrase])?;
    cluster.mark_present(first);
    cluster.wait_served()?;
    let node = cluster.node(first);
    expect_lenient(node)?;

    node.cli_ok(&["config", "apply", &file])?;
    node.wait_health(UNENFORCED, None, TIMEOUT)?;
    expect_login_refused(client, node, REFUSED)?;
    node.cli_ok(&["config", "certificate", "--cert", &cert, "--key", &key])?;
    expect_login_refused(client, node, REFUSED)
}

fn upgrade_node(cluster: &mut Cluster, edge: Edge) -> Result {
    cluster.stop(edge)?;
    cluster.install(edge, Build::Current);
    cluster.restart_and_wait(edge)?;
    cluster.wait_settled()
}
