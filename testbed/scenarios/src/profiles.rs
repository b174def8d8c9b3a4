//! Client profiles: a real strongSwan connects with each generated `swanctl.conf`, unchanged, and independent parsers
//! read the other formats.

use std::os::unix::fs::PermissionsExt as _;

use crate::prelude::*;

scenarios! {
    /// a swanctl profile for a public CA still connects after a renewal by another intermediate
    "profiles::renewal" => renewal,
    /// strongSwan connects with generated files: passwords, certificates, EAP-TLS, PSK and PPK
    "profiles::swanctl" => swanctl,
    /// disabling or removing a user ends the access of the certificates in that user's profiles
    "profiles::removed_user" => removed_user,
    /// Python and OpenSSL read the Apple and Android profiles; names survive their escaping
    "profiles::formats" => formats,
}

/// A name and a password with the special characters of every format.
const AWKWARD: &str = "o'b \"<&]]>\" #}{ $(x) `\u{2018}é\u{2019}, a=b";
const PASSWORD: &str = "p\\n \"<&>\" #} é";

/// swanctl would decode this password if it were written as it is.
const HEX_PASSWORD: &str = "0x61626364656667";

/// Starts a gateway that has a connection for each method, and a CA that issues.
fn gateway(env: &TestEnv) -> Result<(World, Pontoon)> {
    let (world, root) = (World::new(env)?, Ca::root("test"));
    let own = root.issue("gateway", &["gw.example.org", "only.example.org"], Key::Rsa);
    let files: [(&str, &str); 7] = [
        ("ca.pem", &root.certificate),
        ("ca.key", &root.issuer().key().serialize_pem()),
        ("gw.pem", &own.certificate),
        ("gw.key", &own.key),
        ("awkward.pw", PASSWORD),
        ("alice.pw", HEX_PASSWORD),
        ("branch.ppk", "0123456789abcdef0123456789abcdef"),
    ];
    write_files(&env.path(""), &files)?;
    let (dir, awkward) = (env.path("").display().to_string(), json!(AWKWARD));
    let certified = |name: &str, id: &str, remote: &str, more: &str| {
        format!(
            r#"[connections.{name}]
local  = {{ id = "{id}", auth = "cert", cert = "{dir}gw.pem", key = "{dir}gw.key" }}
remote = {{ {remote} }}
pool   = "all"
children.net.local_ts = ["{NET}", "{NET6}"]
{more}
"#
        )
    };
    let connections = [
        certified("tls", "gw.example.org", r#"id = "*@tls.org", auth = "eap-tls""#, ""),
        certified("only", "only.example.org", r#"id = "*@only.org", auth = "eap-tls""#, "eap_only = true"),
        certified("cert", "gw.example.org", r#"id = "*@cert.org", auth = "cert""#, ""),
        certified("subject", "gw.example.org", r#"id = "CN=laptop", auth = "cert""#, ""),
        certified("staff", "gw.example.org", r#"id = "*", auth = "eap-mschapv2""#, ""),
    ];
    let toml = format!(
        r#"version = 1
authorities.test = {{ file = "{dir}ca.pem", key = "{dir}ca.key" }}
pools.all = {{ addresses = ["{POOL}", "{POOL6}"], dns = ["10.10.0.53"], domains = ["corp.example.org"] }}
secrets.awkward = {{ ids = [{awkward}], eap = {{ file = "{dir}awkward.pw" }} }}
secrets.branch = {{ ids = ["branch"], psk = {{ file = "clients.psk" }} }}
secrets.quantum = {{ ids = ["q1"], ppk = {{ file = "{dir}branch.ppk" }} }}

{}
[connections."psk.v2"]
local  = {{ id = "gw", auth = "psk" }}
remote = {{ id = "branch", auth = "psk" }}
ppk    = {{ id = "q1", required = true }}
pool   = "all"
children.include.local_ts = ["{NET}"]
children."v.6".local_ts = ["{NET6}"]
"#,
        connections.concat()
    );
    let node = Pontoon::start(&world, &toml)?;
    node.cli_ok(&["user", "add", "alice", "--password-file", &format!("{dir}alice.pw")])?;
    Ok((world, node))
}

/// Writes a profile into the directory `out`, and returns the command's JSON.
fn profile(node: &Pontoon, out: &Path, (user, client): (&str, &str), more: &[&str]) -> Result<Value> {
    std::fs::create_dir_all(out)?;
    let out = out.to_string_lossy();
    let done = node.json(&[&["profile", user, "--for", client, "--out", &out], more].concat())?;
    for file in [&done["file"], &done["key_file"]].into_iter().filter_map(Value::as_str) {
        let mode = std::fs::metadata(file)?.permissions().mode() & 0o777;
        ensure!(done["has_secret"] == false || mode == 0o600, "{file} has a secret and mode {mode:o}");
    }
    Ok(done)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn renewal(env: &TestEnv) -> Result {
    Charon::require_passwords()?;
    exec::require("swanctl")?;
    let ((world, mut node), public) = (gateway(env)?, Ca::root("public"));
    let [bundle, cert, key, password] = ["bundle.pem", "fullchain.pem", "privkey.pem", "alice.pw"]
        .map(|name| env.path(name).display().to_string());
    let damaged = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    std::fs::write(&bundle, format!("{damaged}{}", public.certificate))?;
    node.supervise(vec![("SSL_CERT_FILE", bundle)]);
    node.stop()?;
    node.restart_and_wait()?;
    let renew = |issuer: &str| {
        let ca = public.intermediate(issuer, |_| {});
        let names = ["gw.example.org", "only.example.org"];
        let own =
            ca.issue_with("", &names, Key::P256, |params| params.distinguished_name = Default::default());
        std::fs::write(&cert, own.certificate + &ca.certificate)?;
        std::fs::write(&key, own.key)?;
        node.cli_ok(&["config", "certificate", "--cert", &cert, "--key", &key])
    };
    renew("first")?;
    let done = profile(&node, &env.path("profile"), (ALICE, "swanctl"), &["--password-file", &password])?;
    renew("second")?;
    let client = world.start_client(&Settings { passwords: true, ..Settings::default() })?;
    client.swanctl(&["--load-all", "--clear", "--noprompt", "--file", text(&done["file"])])?;
    client.swanctl(&["--initiate", "--ike", text(&done["name"]), "--child", "net", "--timeout", "30"])?;
    world.ping(SERVER.into(), 3)
}

fn removed_user(env: &TestEnv) -> Result {
    const TIMEOUT: Duration = Duration::from_secs(40);
    Charon::require_passwords()?;
    exec::require("swanctl")?;
    let (world, node) = gateway(env)?;
    let client = world.start_client(&Settings { passwords: true, ..Settings::default() })?;
    // The CA has existed before the cluster, so only the administrator knows that it has issued nothing to users.
    node.wait_health("certificates-uncompared", Some("may lack"), TIMEOUT)?;
    node.cli_ok(&["pki", "list", "--dir", &env.path("").display().to_string()])?;
    node.wait_health("certificates-uncompared", None, TIMEOUT)?;
    for (user, connection) in [("laptop", "subject"), ("Carol@tls.org", "tls")] {
        let done = profile(&node, &env.path(connection), (user, "linux"), &["--connection", connection])?;
        client.swanctl(&["--load-all", "--clear", "--noprompt", "--file", text(&done["file"])])?;
        let name = text(&done["name"]);
        let connect = || client.swanctl(&["--initiate", "--ike", name, "--child", "net", "--timeout", "30"]);
        expect_exit(&node, &["user", "remove", user], NOT_FOUND, "pontoon pki revoke")?;
        node.cli_ok(&["user", "add", user, "--generate"])?;
        expect_text(&node.cli_ok(&["access", user])?, &[&format!("connection {connection},")])?;
        for (command, revoked, cause) in
            [("disable", Value::Null, "user-disabled"), ("remove", json!([done["serial"]]), "cert-revoked")]
        {
            node.cli_ok(&["user", "enable", user])?;
            connect()?;
            client.rekey_ike(name)?;
            let ended = node.json(&["user", command, user])?;
            ensure!(
                ended["closed"] == 1 && ended["revoked"] == revoked && ended["notices"] == json!([]),
                "{ended}"
            );
            wait_no_sas(&client, &node, TIMEOUT)?;
            ensure!(connect().is_err(), "{user} was admitted after {command}");
            eventually(TIMEOUT, || expect_text(&node.cli_ok(&["diagnose", user])?, &[cause]))?;
        }
    }
    expect_exit(&node, &["access", "carol@tls.org"], NOT_FOUND, "revoked")?;
    expect_text(&node.cli_ok(&["access", "dora@tls.org"])?, &["connection tls would admit", "no record"])?;
    node.cli_ok(&["user", "add", "branch", "--generate"])?;
    for command in ["disable", "remove"] {
        expect_text(
            &node.cli_ok(&["user", command, "branch"])?,
            &["psk.v2 still admits branch with a pre-shared key"],
        )?;
    }
    for kind in ["ios", "macOS"] {
        ensure!(profile(&node, &env.path(kind), (ALICE, kind), &[])?["client"] == "apple", "--for {kind}");
    }
    Ok(())
}

fn swanctl(env: &TestEnv) -> Result {
    Charon::require_passwords()?;
    exec::require("swanctl")?;
    let (world, node) = gateway(env)?;
    let settings = Settings { passwords: true, ..Settings::default() };
    let client = world.start_client(&settings)?;
    let [alice, awkward] = ["alice.pw", "awkward.pw"].map(|name| env.path(name).display().to_string());
    let cases = [
        ("alice", ["--password-file", &alice], "staff"),
        (AWKWARD, ["--password-file", &awkward], "staff"),
        ("bob@cert.org", ["--connection", "cert"], "cert"),
        ("laptop", ["--connection", "subject"], "subject"),
        ("carol@tls.org", ["--connection", "tls"], "tls"),
        ("dave@only.org", ["--connection", "only"], "only"),
        ("branch", ["--connection", "psk.v2"], "psk.v2"),
    ];
    for (at, (user, flags, connection)) in cases.into_iter().enumerate() {
        let done = profile(&node, &env.path(&format!("profile-{at}")), (user, "swanctl"), &flags)?;
        let name = text(&done["name"]);
        let run = || -> Result {
            client.swanctl(&["--load-all", "--clear", "--noprompt", "--file", text(&done["file"])])?;
            for child in done["children"].as_array().context("no children")? {
                let child = text(&child["name"]);
                client.swanctl(&["--initiate", "--ike", name, "--child", child, "--timeout", "30"])?;
            }
            world.ping(SERVER.into(), 3)?;
            world.ping(SERVER6.into(), 3)?;
            let sas = node.sas()?;
            ensure!(sas.len() == 1 && sas[0]["connection"] == connection, "the gateway has {sas:?}");
            if at == 0 {
                check_rekeys(&node, &client, name)?;
                world.ping(SERVER.into(), 3)?;
            }
            client.terminate(name)
        };
        run().map_err(|stop| format!("{user}: {stop}\n{}", exec::tail(&client.log(), 30)))?;
    }
    client.expect_logged("allow mutual EAP-only authentication")?;
    client.expect_logged("using PPK for PPK_ID 'q1'")?;
    ensure!(!node.log().contains(HEX_PASSWORD), "the password is in the gateway's log");
    Ok(())
}

/// A mismatch of the groups for perfect forward secrecy would appear only at a rekey.
fn check_rekeys(node: &Pontoon, client: &Charon, name: &str) -> Result {
    client.rekey_child(name)?;
    client.rekey_ike(name)?;
    let old = client.only_sa(name)?;
    node.cli_ok(&["rekey", &old.child()?.spi_out])?;
    client.wait_child_replaced(&old, Duration::from_secs(20))
}

/// Prints a profile as JSON. Each embedded certificate or container goes to a file, whose name replaces it.
const READER: &str = r#"
import base64, json, plistlib, sys, uuid
path = sys.argv[1]
def save(data):
    name = f"{path}.{len(data)}.der"
    open(name, "wb").write(data)
    return name
if path.endswith(".sswan"):
    profile = json.load(open(path, encoding="utf-8"))
    uuid.UUID(profile["uuid"])
    for side, key in ("remote", "cert"), ("local", "p12"):
        if key in profile[side]:
            profile[side][key] = save(base64.b64decode(profile[side][key], validate=True))
else:
    profile = plistlib.load(open(path, "rb"))
    payloads = [profile] + profile["PayloadContent"]
    assert len({uuid.UUID(payload["PayloadUUID"]) for payload in payloads}) == len(payloads)
print(json.dumps(profile, default=save))
"#;

fn parse(done: &Value) -> Result<Value> {
    let output = exec::run(Command::new("python3").args(["-c", READER, text(&done["file"])]))?;
    serde_json::from_str(&output).context(&output)
}

/// Checks the values at JSON pointers.
fn expect(document: &Value, expected: Value) -> Result {
    for (pointer, value) in expected.as_object().context("no object")? {
        let found = document.pointer(pointer).unwrap_or(&Value::Null);
        ensure!(found == value, "{pointer} is {found}, not {value}, in {document}");
    }
    Ok(())
}

fn openssl(arguments: &[&str], wanted: &[&str]) -> Result {
    let output = exec::run(Command::new("openssl").args(arguments))?;
    let compact = output.replace(" = ", "=");
    ensure!(
        wanted.iter().all(|it| compact.contains(it)),
        "openssl {} does not show {wanted:?}",
        arguments[0]
    );
    Ok(())
}

fn check_ca(file: &Value) -> Result {
    openssl(&["x509", "-inform", "der", "-noout", "-subject", "-in", text(file)], &["CN=test"])
}

fn check_container(file: &Value, done: &Value) -> Result {
    let passphrase = format!("{}.pass", text(file));
    std::fs::write(&passphrase, text(&done["passphrase"]))?;
    let arguments = ["pkcs12", "-nodes", "-in", text(file), "-passin", &format!("file:{passphrase}")];
    openssl(&arguments, &[&format!("subject=CN={}", text(&done["user"])), "BEGIN PRIVATE KEY"])
}

fn formats(env: &TestEnv) -> Result {
    exec::require("python3")?;
    exec::require("openssl")?;
    let (_world, node) = gateway(env)?;
    let (out, password) = (env.path("profiles"), env.path("awkward.pw").display().to_string());
    let write = |user: &str, client: &str, more: &[&str]| profile(&node, &out, (user, client), more);

    let apple = parse(&write(AWKWARD, "apple", &["--password-file", &password])?)?;
    let suite = json!({ "EncryptionAlgorithm": "AES-256-GCM", "IntegrityAlgorithm": "SHA2-256", "DiffieHellmanGroup": 31 });
    let mut with_ml_kem = suite.clone();
    with_ml_kem["PostQuantumKeyExchangeMethods"] = json!([36]);
    let vpn = json!({
        "/PayloadType": "com.apple.vpn.managed",
        "/IKEv2/RemoteAddress": SERVICE,
        "/IKEv2/RemoteIdentifier": "gw.example.org",
        "/IKEv2/ExtendedAuthEnabled": 1,
        "/IKEv2/AuthName": AWKWARD,
        "/IKEv2/AuthPassword": PASSWORD,
        "/IKEv2/IKESecurityAssociationParameters": with_ml_kem,
        "/IKEv2/AllowPostQuantumKeyExchangeFallback": 1,
        "/IKEv2/ChildSecurityAssociationParameters": suite,
        "/DNS/ServerAddresses": ["10.10.0.53"],
        "/DNS/SupplementalMatchDomains": ["corp.example.org"],
    });
    expect(&apple["PayloadContent"][0], vpn)?;
    check_ca(&apple["PayloadContent"][1]["PayloadContent"])?;

    let done = write("carol@tls.org", "apple", &["--connection", "tls"])?;
    let payloads = &parse(&done)?["PayloadContent"];
    let vpn = json!({ "/PayloadCertificateUUID": payloads[2]["PayloadUUID"], "/ExtendedAuthEnabled": 1, "/AuthName": null });
    expect(&payloads[0]["IKEv2"], vpn)?;
    check_container(&payloads[2]["PayloadContent"], &done)?;

    let payloads = &parse(&write("branch", "apple", &["--connection", "psk.v2"])?)?["PayloadContent"];
    expect(
        &payloads[0]["IKEv2"],
        json!({ "/AuthenticationMethod": "SharedSecret", "/SharedSecret": PSK, "/PPKIdentifier": "q1" }),
    )?;

    let android = parse(&write(AWKWARD, "android", &["--password-file", &password])?)?;
    let expected = json!({
        "/type": "ikev2-eap",
        "/remote/addr": SERVICE,
        "/remote/id": "gw.example.org",
        "/local": { "eap_id": AWKWARD, "shared_secret": PASSWORD },
        "/split-tunneling/subnets": [NET, NET6],
        "/dns-servers": ["10.10.0.53"],
    });
    expect(&android, expected)?;
    check_ca(&android["remote"]["cert"])?;

    let done = write("bob@cert.org", "android", &["--connection", "cert"])?;
    let android = parse(&done)?;
    expect(&android, json!({ "/type": "ikev2-cert", "/local/id": "bob@cert.org" }))?;
    check_container(&android["local"]["p12"], &done)?;

    for (user, connection, expected) in [
        (AWKWARD, "staff", "-DestinationPrefix 'fd00:10::/64'"),
        ("carol@tls.org", "tls", "New-EapConfiguration -Tls"),
        ("laptop", "subject", "-AuthenticationMethod MachineCertificate"),
        ("laptop", "subject", "-MachineCertificateIssuerFilter $issuer"),
    ] {
        let script =
            std::fs::read_to_string(text(&write(user, "windows", &["--connection", connection])?["file"]))?;
        ensure!(script.contains(expected) && script.contains("-ServerAddress 'gw.example.org'"), "{script}");
    }
    check_refusals(env, &node)
}

fn check_refusals(env: &TestEnv, node: &Pontoon) -> Result {
    let [other, fresh] = ["ca.key", "fresh.conf"].map(|name| env.path(name).display().to_string());
    for (user, out, code, expected) in [
        ("alice", &other, 2, "is not a profile"),
        ("nobody", &fresh, 5, "there is no user nobody"),
        ("bob@cert.org", &fresh, 2, "--connection"),
        ("alice", &fresh, 0, "The password is missing"),
        ("alice", &fresh, 0, "wrote"),
    ] {
        let output = node.cli(&["profile", user, "--for", "swanctl", "--out", out])?;
        let shown = format!("{}{}", output.stdout, output.stderr);
        ensure!(output.code == Some(code) && shown.contains(expected), "{user} to {out}: {output:?}");
    }
    Ok(())
}
