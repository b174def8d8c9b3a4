//! Key formats, P-521 and AES-192 against strongSwan; signature constraints, compared with strongSwan as the gateway;
//! pinned certificates.

use testbed_net::charon::Signatures;

use crate::certificates::connect;
use crate::prelude::*;

scenarios! {
    /// a P-521 key from PKCS #12, ECP-521, AES-192, and SHA-1 by name
    "certificates::algorithms" => algorithms,
    /// key strength and signature constraints admit the same clients as strongSwan
    "certificates::constraints" => constraints,
    /// pinned certificates, with and without a CA; new rules close a tunnel
    "certificates::pinned" => pinned,
}

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the configuration of `gateway` with further keys in `remote`.
pub(crate) fn with_remote(gateway: &Gateway, keys: &str) -> String {
    gateway.toml().replace("remote = { ", &format!("remote = {{ {keys}, "))
}

fn algorithms(env: &TestEnv) -> Result {
    let suites = [
        ("aes192gcm16-prfsha384-ecp521", "aes192gcm16-ecp521"),
        ("aes192-sha384-ecp521", "aes192-sha256"),
        ("aes256-sha1-modp2048", "aes256-sha1"),
    ];
    let root = Ca::root("test");
    let gateway = Gateway {
        ike: suites.map(|(ike, _)| ike.to_owned()).into(),
        esp: suites.map(|(_, esp)| esp.to_owned()).into(),
        ..certified_gateway(env, &root, Key::P256)?
    };
    let folder = env.path("certificates");
    let bundle = include_bytes!("../../../../crypto/tests/containers/rc2-3des.p12");
    std::fs::write(folder.join("gw.p12"), bundle).context("gw.p12")?;
    std::fs::write(folder.join("gw.pass"), "sésame\n").context("gw.pass")?;
    let passphrase = format!("gw.p12\", passphrase = {{ file = \"{}\" }}", folder.join("gw.pass").display());
    let toml = gateway.toml().replace("gw.pem", "gw.p12").replace("gw.key\"", &passphrase);
    let toml = toml.replace("id = \"gw\"", "id = \"gw.example.org\"");
    let alice = Connection {
        remote_id: "gw.example.org".to_owned(),
        own: Some(root.issue(ALICE, &[ALICE], Key::P521)),
        ca: Some(include_str!("../../../../crypto/tests/containers/ca.pem").to_owned()),
        ..Connection::client(ALICE)
    };
    for (signatures, scheme, suites) in [
        (Settings::default().signatures, "ECDSA_WITH_SHA512_DER", &suites[..]),
        (Signatures::Classic, "ECDSA-521 signature", &suites[..1]),
    ] {
        let connected =
            Connected::loaded(env, &gateway, &Settings { signatures, ..Settings::default() }, |it| it)?;
        connected.node.apply(&toml)?;
        for (ike, esp) in suites {
            connected.client.load(&alice.clone().suites(ike, esp))?;
            connected.client.initiate(ALICE).context(ike)?;
            connected.client.rekey_child(ALICE).context(esp)?;
            connected.client.rekey_ike(ALICE).context(ike)?;
            connected.ping().context(esp)?;
            connected.client.terminate(ALICE)?;
        }
        connected.client.expect_logged(&format!("(myself) with {scheme}"))?;
        connected.client.expect_logged(&format!("'gw.example.org' with {scheme}"))?;
    }
    Ok(())
}

/// The client's key, the constraint, and whether the client is admitted. The CA has a P-256 key and signs with SHA-256.
const CONSTRAINTS: [(Key, &str, bool); 10] = [
    (Key::Rsa, "rsa-2048-ecdsa-256", true),
    (Key::Rsa, "rsa-3072-ecdsa-256", false),
    (Key::Rsa, "rsa-2048", false),
    (Key::Rsa, "rsa-sha256", false),
    (Key::P384, "ecdsa-384", false),
    (Key::P384, "pubkey-sha256", false),
    (Key::P384, "pubkey-sha256-sha384", true),
    (Key::P384, "ike:pubkey-sha384", true),
    (Key::P256, "pubkey-sha512", false),
    (Key::Ed25519, "ecdsa-256", true),
];

