//! Certificate authentication against strongSwan, with small fragments: every key type, PSK on one side and a
//! certificate on the other, and certificates that must be rejected.

pub(crate) mod certbot;
pub(crate) mod peer_rules;
pub(crate) mod pki;
pub(crate) mod rules;

use testbed_net::charon::Signatures;

use crate::prelude::*;

scenarios! {
    /// RSA, ECDSA and Ed25519 on both sides, in fragments
    "certificates::connect" => keys,
    /// authentication methods 1, 9 and 10 on both sides, and RSA-PSS
    "certificates::signatures" => signatures,
    /// a wrong CA, an expired certificate, a mismatched identity
    "certificates::untrusted" => invalid_certificates,
}

/// Returns settings with fragments that fit any IPv4 path, so that a certificate needs several.
fn small_fragments() -> Settings {
    Settings { fragment_size: 576, ..Settings::default() }
}

fn keys(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let middle = root.intermediate("clients", |_| {});
    let first = certified_gateway(env, &root, Key::Rsa)?;
    let connected = Connected::loaded(env, &first, &small_fragments(), |connection| connection)?;
    for (ours, clients) in
        [(Key::Rsa, Key::P256), (Key::P256, Key::P384), (Key::P384, Key::Ed25519), (Key::Ed25519, Key::Rsa)]
    {
        let what = format!("gateway key {ours:?}, client key {clients:?}");
        let gateway = certified_gateway(env, &root, ours)?;
        let mut own = middle.issue("alice", &[ALICE], clients);
        own.certificate.push_str(&middle.certificate);
        connected.node.apply(&gateway.toml())?;
        connected.client.load(&Connection::client(ALICE).with_certificate(&own, &root))?;
        connect(&connected).context(&what)?;
    }
    connected.client.expect_logged("splitting IKE message")?;
    connected.client.expect_logged("reassembled fragmented IKE message")?;
    mixed_authentication(env, &root, &connected)
}

fn signatures(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    for (signatures, key, clients, ours) in [
        (Signatures::Classic, Key::Rsa, "RSA signature", "RSA signature"),
        (Signatures::Classic, Key::P256, "ECDSA-256 signature", "ECDSA-256 signature"),
        (Signatures::Classic, Key::P384, "ECDSA-384 signature", "ECDSA-384 signature"),
        (Signatures::Pss, Key::Rsa, "RSA_EMSA_PSS", "RSA_EMSA_PKCS1"),
    ] {
        let (gateway, settings) =
            (certified_gateway(env, &root, key)?, Settings { signatures, ..small_fragments() });
        let own = root.issue("alice", &[ALICE], key);
        let connected = Connected::loaded(env, &gateway, &settings, |it| it.with_certificate(&own, &root))?;
        connect(&connected).context(clients)?;
        connected.client.expect_logged(&format!("(myself) with {clients}"))?;
        connected.client.expect_logged(&format!("'gw' with {ours}"))?;
    }
    Ok(())
}

/// Authenticates one side by certificate and the other by PSK.
fn mixed_authentication(env: &TestEnv, root: &Ca, connected: &Connected) -> Result {
    let alice = root.issue("alice", &[ALICE], Key::P256);
    for clients in [false, true] {
        let mut gateway = certified_gateway(env, root, Key::Rsa)?;
        let mut connection = Connection::client(ALICE).with_certificate(&alice, root);
        if let Some(certified) = &mut gateway.certified {
            (certified.gateway, certified.clients) = (!clients, clients);
        }
        match clients {
            true => connection.ca = None,
            false => connection.own = None,
        }
        connected.node.apply(&gateway.toml())?;
        connected.client.load(&connection)?;
        connect(connected).context(if clients { "only the client" } else { "only the gateway" })?;
    }
    Ok(())
}

/// Connects alice, pings the server and disconnects.
pub(crate) fn connect(connected: &Connected) -> Result {
    connected.client.initiate(ALICE)?;
    connected.ping()?;
    connected.client.terminate(ALICE)
}

/// Returns certificates that a gateway that trusts only `root` must not accept from alice, each with the reason.
pub(crate) fn unacceptable(root: &Ca, other: &Ca) -> [(&'static str, Issued); 3] {
    let expired = root.issue_with("alice", &[ALICE], Key::P256, |params| {
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    });
    [
        ("issued by another CA", other.issue("alice", &[ALICE], Key::P256)),
        ("expired", expired),
        ("issued to another identity", root.issue("bob", &["bob"], Key::P256)),
    ]
}

fn invalid_certificates(env: &TestEnv) -> Result {
    let (root, other) = (Ca::root("test"), Ca::root("test"));
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let connected = Connected::loaded(env, &gateway, &small_fragments(), |connection| connection)?;
    for (what, own) in unacceptable(&root, &other) {
        let mut connection = Connection::client(ALICE).with_certificate(&own, &root);
        // Force the identity, as an attacker would. charon otherwise falls back to the certificate's subject.
        connection.local_id = format!("fqdn:{ALICE}");
        connected.client.load(&connection)?;
        expect_login_refused(&connected.client, &connected.node, REFUSED).context(what)?;
    }
    let own = root.issue("alice", &[ALICE], Key::P256);
    connected.client.load(&Connection::client(ALICE).with_certificate(&own, &root))?;
    connect(&connected)
}
