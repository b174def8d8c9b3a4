//! OCSP with OpenSSL as the responder: across takeovers and restarts, while the responder is down, and switched off.

use testbed_net::world::http::Server;
use testbed_net::world::ocsp::{Responder, name_responder, signer, url};

use crate::certificates::rules::with_remote;
use crate::prelude::*;

scenarios! {
    /// a revocation closes a tunnel after a kill and after a restart; nodes share statuses
    "ocsp::cluster" => cluster,
    /// certificate_urls decides what is fetched; a CRL stands in for a failed responder; a responder serves one CA of two
    "ocsp::certificate_urls" => certificate_urls,
    /// a responder and a CRL server that have never answered outlast an apply, a takeover and a restart
    "ocsp::never_answered" => never_answered,
}

const PORT: u16 = 8880;
const CRL_PORT: u16 = 8080;
/// A status is due after 30 s, and tunnels are checked every 30 s.
const TIMEOUT: Duration = Duration::from_secs(120);

fn cluster(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let (gateway, signer) = (certified_gateway(env, &root, Key::P256)?, signer(&root, "responder"));
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::wan(), &gateway, &Settings::default())?;
    fixture.cluster.any()?.apply(&with_remote(&gateway, "revocation = \"strict\""))?;
    let (place, dir) = ((&fixture.cluster.server, PORT), env.path("responder"));
    let responder = Responder::start(place, &dir, (&root, &signer), (&[1, 2, 3], &[4]))?;
    let present = |fixture: &ClusterFixture, serial: u8| {
        let own = root.issue_with(ALICE, &[ALICE], Key::P256, |params| name_responder(params, serial, PORT));
        fixture.client.load_exclusively(&Connection::ipv4_client(ALICE).with_certificate(&own, &root))
    };
    for (serial, what) in [(4, "a revoked certificate"), (5, "an unknown certificate")] {
        present(&fixture, serial)?;
        expect_login_refused(&fixture.client, fixture.cluster.any()?, REFUSED).context(what)?;
    }
    wait_urls_stored(&fixture, &[url(PORT)])?;

    // The new owner has never seen the certificate.
    present(&fixture, 1)?;
    fixture.client.initiate(ALICE)?;
    fixture.ping()?;
    let owner = fixture.owner()?;
    fixture.cluster.kill_and_settle(owner)?;
    responder.set(&[2, 3], &[1, 4])?;
    wait_no_sas(&fixture.client, fixture.cluster.any()?, TIMEOUT).context("after a kill")?;

    present(&fixture, 2)?;
    fixture.client.initiate(ALICE)?;
    fixture.cluster.kill_all()?;
    responder.set(&[3], &[1, 2, 4])?;
    fixture.cluster.restart_all()?;
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_served()?;
    wait_no_sas(&fixture.client, fixture.cluster.any()?, TIMEOUT).context("after a restart of all nodes")?;

    present(&fixture, 3)?;
    fixture.client.initiate(ALICE)?;
    let first = fixture.owner()?;
    drop(responder);
    let other = fixture.reconnect_until(|owner| Ok(owner != first)).context("while the responder is down")?;
    let text = fixture.cluster.node(other).wait_raised("ocsp-unavailable", "warning")?;
    expect_text(&text, &[url(PORT).as_str()])?;
    eventually(TIMEOUT, || {
        expect_text(&fixture.cluster.node(other).json(&["status"])?.to_string(), &["no OCSP status from"])
    })
}

/// Waits until every node has copied these URLs from the one that has learned them.
fn wait_urls_stored(fixture: &ClusterFixture, urls: &[String]) -> Result {
    eventually(TIMEOUT, || {
        for edge in fixture.cluster.present() {
            let file = fixture.cluster.node(edge).data_dir().join("revocations/ocsp/responders");
            let stored = String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).into_owned();
            ensure!(urls.iter().all(|url| stored.contains(url.as_str())), "{edge} has not learned {urls:?}");
        }
        Ok(())
    })
}

fn never_answered(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::wan(), &gateway, &Settings::default())?;
    let urls = [url(PORT), format!("{}/test.crl", url(CRL_PORT))];
    let own = root.issue_with(ALICE, &[ALICE], Key::P256, |params| {
        name_responder(params, 1, PORT);
        params.crl_distribution_points = vec![rcgen::CrlDistributionPoint { uris: vec![urls[1].clone()] }];
    });
    fixture.client.load_exclusively(&Connection::ipv4_client(ALICE).with_certificate(&own, &root))?;
    fixture.client.initiate(ALICE)?;
    let expect_warnings = |fixture: &ClusterFixture| {
        eventually(TIMEOUT, || {
            let health = fixture.cluster.node(fixture.owner()?).health()?;
            let text = health.get("revocations-missing").context("the owner does not warn")?;
            expect_text(text, &[urls[0].as_str(), urls[1].as_str()])
        })
    };
    expect_warnings(&fixture)?;
    wait_urls_stored(&fixture, &urls)?;

    let owner = fixture.owner()?;
    fixture.cluster.any()?.apply(&with_remote(&gateway, "revocation = \"relaxed\""))?;
    fixture.cluster.kill_and_settle(owner)?;
    expect_warnings(&fixture).context("after an apply and a takeover")?;

    fixture.cluster.kill_all()?;
    fixture.cluster.restart_all()?;
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_served()?;
    expect_warnings(&fixture).context("after a restart of all nodes")?;

    let (place, signer) = ((&fixture.cluster.server, PORT), signer(&root, "responder"));
    let _responder = Responder::start(place, &env.path("responder"), (&root, &signer), (&[], &[1]))?;
    // The next question would otherwise be due in five minutes.
    fixture.cluster.any()?.apply(&gateway.toml())?;
    wait_no_sas(&fixture.client, fixture.cluster.any()?, TIMEOUT).context("once the responder is up")
}

