//! EAP-TLS against strongSwan, without a RADIUS server: valid and invalid certificates, the owner killed during and
//! after the handshake, and EAP-only authentication.
//!
//! strongSwan uses TLS 1.2 here. With TLS 1.3, versions before 5.9.10 derive a key that differs from RFC 9190, and fail
//! on the server's success indication.

use crate::certificates::unacceptable;
use crate::eap::mschapv2::{kill_after, settings};
use crate::prelude::*;

scenarios! {
    /// EAP-TLS: rekeys, owners killed during and after the handshake, invalid certificates
    "eap::tls" => certificates,
    /// EAP-TLS alone authenticates both sides
    "eap::only" => eap_only_authentication,
}

/// The name that the client expects of the TLS server, which is the gateway itself.
const GATEWAY: &str = "gw";

fn gateway(env: &TestEnv, root: &Ca, eap_only: bool) -> Result<Gateway> {
    let own = root.issue("gateway", &[GATEWAY], Key::Rsa);
    let certified = CertificateAuth::new(env.path("certificates"), &own, root)?.with_eap_tls(eap_only);
    Ok(Gateway { certified: Some(certified), ..Gateway::default() })
}

fn client(own: &Issued, root: &Ca) -> Connection {
    Connection::client(ALICE).with_certificate(own, root).with_eap_tls(GATEWAY)
}

fn certificates(env: &TestEnv) -> Result {
    Charon::require_passwords()?;
    let root = Ca::root("test");
    // Large enough that each client message is one packet.
    let settings = Settings { fragment_size: 1_280, ..settings() };
    let mut fixture =
        ClusterFixture::loaded(env, ClusterSpec::default(), &gateway(env, &root, false)?, &settings)?;
    for key in [Key::Rsa, Key::P256] {
        fixture.client.load(&client(&root.issue("alice", &[ALICE], key), &root))?;
        fixture.client.initiate(ALICE).context(format!("{key:?}"))?;
        fixture.ping()?;
        fixture.client.rekey_ike(ALICE)?;
        fixture.client.rekey_child(ALICE)?;
        fixture.ping()?;
        fixture.client.terminate(ALICE)?;
    }
    check_invalid_certificates(&fixture, &root)?;
    fixture.client.load_exclusively(&client(&root.issue("alice", &[ALICE], Key::P256), &root))?;
    // Identity, ClientHello, two acknowledgements, certificate, acknowledgement, AUTH.
    for answered in env.choose(&[3, 5][..], &[1, 2, 3, 4, 5, 6]) {
        kill_after(&mut fixture, *answered).context(format!("after {answered} messages"))?;
    }
    fixture.client.initiate(ALICE)?;
    fixture.ping()?;
    let (mark, owner) = (fixture.client.log_length(), fixture.owner()?);
    fixture.cluster.kill(owner)?;
    eventually(Duration::from_secs(10), || fixture.ping())?;
    let log = fixture.client.log_since(mark);
    ensure!(!log.contains("initiating IKE_SA"), "the client had to reconnect:\n{log}");
    fixture.client.rekey_ike(ALICE)?;
    fixture.ping()
}

fn check_invalid_certificates(fixture: &ClusterFixture, root: &Ca) -> Result {
    // In EAP-TLS, charon sends no certificate that lacks its identity.
    let causes = ["cert-untrusted", "cert-expired", "cert-missing"];
    for ((what, own), cause) in unacceptable(root, &Ca::root("other")).into_iter().zip(causes) {
        // Force the identity, as an attacker would. charon otherwise falls back to the certificate's subject.
        let impostor = Connection { local_id: format!("fqdn:{ALICE}"), ..client(&own, root) };
        fixture.client.load_exclusively(&impostor)?;
        expect_login_refused(&fixture.client, fixture.cluster.any()?, "").context(what)?;
        expect_diagnosis(fixture.cluster.any()?, cause).context(what)?;
    }
    Ok(())
}

fn eap_only_authentication(env: &TestEnv) -> Result {
    Charon::require_passwords()?;
    let root = Ca::root("test");
    let connected =
        Connected::loaded(env, &gateway(env, &root, true)?, &settings(), |connection| connection)?;
    let own = root.issue("alice", &[ALICE], Key::P256);
    let alice = Connection { eap_only: true, ..client(&own, &root) };
    // charon keeps every CA that it has loaded, so test the wrong one first.
    let other = Ca::root("other").certificate;
    connected.client.load(&Connection { ca: Some(other), ..alice.clone() })?;
    expect_login_refused(&connected.client, &connected.node, "").context("an untrusted gateway")?;
    expect_diagnosis(&connected.node, "gateway-rejected")?;

    connected.client.load(&alice)?;
    connected.client.initiate(ALICE)?;
    connected.ping()?;
    connected.client.expect_logged("allow mutual EAP-only authentication")?;
    connected.client.rekey_ike(ALICE)?;
    connected.ping()
}
