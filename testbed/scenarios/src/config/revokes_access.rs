//! When a configuration change withdraws access, that traffic stops and its tunnel is deleted. Other tunnels stay up.

use testbed_net::charon::Ppk;

use crate::config::enforceable::run_on_file;
use crate::prelude::*;

scenarios! {
    /// each way to withdraw access ends that tunnel only; replacing a secret, proposal or certificate ends none
    "config::revoked" => revoked,
    /// access that is withdrawn while the owner hangs ends on the node that takes over
    "config::revoked_takeover" => takeover,
    /// a removed key ends its tunnel although a wildcard key or another PPK remains
    "config::revoked_shared" => shared,
}

const TIMEOUT: Duration = Duration::from_secs(20);
const BYSTANDER: &str = "keeper";
const PASSWORD: &str = "through the looking-glass";
const PPK: &str = "a post-quantum key of sufficient length";
/// The address of the one client that has a network of its own.
const SITE_HOST: &str = "10.20.0.200";
const PSK_AUTH: &str = "auth = \"psk\"";

const HEAD: &str = "version = 1\n[pools.staff]\naddresses = [\"10.99.0.0/24\"]\n";

/// Returns a connection for the identity `name`, with one Child SA. `rest` follows its `local` and `remote` keys.
fn connection(name: &str, (local, remote): (&str, &str), rest: &str) -> String {
    format!(
        "[connections.{name}]\nlocal = {{ id = \"gw\", {local} }}\nremote = {{ id = \"{name}\", {remote} }}\n{rest}\n\
         [connections.{name}.children.net]\nlocal_ts = [\"{NET}\"] # {name}\n"
    )
}

fn psk_connection(name: &str) -> String {
    connection(name, (PSK_AUTH, PSK_AUTH), "pool = \"staff\"")
}

fn secret(kind: &str, id: &str, value: &str) -> String {
    format!("[secrets.{kind}-{}]\nids = [\"{id}\"]\n{kind} = \"{value}\"\n", id.replace('*', "any"))
}

fn client(name: &str) -> Connection {
    Connection { vips: vec!["0.0.0.0"], remote_ts: vec![NET.to_owned()], ..Connection::client(name) }
}

fn with_ppk(name: &str) -> Connection {
    Connection {
        ppk: Some(Ppk { id: format!("{name}-key"), key: PPK.to_owned(), required: true }),
        ..client(name)
    }
}

/// A cluster, its configuration and one strongSwan with a tunnel for each client.
struct Tunnels {
    charon: Charon,
    cluster: Cluster,
    toml: String,
}

impl Tunnels {
    fn connect(env: &TestEnv, shape: ClusterSpec, toml: String, clients: &[Connection]) -> Result<Tunnels> {
        let cluster = Cluster::start(env, shape, &toml)?;
        let passwords = clients.iter().any(|client| client.user.is_some());
        let charon = cluster.start_client(&Settings { passwords, ..Settings::default() })?;
        cluster.client.address("lo", &format!("{SITE_HOST}/32"))?;
        // strongSwan removes its own route when the first tunnel closes.
        cluster.client.ip(&format!("route add {NET} dev ipsec0"))?;
        let tunnels = Tunnels { charon, cluster, toml };
        for client in clients {
            tunnels.charon.connect(client).context(&client.name)?;
            tunnels.wait_for_traffic(&client.name)?;
        }
        Ok(tunnels)
    }

    fn address(&self, name: &str) -> Result<String> {
        Ok(self.charon.only_sa(name)?.virtual_addresses.first().cloned().unwrap_or(SITE_HOST.to_owned()))
    }

    fn ping(&self, from: &str) -> Result {
        let server = SERVER.to_string();
        self.cluster.client.run("ping", &["-n", "-q", "-c", "1", "-W", "0.3", "-I", from, &server]).map(drop)
    }

    fn wait_for_traffic(&self, name: &str) -> Result {
        eventually(TIMEOUT, || self.ping(&self.address(name)?)).context(name)
    }

    /// Replaces `old` with `new` in the configuration and applies it. Returns the impact that `diff` and `apply` report.
    fn change(&mut self, old: &str, new: &str) -> Result<[Value; 2]> {
        ensure!(self.toml.contains(old), "the configuration has no {old}");
        self.toml = self.toml.replace(old, new);
        let node = self.cluster.any()?;
        Ok([impact(node, "diff", &self.toml)?, impact(node, "apply", &self.toml)?])
    }

