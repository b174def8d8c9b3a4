//! Gives one `swanctl.conf` to charon and to pontoon, and connects the same strongSwan clients to both. Both gateways
//! must give each client the result in the table: a refusal, or the same network and an address of the same range.

mod cases;

use cases::{Case, Expected, in_hex};
use testbed_net::world::http::Server;

use crate::prelude::*;

scenarios! {
    /// charon and pontoon choose the same connection, child and pool
    "same_as_strongswan::connections" => |env| compare(env, cases::connections),
    /// charon and pontoon accept the same pre-shared keys and identity types
    "same_as_strongswan::secrets" => |env| compare(env, cases::secrets),
    /// charon and pontoon admit the same subjects, key strengths and unrevoked certificates
    "same_as_strongswan::certificates" => |env| compare(env, cases::certificates),
    /// charon and pontoon admit the same EAP users
    "same_as_strongswan::users" => |env| compare(env, cases::users),
    /// UTF-8 names log in with a gateway.toml, are listed, and survive a takeover
    "same_as_strongswan::utf8" => utf8,
}

const CRL_PORT: u16 = 8080;
const CRL_PATH: &str = "/test.crl";
const REVOKED_SERIAL: u64 = 7;
const TIMEOUT: Duration = Duration::from_secs(20);

/// The network of one of the two gateways, with its client.
struct Side {
    name: &'static str,
    client: Charon,
    _crl: Server,
    world: World,
}

fn settings() -> Settings {
    Settings { passwords: true, dos_protection: false, ..Settings::default() }
}

