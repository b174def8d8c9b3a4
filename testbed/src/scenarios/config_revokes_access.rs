//! Access that a configuration change withdraws: its traffic stops, its tunnel is deleted, and the others stay.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::Scenario;
use super::config_enforceable::on_file;
use crate::ensure;
use crate::fixtures::single_node::Certified;
use crate::net::charon::{Charon, Connection, Ppk, Settings};
use crate::net::world::cluster::{Cluster, Shape};
use crate::net::world::pontoon::{PSK, Pontoon};
use crate::net::world::{Bed, NET, SERVER, eventually};
use crate::support::ca::{Authority, Key};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "p4-revoked",
        what: "each way to withdraw access ends that tunnel only; replacing a secret, proposal or certificate ends none",
        run: revoked,
    },
    Scenario {
        name: "p5-revoked-takeover",
        what: "access that is withdrawn while the owner hangs ends on the node that takes over",
        run: takeover,
    },
    Scenario {
        name: "p6-revoked-shared",
        what: "a removed key ends its tunnel although a wildcard key or another PPK remains",
        run: shared,
    },
];

const PATIENCE: Duration = Duration::from_secs(20);
const KEEPER: &str = "keeper";
const PASSWORD: &str = "through the looking-glass";
const PPK: &str = "a post-quantum key of sufficient length";
/// The address of the one client that has a network of its own.
const SITE_HOST: &str = "10.20.0.200";
const BY_KEY: &str = "auth = \"psk\"";

const HEAD: &str = "version = 1\n[pools.staff]\naddresses = [\"10.99.0.0/24\"]\n";

/// A connection for the identity `name`, with one child. `rest` follows its `local` and `remote` keys.
fn connection(name: &str, (local, remote): (&str, &str), rest: &str) -> String {
    format!(
        "[connections.{name}]\nlocal = {{ id = \"gw\", {local} }}\nremote = {{ id = \"{name}\", {remote} }}\n{rest}\n\
         [connections.{name}.children.net]\nlocal_ts = [\"{NET}\"] # {name}\n"
    )
}

fn by_key(name: &str) -> String {
    connection(name, (BY_KEY, BY_KEY), "pool = \"staff\"")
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
    fn connect(bed: &Bed, shape: Shape, toml: String, clients: &[Connection]) -> Result<Tunnels> {
        let cluster = Cluster::start(bed, shape, &toml)?;
        let passwords = clients.iter().any(|client| client.user.is_some());
        let charon = Charon::start(
            &cluster.client,
            &cluster.path("client"),
            &Settings { passwords, ..Settings::default() },
        )?;
        cluster.client.address("lo", &format!("{SITE_HOST}/32"))?;
        // strongSwan's own route goes with the first tunnel that ends.
        cluster.client.ip(&format!("route add {NET} dev ipsec0"))?;
        let tunnels = Tunnels { charon, cluster, toml };
        for client in clients {
            tunnels.charon.load(client)?;
            tunnels.charon.initiate(&client.name).context(&client.name)?;
            tunnels.carries(&client.name)?;
        }
        Ok(tunnels)
    }

    fn address(&self, name: &str) -> Result<String> {
        Ok(self.charon.only(name)?.virtual_addresses.first().cloned().unwrap_or(SITE_HOST.to_owned()))
    }

    fn ping(&self, from: &str) -> Result {
        let server = SERVER.to_string();
        self.cluster.client.run("ping", &["-n", "-q", "-c", "1", "-W", "0.3", "-I", from, &server]).map(drop)
    }

    fn carries(&self, name: &str) -> Result {
        eventually(PATIENCE, || self.ping(&self.address(name)?)).context(name)
    }

    /// Replaces `old` with `new` in the configuration and applies it. Returns the impact that `diff` and `apply` report.
    fn change(&mut self, old: &str, new: &str) -> Result<[Value; 2]> {
        ensure!(self.toml.contains(old), "the configuration has no {old}");
        self.toml = self.toml.replace(old, new);
        let node = self.cluster.any()?;
        Ok([impact(node, "diff", &self.toml)?, impact(node, "apply", &self.toml)?])
    }

    /// Applies a change that must end the tunnel `name` and leave the keeper's alone.
    fn revoke(&mut self, bed: &Bed, name: &str, old: &str, new: &str) -> Result {
        let (address, keeper) = (self.address(name)?, self.charon.only(KEEPER)?);
        let reported = self.change(old, new)?;
        let applied = Instant::now();
        let stopped = eventually(PATIENCE, || {
            let sent = applied.elapsed().as_millis();
            ensure!(self.ping(&address).is_err(), "{name} still has access");
            Ok(sent)
        })?;
        eventually(PATIENCE, || {
            ensure!(self.charon.sas()?.iter().all(|sa| sa.name != name), "{name} has not received a Delete");
            Ok(())
        })?;
        bed.note(format_args!("{name}: the first lost ping was sent {stopped} ms after the apply"));
        reports(&reported, 1, 0).context(name)?;
        self.carries(KEEPER)?;
        let now = self.charon.only(KEEPER)?;
        ensure!(
            now.child()?.spi_in == keeper.child()?.spi_in,
            "revoking {name} replaced the keeper's child SA"
        );
        Ok(())
    }
}