    /// Applies a change that must close the tunnel `name` and leave the bystander's tunnel unchanged.
    fn revoke(&mut self, env: &TestEnv, name: &str, old: &str, new: &str) -> Result {
        let (address, bystander) = (self.address(name)?, self.charon.only_sa(BYSTANDER)?);
        let reported = self.change(old, new)?;
        let applied = Instant::now();
        let stopped = eventually(TIMEOUT, || {
            let sent = applied.elapsed().as_millis();
            ensure!(self.ping(&address).is_err(), "{name} still has access");
            Ok(sent)
        })?;
        wait_until!(
            TIMEOUT,
            self.charon.sas()?.iter().all(|sa| sa.name != name),
            "{name} has not received a Delete"
        )?;
        env.note(format_args!("{name}: the first lost ping was sent {stopped} ms after the apply"));
        expect_impact(&reported, 1, 0).context(name)?;
        self.wait_for_traffic(BYSTANDER)?;
        let now = self.charon.only_sa(BYSTANDER)?;
        ensure!(
            now.child()?.spi_in == bystander.child()?.spi_in,
            "revoking {name} replaced the bystander's Child SA"
        );
        Ok(())
    }
}

fn impact(node: &Pontoon, command: &str, toml: &str) -> Result<Value> {
    let output = run_on_file(node, &["-q", "-o", "json", "config", command], toml)?;
    ensure!(output.code == Some(0), "config {command}: {output:?}");
    Ok(serde_json::from_str::<Value>(&output.stdout).context(&output.stdout)?["impact"].clone())
}

fn expect_impact(reported: &[Value; 2], ended: u64, replaced: u64) -> Result {
    let expected = json!({"tunnels_ended": ended, "children_ended": 0, "tunnels_with_replaced_secret": replaced, "fixed_addresses_lost": 0});
    ensure!(
        reported.iter().all(|impact| *impact == expected),
        "diff and apply report {reported:?}, not {expected}"
    );
    Ok(())
}

fn revoked(env: &TestEnv) -> Result {
    Charon::require_passwords()?;
    let (root, partner) = (Ca::root("test"), Ca::root("partner"));
    let certificate = |folder: &str, ca: &Ca| -> Result<(String, String)> {
        let path = env.path(folder);
        CertificateAuth::new(path.clone(), &root.issue("gateway", &["gw"], Key::P256), ca)?;
        let path = path.display();
        let own = format!("auth = \"cert\", cert = \"{path}/gw.pem\", key = \"{path}/gw.key\"");
        Ok((own, format!("[authorities.{folder}]\nfile = \"{path}/authority.pem\"\n")))
    };
    let ((own, root_ca), (renewed, partner_ca)) =
        (certificate("root", &root)?, certificate("partner", &partner)?);
    let keyed = ["psk", "connection", "child", "local", "id"];
    let staff = "pool = \"staff\"";
    let mut toml = [HEAD, "[pools.guests]\naddresses = [\"10.99.1.0/24\"]\n", &root_ca, &partner_ca].concat();
    toml += &keyed.map(psk_connection).concat();
    toml += &psk_connection(BYSTANDER);
    toml += &connection("pool", (PSK_AUTH, PSK_AUTH), "pool = \"guests\"");
    toml += &connection(
        "ppk",
        (PSK_AUTH, PSK_AUTH),
        "pool = \"staff\"\nppk = { id = \"ppk-key\", required = true }",
    );
    toml += &connection("eap", (&own, "auth = \"eap-mschapv2\""), staff);
    toml += &connection("ca", (&own, "auth = \"cert\""), staff);
    toml += &(connection("remote", (PSK_AUTH, PSK_AUTH), "") + "remote_ts = [\"10.20.0.0/24\"]\n");
    toml.extend(
        keyed.iter().chain(&[BYSTANDER, "pool", "ppk", "remote"]).map(|name| secret("psk", name, PSK)),
    );
    toml += &(secret("eap", "eap", PASSWORD) + &secret("ppk", "ppk-key", PPK));

    let mut clients = keyed.map(client).to_vec();
    clients.extend([client(BYSTANDER), client("pool"), with_ppk("ppk")]);
    clients.push(client("eap").with_password("eap", PASSWORD, &root));
    clients.push(client("ca").with_certificate(&partner.issue("ca", &["ca"], Key::P256), &root));
    clients.push(Connection {
        vips: Vec::new(),
        local_ts: vec!["10.20.0.0/24".to_owned()],
        ..client("remote")
    });
    let mut tunnels =
        Tunnels::connect(env, ClusterSpec { nodes: 1, ..ClusterSpec::relaxed() }, toml, &clients)?;

    let rotated = secret("psk", BYSTANDER, "another key that is long enough");
    let replaced_secret = tunnels.change(&secret("psk", BYSTANDER, PSK), &rotated)?;
    let replaced_certificate = tunnels.change(&own, &renewed)?;
    let replaced_proposal = tunnels.change("# keeper\n", "\nesp = [\"aes256gcm16\"]\n")?;
    clients.iter().try_for_each(|client| tunnels.wait_for_traffic(&client.name))?;

    for (name, old, new) in [
        ("psk", secret("psk", "psk", PSK), ""),
        ("eap", secret("eap", "eap", PASSWORD), ""),
        ("ppk", secret("ppk", "ppk-key", PPK), ""),
        ("ca", partner_ca, ""),
        ("connection", psk_connection("connection"), ""),
        ("child", "child.children.net".to_owned(), "child.children.other"),
        ("pool", "10.99.1.0/24".to_owned(), "10.99.2.0/24"),
        ("local", format!("\"{NET}\"] # local"), "\"10.10.0.128/25\"]"),
        ("remote", "10.20.0.0/24".to_owned(), "10.20.0.0/25"),
        ("id", "id = \"id\"".to_owned(), "id = \"other\""),
    ] {
        tunnels.revoke(env, name, &old, new)?;
    }
    expect_impact(&replaced_secret, 0, 1)?;
    expect_impact(&replaced_certificate, 0, 0)?;
    expect_impact(&replaced_proposal, 0, 0)
}