fn constraints(env: &TestEnv) -> Result {
    let root = Ca::root("test");
    let try_all = |client: &Charon, configure: &dyn Fn(&str) -> Result| -> Result {
        for (key, constraint, is_admitted) in CONSTRAINTS {
            configure(constraint)?;
            client.load_exclusively(
                &Connection::client(ALICE).with_certificate(&root.issue(ALICE, &[ALICE], key), &root),
            )?;
            let mark = client.log_length();
            ensure!(client.initiate(ALICE).is_ok() == is_admitted, "{key:?} with {constraint}");
            match is_admitted {
                true => client.terminate(ALICE)?,
                false => client.wait_for_log(mark, REFUSED, TIMEOUT)?,
            }
        }
        Ok(())
    };
    {
        let world = World::new(env)?;
        let gateway = world.start_strongswan(&Settings::default())?;
        let client = Charon::start(&world.client, &world.path("reference"), &Settings::default())?;
        let own = Connection::gateway().with_certificate(&root.issue("gateway", &["gw"], Key::P256), &root);
        let configure = |it: &str| gateway.load(&Connection { signatures: it.to_owned(), ..own.clone() });
        try_all(&client, &configure).context("strongSwan as the gateway")?;
    }
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let connected = Connected::without_tunnel(env, &gateway)?;
    let configure =
        |it: &str| connected.node.apply(&with_remote(&gateway, &format!("signatures = \"{it}\"")));
    try_all(&connected.client, &configure)
}

fn pinned(env: &TestEnv) -> Result {
    let (root, foreign) = (Ca::root("test"), Ca::root("foreign"));
    let gateway = certified_gateway(env, &root, Key::P256)?;
    let connected = Connected::without_tunnel(env, &gateway)?;
    let Connected { client, node, .. } = &connected;
    let [listed, unlisted, without_ca] =
        [&root, &root, &foreign].map(|ca| ca.issue(ALICE, &[ALICE], Key::P256));
    let files = [("listed.pem", &*listed.certificate), ("without-ca.pem", &without_ca.certificate)];
    write_files(&env.path(""), &files)?;
    let files = files.map(|(name, _)| env.path(name));
    let pins = format!("cert = {files:?}");
    let present =
        |own: &Issued| client.load_exclusively(&Connection::client(ALICE).with_certificate(own, &root));
    node.apply(&with_remote(&gateway, &pins))?;
    present(&unlisted)?;
    expect_login_refused(client, node, REFUSED)?;
    present(&listed)?;
    connect(&connected).context("a pinned certificate")?;

    // Without a CA the gateway sends no certificate request, so the client sends no certificate.
    let toml = with_remote(&gateway, &pins);
    let authority =
        format!("[authorities.test]\nfile = {:?}\n", env.path("certificates").join("authority.pem"));
    ensure!(toml.contains(&authority), "{toml}");
    node.apply(&toml.replace(&authority, ""))?;
    present(&without_ca)?;
    let mark = client.log_length();
    connect(&connected).context("a pinned certificate without a CA")?;
    ensure!(!client.log_since(mark).contains("sending end entity cert"), "the client sent its certificate");

    present(&listed)?;
    for (kept, closed) in [
        (pins.clone(), format!("cert = {:?}", files[1])),
        ("signatures = \"ecdsa-256-sha256\"".to_owned(), "signatures = \"ecdsa-384\"".to_owned()),
    ] {
        node.apply(&gateway.toml())?;
        client.initiate(ALICE)?;
        node.apply(&with_remote(&gateway, &kept))?;
        client.rekey_ike(ALICE)?;
        connected.ping().context(&kept)?;
        node.apply(&with_remote(&gateway, &closed))?;
        wait_no_sas(client, node, TIMEOUT).context(closed)?;
    }
    Ok(())
}
