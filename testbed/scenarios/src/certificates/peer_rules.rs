//! Raw public keys, rules for CAs and policies, OCSP signers and childless IKE SAs. charon and pontoon get the same
//! `swanctl.conf`, and must admit the same clients.

use rcgen::{BasicConstraints, CertificateParams, CustomExtension, IsCa, KeyPair};
use testbed_net::world::ocsp::{Responder, name_responder, signer, url};

use crate::prelude::*;

scenarios! {
    /// charon and pontoon admit the same raw keys, CAs, policies, OCSP statuses and childless SAs
    "certificates::peer_rules" => run,
}

/// The ports of responders whose signer the CA has certified, is unknown, and is in x509ocsp. Nothing listens on the last.
const PORTS: [u16; 4] = [8880, 8881, 8882, 8883];
const TIMEOUT: Duration = Duration::from_secs(20);

const STRICT: &str = "remote.revocation = strict";
const RAW: &str = "local.certs =; local.pubkeys = gw.pub; remote.pubkeys = raw.pub; remote.id = raw";
const SALES: &str = "remote.ca_id = \"O=Example, CN=sales\"";
const POLICY: &str = "remote.cert_policy = 1.2.3";

/// Lines for the gateway's connection, lines for the client's, and whether the client gets a tunnel.
const CASES: &[(&str, &str, bool)] = &[
    (RAW, "local.pubkeys = raw.pub; local.id = raw; remote.pubkeys = gw.pub", true),
    (RAW, "local.pubkeys = spare.pub; local.id = raw; remote.pubkeys = gw.pub", false),
    (RAW, "local.pubkeys = raw.pub; local.id = other; remote.pubkeys = gw.pub", false),
    ("remote.pubkeys = raw.pub", "local.pubkeys = raw.pub", true),
    ("remote.pubkeys = raw.pub", "local.pubkeys = spare.pub", false),
    ("remote.pubkeys = raw.pub; remote.id = %any", "local.pubkeys = raw.pub; local.id = raw", false),
    ("", "local.pubkeys = spare.pub", true),
    ("", "local.pubkeys = spare.pub; local.id = spare", false),
    ("", "local.pubkeys = unlisted.pub", false),
    ("", "local.certs = plain.pem", true),
    (SALES, "local.certs = seller.pem", true),
    (SALES, "local.certs = plain.pem", false),
    (POLICY, "local.certs = smartcard.pem", true),
    (POLICY, "local.certs = plain.pem", false),
    (POLICY, "local.certs = overreach.pem", false),
    ("remote.cacerts = deep.pem", "local.certs = too-deep.pem", false),
    (STRICT, "local.certs = good.pem", true),
    (STRICT, "local.certs = unknown.pem", false),
    (STRICT, "local.certs = by-unknown-signer.pem", false),
    (STRICT, "local.certs = by-listed-signer.pem", true),
    ("", "local.certs = revoked.pem", false),
    ("", "local.certs = unanswered.pem", true),
    ("remote.revocation = ifuri", "local.certs = unanswered.pem", false),
    ("remote.revocation = ifuri", "local.certs = plain.pem", true),
    (
        "remote.revocation = strict; }; authorities.a { cacert = root.pem; ocsp_uris = URIS",
        "local.certs = plain.pem",
        true,
    ),
    ("", "local.certs = plain.pem; childless = force", true),
    ("childless = force", "local.certs = plain.pem; childless = force", true),
    ("childless = force", "local.certs = plain.pem", false),
    ("childless = never", "local.certs = plain.pem; childless = force", false),
];

/// The swanctl directories of the gateway and of the client.
struct Folders {
    gateway: PathBuf,
    client: PathBuf,
}