fn takeover(env: &TestEnv) -> Result {
    let names = ["user", BYSTANDER];
    let secrets = names.map(|name| secret("psk", name, PSK)).concat();
    let toml = [HEAD, &names.map(psk_connection).concat(), &secrets].concat();
    let mut tunnels = Tunnels::connect(env, ClusterSpec::relaxed(), toml, &names.map(client))?;
    tunnels.charon.rekey_ike("user")?;
    tunnels.charon.rekey_child("user")?;
    let owner = tunnels.cluster.owner_of(&tunnels.charon.only_sa("user")?)?;
    tunnels.cluster.pause(owner)?;
    let node = tunnels.cluster.any()?;
    let without = tunnels.toml.replace(&secret("psk", "user", PSK), "");
    eventually(TIMEOUT, || node.apply(&without))?;
    expect_check_fails(node).context("while a node hangs")?;
    let ended = |tunnels: &Tunnels| {
        eventually(TIMEOUT, || {
            let sa = tunnels.cluster.any()?.only_sa()?;
            ensure!(sa["peer_id"] == BYSTANDER, "the gateway has {sa}");
            ensure!(tunnels.charon.only_sa("user").is_err(), "the client has not received a Delete");
            Ok(())
        })?;
        tunnels.wait_for_traffic(BYSTANDER)
    };
    ended(&tunnels)?;
    tunnels.cluster.resume(owner)?;
    tunnels.cluster.wait_settled()?;
    ended(&tunnels)
}

fn shared(env: &TestEnv) -> Result {
    const OWN: &str = "a key that only one user has";
    let secrets =
        [("psk", "*", PSK), ("psk", "own", OWN), ("ppk", "first-key", PPK), ("ppk", "keeper-key", PPK)];
    let secrets = secrets.map(|(kind, id, value)| secret(kind, id, value));
    let toml =
        [HEAD, &psk_connection("all").replace("id = \"all\"", "id = \"*\""), &secrets.concat()].concat();
    let clients =
        [Connection { psk: OWN.to_owned(), ..client("own") }, with_ppk("first"), with_ppk(BYSTANDER)];
    let shape = ClusterSpec { nodes: 1, ..ClusterSpec::relaxed() };
    let mut tunnels = Tunnels::connect(env, shape, toml, &clients)?;
    tunnels.charon.rekey_ike("own")?;
    tunnels.revoke(env, "own", &secrets[1], "")?;
    tunnels.revoke(env, "first", &secrets[2], "")
}