fn impact(node: &Pontoon, command: &str, toml: &str) -> Result<Value> {
    let told = on_file(node, &["-q", "-o", "json", "config", command], toml)?;
    ensure!(told.code == Some(0), "config {command}: {told:?}");
    Ok(serde_json::from_str::<Value>(&told.stdout).context(&told.stdout)?["impact"].clone())
}

fn reports(reported: &[Value; 2], ended: u64, replaced: u64) -> Result {
    let expected =
        json!({"tunnels_ended": ended, "children_ended": 0, "tunnels_with_replaced_secret": replaced});
    ensure!(
        reported.iter().all(|impact| *impact == expected),
        "diff and apply report {reported:?}, not {expected}"
    );
    Ok(())
}

fn revoked(bed: &Bed) -> Result {
    Charon::require_passwords()?;
    let (root, partner) = (Authority::root("test"), Authority::root("partner"));
    let certificate = |folder: &str, authority: &Authority| -> Result<(String, String)> {
        let path = bed.path(folder);
        Certified::new(path.clone(), &root.issue("gateway", &["gw"], Key::P256), authority)?;
        let path = path.display();
        let own = format!("auth = \"cert\", cert = \"{path}/gw.pem\", key = \"{path}/gw.key\"");
        Ok((own, format!("[authorities.{folder}]\nfile = \"{path}/authority.pem\"\n")))
    };
    let ((own, root_ca), (renewed, partner_ca)) =
        (certificate("root", &root)?, certificate("partner", &partner)?);
    let keyed = ["psk", "connection", "child", "local", "id"];
    let staff = "pool = \"staff\"";
    let mut toml = [HEAD, "[pools.guests]\naddresses = [\"10.99.1.0/24\"]\n", &root_ca, &partner_ca].concat();
    toml += &keyed.map(by_key).concat();
    toml += &by_key(KEEPER);
    toml += &connection("pool", (BY_KEY, BY_KEY), "pool = \"guests\"");
    toml +=
        &connection("ppk", (BY_KEY, BY_KEY), "pool = \"staff\"\nppk = { id = \"ppk-key\", required = true }");
    toml += &connection("eap", (&own, "auth = \"eap-mschapv2\""), staff);
    toml += &connection("ca", (&own, "auth = \"cert\""), staff);
    toml += &(connection("remote", (BY_KEY, BY_KEY), "") + "remote_ts = [\"10.20.0.0/24\"]\n");
    toml.extend(keyed.iter().chain(&[KEEPER, "pool", "ppk", "remote"]).map(|name| secret("psk", name, PSK)));
    toml += &(secret("eap", "eap", PASSWORD) + &secret("ppk", "ppk-key", PPK));

    let mut clients = keyed.map(client).to_vec();
    clients.extend([client(KEEPER), client("pool"), with_ppk("ppk")]);
    clients.push(client("eap").with_password("eap", PASSWORD, &root));
    clients.push(client("ca").certified(&partner.issue("ca", &["ca"], Key::P256), &root));
    clients.push(Connection {
        vips: Vec::new(),
        local_ts: vec!["10.20.0.0/24".to_owned()],
        ..client("remote")
    });
    let mut tunnels = Tunnels::connect(bed, Shape { nodes: 1, ..Shape::unhurried() }, toml, &clients)?;

    let rotated = secret("psk", KEEPER, "another key that is long enough");
    let replaced_secret = tunnels.change(&secret("psk", KEEPER, PSK), &rotated)?;
    let replaced_certificate = tunnels.change(&own, &renewed)?;
    let replaced_proposal = tunnels.change("# keeper\n", "\nesp = [\"aes256gcm16\"]\n")?;
    clients.iter().try_for_each(|client| tunnels.carries(&client.name))?;

    for (name, old, new) in [
        ("psk", secret("psk", "psk", PSK), ""),
        ("eap", secret("eap", "eap", PASSWORD), ""),
        ("ppk", secret("ppk", "ppk-key", PPK), ""),
        ("ca", partner_ca, ""),
        ("connection", by_key("connection"), ""),
        ("child", "child.children.net".to_owned(), "child.children.other"),
        ("pool", "10.99.1.0/24".to_owned(), "10.99.2.0/24"),
        ("local", format!("\"{NET}\"] # local"), "\"10.10.0.128/25\"]"),
        ("remote", "10.20.0.0/24".to_owned(), "10.20.0.0/25"),
        ("id", "id = \"id\"".to_owned(), "id = \"other\""),
    ] {
        tunnels.revoke(bed, name, &old, new)?;
    }
    reports(&replaced_secret, 0, 1)?;
    reports(&replaced_certificate, 0, 0)?;
    reports(&replaced_proposal, 0, 0)
}

