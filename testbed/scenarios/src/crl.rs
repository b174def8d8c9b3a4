//! One node fetches a CRL for the whole cluster. A revoked client loses its tunnel and cannot reconnect, regardless of
//! which node is killed.

use testbed_net::world::http::Server;

use crate::certificates::rules::with_remote;
use crate::prelude::*;

scenarios! {
    /// a fetched CRL: revoked clients lose their tunnels and cannot reconnect, also after a kill
    "crl::revoked" => revoked,
    /// the CRL that a certificate names: rejection at the first attempt, sharing, a kill, a restart
    "crl::distribution_point" => distribution_point,
    /// a CA's new key revokes a certificate of the old one, after a CRL that is dated a year ahead
    "crl::new_key" => new_key,
    /// a delta CRL rejects at the first attempt, closes a tunnel, and survives a restart of all nodes
    "crl::delta" => delta,
    /// an unusable distribution point is reported; a CRL without extensions arrives over HTTPS
    "crl::https" => https,
    /// a CRL from OpenLDAP rejects a revoked client and admits another
    "crl::ldap" => ldap,
}

const PORT: u16 = 8080;
const PATH: &str = "/corp.crl";

/// CRL lifetime in seconds, short enough that it is refetched every ten seconds.
const CRL_LIFETIME_S: u64 = 80;
const TIMEOUT: Duration = Duration::from_secs(40);

/// The CA's CRL distribution point.
struct CrlPublisher {
    server: Server,
    root: Ca,
    this_update_s: u64,
}

impl CrlPublisher {
    fn start(cluster: &Cluster, root: Ca) -> Result<CrlPublisher> {
        Ok(CrlPublisher { server: Server::start(&cluster.server, PORT)?, root, this_update_s: 0 })
    }

    fn publish(&mut self, serials: &[u64]) {
        // Each CRL must be newer than the previous one, even within the same second.
        self.this_update_s = (self.this_update_s + 1).max(now_s() - 5);
        self.server.publish(PATH, self.root.revoke(serials, (self.this_update_s, now_s() + CRL_LIFETIME_S)));
    }
}

fn revoked(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::default(), &gateway, &Settings::default())?;
    let (alice, bob) = (root.issue_numbered(ALICE, &[ALICE], 7), root.issue_numbered(BOB, &[BOB], 8));
    for (name, own) in [(ALICE, &alice), (BOB, &bob)] {
        fixture.client.load(&Connection::ipv4_client(name).with_certificate(own, &root))?;
    }
    let mut publisher = CrlPublisher::start(&fixture.cluster, root)?;
    publisher.publish(&[]);
    let crl = format!("[authorities.test]\ncrl = \"http://{SERVER}:{PORT}{PATH}\"\n");
    fixture.cluster.any()?.apply(&gateway.toml().replace("[authorities.test]\n", &crl))?;
    wait_crl_active(&fixture, 0)?;
    env.note(format_args!("the CRL was fetched by {:?}", publisher.server.readers(PATH)));
    for name in [ALICE, BOB] {
        fixture.client.initiate(name).context(name)?;
    }
    let kept = fixture.client.only_sa(BOB)?;

    publisher.publish(&[7]);
    wait_crl_active(&fixture, 1)?;
    wait_until!(TIMEOUT, fixture.cluster.any()?.only_sa()?["peer_id"] == BOB, "the wrong tunnel remains")?;
    let down = wait_event(&fixture.cluster, TIMEOUT, |it| it["what"] == "down" && it["peer_id"] == ALICE)?;
    ensure!(down["why"] == "its certificate is revoked", "{down}");
    ensure!(fixture.client.only_sa(ALICE).is_err(), "the client was not notified");
    expect_rejected(&fixture)?;
    fixture.client.rekey_child(BOB).context("a client that is not revoked")?;

    let owner = fixture.cluster.owner_of(&fixture.client.only_sa(BOB)?)?;
    fixture.cluster.kill_and_settle(owner)?;
    eventually(TIMEOUT, || fixture.client.rekey_child(BOB)).context("after a kill")?;
    ensure!(fixture.client.only_sa(BOB)?.spi_r == kept.spi_r, "the IKE SA changed");
    expect_rejected(&fixture)?;

    // With the distribution point down, the restarted node enforces its stored CRL.
    drop(publisher);
    fixture.cluster.restart_and_rebalance(owner)?;
    expect_rejected(&fixture)
}