/// Each of alice's certificates is revoked, and names a responder and a CRL.
fn certificate_urls(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let connected = Connected::without_tunnel(env, &gateway)?;
    let Connected { client, node, world } = &connected;
    let (place, signer) = ((&world.server, PORT), signer(&root, "responder"));
    let _responder =
        Responder::start(place, &env.path("responder"), (&root, &signer), (&[8], &[1, 2, 3, 4, 5]))?;
    let crls = Server::start(&world.server, CRL_PORT)?;
    crls.publish("/test.crl", root.revoke(&[1, 2, 3, 4, 5], (now_s() - 60, now_s() + 3_600)));
    let configured = format!("ocsp.url = \"{}\"\n", url(PORT));
    // The last two columns count what has been fetched so far.
    for (serial, port, kinds, ocsp, is_admitted, statuses, has_crl) in [
        (1, PORT, "", "", true, 0.0, false),
        (2, PORT, "", configured.as_str(), false, 1.0, false),
        (3, PORT, "\"crl\", \"ocsp\"", "", false, 2.0, false),
        (4, PORT + 1, "\"ocsp\"", "", true, 2.0, false),
        (5, PORT + 1, "\"crl\", \"ocsp\"", "", false, 2.0, true),
    ] {
        let toml = gateway.toml().replace("[authorities.test]\n", &format!("[authorities.test]\n{ocsp}"));
        node.apply(&format!("certificate_urls = [{kinds}]\n{toml}"))?;
        let own = root.issue_with(ALICE, &[ALICE], Key::P256, |params| {
            name_responder(params, serial, port);
            let uris = vec![format!("{}/test.crl", url(CRL_PORT))];
            params.crl_distribution_points = vec![rcgen::CrlDistributionPoint { uris }];
        });
        client.load_exclusively(&Connection::client(ALICE).with_certificate(&own, &root))?;
        let attempt = match is_admitted {
            true => client.initiate(ALICE).and_then(|()| client.terminate(ALICE)),
            false => expect_login_refused(client, node, REFUSED),
        };
        attempt.context(format!("serial {serial}"))?;
        let asked = node.metric("pontoon_revocations_fetched_total", "ocsp-revoked").unwrap_or(0.0);
        let fetched = (asked, !crls.readers("/test.crl").is_empty());
        ensure!(fetched == (statuses, has_crl), "after serial {serial}, statuses and CRL are {fetched:?}");
    }
    tunnel_falls_back_to_crl(&connected, &gateway, &root, &crls)?;
    responder_of_issuing_ca(env, &connected, &gateway, &root)
}

/// The responder admits a peer, so that its login needs no CRL. A CRL that only this certificate names revokes it.
fn tunnel_falls_back_to_crl(
    Connected { client, node, .. }: &Connected,
    gateway: &Gateway,
    root: &Ca,
    crls: &Server,
) -> Result {
    // This forgets the CRL of the earlier certificates.
    node.apply(&format!("certificate_urls = []\n{}", gateway.toml()))?;
    eventually(TIMEOUT, || {
        let stored = std::fs::read_dir(node.data_dir().join("revocations")).context("revocations")?;
        let is_crl = |entry: std::fs::DirEntry| entry.path().extension().is_some_and(|it| it == "crl");
        ensure!(!stored.flatten().any(is_crl), "the CRL is still stored");
        Ok(())
    })?;
    node.apply(&gateway.toml())?;
    crls.publish("/other.crl", root.revoke(&[8], (now_s() - 30, now_s() + 3_600)));
    let own = root.issue_with(ALICE, &[ALICE], Key::P256, |params| {
        name_responder(params, 8, PORT);
        let uris = vec![format!("{}/other.crl", url(CRL_PORT))];
        params.crl_distribution_points = vec![rcgen::CrlDistributionPoint { uris }];
    });
    client.load_exclusively(&Connection::client(ALICE).with_certificate(&own, root))?;
    client.initiate(ALICE)?;
    wait_no_sas(client, node, TIMEOUT).context("a tunnel that only the CRL revokes")
}

/// The responder cannot answer for the root. That must not keep the node from asking it about the next peer.
fn responder_of_issuing_ca(env: &TestEnv, connected: &Connected, gateway: &Gateway, root: &Ca) -> Result {
    let Connected { client, node, world } = connected;
    let (issuing, port) = (root.intermediate("issuing", |_| {}), PORT + 2);
    let signer = signer(&issuing, "responder");
    let _responder =
        Responder::start((&world.server, port), &env.path("issuing"), (&issuing, &signer), (&[6], &[7]))?;
    let both = format!("{}{}", root.certificate, issuing.certificate);
    std::fs::write(env.path("certificates").join("authority.pem"), both).context("authority.pem")?;
    let configured = format!("[authorities.test]\nocsp.url = \"{}\"\n", url(port));
    node.apply(&gateway.toml().replace("[authorities.test]\n", &configured))?;
    let present = |serial| {
        let own = issuing.issue_numbered(ALICE, &[ALICE], serial);
        client.load_exclusively(&Connection::client(ALICE).with_certificate(&own, root))
    };
    present(6)?;
    client.initiate(ALICE)?;
    client.terminate(ALICE)?;
    present(7)?;
    expect_login_refused(client, node, REFUSED).context("a revoked certificate of the issuing CA")
}
