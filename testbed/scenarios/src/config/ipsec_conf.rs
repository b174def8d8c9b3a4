//! A cluster that is configured from strongSwan's `ipsec.conf`, and the way from there to a `gateway.toml`.

use std::fs;

use crate::prelude::*;

scenarios! {
    /// strongSwan connects to a cluster configured from an ipsec.conf; export, import and apply change nothing
    "config::ipsec_conf" => run,
}

fn conf() -> String {
    format!(
        "config setup
    uniqueids=no

conn %default
    keyexchange=ikev2
    ike={IKE}!
    esp={ESP}!
    authby=secret
    leftid=@gw

conn clients
    right=%any
    rightsourceip=10.99.7.0/24

conn guests
    also=clients
    leftsubnet=10.77.0.0/24
    auto=add

conn staff
    also=clients
    rightid=@{ALICE}
    leftsubnet={NET}
    auto=add
"
    )
}

fn run(env: &TestEnv) -> Result {
    let spec = ClusterSpec::wan();
    let mut fixture = ClusterFixture::without_tunnel(env, spec)?;
    let path = |name: &str| env.path(name).display().to_string();
    let secrets = format!(": PSK \"the key of all other clients\"\n@{ALICE} : PSK \"{PSK}\"\n");
    write_files(&env.path(""), &[("ipsec.conf", &conf()), ("ipsec.secrets", &secrets)])?;
    let node = fixture.cluster.any()?;
    node.cli_ok(&["config", "apply", &path("ipsec.conf")])?;

    fixture.client.load(&Connection::client("bob"))?;
    ensure!(fixture.client.initiate("bob").is_err(), "bob was admitted with the key of {ALICE}");
    fixture.client.initiate(ALICE)?;
    fixture.ping()?;
    let sas = node.sas()?;
    ensure!(sas.len() == 1 && sas[0]["connection"] == "staff", "expected one SA of staff: {sas:?}");
    ensure!(fixture.inner()?.to_string().starts_with("10.99.7."), "the address is not from rightsourceip");

    node.json(&["config", "export", &path("exported")])?;
    ensure!(node.events()?.iter().any(|event| event["what"] == "exported"), "the export left no event");
    expect_exit(node, &["config", "export", &path("exported")], 1, "exists")?;
    node.json(&["config", "import", &path("ipsec.conf"), "--out", &path("imported")])?;
    for file in ["exported/gateway.toml", "imported/gateway.toml"] {
        let applied = node.json(&["config", "apply", &path(file)])?;
        ensure!(applied["changes"] == json!([]), "{file} differs: {applied}");
    }

    // The service address shows that the gateway is on the right, also on a node that does not hold it.
    fs::write(path("ipsec.conf"), format!("{}conn %default\n    left={SERVICE}\n", conf()))?;
    node.cli_ok(&["config", "apply", &path("ipsec.conf")])?;
    let mirrored = conf().replace("left", "LEFT").replace("right", "left").replace("LEFT", "right");
    fs::write(path("ipsec.conf"), format!("{mirrored}conn %default\n    right={SERVICE}\n"))
        .context("ipsec.conf")?;
    for edge in fixture.cluster.present() {
        let diff = fixture.cluster.node(edge).json(&["config", "diff", &path("ipsec.conf")])?;
        ensure!(diff["changes"] == json!([]), "the mirrored file differs on {edge}: {diff}");
    }

    fs::write(path("ipsec.conf"), conf() + "    rightgroups=admins\n").context("ipsec.conf")?;
    let imported = node.json(&["config", "import", &path("ipsec.conf"), "--out", &path("incomplete")])?;
    ensure!(imported["gaps"].as_array().is_some_and(|gaps| gaps.len() == 1), "expected one gap: {imported}");
    expect_exit(node, &["config", "apply", &path("incomplete/gateway.toml")], 2, "rightgroups")?;

    fixture.cluster.kill(fixture.owner()?)?;
    fixture.ping()?;
    let spi = fixture.client.only_sa(ALICE)?.spi_r;
    ensure!(sas[0]["spi_r"] == spi.as_str(), "the tunnel was established again");
    Ok(())
}