fn compare(env: &TestEnv, cases: fn(&Ca) -> Vec<Case>) -> Result {
    Charon::require_passwords()?;
    exec::require("swanctl")?;
    let (root, dir) = (Ca::root("test"), env.path("swanctl"));
    let own = root.issue("gateway", &["gw"], Key::P256);
    write_files(&dir, &[("x509/gw.pem", &own.certificate), ("private/gw.pem", &own.key)])?;
    write_files(&dir, &[("x509ca/gw.pem", &root.certificate)])?;
    write_files(&dir, &[("x509ca/narrow.pem", cases::NARROW_CA), ("x509/branch.pem", cases::VERSION_1)])?;
    let sides = [Side::new(env, "charon", &root)?, Side::new(env, "pontoon", &root)?];
    let [reference, ours] = sides.each_ref().map(|side| &side.world);
    let _charon = reference.start_strongswan(&Settings { crls: true, ..settings() })?;
    let node = Pontoon::start(ours, &Gateway::default().toml())?;

    let (file, mut differences, mut attempts) = (dir.join("swanctl.conf"), Vec::new(), 0);
    for case in cases(&root) {
        std::fs::write(&file, case.conf.replace(';', "\n")).context("swanctl.conf")?;
        // Debian's charon lacks this plugin.
        let only_ours = case.conf.contains("eap-dynamic");
        if !only_ours {
            // A pool cannot be replaced until charon has released the leases of the previous case.
            eventually(TIMEOUT, || load_into_charon(reference, &dir)).context(case.name)?;
        }
        node.cli_ok(&["config", "apply", &file.to_string_lossy()]).context(case.name)?;
        for (number, (client, expected)) in case.clients.iter().enumerate() {
            for side in &sides[usize::from(only_ours)..] {
                attempts += 1;
                if let Some(found) = side.difference(client, *expected).context(case.name)? {
                    let (case, id, gateway) = (case.name, &client.local_id, side.name);
                    differences.push(format!(
                        "{case}, client {number} ({id}): {gateway} gave {found}, not {expected:?}"
                    ));
                }
            }
        }
    }
    env.note(format_args!("{attempts} attempts"));
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

fn load_into_charon(world: &World, dir: &Path) -> Result {
    let uri = format!("unix://{}", world.path("gateway").join("vici").display());
    let mut swanctl = world.gateway.command("swanctl");
    swanctl.env("SWANCTL_DIR", dir).args(["--load-all", "--clear", "--noprompt", "--uri", &uri]);
    exec::run(&mut swanctl).map(drop)
}

impl Side {
    fn new(env: &TestEnv, name: &'static str, root: &Ca) -> Result<Side> {
        let world = World::new(env)?;
        let crl = Server::start(&world.server, CRL_PORT)?;
        crl.publish(CRL_PATH, root.revoke(&[REVOKED_SERIAL], (now_s() - 60, now_s() + 3_600)));
        let client = world.start_client(&settings())?;
        Ok(Side { name, client, _crl: crl, world })
    }

    /// Connects a client and disconnects it. Describes the result, unless it is the expected one.
    fn difference(&self, connection: &Connection, expected: Expected) -> Result<Option<String>> {
        let (client, name) = (&self.client, connection.name.as_str());
        client.load_exclusively(connection)?;
        let mark = client.log_length();
        if client.initiate(name).is_err() {
            client.force_terminate(name)?;
            let log = client.log_since(mark);
            // A timeout is not a refusal.
            let is_refused = ["AUTH_FAILED", "EAP_FAILURE", "EAP/FAIL", "failed with error"]
                .iter()
                .any(|it| log.contains(it));
            return Ok((expected.is_some() || !is_refused)
                .then(|| format!("this failure:\n{}\n", exec::tail(&log, 4))));
        }
        let sa = client.only_sa(name)?;
        client.terminate(name)?;
        let (child, address) = (sa.child()?, sa.virtual_addresses.first().context("no inner address")?);
        let leased: Ipv4Addr = address.parse().context(address)?;
        let is_expected = expected.is_some_and(|(prefix, [first, last])| {
            child.remote_ts == [format!("10.10.0.0/{prefix}")]
                && child.local_ts == [format!("{leased}/32")]
                && (first..=last).contains(&leased)
        });
        Ok((!is_expected).then(|| format!("{:?} === {:?}", child.local_ts, child.remote_ts)))
    }
}

fn utf8(env: &TestEnv) -> Result {
    const PASSWORD: &str = "Grüße aus Köln";
    let root = Ca::root("test");
    let gateway = password_gateway(env, &root, Key::P256, PASSWORD)?;
    let mut fixture = ClusterFixture::loaded(env, ClusterSpec::relaxed(), &gateway, &settings())?;
    let by_key = "[connections.corp]\nlocal = { id = \"gw\", auth = \"psk\" }\npool = \"clients\"\n\
                  remote = { id = \"*@corp.org\", auth = \"psk\" }\nchildren.net.local_ts = \"10.10.0.0/24\"\n";
    fixture.cluster.any()?.apply(&(gateway.toml().replace("[\"alice\"]", "[\"Jürgen\"]") + by_key))?;

    let alice = || Connection::ipv4_client(ALICE);
    let by_password = alice().with_password(&in_hex("jürgen"), PASSWORD, &root);
    let by_key = Connection { local_id: in_hex("jörg@corp.org"), ..alice() };
    for (name, connection) in [("jörg@corp.org", by_key), ("jürgen", by_password)] {
        fixture.client.force_terminate(ALICE)?;
        fixture.client.load(&connection)?;
        fixture.client.initiate(ALICE).context(name)?;
        fixture.ping()?;
        expect_text(&fixture.cluster.any()?.cli_ok(&["sas", "--peer", name])?, &[name])?;
    }
    let (before, owner) = (fixture.client.only_sa(ALICE)?, fixture.owner()?);
    fixture.cluster.kill_and_settle(owner)?;
    eventually(TIMEOUT, || fixture.cluster.ping(server(false), 3))?;
    let sa = fixture.cluster.sa(&before)?;
    ensure!(sa["peer_id"] == "jürgen", "after the takeover: {sa}");
    Ok(())
}