//= test EX-16
fn run(env: &TestEnv) -> Result {
    exec::require("swanctl")?;
    let (root, foreign) = (Ca::root_with("root", add_policy), Ca::root("foreign"));
    let signers = [signer(&root, "delegate"), signer(&foreign, "unknown"), self_signed_signer()?];
    let folders = Folders::write(env, &root, &signers[2])?;
    let worlds = [World::new(env)?, World::new(env)?];
    let (mut clients, mut responders) = (Vec::new(), Vec::new());
    for world in &worlds {
        clients.push(world.start_client(&Settings::default())?);
        for (port, signer) in PORTS.into_iter().zip(&signers) {
            let dir = world.path(&format!("responder-{port}"));
            responders.push(Responder::start(
                (&world.server, port),
                &dir,
                (&root, signer),
                (&[1, 2, 5, 6], &[3]),
            )?);
        }
    }
    let [reference, ours] = &worlds;
    // The openssl plugin does not read certificate policies.
    let settings = Settings { plugins: "x509", crls: true, dos_protection: false, ..Settings::default() };
    let charon = reference.start_strongswan(&settings)?;
    let node = Pontoon::start(ours, &Gateway::default().toml())?;

    let mut differences = Vec::new();
    for &(gateway, client, is_admitted) in CASES {
        let [gateway_file, client_file] = folders.configure(gateway, client)?;
        // A pool cannot be replaced until charon has released the leases of the previous case.
        eventually(TIMEOUT, || load(&charon, &gateway_file)).context(gateway)?;
        node.cli_ok(&["config", "apply", &gateway_file]).context(gateway)?;
        for (name, peer) in ["charon", "pontoon"].into_iter().zip(&clients) {
            load(peer, &client_file).context(client)?;
            let mark = peer.log_length();
            let is_up = peer.initiate(ALICE).is_ok();
            if is_up != is_admitted {
                let log = exec::tail(&peer.log_since(mark), 6);
                differences.push(format!("{name} with [{gateway}] and [{client}]: tunnel {is_up}\n{log}"));
            } else if is_up && name == "pontoon" {
                ours.ping(SERVER.into(), 1).context(client)?;
            }
            if is_up { peer.terminate(ALICE)? } else { peer.force_terminate(ALICE)? }
        }
    }
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    // charon needs an address within its network for its route.
    exec::run(ours.client.command("ip").args(["address", "add", "10.20.0.1/32", "dev", "lo"]))?;
    initiate(&folders, &node, &clients[1])
}

/// The gateway initiates with raw keys and without a child in IKE_AUTH, which this peer requires.
fn initiate(folders: &Folders, node: &Pontoon, peer: &Charon) -> Result {
    let [gateway, client] = folders.configure(
        &format!("{RAW}; childless = force; pools =; remote_addrs = {CLIENT}; children.net.remote_ts = 10.20.0.0/24"),
        &format!("{}; childless = force; vips =; children.net.local_ts = 10.20.0.0/24", CASES[0].1),
    )?;
    load(peer, &client)?;
    node.cli_ok(&["config", "apply", &gateway])?;
    node.cli_ok(&["initiate", "gw"])?;
    eventually(TIMEOUT, || peer.only_sa(ALICE)?.child().map(drop))?;
    let before = peer.only_sa(ALICE)?;
    ensure!(!before.initiator, "the peer has initiated");

    // Another key for the same identity ends the tunnel.
    let text = std::fs::read_to_string(&gateway).context("swanctl.conf")?.replace("raw.pub", "spare.pub");
    std::fs::write(&gateway, text).context("swanctl.conf")?;
    node.cli_ok(&["config", "apply", &gateway])?;
    wait_until!(TIMEOUT, peer.sas()?.is_empty(), "the tunnel of a removed key remains")
}

fn load(charon: &Charon, file: &str) -> Result {
    charon.swanctl(&["--load-all", "--clear", "--noprompt", "--file", file]).map(drop)
}

fn self_signed_signer() -> Result<Issued> {
    let (key, params) = (KeyPair::generate().context("a key")?, CertificateParams::default());
    Ok(Issued {
        certificate: params.self_signed(&key).context("a certificate")?.pem(),
        key: key.serialize_pem(),
    })
}

fn write(dir: &Path, file: &str, text: &str) -> Result {
    write_files(dir, &[(file, text)])
}

/// Adds the certificate policy 1.2.3.
fn add_policy(params: &mut CertificateParams) {
    params
        .custom_extensions
        .push(CustomExtension::from_oid_content(&[2, 5, 29, 32], vec![0x30, 6, 0x30, 4, 6, 2, 0x2a, 3]));
}