/// The configuration names only the root. An intermediate CA issues the clients' certificates and the CRL.
fn distribution_point(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let middle = root.intermediate("clients", |_| {});
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::relaxed(), &gateway, &Settings::default())?;
    for (name, serial) in [(ALICE, 7), (BOB, 8)] {
        let mut own = issue_naming(&middle, name, serial, &format!("http://{SERVER}:{PORT}{PATH}"));
        own.certificate.push_str(&middle.certificate);
        fixture.client.load(&Connection::ipv4_client(name).with_certificate(&own, &root))?;
    }
    let mut publisher = CrlPublisher::start(&fixture.cluster, middle)?;
    publisher.publish(&[7]);
    expect_rejected(&fixture)?;
    wait_crl_active(&fixture, 1)?;
    fixture.cluster.any()?.apply(&with_remote(&gateway, "revocation = \"ifuri\""))?;
    fixture.client.initiate(BOB)?;

    // The new owner has never seen bob's certificate.
    let owner = fixture.cluster.owner_of(&fixture.client.only_sa(BOB)?)?;
    fixture.cluster.kill_and_settle(owner)?;
    publisher.publish(&[7, 8]);
    wait_until!(TIMEOUT, fixture.cluster.any()?.sas()?.is_empty(), "bob's tunnel remains")?;

    // Under this policy, only a stored CRL can reject alice.
    fixture.cluster.any()?.apply(&gateway.toml())?;
    drop(publisher);
    fixture.cluster.kill_all()?;
    fixture.cluster.restart_all()?;
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_served()?;
    expect_rejected(&fixture)
}

/// The configuration has the root and the new key. Only the clients have the certificate of the old key.
fn new_key(env: &TestEnv) -> Result {
    const YEAR_S: u64 = 365 * 86_400;
    let root = Ca::root("test");
    let [old, new] = [(); 2].map(|()| root.intermediate("clients", |_| {}));
    let gateway = certified_gateway(env, &root, Key::P256)?;
    std::fs::write(
        env.path("certificates").join("authority.pem"),
        [&*root.certificate, &new.certificate].concat(),
    )?;
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::relaxed(), &gateway, &Settings::default())?;
    for (name, serial) in [(ALICE, 7), (BOB, 8)] {
        let mut own = issue_naming(&old, name, serial, &format!("http://{SERVER}:{PORT}{PATH}"));
        own.certificate.push_str(&old.certificate);
        fixture.client.load(&Connection::ipv4_client(name).with_certificate(&own, &root))?;
    }
    let expect_health = |text: Option<&str>| {
        let cluster = &fixture.cluster;
        cluster
            .edges()
            .try_for_each(|edge| cluster.node(edge).wait_health("revocations-postdated", text, TIMEOUT))
    };
    let mut publisher = CrlPublisher::start(&fixture.cluster, new)?;
    publisher.server.publish(PATH, old.revoke(&[], (now_s() + YEAR_S, now_s() + 2 * YEAR_S)));
    fixture.client.initiate(ALICE)?;
    expect_health(Some("in the future"))?;

    publisher.publish(&[7]);
    fixture.cluster.any()?.apply(&gateway.toml())?;
    wait_crl_active(&fixture, 1)?;
    expect_health(None)?;
    wait_until!(TIMEOUT, fixture.cluster.any()?.sas()?.is_empty(), "alice's tunnel remains")?;
    expect_rejected(&fixture)?;

    // Only the stored CRL can admit bob.
    drop(publisher);
    fixture.cluster.any()?.apply(&with_remote(&gateway, "revocation = \"ifuri\""))?;
    fixture.cluster.kill_all()?;
    fixture.cluster.restart_all()?;
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_served()?;
    expect_rejected(&fixture)?;
    fixture.client.initiate(BOB)
}

