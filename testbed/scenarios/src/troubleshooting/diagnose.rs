//! `pontoon diagnose` with misconfigured strongSwan clients, against a cluster that has PSK, certificate and EAP
//! connections side by side. Each client is diagnosed from another node.

use crate::prelude::*;

scenarios! {
    /// any node names the true cause for each kind of misconfigured client, also after a flood
    "troubleshooting::diagnose" => diagnose,
}

const PASSWORD: &str = "through the looking-glass";
/// Longer than the life of a half-open SA.
const TIMEOUT: Duration = Duration::from_secs(50);
/// Time for a client that gets no response to send its request.
const UNANSWERED: Duration = Duration::from_secs(2);
/// An IKE suite that the gateway does not accept.
const CBC: &str = "aes128-sha256-modp2048";
const REFUSALS: &str = "pontoon_ike_refusals_total";

/// A client, the cause of its failure, and parts of what it offers and what the gateway accepts.
type Case = (Connection, &'static str, &'static str, &'static str);

fn diagnose(env: &TestEnv) -> Result {
    Charon::require_passwords()?;
    let root = Ca::root("Corp CA");
    let mut cluster = Cluster::start(env, ClusterSpec::default(), &gateway(env, &root)?)?;
    let settings = Settings { passwords: true, ..Settings::default() };
    let charon = cluster.start_client(&settings)?;
    let (edges, address) = (cluster.present(), CLIENT.to_string());

    // First, because it is reported only when its half-open SA expires.
    cluster.fabric.add_rule("iifname out-client udp dport 4500 drop")?;
    fail(&charon, &client("walled@psk.example.org"), UNANSWERED)?;
    cluster.heal()?;
    connect(&charon, &client("first@lab.example.org"))?;

    for (turn, (client, cause, offered, accepted)) in cases(&root).into_iter().enumerate() {
        let peer = if ["ikev1", "ike-proposal"].contains(&cause) { &address } else { &client.local_id };
        // charon does not retransmit its AUTHENTICATION_FAILED, so a lost packet needs another attempt.
        let attempt = eventually(TIMEOUT, || {
            fail(&charon, &client, if client.ikev1 { UNANSWERED } else { TIMEOUT })?;
            eventually(UNANSWERED, || find(&cluster, edges[turn % edges.len()], peer, cause))
        })?;
        for (field, part) in [("offered", offered), ("accepted", accepted), ("fix", " ")] {
            expect_text(attempt[field].as_str().unwrap_or_default(), &[part]).context(&attempt)?;
        }
        let log = cluster.node(Edge::named(attempt["node"].as_str().context("a node")?)?).log();
        ensure!(log.contains(&format!("cause={cause}")), "the node did not log {attempt}");
    }

    // A repeat is counted, and the success after the correction comes first.
    let (anna, node) = (client("anna@psk.example.org"), cluster.node(edges[0]));
    fail(&charon, &Connection { psk: "a guess".into(), ..anna.clone() }, TIMEOUT)?;
    connect(&charon, &anna)?;
    eventually(TIMEOUT, || {
        let attempts = &node.json(&["diagnose", "anna"])?["attempts"];
        ensure!(attempts[0]["cause"].is_null() && attempts[1]["count"].as_u64() >= Some(2), "{attempts}");
        Ok(())
    })?;
    let unknown = node.cli(&["diagnose", "nobody"])?;
    ensure!(unknown.code == Some(5) && unknown.stdout.contains("UDP 500"), "{unknown:?}");
    eventually(TIMEOUT, || find(&cluster, edges[1], &address, "no-ike-auth"))?;
    for (arguments, part) in [
        (&["diagnose"][..], "pool-full"),
        (&["diagnose", "mallory"][..], "pontoon user add mallory"),
        (&["diagnose", "karl"][..], "to 172.16.0.0/12"),
        (&["-o", "tsv", "diagnose", "jana"][..], "\taes256-sha512\taes128gcm16\t"),
    ] {
        expect_text(&node.cli_ok(arguments)?, &[part])?;
    }

    flood(&cluster)?;
    eventually(TIMEOUT, || find(&cluster, edges[2], "anna", "psk-wrong"))?;
    cluster.kill(edges[2])?;
    let missing = &cluster.node(edges[0]).json(&["diagnose"])?["missing_nodes"];
    ensure!(missing[0]["node"] == cluster.node(edges[2]).name(), "{missing}");
    Ok(())
}

fn cases(root: &Ca) -> Vec<Case> {
    let other = Ca::root("Other CA");
    let user = |name: &str, password: &str, ca: &Ca| client(name).with_password(name, password, ca);
    let certified = |name: &str, issuer: &Ca, trusted: &Ca, year: i32| {
        let id = format!("{name}@cert.example.org");
        let own = issuer.issue_with(name, &[id.as_str()], Key::P256, |params| {
            params.not_before = rcgen::date_time_ymd(2020, 1, 1);
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
        });
        client(&id).with_certificate(&own, trusted)
    };
    let psk = |name: &str| client(&format!("{name}@psk.example.org"));
    let corp = "CA \"O=Example, CN=Corp CA\"";
    vec![
        // These two come before charon has loaded the gateway's CA.
        (user("dora", PASSWORD, &other), "gateway-rejected", "", corp),
        (certified("emil", root, &other, 2090), "gateway-rejected", "", corp),
        (Connection { psk: "a guess".into(), ..psk("anna") }, "psk-wrong", "auth psk", "*@psk.example.org"),
        (certified("bert", &other, root, 2090), "cert-untrusted", "CN=Other CA", corp),
        (certified("cleo", root, root, 2021), "cert-expired", "to 2021-01-01", corp),
        (user("alice", "wonderland", root), "password-wrong", "id alice", "auth eap-mschapv2"),
        (user("mallory", PASSWORD, root), "user-unknown", "id mallory", "auth eap-mschapv2"),
        (client("finn@elsewhere.org"), "identity-unknown", "id finn@elsewhere.org", "auth psk"),
        (client("gina@cert.example.org"), "auth-method", "auth psk", "auth cert"),
        (
            Connection { remote_id: "vpn".into(), ..psk("hugo") },
            "gateway-id",
            "gateway id vpn",
            "gateway id gw",
        ),
        (psk("ines").suites(CBC, ESP), "ike-proposal", "aes128-sha256-prfsha256-modp2048", IKE),
        (psk("jana").suites(IKE, "aes256-sha512"), "esp-proposal", "aes256-sha512", ESP),
        (
            Connection { remote_ts: vec!["172.16.0.0/12".into()], ..psk("karl") },
            "selectors",
            "172.16.0.0/12",
            NET,
        ),
        (client("second@lab.example.org"), "pool-full", "an IPv4 address", "pool lab"),
        (Connection { vips: Vec::new(), ..psk("lena") }, "address-not-requested", "no address", "pool staff"),
        (Connection { ikev1: true, ..psk("mona").suites(CBC, ESP) }, "ikev1", "main mode", "IKEv2"),
    ]
}

fn gateway(env: &TestEnv, root: &Ca) -> Result<String> {
    let own = root.issue("gateway", &["gw"], Key::P256);
    let write = |name: &str, text: &str| -> Result<String> {
        std::fs::write(env.path(name), text).context(name)?;
        Ok(env.path(name).display().to_string())
    };
    let (certificate, key) = (write("gw.pem", &own.certificate)?, write("gw.key", &own.key)?);
    let (ca, password) = (write("ca.pem", &root.certificate)?, write("alice.pw", PASSWORD)?);
    let by_certificate = format!(r#""cert", cert = "{certificate}", key = "{key}""#);
    let mut toml = format!(
        r#"version = 1
authorities.corp.file = "{ca}"
pools.staff.addresses = "{POOL}"
pools.lab.addresses = "10.98.0.1/32"
secrets.sites = {{ ids = ["*"], psk = {{ file = "clients.psk" }} }}
secrets.alice = {{ ids = ["alice"], eap = {{ file = "{password}" }} }}
"#
    );
    for (name, local, id, auth, pool) in [
        ("phones", "\"psk\"", "*@psk.example.org", "psk", "staff"),
        ("lab", "\"psk\"", "*@lab.example.org", "psk", "lab"),
        ("laptops", by_certificate.as_str(), "*@cert.example.org", "cert", "staff"),
        ("users", by_certificate.as_str(), "*", "eap-mschapv2", "staff"),
    ] {
        toml += &format!(
            r#"
[connections.{name}]
local  = {{ id = "gw", auth = {local} }}
remote = {{ id = "{id}", auth = "{auth}" }}
ike    = ["{IKE}"]
pool   = "{pool}"
children.net = {{ local_ts = ["{NET}"], esp = ["{ESP}"] }}
"#
        );
    }
    Ok(toml)
}

fn client(id: &str) -> Connection {
    let name = id.split('@').next().unwrap_or(id);
    Connection { local_id: id.to_owned(), remote_ts: vec![NET.to_owned()], ..Connection::ipv4_client(name) }
}

fn connect(charon: &Charon, client: &Connection) -> Result {
    charon.load_exclusively(client)?;
    charon.initiate(&client.name).context(&client.name)
}

fn fail(charon: &Charon, client: &Connection, limit: Duration) -> Result {
    charon.load_exclusively(client)?;
    ensure!(charon.initiate_within(&client.name, limit).is_err(), "{} has connected", client.name);
    charon.force_terminate(&client.name)
}

/// Returns the attempt of `peer` with this cause, as `edge` lists it.
fn find(cluster: &Cluster, edge: Edge, peer: &str, cause: &str) -> Result<Value> {
    let found = cluster.node(edge).json(&["diagnose", peer])?;
    let attempts = found["attempts"].as_array().context("attempts")?;
    let attempt = attempts.iter().find(|attempt| attempt["cause"] == cause);
    attempt.cloned().context(format!("no {cause} for {peer} in {found}"))
}

/// Sends requests with an unacceptable proposal from many addresses. They are counted, but few are logged.
fn flood(cluster: &Cluster) -> Result {
    let flood = Flood { to: SERVICE, from: [203, 0], per_second: 1_000, duration: Duration::from_secs(2) };
    cluster.client.spawn(move || flood.run())?.join().map_err(|_| "the flood panicked")???;
    let counted = cluster.total(REFUSALS, "\"ike-proposal\"")? as f64;
    let logged: usize = cluster.logs().iter().map(|(_, log)| log.matches("cause=ike-proposal").count()).sum();
    ensure!(counted > 4.0 * logged as f64, "{logged} of {counted} refusals were logged");
    let list = cluster.any()?.json(&["diagnose"])?;
    let is_listed =
        list["attempts"].as_array().is_some_and(|all| all.iter().any(|it| it["cause"] == "pool-full"));
    ensure!(is_listed && list["unrecorded"].as_u64() > Some(0), "after the flood: {list}");
    Ok(())
}