fn takeover(bed: &Bed) -> Result {
    let toml =
        [HEAD, &by_key("user"), &by_key(KEEPER), &secret("psk", "user", PSK), &secret("psk", KEEPER, PSK)];
    let mut tunnels =
        Tunnels::connect(bed, Shape::unhurried(), toml.concat(), &[client("user"), client(KEEPER)])?;
    tunnels.charon.rekey_ike("user")?;
    tunnels.charon.rekey_child("user")?;
    let owner = tunnels.cluster.owner_of(&tunnels.charon.only("user")?)?;
    tunnels.cluster.pause(owner)?;
    let node = tunnels.cluster.any()?;
    let without = tunnels.toml.replace(&secret("psk", "user", PSK), "");
    eventually(PATIENCE, || node.apply(&without))?;
    ensure!(node.tell(&["status", "--check"])?.code != Some(0), "health is clean while a node hangs");
    let ended = |tunnels: &Tunnels| {
        eventually(PATIENCE, || {
            let sas = tunnels.cluster.any()?.sas()?;
            ensure!(sas.len() == 1 && sas[0]["peer_id"] == KEEPER, "the gateway has {} IKE SAs", sas.len());
            ensure!(tunnels.charon.only("user").is_err(), "the client has not received a Delete");
            Ok(())
        })?;
        tunnels.carries(KEEPER)
    };
    ended(&tunnels)?;
    tunnels.cluster.resume(owner)?;
    tunnels.cluster.wait_settled()?;
    ended(&tunnels)
}

fn shared(bed: &Bed) -> Result {
    const OWN: &str = "a key that only one user has";
    let secrets =
        [("psk", "*", PSK), ("psk", "own", OWN), ("ppk", "first-key", PPK), ("ppk", "keeper-key", PPK)];
    let secrets = secrets.map(|(kind, id, value)| secret(kind, id, value));
    let toml = [HEAD, &by_key("all").replace("id = \"all\"", "id = \"*\""), &secrets.concat()].concat();
    let clients = [Connection { psk: OWN.to_owned(), ..client("own") }, with_ppk("first"), with_ppk(KEEPER)];
    let shape = Shape { nodes: 1, ..Shape::unhurried() };
    let mut tunnels = Tunnels::connect(bed, shape, toml, &clients)?;
    tunnels.charon.rekey_ike("own")?;
    tunnels.revoke(bed, "own", &secrets[1], "")?;
    tunnels.revoke(bed, "first", &secrets[2], "")
}