impl Folders {
    fn write(env: &TestEnv, root: &Ca, listed_signer: &Issued) -> Result<Folders> {
        let (gateway, client) = (env.path("gateway-swanctl"), env.path("client-swanctl"));
        let sales = root.intermediate("sales", |_| {});
        let last =
            root.intermediate("last", |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
        let deep = last.intermediate("deep", |_| {});
        let own = root.issue("gateway", &["gw"], Key::P256);
        let public =
            |key: &str| KeyPair::from_pem(key).map(|key| key.public_key_pem()).context("a public key");
        for dir in [&gateway, &client] {
            for (name, ca) in [("root", root), ("last", &last), ("deep", &deep)] {
                write(dir, &format!("x509ca/{name}.pem"), &ca.certificate)?;
            }
            write(dir, "pubkey/gw.pub", &public(&own.key)?)?;
        }
        write(&client, "x509ca/sales.pem", &sales.certificate)?;
        write(&gateway, "x509/gw.pem", &own.certificate)?;
        write(&gateway, "private/gw.key", &own.key)?;
        write(&gateway, "x509ocsp/signer.pem", &listed_signer.certificate)?;
        for (name, kind) in [("raw", Key::Rsa), ("spare", Key::P256), ("unlisted", Key::P256)] {
            let key = root.issue(name, &[], kind).key;
            write(&client, &format!("private/{name}.key"), &key)?;
            for dir in [&client, &gateway].into_iter().take(if name == "unlisted" { 1 } else { 2 }) {
                write(dir, &format!("pubkey/{name}.pub"), &public(&key)?)?;
            }
        }
        let checked = |name: &'static str, serial: u8, port: u16| {
            (name, root.issue_with(name, &[], Key::P256, |params| name_responder(params, serial, port)))
        };
        for (name, issued) in [
            ("plain", root.issue_numbered("plain", &[], 1)),
            ("seller", sales.issue("seller", &[], Key::P256)),
            ("smartcard", root.issue_with("smartcard", &[], Key::P256, add_policy)),
            ("overreach", sales.issue_with("overreach", &[], Key::P256, add_policy)),
            ("too-deep", deep.issue("too-deep", &[], Key::P256)),
            checked("good", 2, PORTS[0]),
            checked("revoked", 3, PORTS[0]),
            checked("unknown", 4, PORTS[0]),
            checked("by-unknown-signer", 5, PORTS[1]),
            checked("by-listed-signer", 6, PORTS[2]),
            checked("unanswered", 7, PORTS[3]),
        ] {
            write(&client, &format!("x509/{name}.pem"), &issued.certificate)?;
            write(&client, &format!("private/{name}.key"), &issued.key)?;
        }
        Ok(Folders { gateway, client })
    }

    /// Writes both files with these additional lines, and returns their paths.
    fn configure(&self, gateway: &str, client: &str) -> Result<[String; 2]> {
        let common = "version = 2; proposals = aes128gcm16-prfsha256-x25519; local.auth = pubkey; remote.auth = pubkey; \
                      children.net.esp_proposals = aes128gcm16";
        let gateway = gateway.replace("URIS", &format!("{}, {}", url(PORTS[3]), url(PORTS[0])));
        let texts = [
            format!(
                "pools.p.addrs = 10.99.0.0/24; connections.gw {{ {common}; local.id = gw; local.certs = gw.pem; \
                 send_cert = always; pools = p; children.net.local_ts = {NET}; {gateway}; }}"
            ),
            format!(
                "connections.{ALICE} {{ {common}; remote_addrs = {SERVICE}; remote.id = gw; vips = 0.0.0.0; \
                 children.net.remote_ts = {NET}; {client}; }}"
            ),
        ];
        for (dir, text) in [&self.gateway, &self.client].into_iter().zip(texts) {
            write(dir, "swanctl.conf", &nested(&text))?;
        }
        Ok([&self.gateway, &self.client].map(|dir| dir.join("swanctl.conf").display().to_string()))
    }
}

/// Turns each `a.b = c;` into a line, with sections for the dotted names, which swanctl does not read.
fn nested(text: &str) -> String {
    let (mut out, mut depths) = (String::new(), Vec::new());
    for line in text.replace('{', "{;").split(';').map(str::trim).filter(|line| !line.is_empty()) {
        let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
        let dots = name.matches('.').count();
        out += &format!("{} {rest}\n", name.replace('.', " {\n"));
        match rest {
            "{" => depths.push(dots),
            _ if name == "}" => out += &"}\n".repeat(depths.pop().unwrap_or(0)),
            _ => out += &"}\n".repeat(dots),
        }
    }
    out
}