/// Issues a certificate whose only distribution point is `url`.
fn issue_naming(ca: &Ca, name: &str, serial: u64, url: &str) -> Issued {
    ca.issue_with(name, &[name], Key::P256, |params| {
        params.serial_number = Some(rcgen::SerialNumber::from(serial));
        params.crl_distribution_points = vec![rcgen::CrlDistributionPoint { uris: vec![url.to_owned()] }];
    })
}

/// The certificates name an empty base CRL, which names the delta CRL.
fn delta(env: &TestEnv) -> Result {
    const DELTA_PATH: &str = "/corp+.crl";
    let root = Ca::root("test");
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::relaxed(), &gateway, &Settings::default())?;
    let url = |path: &str| format!("http://{SERVER}:{PORT}{path}");
    for (name, serial) in [(ALICE, 7), (BOB, 8)] {
        let own = issue_naming(&root, name, serial, &url(PATH));
        fixture.client.load(&Connection::ipv4_client(name).with_certificate(&own, &root))?;
    }
    let (crls, valid) =
        (Server::start(&fixture.cluster.server, PORT)?, (now_s() - 5, now_s() + 2 * CRL_LIFETIME_S));
    crls.publish(PATH, root.base_crl(1, &[], valid, &url(DELTA_PATH)));
    crls.publish(DELTA_PATH, root.delta_crl((2, 1), &[7], &[], valid));
    expect_rejected(&fixture)?;
    wait_crl_active(&fixture, 1)?;
    fixture.cluster.any()?.apply(&with_remote(&gateway, "revocation = \"strict\""))?;
    fixture.client.initiate(BOB)?;

    // A new revision refetches the CRLs. Under its policy, only the delta CRL can reject a client.
    crls.publish(DELTA_PATH, root.delta_crl((3, 1), &[7, 8], &[], valid));
    fixture.cluster.any()?.apply(&gateway.toml())?;
    wait_crl_active(&fixture, 2)?;
    wait_until!(TIMEOUT, fixture.cluster.any()?.sas()?.is_empty(), "bob's tunnel remains")?;

    // So does an unchanged file, which makes no revision. The CRL would otherwise not be due for an hour.
    let lasting = (valid.0, valid.0 + 86_400);
    for (number, revoked) in [(4, &[7, 8, 20][..]), (5, &[7, 8, 20, 21])] {
        crls.publish(DELTA_PATH, root.delta_crl((number, 1), revoked, &[], lasting));
        fixture.cluster.any()?.apply(&gateway.toml())?;
        wait_crl_active(&fixture, revoked.len() as u64)?;
    }

    drop(crls);
    fixture.cluster.kill_all()?;
    fixture.cluster.restart_all()?;
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_served()?;
    expect_rejected(&fixture)
}

fn https(env: &TestEnv) -> Result {
    const UNCHECKED: &str = "revocations-unchecked";
    const DIRECTORY_URL: &str = "ldap:///CN=test?certificateRevocationList";
    exec::require("openssl")?;
    let root = Ca::root("test");
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let connected = Connected::without_tunnel(env, &gateway)?;
    let Connected { client, node, world } = &connected;
    let present = |serial: u64, url: &str| {
        let own = issue_naming(&root, ALICE, serial, url);
        client.load_exclusively(&Connection::client(ALICE).with_certificate(&own, &root))
    };
    present(8, DIRECTORY_URL)?;
    client.initiate(ALICE)?;
    node.wait_health(UNCHECKED, Some(DIRECTORY_URL), TIMEOUT)?;
    client.terminate(ALICE)?;

    let (dir, own) = (env.path("https"), Ca::root("web").issue("pki", &["pki.example.org"], Key::P256));
    std::fs::create_dir_all(&dir).context("https")?;
    let crl = root.with_extensions(&root.revoke(&[7], (now_s() - 60, now_s() + 3_600)), &[]);
    for (name, bytes) in
        [("cert", own.certificate.as_bytes()), ("key", own.key.as_bytes()), ("crl", &crl[..])]
    {
        std::fs::write(dir.join(name), bytes).context(name)?;
    }
    let mut command = world.server.command("openssl");
    command.current_dir(&dir).args(["s_server", "-WWW", "-cert", "cert", "-key", "key", "-accept"]);
    let _server = Daemon::start(command.arg(format!("{SERVER}:443")), &dir.join("output"))?;
    eventually(TIMEOUT, || expect_text(&exec::run(world.server.command("ss").arg("-Hltn"))?, &[":443 "]))?;
    present(7, &format!("https://{SERVER}/crl"))?;
    expect_login_refused(client, node, REFUSED)?;
    // That CRL also covers the first certificate.
    node.wait_health(UNCHECKED, None, TIMEOUT)
}

fn ldap(env: &TestEnv) -> Result {
    const ENTRY: &str = "cn=Test CA, o=Example";
    exec::require("slapd")?;
    let root = Ca::root("test");
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let connected = Connected::without_tunnel(env, &gateway)?;
    let Connected { client, node, world } = &connected;
    let dir = env.path("slapd");
    std::fs::create_dir_all(dir.join("data")).context("slapd")?;
    let (shown, serials) = (dir.display(), Vec::from_iter(100..2_000));
    let conf = format!(
        "include /etc/ldap/schema/core.schema\ndatabase ldif\nsuffix \"{ENTRY}\"\ndirectory {shown}/data\n"
    );
    let entry = format!(
        "dn: {ENTRY}\nobjectClass: cRLDistributionPoint\ncn: Test CA\ncertificateRevocationList;binary:< file://{shown}/crl\n"
    );
    let crl = root.revoke(&serials, (now_s() - 60, now_s() + 3_600));
    for (name, bytes) in [("conf", conf.as_bytes()), ("entry", entry.as_bytes()), ("crl", &crl[..])] {
        std::fs::write(dir.join(name), bytes).context(name)?;
    }
    let program = exec::find("slapd").context("slapd")?;
    let slapd = || world.server.command(&program);
    exec::run(slapd().args(["-T", "add", "-f"]).arg(dir.join("conf")).arg("-l").arg(dir.join("entry")))?;
    let listen = ["-d", "stats", "-h", &format!("ldap://{SERVER}"), "-f"];
    let _server = exec::Daemon::start(slapd().args(listen).arg(dir.join("conf")), &dir.join("output"))?;

    let crl = format!("[authorities.test]\ncrl = \"ldap://{SERVER}/{ENTRY}?certificateRevocationList\"\n");
    node.apply(&with_remote(&gateway, "revocation = \"strict\"").replace("[authorities.test]\n", &crl))?;
    eventually(TIMEOUT, || {
        let events = node.events()?;
        ensure!(events.iter().any(|event| event["entries"] == serials.len()), "no CRL in {events:?}");
        Ok(())
    })?;
    let present = |serial: u64| {
        client.load_exclusively(
            &Connection::client(ALICE).with_certificate(&root.issue_numbered(ALICE, &[ALICE], serial), &root),
        )
    };
    present(100)?;
    expect_login_refused(client, node, REFUSED)?;
    present(99)?;
    client.initiate(ALICE)
}

/// Waits until every node reports an active CRL with `entries` entries.
fn wait_crl_active(fixture: &ClusterFixture, entries: u64) -> Result {
    eventually(TIMEOUT, || {
        let events = fixture.cluster.events()?;
        for edge in fixture.cluster.present() {
            let has = |(source, event): &(_, serde_json::Value)| {
                *source == edge && event["what"] == "revocations" && event["entries"] == entries
            };
            ensure!(events.iter().any(has), "{edge} has no CRL with {entries} entries");
        }
        Ok(())
    })
}

/// Checks that alice is rejected. Attempts land on different segments, and therefore on different nodes.
fn expect_rejected(fixture: &ClusterFixture) -> Result {
    for _ in 0..6 {
        let mark = fixture.client.log_length();
        ensure!(fixture.client.initiate(ALICE).is_err(), "a revoked client was admitted");
        expect_text(&fixture.client.log_since(mark), &[REFUSED])?;
    }
    Ok(())
}
